//! Write ordering across connections. An [`Arrival`] waits at the [barriers](crate::barriers) of
//! earlier connections, and a [`Hangup`] raises barriers for a client that has disconnected.

use std::time::Duration;

use pontoon_resp::cluster::ShardId;

use super::{
    client::{Client, pending_login},
    env::Env,
    lane::Lane,
    lanes::Lanes,
    request::PendingRequest,
};
use crate::{
    Buffers, Router,
    barriers::{Barrier, Stamp},
    router::Shard,
};

/// A client that disconnects sooner than this after a request never meant to wait for the reply.
const WAIT_MIN: Duration = Duration::from_millis(10);

/// A client that waits this long before it disconnects has timed out. The age of its requests
/// wouldn't tell, because a long pipeline has old requests even while its client is still sending.
const TIMEOUT_MIN: Duration = Duration::from_millis(100);

/// Time for which an abandoned pipeline may keep later connections waiting.
const ABANDONED_TIME_MAX: Duration = Duration::from_millis(500);

/// The most that a single wait for the cluster counts toward [`ABANDONED_TIME_MAX`], so that a
/// failover doesn't exhaust it.
const STEP_TIME_MAX: Duration = Duration::from_millis(125);

/// Makes a new connection wait for the writes that earlier connections have abandoned.
#[derive(Debug, Default)]
pub(super) struct Arrival(ArrivalState);

#[derive(Debug, Default)]
enum ArrivalState {
    /// The client has sent no request. The end of its old connection may not have been seen yet.
    #[default]
    Silent,
    /// Some shard has barriers from before the first request. The relay waits at some of them.
    Behind {
        opened: Stamp,
        awaited: Vec<(ShardId, Barrier)>,
    },
    Clear,
}

/// Makes later connections wait, for a limited time, for the writes of a client that has closed.
#[derive(Debug)]
pub(super) struct Hangup {
    closed: Stamp,
    wait: Wait,
    /// When the relay, already closed, became free to write.
    passed: Option<Stamp>,
    budget: Budget,
    /// The position just past the last write in the client's input, once it's known.
    writes_end: Option<u64>,
    /// The shards in which the relay's barriers are up.
    shards: Vec<ShardId>,
}

/// How long a client had been waiting for replies when it closed.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum Wait {
    /// The client didn't wait, so it won't retry.
    None,
    /// The client may retry, or it may rely on its pipeline to finish.
    Brief,
    /// The client had stopped sending, but replies were flowing. Its deadline for the whole pipeline
    /// has passed, unless it has only closed its sending side.
    Long,
    /// The client knows that its writes may not have been executed.
    TimedOut,
}

/// Tracks when a client was last sending. Its requests can't tell, because they are parsed only
/// when there is room for them.
#[derive(Debug, Default)]
pub(super) struct InputActivity {
    unparsed_bytes: usize,
    at: Duration,
}

/// The status of the writes that a closed connection has left behind.
pub(super) enum AbandonedWrites {
    /// The relay may go on executing them.
    Pending,
    /// None is left, so the relay must return its sessions.
    Finished,
    /// The relay must fail its remaining requests, and then return its sessions.
    CutShort,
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
    /// The pipeline finishes without barriers. Its client hasn't timed out, and so would never
    /// learn that writes were dropped. It still counts toward the connection limit.
    Detached,
    /// Later connections have gone ahead, so no further write may be sent.
    Overtaken,
}

impl Arrival {
    /// Whether the connection has passed all barriers for good.
    #[inline]
    pub(super) fn is_clear(&self) -> bool {
        matches!(self.0, ArrivalState::Clear)
    }

    /// Tells each lane which barrier holds it back, and asks the router for a wakeup.
    #[cold]
    pub(super) fn review(&mut self, has_hung_up: bool, lanes: &mut Lanes, client: &Client, env: &mut Env) {
        let opened = match self.0 {
            ArrivalState::Silent if lanes.requests(client).next().is_some() => {
                Stamp(env.now, Some(client.id()))
            }
            ArrivalState::Behind { opened, .. } => opened,
            ArrivalState::Silent | ArrivalState::Clear => return,
        };
        self.stop_waiting(env.router);
        let is_authenticated = client.login().is_done();
        let barriers: &[Barrier] = match (has_hung_up, is_authenticated) {
            (false, true) => &[Barrier::Requests, Barrier::Writes],
            (false, false) => &[Barrier::Requests],
            (true, true) => &[Barrier::AbandonedWrites],
            (true, false) => &[],
        };
        let first_holding = |shard: &Shard| {
            Some((shard.id(), *barriers.iter().find(|barrier| shard.barriers.holds(**barrier, opened))?))
        };
        let mut awaited: Vec<_> = env.router.shards().filter_map(first_holding).collect();
        let is_clear = awaited.is_empty() && is_authenticated;
        // A closed connection's pipeline may go on in any shard, unless it waits for one that's
        // down.
        let concerns =
            |shard: ShardId, lane: &Lane| shard == lane.shard() || !env.router.shard(shard).is_down();
        awaited.retain(|(shard, _)| lanes.iter().any(|lane| concerns(*shard, lane)));
        for lane in lanes.iter_mut() {
            let own = awaited.iter().filter(|(shard, _)| concerns(*shard, lane));
            lane.set_barrier(own.map(|(_, barrier)| *barrier).min());
        }
        // A client that only reads isn't delayed, and so must not cut a pipeline short.
        awaited.retain(|(_, barrier)| *barrier == Barrier::Requests || lanes.requests(client).any(is_write));
        for (shard, barrier) in &awaited {
            env.router.shard_mut(*shard).barriers.wait(*barrier, opened);
        }
        self.0 = if is_clear { ArrivalState::Clear } else { ArrivalState::Behind { opened, awaited } };
    }

    /// Withdraws from the barriers' wait lists.
    pub(super) fn stop_waiting(&self, router: &mut Router) {
        let ArrivalState::Behind { opened, awaited } = &self.0 else { return };
        for (shard, barrier) in awaited {
            router.shard_mut(*shard).barriers.stop_waiting(*barrier, *opened);
        }
    }
}

impl InputActivity {
    /// Looks at the input before it's parsed. From `full_bytes` on, more may be in the socket.
    #[inline]
    pub(super) fn before_parsing(&mut self, bytes: usize, full_bytes: usize, now: Duration) {
        if bytes > self.unparsed_bytes || bytes >= full_bytes {
            self.at = now;
        }
    }

    #[inline]
    pub(super) fn after_parsing(&mut self, bytes: usize) {
        self.unparsed_bytes = bytes;
    }

    /// Returns the arrival time of input that a paused relay hasn't parsed, if the client has read
    /// all replies and expects more.
    fn awaited_since(&self, client: &Client) -> Option<Duration> {
        let Buffers { from_client, to_client } = client.buffers();
        let is_unchanged = !from_client.is_empty() && from_client.len() == self.unparsed_bytes;
        (is_unchanged && to_client.is_empty() && client.intake().wants_replies()).then_some(self.at)
    }
}

impl Hangup {
    /// Records that the client has just closed its connection.
    pub(super) fn new(lanes: &Lanes, client: &Client, input: &InputActivity, now: Duration) -> Hangup {
        let replied_at = lanes.iter().map(Lane::progress_at).max().unwrap_or_default();
        let queues = lanes.iter().map(|lane| (lane.queue(), lane.progress_at()));
        let waits = queues
            .chain([(client.inbox(), replied_at)])
            .flat_map(|(queue, at)| queue.iter().map(move |request| Wait::of(request, input.at, at, now)))
            .chain(input.awaited_since(client).map(|at| Wait::since(at, at, replied_at, now)));
        Hangup {
            closed: Stamp(now, Some(client.id())),
            wait: waits.max().unwrap_or(Wait::None),
            passed: None,
            budget: Budget::Left { time: ABANDONED_TIME_MAX, counted_at: now },
            writes_end: None,
            shards: Vec::new(),
        }
    }

    /// Records a write that a shared pipeline still had when the client closed.
    pub(super) fn on_shared_write(&mut self, write: &PendingRequest) {
        self.wait = self.wait.max(Wait::of(write, write.received_at, write.received_at, self.closed.0));
    }

    /// Records that the client doesn't accept replies either.
    pub(super) fn on_output_failed(&mut self) {
        if self.wait == Wait::Long {
            self.wait = Wait::TimedOut;
        }
    }

    /// Decides whether the client's writes may go on. If so, moves the barriers to their shards.
    #[cold]
    pub(super) fn review(&mut self, lanes: &Lanes, client: &Client, env: &mut Env) -> AbandonedWrites {
        if !self.may_write(lanes, client, env) {
            return AbandonedWrites::Finished;
        }
        let is_authenticated = client.login().is_done();
        let login = if is_authenticated { None } else { pending_login(lanes.requests(client)) };
        // The client is authenticated, or will be once a server has answered it.
        let is_trusted = is_authenticated
            || !env.router.logins.are_required
            || login.is_some_and(|login| env.router.logins.contains(login));
        self.budget.count_until(progress_at(lanes, client, env));
        let must_finish = self.wait < Wait::TimedOut;
        if self.budget == Budget::UsedUp && is_authenticated && must_finish {
            self.budget = Budget::Detached;
        }
        // A password that the proxy hasn't seen yet must delay nobody, but it may well be right.
        let awaits_login = must_finish && !is_trusted && matches!(self.budget, Budget::Left { .. });
        if self.budget == Budget::Detached || awaits_login {
            self.move_barriers(Vec::new(), false, env.router);
            return AbandonedWrites::Pending;
        }
        let must_yield = !is_trusted || self.budget == Budget::UsedUp;
        if must_yield && env.router.shards().any(|shard| shard.barriers.has_writer_after(self.closed)) {
            self.budget = Budget::Overtaken;
            env.router.counts.cut_pipelines += 1;
            // The password may have changed, and the server's answer won't arrive now.
            if let Some(login) = login {
                env.router.logins.remove(login);
            }
        }
        if self.budget == Budget::Overtaken {
            let has_write = lanes.requests(client).any(is_write);
            return if has_write { AbandonedWrites::CutShort } else { AbandonedWrites::Finished };
        }
        if may_write_past_down_shard(lanes, client, env.router) {
            return AbandonedWrites::CutShort;
        }
        let busy = lanes.iter().filter(|lane| !lane.queue().is_empty() || lane.has_undecided_write());
        let writing: Vec<&Lane> = busy.chain(lanes.are_drained().then_some(lanes.active())).collect();
        if is_authenticated && writing.iter().any(|lane| lane.barrier().is_none()) {
            self.passed.get_or_insert(Stamp(env.now, Some(client.id())));
        }
        let shards = writing.iter().map(|lane| lane.shard()).collect();
        self.move_barriers(shards, self.wait > Wait::None && !must_yield, env.router);
        if must_yield {
            for shard in &self.shards {
                env.router.shard_mut(*shard).barriers.wake_at_next_writer(self.closed);
            }
        }
        AbandonedWrites::Pending
    }

    /// Lowers all of the connection's barriers, and returns when it was closed.
    pub(super) fn lower_barriers(&mut self, router: &mut Router) -> Stamp {
        self.move_barriers(Vec::new(), false, router);
        self.closed
    }

    /// The time at which the budget must be counted, even if the client and the server are idle.
    pub(super) fn wake_at(&self, now: Duration) -> Option<Duration> {
        let is_counting = matches!(self.budget, Budget::Left { .. }) && !self.shards.is_empty();
        is_counting.then_some(now + STEP_TIME_MAX / 2)
    }

    /// Whether the client has a write among its pending requests or in its input.
    fn may_write(&mut self, lanes: &Lanes, client: &Client, env: &Env) -> bool {
        let intake = client.intake();
        let scan = || intake.writes_end(&client.buffers().from_client, env);
        let has_unparsed_write =
            !client.lifecycle().is_closing() && intake.count() < *self.writes_end.get_or_insert_with(scan);
        has_unparsed_write || lanes.requests(client).any(is_write)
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

impl Wait {
    /// Judges a client by one of its requests, its latest input, and the latest reply.
    fn of(request: &PendingRequest, sent_at: Duration, replied_at: Duration, closed_at: Duration) -> Wait {
        match request.wants_reply {
            true => Wait::since(request.received_at, sent_at, replied_at, closed_at),
            false => Wait::None,
        }
    }

    fn since(received_at: Duration, sent_at: Duration, replied_at: Duration, closed_at: Duration) -> Wait {
        let has_waited_since = |at: Duration| received_at.max(at) + TIMEOUT_MIN <= closed_at;
        if closed_at < received_at + WAIT_MIN {
            Wait::None
        } else if has_waited_since(replied_at) {
            Wait::TimedOut
        } else if has_waited_since(sent_at) {
            Wait::Long
        } else {
            Wait::Brief
        }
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

/// Returns the time up to which the budget is charged. This is normally the time of the latest
/// reply, but it is now if the client is delaying its own writes with unread replies or a slow
/// request.
fn progress_at(lanes: &Lanes, client: &Client, env: &Env) -> Duration {
    let of_lane = |lane: &Lane| {
        let route = lane.link().route().and_then(|id| env.router.shard(lane.shard()).find_route(id));
        let is_own_delay = lane
            .queue()
            .awaited()
            .is_some_and(|first| !is_write(first) || first.kind.blocks() || first.delays_writes())
            && route.is_some_and(|route| !route.is_suspected());
        if is_own_delay { env.now } else { lane.progress_at() }
    };
    match lanes.are_readable(client) {
        true => lanes.iter().map(of_lane).max().unwrap_or_default(),
        false => env.now,
    }
}

/// Whether the relay is waiting for a shard that is down while it may have more writes for other
/// shards, whose new clients aren't waiting for this relay. After a split, a pending write may also
/// still move to the new shard.
fn may_write_past_down_shard(lanes: &Lanes, client: &Client, router: &Router) -> bool {
    let is_awaited =
        |id| lanes.are_drained() || lanes.iter().any(|lane| lane.shard() == id && !lane.queue().is_empty());
    let is_fan_out_write = |first: &PendingRequest| is_write(first) && first.scope.fans_out();
    let may_move = |request: &PendingRequest| is_write(request) && request.received_at <= router.grown_at;
    !router.is_unsharded()
        && (!client.lifecycle().is_closing()
            || client.inbox().iter().any(is_write)
            || lanes.requests(client).any(may_move)
            || lanes.active().queue().first().is_some_and(is_fan_out_write))
        && router.shards().any(|shard| shard.is_down() && is_awaited(shard.id()))
}

fn is_write(request: &PendingRequest) -> bool {
    request.kind.writes() || request.seq.is_some()
}
