//! A relay's place among the connections before and after it: the [barriers](crate::barriers) at
//! which it waits, and those that it raises once its client has closed.

use std::{iter, time::Duration};

use pontoon_resp::cluster::ShardId;

use super::{Relay, queue::Dispatch, request::PendingRequest};
use crate::{
    Router,
    barriers::{Barrier, Stamp},
};

/// A client that closes this long after its request has timed out. An earlier one never waited.
const CLIENT_TIMEOUT_MIN: Duration = Duration::from_millis(10);

/// Time for which a shard may work on an abandoned pipeline while later connections wait. At most
/// half of it counts between two replies, so that an outage doesn't use it up.
const ABANDONED_TIME_MAX: Duration = Duration::from_secs(2);

/// A relay's relation to the abandoned writes of earlier connections.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Arrival {
    /// The client has sent no request. The end of its old connection may not have been seen yet.
    Silent,
    /// Some shard has barriers from before the first request. The relay may be waiting at one.
    Behind {
        opened: Stamp,
        awaited: Option<(ShardId, Barrier)>,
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
    /// The shard in which the relay's barriers are up. `None`: it has no write left.
    shard: Option<ShardId>,
}

impl Arrival {
    /// Whether a request must wait.
    pub(super) fn holds(&self, dispatch: Dispatch) -> bool {
        matches!(self, Arrival::Behind { awaited: Some((_, barrier)), .. }
            if *barrier == Barrier::Requests || dispatch == Dispatch::Numbered)
    }

    fn stop_waiting(&self, router: &mut Router) {
        if let Arrival::Behind { opened, awaited: Some((shard, barrier)) } = *self {
            router.shard_mut(shard).barriers.stop_waiting(barrier, opened);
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

    fn move_barriers(&mut self, to: Option<ShardId>, router: &mut Router) {
        let stamps = [self.has_timed_out.then_some(self.closed), Some(self.closed), self.passed];
        for (barrier, stamp) in Barrier::ALL.into_iter().zip(stamps) {
            let Some(stamp) = stamp else { continue };
            if let Some(from) = self.shard.filter(|from| Some(*from) != to) {
                router.shard_mut(from).barriers.lower(barrier, stamp);
            }
            if let Some(to) = to {
                router.shard_mut(to).barriers.raise(barrier, stamp);
            }
        }
        self.shard = to;
    }
}

impl Relay {
    /// Reports that the client sends no more bytes. Its requests so far are still executed, and
    /// later connections wait for its writes.
    pub fn on_input_ended(&mut self, now: Duration) {
        self.intake.has_ended = true;
        self.departure.get_or_insert(Box::new(Departure {
            closed: Stamp(now, Some(self.context.relay)),
            has_timed_out: self
                .queue
                .first()
                .is_some_and(|first| first.received_at + CLIENT_TIMEOUT_MIN <= now),
            passed: None,
            time_left: Some((ABANDONED_TIME_MAX, now)),
            shard: None,
        }));
    }

    /// Returns the relay's sessions to the router, which fences those with undecided writes.
    pub fn end(&mut self, now: Duration, router: &mut Router) {
        router.client_ids.on_end(self.context.relay);
        self.arrival.stop_waiting(router);
        self.end_writes(now, router);
    }

    /// Whether the first request waits for other connections, and not for a server.
    pub(super) fn is_at_barrier(&self) -> bool {
        self.arrival.holds(Dispatch::Numbered) && self.queue.sent() == 0
    }

    #[cold]
    pub(super) fn review_arrival(&mut self, now: Duration, router: &mut Router) {
        let opened = match self.arrival {
            Arrival::Silent if self.queue.first().is_some() => Stamp(now, Some(self.context.relay)),
            Arrival::Behind { opened, .. } => opened,
            Arrival::Silent | Arrival::Clear => return,
        };
        self.arrival.stop_waiting(router);
        let barriers: &[Barrier] = match self.departure {
            Some(_) => &[Barrier::AbandonedWrites],
            None => &[Barrier::Requests, Barrier::Writes],
        };
        self.arrival = Arrival::Clear;
        for &barrier in barriers {
            // A closed connection's pipeline may go on in any shard, unless its own is down.
            let holding = router.shards().filter(|shard| shard.barriers.holds(barrier, opened));
            let counted =
                holding.map(|shard| (!shard.is_down || shard.id() == self.lane.shard).then(|| shard.id()));
            let Some(shard) = counted.max() else { continue };
            self.arrival = Arrival::Behind { opened, awaited: shard.zip(Some(barrier)) };
            if let Some(shard) = shard {
                return router.shard_mut(shard).barriers.wait(barrier, opened);
            }
        }
    }

    #[cold]
    pub(super) fn review_departure(&mut self, now: Duration, router: &mut Router) {
        let is_write = |request: &PendingRequest| request.kind.writes() || request.seq.is_some();
        let is_overtaken =
            self.departure.as_mut().is_some_and(|own| own.is_overtaken(self.deadline.progress_at, router));
        if is_overtaken && self.queue.iter().any(is_write) || self.may_write_past_down_shard(router) {
            self.intake.close();
            self.give_up(now, router);
        }
        if is_overtaken || self.intake.is_closed() && !self.queue.iter().any(is_write) {
            return self.end_writes(now, router);
        }
        let departure = self.departure.as_mut().expect("the client has closed");
        if !self.arrival.holds(Dispatch::Numbered) {
            departure.passed.get_or_insert(Stamp(now, Some(self.context.relay)));
        }
        departure.move_barriers(Some(self.lane.shard), router);
    }

    /// Whether the relay waits for a shard that is down, but concerns others, too. Their new
    /// clients don't wait for it.
    fn may_write_past_down_shard(&self, router: &Router) -> bool {
        let is_elsewhere = |(at, request): (usize, &PendingRequest)| {
            request.kind.writes()
                && (request.scope.is_wide() || self.target(request, at, router) != Some(self.lane.shard))
        };
        !router.is_unsharded()
            && router.shard(self.lane.shard).is_down
            && (!self.intake.is_closed()
                || self.idle.iter().any(|lane| lane.session.is_undecided())
                || self.queue.iter().enumerate().any(is_elsewhere))
    }

    fn end_writes(&mut self, now: Duration, router: &mut Router) {
        let mut closed = Stamp(now, Some(self.context.relay));
        if let Some(departure) = &mut self.departure {
            departure.move_barriers(None, router);
            closed = departure.closed;
        }
        for lane in iter::once(&mut self.lane).chain(&mut self.idle) {
            if lane.session.is_undecided() {
                lane.session.fence(closed, router.shard_mut(lane.shard));
                router.ask_for_step();
            } else {
                lane.session.end(router.shard_mut(lane.shard));
            }
        }
    }
}
