//! Steering assigns the requests in the inbox to the lanes of their shards.
//!
//! - Ordinary commands and complete transactions are **independent**, and go to their lanes
//!   immediately. Each slot maps to one lane, so requests for the same slot stay in order.
//! - All other requests are **exclusive**, because they change the connection state, block, or have
//!   no known slot. They run on the **active** lane while the other lanes are empty. Watched keys
//!   and an open transaction follow the active lane.
//! - A [subscription change](super::subscriptions) goes to all lanes. Other requests wait for
//!   its confirmation, except for further changes and `PING`.
//! - After a split, the lanes drain before the new shard gets a request, so that nothing can
//!   overtake an earlier request that the old shard redirects.

use pontoon_kv::registry::{Reach, RequestPolicy, ResponsePolicy};
use pontoon_resp::cluster::{ShardId, Slot};

use super::{
    client::Client,
    context::Transaction,
    env::Env,
    lanes::Lanes,
    placement::Placement,
    queue::Queue,
    request::{Kind, PendingRequest, Scope},
    subscriptions,
    words::slot_of,
};
use crate::Router;

/// How many requests after `MULTI` are searched for a key to choose the shard.
const LOOKAHEAD: usize = 16;

/// Decides which lane gets each request, and when.
#[derive(Debug, Default)]
pub(super) struct Steering {
    mode: Mode,
    has_used_keys: bool,
}

/// The kind of requests currently in the lanes.
#[derive(Debug, Default, Clone, Copy, PartialEq, Eq)]
enum Mode {
    /// Only the active lane has requests, and the context may lack their effect.
    #[default]
    Exclusive,
    /// All requests are independent. They were steered by a map with this many shards.
    Independent { shards: usize },
}

enum Target {
    Shard(ShardId),
    Wait,
    Refuse,
}

impl Steering {
    /// Moves requests from the inbox to the lanes, until one must wait.
    pub(super) fn steer(&mut self, lanes: &mut Lanes, client: &mut Client, env: &mut Env) {
        while !client.inbox().is_empty() && !client.lifecycle().is_aborting() {
            if !self.steer_first(lanes, client, env) {
                break;
            }
        }
    }

    /// Whether the latest requests were exclusive, and so may have changed the context.
    pub(super) fn is_exclusive(&self) -> bool {
        self.mode == Mode::Exclusive
    }

    /// Whether the client has accessed a key in a sharded cluster, which means that its handshake
    /// is over.
    pub(super) fn has_used_keys(&self) -> bool {
        self.has_used_keys
    }

    /// Returns false if the first request must wait.
    fn steer_first(&mut self, lanes: &mut Lanes, client: &mut Client, env: &mut Env) -> bool {
        if may_begin_change(lanes, client, env.router) {
            subscriptions::begin_change(client.inbox_mut().pop(), lanes, client, env);
            self.mode = Mode::Exclusive;
            return true;
        }
        if client.subscription_changes().are_pending() {
            return false;
        }
        let is_drained = lanes.are_drained();
        let independent = Mode::Independent { shards: env.router.shard_count() };
        if is_drained {
            let is_bound = env.router.is_unsharded() || transaction(lanes, client).binds_next_request();
            self.mode = if is_bound { Mode::Exclusive } else { independent };
        } else if client.gather().is_active() || self.mode != Mode::Exclusive && self.mode != independent {
            return false;
        }
        let pin = env.router.pins.get(client.context().database());
        if is_drained || self.mode == independent {
            let is_in_transaction = is_drained && transaction(lanes, client).is_open();
            resolve_scope(client, is_in_transaction, pin);
        }
        self.mode == independent && self.steer_independent(pin, lanes, client, env)
            || self.steer_exclusive(pin, lanes, client, env)
    }

    /// Assigns the first command or transaction if it's independent. Returns whether it did.
    fn steer_independent(
        &mut self,
        pin: Option<Slot>,
        lanes: &mut Lanes,
        client: &mut Client,
        env: &mut Env,
    ) -> bool {
        let active = lanes.active();
        let Some((placement, count)) = independent_requests(client.inbox(), active.transaction(), pin) else {
            return false;
        };
        let Target::Shard(shard) = target_of(placement, active.shard(), env.router) else { return false };
        if lanes.are_drained() && active.transaction().is_empty() {
            lanes.activate(shard, client, env);
        }
        self.has_used_keys |= matches!(placement, Placement::Slot(_));
        for _ in 0..count {
            lanes.assign(client.inbox_mut().pop(), shard, client, env);
        }
        true
    }

    /// Assigns the first request to the active lane, once the other lanes are empty. Returns
    /// whether it did.
    fn steer_exclusive(
        &mut self,
        pin: Option<Slot>,
        lanes: &mut Lanes,
        client: &mut Client,
        env: &mut Env,
    ) -> bool {
        let first = first_of(client.inbox());
        let active = lanes.active().shard();
        let is_drained = lanes.are_drained();
        let may_follow = !first.scope.fans_out()
            && first.is_retryable()
            && first.transaction.is_none()
            && lanes.others().iter().all(|lane| lane.queue().is_empty());
        match exclusive_target(pin, lanes, client, env.router) {
            Target::Shard(shard) if is_drained || may_follow && shard == active => {
                lanes.activate(shard, client, env);
                lanes.assign(client.inbox_mut().pop(), shard, client, env);
            }
            Target::Refuse if is_drained => {
                lanes.assign(client.inbox_mut().pop(), active, client, env);
                lanes.active_mut().refuse_all(client, env);
            }
            _ => return false,
        }
        self.mode = Mode::Exclusive;
        true
    }
}

fn first_of(inbox: &Queue) -> &PendingRequest {
    inbox.first().expect("the inbox has a request")
}

/// The state that the inbox's first request continues, once the lanes have drained.
fn transaction<'a>(lanes: &'a Lanes, client: &'a Client) -> &'a Transaction {
    first_of(client.inbox()).transaction.as_deref().unwrap_or(lanes.active().transaction())
}

/// Whether the first request may go to all lanes now, as a subscription change. In a transaction, a
/// change is an ordinary request, which the server refuses.
///
/// Libraries send `PING` as a health check between their changes, which mustn't then wait for a
/// commit each. So a `PING` behind a change counts as one.
fn may_begin_change(lanes: &Lanes, client: &Client, router: &Router) -> bool {
    let first = first_of(client.inbox());
    if client.subscription_changes().are_pending() {
        return first.is_subscription() || first.is_ping();
    }
    // With several shards, an earlier `PING` must remain free to leave a shard that is down.
    let follows_pings =
        || router.is_unsharded() && lanes.active().queue().iter().all(PendingRequest::is_ping);
    first.is_subscription()
        && (lanes.are_drained() || follows_pings())
        && !transaction(lanes, client).is_open()
}

/// Decides whether the first request really concerns several shards or slots.
fn resolve_scope(client: &mut Client, is_in_transaction: bool, pin: Option<Slot>) {
    if client.gather().is_active() {
        return;
    }
    let first = client.inbox_mut().first_mut().expect("the inbox has a request");
    let is_per_database =
        matches!(first.policy, RequestPolicy::MultiShard(_) | RequestPolicy::AllShards(Reach::Database, _));
    match first.scope {
        scope if !scope.fans_out() => {}
        _ if is_in_transaction || is_per_database && pin.is_some() => first.narrow(),
        Scope::Slots(policy) => client.split_first(policy),
        _ => {}
    }
}

/// If the inbox starts with an independent command or transaction, returns its destination and how
/// many requests it consists of. `active` is the transaction state of the active lane.
fn independent_requests(
    inbox: &Queue,
    active: &Transaction,
    pin: Option<Slot>,
) -> Option<(Placement, usize)> {
    let first = first_of(inbox);
    let (placement, count) = match first.kind {
        _ if first.transaction.is_some() || first.policy == RequestPolicy::Owner => return None,
        Kind::Multi if first.words.len() == 1 && !active.has_watches() => {
            let queued = || inbox.iter().skip(1).take_while(|later| later.is_ordinary());
            let count = queued().count() + 2;
            let last = inbox.iter().nth(count - 1)?;
            if !matches!(last.kind, Kind::Exec { .. }) || last.seq.is_some() {
                return None;
            }
            (Placement::Slot(queued().find_map(|later| slot_of(&later.words, pin))?), count)
        }
        _ if first.is_ordinary() => (Placement::of(first, pin), 1),
        _ => return None,
    };
    // A pinned database keeps all requests in order, including those for shard channels.
    pin.map_or(placement != Placement::Any, |pin| placement == Placement::Slot(pin))
        .then_some((placement, count))
}

/// The shard for the first request, which is exclusive.
fn exclusive_target(pin: Option<Slot>, lanes: &Lanes, client: &Client, router: &Router) -> Target {
    let first = first_of(client.inbox());
    let active = lanes.active().shard();
    if first.kind == Kind::Proxy || router.is_unsharded() {
        return Target::Shard(active);
    }
    // Only the session that has numbered a write knows whether it was executed.
    if first.seq.is_some() {
        return Target::Shard(first.shard);
    }
    // A change that can't reach all shards had better reach none.
    let begins_change = first.scope == Scope::Every(ResponsePolicy::AllSucceeded)
        && !matches!(first.policy, RequestPolicy::AllShards(Reach::Serving, _))
        && !client.gather().is_active();
    if begins_change && let Some(down) = router.shards().find(|shard| shard.is_down()) {
        return if down.is_dead() { Target::Shard(down.id()) } else { Target::Wait };
    }
    // Behind other requests, the context may be out of date. Then a wrong placement only means that
    // the request waits for them, or that a shard refuses it.
    let transaction = transaction(lanes, client);
    let is_in_transaction = lanes.are_drained() && transaction.is_open();
    let so_far = || transaction.slot(pin, &router.pins).map(Placement::Slot);
    let is_up = |placement: &Placement| match target_of(*placement, active, router) {
        Target::Shard(id) => !router.shard(id).is_down(),
        Target::Wait | Target::Refuse => false,
    };
    let placement = match Placement::of(first, pin) {
        placement if first.slot.is_some() => placement,
        placement @ Placement::Slot(_) if is_in_transaction => so_far().unwrap_or(placement),
        _ if is_in_transaction && matches!(first.kind, Kind::Exec { .. }) => {
            so_far().unwrap_or(Placement::Any)
        }
        _ if is_in_transaction => Placement::Any,
        Placement::Ahead => {
            let ahead = client.inbox().iter().take(LOOKAHEAD).find_map(|later| slot_of(&later.words, pin));
            ahead.map(Placement::Slot).or_else(so_far).filter(is_up).unwrap_or(Placement::Any)
        }
        placement => placement,
    };
    match target_of(placement, active, router) {
        Target::Refuse if first.kind.blocks() => Target::Wait,
        target => target,
    }
}

/// Finds the shard for a placement, given the shard of the active lane.
fn target_of(placement: Placement, active: ShardId, router: &Router) -> Target {
    match placement {
        Placement::Slot(slot) => match router.owner(slot) {
            Some(owner) => Target::Shard(owner),
            None if router.refuses_unowned_slots() => Target::Refuse,
            None => Target::Wait,
        },
        Placement::Any if !router.shard(active).is_down() => Target::Shard(active),
        _ => Target::Shard(router.shards().find(|shard| !shard.is_down()).map_or(active, |shard| shard.id())),
    }
}
