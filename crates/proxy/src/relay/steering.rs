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
    Env, Relay,
    client::Client,
    context::Transaction,
    lane::{Cursor, Lane},
    link::{Link, State},
    place::{Place, Scope, is_word, slot_of},
    queue::InFlight,
    request::{Kind, PendingRequest},
};
use crate::Router;

/// How many requests after `MULTI` are searched for a key to choose the shard.
const LOOKAHEAD: usize = 16;

/// The kind of requests currently in the lanes.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Mode {
    /// Only the active lane has requests, and the context may lack their effect.
    Exclusive,
    /// All requests are independent. They were steered by a map with this many shards.
    Independent { shards: usize },
}

enum Target {
    Shard(ShardId),
    Wait,
    Refuse,
}

impl Relay {
    /// Moves requests from the inbox to the lanes, until one must wait.
    pub(super) fn steer(&mut self, env: &mut Env) {
        while !self.client.inbox.is_empty() && !self.client.lifecycle.is_aborting() && self.steer_first(env) {
        }
    }

    fn steer_first(&mut self, env: &mut Env) -> bool {
        if self.may_begin_change(env.router) {
            self.begin_change(env);
            self.mode = Mode::Exclusive;
            return true;
        }
        if self.client.changes.are_pending() {
            return false;
        }
        let (is_drained, independent) =
            (self.is_drained(), Mode::Independent { shards: env.router.shard_count() });
        if is_drained {
            let is_bound = env.router.is_unsharded() || self.transaction().binds_next_request();
            self.mode = if is_bound { Mode::Exclusive } else { independent };
        } else if self.client.multi_shard.is_gathering()
            || self.mode != Mode::Exclusive && self.mode != independent
        {
            return false;
        }
        let pin = env.router.pins.get(self.client.context.database);
        if is_drained || self.mode == independent {
            self.settle_scope(is_drained && self.transaction().is_open(), pin);
        }
        if self.mode == independent
            && let Some((place, count)) = self.independent_requests(pin)
            && let Target::Shard(shard) = self.target_of(place, env.router)
        {
            if is_drained && self.lanes.active().transaction.is_empty() {
                self.activate(shard, env);
            }
            self.has_used_keys |= matches!(place, Place::Slot(_));
            (0..count).for_each(|_| self.assign_first(shard, env));
            return true;
        }
        let first = self.first_unassigned();
        let may_follow = !first.scope.is_wide()
            && first.is_retryable()
            && first.transaction.is_none()
            && self.lanes.others().iter().all(|lane| lane.queue.is_empty());
        match self.target(is_drained, pin, env.router) {
            Target::Shard(shard) if is_drained || may_follow && shard == self.lanes.active().shard => {
                self.activate(shard, env);
                self.assign_first(shard, env);
            }
            Target::Refuse if is_drained => {
                self.assign_first(self.lanes.active().shard, env);
                self.lanes.active_mut().refuse_all(&mut self.client, env);
            }
            _ => return false,
        }
        self.mode = Mode::Exclusive;
        true
    }

    /// Whether the first request may go to all lanes now, as a subscription change. In a
    /// transaction, a change is an ordinary request, which the server refuses.
    ///
    /// Libraries send `PING` as a health check between their changes, which mustn't then wait for a
    /// commit each. So a `PING` behind a change counts as one.
    fn may_begin_change(&self, router: &Router) -> bool {
        let first = self.first_unassigned();
        if self.client.changes.are_pending() {
            return first.is_subscription() || first.is_ping();
        }
        // With several shards, an earlier `PING` must remain free to leave a shard that is down.
        let follows_pings =
            || router.is_unsharded() && self.lanes.active().queue.iter().all(PendingRequest::is_ping);
        first.is_subscription() && (self.is_drained() || follows_pings()) && !self.transaction().is_open()
    }

    fn first_unassigned(&self) -> &PendingRequest {
        self.client.inbox.first().expect("the inbox has a request")
    }

    /// The state that the inbox's first request continues, once the lanes have drained.
    fn transaction(&self) -> &Transaction {
        self.first_unassigned().transaction.as_deref().unwrap_or(&self.lanes.active().transaction)
    }

    /// Decides whether the first request really concerns several shards or slots.
    fn settle_scope(&mut self, is_in_transaction: bool, pin: Option<Slot>) {
        let first = self.client.inbox.first_mut().expect("the inbox has a request");
        let is_of_database = matches!(
            first.policy,
            RequestPolicy::MultiShard(_) | RequestPolicy::AllShards(Reach::Database, _)
        );
        match first.scope {
            scope if !scope.is_wide() || self.client.multi_shard.is_gathering() => {}
            _ if is_in_transaction || is_of_database && pin.is_some() => first.narrow(),
            Scope::Slots(policy) => self.client.split_first(policy),
            _ => {}
        }
    }

    /// If the inbox starts with an independent command or transaction, returns its destination and
    /// how many requests it consists of.
    fn independent_requests(&self, pin: Option<Slot>) -> Option<(Place, usize)> {
        let first = self.first_unassigned();
        let (place, count) = match first.kind {
            _ if first.transaction.is_some() || first.policy == RequestPolicy::Owner => return None,
            Kind::Multi if first.words.len() == 1 && !self.lanes.active().transaction.has_watches() => {
                let queued = || self.client.inbox.iter().skip(1).take_while(|later| later.is_ordinary());
                let count = queued().count() + 2;
                let last = self.client.inbox.iter().nth(count - 1)?;
                if !matches!(last.kind, Kind::Exec { .. }) || last.seq.is_some() {
                    return None;
                }
                (Place::Slot(queued().find_map(|later| slot_of(&later.words, pin))?), count)
            }
            _ if first.is_ordinary() => (Place::of(first, pin), 1),
            _ => return None,
        };
        // A pinned database keeps all requests in order, including those for shard channels.
        pin.map_or(place != Place::Any, |pin| place == Place::Slot(pin)).then_some((place, count))
    }

    /// The shard for the first request, which is exclusive.
    fn target(&self, is_drained: bool, pin: Option<Slot>, router: &Router) -> Target {
        let (first, transaction) = (self.first_unassigned(), self.transaction());
        if first.kind == Kind::Own || router.is_unsharded() {
            return Target::Shard(self.lanes.active().shard);
        }
        // Only the session that has numbered a write knows whether it was executed.
        if first.seq.is_some() {
            return Target::Shard(first.shard);
        }
        // A change that can't reach all shards had better reach none.
        let begins_change = first.scope == Scope::Every(ResponsePolicy::AllSucceeded)
            && !matches!(first.policy, RequestPolicy::AllShards(Reach::Serving, _))
            && !self.client.multi_shard.is_gathering();
        if begins_change && let Some(down) = router.shards().find(|shard| shard.is_down()) {
            return if down.is_dead() { Target::Shard(down.id()) } else { Target::Wait };
        }
        // Behind other requests, the context may be out of date. Then a wrong place only means that
        // the request waits for them, or that a shard refuses it.
        let is_in_transaction = is_drained && transaction.is_open();
        let so_far = || transaction.slot(pin, &router.pins).map(Place::Slot);
        let place = match Place::of(first, pin) {
            place if first.slot.is_some() => place,
            place @ Place::Slot(_) if is_in_transaction => so_far().unwrap_or(place),
            _ if is_in_transaction && matches!(first.kind, Kind::Exec { .. }) => {
                so_far().unwrap_or(Place::Any)
            }
            _ if is_in_transaction => Place::Any,
            Place::Ahead => {
                let ahead = self.client.inbox.iter().take(LOOKAHEAD).find_map(|it| slot_of(&it.words, pin));
                let is_up = |place: &Place| matches!(self.target_of(*place, router), Target::Shard(id) if !router.shard(id).is_down());
                ahead.map(Place::Slot).or_else(so_far).filter(is_up).unwrap_or(Place::Any)
            }
            place => place,
        };
        match self.target_of(place, router) {
            Target::Refuse if first.kind.blocks() => Target::Wait,
            target => target,
        }
    }

    fn target_of(&self, place: Place, router: &Router) -> Target {
        match place {
            Place::Slot(slot) => match router.owner(slot) {
                Some(owner) => Target::Shard(owner),
                None if router.refuses_unowned_slots() => Target::Refuse,
                None => Target::Wait,
            },
            Place::Any if !router.shard(self.lanes.active().shard).is_down() => {
                Target::Shard(self.lanes.active().shard)
            }
            _ => Target::Shard(
                router.shards().find(|it| !it.is_down()).map_or(self.lanes.active().shard, |it| it.id()),
            ),
        }
    }

    /// Moves the inbox's first request to the lane of a shard.
    fn assign_first(&mut self, shard: ShardId, env: &mut Env) {
        let request = self.client.inbox.pop();
        self.assign(request, shard, env);
    }

    pub(super) fn assign(&mut self, mut request: PendingRequest, shard: ShardId, env: &mut Env) {
        self.client.multi_shard.add_lane(shard);
        let lane = self.lanes.entry(shard);
        let client = &mut self.client;
        request.shard = shard;
        if let Scope::Every(_) = request.scope {
            client.multi_shard.begin_visit();
        } else if request.kind == Kind::Write && is_word(&request.words, 0, "eval") {
            client.scripts.insert(&request.words[1], [shard].into());
        }
        if let Some(transaction) = request.transaction.take() {
            lane.replace_transaction(*transaction, client, env);
        }
        if lane.queue.is_empty() {
            lane.deadline.on_reply(env.now);
            if env.router.shard(shard).is_dead() && lane.refusal.is_none() && !lane.waits_for_data(&request) {
                lane.give_up(client, env);
            }
        }
        lane.queue.push(request);
        lane.on_request(client, env);
        lane.skip_visit_if_down(client, env);
    }

    /// Adds a lane for each known shard, unless a subscription change is pending. The change's
    /// confirmations then reveal the new shards.
    pub(super) fn add_missing_lanes(&mut self, router: &Router) {
        if self.client.changes.are_pending() || self.client.multi_shard.lane_count() == router.shard_count() {
            return;
        }
        // No server tracks the keys that have moved to a new shard.
        self.client.invalidate_cache();
        for shard in router.shards() {
            self.client.multi_shard.add_lane(shard.id());
            self.lanes.entry(shard.id());
        }
    }

    /// Makes a shard's lane the active one. If that's a change, the lanes must have drained.
    fn activate(&mut self, shard: ShardId, env: &Env) {
        if shard == self.lanes.active().shard {
            return;
        }
        self.client.multi_shard.add_lane(shard);
        let transaction =
            self.lanes.active_mut().replace_transaction(Transaction::default(), &self.client, env);
        self.lanes.activate(shard);
        self.lanes.active_mut().replace_transaction(transaction, &self.client, env);
    }

    /// Processes input on the inactive lanes, and updates all lanes after context or shard changes.
    pub(super) fn review_lanes(&mut self, env: &mut Env) {
        if self.client.context.listens() {
            self.add_missing_lanes(env.router);
        }
        let Relay { lanes, client, mode, .. } = self;
        lanes.others_mut().iter_mut().for_each(|lane| lane.receive(client, env));
        // An independent transaction changes no context, but may bring its first report.
        let unshared = client.multi_shard.take_unshared();
        for words in if *mode == Mode::Exclusive { &unshared[..] } else { &[] } {
            for lane in lanes.others_mut() {
                // These are common, and a new link would need the password again.
                let kept = [(0, "select"), (0, "auth"), (1, "setname"), (1, "setinfo")];
                if kept.iter().any(|(at, name)| is_word(words, *at, name)) {
                    lane.link.update([words.clone()], env.now);
                } else {
                    lane.drop_link(client, env.now, InFlight::MayHaveRun);
                    lane.link = Link::new(lane.shard);
                }
            }
        }
        if client.context.has_redirect {
            client.lifecycle.abort();
        }
        let pin = env.router.pins.get(client.context.database);
        for lane in lanes.iter_mut() {
            lane.skip_visit_if_down(client, env);
            let shard = env.router.shard(lane.shard);
            if lane.cursor == Cursor::Missed
                && !client.changes.are_pending()
                && !client.context.is_subscriber()
            {
                lane.cursor = Cursor::FromStart;
            }
            // The shard is back, and the subscriber may have missed its messages.
            if lane.cursor == Cursor::Missed && !shard.is_down() {
                client.lifecycle.abort();
            }
            let Some(first) = lane.queue.first().filter(|first| !lane.waits_for_data(first)) else {
                continue;
            };
            if shard.is_dead() && !lane.awaits_long_write(env) {
                lane.give_up(client, env);
            } else if shard.is_down()
                && lane.may_use_any_shard(first, pin)
                && env.router.shards().any(|it| !it.is_down())
            {
                lane.drop_link(client, env.now, InFlight::MayHaveRun);
                lane.hand_back(client);
            }
        }
    }

    /// Authenticates the client on every shard up front, because its password may change later.
    pub(super) fn spread_login(&mut self, env: &mut Env) {
        if !self.has_used_keys
            || !self.client.context.has_login()
            || self.client.multi_shard.is_gathering()
            || self.client.changes.are_pending()
        {
            return;
        }
        self.add_missing_lanes(env.router);
        for lane in self.lanes.others_mut() {
            if matches!(lane.link.state, State::Down(None)) && !env.router.shard(lane.shard).is_down() {
                lane.open(&self.client, env);
            }
        }
    }
}

impl Lane {
    pub(super) fn waits_for_data(&self, request: &PendingRequest) -> bool {
        request.kind.blocks() && !self.transaction.is_open()
    }

    /// Lets a request such as `INFO` skip this shard while it is down.
    fn skip_visit_if_down(&mut self, client: &mut Client, env: &mut Env) {
        if env.router.shard(self.shard).is_down()
            && let Some(first) = self.queue.first()
            && first.scope.is_wide()
            && matches!(first.policy, RequestPolicy::AllShards(Reach::Serving, _))
            && env.router.shards().any(|shard| !shard.is_down())
        {
            self.refuse_all(client, env);
        }
    }

    fn may_use_any_shard(&self, first: &PendingRequest, pin: Option<Slot>) -> bool {
        let has_exec = || self.queue.iter().any(|request| matches!(request.kind, Kind::Exec { .. }));
        let must_stay = first.seq.is_some()
            || self.has_subscription_change()
            || matches!(Place::of(first, pin), Place::Slot(_))
            || matches!(first.kind, Kind::Multi | Kind::Exec { .. }) && has_exec();
        !must_stay
    }
}
