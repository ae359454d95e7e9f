//! Random runs in which a shard is recovered while its old majority is off, and that majority then
//! comes back.
//!
//! A recovery starts from a survivor, from a backup, or from the data of an earlier recovery. No
//! record, proxy or Clerk may ever go back to an earlier generation, even while the successor is
//! down and the old servers are cut off from everyone who could stop them. Some runs also start a
//! drill, which must affect nobody.
//!
//! Clients increment and read one counter. Each copy of the shard starts it at another multiple of
//! [`COUNTER_STEP`], so a reply shows which copy it came from.

use pontoon_kv::{ClusterMode, Command, Generation, MemStore, Reply};
use pontoon_proxy::Settings;
use pontoon_resp::parse_integer;
use pontoon_swarm::Rng;

use crate::{
    check::{Violation, ensure},
    cluster::{ClientId, Cluster, Server},
    history::{Op, Outcome},
    scenario::Report,
    time::{MS, SECOND},
    trace::Trace,
    world::{Setup, SplitPlan, World},
};

const COUNTER_STEP: i64 = 1_000_000;

/// The number of the copy that a drill starts.
const DRILL: i64 = 99;

/// Time limit for anything that must happen without faults, in microseconds.
const WITHIN_US: u64 = 30 * SECOND;

/// Runs the recoveries that a seed draws.
pub fn run(seed: u64, trace: Trace) -> Report {
    let mut setup = Setup { steady_proxy_links: true, ..Setup::new(seed, 3) };
    setup.config.limits.cluster_mode = ClusterMode::Strict;
    let mut world = World::new(setup, trace);
    let violation = Run::start(&mut world, Rng::new(seed ^ 0x7ec0_7e70)).and_then(Run::play).err();
    Report::of(&world, violation)
}

struct Run<'a> {
    world: &'a mut World,
    rng: Rng,
    key: String,
    /// The groups of the other shards.
    others: Vec<usize>,
    /// The group of each copy of the recovered shard, oldest first.
    copies: Vec<usize>,
    /// The backups and survivors' data that a recovery may start from.
    sources: Vec<MemStore>,
    /// The generation in the record that each of `others` has of the shard.
    recorded: Vec<Generation>,
    users: Vec<User>,
}

/// A Clerk, or the proxy with its clients.
struct User {
    /// The latest copy that any of the clients has had a reply from.
    seen: i64,
    /// The number of replies from that copy.
    replies: u64,
    /// Each client, with the value of `seen` when it sent its unanswered request.
    clients: Vec<(Client, Option<i64>)>,
}

enum Client {
    Clerk(ClientId, Op),
    OfProxy(usize),
}

impl<'a> Run<'a> {
    fn start(world: &'a mut World, mut rng: Rng) -> Result<Run<'a>, Violation> {
        let shards = *rng.pick(&[2, 2, 3]);
        world.run_for(3 * SECOND)?;
        world.begin_splits(SplitPlan { shards, ..SplitPlan::QUIET });
        world.await_shards(shards)?;
        world.stop_clients();
        let servers = world.members()?;
        let original = rng.index(shards);
        let key = world.key_of(world.servers_of(original)[0], "counter").1;
        // The proxy also gets the addresses of some machines that don't exist yet.
        let future = (servers.len()..servers.len() + rng.index(4)).map(|machine| format!("m{machine}:7001"));
        let given = servers.iter().map(|server| world.address_of(*server)).chain(future).collect();
        world.add_proxy(given, Some(Settings::REQUEST_TIMEOUT));
        let of_proxy = (0..2).map(|_| (Client::OfProxy(world.add_manual_client()), None)).collect();
        let clerks = (0..2).map(|_| vec![(Client::Clerk(world.add_clerk_with(None, 3 * SECOND), 0), None)]);
        let users = clerks.chain([of_proxy]).map(|clients| User { seen: 0, replies: 0, clients }).collect();
        let others: Vec<usize> = (0..shards).filter(|group| *group != original).collect();
        let recorded = vec![Generation(0); others.len()];
        Ok(Run { world, rng, key, others, copies: vec![original], sources: Vec::new(), recorded, users })
    }

    fn play(mut self) -> Result<(), Violation> {
        self.await_users()?;
        for _ in 0..self.rng.within((1, 3)) {
            self.back_up();
            self.serve_up_to(2 * SECOND)?;
            if self.rng.chance(0.3) {
                self.drill()?;
            }
            self.recover()?;
            self.restore_power()?;
        }
        self.await_users()
    }

    fn current(&self) -> usize {
        *self.copies.last().expect("the original is a copy")
    }

    fn marker(&self, copy: i64) -> Command {
        Command::set(self.key.clone(), (copy * COUNTER_STEP).to_string())
    }

    /// Leaves out new members that are waiting for their snapshot, which the tools would refuse.
    fn servers_with_data(&self) -> Vec<Server> {
        let mut servers = self.world.servers_of(self.current());
        servers.retain(|server| self.world.has_data(*server));
        servers
    }

    fn back_up(&mut self) {
        self.sources.push(self.world.state(self.servers_with_data()[0]).clone());
    }

    /// Starts a copy on another machine, and introduces it to nobody.
    fn drill(&mut self) -> Result<(), Violation> {
        self.world.count("drills");
        let data = self.rng.pick(&self.sources).clone();
        self.world.recover(self.current(), data, self.marker(DRILL), None);
        self.serve_up_to(3 * SECOND)?;
        let servers = self.world.servers_of(self.current());
        let stopped = servers.into_iter().find(|server| self.world.is_superseded(*server));
        ensure!(stopped.is_none(), "a drill never stops its original", "it has stopped {stopped:?}");
        Ok(())
    }

    /// Cuts the power of the current servers, and replaces them.
    fn recover(&mut self) -> Result<(), Violation> {
        let servers = self.world.servers_of(self.current());
        servers.iter().for_each(|server| self.world.crash(*server));
        let candidates = self.servers_with_data();
        let survivor = *self.rng.pick(&candidates);
        self.sources.push(self.world.data_of_survivor(survivor));
        self.serve_up_to(2 * SECOND)?;
        let source =
            if self.rng.chance(0.5) { self.sources.len() - 1 } else { self.rng.index(self.sources.len()) };
        let replaced = self.rng.chance(0.6).then_some(survivor);
        let marker = self.marker(self.copies.len() as i64);
        let group = self.world.recover(self.current(), self.sources[source].clone(), marker, replaced);
        let records = self.world.records_of(self.others[0]);
        let shard = self.world.records_of(self.copies[0]).slots.shard();
        let recorded = records.shard(shard).map(|record| record.index);
        if recorded > self.world.status(self.world.servers_of(group)[0]).map(|status| status.last) {
            self.world.count("recoveries with a lower index");
        }
        self.copies.push(group);
        self.world.meet(group, *self.rng.pick(&self.others));
        self.serve_until("a recovered shard rejoins", |run| {
            !run.world.records_of(group).metadata.is_rejoining
        })?;
        if self.rng.chance(0.7) {
            (0..2).for_each(|_| self.world.add_voter(group));
            self.serve_until("a recovered shard grows", |run| run.world.servers_of(group).len() == 3)?;
        }
        self.serve_up_to(3 * SECOND)
    }

    /// Starts the old servers, at first perhaps where only the clients can reach them.
    fn restore_power(&mut self) -> Result<(), Violation> {
        let (current, earlier) = self.copies.split_last().expect("the original is a copy");
        let new = self.world.servers_of(*current);
        let old: Vec<Server> = earlier.iter().flat_map(|group| self.world.servers_of(*group)).collect();
        if self.rng.chance(0.7) {
            self.world.count("old servers that nobody can stop");
            self.world.partition(&old);
        }
        old.iter().for_each(|server| self.world.start(*server));
        self.serve_up_to(3 * SECOND)?;
        if self.rng.chance(0.7) {
            new.iter().for_each(|server| self.world.crash(*server));
            self.serve_up_to(8 * SECOND)?;
        }
        if self.rng.chance(0.5) {
            self.world.connect();
            self.serve_up_to(2 * SECOND)?;
        }
        new.iter().for_each(|server| self.world.start(*server));
        self.world.connect();
        // A member that never got its snapshot has nothing to serve.
        self.serve_until("old servers stop", |run| {
            old.iter().all(|old| run.world.is_superseded(*old) || !run.world.has_data(*old))
        })?;
        let stopped = new.into_iter().find(|server| self.world.is_superseded(*server));
        ensure!(stopped.is_none(), "a predecessor never stops its successor", "it has stopped {stopped:?}");
        Ok(())
    }

    /// Waits until all users get replies from the current copy.
    fn await_users(&mut self) -> Result<(), Violation> {
        let current = self.copies.len() as i64 - 1;
        self.users.iter_mut().for_each(|user| user.replies = 0);
        self.serve_until("clients find the current servers", |run| {
            run.users.iter().all(|user| user.seen == current && user.replies >= 3)
        })
    }

    fn serve_up_to(&mut self, longest_us: u64) -> Result<(), Violation> {
        let end = self.world.now() + self.rng.below(longest_us);
        self.serve_until("time passes", |run| run.world.now() >= end)
    }

    fn serve_until(&mut self, property: &'static str, holds: impl Fn(&Run) -> bool) -> Result<(), Violation> {
        let end = self.world.now() + WITHIN_US;
        while !holds(self) {
            let seen = self.users.iter().map(|user| user.seen);
            ensure!(self.world.now() < end, property, "the clients have seen {:?}", seen.collect::<Vec<_>>());
            self.world.run_for(self.rng.within((MS, 80 * MS)))?;
            self.check_records()?;
            for user in &mut self.users {
                user.step(self.world, &self.key, &mut self.rng)?;
            }
        }
        Ok(())
    }

    fn check_records(&mut self) -> Result<(), Violation> {
        let shard = self.world.records_of(self.copies[0]).slots.shard();
        for (group, before) in self.others.iter().zip(&mut self.recorded) {
            let now = self.world.records_of(*group).shard(shard).map(|record| record.generation);
            let now = now.unwrap_or_default();
            ensure!(now >= *before, "gossip never goes back", "group {group} has {now} after {before}");
            *before = now;
        }
        Ok(())
    }
}

impl User {
    /// Checks the replies that have arrived, and sends the next requests.
    fn step(&mut self, world: &mut World, key: &str, rng: &mut Rng) -> Result<(), Violation> {
        for (client, seen_before) in &mut self.clients {
            if let Some(before) = *seen_before {
                let Some(reply) = client.take_reply(world) else { continue };
                let counter = match reply {
                    Reply::Integer(counter) => Some(counter),
                    Reply::Bytes(text) => parse_integer(&text),
                    Reply::Nil => Some(0),
                    _ => None,
                };
                if let Some(copy) = counter.map(|counter| counter / COUNTER_STEP) {
                    ensure!(copy != DRILL, "no client uses a drill", "one has read {counter:?}");
                    ensure!(copy >= before, "clients never go back", "one uses copy {copy} after {before}");
                    self.replies = if copy > self.seen { 1 } else { self.replies + 1 };
                    self.seen = self.seen.max(copy);
                }
            }
            client.send(world, &format!("{} {key}", rng.pick(&["GET", "INCR"])));
            *seen_before = Some(self.seen);
        }
        Ok(())
    }
}

impl Client {
    fn send(&mut self, world: &mut World, request: &str) {
        match self {
            Client::Clerk(clerk, op) => *op = world.submit(*clerk, request),
            Client::OfProxy(client) => {
                if world.is_disconnected(*client) {
                    *client = world.add_manual_client();
                }
                world.send_request_of(*client, request);
            }
        }
    }

    /// Returns an error reply if the request has ended without a result.
    fn take_reply(&self, world: &mut World) -> Option<Reply> {
        let failure = Reply::Error("ERR no result".into());
        match *self {
            Client::Clerk(_, op) => match world.outcome(op)? {
                Outcome::Reply(reply) => Some(reply),
                _ => Some(failure),
            },
            Client::OfProxy(client) => {
                world.take_reply_of(client).or_else(|| world.is_disconnected(client).then_some(failure))
            }
        }
    }
}
