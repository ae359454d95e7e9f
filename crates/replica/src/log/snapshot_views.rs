//! Tracks the state views that the driver has pinned for followers that need a snapshot.

use std::collections::BTreeMap;

use pontoon_kv::NodeId;

/// Minimum number of ticks before the driver is asked again to pin a view for the same follower.
const REQUEST_TICKS_MIN: u64 = 40;

/// Number of ticks after which a view is released if raft-rs hasn't used it.
const PINNED_TICKS_MAX: u64 = 400;

#[derive(Default)]
pub(crate) struct SnapshotViews {
    requested_at: BTreeMap<NodeId, u64>,
    /// The followers whose views raft-rs hasn't used yet, each with the tick when the view was
    /// pinned.
    pinned: Vec<(NodeId, u64)>,
}

impl SnapshotViews {
    /// Returns whether to ask the driver now to pin a view for this follower. If so, remembers the
    /// request.
    pub(crate) fn request(&mut self, to: NodeId, now: u64) -> bool {
        let due = self.requested_at.get(&to).is_none_or(|at| now >= at + REQUEST_TICKS_MIN);
        if due {
            self.requested_at.insert(to, now);
        }
        due
    }

    pub(crate) fn on_pinned(&mut self, to: NodeId, now: u64) {
        self.pinned.push((to, now));
    }

    /// Forgets a view that is being sent, because the driver releases it after the transfer.
    pub(crate) fn on_sent(&mut self, to: NodeId) {
        self.pinned.retain(|(follower, _)| *follower != to);
    }

    /// Removes the views that have been pinned for too long, and returns their followers.
    pub(crate) fn take_old(&mut self, now: u64) -> Vec<NodeId> {
        let old = self.pinned.extract_if(.., |(_, since)| now >= *since + PINNED_TICKS_MAX);
        old.map(|(to, _)| to).collect()
    }
}
