//! Latencies, errors and pauses.

use std::{
    collections::BTreeMap,
    io,
    time::{Duration, Instant},
};

use hdrhistogram::Histogram;
use serde::Serialize;

/// The highest latency that is recorded. Higher latencies count as this one. Latencies keep three
/// significant digits.
const LATENCY_US_MAX: u64 = 600_000_000;
const PAUSES_MAX: usize = 5;

/// The results of one second of a phase. The last second includes the final wait for replies.
#[derive(Debug, Clone, PartialEq, Eq, Serialize)]
pub struct Second {
    pub operations: u64,
    pub errors: u64,
    pub p50_us: u64,
    pub p99_us: u64,
    pub max_us: u64,
}

/// An interval during which no reply arrived.
#[derive(Debug, Clone, Copy, PartialEq, Serialize)]
pub struct Pause {
    /// Start of the pause, counted from the start of the phase.
    pub at_seconds: f64,
    pub ms: f64,
}

pub fn errors_text(errors: &BTreeMap<String, u64>) -> String {
    if errors.is_empty() {
        return "none".to_string();
    }
    errors.iter().map(|(kind, count)| format!("{kind} {count}")).collect::<Vec<_>>().join(", ")
}

/// Results of a phase.
///
/// After the phase, there's a final wait for replies. Requests that succeed during this wait count
/// as successes, but not toward the rates. Otherwise, one hanging server would lower the rate of
/// the others.
#[derive(Debug)]
pub struct Stats {
    start: Instant,
    /// The end of the phase. No request is due later.
    end: Instant,
    second: Histogram<u64>,
    second_errors: u64,
    pub latencies_us: Histogram<u64>,
    pub seconds: Vec<Second>,
    pub errors: BTreeMap<String, u64>,
    /// Gets of keys that don't exist.
    pub missing: u64,
    /// Requests that succeeded in the final wait for replies.
    late: u64,
    /// Requests that were due and never started.
    pub unsent: u64,
    pub connections_lost: u64,
    last_reply: Instant,
    /// The longest pauses, in descending order.
    pub pauses: Vec<Pause>,
}

impl Stats {
    pub fn new(start: Instant, end: Instant) -> Stats {
        let histogram =
            Histogram::new_with_bounds(1, LATENCY_US_MAX, 3).expect("the bounds of a histogram are valid");
        Stats {
            start,
            end,
            second: histogram.clone(),
            second_errors: 0,
            latencies_us: histogram,
            seconds: Vec::new(),
            errors: BTreeMap::new(),
            missing: 0,
            late: 0,
            unsent: 0,
            connections_lost: 0,
            last_reply: start,
            pauses: Vec::new(),
        }
    }

    pub fn success(&mut self, start: Instant, now: Instant) {
        self.late += u64::from(now > self.end);
        self.second.saturating_record(now.saturating_duration_since(start).as_micros() as u64);
    }

    /// Records a get of a key that doesn't exist, which also counts as a success.
    pub fn missing(&mut self, start: Instant, now: Instant) {
        self.missing += 1;
        self.success(start, now);
    }

    /// Records an error reply. The first word of `line` is the kind of the error.
    pub fn error(&mut self, line: &[u8]) {
        let kind = line.split(|byte| *byte == b' ').next().unwrap_or_default();
        self.count_errors(String::from_utf8_lossy(kind).into_owned(), 1);
    }

    /// Records a lost connection with this number of requests in flight.
    pub fn on_lost(&mut self, unanswered: usize, error: &io::Error) {
        self.connections_lost += 1;
        self.count_errors(format!("connection lost ({error})"), unanswered as u64);
    }

    pub fn on_replies(&mut self, now: Instant) {
        let pause = Pause {
            at_seconds: (self.last_reply - self.start).as_secs_f64(),
            ms: (now - self.last_reply).as_secs_f64() * 1e3,
        };
        self.last_reply = now;
        if self.pauses.len() < PAUSES_MAX || self.pauses.last().is_some_and(|least| pause.ms > least.ms) {
            self.pauses.truncate(PAUSES_MAX - 1);
            let at = self.pauses.partition_point(|longer| longer.ms >= pause.ms);
            self.pauses.insert(at, pause);
        }
    }

    /// Completes the results of the seconds that have passed. [`finish`](Stats::finish) completes
    /// the last second of the phase.
    pub fn tick(&mut self, now: Instant, on_second: &mut impl FnMut(usize, &Second)) {
        loop {
            let next = self.start + Duration::from_secs(self.seconds.len() as u64 + 1);
            if now < next || next + Duration::from_millis(1) >= self.end {
                return;
            }
            self.close_second(on_second);
        }
    }

    pub fn finish(&mut self, now: Instant, on_second: &mut impl FnMut(usize, &Second)) {
        self.close_second(on_second);
        // The phase ends early if all connections are lost.
        self.end = self.end.min(now);
        // The last pause may last until the end.
        self.on_replies(now);
    }

    pub fn operations(&self) -> u64 {
        self.latencies_us.len()
    }

    /// Returns the number of requests that succeeded before the final wait.
    pub fn operations_in_time(&self) -> u64 {
        self.operations() - self.late
    }

    /// Returns the time from the first request to the final wait.
    pub fn elapsed(&self) -> Duration {
        self.end - self.start
    }

    fn count_errors(&mut self, kind: String, count: u64) {
        self.second_errors += count;
        *self.errors.entry(kind).or_default() += count;
    }

    fn close_second(&mut self, on_second: &mut impl FnMut(usize, &Second)) {
        let second = Second {
            operations: self.second.len(),
            errors: std::mem::take(&mut self.second_errors),
            p50_us: self.second.value_at_quantile(0.5),
            p99_us: self.second.value_at_quantile(0.99),
            max_us: self.second.max(),
        };
        self.latencies_us.add(&self.second).expect("both have the same bounds");
        self.second.reset();
        self.seconds.push(second);
        on_second(self.seconds.len(), &self.seconds[self.seconds.len() - 1]);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_last_second_extends_to_the_end() {
        let start = Instant::now();
        let after = |ms| start + Duration::from_millis(ms);
        let mut stats = Stats::new(start, after(3000));
        let mut printed = Vec::new();
        let mut on_second = |number: usize, second: &Second| printed.push((number, second.operations));
        stats.success(after(100), after(110));
        stats.error(b"TRYAGAIN too many");
        stats.tick(after(2500), &mut on_second);
        stats.missing(after(2900), after(2901));
        stats.tick(after(3000), &mut on_second);
        stats.success(after(2950), after(3200));
        stats.finish(after(3200), &mut on_second);
        assert_eq!(printed, [(1, 1), (2, 0), (3, 2)]);
        assert_eq!(stats.seconds.iter().map(|second| second.operations).sum::<u64>(), stats.operations());
        assert_eq!((stats.seconds[0].errors, stats.errors["TRYAGAIN"]), (1, 1));
        assert_eq!(stats.latencies_us.max() / 1000, 250);
        assert_eq!(stats.missing, 1);
    }

    #[test]
    fn the_final_wait_does_not_lower_the_rate() {
        let start = Instant::now();
        let after = |ms| start + Duration::from_millis(ms);
        let mut stats = Stats::new(start, after(2000));
        stats.success(after(1000), after(1900));
        stats.success(after(1000), after(7000));
        stats.finish(after(12_000), &mut |_, _| {});
        assert_eq!((stats.operations(), stats.operations_in_time()), (2, 1));
        assert_eq!(stats.elapsed(), Duration::from_millis(2000));
    }

    #[test]
    fn the_longest_pauses_are_kept_in_order() {
        let start = Instant::now();
        let mut stats = Stats::new(start, start + Duration::from_secs(1));
        let mut at = 0;
        for gap in [5, 40, 1, 30, 2, 50, 3, 20] {
            at += gap;
            stats.on_replies(start + Duration::from_millis(at));
        }
        stats.finish(start + Duration::from_millis(at + 60), &mut |_, _| {});
        let gaps: Vec<u64> = stats.pauses.iter().map(|pause| pause.ms.round() as u64).collect();
        assert_eq!(gaps, [60, 50, 40, 30, 20]);
        assert_eq!((stats.pauses[1].at_seconds * 1e3).round() as u64, 78);
    }
}
