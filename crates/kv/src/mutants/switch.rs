//! Selects the planted bug, for the simulator. Normal builds don't contain this module.

use std::sync::atomic::{AtomicU8, AtomicU32, AtomicU64, Ordering};

use super::Mutant;

static PLANTED: AtomicU8 = AtomicU8::new(0);
static CLOCK_AHEAD_MS: AtomicU64 = AtomicU64::new(0);
static VALUE_BYTES_MAX: AtomicU32 = AtomicU32::new(0);

/// Plants a bug in this process. The previous bug is removed.
pub fn plant(mutant: Mutant) {
    pontoon_lua::plant_loading_leaves_traces(mutant == Mutant::LoadingLeavesTraces);
    PLANTED.store(mutant as u8, Ordering::Relaxed);
}

/// Whether this bug is enabled in this process.
pub fn planted(mutant: Mutant) -> bool {
    PLANTED.load(Ordering::Relaxed) == mutant as u8
}

/// Sets the clock error and the `value-bytes-max` flag of the simulated server that applies log
/// entries next. Some bugs use them instead of the replicated values.
pub fn set_server(clock_ahead_ms: u64, value_bytes_max: u32) {
    CLOCK_AHEAD_MS.store(clock_ahead_ms, Ordering::Relaxed);
    VALUE_BYTES_MAX.store(value_bytes_max, Ordering::Relaxed);
}

pub(crate) fn clock_ahead_ms() -> u64 {
    CLOCK_AHEAD_MS.load(Ordering::Relaxed)
}

pub(crate) fn own_value_bytes_max() -> Option<u32> {
    Some(VALUE_BYTES_MAX.load(Ordering::Relaxed)).filter(|bytes| *bytes != 0)
}
