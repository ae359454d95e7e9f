//! Addresses, and which servers accept one another.
//!
//! As in `server::peer::routes`, a server learns the addresses of other servers from its member
//! records, and when they connect to it. It refuses servers that were removed, or whose data
//! directory doesn't match the member record.

use std::{fmt, mem, sync::Arc};

use pontoon_kv::{
    Addresses, Change, DirectoryId, Levels, Member, MemberPurpose, Members,
    mutants::{Mutant, planted},
};
use pontoon_replica::Input;

use super::{World, label};
use crate::{cluster::Server, trace::trace};

pub(super) fn address(machine: usize) -> Addresses {
    Addresses { peer: format!("m{machine}:8001"), client: format!("m{machine}:7001") }
}

/// Shows member records in a trace.
struct Summary<'a>(&'a Members);

impl fmt::Display for Summary<'_> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.0.iter().try_for_each(|(node, member)| {
            let leaving = if member.leaving { " (leaving)" } else { "" };
            write!(f, "n{node} at {}{leaving}, ", member.addresses.peer)
        })
    }
}

impl World {
    pub(super) fn set_members(&mut self, server: Server, members: Arc<Members>) {
        let process = self.nodes[server].process();
        let known = mem::replace(&mut process.members, members.clone());
        if Arc::ptr_eq(&known, &members) {
            return;
        }
        for (node, member) in members.iter() {
            // An unchanged record may be older than the address that the member itself has
            // announced.
            let is_new = known.get(node).is_none_or(|known| known.addresses != member.addresses);
            if is_new && member.addresses != Addresses::default() {
                process.routes.insert(node, member.addresses.clone());
            }
        }
        let index = process.machine.applied().index;
        trace!(self, "n{} knows the members {}", label(server), Summary(&members));
        if let Some(own) = members.get(self.node_id(server)) {
            self.listeners.insert(
                self.address_of(server),
                server,
                (own.purpose == MemberPurpose::Voter).then_some(members.slots),
            );
        }
        self.note_standing(server);
        let result = self.on_members(self.nodes[server].disk.group, index, &members);
        self.record(result);
        self.input(server, Input::Members(members));
    }

    /// Whether `from` knows the current address of `to`, and accepts it as a member.
    pub(super) fn has_route(&self, from: Server, to: Server) -> bool {
        let process = self.nodes[from].process.as_ref();
        let route = process.and_then(|process| process.routes.get(&self.node_id(to)));
        route == Some(&self.nodes[to].addresses) && self.admits(from, to)
    }

    /// Whether a running server accepts the messages of another server.
    pub(super) fn admits(&self, server: Server, peer: Server) -> bool {
        if planted(Mutant::RemovedMemberHeard) {
            return true;
        }
        let members = &self.nodes[server].running().members;
        let has_directory =
            |directory: DirectoryId| directory == DirectoryId(0) || directory == self.nodes[peer].directory;
        !members.has_removed(self.node_id(peer))
            && members.get(self.node_id(peer)).is_none_or(|member| has_directory(member.directory))
    }

    /// Whether a server can open a connection to another server now.
    pub(super) fn can_connect(&self, from: Server, to: Server) -> bool {
        self.network.is_up(from, to)
            && self.network.is_up(to, from)
            && self.is_running(to)
            && self.hears(to, self.shard_of(from))
            && self.has_route(from, to)
            && self.admits(to, from)
    }

    /// Connects a server to the others. The others learn its address, and propose to update its
    /// member record.
    pub(super) fn connect_to_others(&mut self, server: Server) {
        if self.status(server).is_some_and(|status| status.leader.is_none()) {
            self.ask_contacts(server);
        }
        let (node, directory) = (self.node_id(server), self.nodes[server].directory);
        let address = self.nodes[server].addresses.clone();
        for other in self.routed_peers(server) {
            let is_up = self.network.is_up(server, other) && self.network.is_up(other, server);
            if is_up
                && self.is_running(other)
                && self.hears(other, self.shard_of(server))
                && self.nodes[other].running().members.has_removed(node)
            {
                self.input(server, Input::Removed);
            }
            // The initial members know each other's addresses before they have any records.
            let is_new = self.nodes[other].process.as_ref().is_some_and(|process| {
                process.routes.get(&node) != Some(&address)
                    || process.members.get(node) == Some(&Member::default())
            });
            if is_new && self.can_connect(server, other) {
                let process = self.nodes[other].process();
                process.routes.insert(node, address.clone());
                if process.members.get(node).is_some_and(|member| member.addresses != address) {
                    let addresses = address.clone();
                    let change = Change::Announce { node, directory, addresses, levels: Levels::KNOWN };
                    self.input(other, Input::Propose(change));
                }
            }
        }
    }

    /// The other servers for which a server has an address.
    fn routed_peers(&self, server: Server) -> Vec<Server> {
        let routes = self.nodes[server].running().routes.keys();
        let peers =
            routes.filter_map(|node| self.groups[self.nodes[server].disk.group].servers.get(node).copied());
        peers.filter(|peer| *peer != server).collect()
    }

    /// Gives a server without a leader the addresses of all current members, as if its operator had
    /// named them.
    fn ask_contacts(&mut self, server: Server) {
        for contact in self.groups[self.nodes[server].disk.group].recorded().collect::<Vec<_>>() {
            let is_up = self.network.is_up(server, contact) && self.network.is_up(contact, server);
            if contact != server && is_up && self.is_running(contact) && self.admits(contact, server) {
                let (node, address) = (self.node_id(contact), self.nodes[contact].addresses.clone());
                self.nodes[server].process().routes.insert(node, address);
            }
        }
    }
}
