//! Bounds on the time and memory of a script.

/// Limits of one script call. All replicas must use the same limits, because a limit can decide how
/// a script ends.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Bounds {
    /// Maximum script cost. The cost stands for time, but is the same on every server. A step of
    /// the interpreter costs 1, as do 16 bytes of new memory and 64 bytes that a library function
    /// reads. A script takes about a second to reach the default.
    pub cost_max: u64,
    /// Maximum memory that the script uses at once, in bytes. Garbage counts until Lua collects it,
    /// and can be about half of the memory. Compiling gets at most 64 MiB.
    pub heap_bytes_max: usize,
    /// Longest string, array or other single block, in bytes.
    pub block_bytes_max: usize,
}

impl Default for Bounds {
    fn default() -> Bounds {
        Bounds { cost_max: 100_000_000, heap_bytes_max: 64 << 20, block_bytes_max: (16 << 20) + (64 << 10) }
    }
}

impl Bounds {
    /// Returns the bounds for compiling a script or loading a library. No [`Host`](crate::Host)
    /// accounts for the memory of that phase, so it gets no more than the default.
    pub(crate) fn for_loading(self) -> Bounds {
        let default = Bounds::default();
        Bounds {
            cost_max: self.cost_max,
            heap_bytes_max: self.heap_bytes_max.min(default.heap_bytes_max),
            block_bytes_max: self.block_bytes_max.min(default.block_bytes_max),
        }
    }
}

/// The resources that a running script has used. All replicas compute the same figures.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Usage {
    /// Total cost so far, including compilation, in the unit of [`Bounds::cost_max`].
    pub cost: u64,
    /// Current memory in bytes, including garbage and a block that is about to be allocated.
    pub heap_bytes: usize,
}

/// The one of its [`Bounds`] that has ended a script.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
pub enum Bound {
    /// The script exceeded [`Bounds::cost_max`].
    #[error("the script takes too long")]
    Cost,
    /// The script exceeded [`Bounds::heap_bytes_max`].
    #[error("the script uses too much memory")]
    Heap,
    /// The script exceeded [`Bounds::block_bytes_max`].
    #[error("the script creates too long a string or table")]
    Block,
}
