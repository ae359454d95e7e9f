//! Drives the [cluster clock](crate::clock), and writes its corrections into the log.

use bytes::Bytes;
use pontoon_kv::{Change, ClockState, ClusterTime, Entry, Index, NodeId};
use raft::eraftpb;

use super::Replica;

fn correction_in(data: &Bytes) -> Option<ClockState> {
    Entry { data: data.clone(), ..Entry::default() }.clock_correction()
}

impl Replica {
    /// Returns the earliest cluster time at which to execute an [`Output::Read`](crate::Output):
    /// the leader's clock when the latest read index was taken, or 0 if that is unknown. The last
    /// applied entry can't tell the time, because it may have arrived late.
    pub fn read_time(&self) -> ClusterTime {
        if self.leads() { self.clock.now() } else { self.clock.confirmed() }
    }

    pub(super) fn on_clock(&mut self, unix_ms: u64, uptime_us: u64) {
        self.monitor.on_clock(uptime_us);
        self.expiry_pace.on_clock(uptime_us);
        self.read_index.reads.on_clock(uptime_us);
        let elapsed_ms = self.clock.on_clocks(unix_ms, uptime_us / 1_000);
        if !self.leads() {
            self.clock.follow(elapsed_ms);
        } else if elapsed_ms > 0 {
            self.clock.advance(self.config.node, &self.voters(), self.clock_state(), elapsed_ms);
        }
    }

    /// Sets the clock of a new leader, whose log may contain a correction that isn't applied yet.
    pub(super) fn begin_clock(&mut self) {
        self.clock.set_logged(self.unapplied_correction());
        self.clock.begin_term(self.config.node, &self.voters(), self.clock_state());
    }

    /// Sets a follower's clock to the stamps of the entries that it has just appended.
    pub(super) fn follow_stamps(&mut self, entries: &[Entry]) {
        for entry in entries {
            if self.clock.awaits_first_stamp()
                && let Some((_, state)) = self.unapplied_correction()
            {
                self.clock.on_state(state);
            }
            self.clock.on_entry(entry.clock);
        }
    }

    fn unapplied_correction(&self) -> Option<(Index, ClockState)> {
        let unapplied = self.unapplied_entries();
        unapplied.iter().rev().find_map(|entry| Some((Index(entry.index), correction_in(&entry.data)?)))
    }

    /// Returns the clock state that applies to this leader's next entry.
    pub(super) fn clock_state(&self) -> ClockState {
        self.clock.unapplied(self.applied).unwrap_or(self.members.clock)
    }

    /// On a leader, appends a correction of the clock if one is due. Returns false if raft-rs
    /// accepts no entry now.
    pub(super) fn correct_clock(&mut self) -> bool {
        let Some(state) = self.clock.correction(self.clock_state()) else { return true };
        let Some(data) = self.requests.sole_payload(Change::SetClock(state)) else { return true };
        assert!(correction_in(&data).is_some(), "the next leader must find a correction");
        let accepted = self.hand_to_raft(vec![eraftpb::Entry { data, ..eraftpb::Entry::default() }]);
        if accepted {
            self.clock.set_logged(Some((Index(self.raft.raft.raft_log.last_index()), state)));
        }
        accepted
    }

    fn voters(&self) -> Vec<NodeId> {
        let members = self.raft.raft.prs();
        let learners = members.conf().learners();
        members.iter().filter(|(id, _)| !learners.contains(*id)).map(|(id, _)| NodeId(*id)).collect()
    }
}
