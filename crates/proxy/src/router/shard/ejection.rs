//! Ejection: after leaving a server, the router avoids it for a period of time.
//!
//! Some faults appear only under real traffic, so a faulty server can look healthy as soon as the
//! router leaves it.

use std::{collections::BTreeMap, time::Duration};

/// Maximum length of an ejection.
const LENGTH_MAX: Duration = Duration::from_secs(3600);

/// If a server is ejected again within this time after an ejection ends, the length at least
/// doubles.
const PROBATION: Duration = Duration::from_secs(600);

/// The latest ejection of each member.
#[derive(Debug, Default)]
pub(super) struct Ejections(BTreeMap<u64, Period>);

#[derive(Debug, Default)]
struct Period {
    length: Duration,
    until: Duration,
}

impl Ejections {
    pub(super) fn add(&mut self, member: u64, length_min: Duration, now: Duration) {
        self.0.retain(|_, period| now < period.until + PROBATION);
        let period = self.0.entry(member).or_default();
        period.length = (period.length * 2).clamp(length_min, LENGTH_MAX);
        period.until = now + period.length;
    }

    pub(super) fn contains(&self, member: u64, now: Duration) -> bool {
        self.0.get(&member).is_some_and(|period| now < period.until)
    }
}
