//! The context of the last applied entry, and this server's estimate of the cluster clock.
//!
//! The estimate is a known cluster time plus the uptime since then, because this server's own Unix
//! time may be wrong. Each applied entry restarts it, so that it can't drift for long. An entry may
//! be applied late, however, so each read also raises it to the time of its read index.

use std::{
    sync::atomic::{AtomicU32, Ordering},
    time::Duration,
};

use parking_lot::RwLock;
use pontoon_kv::{ClusterTime, Limits, ReadContext};
use pontoon_os::uptime;

/// The [`ReadContext`] that all threads share.
pub(super) struct SharedContext {
    published: RwLock<(ReadContext, Estimate)>,
    limits_version: AtomicU32,
}

#[derive(Clone, Copy, Default)]
struct Estimate {
    /// The cluster clock had reached `known` at the uptime `known_at`.
    known: ClusterTime,
    known_at: Duration,
    /// The time of the latest reads, which may still be waiting for a thread. An entry that is
    /// applied meanwhile must not take them back before it.
    floor: ClusterTime,
}

impl SharedContext {
    pub(super) fn new() -> SharedContext {
        let estimate = Estimate { known_at: uptime(), ..Estimate::default() };
        let published = RwLock::new((ReadContext::default(), estimate));
        SharedContext { published, limits_version: AtomicU32::new(0) }
    }

    pub(super) fn limits(&self) -> Limits {
        self.published.read().0.limits
    }

    pub(super) fn limits_version(&self) -> u32 {
        self.limits_version.load(Ordering::Acquire)
    }

    pub(super) fn now(&self) -> ReadContext {
        let (context, estimate) = *self.published.read();
        context.at_us(estimate.time_us(uptime()))
    }

    pub(super) fn publish(&self, context: ReadContext) {
        let (published, estimate) = &mut *self.published.write();
        if context.now != published.now {
            estimate.restart(context.now, uptime());
        }
        if context.limits != published.limits {
            self.limits_version.fetch_add(1, Ordering::Release);
        }
        *published = context;
    }

    pub(super) fn set_read_time(&self, time: ClusterTime) {
        if self.published.read().1.floor != time {
            self.published.write().1.set_floor(time, uptime());
        }
    }
}

impl Estimate {
    fn time_us(&self, uptime: Duration) -> u64 {
        let elapsed_us = uptime.saturating_sub(self.known_at).as_micros() as u64;
        (self.known.0 * 1000 + elapsed_us).max(self.floor.0 * 1000)
    }

    fn restart(&mut self, time: ClusterTime, uptime: Duration) {
        self.known = time;
        self.known_at = uptime;
    }

    fn set_floor(&mut self, time: ClusterTime, uptime: Duration) {
        self.floor = time;
        if self.time_us(uptime) == time.0 * 1000 {
            self.restart(time, uptime);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const fn us(micros: u64) -> Duration {
        Duration::from_micros(micros)
    }

    #[test]
    fn a_read_index_corrects_an_entry_that_arrived_late() {
        let mut estimate = Estimate::default();
        estimate.restart(ClusterTime(1_000), us(0));
        estimate.set_floor(ClusterTime(4_000), us(100));
        assert_eq!(estimate.time_us(us(350)), 4_000_250);
        estimate.restart(ClusterTime(3_990), us(400));
        assert_eq!(estimate.time_us(us(500)), 4_000_000);
    }

    #[test]
    fn a_read_index_never_sets_the_estimate_back() {
        let mut estimate = Estimate::default();
        estimate.restart(ClusterTime(1_000), us(0));
        estimate.set_floor(ClusterTime(1_001), us(5_000));
        assert_eq!(estimate.time_us(us(5_000)), 1_005_000);
    }

    #[test]
    fn a_time_that_no_entry_reached_is_forgotten() {
        let mut estimate = Estimate::default();
        estimate.set_floor(ClusterTime(9_000), us(0));
        estimate.restart(ClusterTime(1_000), us(0));
        estimate.set_floor(ClusterTime(1_001), us(0));
        assert_eq!(estimate.time_us(us(0)), 1_001_000);
    }
}
