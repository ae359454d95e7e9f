//! Bounds the work and the replies of one log entry.

use crate::{Limits, Reply, data::overlay::Overlay, exec::call::Budget};

/// [Weight](Room::weight) after which an entry is full. The remaining requests move to a
/// later entry. An entry is a part of one batch, so it must not have two large writes.
const ENTRY_WEIGHT_MAX: u64 = 96 << 20;

/// How much of its room the current entry and its batch have used.
#[derive(Debug, Default)]
pub(crate) struct Room {
    /// Total size of the values in the replies to this log entry, in bytes.
    value_bytes: u64,
    /// Memory of the batch's replies and messages, on a replica that needs them all.
    reply_bytes: u64,
    /// Weight of the batch at which the entry is full.
    weight_end: u64,
}

impl Room {
    pub(super) fn begin_entry(&mut self, state: &Overlay<'_>) {
        self.value_bytes = 0;
        self.weight_end = self.weight(state) + ENTRY_WEIGHT_MAX;
    }

    /// Total size of the values in the replies to the latest entry, in bytes.
    pub(crate) fn value_bytes(&self) -> u64 {
        self.value_bytes
    }

    /// The [weight](crate::data::usage::Usage::weight) of the batch so far, including its replies.
    #[inline]
    pub(crate) fn weight(&self, state: &Overlay<'_>) -> u64 {
        state.usage.weight() + self.reply_bytes
    }

    /// Accounts for a reply's size. A recorded reply takes memory even for a duplicate request,
    /// which used no budget.
    #[inline]
    pub(super) fn count_reply(&mut self, budget: &Budget, recorded: Option<&Reply>, limits: &Limits) {
        let used = limits.write_reply_bytes_max() - budget.left;
        self.value_bytes += recorded.map_or(0, Reply::value_bytes).max(budget.value_bytes);
        self.reply_bytes += recorded.map_or(0, Reply::bytes).max(used);
    }

    /// Whether the entry's remaining requests must move to a later entry.
    #[inline]
    pub(super) fn is_full(&self, state: &Overlay<'_>, limits: &Limits) -> bool {
        self.value_bytes > u64::from(limits.reply_bytes_max)
            || self.weight(state) > self.weight_end
            || state.entry.used_id_quarters() > 0
    }
}
