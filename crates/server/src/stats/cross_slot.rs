//! Counts the requests that use several slots. They tell an operator whether the application is
//! ready for `cluster-mode strict`.

use std::{collections::BTreeMap, time::Instant};

use parking_lot::Mutex;
use pontoon_kv::Database;

/// The requests of this server's clients that `cluster-mode strict` has refused, or would have.
#[derive(Debug, Default)]
pub(crate) struct CrossSlot(Mutex<BTreeMap<Database, Requests>>);

#[derive(Debug)]
struct Requests {
    /// Number since the start of the server.
    count: u64,
    /// Name of the latest request's command.
    last: &'static str,
    last_at: Instant,
}

impl CrossSlot {
    pub(crate) fn add(&self, name: &'static str, database: Database) {
        let mut all = self.0.lock();
        let count = all.get(&database).map_or(0, |requests| requests.count) + 1;
        all.insert(database, Requests { count, last: name, last_at: Instant::now() });
    }

    pub(crate) fn total(&self) -> u64 {
        self.0.lock().values().map(|requests| requests.count).sum()
    }

    pub(crate) fn by_database(&self) -> Vec<pontoon_admin::CrossSlot> {
        let describe = |(database, requests): (&Database, &Requests)| pontoon_admin::CrossSlot {
            database: database.number(),
            count: requests.count,
            last_command: requests.last.to_string(),
            last_age_s: requests.last_at.elapsed().as_secs(),
        };
        self.0.lock().iter().map(describe).collect()
    }
}
