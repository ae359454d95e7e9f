//! Figure 8 of the Raft paper. A leader replicates an entry to only one follower. Then the other
//! three servers elect a rival, which appends its own entry at the same index. One of the first two
//! servers becomes the leader again, and replicates the old entry to a majority. That doesn't
//! commit the entry: the rival can still win an election, and replace it.

use bytes::Bytes;
use pontoon_replica::Role;

use super::{next, until};
use crate::{
    check::Violation,
    cluster::{Cluster, Server, put},
    linearizability::Action,
    time::{MS, SECOND},
    world::World,
};

pub(super) fn run(world: &mut World, first: Server) -> Result<(), Violation> {
    // The leader and one follower have an entry that the other three lack.
    let client = world.add_plain_client(None, &[first]);
    put(world, client, "k", "first;")?;
    world.run_for(SECOND)?;
    let pair = [first, next(world, first)];
    let trio: Vec<Server> = world.servers().filter(|server| !pair.contains(server)).collect();
    world.partition(&pair);
    let old = world.last_entry(first).0 + 1;
    world.call(client, &Bytes::from_static(b"k"), Action::Append(Bytes::from_static(b"old;")));
    until(world, SECOND, |world| pair.iter().all(|server| world.last_entry(*server).0 >= old))?;

    let rival = elect_unheard(world, &trio)?;

    // One of the pair leads all servers but the rival. Its old entry reaches a third disk, but its
    // new entry doesn't.
    set_links(world, |from, to| from != rival && to != rival, true);
    let rest: Vec<Server> = trio.into_iter().filter(|server| *server != rival).collect();
    until(world, 10 * SECOND, |world| rest.iter().any(|server| world.last_entry(*server).0 >= old))?;
    set_links(world, |from, to| pair.contains(&from) && rest.contains(&to), false);
    world.run_for(10 * MS)?;

    // The rival gets the votes of servers whose last entry is older than its own.
    world.partition(&pair);
    until(world, 10 * SECOND, |world| leads(world, rival))
}

/// Waits until one of the three servers is elected, and cuts it off before another server gets its
/// first entry.
fn elect_unheard(world: &mut World, trio: &[Server]) -> Result<Server, Violation> {
    let term = trio.iter().map(|server| world.vote(*server).0).max().expect("there are three");
    let mut candidate = None;
    until(world, 5 * SECOND, |world| {
        let votes = trio.iter().map(|server| (*server, world.vote(*server)));
        let mut for_others = votes.filter(|(voter, (in_term, to))| *in_term > term && *to != Some(*voter));
        candidate = for_others.find_map(|(_, (_, to))| to);
        candidate.is_some()
    })?;
    let rival = candidate.expect("it was just found");
    set_links(world, |from, _| from == rival, false);
    until(world, SECOND, |world| leads(world, rival))?;
    world.run_for(20 * MS)?;
    set_links(world, |from, to| from == rival || to == rival, false);
    Ok(rival)
}

fn leads(world: &World, server: Server) -> bool {
    world.status(server).is_some_and(|status| status.role == Role::Leader)
}

fn set_links(world: &mut World, selects: impl Fn(Server, Server) -> bool, up: bool) {
    for from in world.servers() {
        for to in world.servers().filter(|to| *to != from && selects(from, *to)) {
            world.set_link(from, to, up);
        }
    }
}
