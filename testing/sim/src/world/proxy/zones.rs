//! Zones, and the clients with which a test counts the round trips between them.

use bytes::BytesMut;
use pontoon_replica::Input;
use pontoon_resp::{Reply, ReplyParser};

use super::World;
use crate::{
    cluster::{Cluster, Server},
    command::words,
};

/// The application number of the first manual client.
const FIRST: usize = 100_000;

impl World {
    /// Puts each server into its own zone, `delay_us` from the others each way. The proxy is in the
    /// zone of `home`.
    pub fn spread_over_zones(&mut self, home: Server, delay_us: u64) {
        for from in self.servers() {
            for to in self.servers() {
                self.slow_link(from, to, delay_us);
            }
            let address = self.address_of(from);
            self.proxy().distances_us.insert(address, if from == home { 0 } else { delay_us });
        }
    }

    /// Asks the leader to hand over to this server.
    pub fn move_leadership(&mut self, to: Server) {
        self.input(to, Input::Transfer(Some(self.node_id(to))));
    }

    /// Connects a client to the proxy, whose requests the caller chooses. Returns its number.
    pub fn add_manual_client(&mut self) -> usize {
        let client = FIRST + self.proxy().manual_clients.len();
        self.proxy().manual_clients.insert(client, BytesMut::new());
        self.use_proxy(client);
        client
    }

    /// Sends a request from a manual client.
    pub fn send_request_of(&mut self, client: usize, request: &str) {
        self.send_to_proxy(client, &words(request));
    }

    /// Closes the connection of a manual client.
    pub fn close_manual_client(&mut self, client: usize) {
        self.close_at_proxy(client);
    }

    /// Whether the proxy has closed the connection of a manual client.
    pub fn is_disconnected(&mut self, client: usize) -> bool {
        self.proxy().disconnected_clients.contains(&client)
    }

    /// Takes the next reply that a manual client has received.
    pub fn take_reply_of(&mut self, client: usize) -> Option<Reply> {
        let unread = self.proxy().manual_clients.get_mut(&client).expect("the client was added");
        ReplyParser::default().parse(unread).expect("replies are RESP")
    }
}
