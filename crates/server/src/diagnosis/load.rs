//! The recent load of this server's clients, by user and database.

use std::{
    cmp::Reverse,
    collections::{BTreeMap, VecDeque},
    time::Duration,
};

use parking_lot::Mutex;
use pontoon_admin::{Load, Usage};
use pontoon_kv::Database;
use serde::{Deserialize, Serialize};

use crate::stats::ledger::LoadTotals;

/// Number of samples that [`RecentLoad`] covers.
const SAMPLES_MAX: usize = 60;
/// Maximum number of users in a [`LoadSample`], which every member keeps for 15 minutes.
const SAMPLED_USERS_MAX: usize = 3;

/// The load and the duration of each of the latest samples, oldest first.
#[derive(Debug, Default)]
pub(crate) struct RecentLoad(Mutex<VecDeque<(Load, Duration)>>);

/// The part of a sample from which the doctor tells who keeps the apply thread busy.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
pub(crate) struct LoadSample {
    /// The users with the most apply time.
    pub(crate) users: Vec<UserSample>,
    /// The [delayed](Usage::delayed) requests of all users.
    pub(crate) delayed: u64,
}

#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
pub(crate) struct UserSample {
    /// The escaped username.
    pub(crate) name: String,
    /// The database in which the user's writes took the most time.
    pub(crate) database: u8,
    /// Microseconds on the apply thread, per second.
    pub(crate) apply_us: u64,
    pub(crate) delayed: u64,
}

impl RecentLoad {
    pub(crate) fn add(&self, growth: &LoadTotals, period: Duration) {
        let mut samples = self.0.lock();
        if samples.len() == SAMPLES_MAX {
            samples.pop_front();
        }
        samples.push_back((growth.to_load(), period));
    }

    /// Returns the load of about the last minute, and the number of seconds that it covers.
    pub(crate) fn last_minute(&self) -> (Load, u64) {
        let mut sum = Load::default();
        let mut covered = Duration::ZERO;
        for (load, period) in &*self.0.lock() {
            sum.add(load);
            covered += *period;
        }
        sum.truncate();
        (sum, covered.as_secs_f64().round() as u64)
    }
}

impl LoadSample {
    pub(crate) fn of(growth: &LoadTotals, period: Duration) -> LoadSample {
        let mut rows: Vec<_> = growth.rows().collect();
        rows.sort_by_key(|(.., usage)| Reverse(usage.apply_us));
        let mut by_user = BTreeMap::<&str, (Database, Usage)>::new();
        for (user, database, usage) in rows {
            by_user.entry(user).or_insert((database, Usage::default())).1 += usage;
        }
        let sample = |(name, (database, usage)): (&str, (Database, Usage))| UserSample {
            name: name.to_owned(),
            database: database.number(),
            apply_us: (usage.apply_us as f64 / period.as_secs_f64()) as u64,
            delayed: usage.delayed,
        };
        let mut users: Vec<_> = by_user.into_iter().map(sample).collect();
        let delayed = users.iter().map(|user| user.delayed).sum();
        users.sort_by_key(|user| Reverse(user.apply_us));
        users.truncate(SAMPLED_USERS_MAX);
        users.shrink_to_fit();
        LoadSample { users, delayed }
    }

    pub(crate) fn is_empty(&self) -> bool {
        self.users.is_empty()
    }
}
