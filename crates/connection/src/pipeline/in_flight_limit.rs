//! Adapts a connection's in-flight limit to the speed of the server.
//!
//! On a slow server, or during a run of slow requests, requests would time out in the core's queues
//! or be refused, and most clients don't retry either error. The limit keeps them in the socket
//! instead, where their timeout hasn't started. It follows the rules of TCP's congestion window
//! (RFC 5681), treating a late answer as a lost segment.
//!
//! Because the limit takes several round trips to grow, a **burst** of requests that are known to
//! be cheap gets the maximum immediately, unless too many other connections have just had a burst.

use std::time::{Duration, Instant};

use pontoon_kv::{
    Command,
    registry::{CHEAP, FAST},
};

/// Maximum number of unanswered requests of a connection.
pub(super) const REQUESTS_MAX: usize = 1024;
/// The limit of a new connection, and of one that has been idle for a while.
const REQUESTS_FIRST: usize = 128;
/// The lowest limit, which lets this many requests share a disk write even on a slow disk.
const REQUESTS_MIN: usize = 16;

/// An answer is late after this fraction of the request timeout. The limit may double before the
/// first late answer, and the core refuses requests once it's half of the timeout behind.
const LATE_DIVISOR: u32 = 8;

/// Maximum number of arguments of a cheap request.
const CHEAP_ARGUMENTS_MAX: usize = 16;

/// Whether the requests since the connection was last idle qualify as a burst.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Burst {
    /// All are cheap, and haven't reached the limit.
    Possible,
    /// All are cheap, and may exceed the limit.
    Admitted,
    None,
}

#[derive(Debug)]
pub(crate) struct InFlightLimit {
    requests_max: usize,
    /// Whether the requests in flight have reached the limit. Only then may it grow.
    was_full: bool,
    /// Whether an answer was late. Then no request begins until all others are answered.
    is_draining: bool,
    answered_at: Option<Instant>,
    burst: Burst,
}

impl Default for InFlightLimit {
    fn default() -> InFlightLimit {
        InFlightLimit {
            requests_max: REQUESTS_FIRST,
            was_full: false,
            is_draining: false,
            answered_at: None,
            burst: Burst::None,
        }
    }
}

impl InFlightLimit {
    /// Whether a request may begin while this many are in flight.
    pub(crate) fn has_room(&self, in_flight: usize) -> bool {
        let fits = in_flight < self.requests_max || self.burst == Burst::Admitted && in_flight < REQUESTS_MAX;
        in_flight == 0 || (!self.is_draining && fits)
    }

    /// Records that a request begins while this many others are in flight.
    pub(crate) fn on_submit(&mut self, in_flight: usize, now: Instant, timeout: Duration) {
        if in_flight == 0 {
            self.was_full = false;
            self.is_draining = false;
            if self.answered_at.is_some_and(|at| now.duration_since(at) > timeout / LATE_DIVISOR) {
                self.requests_max = self.requests_max.min(REQUESTS_FIRST);
            }
            let may_burst = (REQUESTS_FIRST..REQUESTS_MAX).contains(&self.requests_max);
            self.burst = if may_burst { Burst::Possible } else { Burst::None };
        }
        self.was_full |= in_flight + 1 >= self.requests_max;
    }

    /// Takes the command of the request that has just begun. `admit` asks the server for a burst.
    pub(crate) fn on_command(&mut self, command: Option<&Command>, admit: impl FnOnce() -> bool) {
        self.burst = match self.burst {
            Burst::None => return,
            // A request without a command opens, renews or closes a session.
            _ if !command.is_none_or(is_cheap) => Burst::None,
            Burst::Possible if self.was_full => {
                if admit() {
                    Burst::Admitted
                } else {
                    Burst::None
                }
            }
            burst => burst,
        };
    }

    /// Records the answer to a request that was submitted at this time.
    pub(crate) fn on_answer(&mut self, submitted: Instant, now: Instant, timeout: Duration) {
        self.answered_at = Some(now);
        if self.is_draining {
            return;
        }
        if now.duration_since(submitted) > timeout / LATE_DIVISOR {
            self.requests_max = (self.requests_max / 2).max(REQUESTS_MIN);
            self.is_draining = true;
        } else if self.was_full {
            self.requests_max = (self.requests_max + 1).min(REQUESTS_MAX);
        }
    }
}

fn is_cheap(command: &Command) -> bool {
    command.spec().has(FAST | CHEAP) && command.args().len() <= CHEAP_ARGUMENTS_MAX
}

#[cfg(test)]
mod tests {
    use std::collections::VecDeque;

    use super::*;

    const TIMEOUT: Duration = Duration::from_secs(4);

    /// Sends a burst to a server that needs `cost` for each request. Returns the longest wait, and
    /// the largest number of requests in flight.
    fn burst(
        limit: &mut InFlightLimit,
        now: &mut Instant,
        mut left: usize,
        cost: Duration,
    ) -> (Duration, usize) {
        let mut in_flight = VecDeque::new();
        let mut longest = Duration::ZERO;
        let mut largest = 0;
        loop {
            while left > 0 && limit.has_room(in_flight.len()) {
                limit.on_submit(in_flight.len(), *now, TIMEOUT);
                in_flight.push_back(*now);
                left -= 1;
            }
            largest = largest.max(in_flight.len());
            let Some(submitted) = in_flight.pop_front() else { return (longest, largest) };
            *now += cost;
            limit.on_answer(submitted, *now, TIMEOUT);
            longest = longest.max(*now - submitted);
        }
    }

    #[test]
    fn a_slow_burst_stays_below_half_of_the_timeout() {
        let mut limit = InFlightLimit::default();
        let mut now = Instant::now();
        for cost_ms in 1..=10 {
            let (_, largest) = burst(&mut limit, &mut now, 10_000, Duration::from_micros(10));
            assert_eq!(largest, REQUESTS_MAX, "a quick burst raises the limit");
            now += Duration::from_secs(1);
            let (longest, _) = burst(&mut limit, &mut now, 4_000, Duration::from_millis(cost_ms));
            assert!(longest < TIMEOUT / 2, "{longest:?} with {cost_ms} ms for each request");
        }
    }

    #[test]
    fn a_limit_that_is_not_reached_does_not_grow() {
        let mut limit = InFlightLimit::default();
        let mut now = Instant::now();
        for _ in 0..100 {
            burst(&mut limit, &mut now, 10, Duration::from_micros(10));
        }
        assert_eq!(limit.requests_max, REQUESTS_FIRST);
    }
}
