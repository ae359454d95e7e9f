//! Appends the entries that drive background cleanup: [empty entries](crate::empty_entries), and
//! the [slices](crate::expiry_pace) of a mass expiry.

use pontoon_kv::{Change, Index};
use raft::eraftpb;

use super::Replica;
use crate::{empty_entries, expiry_pace::Occasion};

impl Replica {
    /// On a leader whose log is at rest, appends an empty entry if one is due at this tick.
    pub(super) fn tick_cleanup(&mut self) {
        let last = self.last_index();
        // Under a quota, the log may be at rest although proposals wait.
        if !self.leads() || self.applied != last || self.is_throttled() {
            return;
        }
        if self.expiry_pace.is_active(&self.members.limits) {
            return self.expiry_pace.on_rest(last);
        }
        let uptime_ms = self.clock.uptime_ms();
        let is_turn = self.now.is_multiple_of((empty_entries::INTERVAL_MS / self.config.tick_ms).max(1));
        let is_due = is_turn && self.empty_entries.is_due(self.clock.now(), uptime_ms);
        if is_due && self.hand_to_raft(vec![eraftpb::Entry::default()]) {
            self.empty_entries.on_appended(Index(last.0 + 1), uptime_ms);
        }
    }

    /// On a leader, appends a slice if one is due. `before` is the end of the log without the
    /// proposals that have just been appended.
    pub(super) fn append_expiry_slice(&mut self, before: Index) {
        if !self.expiry_pace.is_active(&self.members.limits) || !self.leads() || self.is_throttled() {
            return;
        }
        let last = self.last_index();
        let occasion = match () {
            () if last > before => Occasion::AfterWrites { was_at_rest: self.applied == before },
            () if self.applied == last => Occasion::Rest { last, has_clients: self.has_clients() },
            () => return,
        };
        if let Some(keys) = self.expiry_pace.next_slice(occasion, &self.members.limits)
            && let Some(data) = self.requests.sole_payload(Change::Expire { keys })
            && self.hand_to_raft(vec![eraftpb::Entry { data, ..eraftpb::Entry::default() }])
        {
            self.expiry_pace.on_appended(self.last_index(), occasion);
        }
    }

    pub(super) fn last_index(&self) -> Index {
        Index(self.raft.raft.raft_log.last_index())
    }
}
