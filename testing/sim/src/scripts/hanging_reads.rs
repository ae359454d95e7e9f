//! The disk with a server's state hangs. Reads end at their deadline, and writes on the same server
//! continue.

use pontoon_kv::Reply;

use super::next;
use crate::{
    check::{Violation, ensure},
    cluster::{Cluster, Server, outcome},
    history::Outcome,
    time::SECOND,
    world::{Hangs, World},
};

pub(super) fn run(world: &mut World, leader: Server) -> Result<(), Violation> {
    let server = next(world, leader);
    let expect = |world: &mut World, command: &str, expected: Outcome| {
        let outcome = outcome(world, server, command)?;
        ensure!(outcome == expected, "an answer is as expected", "{outcome:?}, not {expected:?}");
        Ok(())
    };
    world.hang_disk(server, Hangs::READS);
    expect(world, "GET k", Outcome::NotExecuted)?;
    expect(world, "SET k v;", Outcome::Reply(Reply::Ok))?;
    // The first read ends now. Its client already has an answer, so the result of the read must be
    // dropped.
    world.release_disk(server);
    world.run_for(SECOND)?;
    expect(world, "GET k", Outcome::Reply(Reply::Bytes("v;".into())))
}
