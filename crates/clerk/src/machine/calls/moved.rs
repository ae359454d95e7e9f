//! Moves a call to another shard. There it becomes a new write in a different session, so the old
//! shard must be known not to have executed it.
//!
//! A new shard map isn't proof, because the old shard may have executed an attempt before it split.
//! A write with an unknown outcome therefore stays until the old shard answers. Servers check for a
//! recorded reply before returning `MOVED`, so that error is proof, with two exceptions:
//!
//! - The session has expired, along with its recorded replies.
//! - The server is shutting down and redirecting all clients.
//!
//! A successful keepalive on the same connection afterward rules out both.

use pontoon_resp::{
    Reply,
    cluster::{Moved, Slot, SlotRange},
};

use super::Call;
use crate::machine::{
    CallId, ConnectionId, Disposition, WireRequest,
    shard::{RequestId, Shard},
};

impl Call {
    /// Whether the call's slot is outside `slots` and the call can safely move.
    pub(super) fn must_leave(&self, slots: SlotRange, pin: Option<Slot>) -> bool {
        self.attempts == 0 && !self.may_be_executed() && !slots.contains(self.job.slot(pin))
    }
}

impl Shard {
    /// Takes the shard's slots, and the pin of database 0, from a new map.
    pub(in crate::machine) fn set_slots(&mut self, slots: SlotRange, pin: Option<Slot>) {
        self.slots = slots;
        self.pin = pin;
        let leaving = self.calls.iter().filter(|(_, call)| call.must_leave(slots, pin));
        for id in leaving.map(|(id, _)| *id).collect::<Vec<_>>() {
            self.hand_over(id);
        }
    }

    pub(super) fn on_moved(&mut self, id: CallId, connection: ConnectionId, moved: &Moved) {
        let call = self.calls.get_mut(&id).expect("the caller has found it");
        call.job.slot = Some(moved.slot);
        if self.slots.contains(moved.slot) {
            // The map is outdated, or the server is stopping.
            self.pool.ask_for_shards();
            self.pool.maintain();
            self.pool.avoid(connection);
            return self.retry_or_end(id, moved.to_string());
        }
        match call.write_id {
            Some(write_id) if call.may_be_executed() => {
                call.attempts += 1;
                self.pool.send(
                    connection,
                    RequestId::Proof(id),
                    WireRequest::KeepAlive { sid: write_id.sid },
                );
            }
            _ => self.hand_over(id),
        }
    }

    pub(in crate::machine) fn on_proof_reply(&mut self, id: CallId, connection: ConnectionId, reply: Reply) {
        let Some(call) = self.calls.get_mut(&id) else { return };
        call.attempts -= 1;
        match Disposition::of(reply) {
            Disposition::Result(_) => self.hand_over(id),
            Disposition::SessionExpired(error) => {
                let write_id = call.write_id;
                self.on_session_expired(write_id);
                self.retry_or_end(id, error);
            }
            _ => {
                self.pool.avoid(connection);
                self.retry_or_end(id, "the slot has moved, and its old shard is unavailable".to_string());
            }
        }
    }

    pub(super) fn hand_over(&mut self, id: CallId) {
        let job = self.remove(id, false);
        self.leaving.push((id, job));
    }
}
