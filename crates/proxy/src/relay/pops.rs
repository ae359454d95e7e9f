//! Ends a blocking command when its connection closes, without losing data that it may have taken.
//!
//! - If the client is still connected, as during a drain, the lane **settles** the command by
//!   cancelling it on a new link and forwarding the recorded reply, if any.
//! - If the client has disconnected, the router **requeues** the elements taken by a plain pop. The
//!   client then receives no part of the reply, even if it only half-closed. Moves and stream reads
//!   can't lose data, so they are settled instead.

use std::time::Duration;

use super::{client::Client, lane::Lane, lanes::Lanes, request::PendingRequest};

/// Drops a blocking command and the requests behind it, once that loses no data.
#[cold]
pub(super) fn end_wait(lanes: &mut Lanes, client: &mut Client, now: Duration) {
    let is_unassigned =
        lanes.are_drained() && client.inbox().first().is_some_and(|first| first.kind.blocks());
    if is_unassigned || interrupt(lanes.active_mut(), client, now) {
        client.lifecycle_mut().close();
        client.inbox_mut().truncate(0);
        lanes.active_mut().truncate(0);
    }
}

/// Stops the lane's first request from waiting for data. Returns whether it can be dropped now.
fn interrupt(lane: &mut Lane, client: &mut Client, now: Duration) -> bool {
    if !lane.queue().first().is_some_and(|first| lane.waits_for_data(first)) {
        return false;
    }
    if client.lifecycle().has_left() {
        lane.abandon_pop(client, now);
    }
    // Nobody may be listening, so a settlement isn't worth more than one attempt.
    let gives_up = client.lifecycle().has_left() && lane.link().failures() > 1;
    if lane.queue().awaited().is_some_and(|first| gives_up || !first.is_cancelled()) {
        lane.drop_link(client, now);
    }
    gives_up || !lane.queue().first().is_some_and(PendingRequest::is_cancelled)
}
