//! Results that would be easy to get wrong without an error, because a limit or an expiry is near.

use bytes::Bytes;
use pontoon_kv::{Change, EventFlags, Reply};
use pontoon_proxy::Settings;
use pontoon_replica::{Answer, Request};

use super::next;
use crate::{
    check::{Violation, ensure},
    cluster::{Cluster, Server},
    command::{parse, words},
    time::{MS, SECOND},
    world::World,
};

pub(super) fn expiring_keys(world: &mut World, leader: Server) -> Result<(), Violation> {
    const PROPERTY: &str = "a read returns no key that had expired when it began";
    ask(world, leader, "FT.CREATE index SCHEMA tag TAG")?;
    for (round, server) in world.servers().cycle().take(30).enumerate() {
        eval(world, leader, "redis.call('HSET', 'key', 'tag', 'a') redis.call('PEXPIRE', 'key', 200)")?;
        world.run_for(202 * MS)?;
        let read = ["KEYS *", "FT.SEARCH index * NOCONTENT"][round % 2];
        let reply = ask(world, server, read)?;
        ensure!(count(&reply) == Some(0), PROPERTY, "{read}: {reply:?}");
    }
    Ok(())
}

pub(super) fn search(world: &mut World, leader: Server) -> Result<(), Violation> {
    let follower = next(world, leader);
    ask(world, leader, "FT.CREATE index SCORE 0.5 SCHEMA owner TAG words TEXT")?;
    let mut accepted = 0;
    for repeats in [1, 140_000, 2] {
        let write = format!("HSET {repeats} owner ann words {}", "x,".repeat(repeats));
        accepted += usize::from(ask(world, follower, &write)? == Reply::Integer(2));
        let found = ask(world, leader, "FT.SEARCH index @owner:{ann} NOCONTENT")?;
        ensure!(count(&found) == Some(accepted), "a query finds every accepted document", "{found:?}");
    }
    for (scorer, score) in [("BM25STD.NORM", 1.0), ("DOCSCORE", 0.5), ("DISMAX", 2.0)] {
        let reply = ask(world, follower, &format!("FT.SEARCH index x NOCONTENT WITHSCORES SCORER {scorer}"))?;
        let is_right = matches!(&reply, Reply::Table(table) if table.cells[1] == Reply::Double(score.into()));
        ensure!(is_right, "a scorer follows its definition", "{scorer}: {reply:?}");
    }
    Ok(())
}

pub(super) fn pending_entries(world: &mut World, leader: Server) -> Result<(), Violation> {
    ask(world, leader, "XGROUP CREATE jobs workers 0 MKSTREAM")?;
    for _ in 0..2 {
        eval(world, leader, "for i = 1, 700 do redis.call('XADD', 'jobs', '*', 'n', i) end")?;
        ask(world, leader, "XREADGROUP GROUP workers one STREAMS jobs >")?;
    }
    for server in world.servers() {
        let found = count(&ask(world, server, "XREADGROUP GROUP workers one STREAMS jobs 0")?);
        ensure!(found == Some(1_400), "a read of pending entries is complete", "{found:?} of 1,400");
    }
    Ok(())
}

pub(super) fn dropped_events(world: &mut World, leader: Server) -> Result<(), Violation> {
    const PROPERTY: &str = "exactly the subscribers that miss a notification are disconnected";
    // The refused commands use up the entry's notifications without displacing anything from the
    // backlog, so only the mark of the gap keeps the proxy from resuming a subscription.
    const WRITE: &str = "local key = string.rep('k', 65536) redis.call('SET', key, '') \
        for i = 1, 260 do redis.pcall('RENAME', key, '__expired__') end redis.call('DEL', key)";
    let flags = EventFlags::parse("Egx").expect("Redis has these flags").0.to_string();
    let settings =
        [("db0-bytes-max", "1073741824"), ("db0-record-expired", "1"), ("notify-keyspace-events", &flags)];
    let settings = settings.map(|(name, value)| (Bytes::from(name), Bytes::from(value.to_owned()))).into();
    let answer = world.request(leader, Request::Change(Change::Set { settings }))?;
    ensure!(answer == Answer::Done, "the script continues", "{answer:?}");

    let addresses = world.servers().map(|server| world.address_of(server)).collect();
    world.add_proxy(addresses, Some(Settings::REQUEST_TIMEOUT));
    world.run_for(2 * SECOND)?;
    let subscribers = [
        ("SUBSCRIBE __keyevent@0__:del", true),
        ("PSUBSCRIBE __key*:d?l", true),
        ("SUBSCRIBE __keyevent@0__:expired", false),
        ("PSUBSCRIBE __keyevent@1__:*", false),
        ("PSUBSCRIBE news*", false),
    ]
    .map(|(request, misses)| {
        let client = world.add_manual_client();
        world.send_request_of(client, request);
        (client, request, misses)
    });
    world.run_for(2 * SECOND)?;
    eval(world, leader, WRITE)?;
    world.run_for(3 * SECOND)?;
    for (client, request, misses) in subscribers {
        ensure!(world.take_reply_of(client).is_some(), "the script continues", "no reply to {request}");
        ensure!(world.is_disconnected(client) == misses, PROPERTY, "{request} misses one: {misses}");
    }
    Ok(())
}

fn ask(world: &mut World, server: Server, line: &str) -> Result<Reply, Violation> {
    execute(world, server, &words(line))
}

fn eval(world: &mut World, server: Server, script: &'static str) -> Result<(), Violation> {
    let reply = execute(world, server, &["EVAL", script, "0"].map(Bytes::from))?;
    ensure!(reply == Reply::Nil, "the script continues", "{reply:?}");
    Ok(())
}

fn execute(world: &mut World, server: Server, words: &[Bytes]) -> Result<Reply, Violation> {
    match world.request(server, Request::Plain(parse(words)))? {
        Answer::Reply(reply) => Ok(reply),
        answer => Err(Violation::new("the script continues", format!("{answer:?}"))),
    }
}

/// The number of keys, documents or stream entries in a reply.
fn count(reply: &Reply) -> Option<usize> {
    match reply {
        Reply::Array(elements) => Some(elements.len()),
        Reply::Table(table) => table.total.try_into().ok(),
        Reply::Streams(streams) => count(&streams.first()?.1),
        _ => None,
    }
}
