//! The router, which tracks the shards and chooses their servers on behalf of all relays.
//!
//! Each [`Shard`] has its own connections, routes and sessions. The router detects a split when a
//! shard reports a smaller slot range in a heartbeat, reply or redirect, and then polls the shard
//! map until the new shard appears. In the meantime, those slots have no owner and their requests
//! wait.

mod client_ids;
mod recovery;
mod report;
mod shard;

use std::{collections::BTreeMap, iter, mem, path::PathBuf, time::Duration};

use pontoon_clerk::{
    ClerkOptions,
    machine::{Endpoint, Input, Output},
};
use pontoon_connection::protocol::CredentialStatus;
use pontoon_kv::{Seq, SessionId};
use pontoon_resp::cluster::{Pins, ShardId, Shards, Slot};
use tracing::{info, warn};

pub use self::report::Counts;
pub(crate) use self::shard::{ReplyCount, Route, RouteId, Shard};
pub(crate) use self::{
    client_ids::{ClientIds, LinkLocation},
    report::register_metric,
};
use self::{
    recovery::Recovery,
    shard::{Availability, Shared},
};
use crate::{
    journal::Journal,
    logins::Logins,
    scripts::Scripts,
    sessions::{Claim, RelayId},
    timing::{GRACE, HEARTBEAT_INTERVAL, STALL_TIMEOUT, TICK},
};

/// The state machine shared by all of a proxy's relays.
///
/// After each [`step`](Router::step), perform the [`outputs`](Router::outputs) and advance the
/// [woken](Router::take_woken) relays. Step again at [`wake_at`](Router::wake_at). Advancing a
/// relay can change that time and wake other relays.
#[derive(Debug)]
pub struct Router {
    /// The name under which the servers list the proxy.
    name: String,
    /// Proves to a server that a connection belongs to this proxy, and so may use its sessions.
    pub(crate) secret: String,
    pub(crate) journal: Journal,
    /// The file from which the proxy has learned of an earlier process's recovered shards, if any.
    pub(crate) generations_file: Option<PathBuf>,
    recovery: Recovery,
    /// Whether the proxy needs a password. If it doesn't, neither do its clients.
    pub(crate) has_password: bool,
    pub(crate) logins: Logins,
    /// Shard 0, stored separately to avoid a lookup, since most clusters have no other shard.
    lowest: Shard,
    others: BTreeMap<ShardId, Shard>,
    /// The error from the latest shard map request, if it failed.
    map_error: Option<String>,
    /// The earliest time for the next shard map request.
    asks_at: Duration,
    /// When every slot last had a known owner. `unowned` is the availability of slots without one.
    complete_at: Duration,
    unowned: Availability,
    /// The time at which the router found its newest shard. An earlier request may be in the lane
    /// of a shard that has lost its slot.
    pub(crate) grown_at: Duration,
    /// The pinned databases, once the map has several shards.
    pub(crate) pins: Pins,
    /// The scripts of each `SCRIPT LOAD` that has missed a shard.
    pub(crate) scripts: Scripts,
    /// Requeues whose keys have moved to a new shard, which has inherited their sessions.
    moved_requeues: Vec<(Slot, SessionId, Seq)>,
    last_link: u64,
    pub(crate) client_ids: ClientIds,
    /// How long a request waits for an available server, or `None` to wait indefinitely.
    pub(crate) request_timeout: Option<Duration>,
    /// The time without progress after which a request is retried on another server.
    pub(crate) stall_timeout: Duration,
    /// A request that has waited for less than this is neither slow nor near its deadline.
    pub(crate) slow_after: Duration,
    pub(crate) splits_commands: bool,
    pub(crate) counts: Counts,
    tick_at: Duration,
    /// Until this time, a relay has been at work too recently for the router to skip ticks.
    busy_until: Duration,
    /// The router skips the ticks before this time, because it only has heartbeats to send.
    idle_until: Duration,
}

/// The relays that must [advance](crate::Relay::advance).
#[derive(Debug, PartialEq, Eq)]
pub enum Woken {
    /// All relays, because the routes or shards have changed.
    All,
    /// Only these relays, which were granted a session or may now pass a barrier.
    Only(Vec<RelayId>),
}

impl Router {
    /// Creates a router that hasn't chosen a server yet.
    ///
    /// - The user in `options` needs the `+session` and `+pontoon|members` permissions.
    /// - Without a `request_timeout`, requests wait until the cluster has a quorum.
    /// - `seed` must be random, so that client ids don't collide with those of other proxies.
    /// - `secret` protects the proxy's sessions, so it must be unpredictable and independent of
    ///   `seed`.
    pub fn new(options: ClerkOptions, request_timeout: Option<Duration>, seed: u64, secret: u128) -> Router {
        let timeout = request_timeout.unwrap_or(Duration::MAX);
        let stall_timeout = (timeout / 2).clamp(STALL_TIMEOUT.0, STALL_TIMEOUT.1);
        Router {
            name: "proxy".to_string(),
            secret: format!("{secret:x}"),
            journal: Journal::new(secret),
            generations_file: None,
            recovery: Recovery::Done,
            has_password: options.current_password().is_some(),
            logins: Logins::default(),
            lowest: Shard::new(options, request_timeout, seed),
            others: BTreeMap::new(),
            map_error: None,
            asks_at: Duration::ZERO,
            complete_at: Duration::ZERO,
            unowned: Availability::Up,
            grown_at: Duration::ZERO,
            pins: Pins::default(),
            scripts: Scripts::default(),
            moved_requeues: Vec::new(),
            last_link: 0,
            client_ids: ClientIds::new(seed),
            request_timeout,
            stall_timeout,
            slow_after: timeout.saturating_sub(GRACE).min(stall_timeout / 2),
            splits_commands: false,
            counts: Counts::default(),
            tick_at: Duration::ZERO,
            busy_until: Duration::ZERO,
            idle_until: Duration::ZERO,
        }
    }

    /// Sets the name under which the servers list the proxy: its host and its listen address.
    pub fn set_name(&mut self, name: String) {
        self.name = name;
    }

    /// Enables splitting `MGET`, `MSET`, `DEL`, `UNLINK`, `EXISTS` and `TOUCH` into one command per
    /// slot.
    pub fn split_commands(&mut self) {
        self.splits_commands = true;
    }

    /// Processes a connection event, a tick, or [`Input::Close`], which closes the sessions. `now`
    /// is measured from an arbitrary epoch that the relays must share.
    pub fn step(&mut self, now: Duration, input: Input) {
        let is_close = matches!(input, Input::Close);
        if is_close {
            self.give_up_requeues();
        }
        if self.journal.take_outdated() {
            self.shards_mut().for_each(|shard| shard.sessions.retire_all());
        }
        let own = input.connection().map(|connection| connection.shard());
        let is_due = self.tick_at <= now;
        if is_due {
            self.tick_at = now + TICK;
            self.ask_for_unknown_shards(now);
            self.forward_requeues();
            if !self.shards().any(|shard| self.has_unknown_child(shard)) {
                self.complete_at = now;
            }
            self.lowest.wakes_all |= self.unowned.update(self.complete_at, self.request_timeout, now);
        }
        if let Some(own) = own {
            self.step_shard(own, now, input);
        }
        if is_due || own.is_none() {
            for id in self.shards().map(Shard::id).filter(|id| Some(*id) != own).collect::<Vec<_>>() {
                self.step_shard(id, now, if is_close { Input::Close } else { Input::Tick });
            }
        }
        self.recover();
        let is_idle = self.busy_until <= now && self.moved_requeues.is_empty() && !self.is_needed();
        let idle_until = self.shards().map(|shard| shard.idle_until).min();
        self.idle_until = idle_until.filter(|_| is_idle).unwrap_or_default();
        if self.shards().all(Shard::is_closed) {
            let last = self.others.values_mut().next_back().unwrap_or(&mut self.lowest);
            last.pool.push_output(Output::Closed);
        }
    }

    /// Takes the pending connection actions. The final output is [`Output::Closed`].
    pub fn outputs(&mut self) -> Vec<Output> {
        self.shards_mut().flat_map(|shard| shard.pool.outputs()).collect()
    }

    /// Returns the time of the next [`Input::Tick`], which may have passed.
    pub fn wake_at(&self) -> Duration {
        let tick_at = self.tick_at.max(self.idle_until);
        self.shards().filter_map(|shard| shard.pool.wake_at()).fold(tick_at, Duration::min)
    }

    /// Whether a relay has requested an immediate step.
    pub fn is_needed(&self) -> bool {
        self.tick_at.is_zero()
    }

    /// Returns the relays that were woken since the last call.
    pub fn take_woken(&mut self) -> Woken {
        let mut granted = mem::take(&mut self.client_ids.woken);
        let mut wakes_all = false;
        for shard in self.shards_mut() {
            granted.append(&mut shard.sessions.woken);
            granted.append(&mut shard.barriers.woken);
            wakes_all |= mem::take(&mut shard.wakes_all);
        }
        if wakes_all { Woken::All } else { Woken::Only(granted) }
    }

    /// Returns the server that new links to shard 0 use, or `None` if none has been available yet.
    pub fn server(&self) -> Option<&Endpoint> {
        self.lowest.server()
    }

    /// Number of abandoned pops whose elements may still have to be put back. Wait for them before
    /// [`Input::Close`].
    pub fn requeues(&self) -> usize {
        self.requeuing_sessions().count()
    }

    /// Whether the cluster has a single shard, as far as the proxy knows.
    pub(crate) fn is_unsharded(&self) -> bool {
        self.lowest.slots.last == Slot::LAST
    }

    /// The known shards, in the order of their slots.
    pub(crate) fn shards(&self) -> impl Iterator<Item = &Shard> {
        iter::once(&self.lowest).chain(self.others.values())
    }

    pub(crate) fn shard_count(&self) -> usize {
        1 + self.others.len()
    }

    /// Returns a shard whose id came from this router.
    pub(crate) fn shard(&self, id: ShardId) -> &Shard {
        if id == ShardId::default() { &self.lowest } else { &self.others[&id] }
    }

    pub(crate) fn shard_mut(&mut self, id: ShardId) -> &mut Shard {
        match id == ShardId::default() {
            true => &mut self.lowest,
            false => self.others.get_mut(&id).expect("no shard is forgotten"),
        }
    }

    /// Returns the shard that owns `slot`, or `None` if it is a new shard that isn't in the map
    /// yet.
    pub(crate) fn owner(&self, slot: Slot) -> Option<ShardId> {
        let shard = self.others.range(..=ShardId(slot)).next_back().map_or(&self.lowest, |(_, shard)| shard);
        shard.slots.contains(slot).then(|| shard.id())
    }

    /// Whether requests for slots without an [owner](Self::owner) fail at once.
    pub(crate) fn refuses_unowned_slots(&self) -> bool {
        self.unowned == Availability::Dead
    }

    /// Records that a shard owns no slot after `last`.
    pub(crate) fn on_last_slot(&mut self, id: ShardId, last: Slot) {
        self.shard_mut(id).shrink(last);
        if self.has_unknown_child(self.shard(id)) {
            self.ask_for_step();
        }
    }

    /// Asks for a step, as when a relay has begun to wait for a session.
    pub(crate) fn ask_for_step(&mut self) {
        self.tick_at = Duration::ZERO;
        self.idle_until = Duration::ZERO;
    }

    /// Keeps the router ticking, because a relay or a pipeline may leave work for the next tick.
    #[inline]
    pub(crate) fn on_activity(&mut self, now: Duration) {
        self.busy_until = now + HEARTBEAT_INTERVAL;
        if !self.idle_until.is_zero() {
            self.ask_for_step();
        }
    }

    /// Keeps shard 0's servers informed, for the doctor. Call this regularly.
    pub(crate) fn report_credentials(&mut self, status: CredentialStatus) {
        self.lowest.report_credentials(status);
    }

    /// Tells the servers the proxy's id, and returns it. Call this regularly. Returns `None` while
    /// the proxy may still take over a predecessor's secret, and with it that proxy's id.
    pub(crate) fn report_id(&mut self) -> Option<String> {
        if matches!(self.recovery, Recovery::Unbound) {
            return None;
        }
        let id = pontoon_kv::Grant::of(self.secret.as_bytes()).proxy().to_string();
        self.lowest.report_id(&id);
        self.others.values_mut().for_each(|shard| shard.report_id(&id));
        Some(id)
    }

    pub(crate) fn cluster_id(&self) -> Option<&str> {
        self.lowest.pool.cluster_id()
    }

    /// Leaves the servers of earlier generations. Ignores a shard that isn't known yet.
    pub(crate) fn raise_generation(&mut self, id: ShardId, generation: u64) {
        if let Some(shard) = self.shards_mut().find(|shard| shard.id() == id) {
            shard.pool.raise_generation(generation);
            shard.leave_predecessors();
        }
    }

    /// Numbers a shared pipeline's next write in shard 0, and returns its acknowledgement too.
    pub(crate) fn claim_shared_write(&mut self, pipeline: RelayId) -> Option<(Claim, Seq)> {
        self.lowest.sessions.claim(pipeline, self.lowest.window, &mut self.journal)
    }

    pub(crate) fn new_link_id(&mut self) -> u64 {
        self.last_link += 1;
        self.last_link
    }

    fn shards_mut(&mut self) -> impl Iterator<Item = &mut Shard> {
        iter::once(&mut self.lowest).chain(self.others.values_mut())
    }

    fn step_shard(&mut self, id: ShardId, now: Duration, input: Input) {
        let has_witness = self.shards().any(|shard| shard.id() != id && shard.is_serving(now));
        let shard = self.others.get_mut(&id).unwrap_or(&mut self.lowest);
        shard.pool.set_witness(has_witness);
        let Router { name, secret, journal, counts, .. } = self;
        let map = shard.step(now, input, &mut Shared { name, secret, journal, counts });
        self.moved_requeues.append(&mut shard.moved_requeues);
        match map {
            Some(Ok(shards)) => self.on_map(&shards, now),
            Some(Err(error)) => self.map_error = Some(error),
            None => {}
        }
    }

    fn requeuing_sessions(&self) -> impl Iterator<Item = SessionId> {
        let moved = self.moved_requeues.iter().map(|(_, session, _)| *session);
        moved.chain(self.shards().flat_map(|shard| shard.sessions.requeues()))
    }

    /// Leaves the unfinished requeues to the next proxy. One that the journal lacks has failed: the
    /// journal was full or missing, or the session has expired.
    fn give_up_requeues(&mut self) {
        let recorded = self.requeuing_sessions().filter(|session| self.journal.contains(*session)).count();
        let failed = self.requeues() - recorded;
        if recorded > 0 {
            warn!(
                pops = recorded,
                "stopping before pops are requeued: their elements may be lost, unless a proxy starts again \
                 on this address"
            );
        }
        if failed > 0 {
            self.counts.failed_requeues += failed as u64;
            warn!(pops = failed, "stopping before pops are requeued: their elements may be lost");
        }
        self.moved_requeues.clear();
    }

    fn forward_requeues(&mut self) {
        for (slot, session, seq) in mem::take(&mut self.moved_requeues) {
            match self.owner(slot) {
                Some(owner) => self.shard_mut(owner).sessions.requeue(session, seq),
                None => self.moved_requeues.push((slot, session, seq)),
            }
        }
    }

    fn on_map(&mut self, shards: &Shards, now: Duration) {
        self.map_error = None;
        for id in shards.map.shards().skip(1) {
            if !self.others.contains_key(&id) {
                info!(shard = %id, "discovered a new shard");
                self.grown_at = now;
                self.pins = shards.map.pins();
                self.others.insert(id, self.lowest.sibling(id));
                self.lowest.wakes_all = true;
                self.ask_for_step();
            }
        }
        let mut next: Option<Slot> = None;
        for shard in self.others.values_mut().rev().chain([&mut self.lowest]) {
            if let Some(last) = next.and_then(Slot::previous) {
                shard.shrink(last);
            }
            shard.pool.learn(shards);
            shard.leave_predecessors();
            next = Some(shard.slots.first);
        }
    }

    fn has_unknown_child(&self, shard: &Shard) -> bool {
        shard.slots.last.next().is_some_and(|next| self.owner(next).is_none())
    }

    fn ask_for_unknown_shards(&mut self, now: Duration) {
        if now < self.asks_at {
            return;
        }
        let parents = self.shards().filter(|shard| self.has_unknown_child(shard));
        for id in parents.map(Shard::id).collect::<Vec<_>>() {
            self.shard_mut(id).pool.ask_for_shards();
            self.asks_at = now + HEARTBEAT_INTERVAL;
        }
    }
}
