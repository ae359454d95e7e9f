//! Schedules requests, either in a closed loop or at a fixed rate.

use std::time::{Duration, Instant};

/// Requests that are due on one connection within this time share a write, as in clients whose
/// timers have a resolution of one millisecond.
const STEP: Duration = Duration::from_millis(1);

/// Requests that were due before the end of the phase may start up to this long after the end,
/// because the event loop may be late.
const LATE_MAX: Duration = Duration::from_millis(20);

/// The start times of a phase's requests: a closed loop or a fixed rate, until the phase ends.
#[derive(Debug)]
pub struct Pace {
    start: Instant,
    end: Instant,
    schedule: Option<Schedule>,
}

/// A fixed rate. Request `n` is due `n` intervals after the start, on connection `n % connections`.
#[derive(Debug)]
struct Schedule {
    interval: f64,
    connections: u64,
}

impl Pace {
    /// A closed loop: a request starts as soon as fewer than `--inflight` requests wait for
    /// replies.
    pub fn closed(length: Duration) -> Pace {
        let start = Instant::now();
        Pace { start, end: start + length, schedule: None }
    }

    /// A fixed rate for all connections together.
    pub fn rate(length: Duration, per_second: u64, connections: usize) -> Pace {
        let schedule = Schedule { interval: 1.0 / per_second as f64, connections: connections as u64 };
        Pace { schedule: Some(schedule), ..Pace::closed(length) }
    }

    /// Returns the end of the phase. No request is due later.
    pub fn end(&self) -> Instant {
        self.end
    }

    /// Returns the start time of request `number` (from 0) of this connection. Returns `None` if
    /// that time is in the future, or the phase is over.
    pub fn start_of(&self, connection: usize, number: u64, now: Instant) -> Option<Instant> {
        let start = match &self.schedule {
            None => now,
            Some(schedule) => self.due_at(schedule, connection as u64 + number * schedule.connections),
        };
        (start <= now && start < self.end && now < self.end + LATE_MAX).then_some(start)
    }

    /// Returns how many requests are due on this connection in the whole phase. Without a fixed
    /// rate, returns 0.
    pub fn requests_of(&self, connection: usize) -> u64 {
        let Some(schedule) = &self.schedule else { return 0 };
        let all = ((self.end - self.start).as_secs_f64() / schedule.interval).round() as u64;
        (all + schedule.connections - 1).saturating_sub(connection as u64) / schedule.connections
    }

    /// Returns how many requests are due by `now`, over all connections. Without a fixed rate,
    /// returns 0.
    pub fn due(&self, now: Instant) -> u64 {
        let Some(schedule) = &self.schedule else { return 0 };
        let mut due = ((now - self.start).as_secs_f64() / schedule.interval) as u64;
        // Corrects rounding errors: `start_of` must agree.
        while self.due_at(schedule, due) <= now {
            due += 1;
        }
        while due > 0 && self.due_at(schedule, due - 1) > now {
            due -= 1;
        }
        due
    }

    /// Returns when to send request `number`, counted from 0 over all connections. Returns `None`
    /// if it would be due after the end, or if there is no fixed rate.
    pub fn next_send(&self, number: u64, now: Instant) -> Option<Instant> {
        let schedule = self.schedule.as_ref()?;
        let due = self.due_at(schedule, number);
        let shared = schedule.interval * (schedule.connections as f64) < STEP.as_secs_f64();
        let send = if shared { due.max(now + STEP) } else { due };
        (due < self.end).then_some(send)
    }

    fn due_at(&self, schedule: &Schedule, number: u64) -> Instant {
        self.start + Duration::from_secs_f64(number as f64 * schedule.interval)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_fixed_rate_spreads_requests_over_connections() {
        let pace = Pace::rate(Duration::from_secs(1), 10, 3);
        let after = |ms| pace.start + Duration::from_millis(ms);
        assert_eq!(pace.start_of(0, 0, after(0)), Some(after(0)));
        assert_eq!(pace.start_of(1, 0, after(50)), None, "due at 100 ms");
        assert_eq!(pace.start_of(1, 1, after(900)), Some(after(400)), "latency counts from then");
        assert_eq!([0, 99, 100, 450].map(|ms| pace.due(after(ms))), [1, 1, 2, 5]);
        assert_eq!(pace.next_send(4, after(399)), Some(after(400)));
        assert_eq!(pace.next_send(10, after(999)), None);
        assert_eq!([0, 1, 2].map(|connection| pace.requests_of(connection)), [4, 3, 3]);
        assert_eq!(pace.start_of(0, 4, after(5000)), None, "no request starts after the end");
    }

    #[test]
    fn requests_due_within_a_millisecond_share_a_write() {
        let pace = Pace::rate(Duration::from_secs(1), 8_000, 4);
        let after = |us| pace.start + Duration::from_micros(us);
        assert_eq!(pace.next_send(1, after(100)), Some(after(1_100)));
        assert_eq!(pace.due(after(1_100)), 9, "two or three of each connection");
        assert_eq!(pace.start_of(1, 0, after(1_100)), Some(after(125)), "latency counts from then");
        assert_eq!(pace.next_send(7_999, after(999_500)), Some(after(1_000_500)), "due before the end");
        assert_eq!(pace.start_of(3, 1_999, after(1_000_500)), Some(after(999_875)), "and not lost");
        assert_eq!(pace.next_send(8_000, after(999_900)), None);
    }

    #[test]
    fn a_closed_loop_starts_requests_until_the_end() {
        let pace = Pace::closed(Duration::from_secs(1));
        assert_eq!(pace.start_of(5, 1000, pace.start), Some(pace.start));
        assert_eq!(pace.start_of(5, 1000, pace.end()), None);
        assert_eq!((pace.due(pace.end()), pace.next_send(0, pace.start), pace.requests_of(0)), (0, None, 0));
    }
}
