//! Counts requests and execution time by user and database.
//!
//! A request's latency can't tell who causes load, because the victims of a slow script wait as
//! long as its sender. So the threads that execute requests report their own time:
//!
//! | figure | source |
//! | --- | --- |
//! | requests | each network thread, in its own [`Ledger`] |
//! | apply time | the time of each batch, divided among its writes in proportion to their steps |
//! | read time | the read threads, which time each read anyway to bound their work |

use std::{collections::BTreeMap, sync::Arc, time::Duration};

use parking_lot::Mutex;
use pontoon_admin::{Load, Usage};
use pontoon_kv::{Database, Principal, acl::Users};

use super::Counter;
use crate::net::text::escape;

/// The accounts of the users who have sent requests. The number of users is limited, and
/// [`LoadTotals::add`] closes the accounts of deleted ones.
#[derive(Debug, Default)]
pub(crate) struct Ledger(Mutex<Accounts>);

#[derive(Debug, Default)]
struct Accounts {
    open: BTreeMap<Principal, Arc<Account>>,
    /// The usage of deleted users, without which a database's counters would decrease.
    closed: BTreeMap<Database, Usage>,
}

/// One user's counters, by database number.
#[derive(Debug, Default)]
pub(crate) struct Account([Counters; Database::COUNT as usize]);

#[derive(Debug, Default)]
pub(crate) struct Counters {
    pub(crate) requests: Counter,
    pub(crate) delayed: Counter,
    apply_ns: Counter,
    read_ns: Counter,
}

/// The thread on which a request has spent its time.
#[derive(Debug, Clone, Copy)]
pub(crate) enum Executor {
    Apply,
    Read,
}

/// The sums of several ledgers at one time, or their growth over a period.
#[derive(Debug, Clone, Default)]
pub(crate) struct LoadTotals {
    /// The escaped names of the users in `open`.
    names: BTreeMap<Principal, String>,
    open: BTreeMap<(Principal, Database), Usage>,
    closed: BTreeMap<Database, Usage>,
}

impl Ledger {
    /// Returns a user's account. Only the thread that owns this ledger may add to it.
    pub(crate) fn account(&self, user: Principal) -> Arc<Account> {
        self.0.lock().open.entry(user).or_default().clone()
    }

    /// Adds execution time. Any thread may call this, because the lock makes it the only writer.
    pub(crate) fn charge(
        &self,
        executor: Executor,
        times: impl Iterator<Item = (Principal, Database, Duration)>,
    ) {
        let mut accounts = self.0.lock();
        for (user, database, time) in times {
            let counters = accounts.open.entry(user).or_default().of(database);
            let counter = match executor {
                Executor::Apply => &counters.apply_ns,
                Executor::Read => &counters.read_ns,
            };
            counter.add(time.as_nanos() as u64);
        }
    }
}

impl Account {
    pub(crate) fn of(&self, database: Database) -> &Counters {
        &self.0[usize::from(database.number())]
    }

    /// The usage of each database that has any.
    fn usages(&self) -> impl Iterator<Item = (Database, Usage)> {
        let usage = |Counters { requests, delayed, apply_ns, read_ns }: &Counters| Usage {
            requests: requests.get(),
            delayed: delayed.get(),
            apply_us: apply_ns.get() / 1_000,
            read_us: read_ns.get() / 1_000,
        };
        let all = Database::all().map(move |database| (database, usage(self.of(database))));
        all.filter(|(_, usage)| *usage != Usage::default())
    }
}

impl LoadTotals {
    /// Creates empty totals for the users that exist now.
    pub(crate) fn new(users: &Users) -> LoadTotals {
        let names = users.iter().map(|user| (user.principal(), escape(user.name()))).collect();
        LoadTotals { names, ..LoadTotals::default() }
    }

    /// Adds a ledger, and closes its accounts of deleted users once no connection has them.
    pub(crate) fn add(&mut self, ledger: &Ledger) {
        let Accounts { open, closed } = &mut *ledger.0.lock();
        open.retain(|user, account| {
            let exists = self.names.contains_key(user);
            let stays = exists || Arc::strong_count(account) > 1;
            for (database, usage) in account.usages() {
                let sum = match (exists, stays) {
                    (true, _) => self.open.entry((*user, database)).or_default(),
                    (false, true) => self.closed.entry(database).or_default(),
                    (false, false) => closed.entry(database).or_default(),
                };
                *sum += usage;
            }
            stays
        });
        for (database, usage) in closed {
            *self.closed.entry(*database).or_default() += *usage;
        }
    }

    /// Returns the growth since an `earlier` time, without the users that have been deleted.
    pub(crate) fn since(&self, earlier: &LoadTotals) -> LoadTotals {
        let growth = |(key, usage): (&(Principal, Database), &Usage)| {
            (*key, usage.since(earlier.open.get(key).copied().unwrap_or_default()))
        };
        let open = self.open.iter().map(growth).filter(|(_, usage)| *usage != Usage::default());
        LoadTotals { names: self.names.clone(), open: open.collect(), closed: BTreeMap::new() }
    }

    /// The usage of each existing user in each database.
    pub(crate) fn rows(&self) -> impl Iterator<Item = (&str, Database, Usage)> {
        self.open.iter().map(|((user, database), usage)| (self.names[user].as_str(), *database, *usage))
    }

    /// Sums up the totals by user and by database.
    pub(crate) fn to_load(&self) -> Load {
        let databases = self.closed.iter().map(|(database, usage)| (database.number(), *usage)).collect();
        let mut load = Load { databases, ..Load::default() };
        for (user, database, usage) in self.rows() {
            *load.users.entry(user.to_owned()).or_default() += usage;
            *load.databases.entry(database.number()).or_default() += usage;
        }
        load
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const DELETED: Principal = Principal(7);

    fn totals(ledger: &Ledger) -> LoadTotals {
        let mut totals = LoadTotals::new(&Users::default());
        totals.add(ledger);
        totals
    }

    #[test]
    fn a_deleted_user_loses_its_account_but_stays_in_its_database() {
        let ledger = Ledger::default();
        let connection = ledger.account(DELETED);
        connection.of(Database::FIRST).requests.add(3);
        ledger.account(Principal::default()).of(Database::FIRST).requests.add(1);
        let while_connected = totals(&ledger).to_load();
        assert_eq!(Vec::from_iter(while_connected.users.keys()), ["default"]);
        assert_eq!(while_connected.databases[&0].requests, 4);
        drop(connection);
        for _ in 0..2 {
            assert_eq!(totals(&ledger).to_load(), while_connected);
        }
        assert_eq!(ledger.0.lock().open.len(), 1);
    }

    #[test]
    fn growth_has_only_the_databases_that_were_used_since() {
        let ledger = Ledger::default();
        let second = Database::new(2).unwrap();
        let time = |database| (Principal::default(), database, Duration::from_nanos(2_500));
        ledger.charge(Executor::Apply, [Database::FIRST, second].map(time).into_iter());
        let before = totals(&ledger);
        ledger.charge(Executor::Read, [second; 2].map(time).into_iter());
        let growth = totals(&ledger).since(&before);
        let expected = ("default", second, Usage { read_us: 5, ..Usage::default() });
        assert_eq!(Vec::from_iter(growth.rows()), [expected]);
    }
}
