//! Expired sessions.

use pontoon_kv::{Refusal, Reply, Seq, SessionId};
use pontoon_replica::{Answer, NotExecuted, Request};

use super::next;
use crate::{
    check::{Violation, ensure},
    cluster::{Cluster, Server, outcome},
    command::{parse, words},
    time::{MS, SECOND},
    world::World,
};

pub(super) fn expired_stays_expired(world: &mut World, server: Server) -> Result<(), Violation> {
    let session = open(world, server)?;
    append(world, server, session, 1, Answer::Reply(Reply::Integer(2)))?;
    world.run_for(20 * SECOND)?;
    // The cluster clock advances only with log entries.
    outcome(world, server, "SET other x;")?;
    let expired = NotExecuted::Refused(Refusal::SessionUnknown);
    append(world, server, session, 1, Answer::NotExecuted(expired))
}

pub(super) fn expiry_is_the_same_everywhere(world: &mut World, leader: Server) -> Result<(), Violation> {
    let session = open(world, leader)?;
    let mut server = leader;
    for seq in 1..20 {
        server = next(world, server);
        append(world, server, session, seq, Answer::Reply(Reply::Integer(2 * seq as i64)))?;
        world.run_for(500 * MS)?;
    }
    Ok(())
}

fn open(world: &mut World, server: Server) -> Result<SessionId, Violation> {
    match world.request(server, Request::OpenSession { random: 0, owner: Default::default() })? {
        Answer::Opened(session) => Ok(session),
        other => Err(Violation::new("a session opens", format!("{other:?}"))),
    }
}

fn append(
    world: &mut World,
    server: Server,
    session: SessionId,
    seq: u64,
    expected: Answer,
) -> Result<(), Violation> {
    let command = parse(&words("APPEND k x;"));
    let answer =
        world.request(server, Request::once(Default::default(), session, Seq(seq), Seq(seq), command))?;
    ensure!(answer == expected, "an answer is as expected", "{answer:?}, not {expected:?}");
    Ok(())
}
