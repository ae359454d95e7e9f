//! Routes each call to its [`Shard`] using the shard map.

use std::{collections::BTreeMap, mem, time::Duration};

use pontoon_resp::cluster::{ShardId, ShardMap, Shards, SlotRange};

use super::{
    CallId, Input, Output, Pool,
    calls::Job,
    shard::{Phase, RequestId, Shard},
};
use crate::{ClerkError, ClerkOptions};

/// The Clerk's state machine. See the [module documentation](super) for an overview.
///
/// After each [`step`](ClerkMachine::step), perform the [`outputs`](ClerkMachine::outputs), and
/// step again at [`wake_at`](ClerkMachine::wake_at) unless another event comes first.
#[derive(Debug)]
pub struct ClerkMachine {
    seed: u64,
    /// The slot ranges of `shards`. Server addresses are kept in the pools.
    map: ShardMap,
    shards: BTreeMap<ShardId, Shard>,
    /// Unlike a shard, the machine has calls while it's closing. They may go to any shard.
    phase: Phase,
    outputs: Vec<Output>,
}

impl ClerkMachine {
    /// Creates an unconnected machine. The seed determines the first server and the backoff jitter.
    ///
    /// # Panics
    ///
    /// Panics if `servers` is empty or `inflight_max` is 0.
    pub fn new(options: ClerkOptions, seed: u64) -> ClerkMachine {
        assert!(!options.servers.is_empty(), "a clerk has at least one server");
        assert!(options.inflight_max > 0, "a clerk has room for at least one call");
        let first = Shard::new(options.clone(), Pool::new(options, seed), SlotRange::ALL, seed);
        ClerkMachine {
            seed,
            map: ShardMap::default(),
            shards: BTreeMap::from([(ShardId::default(), first)]),
            phase: Phase::Serving,
            outputs: Vec::new(),
        }
    }

    /// Processes an event. `now` is measured from an arbitrary fixed epoch.
    pub fn step(&mut self, now: Duration, input: Input) {
        match input {
            Input::Submit { call, .. } if self.phase != Phase::Serving => {
                self.refuse(call, "the clerk is closed")
            }
            Input::Submit { call, request, shard, deadline } => {
                if shard.is_some_and(|shard| !self.shards.contains_key(&shard)) {
                    self.add_shards(shard.into_iter());
                    self.step_all(now, || Input::Tick);
                }
                self.submit(call, Job { request, deadline, slot: shard.map(|shard| shard.0) }, now);
            }
            Input::Abandoned(call) => {
                if let Some(shard) = self.find(|shard| shard.calls.contains_key(&call)) {
                    self.step_shard(shard, now, input);
                }
            }
            Input::Close if self.phase == Phase::Serving => self.phase = Phase::Closing,
            Input::Close => {}
            input if let Some(connection) = input.connection() => {
                self.step_shard(connection.shard(), now, input)
            }
            _ => self.step_all(now, || Input::Tick),
        }
        if self.shards.len() > 1 && self.shards.values_mut().any(Shard::take_suspicion) {
            self.ask_all_for_map(now);
        }
        if self.phase == Phase::Closing && self.find(|shard| !shard.calls.is_empty()).is_none() {
            self.step_all(now, || Input::Close);
            if self.find(|shard| shard.phase != Phase::Closed).is_none() {
                self.phase = Phase::Closed;
                self.outputs.push(Output::Closed);
            }
        }
    }

    /// Takes the actions produced since the last call.
    pub fn outputs(&mut self) -> Vec<Output> {
        mem::take(&mut self.outputs)
    }

    /// Returns the time of the next [`Input::Tick`], unless another event comes first. Every step
    /// may change this time.
    pub fn wake_at(&self) -> Option<Duration> {
        self.shards.values().filter_map(Shard::wake_at).min()
    }

    fn find(&self, is_meant: impl Fn(&Shard) -> bool) -> Option<ShardId> {
        self.shards.iter().find(|(_, shard)| is_meant(shard)).map(|(id, _)| *id)
    }

    fn owner(&self, job: &Job) -> ShardId {
        self.map.owner(job.slot(self.map.pins().get(0)))
    }

    fn submit(&mut self, call: CallId, job: Job, now: Duration) {
        let owner = if self.shards.len() == 1 { ShardId::default() } else { self.owner(&job) };
        self.shards.get_mut(&owner).expect("the map has only these shards").submit(call, job);
        self.step_shard(owner, now, Input::Tick);
    }

    fn refuse(&mut self, call: CallId, reason: &str) {
        let outcome = Err(ClerkError::NotExecuted { reason: reason.to_string() });
        self.outputs.push(Output::Finish { call, outcome });
    }

    fn step_all(&mut self, now: Duration, input: impl Fn() -> Input) {
        for shard in self.map.shards().collect::<Vec<_>>() {
            self.step_shard(shard, now, input());
        }
    }

    fn step_shard(&mut self, id: ShardId, now: Duration, input: Input) {
        let has_witness = self.shards.iter().any(|(other, shard)| *other != id && shard.is_serving());
        let Some(shard) = self.shards.get_mut(&id) else { return };
        shard.pool.set_witness(has_witness);
        shard.step(now, input);
        match self.outputs.is_empty() {
            true => self.outputs = shard.pool.outputs(),
            false => self.outputs.extend(shard.pool.outputs()),
        }
        let maps = mem::take(&mut shard.maps);
        let leaving = mem::take(&mut shard.leaving);
        for map in maps {
            self.learn(&map, now);
        }
        for (call, job) in leaving {
            // Only a script can return to a shard, where an old reply would be taken for a new one.
            let pool = &self.shards[&self.owner(&job)].pool;
            match pool.awaits(None, RequestId::Call(call)) || pool.awaits(None, RequestId::Proof(call)) {
                true => self.refuse(call, "the request's slot keeps changing: declare the script's keys"),
                false => self.submit(call, job, now),
            }
        }
    }

    /// Makes even idle pools connect and request the shard map. If all known servers of a shard
    /// have left it, only the other shards can supply the new addresses.
    fn ask_all_for_map(&mut self, now: Duration) {
        self.step_all(now, || Input::Tick);
        for shard in self.shards.values_mut() {
            shard.pool.maintain();
            self.outputs.extend(shard.pool.outputs());
        }
    }

    fn learn(&mut self, shards: &Shards, now: Duration) {
        // A lagging server may still have pins from before the first split.
        if shards.map.shards().len() > 1 {
            self.map.set_pins(shards.map.pins());
        }
        self.add_shards(shards.map.shards());
        for shard in self.shards.values_mut() {
            shard.pool.learn(shards);
        }
        self.step_all(now, || Input::Tick);
    }

    /// Extends the map. The calls that must change shards do so at their shards' next steps.
    fn add_shards(&mut self, ids: impl Iterator<Item = ShardId>) {
        for id in ids {
            if !self.shards.contains_key(&id) {
                let first = &self.shards[&ShardId::default()];
                let shard =
                    Shard::new(first.options.clone(), first.pool.for_shard(id), SlotRange::ALL, self.seed);
                self.shards.insert(id, shard);
                self.map.insert(id, Vec::new());
            }
        }
        let pin = self.map.pins().get(0);
        for (id, shard) in &mut self.shards {
            if shard.slots != self.map.slots(*id) || shard.pin != pin {
                shard.set_slots(self.map.slots(*id), pin);
            }
        }
    }
}
