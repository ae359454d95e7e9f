//! Measures the progress of this member's links and disks, and exchanges [`Vitals`].

use std::collections::{BTreeMap, BTreeSet, VecDeque};

use pontoon_kv::{ConfState, Index, NodeId};

use super::{
    DiskVitals, GroupView, Now, Vitals,
    group_view::SLOW_FACTOR,
    latency::{LatencyWindow, PERIOD_ELECTIONS, PERIODS},
    link::{Link, STALL_ELECTIONS},
};
use crate::{Config, Message, MessageKind};

/// Probes of each link in one election timeout.
const PROBES_PER_ELECTION: u64 = 4;
/// Probes of each link in one election timeout, while the member is idle.
const IDLE_PROBES_PER_ELECTION: u64 = 2;
/// An idle log gets a probe after this many election timeouts.
pub(super) const LOG_IDLE_ELECTIONS: u64 = 2;
/// The log has stalled if it finishes no write for this many election timeouts.
const LOG_STALL_ELECTIONS: u64 = 3;
/// The state counts as stalled, or a member as behind, after this many election timeouts. With
/// default settings, that's when a server starts refusing requests.
pub(crate) const LAG_ELECTIONS: u64 = 6;

/// The workload at which a member counts as loaded: 500 requests or 100 KB of entries per second.
const LOADED_BYTES_PER_MS: u64 = 100;
/// The fixed workload charged per request, in addition to its entry.
const REQUEST_BYTES: u64 = 200;

/// The part of the vitals that the replica knows.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Positions {
    pub(crate) last: Index,
    pub(crate) stored: Index,
    pub(crate) applied: Index,
    /// The time for which the state machine has had entries, and has finished none.
    pub(crate) apply_stalled_ticks: u64,
    /// The time for which the state machine has had entries, and has made no progress at all.
    pub(crate) apply_blocked_ticks: u64,
    pub(crate) has_resigned: bool,
}

/// How long a committed entry waited to be applied on even the fastest other member.
#[derive(Debug, Clone, Copy, Default)]
struct Lag {
    ticks: u64,
    /// The commit index at that moment, which includes the entry.
    commit: Index,
}

/// The measurements of one member, and the latest vitals of the others.
#[derive(Debug, Default)]
pub(crate) struct Monitor {
    own: NodeId,
    now: Now,
    election_ms: u64,
    links: BTreeMap<NodeId, Link>,
    /// The tick of the latest round of probes, and the usual time between two rounds at that tick.
    probed_at: u64,
    round_ticks: u64,
    /// The number of the log's oldest unfinished write, or `None` while the log is idle.
    log_write: Option<u64>,
    /// The time at which `log_write` last changed.
    log_since: Now,
    /// Whether the log's last finished write had stalled.
    had_log_stalled: bool,
    log_latency: LatencyWindow,
    state_delay_us: u64,
    state_latency: LatencyWindow,
    /// The uptime at which the current period began. Ticks would stretch the periods of a member
    /// that lacks CPU time.
    period_since_us: Option<u64>,
    /// The work of the current period.
    work_bytes: u64,
    loaded_at: Option<u64>,
    /// The commit index at each round of probes within [`LAG_ELECTIONS`], with its tick.
    commits: VecDeque<(u64, Index)>,
    /// The longest wait of the other members for entries that this one hasn't applied.
    others_lag: Lag,
    /// The oldest commit index that no other member has applied, with its tick. A long write
    /// outlasts its place in `commits`.
    others_pending: Option<(u64, Index)>,
    /// On a leader: each follower's last stored entry, and the tick of its last progress.
    replication: BTreeMap<NodeId, (Index, u64)>,
}

impl Monitor {
    pub(crate) fn new(config: &Config) -> Monitor {
        let election_ticks = u64::from(config.election_ticks);
        Monitor {
            own: config.node,
            now: Now { election_ticks, ..Now::default() },
            election_ms: election_ticks * config.tick_ms,
            ..Monitor::default()
        }
    }

    pub(crate) fn on_clock(&mut self, uptime_us: u64) {
        self.now.uptime_us = uptime_us;
    }

    /// Counts a tick. Returns whether a round of probes is due.
    pub(crate) fn on_tick(&mut self, is_idle: bool, sends_heartbeats: bool) -> bool {
        self.now.tick += 1;
        let period_us = self.now.uptime_us - *self.period_since_us.get_or_insert(self.now.uptime_us);
        if period_us / 1_000 >= PERIOD_ELECTIONS * self.election_ms {
            self.period_since_us = Some(self.now.uptime_us);
            self.finish_period();
        }
        // Each round uses a different tick within its interval. CPU quotas also have a period of
        // 100 ms, so evenly spaced probes could always arrive just when a throttled member is
        // running.
        let tick = self.now.tick;
        let interval = self.probe_ticks();
        let is_due = match self.idle_ticks_until_probes() {
            0 => true,
            // An idle leader's probes share a wakeup with its heartbeats.
            1 if is_idle => sends_heartbeats,
            _ => !is_idle && tick % interval == tick / interval % interval,
        };
        if is_due {
            self.probed_at = tick;
            self.round_ticks = if is_idle { self.idle_probe_ticks() } else { interval };
        }
        is_due
    }

    pub(crate) fn idle_ticks_until_probes(&self) -> u64 {
        (self.probed_at + self.idle_probe_ticks()).saturating_sub(self.now.tick)
    }

    /// Whether everything that this member measures is far from counting as stalled or late.
    pub(crate) fn is_calm(&self) -> bool {
        self.idle_probe_ticks() + self.probe_ticks() < self.now.election_ticks
            && (self.log_write.is_none() || self.now.is_within(1, self.log_since.tick))
            && self.state_delay_ticks() < self.now.election_ticks
            && self.links.values().all(|link| link.is_calm(self.now))
    }

    fn finish_period(&mut self) {
        for link in self.links.values_mut() {
            link.finish_period(self.own, self.now);
        }
        self.log_latency.finish_period();
        self.state_latency.finish_period();
        if std::mem::take(&mut self.work_bytes) >= LOADED_BYTES_PER_MS * PERIOD_ELECTIONS * self.election_ms {
            self.loaded_at = Some(self.now.tick);
        }
    }

    fn probe_ticks(&self) -> u64 {
        (self.now.election_ticks / PROBES_PER_ELECTION).max(1)
    }

    /// The extra tick makes each round use a different tick, as on a busy member.
    fn idle_probe_ticks(&self) -> u64 {
        self.now.election_ticks / IDLE_PROBES_PER_ELECTION + 1
    }

    pub(crate) fn on_request(&mut self) {
        self.work_bytes += REQUEST_BYTES;
    }

    pub(crate) fn on_state_disk(&mut self, delay_us: u64) {
        self.state_delay_us = delay_us;
        self.state_latency.record(delay_us);
    }

    /// Records the number of the log's oldest unfinished write, after each batch of inputs.
    pub(crate) fn observe_log(&mut self, write: Option<u64>) {
        if write == self.log_write {
            return;
        }
        if self.log_write.is_some() {
            self.log_latency.record(self.now.uptime_us.saturating_sub(self.log_since.uptime_us));
            self.had_log_stalled = !self.now.is_within(LOG_STALL_ELECTIONS, self.log_since.tick);
        }
        self.log_write = write;
        self.log_since = self.now;
    }

    pub(crate) fn is_log_idle(&self) -> bool {
        self.log_write.is_none() && !self.now.is_within(LOG_IDLE_ELECTIONS, self.log_since.tick)
    }

    /// Records the commit index and this member's applied index, at each round of probes.
    pub(crate) fn observe_commit(&mut self, commit: Index, applied: Index) {
        // The child of a split begins before its parent's last commit.
        self.commits.retain(|(at, index)| self.now.is_within(LAG_ELECTIONS, *at) && *index <= commit);
        self.commits.push_back((self.now.tick, commit));
        if applied >= self.others_lag.commit {
            self.others_lag = Lag::default();
        }
        let others = self.links.values().filter_map(|link| link.peer_vitals(self.now));
        let Some(furthest) = others.map(|vitals| vitals.applied).max() else { return };
        let mut commits = self.others_pending.iter().chain(&self.commits);
        self.others_pending = commits.find(|(_, index)| furthest < *index && *index <= commit).copied();
        if let Some((at, _)) = self.others_pending {
            let ticks = self.now.tick - at;
            // The others may finish a second long write while this member is still in the first.
            if ticks >= self.others_lag.ticks.min(self.now.election_ticks) {
                self.others_lag = Lag { ticks: ticks.max(self.others_lag.ticks), commit };
            }
        }
    }

    /// Records how much of a leader's log, which ends at `last`, each follower has stored. The
    /// arrival of bytes is progress, too, so that a large entry may take its time.
    pub(crate) fn observe_followers(&mut self, last: Index, stored: impl Iterator<Item = (NodeId, Index)>) {
        let before = std::mem::take(&mut self.replication);
        for (node, stored) in stored {
            let vitals = self.links.get(&node).and_then(|link| link.peer_vitals(self.now));
            let is_working = vitals.is_some_and(|vitals| {
                vitals.stored < vitals.last || vitals.link(self.own).is_some_and(|link| link.is_receiving)
            });
            let progress_at = match before.get(&node) {
                Some(&(known, at)) if known == stored && stored < last && !is_working => at,
                _ => self.now.tick,
            };
            self.replication.insert(node, (stored, progress_at));
        }
    }

    /// Probes the links with these members, and forgets all other links.
    pub(crate) fn probe(&mut self, peers: &BTreeSet<NodeId>, positions: Positions, out: &mut Vec<Message>) {
        self.links.retain(|peer, _| peers.contains(peer));
        for &peer in peers {
            let link = self.links.entry(peer).or_default();
            out.push(Message {
                index: Index(self.now.uptime_us),
                context: link.next_padding(self.own, self.now),
                ..Message::new(MessageKind::Probe, self.own, peer)
            });
            // A peer whose probes don't arrive needs these vitals most.
            if self.now.tick - link.reported_at > self.round_ticks + 1 {
                out.push(self.respond(peer, Index(0), positions));
            }
        }
    }

    /// Returns the response to the probe with this `index`.
    pub(crate) fn respond(&mut self, peer: NodeId, index: Index, positions: Positions) -> Message {
        if let Some(link) = self.links.get_mut(&peer) {
            link.reported_at = self.now.tick;
        }
        let vitals = Some(Box::new(self.vitals(positions)));
        Message { index, vitals, ..Message::new(MessageKind::ProbeResponse, self.own, peer) }
    }

    pub(crate) fn on_response(&mut self, response: Message) {
        if let Some((link, vitals)) = self.links.get_mut(&response.from).zip(response.vitals) {
            link.on_response(response.index.0, vitals, 1_000 * self.election_ms, self.now);
        }
    }

    /// Records a message that has come on the connection of appends.
    pub(crate) fn on_bulk(&mut self, message: &Message) {
        let entry_bytes: u64 = message.entries.iter().map(|entry| entry.data.len() as u64).sum();
        self.work_bytes += entry_bytes;
        if let Some(link) = self.links.get_mut(&message.from) {
            link.on_bytes(entry_bytes + message.context.len() as u64, self.now);
        }
    }

    pub(crate) fn on_receiving(&mut self, from: NodeId, bytes: u64) {
        if let Some(link) = self.links.get_mut(&from) {
            link.on_part(bytes, self.now);
        }
    }

    /// Returns all that this member knows about the group now.
    pub(crate) fn group_view<'a>(&'a self, membership: &'a ConfState, positions: Positions) -> GroupView<'a> {
        let others = self.links.iter().filter_map(|(peer, link)| Some((*peer, link.peer_vitals(self.now)?)));
        let stuck = self.replication.iter().filter(|(_, (_, at))| !self.now.is_within(STALL_ELECTIONS, *at));
        let own_vitals = self.vitals(positions);
        GroupView {
            own: self.own,
            membership,
            has_own_stall: own_vitals.log.is_stalled || self.is_state_outpaced(&own_vitals, positions),
            own_vitals,
            others: others.collect(),
            stuck: stuck.map(|(node, _)| *node).collect(),
            old_commit: self.commits.front().map_or(Index(0), |(_, commit)| *commit),
        }
    }

    /// Whether this member's state machine has been stuck for much longer than the others needed.
    /// Every member executes and flushes a long write, and even identical machines can finish far
    /// apart.
    fn is_state_outpaced(&self, own: &Vitals, positions: Positions) -> bool {
        let others_ticks = match () {
            // However long the others take, they excuse a lack of progress only for seconds.
            () if own.state.is_stalled => self.others_lag.ticks.min(LAG_ELECTIONS * self.now.election_ticks),
            () if own.is_in_long_write => self.others_lag.ticks,
            () => return false,
        };
        positions.apply_stalled_ticks.max(self.state_delay_ticks()) >= SLOW_FACTOR * others_ticks
    }

    fn state_delay_ticks(&self) -> u64 {
        self.state_delay_us / 1_000 * self.now.election_ticks / self.election_ms.max(1)
    }

    fn vitals(&self, positions: Positions) -> Vitals {
        let Positions { last, stored, applied, has_resigned, .. } = positions;
        let now = self.now;
        // Otherwise, a log whose writes all just exceed the limit would mostly look healthy.
        let log_elections = if self.had_log_stalled { 1 } else { LOG_STALL_ELECTIONS };
        let log = DiskVitals {
            is_stalled: self.log_write.is_some() && !now.is_within(log_elections, self.log_since.tick),
            latency: self.log_latency.latency(),
        };
        let lag_ticks = LAG_ELECTIONS * now.election_ticks;
        let state = DiskVitals {
            is_stalled: positions.apply_blocked_ticks.max(self.state_delay_ticks()) >= lag_ticks,
            latency: self.state_latency.latency(),
        };
        let is_in_long_write = !state.is_stalled && positions.apply_stalled_ticks >= lag_ticks;
        // The periods of other members end at other times.
        let is_loaded = now.is_within((PERIODS as u64 + 1) * PERIOD_ELECTIONS, self.loaded_at);
        let election_us = 1_000 * self.election_ms;
        let links =
            self.links.iter().map(|(peer, link)| link.vitals(self.own, *peer, election_us, now)).collect();
        Vitals { last, stored, applied, log, state, is_in_long_write, is_loaded, has_resigned, links }
    }
}
