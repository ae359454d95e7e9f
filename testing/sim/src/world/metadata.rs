//! An administrator, who changes users and functions while shards split and fail.

use bytes::Bytes;
use pontoon_kv::{Change, Reply, acl::UserChange};
use pontoon_replica::{Answer, Request};

use super::{Event, World, label};
use crate::{
    check::{Violation, ensure},
    client::Attempt,
    cluster::{ClientId, Server},
    command::{parse, words},
    deadline::wait_while_progressing,
    time::SECOND,
};

pub(super) const ADMINISTRATOR: ClientId = ClientId::MAX - 20;

/// Attempt number of a change. A wait for the shards uses the required version instead.
const CHANGE: Attempt = Attempt::MAX;

/// Time limit for all shards to catch up after the faults, in microseconds.
const AGREE_WITHIN_US: u64 = 30 * SECOND;

impl World {
    /// Sometimes sends a change to a server. Servers outside the owning shard must refuse it.
    pub(super) fn change_metadata(&mut self) {
        let group = if self.rng.chance(0.8) { 0 } else { self.rng.below(self.groups.len() as u64) as usize };
        let servers = self.running(group);
        if servers.is_empty() || self.rng.chance(0.7) {
            return;
        }
        let (name, number) = (format!("shop{}", self.rng.below(3)), self.rng.below(1_000));
        let users = |change| Request::Change(Change::Users { author: None, change });
        let request = match self.rng.below(4) {
            0 => users(UserChange::Set { name: name.into(), rules: words(&format!("reset ~{number}")) }),
            1 => users(UserChange::Delete { names: vec![name.into()] }),
            2 => Request::Plain(parse(&words(&format!("FUNCTION DELETE {name}")))),
            _ => {
                let text = format!("#!lua name={name}\nredis.register_function('f{number}', function() end)");
                Request::Plain(parse(&[words("FUNCTION LOAD REPLACE"), vec![Bytes::from(text)]].concat()))
            }
        };
        let server = *self.rng.pick(&servers);
        self.on_request(server, ADMINISTRATOR, CHANGE, request, false);
    }

    pub(super) fn on_administrator_answer(&mut self, server: Server, attempt: Attempt, answer: &Answer) {
        match (attempt, answer) {
            (_, Answer::NotExecuted(_) | Answer::Unknown(_) | Answer::Reply(Reply::Error(_))) => {}
            (CHANGE, _) => {
                let attempt = self.nodes[server].running().members.metadata.version.0;
                let request = Request::AwaitShards { patience_ms: 1_000 };
                self.schedule(
                    0,
                    Event::Request { server, client: ADMINISTRATOR, attempt, request, late: false },
                );
            }
            (version, Answer::Reply(Reply::Array(missing))) if missing.is_empty() => {
                self.counts.add("changes that several shards have confirmed", (self.groups.len() > 1).into());
                let result = self.check_acknowledged(version);
                self.record(result);
            }
            _ => self.counts.add("changes that have missed a shard", 1),
        }
    }

    /// A child that isn't bootstrapped yet has the state of its new servers.
    fn check_acknowledged(&self, version: u64) -> Result<(), Violation> {
        for group in &self.groups {
            let processes = group.servers.values().filter_map(|server| self.nodes[*server].process.as_ref());
            let has = match group.members.is_empty() {
                true => processes.map(|process| process.members.metadata.version.0).max(),
                false => Some(group.members.metadata.version.0),
            };
            let is_there = has.is_none_or(|has| has >= version);
            ensure!(
                is_there,
                "all shards have an acknowledged change",
                "{}: {has:?} < {version}",
                group.slots
            );
        }
        Ok(())
    }

    /// Checks that all servers end with the owner's users, functions and settings.
    pub(super) fn check_metadata(&mut self, servers: &[Server]) -> Result<(), Violation> {
        let differing = |world: &World| {
            let state = |server: Server| {
                let machine = &world.nodes[server].running().machine;
                (&machine.members().metadata, machine.users(), machine.limits())
            };
            servers.iter().copied().find(|server| state(*server) != state(servers[0])).map(label)
        };
        let agree = wait_while_progressing(self, AGREE_WITHIN_US, |world| differing(world).is_none())?;
        ensure!(agree, "all shards get the same metadata", "{:?} differs", differing(self));
        Ok(())
    }
}
