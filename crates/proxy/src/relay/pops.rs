//! Ends a blocking command when its connection closes, without losing data that it may have taken.
//!
//! - If the client is still connected, as during a drain, the lane **settles** the command by
//!   cancelling it on a new link and forwarding the recorded reply, if any.
//! - If the client has disconnected, the router **requeues** the elements taken by a plain pop. The
//!   client then receives no part of the reply, even if it only half-closed. Moves and stream reads
//!   can't lose data, so they are settled instead.

use super::{
    Env, Relay,
    client::Client,
    lane::Lane,
    queue::InFlight,
    request::{Kind, PendingRequest},
};

impl Relay {
    /// Whether the next reply may contain popped elements. If so, the driver must check for EOF
    /// from the client before passing on data from a server.
    pub fn awaits_pop(&self) -> bool {
        self.lanes.active().has_requeueable_pop()
    }

    /// Drops a blocking command and the requests behind it, once that loses no data.
    #[cold]
    pub(super) fn end_wait(&mut self, env: &Env) {
        let is_unassigned =
            self.is_drained() && self.client.inbox.first().is_some_and(|first| first.kind.blocks());
        if is_unassigned || self.lanes.active_mut().interrupt(&mut self.client, env) {
            self.client.lifecycle.close();
            self.client.inbox.truncate(0);
            self.lanes.active_mut().queue.truncate(0);
        }
    }
}

impl Lane {
    /// Whether to leave the link's frames unread, because the client couldn't take a pop's reply
    /// now. Once that reply is in the client's buffer, the elements can't be requeued.
    #[inline]
    pub(super) fn withholds_pop(&self, client: &Client) -> bool {
        self.has_requeueable_pop()
            && self.queue.sent() > 0
            && (!client.buffers.to_client.is_empty() || client.lifecycle.has_left())
    }

    /// Gives up the first request if it's a pop that the router can requeue.
    pub(super) fn abandon_pop(&mut self, client: &mut Client, env: &Env) {
        if self.has_requeueable_pop() {
            self.drop_link(client, env.now, InFlight::MayHaveRun);
            self.session.abandon_pop();
            self.queue.truncate(0);
            client.inbox.truncate(0);
        }
    }

    #[inline]
    fn has_requeueable_pop(&self) -> bool {
        matches!(
            self.queue.first(),
            Some(PendingRequest { kind: Kind::Pop { is_requeueable: true }, seq: Some(_), .. })
        ) && !self.transaction.is_open()
    }

    /// Stops the first request from waiting for data. Returns whether it can be dropped now.
    fn interrupt(&mut self, client: &mut Client, env: &Env) -> bool {
        if !self.queue.first().is_some_and(|first| self.waits_for_data(first)) {
            return false;
        }
        if client.lifecycle.has_left() {
            self.abandon_pop(client, env);
        }
        // Nobody may be listening, so a settlement isn't worth more than one attempt.
        let gives_up = client.lifecycle.has_left() && self.link.state.failures() > 1;
        if self.queue.awaited().is_some_and(|first| gives_up || !first.is_cancelled()) {
            self.drop_link(client, env.now, InFlight::MayHaveRun);
        }
        gives_up || !self.queue.first().is_some_and(PendingRequest::is_cancelled)
    }
}
