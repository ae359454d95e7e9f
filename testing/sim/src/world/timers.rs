//! Timers: short-lived keys in a small database that records its expired keys.
//!
//! The timers share a few names, so writes often find an expired key before the reaper does. Some
//! of those writes are undone, because they fail or the unread stream has filled the database.
//! Some timers are overdue from the start, and some writes try to replace the stream.

use bytes::Bytes;
use pontoon_kv::{Change, Database, EXPIRY_STREAM, Reply};
use pontoon_replica::Request;
use pontoon_swarm::Rng;

use super::{Event, World};
use crate::{
    check::{Violation, check_recorded_once, ensure},
    cluster::{ClientId, Cluster, Server},
    command::{parse_in, script, words},
    time::{MS, SECOND},
};

pub(super) const TIMER_CLIENT: ClientId = ClientId::MAX - 33;

/// The number of the timers' database, which no other client uses.
pub(crate) const TIMERS: u8 = 12;

/// Time limit for enabling the setting in a cluster without faults, in microseconds.
const ENABLED_WITHIN_US: u64 = 60 * SECOND;

/// Starts a timer unless it's running, and lists its unique value in the same atomic step.
const START: &str = "if redis.call('SET', KEYS[1], ARGV[1], 'NX', ARGV[2], ARGV[3]) then \
    redis.call('RPUSH', 'started', ARGV[1]) end";

#[derive(Debug)]
pub(super) struct Timers {
    rng: Rng,
    requests: u64,
}

impl Timers {
    pub(super) fn new(seed: u64) -> Timers {
        Timers { rng: Rng::new(seed ^ 0x71e3_7000), requests: 0 }
    }
}

impl World {
    /// Enables `dbN-record-expired` in a cluster without faults, and starts the timers' client.
    pub(crate) fn begin_timers(&mut self) -> Result<(), Violation> {
        let end = self.now + ENABLED_WITHIN_US;
        while !self.groups[0].members.limits.records_expired(database()) {
            ensure!(self.now < end, "a setting changes without faults", "db{TIMERS} records nothing");
            let settings = vec![(format!("db{TIMERS}-record-expired").into(), "1".into())];
            self.send_as_timer_client(Request::Change(Change::Set { settings }));
            self.run_for(100 * MS)?;
        }
        self.step_timers();
        Ok(())
    }

    /// Sends one request. This repeats until the clients stop.
    pub(super) fn step_timers(&mut self) {
        if self.applications.are_stopped {
            return;
        }
        let rules = || self.groups.iter().map(|group| group.members.limits.level.rules());
        let records_overdue_keys = rules().all(|rules| rules.records_overdue_keys);
        let reserves_stream = rules().all(|rules| rules.reserves_expiry_stream);
        let Timers { rng, requests } = &mut self.timers;
        *requests += 1;
        let key = format!("timer-{}", rng.below(3));
        let request = if rng.chance(0.3) {
            // This fails whether or not the timer exists.
            words(&format!("LSET {key} 0 x"))
        } else if reserves_stream && rng.chance(0.1) {
            words(&match *rng.pick(&["SET", "SADD", "RENAME", "COPY"]) {
                "RENAME" => format!("RENAME {key} {EXPIRY_STREAM}"),
                "COPY" => format!("COPY {key} {EXPIRY_STREAM} REPLACE"),
                name => format!("{name} {EXPIRY_STREAM} x"),
            })
        } else {
            let unit = if records_overdue_keys && rng.chance(0.2) { "PXAT" } else { "PX" };
            let arguments = [requests.to_string(), unit.to_owned(), rng.within((1, 150)).to_string()];
            let arguments = arguments.map(Bytes::from);
            script(START, false, &key.into(), arguments)
        };
        let pause = rng.within((5 * MS, 100 * MS));
        self.send_as_timer_client(Request::Plain(parse_in(database(), &request)));
        self.schedule(pause, Event::Timers);
    }

    /// Sends a request to the shard that has the timers.
    fn send_as_timer_client(&mut self, request: Request) {
        let slot = self.pins().slot_of(TIMERS, b"");
        let owner = self.groups.iter().position(|group| group.slots.contains(slot));
        let servers = self.running(owner.expect("each slot has an owner"));
        if !servers.is_empty() {
            let server = *self.timers.rng.pick(&servers);
            self.on_request(server, TIMER_CLIENT, self.timers.requests, request, true);
        }
    }

    /// Checks the stream on each server of the timers' shard.
    pub(crate) fn check_timers(&mut self, servers: &[Server]) -> Result<(), Violation> {
        let slot = self.pins().slot_of(TIMERS, b"");
        for &server in servers {
            if self.timers.requests == 0 || !self.group_of(server).slots.contains(slot) {
                continue;
            }
            let context = self.nodes[server].running().machine.read_context();
            let read = |line: &str| {
                let reply =
                    pontoon_kv::read(self.state(server), &parse_in(database(), &words(line)), &context);
                reply.expect("a store in memory is readable").expect("the shard has the database")
            };
            let started: Vec<_> = elements(&read("LRANGE started 0 -1")).iter().map(last_string).collect();
            let entries = read(&format!("XRANGE {EXPIRY_STREAM} - +"));
            ensure!(!matches!(entries, Reply::Error(_)), "the expiry stream keeps its type", "{entries:?}");
            let recorded: Vec<_> = elements(&entries).iter().map(last_string).collect();
            // `DBSIZE` includes the expired keys that haven't been removed yet.
            let Reply::Integer(keys) = read("DBSIZE") else { panic!("DBSIZE returns an integer") };
            let stored = keys as usize - usize::from(!started.is_empty()) - usize::from(!recorded.is_empty());
            check_recorded_once(&started, &recorded, stored)?;
            self.counts.add("recorded timers", recorded.len() as u64);
            if self.shards() > 1 {
                self.counts.add("recorded timers in sharded clusters", recorded.len() as u64);
            }
        }
        Ok(())
    }
}

fn database() -> Database {
    Database::new(TIMERS).expect("there are 16")
}

fn elements(reply: &Reply) -> &[Reply] {
    let Reply::Array(elements) = reply else { panic!("{reply:?} is no array") };
    elements
}

/// The last string in a reply, which for a stream entry is its value.
fn last_string(reply: &Reply) -> Bytes {
    match reply {
        Reply::Bytes(string) => string.clone(),
        _ => last_string(elements(reply).last().expect("an entry has fields")),
    }
}
