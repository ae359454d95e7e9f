//! A consumer group's pending entries list, indexed by id, by consumer and by delivery time.
//!
//! A removed consumer's entries may linger as [leftovers](super::leftovers), which don't count as
//! pending.

use std::ops::Range;

use bytes::Bytes;

use super::{
    Stream, StreamId,
    groups::{Consumer, Group, numbered, part},
    second_tree::{PENDING, PENDING_BY_CONSUMER, PENDING_BY_TIME, joined, parse},
};
use crate::{
    Failure, ReadAhead,
    codec::put_varint,
    data::{
        collection::{Cursor, Records},
        read_ahead::{Probe, Upcoming},
    },
    store::layout::corrupt,
};

/// The consumer number used for released entries.
const NOBODY: u32 = u32::MAX;

/// Sections of the order by time. Released entries come first.
const RELEASED: u8 = 0;
const DELIVERED: u8 = 1;
/// Section of entries that the stream no longer has: see [`Stream::set_aside`].
const SET_ASIDE: u8 = 2;

/// Number of leftovers that [`Stream::remove_some_pending`] finds with one search.
const REMOVED_AT_ONCE: usize = 8;

/// Last delivery of an entry that no consumer has acknowledged.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Pending {
    /// Number of the consumer. `None`: `XNACK` has released the entry.
    pub(crate) consumer: Option<u32>,
    /// Cluster time of the delivery, or 0 for a released entry.
    pub(crate) delivered_ms: u64,
    pub(crate) deliveries: u64,
}

/// Record of a pending entry, with its place in the order by time.
#[derive(Debug, Clone, Copy)]
struct Placed {
    pending: Pending,
    section: u8,
    turn: u64,
}

/// Callback for each pending entry. Returns false to stop.
type Visit<'v, R> = &'v mut dyn FnMut(&mut R, StreamId, Pending) -> Result<bool, Failure>;

/// Like [`Visit`], but also called with `None` for each leftover. There can be millions of them in
/// a row, so a write must be able to stop among them.
type VisitAny<'v, R> = &'v mut dyn FnMut(&mut R, StreamId, Option<Pending>) -> Result<bool, Failure>;

impl Pending {
    pub(crate) fn released(deliveries: u64) -> Pending {
        Pending { consumer: None, delivered_ms: 0, deliveries }
    }

    /// Milliseconds since the delivery. A released entry has been idle for longer than any limit.
    pub(crate) fn idle_ms(&self, now_ms: u64) -> u64 {
        self.consumer.map_or(u64::MAX, |_| now_ms.saturating_sub(self.delivered_ms))
    }

    /// Returns `None` if the entry's consumer is in `removed`, which must be sorted.
    fn unless_of(self, removed: &[u32]) -> Option<Pending> {
        self.consumer.is_none_or(|number| removed.binary_search(&number).is_err()).then_some(self)
    }
}

impl Stream {
    pub(crate) fn pending(
        &self,
        records: &mut impl Records,
        group: &Group,
        id: StreamId,
    ) -> Result<Option<Pending>, Failure> {
        let Some(placed) = self.placed(records, group, id)? else { return Ok(None) };
        Ok(placed.pending.unless_of(&self.removed_consumers(records, group)?))
    }

    /// Reads the pages that changing or removing a pending entry needs.
    pub(crate) fn probe_pending(&self, probe: &mut Probe, group: &Group, id: StreamId) {
        if let Ok(Some(placed)) = self.placed(probe, group, id) {
            _ = self.lookup(probe, &placed.time_key(group));
            _ = self.lookup(probe, &own_key(group, &placed.pending, id));
        }
    }

    /// Reads the pages that delivering a pending entry again needs.
    pub(crate) fn probe_delivery(&self, probe: &mut Probe, group: &Group, id: StreamId) {
        self.probe_pending(probe, group, id);
        _ = self.get(probe, id);
    }

    /// Looks for the entry of the pending id that is `distance` places after this one.
    pub(crate) fn probe_pending_after(&self, probe: &mut Probe, group: &Group, id: StreamId, distance: u64) {
        if let Ok(Some((key, _))) = self.entry_after(probe, [&part(group, PENDING), &id.key()], distance)
            && let Ok(id) = StreamId::of_key(&key)
        {
            _ = self.contains(probe, id);
        }
    }

    /// Number of pending entries of a group, or of one consumer.
    pub(crate) fn count_pending(
        &self,
        records: &mut impl Records,
        group: &Group,
        consumer: Option<u32>,
    ) -> Result<u64, Failure> {
        if let Some(number) = consumer {
            return self.count(records, &own_prefix(group, number));
        }
        let mut count = self.count(records, &part(group, PENDING))?;
        for number in self.removed_consumers(records, group)? {
            count = count.saturating_sub(self.count(records, &own_prefix(group, number))?);
        }
        Ok(count)
    }

    /// Visits the consumers that have pending entries, each with the number of these entries.
    /// Spends no time on other consumers.
    pub(crate) fn visit_busy_consumers<R: Records>(
        &self,
        records: &mut R,
        group: &Group,
        visit: &mut dyn FnMut(&mut R, Consumer, u64) -> Result<(), Failure>,
    ) -> Result<(), Failure> {
        let removed = self.removed_consumers(records, group)?;
        let mut entries = Cursor::default();
        let mut consumers = Cursor::default();
        let mut next = self.first_pending_from(records, &mut entries, group, 0)?;
        while let (start, Some(number)) = next {
            next = self.first_pending_from(records, &mut entries, group, number + 1)?;
            if removed.binary_search(&number).is_err() {
                let consumer = self.next_consumer(records, &mut consumers, group, number)?;
                visit(records, consumer, next.0.saturating_sub(start))?;
            }
        }
        Ok(())
    }

    /// Returns the position after the entries of all consumers below `number`, and the consumer
    /// whose entries begin there.
    fn first_pending_from(
        &self,
        records: &mut impl Records,
        cursor: &mut Cursor,
        group: &Group,
        number: u32,
    ) -> Result<(u64, Option<u32>), Failure> {
        let consumer_of = |key: &[u8]| {
            let found = key.strip_prefix(&part(group, PENDING_BY_CONSUMER))?.first_chunk()?;
            Some(u32::from_be_bytes(*found)).filter(|found| (number..NOBODY).contains(found))
        };
        let (position, item) = self.second.seek(records, &self.pages, cursor, &own_prefix(group, number))?;
        let consumer = match item {
            Some(item) => consumer_of(item.key),
            None if position < self.second.len() => consumer_of(&self.key_at(records, position)?),
            None => None,
        };
        Ok((position, consumer))
    }

    pub(crate) fn count_released(&self, records: &mut impl Records, group: &Group) -> Result<u64, Failure> {
        self.count_pending(records, group, Some(NOBODY))
    }

    /// Ids of the released entries of a group, in the order of their release.
    pub(crate) fn released(
        &self,
        records: &mut impl Records,
        group: &Group,
    ) -> Result<Vec<StreamId>, Failure> {
        let mut ids = Vec::new();
        for section in [RELEASED, SET_ASIDE] {
            self.visit_section(records, group, section, &mut |_, id, pending| {
                ids.extend(pending.consumer.is_none().then_some(id));
                Ok(true)
            })?;
        }
        Ok(ids)
    }

    /// Ids of the first and the last pending entry of a group.
    pub(crate) fn pending_ends(
        &self,
        records: &mut impl Records,
        group: &Group,
    ) -> Result<Option<(StreamId, StreamId)>, Failure> {
        let mut ends = None;
        for range in self.runs_by_id(records, group)?.into_iter().filter(|range| !range.is_empty()) {
            let mut id = |at| StreamId::of_key(&self.key_at(records, at)?);
            let (first, last) = (id(range.start)?, id(range.end - 1)?);
            ends = Some(ends.map_or((first, last), |(low, high)| (first.min(low), last.max(high))));
        }
        Ok(ends)
    }

    /// Returns ranges of positions that have all pending entries and no leftovers. Each range is in
    /// the order of the ids.
    fn runs_by_id(&self, records: &mut impl Records, group: &Group) -> Result<Vec<Range<u64>>, Failure> {
        let removed = self.removed_consumers(records, group)?;
        let mut runs = Vec::new();
        if removed.is_empty() {
            runs.push(self.range(records, &part(group, PENDING), &[])?);
            return Ok(runs);
        }
        let prefix = part(group, PENDING_BY_CONSUMER);
        let mut left = self.range(records, &prefix, &[])?;
        while !left.is_empty() {
            let number = parse(self.key_at(records, left.start)?, |from| {
                from.slice(prefix.len())?;
                from.array().map(u32::from_be_bytes)
            })?;
            let end = self.range(records, &own_prefix(group, number), &[])?.end.max(left.start + 1);
            runs.extend(removed.binary_search(&number).is_err().then_some(left.start..end));
            left.start = end;
        }
        Ok(runs)
    }

    /// Visits the pending entries of a group, or of one consumer, from an id on.
    pub(crate) fn visit_pending<R: Records>(
        &self,
        records: &mut R,
        group: &Group,
        consumer: Option<u32>,
        from: StreamId,
        visit: Visit<R>,
    ) -> Result<(), Failure> {
        let Some(number) = consumer else {
            return self.visit_by_id(records, group, from, &mut |records, id, pending| {
                pending.map_or(Ok(true), |pending| visit(records, id, pending))
            });
        };
        let own = own_prefix(group, number);
        let mut ahead = ReadAhead::for_guesses(records.unmetered());
        self.visit_part(records, &own, &from.key(), &mut |records, id, _| {
            ahead.step(records.unmetered(), 0.., |probe, distance: u64| {
                let Some((id, _)) = self.entry_after(probe, [&own, &id], distance)? else { return Ok(None) };
                self.placed(probe, group, StreamId::of_key(&id)?)
            });
            self.visit_one(records, group, &id, visit)
        })
    }

    /// Visits the pending entries and the leftovers of a group, from an id on.
    pub(crate) fn visit_by_id<R: Records>(
        &self,
        records: &mut R,
        group: &Group,
        from: StreamId,
        visit: VisitAny<R>,
    ) -> Result<(), Failure> {
        let removed = self.removed_consumers(records, group)?;
        self.visit_part(records, &part(group, PENDING), &from.key(), &mut |records, key, value| {
            visit(records, StreamId::of_key(&key)?, Placed::parse(value)?.pending.unless_of(&removed))
        })
    }

    /// Visits the released entries of a group in the order of their release, and then the other
    /// pending entries and the leftovers in the order of their delivery. Skips entries that were
    /// set aside.
    pub(crate) fn visit_longest_idle<R: Records>(
        &self,
        records: &mut R,
        group: &Group,
        visit: VisitAny<R>,
    ) -> Result<(), Failure> {
        let removed = self.removed_consumers(records, group)?;
        let visit: Visit<R> = &mut |records, id, pending| visit(records, id, pending.unless_of(&removed));
        let by_time = part(group, PENDING_BY_TIME);
        let mut ahead = ReadAhead::for_guesses(records.unmetered());
        self.visit_part(records, &by_time, &[], &mut |records, key, id| {
            ahead.step(records.unmetered(), 0.., |probe, distance: u64| {
                let Some((_, id)) = self.entry_after(probe, [&by_time, &key], distance)? else {
                    return Ok(false);
                };
                let id = StreamId::of_key(&id)?;
                _ = self.placed(probe, group, id);
                self.contains(probe, id)
            });
            Ok(key.first() != Some(&SET_ASIDE) && self.visit_one(records, group, &id, visit)?)
        })
    }

    /// Makes an entry pending, or changes its delivery.
    pub(crate) fn put_pending(
        &mut self,
        records: &mut impl Records,
        group: &Group,
        id: StreamId,
        pending: &Pending,
    ) -> Result<(), Failure> {
        let old = self.placed(records, group, id)?;
        if old.is_none_or(|old| old.pending.consumer != pending.consumer) {
            if let Some(old) = old {
                self.take(records, &own_key(group, &old.pending, id))?;
            }
            self.put(records, &own_key(group, pending, id), &[])?;
        }
        let section = if pending.consumer.is_some() { DELIVERED } else { RELEASED };
        self.place(records, group, id, old, pending, section)
    }

    /// Hides a leftover, or a pending entry that the stream no longer has, from
    /// [`Stream::visit_longest_idle`]. They would otherwise gather at the start of that order.
    pub(crate) fn set_aside(
        &mut self,
        records: &mut impl Records,
        group: &Group,
        id: StreamId,
    ) -> Result<(), Failure> {
        let Some(old) = self.placed(records, group, id)? else { return Ok(()) };
        self.place(records, group, id, Some(old), &old.pending, SET_ASIDE)
    }

    /// Returns the deleted entries among the first `count_max` that were set aside. Leftovers
    /// could hide them in any number, so this finds none until the reaper has removed those.
    pub(crate) fn deleted_aside(
        &self,
        records: &mut impl Records,
        group: &Group,
        count_max: usize,
    ) -> Result<Vec<StreamId>, Failure> {
        let mut ids = Vec::new();
        if self.has_leftovers {
            return Ok(ids);
        }
        let mut left = count_max;
        self.visit_section(records, group, SET_ASIDE, &mut |records, id, _| {
            if !self.contains(records, id)? {
                ids.push(id);
            }
            left = left.saturating_sub(1);
            Ok(left > 0)
        })?;
        Ok(ids)
    }

    /// Removes an entry from the pending entries of a group. Returns whether the entry was pending.
    pub(crate) fn remove_pending(
        &mut self,
        records: &mut impl Records,
        group: &Group,
        id: StreamId,
    ) -> Result<bool, Failure> {
        if self.has_leftovers && self.pending(records, group, id)?.is_none() {
            return Ok(false);
        }
        let Some(old) = self.take_placed(records, group, id)? else { return Ok(false) };
        self.take(records, &own_key(group, &old.pending, id))?;
        Ok(true)
    }

    /// Removes a few leftovers of a consumer. Returns whether it had any.
    pub(super) fn remove_some_pending(
        &mut self,
        records: &mut impl Records,
        group: &Group,
        consumer: u32,
    ) -> Result<bool, Failure> {
        let own = own_prefix(group, consumer);
        let mut ids = Vec::new();
        self.visit_part(records, &own, &[], &mut |_, id, _| {
            ids.push(StreamId::of_key(&id)?);
            Ok(ids.len() < REMOVED_AT_ONCE)
        })?;
        let start = self.second.rank(records, &self.pages, &own)?;
        self.second.cut(records, &mut self.pages, start..start + ids.len() as u64)?;
        let mut upcoming = Upcoming::new(records, &ids);
        while let Some(id) = upcoming.next(records, |probe, id| self.probe_pending(probe, group, *id)) {
            self.take_placed(records, group, *id)?;
        }
        Ok(!ids.is_empty())
    }

    fn placed(
        &self,
        records: &mut impl Records,
        group: &Group,
        id: StreamId,
    ) -> Result<Option<Placed>, Failure> {
        self.lookup(records, &pending_key(group, id))?.map(Placed::parse).transpose()
    }

    /// Writes the record of a pending entry, and moves the entry in the order by time.
    fn place(
        &mut self,
        records: &mut impl Records,
        group: &Group,
        id: StreamId,
        old: Option<Placed>,
        pending: &Pending,
        section: u8,
    ) -> Result<(), Failure> {
        if let Some(old) = old {
            self.take(records, &old.time_key(group))?;
        }
        let turn = self.next_turn(records, time_prefix(group, section, pending).to_vec())?;
        let placed = Placed { pending: *pending, section, turn };
        self.put(records, &placed.time_key(group), &id.key())?;
        self.put(records, &pending_key(group, id), &placed.encode())
    }

    /// Removes a pending entry from the orders by id and by time.
    fn take_placed(
        &mut self,
        records: &mut impl Records,
        group: &Group,
        id: StreamId,
    ) -> Result<Option<Placed>, Failure> {
        let Some(record) = self.take(records, &pending_key(group, id))? else { return Ok(None) };
        let old = Placed::parse(record)?;
        self.take(records, &old.time_key(group))?;
        Ok(Some(old))
    }

    fn visit_section<R: Records>(
        &self,
        records: &mut R,
        group: &Group,
        section: u8,
        visit: Visit<R>,
    ) -> Result<(), Failure> {
        let prefix = [&part(group, PENDING_BY_TIME)[..], &[section]].concat();
        self.visit_part(records, &prefix, &[], &mut |records, _, id| {
            self.visit_one(records, group, &id, visit)
        })
    }

    /// Visits the pending entry that one of the other orders names.
    fn visit_one<R: Records>(
        &self,
        records: &mut R,
        group: &Group,
        id: &[u8],
        visit: Visit<R>,
    ) -> Result<bool, Failure> {
        let id = StreamId::of_key(id)?;
        let placed = self.placed(records, group, id)?;
        visit(
            records,
            id,
            placed.ok_or_else(|| corrupt("a consumer group", "a delivery is missing"))?.pending,
        )
    }
}

impl Placed {
    fn encode(&self) -> Vec<u8> {
        let Pending { consumer, delivered_ms, deliveries } = self.pending;
        let consumer = consumer.map_or(0, |number| u64::from(number) + 1);
        let mut record = Vec::with_capacity(size_of::<Placed>());
        record.push(self.section);
        for number in [consumer, delivered_ms, deliveries, self.turn] {
            put_varint(&mut record, number);
        }
        record
    }

    fn parse(record: Bytes) -> Result<Placed, Failure> {
        parse(record, |from| {
            let section = from.byte()?;
            let consumer = from.varint_u32()?.checked_sub(1);
            let pending = Pending { consumer, delivered_ms: from.varint()?, deliveries: from.varint()? };
            Ok(Placed { pending, section, turn: from.varint()? })
        })
    }

    fn time_key(&self, group: &Group) -> [u8; 23] {
        joined(&[&time_prefix(group, self.section, &self.pending), &self.turn.to_be_bytes()])
    }
}

fn pending_key(group: &Group, id: StreamId) -> [u8; 22] {
    joined(&[&part(group, PENDING), &id.key()])
}

fn own_prefix(group: &Group, consumer: u32) -> Vec<u8> {
    numbered(&part(group, PENDING_BY_CONSUMER), consumer)
}

fn own_key(group: &Group, pending: &Pending, id: StreamId) -> [u8; 26] {
    let consumer = pending.consumer.unwrap_or(NOBODY);
    joined(&[&part(group, PENDING_BY_CONSUMER), &consumer.to_be_bytes(), &id.key()])
}

fn time_prefix(group: &Group, section: u8, pending: &Pending) -> [u8; 15] {
    joined(&[&part(group, PENDING_BY_TIME), &[section], &pending.delivered_ms.to_be_bytes()])
}

/// Returns the keys and values of a new pending entry, in all three orders.
pub(super) fn pending_entries(
    group: &Group,
    id: StreamId,
    pending: Pending,
    turn: u64,
) -> [(Vec<u8>, Vec<u8>); 3] {
    let section = if pending.consumer.is_some() { DELIVERED } else { RELEASED };
    let placed = Placed { pending, section, turn };
    [
        (pending_key(group, id).to_vec(), placed.encode()),
        (own_key(group, &pending, id).to_vec(), Vec::new()),
        (placed.time_key(group).to_vec(), id.key().to_vec()),
    ]
}
