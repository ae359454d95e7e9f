//! A deliberately planted bug, which `pontoon-sim mutants` enables. Normal builds can't enable it.

use std::sync::atomic::{AtomicBool, Ordering};

static LOADING_LEAVES_TRACES: AtomicBool = AtomicBool::new(false);

/// Plants or removes a bug in this process: a call keeps the state in which its source was loaded.
#[cfg(feature = "mutants")]
pub fn plant_loading_leaves_traces(is_planted: bool) {
    LOADING_LEAVES_TRACES.store(is_planted, Ordering::Relaxed);
}

pub(crate) fn loading_leaves_traces() -> bool {
    cfg!(feature = "mutants") && LOADING_LEAVES_TRACES.load(Ordering::Relaxed)
}
