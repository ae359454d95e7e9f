//! Ends a blocking command or a pop when its connection closes, without losing the data it took.
//!
//! - If the client is still connected, as during a drain, the lane **settles** the command by
//!   cancelling it on a new link and forwarding the recorded reply, if any.
//! - If the client has disconnected, the router **requeues** the elements taken by a plain pop. The
//!   client then receives no part of the reply, even if it only half-closed. Moves and stream reads
//!   can't lose data, so they are settled instead.
//! - A non-blocking pop is requeued only if its client has timed out, because some clients pop an
//!   element just to discard it.

use std::time::Duration;

use pontoon_kv::mutants::{Mutant, planted};

use super::{
    client::Client,
    env::Env,
    lane::Lane,
    lanes::Lanes,
    request::{Kind, PendingRequest},
};

/// A client that closes at least this long after a non-blocking pop has timed out. This is below
/// any library's default timeout, and above the delay of a busy client that never meant to wait.
const POP_TIMEOUT_MIN: Duration = Duration::from_millis(50);

/// Checks whether a client that has just closed was waiting for a pop, as its last request.
#[cold]
pub(super) fn detect_timeout(lanes: &Lanes, client: &mut Client, now: Duration) {
    let has_timed_out = |request: &&PendingRequest| {
        request.kind == Kind::NonBlockingPop
            && request.position + 1 == client.intake().count()
            && request.received_at + POP_TIMEOUT_MIN <= now
    };
    let position = lanes.requests(client).find(has_timed_out).map(|pop| pop.position);
    if let Some(position) = position
        && client.buffers().from_client.is_empty()
        && !planted(Mutant::TimedOutPopDelivered)
    {
        client.on_pop_timed_out(position);
    }
}

/// Drops a non-blocking pop that has timed out, once the requests before it are answered.
#[cold]
pub(super) fn end_timed_out(lanes: &mut Lanes, client: &mut Client, env: &Env) {
    for lane in lanes.iter_mut() {
        let Some(pop) = lane.queue().first().filter(|first| client.has_timed_out_on(first)) else { continue };
        if pop.seq.is_some() {
            lane.abandon_pop(client, env.now);
        } else if lane.queue().sent() == 0
            && pop.is_requeueable(env.router.shard(lane.shard()))
            && !lane.transaction().is_open()
        {
            // Executing and requeuing the pop would have the same result.
            lane.truncate(0);
        }
    }
}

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
