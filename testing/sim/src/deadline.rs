//! The time limit of a liveness check, which restarts whenever the cluster makes progress.
//!
//! Faults can leave a backlog of any size, so no fixed limit fits every run. Progress means that a
//! part of the backlog is smaller than ever before in the wait. That can happen only finitely often,
//! so a livelock misses the deadline just as a stall does, however many requests it answers.

use crate::{check::Violation, cluster::Cluster, time::MS};

/// Time between two measurements of the backlog, in microseconds.
const SAMPLE_US: u64 = 100 * MS;

/// The work that a cluster has yet to do.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct Backlog {
    /// Unanswered requests of direct clients.
    pub requests: u64,
    /// The size of the requests and replies in the proxy.
    pub proxy_bytes: u64,
    /// Log entries that members have yet to apply.
    pub entries: u64,
}

#[derive(Debug)]
pub struct Deadline {
    limit_us: u64,
    progressed_at: u64,
    sampled_at: u64,
    smallest: Backlog,
}

impl Deadline {
    /// Begins a wait that ends after `limit_us` without progress.
    pub fn new<C: Cluster + ?Sized>(cluster: &C, limit_us: u64) -> Deadline {
        let now = cluster.now();
        Deadline { limit_us, progressed_at: now, sampled_at: now, smallest: cluster.backlog() }
    }

    pub fn has_passed<C: Cluster + ?Sized>(&mut self, cluster: &C) -> bool {
        self.has_passed_at(cluster.now(), || cluster.backlog())
    }

    fn has_passed_at(&mut self, now: u64, measure: impl FnOnce() -> Backlog) -> bool {
        if now >= self.sampled_at + SAMPLE_US {
            self.sampled_at = now;
            let backlog = measure();
            let smallest = Backlog {
                requests: backlog.requests.min(self.smallest.requests),
                proxy_bytes: backlog.proxy_bytes.min(self.smallest.proxy_bytes),
                entries: backlog.entries.min(self.smallest.entries),
            };
            if smallest != self.smallest {
                self.smallest = smallest;
                self.progressed_at = now;
            }
        }
        now >= self.progressed_at + self.limit_us
    }
}

/// Waits until a condition holds, or `limit_us` pass without progress. Returns whether it holds.
pub fn wait_while_progressing<C: Cluster + ?Sized>(
    cluster: &mut C,
    limit_us: u64,
    mut holds: impl FnMut(&mut C) -> bool,
) -> Result<bool, Violation> {
    let mut deadline = Deadline::new(cluster, limit_us);
    while !holds(cluster) {
        if deadline.has_passed(cluster) {
            return Ok(false);
        }
        cluster.step()?;
    }
    Ok(true)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::time::SECOND;

    /// Returns the second at which a limit of ten seconds ends, given the backlog at each second.
    fn end_s(requests: impl Fn(u64) -> u64) -> Option<u64> {
        let backlog = |second| Backlog { requests: requests(second), ..Backlog::default() };
        let mut deadline =
            Deadline { limit_us: 10 * SECOND, progressed_at: 0, sampled_at: 0, smallest: backlog(0) };
        (1..1_000).find(|second| deadline.has_passed_at(second * SECOND, || backlog(*second)))
    }

    #[test]
    fn only_a_shrinking_backlog_extends_a_deadline() {
        assert_eq!(end_s(|_| 500), Some(10), "a stall");
        assert_eq!(end_s(|second| 500 - second % 3), Some(12), "a livelock");
        assert_eq!(end_s(|second| 500 + second), Some(10), "an overload");
        assert_eq!(end_s(|second| 500 - second.min(300)), Some(310), "a stall after progress");
    }
}
