//! Logins on the proxy's links. Users are named by their numbers, and all have the same password.

use std::time::Duration;

use bytes::Bytes;
use pontoon_connection::{
    Action, Progress, Task,
    protocol::{Cause, Greeting, Notice},
    proxy::Proxied,
};
use pontoon_kv::{Grant, Principal};
use pontoon_resp::{Reply, parse_integer};

use super::State;

pub(in crate::world) const PASSWORD: &str = "right";

/// As on a real server.
const WRONG_PASSWORD_PAUSE: Duration = Duration::from_millis(500);

impl State {
    /// Makes the connection a link. The others count as logged in from the start, because the
    /// router's `AUTH` is sent by its transport, which isn't simulated.
    pub(super) fn begin_link(&mut self, grant: Grant) -> Reply {
        self.proxy = Some(Proxied::new(grant));
        if self.links_need_login {
            self.user = None;
        }
        Greeting { is_anonymous: self.links_need_login, member: Some(self.node), takes_reports: true }.into()
    }

    /// Executes `AUTH user password`.
    pub(super) fn log_in(&mut self, words: Vec<Bytes>) -> Action<State> {
        if words[2] != PASSWORD {
            let mut end = None;
            return Action::Task(Task::new(move |_, wakeup| {
                if wakeup.now < *end.get_or_insert(wakeup.now + WRONG_PASSWORD_PAUSE) {
                    return Progress::Wait(end);
                }
                Progress::Replies(vec![Reply::Error("WRONGPASS invalid username-password pair".into())])
            }));
        }
        self.user = Some(Principal(parse_integer(&words[1]).expect("a name is a number").cast_unsigned()));
        if let Some(proxy) = &mut self.proxy {
            proxy.login = Some(words);
        }
        Action::Reply(Reply::Ok)
    }
}

pub(super) fn demand_login() -> Action<State> {
    Action::Notices(vec![Notice::Refused(Cause::Rejected, "NOAUTH Authentication required.".into())])
}
