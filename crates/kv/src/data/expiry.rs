//! Active expiry of keys and hash fields.
//!
//! Every command checks the expiry time in a key's head record, so an expired key disappears
//! immediately. The reaper later finds it through its *expiry record*, reclaims its space and sends
//! the `expired` event. A database can also record its expired keys in a [`stream`].
//!
//! An expiring key has exactly one expiry record, filed under the *wake time* in its head record.
//! The wake time is the key's current expiry time or an earlier one, so extending a TTL doesn't
//! touch the expiry record. If the reaper wakes too early, it reschedules the record.
//!
//! A hash's earliest field expiry and a stream's leftovers wake the reaper in the same way. See
//! [`parts`].
//!
//! The reaper passes over the expiry records of a database that is being imported, and starts again
//! from the beginning when the import ends.

mod parts;
pub(crate) mod stream;

use std::{collections::BTreeSet, mem};

use bytes::Bytes;

use super::{import::Scope, overlay::Overlay, reaper, record::Head, removals::Removal, tracer::Effect};
use crate::{
    Database, Limits, ReadAhead, Reader, StoreError,
    data::read_ahead::Probe,
    mutants::{Mutant, planted},
    store::layout::{corrupt, database_of, database_of_expiry, expiry_key, parse_expiry_key, user_key},
};

/// Cost of removing an expired key, compared with freeing one chunk. The key's head record has to
/// be read, often from the disk, while writes wait.
const RECORDS_PER_KEY: u64 = 10;

/// Steps that the reaper may spend on collection [parts] instead of removing one key. This covers
/// about two fields of a million-field hash.
pub(crate) const PART_STEPS_PER_KEY: u64 = 16;

/// The reaper's lookahead in milliseconds. Deleted keys leave tombstones among future expiry
/// records, which a search has to skip, so it looks no further than this and never rescans a range.
const AHEAD_MS: u64 = 10_000;

/// Maximum [`share`] of an empty entry, unless the limits are above their defaults. Without it, a
/// slow disk would make an entry late, give the next one more keys, and leave no time for clients.
const ENTRY_KEYS_MAX: u64 = 256;

/// The number of keys that an entry may examine, `elapsed_ms` after the previous entry. An empty
/// entry gets more, because it delays only requests that arrive while it runs. An entry with writes
/// gets no minimum share, or frequent writes would speed up the reaper until it starved them.
///
/// A leader works off a backlog faster with [`Change::Expire`](crate::Change::Expire).
pub(crate) fn share(elapsed_ms: u64, is_empty: bool, limits: &Limits) -> u64 {
    let raised = u64::from(limits.chunks_freed_max.div_ceil(Limits::DEFAULT.chunks_freed_max));
    let records = reaper::share(elapsed_ms, limits).min(raised * ENTRY_KEYS_MAX);
    let earned = u64::from(limits.chunks_freed_max).saturating_mul(elapsed_ms) / reaper::SPAN_MS;
    if is_empty { records } else { records.min(earned) / RECORDS_PER_KEY }
}

/// The reaper's position in the expiry records.
///
/// The fields are only hints that rule out empty ranges. They may differ between replicas, but all
/// replicas find the same records.
#[derive(Debug)]
pub(crate) struct ExpiryIndex {
    /// Lower bound of the store keys of all expiry records.
    next: Bytes,
    /// Includes all wake times before `later_ms`.
    soon_ms: BTreeSet<u64>,
    later_ms: u64,
    /// Upper bound of all wake times.
    last_ms: u64,
    /// The scope of the import whose expiry records the other fields may ignore.
    import: Option<Scope>,
}

impl ExpiryIndex {
    pub(crate) fn load(reader: &dyn Reader, import: Option<Scope>) -> Result<ExpiryIndex, StoreError> {
        let first = first_wake(reader, 0, u64::MAX)?;
        let (later_ms, last_ms) = first.map_or((u64::MAX, 0), |first| (first, u64::MAX));
        Ok(ExpiryIndex { next: start_of(0), soon_ms: BTreeSet::new(), later_ms, last_ms, import })
    }

    /// Earliest time at which an expiry record may wake the reaper. `u64::MAX`: there is no expiry
    /// record.
    pub(crate) fn next_ms(&self) -> u64 {
        self.soon_ms.first().map_or(self.later_ms, |first| self.later_ms.min(*first))
    }

    /// Like [`ExpiryIndex::next_ms`], but also advances while the reaper works through a backlog.
    pub(crate) fn reached_ms(&self) -> u64 {
        self.next_ms().max(parse_expiry_key(&self.next).map_or(0, |(wake_ms, _)| wake_ms))
    }

    /// Removes expired keys and returns how many. Examines up to `keys_max` keys, plus one per
    /// expiry set by this entry so that the reaper keeps up. Stops after
    /// [`reaper::ENTRY_STEPS_MAX`].
    ///
    /// When the reaper is behind, up to half of this budget goes to keys that expired in the last
    /// `elapsed_ms`, so that a key used as a timer isn't stuck behind a mass expiry.
    pub(crate) fn reap(
        &mut self,
        state: &mut Overlay<'_>,
        keys_max: u64,
        elapsed_ms: u64,
    ) -> Result<u64, StoreError> {
        let left = (keys_max + state.cleanup.take_expiry_count()).clamp(1, reaper::ENTRY_STEPS_MAX) as usize;
        if mem::replace(&mut self.import, state.import).is_some_and(|before| Some(before) != state.import) {
            *self = ExpiryIndex::load(&*state, state.import)?;
        }
        self.take_wakes(state);
        let after_ms = state.entry.now().0 + 1;
        if self.next_ms() >= after_ms || state.import == Some(Scope::Cluster) {
            return Ok(0);
        }
        let find = |from: Bytes, count: usize| {
            let mut found = Vec::new();
            state.scan(&from, &start_of(after_ms), &mut |key, _| {
                let is_imported =
                    database_of_expiry(&key).is_some_and(|database| state.is_importing(database));
                if !is_imported || planted(Mutant::ImportedKeysExpire) {
                    found.push(key);
                }
                found.len() < count
            })?;
            Ok::<_, StoreError>(found)
        };
        let mut due = find(start_of(self.next_ms()).max(self.next.clone()), left)?;
        let is_behind = due.len() == left;
        let mut recent = Vec::new();
        let recent_from = start_of(after_ms.saturating_sub(elapsed_ms));
        if is_behind && left > 1 && due[left - 1] < recent_from && elapsed_ms > 0 {
            recent = find(recent_from, left / 2)?;
            due.truncate(left - recent.len());
        }
        let mut removed = 0;
        let mut part_steps = left as u64 * PART_STEPS_PER_KEY;
        let steps_end = state.usage.steps + reaper::ENTRY_STEPS_MAX;
        let mut unseen = due.iter();
        let mut ahead = ReadAhead::new(state);
        for (number, key) in recent.iter().chain(&mut unseen).enumerate() {
            ahead
                .step(state, recent.iter().chain(&due).skip(number), |probe, key| look_up(probe, state, key));
            removed += u64::from(wake(state, key, &mut part_steps)?);
            if state.usage.steps > steps_end {
                break;
            }
        }
        // Many keys can have the same wake time. The next search begins where this one has ended.
        // From an earlier record, the store would have to step over all removed ones.
        match unseen.next().or(if is_behind { due.last() } else { None }) {
            Some(next) => self.next = next.clone(),
            None => self.advance(&*state, after_ms)?,
        }
        self.take_wakes(state);
        Ok(removed)
    }

    /// Notes the expiry records that the entry has written. Only an import writes wake times
    /// that have passed.
    fn take_wakes(&mut self, state: &mut Overlay<'_>) {
        for (database, wake_ms) in state.cleanup.take_wakes() {
            if state.import.is_some_and(|scope| scope.contains(database)) {
                continue;
            }
            if wake_ms <= state.entry.now().0 {
                self.next = start_of(0);
            }
            self.last_ms = self.last_ms.max(wake_ms);
            if (state.entry.now().0 + 1..state.entry.now().0 + AHEAD_MS).contains(&wake_ms) {
                self.soon_ms.insert(wake_ms);
            } else {
                self.later_ms = self.later_ms.min(wake_ms);
            }
        }
    }

    /// Plans ahead, after all expiry records before `from_ms` were removed.
    fn advance(&mut self, reader: &dyn Reader, from_ms: u64) -> Result<(), StoreError> {
        self.soon_ms = self.soon_ms.split_off(&from_ms);
        if self.later_ms < from_ms {
            let end_ms = from_ms.saturating_add(AHEAD_MS);
            let beyond_ms = if self.last_ms < end_ms { u64::MAX } else { end_ms };
            self.later_ms = first_wake(reader, from_ms, end_ms)?.unwrap_or(beyond_ms);
        }
        Ok(())
    }
}

/// Reads the records that [`wake`] needs for an expiry record.
fn look_up(probe: &Probe, state: &Overlay<'_>, expiry_key: &[u8]) {
    if let Some((_, head_key)) = parse_expiry_key(expiry_key)
        && state.databases.owns(&head_key)
    {
        _ = probe.get(&head_key);
        _ = Removal::load(probe, &head_key);
    }
}

/// Processes a due expiry record, and returns whether its key expired and was removed. Removing
/// parts of a collection consumes `part_steps`.
fn wake(state: &mut Overlay<'_>, expiry_key: &Bytes, part_steps: &mut u64) -> Result<bool, StoreError> {
    let (_, head_key) =
        parse_expiry_key(expiry_key).ok_or_else(|| corrupt("an expiry record", "its key is too short"))?;
    state.put(expiry_key.clone(), None);
    // The key lives on in another shard, which may have given it a later expiry.
    if !state.databases.owns(&head_key) {
        return Ok(false);
    }
    let Some(record) = state.get(&head_key)? else { return Ok(false) };
    let (head, tail) = Head::of_scan(&head_key, record);
    let database = database_of(&head_key);
    let key = user_key(&head_key, &tail);
    let is_over = head.end().is_some_and(|end| end <= state.entry.now());
    // If the key's database was emptied, the key was already gone, and doesn't count as expired.
    let was_emptied = head.revision < state.databases[database].at;
    let has_parts = head.value.reaped_from().is_some_and(|first| first <= state.entry.now());
    if is_over || was_emptied && has_parts {
        state.remove(head_key, &key, &head)?;
        return Ok(!was_emptied && state.notify_expired(database, &key, &head));
    }
    if has_parts {
        parts::reap(state, head_key, &key, head, part_steps)?;
    } else {
        let wake = state.due(head.expiry, &head.value);
        state.reschedule(head_key, &key, &head, &Head { wake, ..head.clone() })?;
    }
    Ok(false)
}

impl Overlay<'_> {
    /// Announces and records the removal of a key whose [end](Head::end) has passed. Returns true
    /// if the key itself expired, and false if its last field did.
    pub(crate) fn notify_expired(&mut self, database: Database, key: &[u8], head: &Head) -> bool {
        let has_expired = head.end() == head.expiry;
        self.trace(database, key, if has_expired { Effect::Expiry } else { Effect::FieldExpiry });
        let events: &[&'static str] = if has_expired { &["expired"] } else { &["hexpired", "del"] };
        events.iter().for_each(|event| self.outbox.notify(database, key, event));
        if has_expired {
            stream::enqueue(self, database, key, head);
        }
        has_expired
    }
}

/// Lower bound of the store keys of expiry records with this wake time.
fn start_of(wake_ms: u64) -> Bytes {
    expiry_key(wake_ms, &[0])
}

/// Returns the first wake time from `from_ms` to below `end_ms`.
fn first_wake(reader: &dyn Reader, from_ms: u64, end_ms: u64) -> Result<Option<u64>, StoreError> {
    let mut first = None;
    reader.scan(&start_of(from_ms), &start_of(end_ms), &mut |key, _| {
        first = Some(parse_expiry_key(&key).map_or(from_ms, |(wake_ms, _)| wake_ms));
        false
    })?;
    Ok(first)
}
