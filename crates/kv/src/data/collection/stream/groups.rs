//! Stream consumer groups and their consumers.
//!
//! Groups and consumers are numbered, and pending entry keys use those numbers instead of names.

use bytes::{BufMut, Bytes};

use super::{
    Stream, StreamId,
    leftovers::{GoesOn, Mark},
    second_tree::{CONSUMER_NAMES, CONSUMERS, GROUP_NAMES, GROUPS, PARTS, joined, parse},
};
use crate::{
    Failure,
    codec::put_varint,
    data::collection::{
        Cursor, Records,
        member::{DIGEST_BYTES, LONG_BYTES, member_key, member_of, member_value},
    },
    store::layout::corrupt,
};

#[derive(Debug, Clone, Copy)]
pub(crate) struct Group {
    pub(super) number: u32,
    /// Id of the last entry that was delivered to a consumer.
    pub(crate) last_id: StreamId,
    /// Number of entries that were ever added to the stream up to `last_id`. `None`: the number is
    /// unknown.
    pub(crate) entries_read: Option<u64>,
}

#[derive(Debug, Clone)]
pub(crate) struct Consumer {
    pub(crate) number: u32,
    /// Cluster time at which the consumer last tried to read or claim entries, in ms.
    pub(crate) seen_ms: u64,
    /// Cluster time at which entries last became pending for the consumer. `None`: never.
    pub(crate) active_ms: Option<u64>,
    pub(crate) name: Bytes,
}

impl Stream {
    pub(crate) fn group(&self, records: &mut impl Records, name: &[u8]) -> Result<Option<Group>, Failure> {
        let Some(number) = self.number(records, &[GROUP_NAMES], name)? else { return Ok(None) };
        self.group_at(records, number).map(Some)
    }

    pub(super) fn group_at(&self, records: &mut impl Records, number: u32) -> Result<Group, Failure> {
        parse_group(number, self.record(records, &group_key(number))?)
    }

    pub(crate) fn count_groups(&self, records: &mut impl Records) -> Result<u64, Failure> {
        self.count(records, &[GROUP_NAMES])
    }

    /// Returns all groups, without reading their names.
    pub(crate) fn groups(&self, records: &mut impl Records) -> Result<Vec<Group>, Failure> {
        let mut groups = Vec::new();
        self.visit_part(records, &[GROUPS], &[], &mut |records, key, record| {
            let number = parse(key, |from| from.array().map(u32::from_be_bytes))?;
            if !self.is_group_removed(records, number)? {
                groups.push(parse_group(number, record)?);
            }
            Ok(true)
        })?;
        Ok(groups)
    }

    /// Visits all groups in the order of their names.
    pub(crate) fn visit_groups<R: Records>(
        &self,
        records: &mut R,
        visit: &mut dyn FnMut(&mut R, Bytes, Group) -> Result<(), Failure>,
    ) -> Result<(), Failure> {
        self.visit_names(records, &[GROUP_NAMES], |records, name, number| {
            let group = self.group_at(records, number)?;
            visit(records, name, group)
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
        let (key, record) = group_entry(group);
        self.put(records, &key, &record)
    }

    pub(crate) fn remove_group<R: Records>(
        &mut self,
        records: &mut R,
        name: &[u8],
        group: &Group,
        goes_on: GoesOn<R>,
    ) -> Result<(), Failure> {
        let key = member_key(records, &[GROUP_NAMES], name)?;
        self.take(records, &key)?;
        self.discard(records, Mark::Group(group.number), goes_on)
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
        parse_consumer(number, self.record(records, &consumer_key(group, number))?)
    }

    /// Like [`Stream::consumer_at`], for ascending numbers.
    pub(super) fn next_consumer(
        &self,
        records: &mut impl Records,
        cursor: &mut Cursor,
        group: &Group,
        number: u32,
    ) -> Result<Consumer, Failure> {
        let key = consumer_key(group, number);
        let (_, item) = self.second.seek(records, &self.pages, cursor, &key)?;
        let item =
            item.filter(|item| item.key == key).ok_or_else(|| corrupt("a stream", "a record is missing"))?;
        parse_consumer(number, self.pages.read_value(records, item.contents(Bytes::copy_from_slice)?.value)?)
    }

    pub(crate) fn count_consumers(&self, records: &mut impl Records, group: &Group) -> Result<u64, Failure> {
        self.count(records, &part(group, CONSUMER_NAMES))
    }

    /// Visits the consumers of a group in the order of their names.
    pub(crate) fn visit_consumers<R: Records>(
        &self,
        records: &mut R,
        group: &Group,
        visit: &mut dyn FnMut(&mut R, Consumer) -> Result<(), Failure>,
    ) -> Result<(), Failure> {
        self.visit_names(records, &part(group, CONSUMER_NAMES), |records, _, number| {
            let consumer = self.consumer_at(records, group, number)?;
            visit(records, consumer)
        })
    }

    /// Marks a consumer as seen now, creates it if necessary, and returns its number. `key` is the
    /// stream's key. `is_active` says that entries become pending for the consumer.
    pub(crate) fn see_consumer(
        &mut self,
        records: &mut impl Records,
        key: &[u8],
        group: &Group,
        name: &Bytes,
        is_active: bool,
    ) -> Result<u32, Failure> {
        let seen_ms = records.now().0;
        let mut active_ms = is_active.then_some(seen_ms);
        let Some(number) = self.number(records, &part(group, CONSUMER_NAMES), name)? else {
            records.notify_of(key, "xgroup-createconsumer");
            return self.create_consumer(records, group, name, seen_ms, active_ms);
        };
        if !is_active {
            active_ms = self.consumer_at(records, group, number)?.active_ms;
        }
        self.put_consumer(records, group, &Consumer { number, seen_ms, active_ms, name: name.clone() })?;
        Ok(number)
    }

    /// Creates a consumer, whose name must be new. Returns its number.
    pub(crate) fn create_consumer(
        &mut self,
        records: &mut impl Records,
        group: &Group,
        name: &Bytes,
        seen_ms: u64,
        active_ms: Option<u64>,
    ) -> Result<u32, Failure> {
        let names = part(group, CONSUMER_NAMES);
        let numbers = part(group, CONSUMERS);
        let number = self.add_name(records, &names, &numbers, name)?;
        self.put_consumer(records, group, &Consumer { number, seen_ms, active_ms, name: name.clone() })?;
        Ok(number)
    }

    fn put_consumer(
        &mut self,
        records: &mut impl Records,
        group: &Group,
        consumer: &Consumer,
    ) -> Result<(), Failure> {
        let (key, record) = consumer_entry(group, consumer);
        self.put(records, &key, &record)
    }

    /// Removes a consumer and its pending entries. Returns the number of these entries.
    pub(crate) fn remove_consumer<R: Records>(
        &mut self,
        records: &mut R,
        group: &Group,
        consumer: &Consumer,
        goes_on: GoesOn<R>,
    ) -> Result<u64, Failure> {
        let count = self.count_pending(records, group, Some(consumer.number))?;
        let key = member_key(records, &part(group, CONSUMER_NAMES), &consumer.name)?;
        self.take(records, &key)?;
        self.discard(records, Mark::Consumer { group: group.number, number: consumer.number }, goes_on)?;
        Ok(count)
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
        let used = self.range(records, numbers, &[])?;
        let (mut low, mut high) = (0, (used.end - used.start) as u32);
        while low < high {
            let middle = low + (high - low) / 2;
            let below = self.second.rank(records, &self.pages, &numbered(numbers, middle + 1))? - used.start;
            if below > u64::from(middle) {
                low = middle + 1;
            } else {
                high = middle;
            }
        }
        let (key, value) = name_entry(records, names, name, low)?;
        self.put(records, &key, &value)?;
        Ok(low)
    }

    fn number(&self, records: &mut impl Records, names: &[u8], name: &[u8]) -> Result<Option<u32>, Failure> {
        let key = member_key(records, names, name)?;
        let Some(value) = self.lookup(records, &key)? else { return Ok(None) };
        let number = value.last_chunk().ok_or_else(|| corrupt("a name", "its number is missing"))?;
        Ok(Some(u32::from_be_bytes(*number)))
    }

    /// Visits the names of groups or consumers in the order of their bytes, each with its number.
    fn visit_names<R: Records>(
        &self,
        records: &mut R,
        names: &[u8],
        mut visit: impl FnMut(&mut R, Bytes, u32) -> Result<(), Failure>,
    ) -> Result<(), Failure> {
        let mut visit_sorted = |records: &mut R, run: &mut Vec<(Bytes, u32)>| {
            run.sort_unstable();
            run.drain(..).try_for_each(|(name, number)| visit(records, name, number))
        };
        // The key of a long name ends with a hash, so names with the same start need sorting.
        let start = ..LONG_BYTES - DIGEST_BYTES;
        let mut run = Vec::<(Bytes, u32)>::new();
        let mut run_bytes = 0;
        self.visit_part(records, names, &[], &mut |records, key, value| {
            let (name, number) = parse_name(key, value)?;
            if name.get(start).is_none()
                || run.last().is_some_and(|(last, _)| last.get(start) != name.get(start))
            {
                visit_sorted(records, &mut run)?;
                run_bytes = 0;
            }
            run_bytes += name.len();
            run.push((name, number));
            if run.len() > 1 {
                records.check_memory(run_bytes)?;
            }
            Ok(true)
        })?;
        visit_sorted(records, &mut run)
    }
}

/// Prefix of the keys of one part of a group, such as its consumers.
pub(super) fn part(group: &Group, part: u8) -> [u8; 6] {
    let [a, b, c, d] = group.number.to_be_bytes();
    [PARTS, a, b, c, d, part]
}

pub(super) fn numbered(prefix: &[u8], number: u32) -> Vec<u8> {
    [prefix, &number.to_be_bytes()].concat()
}

pub(super) fn group_key(number: u32) -> [u8; 5] {
    joined(&[&[GROUPS], &number.to_be_bytes()])
}

pub(super) fn consumer_key(group: &Group, number: u32) -> [u8; 10] {
    joined(&[&part(group, CONSUMERS), &number.to_be_bytes()])
}

/// Returns the key and the record of a group.
pub(super) fn group_entry(group: &Group) -> ([u8; 5], Vec<u8>) {
    let mut record = Vec::with_capacity(size_of::<Group>());
    record.put_slice(&group.last_id.key());
    put_varint(&mut record, group.entries_read.map_or(0, |read| read + 1));
    (group_key(group.number), record)
}

/// Returns the key and the record of a consumer.
pub(super) fn consumer_entry(group: &Group, consumer: &Consumer) -> ([u8; 10], Vec<u8>) {
    let mut record = Vec::with_capacity(consumer.name.len() + 20);
    put_varint(&mut record, consumer.seen_ms);
    put_varint(&mut record, consumer.active_ms.map_or(0, |ms| ms + 1));
    record.put_slice(&consumer.name);
    (consumer_key(group, consumer.number), record)
}

/// Returns the entry that maps the name of a group or consumer to its number.
pub(super) fn name_entry(
    records: &mut impl Records,
    names: &[u8],
    name: &[u8],
    number: u32,
) -> Result<(Bytes, Bytes), Failure> {
    records.check_length(name.len() as u64)?;
    Ok((
        member_key(records, names, name)?.into_vec().into(),
        member_value(name, &number.to_be_bytes()).into_owned().into(),
    ))
}

fn parse_consumer(number: u32, record: Bytes) -> Result<Consumer, Failure> {
    parse(record, |from| {
        let seen_ms = from.varint()?;
        let active_ms = from.varint()?.checked_sub(1);
        Ok(Consumer { number, seen_ms, active_ms, name: from.slice(from.remaining())? })
    })
}

fn parse_group(number: u32, record: Bytes) -> Result<Group, Failure> {
    parse(record, |from| {
        let last_id = StreamId(u128::from_be_bytes(from.array()?));
        Ok(Group { number, last_id, entries_read: from.varint()?.checked_sub(1) })
    })
}

/// Parses the entry that maps the name of a group or consumer to its number. Returns both.
fn parse_name(key: Bytes, value: Bytes) -> Result<(Bytes, u32), Failure> {
    let (name, number) = member_of(key, value).ok_or_else(|| corrupt("a name", "its end is missing"))?;
    parse(number, |from| Ok((name, u32::from_be_bytes(from.array()?))))
}
