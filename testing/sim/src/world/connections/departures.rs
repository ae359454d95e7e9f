//! Clients that close their side of a connection, possibly during a blocking command.

use pontoon_replica::Input;

use super::{CONNECTED, Connection, World};

impl Connection {
    /// Ends the client's input. The client may still read replies.
    pub(in crate::world) fn end_input(&mut self) {
        self.has_client_left = true;
        self.machine.close();
    }
}

impl World {
    /// Tells the replica if a blocked client has left, so that its pop can time out.
    pub(super) fn check_client(&mut self, connection: &mut Connection) {
        if !connection.has_client_left {
            return;
        }
        let Some(number) = connection.machine.on_client_left() else { return };
        let attempt = u64::from(connection.host.id) << 32 | u64::from(number);
        let mut tickets = self.nodes[connection.server].running().tickets.iter();
        if let Some((&ticket, _)) = tickets.find(|(_, own)| (own.client, own.attempt) == (CONNECTED, attempt))
        {
            self.counts.add("pops whose clients have left", 1);
            self.input(connection.server, Input::ClientLeft(ticket));
        }
    }
}
