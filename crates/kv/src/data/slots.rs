//! Slot ownership, and cleanup of the keys in slots that a shard has lost.
//!
//! A cluster that has never split owns all slots. Right after a split, both shards still store
//! every key, but commands can neither see nor change an **unowned key**. A pinned database is
//! owned entirely or not at all. The reaper makes two passes over each lost range:
//!
//! 1. It subtracts the keys from the [`Counts`]. This only reads, so `DBSIZE` is soon exact again.
//! 2. It deletes their records, without notifying subscribers, caches or `WATCH`.
//!
//! Per-slot counts would be exact immediately, but would cost every cluster an extra record write
//! per new key.

use std::ops::Range;

use bytes::Bytes;
use pontoon_resp::cluster::{Pins, Slot, SlotRange};

use super::{counts::Counts, databases::scan_heads, overlay::Overlay, reaper, record::Head};
use crate::{
    Database, DecodeError, Limits, Reader, StoreError,
    codec::{Decoder, Encoding, put_list, put_varint},
    redis::slot::ScanPosition,
    store::{
        layout::{
            CHUNK_BYTES, CLAIMS, LOST_SLOTS, SLOTS, SYSTEM, corrupt, database_of, position_of, system_key,
            user_key,
        },
        try_scan,
    },
};

/// Number of keys that the reaper can count in the time of removing one.
const COUNTED_PER_REMOVED: u64 = 4;
/// Work multiplier for empty entries, which no client is waiting for.
const IDLE_FACTOR: u64 = 4;

/// A slot range plus the database pins, which together determine a set of keys.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub(crate) struct Placement {
    pub(crate) slots: SlotRange,
    pub(crate) pins: Pins,
}

/// Slots that a split has taken, and the progress of the reaper through their keys.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct LostSlots {
    slots: SlotRange,
    pass: Pass,
    /// Where the pass resumes.
    next: (Database, ScanPosition),
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum Pass {
    Counting,
    Removing,
}

impl Placement {
    /// Reads the shard's own placement.
    pub(crate) fn load(reader: &dyn Reader) -> Result<Placement, StoreError> {
        let Some(record) = reader.get(&[SYSTEM, SLOTS])? else { return Ok(Placement::default()) };
        Placement::decode(record).map_err(|error| corrupt("the range of slots", error))
    }

    pub(crate) fn save(self, state: &mut Overlay<'_>) {
        state.databases.own = self;
        state.put(system_key(SLOTS, b""), Some(self.encode()));
    }

    /// The scan positions of a database that belong to the slots. A pin changes no key's position.
    pub(crate) fn positions(&self, database: Database) -> Range<ScanPosition> {
        match self.pins.get(database.number()) {
            None => ScanPosition::range(self.slots),
            Some(pin) if self.slots.contains(pin) => ScanPosition(0)..ScanPosition::END,
            Some(_) => ScanPosition::END..ScanPosition::END,
        }
    }

    pub(crate) fn contains(&self, head_key: &[u8]) -> bool {
        self.positions(database_of(head_key)).contains(&position_of(head_key))
    }
}

/// Gives up all slots outside of `slots`. From now on, their keys don't exist in this shard.
pub(crate) fn keep(slots: SlotRange, state: &mut Overlay<'_>) {
    let Placement { slots: before, pins } = state.databases.own;
    let below = before.split(slots.first).map(|(lower, _)| lower);
    let above = Slot::new(slots.last.number() + 1).and_then(|at| before.split(at)).map(|(_, upper)| upper);
    for lost in below.into_iter().chain(above) {
        let lost = LostSlots::begin(lost, Pass::Counting);
        state.put(lost.key(), Some(lost.encode()));
        state.databases.has_lost_slots = true;
    }
    Placement { slots, pins }.save(state);
}

/// Works on the lost slots at the end of an entry, for about the time of removing `share` keys.
pub(crate) fn reap(
    state: &mut Overlay<'_>,
    share: u64,
    is_idle: bool,
    limits: &Limits,
) -> Result<(), StoreError> {
    if !state.databases.has_lost_slots {
        return Ok(());
    }
    state.drop_lost_indexes()?;
    let mut all = LostSlots::load_all(&*state)?;
    // The entry of the split counts as much as an entry ever does. So a small shard never shows
    // wrong counts.
    let is_new = all.iter().any(|lost| *lost == LostSlots::begin(lost.slots, Pass::Counting));
    let share = if is_new { limits.chunks_freed_max.into() } else { share };
    let share = if is_new || is_idle { share * IDLE_FACTOR } else { share };
    let mut left = share.min(reaper::ENTRY_STEPS_MAX) * COUNTED_PER_REMOVED;
    while left > 0
        && let Some((at, lost)) = all.iter_mut().enumerate().min_by_key(|(_, lost)| lost.pass)
        && !(is_new && lost.pass == Pass::Removing)
    {
        let is_done = lost.advance(state, &mut left)?;
        state.put(lost.key(), (!is_done).then(|| lost.encode()));
        if is_done {
            all.remove(at);
        }
    }
    if all.is_empty() {
        state.databases.has_lost_slots = false;
        remove_claims(state)?;
    }
    Ok(())
}

/// Removes the claims of all waiting clients, because a claim doesn't name its slot. A client that
/// still waits makes a new one.
fn remove_claims(state: &mut Overlay<'_>) -> Result<(), StoreError> {
    let mut keys = Vec::new();
    try_scan(&*state, &[SYSTEM, CLAIMS], &[SYSTEM, CLAIMS + 1], |key, _| {
        keys.push(key);
        Ok(())
    })?;
    keys.into_iter().for_each(|key| state.put(key, None));
    Ok(())
}

impl LostSlots {
    pub(crate) fn load_all(reader: &dyn Reader) -> Result<Vec<LostSlots>, StoreError> {
        let mut all = Vec::new();
        try_scan(reader, &[SYSTEM, LOST_SLOTS], &[SYSTEM, LOST_SLOTS + 1], |_, record| {
            all.push(LostSlots::decode(record).map_err(|error| corrupt("a range of lost slots", error))?);
            Ok(())
        })?;
        Ok(all)
    }

    pub(super) fn is_counting(&self) -> bool {
        self.pass == Pass::Counting
    }

    /// Whether the reaper is yet to subtract the key of this head record from the counts.
    pub(crate) fn will_count(&self, head_key: &[u8], pins: Pins) -> bool {
        self.pass == Pass::Counting && self.will_remove(head_key, pins) && self.next <= place_of(head_key)
    }

    /// Whether the reaper is yet to remove this head record.
    pub(crate) fn will_remove(&self, head_key: &[u8], pins: Pins) -> bool {
        let is_ahead = self.pass == Pass::Counting || self.next <= place_of(head_key);
        is_ahead && Placement { slots: self.slots, pins }.contains(head_key)
    }

    fn begin(slots: SlotRange, pass: Pass) -> LostSlots {
        LostSlots { slots, pass, next: (Database::FIRST, ScanPosition(0)) }
    }

    fn key(&self) -> Bytes {
        system_key(LOST_SLOTS, &self.slots.first.number().to_be_bytes())
    }

    /// Continues the pass in one database until the budget `left` runs out. Counting a key costs 1,
    /// or more for a long record. Returns whether all keys have been removed.
    fn advance(&mut self, state: &mut Overlay<'_>, left: &mut u64) -> Result<bool, StoreError> {
        let (database, from) = self.next;
        let Range { start, end } = Placement { slots: self.slots, ..state.databases.own }.positions(database);
        let cost = if self.pass == Pass::Counting { 1 } else { COUNTED_PER_REMOVED };
        let mut counted = Counts::default();
        let mut removed = Vec::new();
        let mut last = None;
        let mut stopped = None;
        scan_heads(&*state, database, from.clamp(start, end)..end, &mut |key, record| {
            // A position can't tell its keys apart, so they belong to the same step.
            let position = position_of(&key);
            if *left == 0 && last != Some(position) {
                stopped = Some(position);
                return false;
            }
            last = Some(position);
            *left = left.saturating_sub(cost * (1 + (record.len() / CHUNK_BYTES) as u64));
            let (head, tail) = Head::of_scan(&key, record);
            match self.pass {
                Pass::Counting if head.revision < state.databases[database].at => {}
                Pass::Counting => counted.add(1, &user_key(&key, &tail), &head),
                Pass::Removing => removed.push((user_key(&key, &tail), key, head)),
            }
            true
        })?;
        if counted.keys > 0 {
            state.count(database, |counts| counts.subtract(counted))?;
        }
        for (user_key, key, head) in removed {
            state.remove_unowned(key, &user_key, &head)?;
        }
        match (stopped, Database::new(database.number() + 1), self.pass) {
            (Some(position), ..) => self.next = (database, position),
            (None, Some(next), _) => self.next = (next, ScanPosition(0)),
            (None, None, Pass::Counting) => *self = LostSlots::begin(self.slots, Pass::Removing),
            (None, None, Pass::Removing) => return Ok(true),
        }
        Ok(false)
    }
}

fn place_of(head_key: &[u8]) -> (Database, ScanPosition) {
    (database_of(head_key), position_of(head_key))
}

pub(crate) fn read_database(from: &mut Decoder) -> Result<Database, DecodeError> {
    Database::new(from.byte()?).ok_or(DecodeError::Invalid("an unknown database"))
}

impl Encoding for Placement {
    const NAME: &'static str = "range of slots";
    const VERSION: u8 = 1;

    fn write(&self, out: &mut Vec<u8>) {
        self.slots.write(out);
        put_list(out, &self.pins.iter().collect::<Vec<_>>(), |out, (database, pin)| {
            out.push(*database);
            pin.write(out);
        });
    }

    fn read(from: &mut Decoder) -> Result<Placement, DecodeError> {
        let mut placement = Placement { slots: SlotRange::read(from)?, pins: Pins::default() };
        for (database, pin) in from.list(2, |from| Ok((read_database(from)?, Slot::read(from)?)))? {
            placement.pins.set(database.number(), Some(pin));
        }
        Ok(placement)
    }
}

impl Encoding for LostSlots {
    const NAME: &'static str = "range of lost slots";
    const VERSION: u8 = 1;

    fn write(&self, out: &mut Vec<u8>) {
        let (database, position) = self.next;
        self.slots.write(out);
        out.extend([u8::from(self.pass == Pass::Removing), database.number()]);
        put_varint(out, position.0);
    }

    fn read(from: &mut Decoder) -> Result<LostSlots, DecodeError> {
        let slots = SlotRange::read(from)?;
        let pass = if from.bool("is removing")? { Pass::Removing } else { Pass::Counting };
        let database = read_database(from)?;
        let position = ScanPosition(from.varint()?);
        if position >= ScanPosition::END {
            return Err(DecodeError::Invalid("the scan position is out of range"));
        }
        Ok(LostSlots { slots, pass, next: (database, position) })
    }
}

impl Encoding for Slot {
    const NAME: &'static str = "slot";
    const VERSION: u8 = 1;

    fn write(&self, out: &mut Vec<u8>) {
        put_varint(out, self.number().into());
    }

    fn read(from: &mut Decoder) -> Result<Slot, DecodeError> {
        Slot::new(from.varint()?).ok_or(DecodeError::Invalid("the slot is out of range"))
    }
}

impl Encoding for SlotRange {
    const NAME: &'static str = "range of slots";
    const VERSION: u8 = 1;

    fn write(&self, out: &mut Vec<u8>) {
        self.first.write(out);
        self.last.write(out);
    }

    fn read(from: &mut Decoder) -> Result<SlotRange, DecodeError> {
        let (first, last) = (Slot::read(from)?, Slot::read(from)?);
        (first <= last).then_some(SlotRange { first, last }).ok_or(DecodeError::Invalid("no slots"))
    }
}
