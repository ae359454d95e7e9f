//! Servers that the Clerk learns from other servers, in addition to [`ClerkOptions::servers`].
//!
//! The Clerk never forgets the servers in its options, because a learned address may be unreachable
//! for this client.
//!
//! [`ClerkOptions::servers`]: crate::ClerkOptions::servers

use pontoon_resp::Value;

use super::{
    ClerkMachine, ConnectionId, Phase, WireRequest,
    servers::{RequestId, Server, Servers},
};
use crate::options::is_address;

/// A server in the reply to `PONTOON MEMBERS`.
#[derive(Debug)]
struct Member {
    id: i64,
    address: String,
}

/// Reads the list of members: id, role and client address of each member, and perhaps more. The
/// list is empty if the server doesn't know the command.
fn parse(reply: &Value) -> Vec<Member> {
    let Value::Array(rows) = reply else { return Vec::new() };
    let member = |row: &Value| {
        let Value::Array(row) = row else { return None };
        let [Value::Integer(id), _, Value::Bulk(address), ..] = &row[..] else { return None };
        // A founder's address is empty until the founder has announced it.
        let address = std::str::from_utf8(address).ok().filter(|address| is_address(address))?;
        Some(Member { id: *id, address: address.to_string() })
    };
    rows.iter().filter_map(member).collect()
}

impl ClerkMachine {
    /// Asks a server for the members, unless the Clerk may use only the servers in its options.
    /// The machine does that by itself on each new connection.
    pub fn ask_for_members(&mut self, connection: ConnectionId) {
        if self.phase == Phase::Serving
            && self.options.members_max > 0
            && let Some(server) = self.servers.server_of(connection)
        {
            self.transmit(server, connection, RequestId::Members, WireRequest::Members);
        }
    }

    /// Learns the members in the list if the list contains the address at which the Clerk has
    /// reached this server.
    ///
    /// Otherwise, the Clerk may be behind a proxy or a tunnel. Then the members' addresses may lead
    /// to another cluster, and the writes would go there.
    pub(super) fn on_members(&mut self, server: usize, reply: &Value) {
        let members = parse(reply);
        if members.iter().any(|member| self.servers.is_at(server, &member.address)) {
            self.servers.learn(&members, self.options.members_max);
        }
    }
}

impl Servers {
    fn is_at(&self, server: usize, address: &str) -> bool {
        let server = &self.servers[server];
        server.address == address || server.ip_address == address
    }

    /// Adds the members that aren't known yet, and forgets learned servers that have left.
    fn learn(&mut self, members: &[Member], members_max: usize) {
        let Some(newest) = members.iter().map(|member| member.id).max() else { return };
        // Ids only grow. So a list without the newest known member may be outdated, and a server
        // that's missing there may have joined since.
        if newest >= self.newest_member {
            self.newest_member = newest;
            for server in &mut self.servers[self.given..] {
                server.is_listed = members.iter().any(|member| member.address == server.address);
            }
        }
        for Member { address, .. } in members {
            if let Some(known) = self.servers.iter_mut().find(|server| server.address == *address) {
                known.is_listed = true;
            } else if let Some(vacant) = self.servers.iter_mut().find(|server| server.is_vacant()) {
                vacant.replace(address.clone());
            } else if self.servers.len() < self.given + members_max {
                self.servers.push(Server::new(address.clone()));
            }
        }
    }
}
