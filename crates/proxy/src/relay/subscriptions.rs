//! Sends a client's subscription changes to all shards, and merges their confirmations.
//!
//! Many libraries don't wait for a confirmation before they cause a message, so each lane gets a
//! **copy** of a change as soon as it arrives, even behind unconfirmed ones. The lanes then confirm
//! the changes in lockstep. A lane that has its server's report reads no further frames until all
//! others have theirs, and only then do the client, the context and the cursors move on. A lane
//! whose link breaks before that simply resends its copies.
//!
//! - Each report names the shard's slots at the time of the change. If it reveals an unknown shard,
//!   that shard gets a lane and the copies. A shard that splits off later is renewed from its
//!   origin instead.
//! - A change skips a shard only once the shard is dead, because a subscriber that has skipped a
//!   shard is disconnected when the shard returns.

use bytes::Bytes;
use pontoon_resp::cluster::{ShardId, Slot};

use super::{
    client::{Change, Client},
    env::Env,
    frames::{Unavailable, is_error, joined},
    lane::Lane,
    lanes::Lanes,
    request::PendingRequest,
};
use crate::Router;

/// The combined result of a change in all lanes.
enum Outcome {
    /// All available shards have sent this reply, which may be an error.
    Agreed(Bytes),
    /// The shards may disagree about the client's subscriptions. The client gets this error.
    Failed(Bytes),
}

/// Gives each lane a copy of `request`, which is a subscription change, or a `PING` behind one.
pub(super) fn begin_change(request: PendingRequest, lanes: &mut Lanes, client: &mut Client, env: &mut Env) {
    lanes.add_missing(client, env.router);
    let change = client.subscription_changes_mut().push(request, env.now);
    let copies: Vec<_> = lanes.iter().map(|lane| (lane.shard(), change.copy_for(lane.shard()))).collect();
    for (shard, copy) in copies {
        lanes.assign(copy, shard, client, env);
    }
    // All lanes may have refused the change.
    while advance_oldest_change(lanes, client, env) {}
}

/// Ends the oldest change if all lanes are done with it, unless it must reach another shard first.
/// Returns whether anything has changed.
pub(super) fn advance_oldest_change(lanes: &mut Lanes, client: &mut Client, env: &mut Env) -> bool {
    let reply = match client.subscription_changes().oldest().and_then(|oldest| outcome(oldest, lanes)) {
        None => return false,
        Some(Outcome::Agreed(reply)) => reply,
        Some(Outcome::Failed(error)) => {
            fail_oldest_change(error, lanes, client, env);
            return true;
        }
    };
    match slot_without_lane(lanes, env.router).map(|slot| env.router.owner(slot)) {
        None => confirm_oldest_change(reply, lanes, client, env),
        Some(Some(owner)) => add_lane_with_copies(owner, lanes, client, env),
        Some(None) if env.router.refuses_unowned_slots() => {
            fail_oldest_change(Unavailable::new(ShardId::default(), env).for_request, lanes, client, env);
        }
        Some(None) => return false,
    }
    true
}

/// Returns the outcome of the oldest change, once each lane has confirmed or refused it.
fn outcome(oldest: &Change, lanes: &Lanes) -> Option<Outcome> {
    if !lanes.iter().all(|lane| lane.confirmation().is_some() || oldest.is_refused_by(lane.shard())) {
        return None;
    }
    if let Some(error) = oldest.fatal_error() {
        return Some(Outcome::Failed(error.clone()));
    }
    let replies = || lanes.iter().filter_map(Lane::confirmation).map(|(replies, _)| replies);
    let error = replies().find(|replies| is_error(&replies[0]));
    let success = replies().find(|replies| !is_error(&replies[0]));
    Some(match (error, success) {
        (Some(error), None) => Outcome::Agreed(joined(error)),
        (None, Some(first)) => {
            // The shards' confirmations are equal, but each shard replays its own messages.
            let messages = replies().skip(1).flat_map(|replies| oldest.messages_in(replies));
            Outcome::Agreed(joined(&first.iter().chain(messages).cloned().collect::<Vec<_>>()))
        }
        (Some(error), Some(_)) => Outcome::Failed(joined(error)),
        (None, None) => Outcome::Failed(oldest.first_error().expect("all lanes have refused").clone()),
    })
}

/// Returns the first slot of a shard that existed at the oldest change, but has no lane.
fn slot_without_lane(lanes: &Lanes, router: &Router) -> Option<Slot> {
    let slots =
        |lane: &Lane| lane.confirmation().map_or(router.shard(lane.shard()).slots, |(_, state)| state.slots);
    let mut next_shards = lanes.iter().filter_map(|lane| slots(lane).last.next());
    next_shards.find(|first| lanes.iter().all(|lane| lane.shard() != ShardId(*first)))
}

fn add_lane_with_copies(shard: ShardId, lanes: &mut Lanes, client: &mut Client, env: &mut Env) {
    // No server tracks the keys that have moved to a new shard.
    client.invalidate_cache();
    let copies: Vec<_> = client.subscription_changes().iter().map(|change| change.copy_for(shard)).collect();
    for copy in copies {
        lanes.assign(copy, shard, client, env);
    }
}

fn confirm_oldest_change(reply: Bytes, lanes: &mut Lanes, client: &mut Client, env: &mut Env) {
    client.finish_oldest_change(reply);
    for lane in lanes.iter_mut() {
        lane.finish_change(client, env);
    }
}

/// Sends the error, and closes the connection after refusing the requests in the lanes.
fn fail_oldest_change(error: Bytes, lanes: &mut Lanes, client: &mut Client, env: &mut Env) {
    client.finish_oldest_change(error);
    client.lifecycle_mut().close();
    client.inbox_mut().truncate(0);
    lanes.refuse_all(client, env);
}
