//! Lets an **idle** member sleep through most ticks.
//!
//! A member is idle if it has exchanged only heartbeats and probes for an election timeout, and all
//! of them look fine. It then sends both about half as often, and its driver may deliver the ticks
//! in between late. Failures are detected as early as ever, because each timeout counts from the
//! last sign of life, and the member is awake again before any of them ends.

use pontoon_kv::ClusterTime;

use super::{Replica, proposals::uses_data};
use crate::{Config, Input, MessageKind, read_index::is_for_barriers};

/// Heartbeats of an idle leader in one election timeout.
const IDLE_HEARTBEATS_PER_ELECTION: u32 = 4;

/// A follower is awake for this many ticks before its earliest election. A paused process steps
/// its deferred ticks before it reads the leader's messages, and mustn't campaign because of them.
const AWAKE_TICKS: usize = 3;

impl Replica {
    /// Returns how many of the next ticks needn't be delivered on time. The driver may sleep until
    /// the one after them, but must step those that are due before any other input. Ask again after
    /// each call of [`Replica::outputs`].
    pub fn deferrable_ticks(&self) -> u32 {
        if !self.is_idle() {
            return 0;
        }
        let raft = &self.raft.raft;
        let until_raft = match self.leads() {
            true => raft.heartbeat_timeout().saturating_sub(raft.heartbeat_elapsed()),
            false => raft.election_timeout().saturating_sub(raft.election_elapsed + AWAKE_TICKS),
        };
        (until_raft as u64).min(self.monitor.idle_ticks_until_probes()).saturating_sub(1) as u32
    }

    #[inline]
    pub(super) fn note_activity(&mut self, input: &Input) {
        if self.active_at != self.now && !is_routine(input) {
            self.active_at = self.now;
        }
    }

    pub(super) fn is_idle(&self) -> bool {
        let election_ticks = u64::from(self.config.election_ticks);
        if self.now - self.active_at < election_ticks {
            return false;
        }
        let soon = ClusterTime(self.clock.now().0 + election_ticks * self.config.tick_ms);
        let is_settled = match self.leader() {
            Some(_) if self.leads() => !self.empty_entries.has_work_by(soon),
            Some(_) => self.raft.raft.election_elapsed as u64 <= election_ticks / 2,
            None => false,
        };
        is_settled
            && self.applied == self.last_index()
            && self.requests.is_empty()
            && self.sharding.waiting() == 0
            && self.members.split.is_none()
            && !self.requests.is_stopping()
            && self.monitor.is_calm()
    }

    /// Sends the heartbeats that a busy leader adds to those of raft-rs. Call this after its tick.
    pub(super) fn send_extra_heartbeats(&mut self, is_idle: bool) {
        let elapsed = self.raft.raft.heartbeat_elapsed();
        if !is_idle && elapsed > 0 && elapsed.is_multiple_of(self.config.heartbeat_ticks as usize) {
            self.raft.ping();
        }
    }
}

/// Returns an idle leader's heartbeat interval, which is a multiple of a busy leader's.
pub(super) fn idle_heartbeat_ticks(config: &Config) -> u32 {
    let ticks = config.election_ticks / IDLE_HEARTBEATS_PER_ELECTION;
    (ticks / config.heartbeat_ticks).max(1) * config.heartbeat_ticks
}

/// Whether an input occurs even in an idle cluster. That includes the heartbeats of proxies, which
/// are barriers.
fn is_routine(input: &Input) -> bool {
    match input {
        Input::Message(message) => match message.kind {
            MessageKind::Heartbeat
            | MessageKind::HeartbeatResponse
            | MessageKind::Probe
            | MessageKind::ProbeResponse
            | MessageKind::ReadIndexResponse => true,
            MessageKind::ReadIndex => is_for_barriers(message),
            _ => false,
        },
        Input::Request(_, _, request) => !uses_data(request),
        Input::Clock { .. }
        | Input::Tick
        // A large probe arrives in parts.
        | Input::Receiving { .. }
        | Input::StateDisk { .. }
        | Input::Listening(_)
        | Input::Persisted(_)
        | Input::ReadsBegun(_)
        | Input::ReadsDone(_)
        | Input::Gossip(_) => true,
        _ => false,
    }
}
