//! Pending entries of a consumer group, in three orders: by id, by consumer, and by the time of
//! their delivery.

use bytes::Bytes;

use super::{
    Stream, StreamId,
    groups::{Group, numbered, part},
    second_tree::{PENDING, PENDING_BY_CONSUMER, PENDING_BY_TIME, parse},
};
use crate::{
    Failure,
    codec::put_varint,
    data::collection::Records,
    mutants::{Mutant, planted},
    store::layout::damaged,
};

/// Stands for the consumer of released entries.
const NOBODY: u32 = u32::MAX;

/// Sections of the order by time. Released entries come first.
const RELEASED: u8 = 0;
const DELIVERED: u8 = 1;
/// Section of entries that the stream no longer has: see [`Stream::set_aside`].
const SET_ASIDE: u8 = 2;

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

impl Pending {
    pub(crate) fn released(deliveries: u64) -> Pending {
        Pending { consumer: None, delivered_ms: 0, deliveries }
    }

    /// Milliseconds since the delivery. A released entry has been idle for longer than any limit.
    pub(crate) fn idle_ms(&self, now_ms: u64) -> u64 {
        self.consumer.map_or(u64::MAX, |_| now_ms.saturating_sub(self.delivered_ms))
    }
}

impl Stream {
    pub(crate) fn pending(
        &self,
        records: &mut impl Records,
        group: &Group,
        id: StreamId,
    ) -> Result<Option<Pending>, Failure> {
        Ok(self.placed(records, group, id)?.map(|placed| placed.pending))
    }

    /// Number of pending entries of a group, or of one consumer.
    pub(crate) fn count_pending(
        &self,
        records: &mut impl Records,
        group: &Group,
        consumer: Option<u32>,
    ) -> Result<u64, Failure> {
        match consumer {
            None => self.count(records, &part(group, PENDING)),
            Some(number) => self.count(records, &own_prefix(group, number)),
        }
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
        let range = self.range(records, &part(group, PENDING), &[])?;
        if range.is_empty() {
            return Ok(None);
        }
        let mut id = |at| StreamId::of_key(&self.key_at(records, at)?);
        Ok(Some((id(range.start)?, id(range.end - 1)?)))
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
            let prefix = part(group, PENDING);
            return self.visit_part(records, &prefix, &from.key(), &mut |records, key, value| {
                visit(records, StreamId::of_key(&key)?, Placed::parse(value)?.pending)
            });
        };
        self.visit_part(records, &own_prefix(group, number), &from.key(), &mut |records, id, _| {
            self.visit_one(records, group, &id, visit)
        })
    }

    /// Visits the released entries of a group in the order of their release, and then the other
    /// pending entries in the order of their delivery. Skips entries that were set aside.
    pub(crate) fn visit_longest_idle<R: Records>(
        &self,
        records: &mut R,
        group: &Group,
        visit: Visit<R>,
    ) -> Result<(), Failure> {
        self.visit_part(records, &part(group, PENDING_BY_TIME), &[], &mut |records, key, id| {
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
            if let Some(old) = old
                && !planted(Mutant::ClaimLeavesOwner)
            {
                self.take(records, &own_key(group, &old.pending, id))?;
            }
            self.put(records, &own_key(group, pending, id), &[])?;
        }
        let section = if pending.consumer.is_some() { DELIVERED } else { RELEASED };
        self.place(records, group, id, old, pending, section)
    }

    /// Hides a pending entry from [`Stream::visit_longest_idle`], because the stream no longer has
    /// it. Such entries would otherwise gather at the start of that order.
    pub(crate) fn set_aside(
        &mut self,
        records: &mut impl Records,
        group: &Group,
        id: StreamId,
    ) -> Result<(), Failure> {
        let Some(old) = self.placed(records, group, id)? else { return Ok(()) };
        self.place(records, group, id, Some(old), &old.pending, SET_ASIDE)
    }

    /// Removes an entry from the pending entries of a group. Returns whether the entry was pending.
    pub(crate) fn remove_pending(
        &mut self,
        records: &mut impl Records,
        group: &Group,
        id: StreamId,
    ) -> Result<bool, Failure> {
        let Some(old) = self.take_placed(records, group, id)? else { return Ok(false) };
        self.take(records, &own_key(group, &old.pending, id))?;
        Ok(true)
    }

    /// Removes all pending entries of a consumer, and returns their number.
    pub(super) fn remove_pending_of(
        &mut self,
        records: &mut impl Records,
        group: &Group,
        consumer: u32,
    ) -> Result<u64, Failure> {
        let (own, count) = (own_prefix(group, consumer), self.count_pending(records, group, Some(consumer))?);
        if count == self.count_pending(records, group, None)? {
            self.cut(records, &part(group, PENDING))?;
            self.cut(records, &part(group, PENDING_BY_TIME))?;
        } else {
            let mut ids = Vec::new();
            self.visit_part(records, &own, &[], &mut |records, id, _| {
                ids.push(StreamId::of_key(&id)?);
                records.spend(1).map(|()| true)
            })?;
            for id in ids {
                self.take_placed(records, group, id)?;
            }
        }
        self.cut(records, &own).map(|()| count)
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
        let turn = self.next_turn(records, time_prefix(group, section, pending))?;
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
        let pending = self.pending(records, group, id)?;
        visit(records, id, pending.ok_or_else(|| damaged("a consumer group", "a delivery is missing"))?)
    }
}

impl Placed {
    fn encode(&self) -> Vec<u8> {
        let Pending { consumer, delivered_ms, deliveries } = self.pending;
        let consumer = consumer.map_or(0, |number| u64::from(number) + 1);
        let mut record = vec![self.section];
        for number in [consumer, delivered_ms, deliveries, self.turn] {
            put_varint(&mut record, number);
        }
        record
    }

    fn parse(record: Bytes) -> Result<Placed, Failure> {
        parse(record, |from| {
            let (section, consumer) = (from.byte()?, from.varint_u32()?.checked_sub(1));
            let pending = Pending { consumer, delivered_ms: from.varint()?, deliveries: from.varint()? };
            Ok(Placed { pending, section, turn: from.varint()? })
        })
    }

    fn time_key(&self, group: &Group) -> Vec<u8> {
        [&time_prefix(group, self.section, &self.pending)[..], &self.turn.to_be_bytes()].concat()
    }
}

fn pending_key(group: &Group, id: StreamId) -> Vec<u8> {
    [&part(group, PENDING)[..], &id.key()].concat()
}

fn own_prefix(group: &Group, consumer: u32) -> Vec<u8> {
    numbered(&part(group, PENDING_BY_CONSUMER), consumer)
}

fn own_key(group: &Group, pending: &Pending, id: StreamId) -> Vec<u8> {
    let consumer = pending.consumer.unwrap_or(NOBODY);
    [&part(group, PENDING_BY_CONSUMER)[..], &consumer.to_be_bytes(), &id.key()].concat()
}

fn time_prefix(group: &Group, section: u8, pending: &Pending) -> Vec<u8> {
    [&part(group, PENDING_BY_TIME)[..], &[section], &pending.delivered_ms.to_be_bytes()].concat()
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
        (pending_key(group, id), placed.encode()),
        (own_key(group, &pending, id), Vec::new()),
        (placed.time_key(group), id.key().to_vec()),
    ]
}
