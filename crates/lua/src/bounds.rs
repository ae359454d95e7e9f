//! Time and memory limits for scripts.

/// The limits for one script call. All replicas must use the same limits, because a limit can
/// change the outcome of a script.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Bounds {
    /// Maximum script cost, a deterministic measure of running time. One unit pays for an
    /// interpreter step, 16 bytes of newly allocated memory, or 16 bytes read by a library
    /// function. A script takes about a second to reach the default.
    pub cost_max: u64,
    /// Maximum memory in use at any one time, in bytes. This includes uncollected garbage, which
    /// can make up about half of the total. Compilation is limited to 64 MiB regardless.
    pub heap_bytes_max: usize,
    /// Maximum size of a single allocation, such as a string or an array, in bytes.
    pub block_bytes_max: usize,
    /// The rules by which work and memory count toward these limits.
    pub metering: Metering,
}

/// The rules for charging a script, which the cluster's feature level chooses.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Metering {
    /// The rules that the oldest logs are replayed with. Some work is free and some memory is
    /// checked too late, so a script can far exceed its limits. Scripts can observe the layout of
    /// the libraries, so `cjson` also lacks its later additions.
    Loose,
    /// Input is charged as it's read, and memory is admitted before it's allocated.
    Strict,
}

impl Default for Bounds {
    fn default() -> Bounds {
        Bounds {
            cost_max: 100_000_000,
            heap_bytes_max: 64 << 20,
            block_bytes_max: (16 << 20) + (64 << 10),
            metering: Metering::Strict,
        }
    }
}

impl Bounds {
    /// Returns the bounds for compiling a script or loading a library. No [`Host`](crate::Host)
    /// accounts for the memory of that phase, so it gets no more than the default.
    pub(crate) fn for_loading(self) -> Bounds {
        let default = Bounds::default();
        Bounds {
            heap_bytes_max: self.heap_bytes_max.min(default.heap_bytes_max),
            block_bytes_max: self.block_bytes_max.min(default.block_bytes_max),
            ..self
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

/// Identifies which limit a script exceeded.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
pub enum Bound {
    /// The script exceeded [`Bounds::cost_max`].
    #[error("the script takes too long")]
    Cost,
    /// The script exceeded [`Bounds::heap_bytes_max`].
    #[error("the script uses too much memory")]
    Heap,
    /// The script exceeded [`Bounds::block_bytes_max`].
    #[error("the script creates a string or table that is too large")]
    Block,
    /// Matching a pattern took over 200 levels of recursion.
    #[error("the script has a pattern that is too complex")]
    PatternDepth,
}
