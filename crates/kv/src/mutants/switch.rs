//! Selects the planted bug, for the simulator. Normal builds don't contain this module.

use std::sync::{
    LazyLock, Mutex,
    atomic::{AtomicU8, AtomicU64, Ordering},
};

use super::Mutant;

/// Environment variable with the number of the bug to plant, for tests that don't call [`plant`].
pub const VARIABLE: &str = "PONTOON_MUTANT";

static PLANTED: LazyLock<AtomicU8> = LazyLock::new(|| {
    let number = std::env::var(VARIABLE).ok().and_then(|number| number.parse().ok());
    AtomicU8::new(number.unwrap_or(0))
});
static CLOCK_AHEAD_MS: AtomicU64 = AtomicU64::new(0);
static VALUE_BYTES_MAX: Mutex<Option<u32>> = Mutex::new(None);

/// Plants a bug in this process. The previous bug is removed.
pub fn plant(mutant: Mutant) {
    PLANTED.store(mutant as u8, Ordering::Relaxed);
}

pub fn planted(mutant: Mutant) -> bool {
    PLANTED.load(Ordering::Relaxed) == mutant as u8
}

/// Sets the clock error and the `value-bytes-max` flag of the simulated server that applies log
/// entries next. Some bugs use them instead of the replicated values.
pub fn set_server(clock_ahead_ms: u64, value_bytes_max: u32) {
    CLOCK_AHEAD_MS.store(clock_ahead_ms, Ordering::Relaxed);
    *VALUE_BYTES_MAX.lock().expect("no panic holds this lock") = Some(value_bytes_max);
}

pub(crate) fn is_any_planted() -> bool {
    PLANTED.load(Ordering::Relaxed) != 0
}

pub(crate) fn clock_ahead_ms() -> u64 {
    CLOCK_AHEAD_MS.load(Ordering::Relaxed)
}

pub(crate) fn own_value_bytes_max() -> Option<u32> {
    *VALUE_BYTES_MAX.lock().expect("no panic holds this lock")
}
