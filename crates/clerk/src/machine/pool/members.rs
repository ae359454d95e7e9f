//! Discovers members beyond those in [`ClerkOptions::servers`]. An advertised address may lead
//! somewhere else from this client's network, which is safe because every connection is verified.
//!
//! [`ClerkOptions::servers`]: crate::ClerkOptions::servers

use std::time::Duration;

use pontoon_resp::Reply;

use super::{
    Pool,
    server::{Listing, RequestKind, Server},
    shuffled,
};
use crate::{machine::WireRequest, options::is_address};

/// Interval at which a pool in use asks for the members.
pub(super) const INTERVAL: Duration = Duration::from_secs(5);

/// The interval while a member's address is missing, as in a new cluster.
const INTERVAL_MIN: Duration = Duration::from_millis(200);

/// The pool's knowledge of the list of members.
#[derive(Debug, Default)]
pub(super) struct MemberList {
    /// When to next request the member list, or `None` while a request is in flight.
    ask_at: Option<Duration>,
    /// The highest id in all lists so far.
    newest: i64,
    /// The length of the latest list with that id.
    len: Option<usize>,
}

/// A row of the reply to `PONTOON MEMBERS`.
struct Row {
    id: i64,
    is_for_split: bool,
    /// The address for clients. An initial member has none until it has announced one.
    name: Option<String>,
}

impl MemberList {
    pub(super) fn ask_again(&mut self, now: Duration) {
        self.ask_at = Some(now);
    }
}

impl<T: Copy + PartialEq> Pool<T> {
    /// Returns the number of members in the shard, or `None` if no server has listed them yet.
    pub fn members(&self) -> Option<usize> {
        self.members.len
    }

    pub(super) fn ask_for_members(&mut self) {
        if self.options.members_max == 0 || self.members.ask_at.is_none_or(|at| at > self.now) {
            return;
        }
        let Some((connection, _)) = self.usable().next() else { return };
        self.members.ask_at = None;
        self.transmit(connection, RequestKind::Members, WireRequest::Members);
    }

    /// Adds the members that aren't known yet, and forgets learned servers that have left.
    pub(super) fn on_members(&mut self, reply: &Reply) {
        // Ask again even after an error, because the user may be granted the permission later.
        self.members.ask_at = Some(self.now + INTERVAL);
        let (waiting, members): (Vec<Row>, Vec<Row>) = parse(reply).partition(|row| row.is_for_split);
        self.visits.due = Some(waiting.into_iter().filter_map(|row| row.name).collect());
        let Some(newest) = members.iter().map(|row| row.id).max() else { return };
        let names: Vec<String> = members.iter().filter_map(|row| row.name.clone()).collect();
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
        self.list(names, is_current);
    }

    /// Adds the servers with these names. If the list is current, other learned servers have left.
    pub(super) fn list(&mut self, names: Vec<String>, is_current: bool) {
        for server in self.servers.iter_mut().filter(|server| names.contains(&server.endpoint.name)) {
            server.is_foreign = false;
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

/// Decodes the member list, leaving out standbys.
fn parse(reply: &Reply) -> impl Iterator<Item = Row> {
    let rows = if let Reply::Array(rows) = reply { &rows[..] } else { &[] };
    rows.iter().filter_map(|row| {
        let Reply::Array(row) = row else { return None };
        let [Reply::Integer(id), role, Reply::Bytes(address), ..] = &row[..] else { return None };
        if matches!(role, Reply::Bytes(role) if role == "standby") {
            return None;
        }
        Some(Row {
            id: *id,
            is_for_split: matches!(role, Reply::Bytes(role) if role == "for-split"),
            name: std::str::from_utf8(address).ok().filter(|address| is_address(address)).map(String::from),
        })
    })
}
