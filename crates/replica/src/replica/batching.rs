//! Decides when a follower's [batch](crate::apply_batch) goes to the state machine.

use super::Replica;
use crate::Output;

impl Replica {
    /// Hands the collected entries to the state machine, unless they can wait for more.
    pub(super) fn apply_batch_if_due(&mut self) {
        if self.apply_batch.is_empty() {
            return;
        }
        // Under load, each commit arrives with later entries. Otherwise, waiting gains nothing.
        let is_at_rest = self.raft.raft.raft_log.committed == self.last_index().0;
        if is_at_rest || self.is_awaited() || !self.apply_batch.may_wait(self.config.apply_batch_bytes_max) {
            self.flush_apply_batch();
        }
    }

    pub(super) fn flush_apply_batch(&mut self) {
        if !self.apply_batch.is_empty() {
            self.outputs.push(Output::Apply(self.apply_batch.take()));
        }
    }

    /// Whether anything is waiting for this member's state, or is likely to be soon. A member
    /// without a leader may be the next one.
    fn is_awaited(&self) -> bool {
        self.leads()
            || self.leader().is_none()
            || self.has_clients()
            || self.waiting() > 0
            || !self.requests.is_empty()
            || self.commit_notifier.is_own_listening()
            || self.requests.is_stopping()
            || self.members.split.is_some()
            || self.new_server.pause().is_some()
    }

    /// Whether a client has recently used this member's data. A proxy's heartbeat doesn't count.
    pub(super) fn has_clients(&self) -> bool {
        self.requested_at.is_some_and(|at| self.now - at < self.config.eager_apply_ticks)
    }
}
