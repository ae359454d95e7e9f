//! Requests and execution time by user and by database.

use std::{cmp::Reverse, collections::BTreeMap, ops::AddAssign};

use serde::{Deserialize, Serialize};

/// The load that clients have caused over some period. Each server accounts for its own clients, so
/// the loads of a shard's servers add up.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct Load {
    /// The usage of each user, by escaped name.
    pub users: BTreeMap<String, Usage>,
    /// The usage of each database, by number.
    pub databases: BTreeMap<u8, Usage>,
}

/// The part of a [`Load`] that belongs to one user or database.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct Usage {
    /// Number of commands on data, including refused ones.
    pub requests: u64,
    /// Number of those requests that took at least 10 ms to be answered.
    pub delayed: u64,
    /// Microseconds on the apply thread, which executes writes one at a time.
    pub apply_us: u64,
    /// Microseconds on the read threads.
    pub read_us: u64,
}

impl Load {
    /// Maximum number of users in a report or in the metrics.
    pub const USERS_MAX: usize = 100;

    /// Adds the load of another server or period.
    pub fn add(&mut self, other: &Load) {
        for (user, usage) in &other.users {
            *self.users.entry(user.clone()).or_default() += *usage;
        }
        for (database, usage) in &other.databases {
            *self.databases.entry(*database).or_default() += *usage;
        }
    }

    /// Returns the users in descending order of execution time, and then of requests.
    pub fn busiest_users(&self) -> Vec<(&String, &Usage)> {
        let mut users: Vec<_> = self.users.iter().collect();
        users.sort_by_key(|(_, usage)| Reverse((usage.execution_us(), usage.requests)));
        users
    }

    /// Drops all but the [`Load::USERS_MAX`] busiest users. The databases still cover all users.
    pub fn truncate(&mut self) {
        let kept = self.busiest_users().into_iter().take(Load::USERS_MAX);
        self.users = kept.map(|(user, usage)| (user.clone(), *usage)).collect();
    }
}

impl Usage {
    /// Total execution time in microseconds, without any waiting.
    pub fn execution_us(&self) -> u64 {
        self.apply_us.saturating_add(self.read_us)
    }

    /// The growth since an `earlier` reading of the same counters.
    pub fn since(self, earlier: Usage) -> Usage {
        self.combine(earlier, u64::saturating_sub)
    }

    fn combine(self, other: Usage, operation: fn(u64, u64) -> u64) -> Usage {
        Usage {
            requests: operation(self.requests, other.requests),
            delayed: operation(self.delayed, other.delayed),
            apply_us: operation(self.apply_us, other.apply_us),
            read_us: operation(self.read_us, other.read_us),
        }
    }
}

impl AddAssign for Usage {
    fn add_assign(&mut self, other: Usage) {
        *self = self.combine(other, u64::saturating_add);
    }
}
