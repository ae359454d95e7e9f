//! A relay's place among the connections before and after it: the [barriers](crate::barriers) at
//! which it waits, and those that it raises once its client has closed.

use std::time::Duration;

use pontoon_resp::cluster::ShardId;

use super::{Env, Relay, client::Client, lane::Lane, request::PendingRequest};
use crate::{
    Router,
    barriers::{Barrier, Stamp},
    router::Shard,
};

/// A client that closes this long after its request has timed out. An earlier one never waited.
const CLIENT_TIMEOUT_MIN: Duration = Duration::from_millis(10);

/// Time for which a shard may work on an abandoned pipeline while later connections wait. At most
/// half of it counts between two replies, so that an outage doesn't use it up.
const ABANDONED_TIME_MAX: Duration = Duration::from_secs(2);

/// A relay's relation to the abandoned writes of earlier connections.
#[derive(Debug)]
pub(super) enum Arrival {
    /// The client has sent no request. The end of its old connection may not have been seen yet.
    Silent,
    /// Some shard has barriers from before the first request. The relay waits at some of them.
    Behind {
        opened: Stamp,
        awaited: Vec<(ShardId, Barrier)>,
    },
    Clear,
}

/// The state of a relay whose client has closed.
#[derive(Debug)]
pub(super) struct Departure {
    closed: Stamp,
    has_timed_out: bool,
    /// The time since which the relay is both closed and free to write.
    passed: Option<Stamp>,
    /// The rest of [`ABANDONED_TIME_MAX`], as of a time. `None`: later connections have gone ahead.
    time_left: Option<(Duration, Duration)>,
    /// The shards in which the relay's barriers are up.
    shards: Vec<ShardId>,
}

impl Arrival {
    fn stop_waiting(&self, router: &mut Router) {
        let Arrival::Behind { opened, awaited } = self else { return };
        for (shard, barrier) in awaited {
            router.shard_mut(*shard).barriers.stop_waiting(*barrier, *opened);
        }
    }
}

impl Departure {
    /// Counts the time up to the latest reply. Returns whether no further write may be sent.
    fn is_overtaken(&mut self, progress_at: Duration, router: &Router) -> bool {
        let Some((left, counted_at)) = self.time_left else { return true };
        let left = left.saturating_sub(progress_at.saturating_sub(counted_at).min(ABANDONED_TIME_MAX / 2));
        let is_over =
            left.is_zero() && router.shards().any(|shard| shard.barriers.has_waiter_after(self.closed));
        self.time_left = (!is_over).then_some((left, counted_at.max(progress_at)));
        is_over
    }

    fn move_barriers(&mut self, to: Vec<ShardId>, router: &mut Router) {
        let stamps = [self.has_timed_out.then_some(self.closed), Some(self.closed), self.passed];
        for (barrier, stamp) in Barrier::ALL.into_iter().zip(stamps) {
            let Some(stamp) = stamp else { continue };
            for from in self.shards.iter().filter(|from| !to.contains(from)) {
                router.shard_mut(*from).barriers.lower(barrier, stamp);
            }
            for to in &to {
                router.shard_mut(*to).barriers.raise(barrier, stamp);
            }
        }
        self.shards = to;
    }
}

impl Relay {
    /// Reports that the client sends no more bytes. Its requests so far are still executed, and
    /// later connections wait for its writes.
    pub fn on_input_ended(&mut self, now: Duration) {
        self.client.lifecycle.on_input_ended();
        let has_timed_out = self.requests().any(|request| request.received_at + CLIENT_TIMEOUT_MIN <= now);
        self.departure.get_or_insert(Box::new(Departure {
            closed: Stamp(now, Some(self.client.context.relay)),
            has_timed_out,
            passed: None,
            time_left: Some((ABANDONED_TIME_MAX, now)),
            shards: Vec::new(),
        }));
    }

    /// Returns the relay's sessions to the router, which fences those with undecided writes.
    pub fn end(&mut self, now: Duration, router: &mut Router) {
        let env = &mut Env { now, router };
        env.router.client_ids.on_end(self.client.context.relay);
        self.arrival.stop_waiting(env.router);
        self.end_writes(env);
    }

    #[cold]
    pub(super) fn review_arrival(&mut self, env: &mut Env) {
        let opened = match self.arrival {
            Arrival::Silent if self.requests().next().is_some() => {
                Stamp(env.now, Some(self.client.context.relay))
            }
            Arrival::Behind { opened, .. } => opened,
            Arrival::Silent | Arrival::Clear => return,
        };
        self.arrival.stop_waiting(env.router);
        let barriers: &[Barrier] = match self.departure {
            Some(_) => &[Barrier::AbandonedWrites],
            None => &[Barrier::Requests, Barrier::Writes],
        };
        let first_holding = |shard: &Shard| {
            Some((shard.id(), *barriers.iter().find(|barrier| shard.barriers.holds(**barrier, opened))?))
        };
        let mut awaited: Vec<_> = env.router.shards().filter_map(first_holding).collect();
        let is_clear = awaited.is_empty();
        // A closed connection's pipeline may go on in any shard, unless it waits for one that's
        // down.
        let concerns =
            |shard: ShardId, lane: &Lane| shard == lane.shard || !env.router.shard(shard).is_down();
        awaited.retain(|(shard, _)| self.lanes.iter().any(|lane| concerns(*shard, lane)));
        for lane in self.lanes.iter_mut() {
            lane.barrier =
                awaited.iter().filter(|(shard, _)| concerns(*shard, lane)).map(|(_, barrier)| *barrier).min();
        }
        for (shard, barrier) in &awaited {
            env.router.shard_mut(*shard).barriers.wait(*barrier, opened);
        }
        self.arrival = if is_clear { Arrival::Clear } else { Arrival::Behind { opened, awaited } };
    }

    #[cold]
    pub(super) fn review_departure(&mut self, env: &mut Env) {
        let progress_at = self.lanes.iter().map(|lane| lane.deadline.progress_at).max().unwrap_or_default();
        let is_overtaken =
            self.departure.as_mut().is_some_and(|own| own.is_overtaken(progress_at, env.router));
        if is_overtaken && self.requests().any(is_write) || self.may_write_past_down_shard(env.router) {
            self.give_up(env);
        }
        if is_overtaken || self.client.lifecycle.is_closing() && !self.requests().any(is_write) {
            return self.end_writes(env);
        }
        let busy = || self.lanes.iter().filter(|lane| !lane.queue.is_empty() || lane.session.is_undecided());
        let lanes: Vec<&Lane> = busy().chain(self.is_drained().then_some(self.lanes.active())).collect();
        let has_passed = lanes.iter().any(|lane| lane.barrier.is_none());
        let shards = lanes.iter().map(|lane| lane.shard).collect();
        let departure = self.departure.as_mut().expect("the client has closed");
        if has_passed {
            departure.passed.get_or_insert(Stamp(env.now, Some(self.client.context.relay)));
        }
        departure.move_barriers(shards, env.router);
    }

    /// Whether the relay waits for a shard that is down, and may have further writes for others.
    /// Their new clients don't wait for it. After a split, a write may yet move to the child.
    fn may_write_past_down_shard(&self, router: &Router) -> bool {
        let Client { lifecycle, backlog, .. } = &self.client;
        let is_awaited = |id| {
            self.is_drained() || self.lanes.iter().any(|lane| lane.shard == id && !lane.queue.is_empty())
        };
        let is_wide_write = |first: &PendingRequest| is_write(first) && first.scope.is_wide();
        let may_move = |request: &PendingRequest| is_write(request) && request.received_at <= router.grown_at;
        !router.is_unsharded()
            && (!lifecycle.is_closing()
                || backlog.iter().any(is_write)
                || self.requests().any(may_move)
                || self.lanes.active().queue.first().is_some_and(is_wide_write))
            && router.shards().any(|shard| shard.is_down() && is_awaited(shard.id()))
    }

    fn end_writes(&mut self, env: &mut Env) {
        let mut closed = Stamp(env.now, Some(self.client.context.relay));
        if let Some(departure) = &mut self.departure {
            departure.move_barriers(Vec::new(), env.router);
            closed = departure.closed;
        }
        for lane in self.lanes.iter_mut() {
            if lane.session.is_undecided() {
                lane.session.fence(closed, env.router.shard_mut(lane.shard));
                env.router.ask_for_step();
            } else {
                lane.session.end(env.router.shard_mut(lane.shard));
            }
        }
    }
}

fn is_write(request: &PendingRequest) -> bool {
    request.kind.writes() || request.seq.is_some()
}
