//! The background work that ends each log entry: expiring keys, freeing space and building indexes.

use crate::{
    Members, StoreError,
    data::{
        databases::Databases,
        expiry::{self, ExpiryIndex},
        overlay::Overlay,
        reaper::{self, Reaper},
        slots,
    },
    exec::call::index::background,
    machine::reports::Totals,
};

/// Does the share of an entry that comes `elapsed_ms` after the previous one. `is_idle` means that
/// the entry is empty.
pub(super) fn run(
    state: &mut Overlay<'_>,
    members: &Members,
    expiry_index: &mut ExpiryIndex,
    reaper: &mut Reaper,
    totals: &mut Totals,
    elapsed_ms: u64,
    is_idle: bool,
) -> Result<(), StoreError> {
    let limits = &members.limits;
    let share = reaper::share(elapsed_ms, limits);
    let keys_max = match state.cleanup.expiry_pace.take() {
        Some(keys) => keys.into(),
        None => expiry::share(elapsed_ms, is_idle, limits),
    };
    // The child of a split would report the same keys as expired again.
    if members.cut().is_none() {
        totals.expired_keys += expiry_index.reap(state, keys_max, elapsed_ms)?;
    }
    totals.unrecorded_keys += expiry::stream::record(state)?;
    Databases::reap(state, share)?;
    slots::reap(state, share, is_idle, limits)?;
    let weight = background::share(elapsed_ms, is_idle, limits);
    background::after_entry(state, weight, limits)?;
    reaper.run(share, state)
}
