//! Counts a connection's requests toward the load of their user and database.

use std::{sync::Arc, time::Duration};

use pontoon_connection::RequestTimer;
use pontoon_kv::{Principal, acl::User};

use crate::stats::{
    command_counters::is_on_data,
    ledger::{Account, Ledger},
};

/// A request counts as delayed after this time, which is the slow log's default threshold.
const DELAY_MIN: Duration = Duration::from_millis(10);

/// Keeps the account of the connection's user, so that counting a request needs no lookup.
#[derive(Default)]
pub(super) struct Meter(Option<Login>);

struct Login {
    user: Arc<User>,
    principal: Principal,
    account: Arc<Account>,
}

impl Meter {
    /// Counts a request, and records its user in the timer. `ledger` is the network thread's.
    pub(super) fn on_request(&mut self, timer: &mut RequestTimer, user: &Arc<User>, ledger: &Ledger) {
        let login = match &mut self.0 {
            Some(login) if Arc::ptr_eq(&login.user, user) => login,
            outdated => {
                let principal = user.principal();
                outdated.insert(Login { user: user.clone(), principal, account: ledger.account(principal) })
            }
        };
        timer.user = login.principal;
        if is_on_data(timer.command) {
            login.account.of(timer.database).requests.add(1);
        }
    }

    /// Counts a request as delayed if it was. A delay before a change of users is ignored.
    pub(super) fn on_end(&self, timer: &RequestTimer, time: Duration) {
        if time >= DELAY_MIN
            && is_on_data(timer.command)
            && let Some(login) = self.0.as_ref().filter(|login| login.principal == timer.user)
        {
            login.account.of(timer.database).delayed.add(1);
        }
    }
}
