//! The address space limit. A server that can't reserve a script's heap must stop, as must every
//! other server that applies the script, so the limit is checked at startup.

use nix::sys::resource::{Resource, getrlimit};

/// The apply thread and the three read threads each reserve 8 GiB for their first script, possibly
/// at the same time.
const SCRIPT_BYTES: u64 = 4 * (8 << 30);

/// Allowance for stacks, buffers and the allocator's own reservations.
const OTHER_BYTES: u64 = 8 << 30;

/// Checks that the limit is high enough for a server whose state store uses `store_bytes`.
pub fn check_limit(store_bytes: u64) -> Result<(), String> {
    let (limit, _) = getrlimit(Resource::RLIMIT_AS).expect("a process can read its limits");
    let needed = store_bytes.saturating_add(SCRIPT_BYTES + OTHER_BYTES);
    if limit >= needed {
        return Ok(());
    }
    Err(format!(
        "the address space is limited to {} GiB, but a server reserves up to {} GiB, mostly for scripts: raise \
         the limit (ulimit -v, LimitAS=), and limit memory with a cgroup instead (MemoryMax=)",
        limit >> 30,
        needed.div_ceil(1 << 30)
    ))
}
