//! Consumer groups of a stream: the entries of its second tree.
//!
//! Groups and consumers have numbers, which replace their names in the keys of pending entries.
//! `docs/formats.md` lists the keys under "Keys of the state store".

use std::ops::Range;

use bytes::{BufMut, Bytes};

use super::{
    Records,
    check::{Check, Order},
    member::{member_key, member_of, member_value},
    page::At,
    stream::{History, Stream, StreamId},
    tree::Direction,
};
use crate::{
    Failure, StoreError,
    codec::{DecodeError, Decoder, put_varint},
    mutants::{Mutant, planted},
    store::layout::damaged,
};

/// First byte of the keys that map a group's name to its number.
const GROUP_NAMES: u8 = 0;
/// First byte of the keys that map a group's number to its record.
const GROUPS: u8 = 1;
/// First byte of the keys of a group's consumers and pending entries. The group's number follows,
/// and then a byte for the kind of key, such as [`CONSUMERS`].
const PARTS: u8 = 2;
const CONSUMER_NAMES: u8 = 0;
const CONSUMERS: u8 = 1;
const PENDING: u8 = 2;
const PENDING_BY_CONSUMER: u8 = 3;

#[derive(Debug, Clone, Copy)]
pub(crate) struct Group {
    number: u32,
    /// Id of the last entry that was delivered to a consumer.
    pub(crate) last_id: StreamId,
    /// Number of entries that were ever added to the stream up to `last_id`. `None`: the number is
    /// unknown.
    pub(crate) entries_read: Option<u64>,
}

#[derive(Debug, Clone)]
pub(crate) struct Consumer {
    pub(crate) number: u32,
    /// Cluster time at which the consumer last read or claimed entries, in ms.
    pub(crate) seen_ms: u64,
    pub(crate) name: Bytes,
}

/// Last delivery of an entry that the consumer hasn't acknowledged.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Pending {
    /// Number of the consumer.
    pub(crate) consumer: u32,
    pub(crate) delivered_ms: u64,
    pub(crate) deliveries: u64,
}

/// Callback for each key and its value. The key is without the prefix that all visited keys share.
/// Returns false to stop.
type Visit<'v, R> = &'v mut dyn FnMut(&mut R, Bytes, Bytes) -> Result<bool, Failure>;

impl Stream {
    pub(crate) fn group(&self, records: &mut impl Records, name: &[u8]) -> Result<Option<Group>, Failure> {
        let Some(number) = self.number(records, &[GROUP_NAMES], name)? else { return Ok(None) };
        self.group_at(records, number).map(Some)
    }

    fn group_at(&self, records: &mut impl Records, number: u32) -> Result<Group, Failure> {
        let record = self.record(records, &numbered(&[GROUPS], number))?;
        parse(record, |from| {
            let last_id = StreamId(u128::from_be_bytes(from.array()?));
            Ok(Group { number, last_id, entries_read: from.varint()?.checked_sub(1) })
        })
    }

    pub(crate) fn count_groups(&self, records: &mut impl Records) -> Result<u64, Failure> {
        self.range(records, &[GROUPS]).map(|range| range.end - range.start)
    }

    /// Visits all groups in the order of their names.
    pub(crate) fn visit_groups<R: Records>(
        &self,
        records: &mut R,
        visit: &mut dyn FnMut(&mut R, Bytes, Group) -> Result<(), Failure>,
    ) -> Result<(), Failure> {
        self.visit_part(records, &[GROUP_NAMES], &[], &mut |records, key, value| {
            let (name, number) = parse_name(key, value)?;
            let group = self.group_at(records, number)?;
            visit(records, name, group).map(|()| true)
        })
    }

    /// Creates a group, whose name must be new.
    pub(crate) fn create_group(
        &mut self,
        records: &mut impl Records,
        name: &[u8],
        last_id: StreamId,
        entries_read: Option<u64>,
    ) -> Result<(), Failure> {
        let number = self.add_name(records, &[GROUP_NAMES], &[GROUPS], name)?;
        self.put_group(records, &Group { number, last_id, entries_read })
    }

    pub(crate) fn put_group(&mut self, records: &mut impl Records, group: &Group) -> Result<(), Failure> {
        let mut record = group.last_id.key().to_vec();
        put_varint(&mut record, group.entries_read.map_or(0, |read| read + 1));
        self.put(records, &numbered(&[GROUPS], group.number), record)
    }

    pub(crate) fn remove_group(
        &mut self,
        records: &mut impl Records,
        name: &[u8],
        group: &Group,
    ) -> Result<(), Failure> {
        self.cut(records, &numbered(&[PARTS], group.number))?;
        self.take(records, &numbered(&[GROUPS], group.number))?;
        let key = member_key(records, &[GROUP_NAMES], name)?;
        self.take(records, &key).map(drop)
    }

    pub(crate) fn consumer(
        &self,
        records: &mut impl Records,
        group: &Group,
        name: &[u8],
    ) -> Result<Option<Consumer>, Failure> {
        let Some(number) = self.number(records, &part(group, CONSUMER_NAMES), name)? else { return Ok(None) };
        self.consumer_at(records, group, number).map(Some)
    }

    pub(crate) fn consumer_at(
        &self,
        records: &mut impl Records,
        group: &Group,
        number: u32,
    ) -> Result<Consumer, Failure> {
        let record = self.record(records, &numbered(&part(group, CONSUMERS), number))?;
        parse(record, |from| {
            Ok(Consumer { number, seen_ms: from.varint()?, name: from.slice(from.remaining())? })
        })
    }

    pub(crate) fn count_consumers(&self, records: &mut impl Records, group: &Group) -> Result<u64, Failure> {
        self.range(records, &part(group, CONSUMERS)).map(|range| range.end - range.start)
    }

    /// Visits the consumers of a group in the order of their names.
    pub(crate) fn visit_consumers<R: Records>(
        &self,
        records: &mut R,
        group: &Group,
        visit: &mut dyn FnMut(&mut R, Consumer) -> Result<(), Failure>,
    ) -> Result<(), Failure> {
        self.visit_part(records, &part(group, CONSUMER_NAMES), &[], &mut |records, key, value| {
            let (_, number) = parse_name(key, value)?;
            let consumer = self.consumer_at(records, group, number)?;
            visit(records, consumer).map(|()| true)
        })
    }

    /// Marks a consumer as active now, and creates it if necessary. `key` is the stream's key.
    pub(crate) fn see_consumer(
        &mut self,
        records: &mut impl Records,
        key: &[u8],
        group: &Group,
        name: &Bytes,
    ) -> Result<Consumer, Failure> {
        match self.number(records, &part(group, CONSUMER_NAMES), name)? {
            Some(number) => self.put_consumer(records, group, number, name),
            None => {
                records.notify_of(key, "xgroup-createconsumer");
                self.create_consumer(records, group, name)
            }
        }
    }

    /// Creates a consumer, whose name must be new.
    pub(crate) fn create_consumer(
        &mut self,
        records: &mut impl Records,
        group: &Group,
        name: &Bytes,
    ) -> Result<Consumer, Failure> {
        let (names, numbers) = (part(group, CONSUMER_NAMES), part(group, CONSUMERS));
        let number = self.add_name(records, &names, &numbers, name)?;
        self.put_consumer(records, group, number, name)
    }

    /// Stores a consumer, and marks it as active now.
    fn put_consumer(
        &mut self,
        records: &mut impl Records,
        group: &Group,
        number: u32,
        name: &Bytes,
    ) -> Result<Consumer, Failure> {
        let consumer = Consumer { number, seen_ms: records.now().0, name: name.clone() };
        let mut record = Vec::with_capacity(name.len() + 10);
        put_varint(&mut record, consumer.seen_ms);
        record.put_slice(name);
        self.put(records, &numbered(&part(group, CONSUMERS), number), record)?;
        Ok(consumer)
    }

    /// Removes a consumer and its pending entries. Returns the number of these entries.
    pub(crate) fn remove_consumer(
        &mut self,
        records: &mut impl Records,
        group: &Group,
        consumer: &Consumer,
    ) -> Result<u64, Failure> {
        let own = numbered(&part(group, PENDING_BY_CONSUMER), consumer.number);
        let count = self.count_pending(records, group, Some(consumer.number))?;
        if count == self.count_pending(records, group, None)? {
            self.cut(records, &part(group, PENDING))?;
        } else {
            let mut keys = Vec::new();
            self.visit_part(records, &own, &[], &mut |records, id, _| {
                keys.push([&part(group, PENDING)[..], &id].concat());
                records.spend(1).map(|()| true)
            })?;
            for key in keys {
                self.take(records, &key)?;
            }
        }
        self.cut(records, &own)?;
        self.take(records, &numbered(&part(group, CONSUMERS), consumer.number))?;
        let key = member_key(records, &part(group, CONSUMER_NAMES), &consumer.name)?;
        self.take(records, &key)?;
        Ok(count)
    }

    pub(crate) fn pending(
        &self,
        records: &mut impl Records,
        group: &Group,
        id: StreamId,
    ) -> Result<Option<Pending>, Failure> {
        let entry = self.groups.get(records, &self.pages, At::Key(&pending_key(group, id)))?;
        let value = entry.map(|entry| self.pages.read_value(records, &entry.value)).transpose()?;
        value.map(|value| parse(value, Pending::read)).transpose()
    }

    /// Number of pending entries of a group, or of one consumer.
    pub(crate) fn count_pending(
        &self,
        records: &mut impl Records,
        group: &Group,
        consumer: Option<u32>,
    ) -> Result<u64, Failure> {
        let range = match consumer {
            None => self.range(records, &part(group, PENDING))?,
            Some(number) => self.range(records, &numbered(&part(group, PENDING_BY_CONSUMER), number))?,
        };
        Ok(range.end - range.start)
    }

    /// Ids of the first and the last pending entry of a group.
    pub(crate) fn pending_ends(
        &self,
        records: &mut impl Records,
        group: &Group,
    ) -> Result<Option<(StreamId, StreamId)>, Failure> {
        let range = self.range(records, &part(group, PENDING))?;
        if range.is_empty() {
            return Ok(None);
        }
        let mut id = |at| StreamId::of_key(&self.groups.nth(records, &self.pages, at)?.key);
        Ok(Some((id(range.start)?, id(range.end - 1)?)))
    }

    /// Visits the pending entries of a group, or of one consumer, from an id on.
    pub(crate) fn visit_pending<R: Records>(
        &self,
        records: &mut R,
        group: &Group,
        consumer: Option<u32>,
        from: StreamId,
        visit: &mut dyn FnMut(&mut R, StreamId, Pending) -> Result<bool, Failure>,
    ) -> Result<(), Failure> {
        let Some(number) = consumer else {
            return self.visit_part(
                records,
                &part(group, PENDING),
                &from.key(),
                &mut |records, key, value| {
                    visit(records, StreamId::of_key(&key)?, parse(value, Pending::read)?)
                },
            );
        };
        let own = numbered(&part(group, PENDING_BY_CONSUMER), number);
        self.visit_part(records, &own, &from.key(), &mut |records, key, _| {
            let id = StreamId::of_key(&key)?;
            let pending = self.pending(records, group, id)?;
            visit(records, id, pending.ok_or_else(|| damaged("a consumer group", "a delivery is missing"))?)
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
        let old = self.pending(records, group, id)?.map(|old| old.consumer);
        if old != Some(pending.consumer) {
            if let Some(old) = old
                && !planted(Mutant::ClaimLeavesOwner)
            {
                self.take(records, &own_key(group, old, id))?;
            }
            self.put(records, &own_key(group, pending.consumer, id), Vec::new())?;
        }
        let mut record = Vec::new();
        put_varint(&mut record, pending.consumer.into());
        put_varint(&mut record, pending.delivered_ms);
        put_varint(&mut record, pending.deliveries);
        self.put(records, &pending_key(group, id), record)
    }

    /// Removes an entry from the pending entries of a group. Returns whether the entry was pending.
    pub(crate) fn remove_pending(
        &mut self,
        records: &mut impl Records,
        group: &Group,
        id: StreamId,
    ) -> Result<bool, Failure> {
        let Some(old) = self.take(records, &pending_key(group, id))? else { return Ok(false) };
        let old = parse(old, Pending::read)?;
        self.take(records, &own_key(group, old.consumer, id))?;
        Ok(true)
    }

    /// Stores the name of a new group or consumer. Returns its number, which is the lowest free
    /// one.
    fn add_name(
        &mut self,
        records: &mut impl Records,
        names: &[u8],
        numbers: &[u8],
        name: &[u8],
    ) -> Result<u32, Failure> {
        records.check_length(name.len() as u64)?;
        let used = self.range(records, numbers)?;
        let (mut low, mut high) = (0, (used.end - used.start) as u32);
        while low < high {
            let middle = low + (high - low) / 2;
            let below = self.groups.rank(records, &self.pages, &numbered(numbers, middle + 1))? - used.start;
            if below > u64::from(middle) {
                low = middle + 1;
            } else {
                high = middle;
            }
        }
        let value = member_value(name, &Bytes::copy_from_slice(&low.to_be_bytes()));
        let key = member_key(records, names, name)?;
        self.put(records, &key, value.into())?;
        Ok(low)
    }

    fn number(&self, records: &mut impl Records, names: &[u8], name: &[u8]) -> Result<Option<u32>, Failure> {
        let key = member_key(records, names, name)?;
        let Some(entry) = self.groups.get(records, &self.pages, At::Key(&key))? else { return Ok(None) };
        let value = self.pages.read_value(records, &entry.value)?;
        parse_name(key.slice(names.len()..), value).map(|(_, number)| Some(number))
    }

    fn record(&self, records: &mut impl Records, key: &[u8]) -> Result<Bytes, Failure> {
        let entry = self.groups.get(records, &self.pages, At::Key(key))?;
        let entry = entry.ok_or_else(|| damaged("a consumer group", "a name has no record"))?;
        self.pages.read_value(records, &entry.value)
    }

    fn put(&mut self, records: &mut impl Records, key: &[u8], value: Vec<u8>) -> Result<(), Failure> {
        self.groups.put(records, &mut self.pages, At::Key(key), key, &value).map(drop)
    }

    fn take(&mut self, records: &mut impl Records, key: &[u8]) -> Result<Option<Bytes>, Failure> {
        self.groups.remove(records, &mut self.pages, At::Key(key))
    }

    /// Removes all keys that begin with a prefix.
    fn cut(&mut self, records: &mut impl Records, prefix: &[u8]) -> Result<(), Failure> {
        let range = self.range(records, prefix)?;
        self.groups.cut(records, &mut self.pages, range)
    }

    /// Positions of the keys that begin with a prefix.
    fn range(&self, records: &mut impl Records, prefix: &[u8]) -> Result<Range<u64>, Failure> {
        let mut after = prefix.to_vec();
        while after.last() == Some(&u8::MAX) {
            after.pop();
        }
        *after.last_mut().expect("the first byte of a key is small") += 1;
        let start = self.groups.rank(records, &self.pages, prefix)?;
        Ok(start..self.groups.rank(records, &self.pages, &after)?.max(start))
    }

    /// Visits the keys that begin with a prefix, in order. Skips keys whose part after the prefix
    /// is below `from`.
    fn visit_part<R: Records>(
        &self,
        records: &mut R,
        prefix: &[u8],
        from: &[u8],
        visit: Visit<R>,
    ) -> Result<(), Failure> {
        let skip = self.groups.rank(records, &self.pages, &[prefix, from].concat())?;
        self.groups.visit(records, &self.pages, skip, Direction::Forward, &mut |records, entry| {
            if !entry.key.starts_with(prefix) {
                return Ok(false);
            }
            let value = self.pages.read_value(records, &entry.value)?;
            visit(records, entry.key.slice(prefix.len()..), value)
        })
    }
}

impl Pending {
    fn read(from: &mut Decoder) -> Result<Pending, DecodeError> {
        Ok(Pending { consumer: from.varint_u32()?, delivered_ms: from.varint()?, deliveries: from.varint()? })
    }
}

/// Prefix of the keys of one part of a group, such as its consumers.
fn part(group: &Group, part: u8) -> [u8; 6] {
    let [a, b, c, d] = group.number.to_be_bytes();
    [PARTS, a, b, c, d, part]
}

fn numbered(prefix: &[u8], number: u32) -> Vec<u8> {
    [prefix, &number.to_be_bytes()].concat()
}

fn pending_key(group: &Group, id: StreamId) -> Vec<u8> {
    [&part(group, PENDING)[..], &id.key()].concat()
}

fn own_key(group: &Group, consumer: u32, id: StreamId) -> Vec<u8> {
    [&part(group, PENDING_BY_CONSUMER)[..], &consumer.to_be_bytes(), &id.key()].concat()
}

fn parse<T>(record: Bytes, read: impl FnOnce(&mut Decoder) -> Result<T, DecodeError>) -> Result<T, Failure> {
    Ok(read(&mut Decoder::new(record)).map_err(|error| damaged("a consumer group", error))?)
}

/// Parses the entry that maps the name of a group or consumer to its number. Returns both.
fn parse_name(key: Bytes, value: Bytes) -> Result<(Bytes, u32), Failure> {
    let (name, number) = member_of(key, value).ok_or_else(|| damaged("a name", "its end is missing"))?;
    parse(number, |from| Ok((name, u32::from_be_bytes(from.array()?))))
}

/// Checks a stream's history and consumer groups.
pub(super) fn verify(check: &mut Check, rest: &Bytes) -> Result<(), StoreError> {
    let mut from = Decoder::new(rest.clone());
    let root = History::read(&mut from).and_then(|_| from.slice(from.remaining()));
    let root = root.map_err(|error| damaged("a stream", error))?;
    // Three pairs of counts that must be equal: names and numbers of groups, names and numbers of
    // consumers, and pending entries by id and by consumer.
    let mut counts = [0_u64; 6];
    check.tree(&root, Order::Keys, &mut |key| match *key {
        [PARTS, _, _, _, _, part, ..] => counts[usize::from(2 + part % 4)] += 1,
        [first, ..] => counts[usize::from(first % 2)] += 1,
        [] => {}
    })?;
    let (pairs, _) = counts.as_chunks();
    if pairs.iter().any(|[one, other]| one != other) {
        return Err(damaged("a consumer group", "its numbers of names or deliveries disagree"));
    }
    Ok(())
}
