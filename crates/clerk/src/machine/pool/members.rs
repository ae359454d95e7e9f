//! Servers that the pool learns from the cluster, in addition to [`ClerkOptions::servers`]. Their
//! addresses may lead anywhere for this client, but each connection is verified.
//!
//! [`ClerkOptions::servers`]: crate::ClerkOptions::servers

use std::time::Duration;

use pontoon_resp::Reply;

use super::{
    Pool,
    server::{Listing, Server},
    shuffled,
};
use crate::{machine::WireRequest, options::is_address};

/// Interval at which a pool in use asks for the members.
const INTERVAL: Duration = Duration::from_secs(5);

/// The interval while a member's address is missing, as in a new cluster.
const INTERVAL_MIN: Duration = Duration::from_millis(200);

/// The pool's knowledge of the list of members.
#[derive(Debug, Default)]
pub(super) struct MemberList {
    /// The time of the next question. `None`: one is in flight.
    ask_at: Option<Duration>,
    /// The highest id in all lists so far.
    newest: i64,
    /// The length of the latest list with that id.
    len: Option<usize>,
}

impl MemberList {
    pub(super) fn ask_again(&mut self, now: Duration) {
        self.ask_at = Some(now);
    }
}

impl<T: Copy + PartialEq> Pool<T> {
    /// The number of the cluster's members. `None`: no server has listed them.
    pub fn members(&self) -> Option<usize> {
        self.members.len
    }

    pub(super) fn ask_for_members(&mut self) {
        if self.options.members_max == 0 || self.members.ask_at.is_none_or(|at| at > self.now) {
            return;
        }
        let Some((connection, _)) = self.usable().next() else { return };
        self.members.ask_at = None;
        self.transmit(connection, None, WireRequest::Members);
    }

    /// Adds the members that aren't known yet, and forgets learned servers that have left.
    pub(super) fn on_members(&mut self, reply: &Reply) {
        // After an error, the user may get the right later.
        self.members.ask_at = Some(self.now + INTERVAL);
        let members = parse(reply);
        let Some(newest) = members.iter().map(|(id, _)| *id).max() else { return };
        let names: Vec<String> = members.iter().filter_map(|(_, name)| name.clone()).collect();
        if names.len() < members.len() {
            self.members.ask_at = Some(self.now + INTERVAL_MIN);
        }
        // Ids only grow. So a list without the newest known member may be outdated, and a server
        // that's missing there may have joined since.
        let is_current = newest >= self.members.newest;
        if is_current {
            self.members.newest = newest;
            self.members.len = Some(members.len());
        }
        for server in self.servers.iter_mut().filter(|server| server.listing != Listing::Given) {
            if names.contains(&server.endpoint.name) {
                server.listing = Listing::Member;
            } else if is_current {
                server.listing = Listing::Former;
            }
        }
        self.servers.retain(|server| server.listing != Listing::Former || server.connection().is_some());
        for name in shuffled(names, self.seed) {
            let has_room = self.servers.len() < self.options.servers.len() + self.options.members_max;
            if has_room && self.servers.iter().all(|server| server.endpoint.name != name) {
                self.servers.push(Server::new(name, Listing::Member));
            }
        }
    }
}

/// Reads the id and the client address of each member in the reply to `PONTOON MEMBERS`. A
/// founder has no address until it has announced one.
fn parse(reply: &Reply) -> Vec<(i64, Option<String>)> {
    let Reply::Array(rows) = reply else { return Vec::new() };
    let member = |row: &Reply| {
        let Reply::Array(row) = row else { return None };
        let [Reply::Integer(id), _, Reply::Bytes(address), ..] = &row[..] else { return None };
        Some((*id, std::str::from_utf8(address).ok().filter(|address| is_address(address)).map(String::from)))
    };
    rows.iter().filter_map(member).collect()
}
