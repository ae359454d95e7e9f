//! `CLIENT TRACKING ON`, with the options that simulated clients use.

use bytes::Bytes;
use pontoon_connection::tracking::Options;
use pontoon_resp::Reply;

use super::{Connection, State, World};

impl State {
    pub(super) fn turn_tracking_on(&mut self, words: &[Bytes]) -> Reply {
        let [is_broadcast, skips_own_writes] = ["BCAST", "NOLOOP"].map(|flag| words.contains(&flag.into()));
        let mut options = Options { is_broadcast, skips_own_writes, ..Options::default() };
        if let Some(at) = words.iter().position(|word| word == "REDIRECT") {
            let mut found = self.targets.iter().filter(|(id, _)| words[at + 1] == id.to_string());
            // As in the server, an id is ambiguous while the target's previous link is still open.
            let (Some(target), None) = (found.next(), found.next()) else {
                return Reply::Error(
                    "ERR The client ID you want redirect to does not exist on this server".into(),
                );
            };
            options.redirect = Some(target.clone());
        }
        self.tracking.turn_on(options).expect("a client turns tracking on once");
        Reply::Ok
    }
}

impl World {
    /// Shows a connection the server's other clients, if it has a `REDIRECT` to process.
    pub(super) fn list_targets(&self, connection: &mut Connection) {
        if connection.input.iter().any(|words| words.contains(&"REDIRECT".into())) {
            let others = self.connections.open.values().filter(|other| other.server == connection.server);
            let states = others.map(|other| &other.host.state);
            connection.host.state.targets =
                states.map(|state| (state.client_id, state.redirected.clone())).collect();
        }
    }
}
