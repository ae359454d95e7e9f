//! Reports a server's subscriber counts to the replicated state, for `PUBLISH` and `PUBSUB`.
//!
//! One report is in flight at a time, and covers all changes since the previous report. Reports
//! carry absolute counts rather than deltas, so a report with an unknown outcome can simply be
//! resent.

use std::{
    collections::{BTreeMap, BTreeSet},
    mem,
    sync::Arc,
    task::Waker,
    time::{Duration, Instant},
};

use bytes::Bytes;
use pontoon_kv::{Command, NodeId, Reply, SUBSCRIPTION_LEASE_MS, Topic};
use pontoon_replica::{Answer, Request};

use super::Subscribers;

/// Maximum number of names in a report. With the longest names, that's 1 MiB, which any cluster
/// accepts.
const NAMES_MAX: usize = 256;

/// How often to send a report just to renew the lease.
const RENEWAL_INTERVAL: Duration = Duration::from_millis(SUBSCRIPTION_LEASE_MS / 4);

/// Pause after a report that has failed.
const RETRY_PAUSE: Duration = Duration::from_millis(100);

type Names = BTreeSet<(Topic, Bytes)>;

/// A server's subscriber counts and their changes, which are numbered from 1.
#[derive(Debug, Default)]
pub(super) struct Changes {
    /// The nonzero counts.
    pub(super) counts: BTreeMap<(Topic, Bytes), usize>,
    /// Names whose changes the reporter hasn't taken.
    names: Names,
    last: u64,
    /// The state contains all changes up to this one.
    reported: u64,
    reporter: Option<Waker>,
    /// Clients, by the change that they wait for.
    waiting: BTreeMap<u64, Waker>,
}

/// The state machine that reports a server's subscriber counts.
///
/// Call [`next_request`](Self::next_request) after each answer, when the waker fires, and at
/// [`wake_at`](Self::wake_at).
#[derive(Debug)]
pub struct Reporter {
    subscribers: Arc<Subscribers>,
    node: NodeId,
    process: u64,
    /// Whether the replicated state holds counts from this process.
    is_listed: bool,
    /// Names that must be reported, so that the state contains all changes up to `taken`.
    unreported: Names,
    taken: u64,
    in_flight: Option<Vec<(Topic, Bytes, u64)>>,
    /// Time of the next report, unless there are changes. `None`: there's nothing to report.
    due: Option<Instant>,
    has_failed: bool,
}

impl Changes {
    /// Records that a subscription has begun or ended, and returns the number of that change.
    pub(super) fn add(&mut self, name: &(Topic, Bytes), has_begun: bool) -> u64 {
        let count = self.counts.entry(name.clone()).or_default();
        *count = if has_begun { *count + 1 } else { *count - 1 };
        if *count == 0 {
            self.counts.remove(name);
        }
        self.names.insert(name.clone());
        self.reporter.take().into_iter().for_each(Waker::wake);
        self.last += 1;
        self.last
    }

    /// Whether the state contains a change. If not, `waker` is called once it does.
    pub(super) fn is_reported(&mut self, change: u64, waker: &Waker) -> bool {
        if change > self.reported {
            self.waiting.insert(change, waker.clone());
        }
        change <= self.reported
    }

    fn on_reported(&mut self, change: u64) {
        self.reported = change;
        let later = self.waiting.split_off(&(change + 1));
        mem::replace(&mut self.waiting, later).into_values().for_each(Waker::wake);
    }
}

impl Reporter {
    /// Creates a server's reporter. `process` must be different on every restart of the server.
    pub fn new(subscribers: Arc<Subscribers>, node: NodeId, process: u64) -> Reporter {
        Reporter {
            subscribers,
            node,
            process,
            is_listed: false,
            unreported: Names::new(),
            taken: 0,
            in_flight: None,
            due: None,
            has_failed: false,
        }
    }

    /// Returns the next report, if one is due. Its answer must go to [`Reporter::on_answer`].
    pub fn next_request(&mut self, now: Instant, waker: &Waker) -> Option<Request> {
        let is_due = self.due.is_some_and(|due| due <= now);
        if self.in_flight.is_some() || self.has_failed && !is_due {
            return None;
        }
        if self.unreported.is_empty() {
            let mut changes = self.subscribers.changes.lock();
            changes.reporter = Some(waker.clone());
            self.unreported = mem::take(&mut changes.names);
            self.taken = changes.last;
        }
        if self.unreported.is_empty() && !is_due {
            return None;
        }
        let names = std::iter::from_fn(|| self.unreported.pop_first()).take(NAMES_MAX);
        let count = |(topic, name): (Topic, Bytes)| {
            let count = self.subscribers.count(topic, &name) as u64;
            (topic, name, count)
        };
        let counts = self.in_flight.insert(names.map(count).collect());
        Some(Request::Plain(Command::report_subscriptions(self.node, self.process, !self.is_listed, counts)))
    }

    /// Handles the core's answer to the report in flight.
    pub fn on_answer(&mut self, answer: &Answer, now: Instant) {
        let counts = self.in_flight.take().expect("a report is in flight");
        self.has_failed = !matches!(answer, Answer::Reply(Reply::Integer(_)));
        if self.has_failed {
            self.unreported.extend(counts.into_iter().map(|(topic, name, _)| (topic, name)));
            self.due = Some(now + RETRY_PAUSE);
            return;
        }
        let was_listed = mem::replace(&mut self.is_listed, *answer == Answer::Reply(Reply::Integer(1)));
        if was_listed && !self.is_listed {
            // The state may have dropped counts that haven't changed.
            self.unreported = self.subscribers.names();
        }
        self.due = self.is_listed.then(|| now + RENEWAL_INTERVAL);
        if self.unreported.is_empty() {
            self.subscribers.changes.lock().on_reported(self.taken);
        }
    }

    /// Returns a stopping server's last report, which removes all its counts, or `None` if the
    /// state has none. It needn't wait for the report in flight, which the core executes first.
    pub fn withdraw(self) -> Option<Request> {
        let may_be_listed = self.is_listed || self.in_flight.is_some() || self.has_failed;
        may_be_listed
            .then(|| Request::Plain(Command::report_subscriptions(self.node, self.process, true, &[])))
    }

    /// The time of the next report, unless the waker is called earlier.
    pub fn wake_at(&self) -> Option<Instant> {
        self.due.filter(|_| self.in_flight.is_none())
    }
}
