//! Requests take effect in their order of arrival, although nobody waits for the earlier reply.

use std::collections::BTreeMap;

use pontoon_kv::Reply;
use pontoon_proxy::Settings;
use pontoon_replica::{Answer, Sender};

use super::next;
use crate::{
    check::{Violation, ensure},
    cluster::{Cluster, Server, wait_until},
    time::{MS, SECOND},
    world::World,
};

/// The duration of a sync in [`reads`], which is longer than any delay of a thread.
pub(super) const SYNC_US: u64 = 50 * MS;

/// The time that a proxy may need to leave a leader whose successor is serving.
const FAILOVER_US_MAX: u64 = 200 * MS;

/// On every pair of servers, a read follows a write that the leader has, but hasn't committed.
pub(super) fn reads(world: &mut World, leader: Server) -> Result<(), Violation> {
    const PROPERTY: &str = "a read sees the writes that arrived before it";
    for writer in world.servers() {
        for reader in world.servers() {
            world.run_for(4 * SYNC_US)?;
            let key = format!("key-{writer}-{reader}");
            let write = send(world, writer, 1, &format!("INCR {key}"));
            let last = |world: &mut World| world.status(leader).map(|status| status.last);
            let before = last(world);
            wait_until(world, SECOND, |world| last(world) > before)?;
            let read = send(world, reader, 2, &format!("EXISTS {key}"));
            let later = send(world, reader, 2, "EXISTS other");
            answer(world, later)?;
            world.run_for(SYNC_US / 2)?;
            let found = world.take_answer(read);
            ensure!(found.is_some(), "a connection's reads are executed in order", "n{reader} is late");
            let is_seen = found == Some(Answer::Reply(Reply::Integer(1)));
            ensure!(is_seen, PROPERTY, "server {reader} misses a write of server {writer}");
            answer(world, write)?;
        }
    }
    Ok(())
}

/// A proxy's leader is cut off. A client subscribes, and then others publish through a follower.
pub(super) fn delayed_subscription(world: &mut World, leader: Server) -> Result<(), Violation> {
    let (client, follower) = (client_in_zone_of(world, leader, 5 * MS)?, next(world, leader));
    world.send_request_of(client, "SUBSCRIBE known");
    world.run_for(200 * MS)?;
    let old = send(world, follower, 1, "PUBLISH new old");
    answer(world, old)?;

    world.partition(&[leader]);
    world.run_for(50 * MS)?;
    world.send_request_of(client, "SUBSCRIBE known new");
    let published =
        ["new 1", "known 1", "new 2"].map(|text| send(world, follower, 1, &format!("PUBLISH {text}")));
    for number in published {
        answer(world, number)?;
    }
    let has_left = wait_until(world, FAILOVER_US_MAX, |world| world.route_of_proxy() != Some(leader))?;
    ensure!(has_left, "a proxy leaves a replaced leader at once", "it's still there");
    world.run_for(SECOND)?;
    let last = send(world, follower, 1, "PUBLISH new 3");
    answer(world, last)?;
    world.run_for(200 * MS)?;

    let mut messages = messages_of(world, client);
    messages.sort_by_key(|message| message.starts_with("new"));
    let is_complete = messages == ["known 1", "new 1", "new 2", "new 3"];
    ensure!(is_complete, "a subscriber gets each message since its request once", "it gets {messages:?}");
    world.connect();
    Ok(())
}

/// Throughout a failover, a client keeps subscribing, and each channel gets a message a little
/// later than the subscription would need to reach the new leader through a follower.
pub(super) fn subscription_races(world: &mut World, leader: Server) -> Result<(), Violation> {
    const ZONE_US: u64 = 20 * MS;
    let client = client_in_zone_of(world, leader, ZONE_US)?;
    let survivors: Vec<Server> = world.servers().filter(|server| *server != leader).collect();
    world.partition(&[leader]);
    let mut published = BTreeMap::new();
    for channel in 0..40 {
        world.send_request_of(client, &format!("SUBSCRIBE {channel}"));
        world.run_for(5 * ZONE_US / 2)?;
        for server in &survivors {
            let message = format!("{channel} {server}");
            published.insert(message.clone(), send(world, *server, 1, &format!("PUBLISH {message}")));
        }
    }
    for number in published.values() {
        answer(world, *number)?;
    }
    world.run_for(2 * SECOND)?;
    for message in messages_of(world, client) {
        ensure!(published.remove(&message).is_some(), "a subscriber gets no message twice", "{message}");
    }
    ensure!(published.is_empty(), "a subscriber gets each message since its request", "not {published:?}");
    world.connect();
    Ok(())
}

/// Gives each server its own zone, and returns a client of a proxy next to the leader.
fn client_in_zone_of(world: &mut World, leader: Server, zone_us: u64) -> Result<usize, Violation> {
    let addresses = world.servers().map(|server| world.address_of(server)).collect();
    world.add_proxy(addresses, Some(Settings::REQUEST_TIMEOUT));
    world.spread_over_zones(leader, zone_us);
    world.run_for(2 * SECOND)?;
    ensure!(world.route_of_proxy() == Some(leader), "the script continues", "the proxy uses a follower");
    Ok(world.add_manual_client())
}

/// Takes a subscriber's messages, each as its channel and text.
fn messages_of(world: &mut World, client: usize) -> Vec<String> {
    let mut messages = Vec::new();
    while let Some(reply) = world.take_reply_of(client) {
        if let Reply::Array(parts) = reply
            && let [_, Reply::Bytes(channel), Reply::Bytes(text)] = &parts[..]
        {
            messages.push(format!("{} {}", channel.escape_ascii(), text.escape_ascii()));
        }
    }
    messages
}

fn send(world: &mut World, server: Server, connection: u32, command: &str) -> u64 {
    world.send_as(server, Sender { connection, ..Sender::default() }, command)
}

/// Waits for a request's reply.
fn answer(world: &mut World, number: u64) -> Result<(), Violation> {
    let mut found = None;
    wait_until(world, 10 * SECOND, |world| {
        found = world.take_answer(number);
        found.is_some()
    })?;
    ensure!(matches!(found, Some(Answer::Reply(_))), "the script continues", "{found:?}");
    Ok(())
}
