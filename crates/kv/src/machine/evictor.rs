//! Picks the keys to evict. This runs on the leader, outside of the state machine.
//!
//! Reads aren't in the log, but misses are, because the application writes the key again. So a key
//! that returns after its eviction is popular. A hand sweeps over the keys in hash order. From each
//! window of 64, it takes those with the highest *age / (1 + 16 × earlier evictions)*.

mod ghosts;

use std::{cmp::Reverse, collections::BTreeMap};

use bytes::Bytes;

use self::ghosts::Ghosts;
use crate::{
    ClusterTime, Command, Database, Quota, ReadContext, Reader, StoreError,
    data::{
        counts::{Counts, key_bytes},
        databases::scan_heads,
        import::Import,
        index,
        record::{Head, Revision},
    },
    redis::slot::ScanPosition,
    store::layout::{position_key, user_key},
};

const WINDOW_KEYS: usize = 64;
/// The factor by which each earlier eviction makes a key count as younger.
const GHOST_WEIGHT: u64 = 16;
/// Maximum number of victims per command, which is as many as a replica reads ahead.
const COMMAND_KEYS_MAX: usize = 256;
/// Maximum number of records that one sweep reads in a database. Its view gets stale meanwhile.
const SWEEP_RECORDS_MAX: usize = 16 << 10;
/// A sweep ends once the keys that it has considered have this total length.
const SWEEP_KEY_BYTES_MAX: usize = 1 << 20;
/// Maximum number of records among which a key that is larger than the limit is found first.
const SEARCHED_RECORDS_MAX: u64 = 256 << 10;

/// The result of [`Evictor::sweep`].
#[derive(Debug, PartialEq, Eq)]
pub enum Sweep {
    /// Every database fits, or has no key to evict. Sweep again after a write, or in a second.
    Idle,
    /// Propose these commands, and sweep again once they are applied. The list is empty if the
    /// search for victims isn't over yet.
    Evict(Vec<Command>),
}

/// The leader's eviction state. Losing it in a failover only lowers the hit ratio for a while.
#[derive(Debug)]
pub struct Evictor {
    hands: BTreeMap<Database, Hand>,
    memory_bytes_max: usize,
}

/// The progress of the sweep through one database.
#[derive(Debug)]
struct Hand {
    /// The store key at which the sweep continues.
    next: Bytes,
    ghosts: Ghosts,
    pass: Pass,
    /// The database's size at the previous sweep.
    seen_bytes: u64,
}

#[derive(Debug, Clone, Copy)]
enum Pass {
    Evicting,
    /// The hand has found no victim since it was at the first key.
    Searching {
        since: ClusterTime,
    },
    /// A whole pass had no victim, as in a `volatile` database without TTLs.
    Paused {
        until: ClusterTime,
    },
}

struct Candidate {
    key: Bytes,
    revision: Revision,
    bytes: u64,
    score: u64,
}

/// One database that exceeds its limit, on one view.
struct Overrun<'a> {
    view: &'a dyn Reader,
    context: &'a ReadContext,
    database: Database,
    quota: Quota,
    counts: Counts,
}

impl Evictor {
    /// Creates an evictor that uses up to `memory_bytes_max` to remember evictions. It works best
    /// with 8 bytes per cached key.
    pub fn new(memory_bytes_max: usize) -> Evictor {
        Evictor { hands: BTreeMap::new(), memory_bytes_max }
    }

    /// The memory currently used to remember evictions, in bytes.
    pub fn memory_bytes(&self) -> usize {
        self.hands.values().map(|hand| hand.ghosts.bytes()).sum()
    }

    /// Picks a bounded number of victims in each database that exceeds its limit. `context` must
    /// [belong to the view](ReadContext::on_view).
    ///
    /// # Errors
    ///
    /// Returns an error if the view can't be read, or one of its system records is corrupt.
    pub fn sweep(&mut self, view: &dyn Reader, context: &ReadContext) -> Result<Sweep, StoreError> {
        let quotas = &context.limits.quotas;
        self.hands.retain(|database, _| quotas.of(*database).evicts());
        if !quotas.has_limit() || context.databases.are_recounting(view)? {
            return Ok(Sweep::Idle);
        }
        let import = Import::open_in(view)?;
        let mut commands: Option<Vec<Command>> = None;
        for (database, quota) in quotas.evicting() {
            if import.is_some_and(|scope| scope.contains(database)) {
                continue;
            }
            let counts = Counts::load(view, database)?;
            let hand = self.hands.entry(database).or_insert_with(|| Hand::new(database, context));
            let growth = counts.bytes.saturating_sub(hand.seen_bytes);
            hand.seen_bytes = counts.bytes;
            if counts.bytes <= quota.bytes_max
                || matches!(hand.pass, Pass::Paused { until } if context.now < until)
            {
                continue;
            }
            hand.ghosts.fit(counts.keys, self.memory_bytes_max / quotas.evicting().count());
            let overrun = Overrun { view, context, database, quota, counts };
            // A flood also grows the database quickly, and the search would only delay its
            // eviction.
            let may_be_one_key = growth.min(context.limits.value_bytes_max.into()) > quota.bytes_max;
            let oversized = if may_be_one_key { overrun.find_oversized()? } else { None };
            let victims = match oversized {
                Some(victim) => {
                    // There may be another one.
                    hand.seen_bytes = 0;
                    vec![(victim.key, victim.revision)]
                }
                None => hand.advance(&overrun)?,
            };
            let evictions = victims.chunks(COMMAND_KEYS_MAX).map(|victims| Command::evict(database, victims));
            commands.get_or_insert_default().extend(evictions);
        }
        Ok(commands.map_or(Sweep::Idle, Sweep::Evict))
    }
}

impl Hand {
    /// Starts at an arbitrary key, so that failovers don't hit the same keys again and again.
    fn new(database: Database, context: &ReadContext) -> Hand {
        let next = position_key(database, ScanPosition::of(&context.index.0.to_le_bytes()));
        Hand { next, ghosts: Ghosts::default(), pass: Pass::Evicting, seen_bytes: 0 }
    }

    /// Moves on until the victims make the database fit, or the sweep or the pass ends.
    fn advance(&mut self, overrun: &Overrun<'_>) -> Result<Vec<(Bytes, Revision)>, StoreError> {
        let Overrun { view, context, database, quota, counts } = *overrun;
        let own = context.databases.own.positions(database);
        let [start, end] = [own.start, own.end].map(|position| position_key(database, position));
        // A hand that is behind is less choosy, so that it reads fewer records per victim.
        let keys_per_victim = match counts.bytes {
            bytes if bytes > quota.throttle_bytes().max(quota.bytes_max / 4 * 5) => 1,
            bytes if bytes > quota.bytes_max / 10 * 11 => 2,
            _ => 4,
        };
        let mut victims = Vec::new();
        let mut excess_bytes = overrun.excess_key_bytes()?;
        let mut pick = |window: &mut Vec<Candidate>| {
            for candidate in window.iter_mut() {
                candidate.score /= 1 + GHOST_WEIGHT * self.ghosts.count(&candidate.key);
            }
            window.sort_by_key(|candidate| Reverse(candidate.score));
            window.truncate(window.len().div_ceil(keys_per_victim));
            for victim in window.drain(..) {
                if excess_bytes > 0 {
                    excess_bytes = excess_bytes.saturating_sub(victim.bytes);
                    self.ghosts.add(&victim.key);
                    victims.push((victim.key, victim.revision));
                }
            }
            excess_bytes == 0
        };
        let mut window = Vec::with_capacity(WINDOW_KEYS);
        let mut records = 0;
        let mut key_bytes = 0;
        let from = self.next.clone().clamp(start, end.clone());
        let mut stopped = None;
        view.scan(&from, &end, &mut |store_key, record| {
            let fits = window.len() == WINDOW_KEYS && pick(&mut window);
            if fits || records == SWEEP_RECORDS_MAX || key_bytes >= SWEEP_KEY_BYTES_MAX {
                stopped = Some(Bytes::copy_from_slice(&store_key));
                return false;
            }
            records += 1;
            if let Some(candidate) = overrun.candidate(&store_key, record) {
                key_bytes += candidate.key.len();
                window.push(candidate);
            }
            true
        })?;
        pick(&mut window);
        self.pass = self.pass.after(!victims.is_empty(), stopped.is_none(), context.now);
        self.next = stopped.unwrap_or_default();
        Ok(victims)
    }
}

impl Pass {
    fn after(self, has_victims: bool, has_ended: bool, now: ClusterTime) -> Pass {
        match (self, has_victims, has_ended) {
            // Searching in vain takes at most a tenth of the time, unless a pass is very long.
            (Pass::Searching { since }, false, true) => {
                let pause_ms = (9 * now.0.saturating_sub(since.0)).clamp(500, 10_000);
                Pass::Paused { until: ClusterTime(now.0 + pause_ms) }
            }
            (_, _, true) | (Pass::Paused { .. }, false, false) => Pass::Searching { since: now },
            (_, true, false) => Pass::Evicting,
            (pass, false, false) => pass,
        }
    }
}

impl Overrun<'_> {
    /// The total size of the keys to evict, if each takes a proportional part of the indexes along.
    fn excess_key_bytes(&self) -> Result<u64, StoreError> {
        let total = self.counts.bytes;
        let excess = self.counts.bytes - self.quota.target_bytes();
        let key_bytes = total.saturating_sub(index::bytes_in(self.view, self.database)?).max(1);
        Ok((u128::from(excess) * u128::from(key_bytes)).div_ceil(total.into()) as u64)
    }

    /// Scores a key by its age, if it may be evicted.
    fn candidate(&self, store_key: &Bytes, record: Bytes) -> Option<Candidate> {
        let (head, tail) = Head::of_scan(store_key, record);
        let is_flushed = head.revision < self.context.emptied(self.database);
        if is_flushed || head.is_corrupt || !self.quota.policy.covers(head.expiry.is_some()) {
            return None;
        }
        // A slice would keep a whole block of the store in memory.
        let key = Bytes::copy_from_slice(&user_key(store_key, &tail));
        let bytes = key_bytes(&key, &head.value);
        let goes_first =
            bytes > self.quota.bytes_max || head.end().is_some_and(|end| end <= self.context.applied);
        let age = Revision::last_of(self.context.index).0.saturating_sub(head.revision.0);
        Some(Candidate {
            key,
            revision: head.revision,
            bytes,
            score: if goes_first { u64::MAX } else { age },
        })
    }

    /// Looks for a key that is larger than the limit. The hand would evict many others in vain
    /// before it got there.
    fn find_oversized(&self) -> Result<Option<Candidate>, StoreError> {
        if self.counts.keys > SEARCHED_RECORDS_MAX {
            return Ok(None);
        }
        let own = self.context.databases.own.positions(self.database);
        let mut records = 0;
        let mut found = None;
        scan_heads(self.view, self.database, own, &mut |store_key, record| {
            records += 1;
            found = self.candidate(&store_key, record).filter(|key| key.bytes > self.quota.bytes_max);
            found.is_none() && records < SEARCHED_RECORDS_MAX
        })?;
        Ok(found)
    }
}
