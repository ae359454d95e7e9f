//! Write ordering across connections. A relay waits at the [barriers](crate::barriers) of earlier
//! connections, and raises its own when its client disconnects.

use std::time::Duration;

use pontoon_resp::cluster::ShardId;

use super::{Env, Relay, client::Client, lane::Lane, request::PendingRequest};
use crate::{
    Router,
    barriers::{Barrier, Stamp},
    router::Shard,
};

/// A client that disconnects at least this long after a request is assumed to have timed out. A
/// client that disconnects sooner never meant to wait.
const CLIENT_TIMEOUT_MIN: Duration = Duration::from_millis(10);

/// Time for which an abandoned pipeline may keep later connections waiting.
const ABANDONED_TIME_MAX: Duration = Duration::from_millis(500);

/// The most that a single wait for the cluster counts toward [`ABANDONED_TIME_MAX`], so that a
/// failover doesn't exhaust it.
const STEP_TIME_MAX: Duration = Duration::from_millis(125);

/// Whether a relay still has to wait for writes abandoned by earlier connections.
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
pub(super) struct Hangup {
    closed: Stamp,
    has_timed_out: bool,
    /// When the relay, already closed, became free to write.
    passed: Option<Stamp>,
    budget: Budget,
    /// See [`Intake::writes_end`](super::intake::Intake::writes_end). `None`: not known yet.
    writes_end: Option<u64>,
    /// The shards in which the relay's barriers are up.
    shards: Vec<ShardId>,
}

/// The remaining part of [`ABANDONED_TIME_MAX`].
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Budget {
    Left {
        time: Duration,
        counted_at: Duration,
    },
    /// The pipeline goes on until a later connection's write has to wait for it.
    UsedUp,
    /// Later connections have gone ahead, so no further write may be sent.
    Overtaken,
}

impl Arrival {
    fn stop_waiting(&self, router: &mut Router) {
        let Arrival::Behind { opened, awaited } = self else { return };
        for (shard, barrier) in awaited {
            router.shard_mut(*shard).barriers.stop_waiting(*barrier, *opened);
        }
    }
}

impl Hangup {
    /// The time at which the budget must be counted, even if the client and the server are idle.
    pub(super) fn wake_at(&self, now: Duration) -> Option<Duration> {
        let is_counting = matches!(self.budget, Budget::Left { .. }) && !self.shards.is_empty();
        is_counting.then_some(now + STEP_TIME_MAX / 2)
    }

    /// Raises the barriers in these shards, and lowers them in all others.
    fn move_barriers(&mut self, to: Vec<ShardId>, holds_greetings: bool, router: &mut Router) {
        let stamps = [Some(self.closed), Some(self.closed), self.passed];
        for (barrier, stamp) in Barrier::ALL.into_iter().zip(stamps) {
            let Some(stamp) = stamp else { continue };
            let to = if barrier != Barrier::Requests || holds_greetings { &to[..] } else { &[] };
            for from in self.shards.iter().filter(|from| !to.contains(from)) {
                router.shard_mut(*from).barriers.lower(barrier, stamp);
            }
            for to in to {
                router.shard_mut(*to).barriers.raise(barrier, stamp);
            }
        }
        self.shards = to;
    }
}

impl Budget {
    fn count_until(&mut self, until: Duration) {
        if let Budget::Left { time, counted_at } = *self {
            *self = match time.saturating_sub(until.saturating_sub(counted_at).min(STEP_TIME_MAX)) {
                Duration::ZERO => Budget::UsedUp,
                time => Budget::Left { time, counted_at: counted_at.max(until) },
            };
        }
    }
}

impl Relay {
    /// Reports EOF from the client. The requests already received are still executed, and later
    /// connections wait for the writes among them.
    pub fn on_input_ended(&mut self, now: Duration) {
        self.client.lifecycle.on_input_ended();
        let has_timed_out = self.requests().any(|request| request.received_at + CLIENT_TIMEOUT_MIN <= now);
        self.hangup.get_or_insert(Box::new(Hangup {
            closed: Stamp(now, Some(self.client.context.relay)),
            has_timed_out,
            passed: None,
            budget: Budget::Left { time: ABANDONED_TIME_MAX, counted_at: now },
            writes_end: None,
            shards: Vec::new(),
        }));
    }

    /// Shuts the relay down and returns its sessions to the router, which fences any session with a
    /// write that may still execute.
    pub fn end(&mut self, now: Duration, router: &mut Router) {
        let env = &mut Env { now, router };
        self.lanes.active_mut().abandon_pop(&mut self.client, env);
        self.end_redirect(env.router);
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
        let barriers: &[Barrier] = match (self.hangup.is_some(), self.is_authenticated()) {
            (false, true) => &[Barrier::Requests, Barrier::Writes],
            (false, false) => &[Barrier::Requests],
            (true, true) => &[Barrier::AbandonedWrites],
            (true, false) => &[],
        };
        let first_holding = |shard: &Shard| {
            Some((shard.id(), *barriers.iter().find(|barrier| shard.barriers.holds(**barrier, opened))?))
        };
        let mut awaited: Vec<_> = env.router.shards().filter_map(first_holding).collect();
        let is_clear = awaited.is_empty() && self.is_authenticated();
        // A closed connection's pipeline may go on in any shard, unless it waits for one that's
        // down.
        let concerns =
            |shard: ShardId, lane: &Lane| shard == lane.shard || !env.router.shard(shard).is_down();
        awaited.retain(|(shard, _)| self.lanes.iter().any(|lane| concerns(*shard, lane)));
        for lane in self.lanes.iter_mut() {
            lane.barrier =
                awaited.iter().filter(|(shard, _)| concerns(*shard, lane)).map(|(_, barrier)| *barrier).min();
        }
        // A client that only reads isn't delayed, and so must not cut a pipeline short.
        awaited.retain(|(_, barrier)| *barrier == Barrier::Requests || self.requests().any(is_write));
        for (shard, barrier) in &awaited {
            env.router.shard_mut(*shard).barriers.wait(*barrier, opened);
        }
        self.arrival = if is_clear { Arrival::Clear } else { Arrival::Behind { opened, awaited } };
    }

    #[cold]
    pub(super) fn review_hangup(&mut self, env: &mut Env) {
        if !self.may_write(env) {
            return self.end_writes(env);
        }
        let login = if self.is_authenticated() { None } else { self.pending_login() };
        let is_trusted = self.is_trusted(env.router);
        let progress_at = self.progress_at(env);
        let hangup = self.hangup.as_mut().expect("the client has closed");
        hangup.budget.count_until(progress_at);
        let must_yield = !is_trusted || hangup.budget == Budget::UsedUp;
        if must_yield && env.router.shards().any(|shard| shard.barriers.has_writer_after(hangup.closed)) {
            hangup.budget = Budget::Overtaken;
            env.router.counts.cut_pipelines += 1;
            // The password may have changed, and the server's answer won't arrive now.
            if let Some(login) = login {
                env.router.logins.remove(login);
            }
        }
        if hangup.budget == Budget::Overtaken {
            if self.requests().any(is_write) {
                self.give_up(env);
            }
            return self.end_writes(env);
        }
        if self.may_write_past_down_shard(env.router) {
            self.give_up(env);
            return self.end_writes(env);
        }
        let busy = || self.lanes.iter().filter(|lane| !lane.queue.is_empty() || lane.session.is_undecided());
        let lanes: Vec<&Lane> = busy().chain(self.is_drained().then_some(self.lanes.active())).collect();
        let has_passed = self.is_authenticated() && lanes.iter().any(|lane| lane.barrier.is_none());
        let shards = lanes.iter().map(|lane| lane.shard).collect();
        let hangup = self.hangup.as_mut().expect("the client has closed");
        if has_passed {
            hangup.passed.get_or_insert(Stamp(env.now, Some(self.client.context.relay)));
        }
        hangup.move_barriers(shards, hangup.has_timed_out && !must_yield, env.router);
        if must_yield {
            for shard in &hangup.shards {
                env.router.shard_mut(*shard).barriers.wake_at_next_writer(hangup.closed);
            }
        }
    }

    /// Whether a client that has closed has a write among its pending requests or in its input.
    fn may_write(&mut self, env: &Env) -> bool {
        let Client { intake, buffers, lifecycle, .. } = &self.client;
        let writes_end = &mut self.hangup.as_mut().expect("the client has closed").writes_end;
        let has_unparsed_write = !lifecycle.is_closing()
            && intake.count < *writes_end.get_or_insert_with(|| intake.writes_end(&buffers.from_client, env));
        has_unparsed_write || self.requests().any(is_write)
    }

    /// Returns the time up to which the budget is charged. This is normally the time of the latest
    /// reply, but it is now if the client is delaying its own writes with unread replies or a slow
    /// request.
    fn progress_at(&self, env: &Env) -> Duration {
        let of_lane = |lane: &Lane| {
            let route = lane.link.state.route().and_then(|id| env.router.shard(lane.shard).find_route(id));
            let is_own_delay = lane
                .queue
                .awaited()
                .is_some_and(|first| !is_write(first) || first.kind.blocks() || first.delays_writes())
                && route.is_some_and(|route| !route.is_in_doubt());
            if is_own_delay { env.now } else { lane.deadline.progress_at }
        };
        match self.takes_replies() {
            true => self.lanes.iter().map(of_lane).max().unwrap_or_default(),
            false => env.now,
        }
    }

    /// Whether the relay is waiting for a shard that is down while it may have more writes for
    /// other shards, whose new clients aren't waiting for this relay. After a split, a pending
    /// write may also still move to the new shard.
    fn may_write_past_down_shard(&self, router: &Router) -> bool {
        let Client { lifecycle, inbox, .. } = &self.client;
        let is_awaited = |id| {
            self.is_drained() || self.lanes.iter().any(|lane| lane.shard == id && !lane.queue.is_empty())
        };
        let is_wide_write = |first: &PendingRequest| is_write(first) && first.scope.is_wide();
        let may_move = |request: &PendingRequest| is_write(request) && request.received_at <= router.grown_at;
        !router.is_unsharded()
            && (!lifecycle.is_closing()
                || inbox.iter().any(is_write)
                || self.requests().any(may_move)
                || self.lanes.active().queue.first().is_some_and(is_wide_write))
            && router.shards().any(|shard| shard.is_down() && is_awaited(shard.id()))
    }

    fn end_writes(&mut self, env: &mut Env) {
        let mut closed = Stamp(env.now, Some(self.client.context.relay));
        if let Some(hangup) = &mut self.hangup {
            hangup.move_barriers(Vec::new(), false, env.router);
            closed = hangup.closed;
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
