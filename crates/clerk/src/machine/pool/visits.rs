//! Visits: brief connections to the servers that are waiting for a split. A visit proves to
//! `pontoon split` that this client can reach those servers and authenticate.

use std::{collections::BTreeMap, mem};

use super::Pool;
use crate::machine::{ConnectionId, Input, Output, WireRequest};

#[derive(Debug, Default)]
pub(super) struct Visits {
    /// The servers to visit, set whenever a new member list arrives.
    pub(super) due: Option<Vec<String>>,
    /// One connection per visit, kept until the reply arrives or the next round starts.
    open: BTreeMap<ConnectionId, WireRequest>,
}

impl<T: Copy + PartialEq> Pool<T> {
    /// Sends a request to every server that is waiting for a split, once per member list refresh.
    /// Replies and failures don't produce events.
    pub fn visit_new_servers(&mut self, request: impl Fn() -> WireRequest) {
        let Some(servers) = self.visits.due.take() else { return };
        self.outputs.extend(mem::take(&mut self.visits.open).into_keys().map(Output::Disconnect));
        for server in servers {
            let connection = ConnectionId::new(self.shard, self.next_connection);
            self.next_connection += 1;
            self.visits.open.insert(connection, request());
            self.outputs.push(Output::Connect { connection, server });
        }
    }

    /// Handles an input, if it's about a visit.
    pub(super) fn step_visit(&mut self, input: &Input) {
        let Some(connection) = input.connection() else { return };
        let Some(request) = self.visits.open.get(&connection) else { return };
        match input {
            Input::Connected(..) => self.outputs.push(Output::Send { connection, request: request.clone() }),
            Input::Reply(..) => {
                self.visits.open.remove(&connection);
                self.outputs.push(Output::Disconnect(connection));
            }
            Input::Lost(..) | Input::AuthFailed(..) => drop(self.visits.open.remove(&connection)),
            _ => {}
        }
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use pontoon_resp::Reply;

    use super::*;
    use crate::ClerkOptions;

    #[test]
    fn a_waiting_server_is_visited_once_per_member_list() {
        let mut pool = Pool::<()>::new(ClerkOptions::new(["old:1"]), 0);
        let row = vec![Reply::Integer(2), Reply::Bytes("for-split".into()), Reply::Bytes("new:1".into())];
        pool.on_members(&Reply::Array(vec![Reply::Array(row)]));
        pool.visit_new_servers(|| WireRequest::Identify);
        let [Output::Connect { connection, server }] = &pool.outputs()[..] else { panic!("no visit") };
        assert_eq!(server, "new:1");
        pool.step(Duration::ZERO, Input::Connected(*connection, String::new()));
        pool.step(Duration::ZERO, Input::Reply(*connection, Reply::Ok));
        pool.visit_new_servers(|| WireRequest::Identify);
        assert!(matches!(pool.outputs()[..], [Output::Send { .. }, Output::Disconnect(_)]));
        assert!(pool.next_event().is_none());
    }
}
