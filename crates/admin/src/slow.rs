//! Slow requests, with their causes.

use std::{cmp::Reverse, collections::BTreeMap};

use serde::{Deserialize, Serialize};

use crate::Load;

/// The reply to `PONTOON SLOW`: slow requests from every server in a shard.
#[derive(Debug, Default, Serialize, Deserialize)]
#[serde(default)]
pub struct SlowReport {
    /// The most recent slow requests, newest first.
    pub requests: Vec<SlowRequest>,
    /// The slowest requests of the last 15 minutes, slowest first.
    pub slowest: Vec<SlowRequest>,
    /// Per-command call count and total time in microseconds.
    pub commands: BTreeMap<String, (u64, u64)>,
    /// The load of the last minute. Servers before 0.3.0 contribute nothing to it.
    pub load: Load,
    /// The number of seconds that `load` covers, which is less than 60 after a start.
    pub load_seconds: u64,
    /// Whether other users' names are left out, because the user isn't allowed to see them.
    pub hides_users: bool,
    /// Members whose requests are missing, because they didn't answer in time.
    pub silent: Vec<u64>,
    /// The id of the server that produced this report.
    pub server: u64,
}

/// A request that took longer than `slowlog-log-slower-than`.
#[derive(Debug, Default, Serialize, Deserialize)]
#[serde(default)]
pub struct SlowRequest {
    /// The id of the server that the client was connected to.
    pub server: u64,
    /// Milliseconds since the request finished.
    pub age_ms: u64,
    /// The request's duration in microseconds.
    pub time_us: u64,
    /// The client's user, escaped, or `None` if that is unknown or [hidden](SlowReport::hides_users).
    pub user: Option<String>,
    /// The database that the client had selected, or `None` if the server doesn't report it.
    pub database: Option<u8>,
    /// The command's name, in upper case.
    pub command: String,
    /// The first few arguments, escaped, or `None` if the user isn't allowed to see them.
    pub arguments: Option<Vec<String>>,
    /// Microseconds spent per stage, such as `queue` or `fsync`. Stages that took no time are
    /// omitted.
    pub stages_us: BTreeMap<String, u64>,
    /// A phrase that names the longest stage and any servers that it waited for.
    pub cause: String,
    /// The duration of the longest stage in microseconds.
    pub cause_us: u64,
}

impl SlowReport {
    /// Maximum length of each list of requests.
    pub const REQUESTS_MAX: usize = 50;

    /// Merges in the other members' reports. Any of `members` without a report is listed as silent.
    pub fn merge(&mut self, members: &[u64], others: impl Iterator<Item = SlowReport>) {
        self.silent = members.iter().copied().filter(|node| *node != self.server).collect();
        for other in others {
            self.silent.retain(|node| *node != other.server);
            self.requests.extend(other.requests);
            self.slowest.extend(other.slowest);
            self.load.add(&other.load);
            self.load_seconds = self.load_seconds.max(other.load_seconds);
            for (name, (calls, time_us)) in other.commands {
                let sum = self.commands.entry(name).or_default();
                *sum = (sum.0.saturating_add(calls), sum.1.saturating_add(time_us));
            }
        }
        self.requests.sort_by_key(|request| (request.age_ms, Reverse(request.time_us)));
        self.requests.truncate(Self::REQUESTS_MAX);
        self.slowest.sort_by_key(|request| Reverse(request.time_us));
        self.slowest.truncate(Self::REQUESTS_MAX);
        self.load.truncate();
    }

    /// Removes the arguments of all requests, for a user who may not see them.
    pub fn hide_arguments(&mut self) {
        self.requests.iter_mut().chain(&mut self.slowest).for_each(|request| request.arguments = None);
    }

    /// Removes the names of all users except `own`, for a user who may not see them.
    pub fn hide_users(&mut self, own: &str) {
        for request in self.requests.iter_mut().chain(&mut self.slowest) {
            request.user.take_if(|user| user != own);
        }
        self.load.users.retain(|user, _| user == own);
        self.hides_users = true;
    }
}
