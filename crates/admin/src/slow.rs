//! Slow requests, with their causes.

use std::{cmp::Reverse, collections::BTreeMap};

use serde::{Deserialize, Serialize};

/// The reply to `PONTOON SLOW`: the slow requests of all servers of a shard.
#[derive(Debug, Default, Serialize, Deserialize)]
pub struct SlowReport {
    /// The latest slow requests, the newest first.
    pub requests: Vec<SlowRequest>,
    /// The slowest requests of the last 15 minutes, the slowest first.
    pub slowest: Vec<SlowRequest>,
    /// For each command: its calls, and the sum of their times in microseconds.
    pub commands: BTreeMap<String, (u64, u64)>,
    /// Members whose requests are missing, because they didn't answer in time.
    pub silent: Vec<u64>,
    /// The server that has made this report.
    pub server: u64,
}

/// A request that took longer than `slowlog-log-slower-than`.
#[derive(Debug, Default, Serialize, Deserialize)]
pub struct SlowRequest {
    /// The client's server.
    pub server: u64,
    /// Time since the request ended.
    pub age_ms: u64,
    /// Time from the request's beginning to its result.
    pub time_us: u64,
    /// The command's name, in upper case.
    pub command: String,
    /// The first arguments, escaped. `None`: the user may not see them.
    pub arguments: Option<Vec<String>>,
    /// The time of each stage that took any, by names such as `queue` and `fsync`.
    pub stages_us: BTreeMap<String, u64>,
    /// A phrase with the longest stage, and the servers that it has waited for.
    pub cause: String,
    /// The time of the longest stage.
    pub cause_us: u64,
}

impl SlowReport {
    /// Maximum length of each list of requests.
    pub const REQUESTS_MAX: usize = 50;

    /// Adds the reports of the other members. Those of `members` without one count as silent.
    pub fn merge(&mut self, members: &[u64], others: impl Iterator<Item = SlowReport>) {
        self.silent = members.iter().copied().filter(|node| *node != self.server).collect();
        for other in others {
            self.silent.retain(|node| *node != other.server);
            self.requests.extend(other.requests);
            self.slowest.extend(other.slowest);
            for (name, (calls, time_us)) in other.commands {
                let sum = self.commands.entry(name).or_default();
                *sum = (sum.0.saturating_add(calls), sum.1.saturating_add(time_us));
            }
        }
        self.requests.sort_by_key(|request| (request.age_ms, Reverse(request.time_us)));
        self.requests.truncate(Self::REQUESTS_MAX);
        self.slowest.sort_by_key(|request| Reverse(request.time_us));
        self.slowest.truncate(Self::REQUESTS_MAX);
    }

    /// Removes the arguments of all requests, for a user who may not see them.
    pub fn hide_arguments(&mut self) {
        self.requests.iter_mut().chain(&mut self.slowest).for_each(|request| request.arguments = None);
    }
}
