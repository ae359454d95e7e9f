//! The parent's side of a split: chooses the leader's next step.

use std::collections::{BTreeMap, BTreeSet, VecDeque};

use pontoon_kv::{Index, NodeId, Split, SplitStep, Term};

use super::throttle::Throttle;
use crate::{Config, Gossip, Readiness};

/// Time from `Cut` to `Retry`. With the entries before and after, writes wait for up to 2 s.
/// Tested by `replica/tests/split.rs: a_held_write_waits_outside_of_the_log`.
const CUT_MS_MAX: u64 = 1_500;
/// Delay from `Retry` to the next `Cut`, so that a slow new server can't block writes most of the
/// time.
const RETRY_PAUSE_MS: u64 = 5_000;

/// A new server is close to caught up if it has applied the entries committed this many ticks ago.
/// Its report stays valid for the same time.
const CLOSE_TICKS: u64 = 12;

/// Collects the new servers' gossip about the current split. Every member does this, so a newly
/// elected leader can decide immediately.
#[derive(Debug, Default)]
pub(crate) struct Coordinator {
    split: Option<Split>,
    /// The tick at which this member saw the split's phase begin.
    since: u64,
    /// Whether this phase follows a `Cut` that has failed.
    is_retry: bool,
    /// The commit index at each of the last ticks.
    commits: VecDeque<Index>,
    /// The tick at which each server last reported that it's connected and close.
    close_at: BTreeMap<NodeId, u64>,
    /// The servers that have stopped at a `Cut`. Gossip may arrive before this member applies it.
    stopped: BTreeSet<(Index, NodeId)>,
    /// The term in which this member has proposed the step that ends the phase.
    proposed_in: Option<Term>,
    throttle: Throttle,
}

impl Coordinator {
    /// Follows the split in the applied state.
    pub(crate) fn follow(&mut self, split: Option<&Split>, now: u64) {
        if self.split.as_ref() != split {
            let stopped = if split.is_some() { std::mem::take(&mut self.stopped) } else { BTreeSet::new() };
            let is_retry = self.split.as_ref().is_some_and(|before| before.cut.is_some());
            *self = Coordinator {
                split: split.cloned(),
                since: now,
                is_retry,
                stopped,
                ..Coordinator::default()
            };
        }
    }

    pub(crate) fn on_tick(&mut self, log_end: Index, commit: Index, config: &Config) {
        if let (Some(split), Some(close)) = (&self.split, self.commits.front()) {
            self.throttle.on_tick(&split.servers, *close, log_end, config);
        }
        if self.commits.len() as u64 == CLOSE_TICKS {
            self.commits.pop_front();
        }
        self.commits.push_back(commit);
    }

    /// Takes note of gossip from a server of this shard.
    pub(crate) fn on_gossip(&mut self, gossip: &Gossip, now: u64) {
        if self.split.as_ref().is_none_or(|split| !split.servers.contains(&gossip.from)) {
            return;
        }
        let is_close = self.commits.front().is_some_and(|commit| gossip.shard.index >= *commit);
        // A server that lags may not know of the split yet, so any readiness counts.
        self.throttle.on_progress(gossip.from, gossip.shard.index);
        match gossip.readiness {
            Readiness::Connected if is_close => drop(self.close_at.insert(gossip.from, now)),
            Readiness::Stopped(cut) => drop(self.stopped.insert((cut, gossip.from))),
            Readiness::Connected | Readiness::None => {}
        }
    }

    /// The step that the leader of this term should append now.
    pub(crate) fn next_step(&self, term: Term, config: &Config, now: u64) -> Option<SplitStep> {
        let split = self.split.as_ref().filter(|_| self.proposed_in != Some(term))?;
        let elapsed_ms = (now - self.since) * config.tick_ms;
        let Some(cut) = split.cut else {
            if self.is_retry && elapsed_ms < RETRY_PAUSE_MS {
                return None;
            }
            let is_close = |node| self.close_at.get(node).is_some_and(|at| now - at <= CLOSE_TICKS);
            return split.servers.iter().all(is_close).then_some(SplitStep::Cut(split.number));
        };
        if split.servers.iter().all(|node| self.stopped.contains(&(cut, *node))) {
            return Some(SplitStep::Commit(cut));
        }
        (elapsed_ms >= CUT_MS_MAX).then_some(SplitStep::Retry(cut))
    }

    /// Whether the leader of this term waits for this server to stop at a `Cut`.
    pub(crate) fn awaits_stop(&self, node: NodeId, term: Term) -> bool {
        let is_cutting = |split: &&Split| split.cut.is_some() || self.proposed_in == Some(term);
        self.split.as_ref().filter(is_cutting).is_some_and(|split| split.servers.contains(&node))
    }

    /// Whether the leader should let proposals wait at this tick, so that the new servers catch up.
    pub(crate) fn throttles(&self, log_end: Index) -> bool {
        self.throttle.is_exhausted(log_end)
    }

    pub(crate) fn on_proposed(&mut self, term: Term) {
        self.proposed_in = Some(term);
    }
}
