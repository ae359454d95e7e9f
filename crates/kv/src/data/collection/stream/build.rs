//! Builds a whole stream at once, so that each page is written only once.

use std::{collections::BTreeSet, mem};

use bytes::Bytes;

use super::{
    Consumer, Group, History, Idempotence, Pending, Stream, StreamId, entry_value,
    groups::{consumer_entry, group_entry, name_entry, part},
    pending::pending_entries,
    producers::{digest, id_entries, id_key, stamp, stamped},
    second_tree::{CONSUMER_NAMES, GROUP_NAMES, PRODUCERS},
};
use crate::{
    Failure,
    data::collection::{
        Records,
        tree::{Builder, Sorter},
    },
};

/// Takes the entries of a stream, then its history, and then the contents of its second tree.
#[derive(Debug)]
pub(crate) struct StreamBuilder {
    /// The stream without its second tree. [`StreamBuilder::end_entries`] fills in the entries.
    stream: Stream,
    entries: Builder,
    /// The entries of the second tree, by the first byte of their keys. Some of these kinds arrive
    /// in order, and need no sorting.
    second: [Sorter; PRODUCERS as usize + 1],
    /// Numbers of the groups, and of the last group's consumers.
    groups: u32,
    consumers: u32,
    /// The turn of the next pending entry or idempotent id.
    turn: u64,
}

impl Default for StreamBuilder {
    fn default() -> StreamBuilder {
        let (entries, second) = Default::default();
        StreamBuilder { stream: Stream::new(), entries, second, groups: 0, consumers: 0, turn: 0 }
    }
}

impl StreamBuilder {
    /// Adds an entry, whose id must be greater than all before.
    pub(crate) fn add_entry(
        &mut self,
        records: &mut impl Records,
        id: StreamId,
        fields: &[Bytes],
    ) -> Result<(), Failure> {
        let value = entry_value(records, fields)?;
        self.entries.push(records, &mut self.stream.pages, &id.key(), &value)
    }

    pub(crate) fn end_entries(
        &mut self,
        records: &mut impl Records,
        history: History,
    ) -> Result<(), Failure> {
        self.stream.entries = mem::take(&mut self.entries).finish(records, &mut self.stream.pages)?;
        self.stream.history = history;
        Ok(())
    }

    /// The stream with its entries and its history, after [`StreamBuilder::end_entries`].
    pub(crate) fn stream(&self) -> &Stream {
        &self.stream
    }

    pub(crate) fn add_group(
        &mut self,
        records: &mut impl Records,
        name: &[u8],
        last_id: StreamId,
        entries_read: Option<u64>,
    ) -> Result<Group, Failure> {
        let group = Group { number: self.groups, last_id, entries_read };
        self.groups += 1;
        self.consumers = 0;
        let named = name_entry(records, &[GROUP_NAMES], name, group.number)?;
        self.put(records, named)?;
        self.put(records, group_entry(&group)).map(|()| group)
    }

    /// Adds a consumer to the last group, and returns its number.
    pub(crate) fn add_consumer(
        &mut self,
        records: &mut impl Records,
        group: &Group,
        name: Bytes,
        seen_ms: u64,
        active_ms: Option<u64>,
    ) -> Result<u32, Failure> {
        let number = self.consumers;
        self.consumers += 1;
        let named = name_entry(records, &part(group, CONSUMER_NAMES), &name, number)?;
        self.put(records, named)?;
        self.put(records, consumer_entry(group, &Consumer { number, seen_ms, active_ms, name }))
            .map(|()| number)
    }

    pub(crate) fn add_pending(
        &mut self,
        records: &mut impl Records,
        group: &Group,
        id: StreamId,
        pending: Pending,
    ) -> Result<(), Failure> {
        let entries = pending_entries(group, id, pending, self.next_turn());
        entries.into_iter().try_for_each(|entry| self.put(records, entry))
    }

    /// Adds all idempotent ids of a producer, from the oldest on: each name with its entry, and the
    /// cluster time of its `XADD`. Keeps those that [`Stream::remember`] would keep.
    pub(crate) fn add_producer(
        &mut self,
        records: &mut impl Records,
        settings: &Idempotence,
        producer: &Bytes,
        ids: &[(Bytes, StreamId, u64)],
    ) -> Result<(), Failure> {
        let oldest = settings.unexpired(records);
        let mut names = BTreeSet::new();
        let kept = ids.iter().rev().filter(|(name, _, ms)| stamp(*ms, 0) >= oldest && names.insert(name));
        let kept: Vec<_> = kept.take(settings.ids_max as usize).collect();
        let own = digest(records, producer)?;
        let mut newest = None;
        for (name, entry, added_ms) in kept.into_iter().rev() {
            records.check_length(producer.len().max(name.len()) as u64)?;
            let stamp = newest.insert(stamp(*added_ms, self.next_turn()));
            let entries = id_entries(id_key(records, &own, name)?, &own, name, *entry, stamp);
            entries.into_iter().try_for_each(|entry| self.put(records, entry))?;
        }
        newest.map_or(Ok(()), |stamp| self.put(records, (stamped(PRODUCERS, &stamp), producer)))
    }

    /// Returns `None` if a group or a consumer occurs twice.
    pub(crate) fn finish(self, records: &mut impl Records) -> Result<Option<Stream>, Failure> {
        let mut stream = self.stream;
        let mut second = Builder::default();
        for sorter in self.second {
            if !sorter.append_to(records, &mut stream.pages, &mut second)? {
                return Ok(None);
            }
        }
        stream.second = second.finish(records, &mut stream.pages)?;
        Ok(Some(stream))
    }

    fn next_turn(&mut self) -> u64 {
        self.turn += 1;
        self.turn - 1
    }

    fn put(
        &mut self,
        records: &mut impl Records,
        (key, value): (impl AsRef<[u8]>, impl AsRef<[u8]>),
    ) -> Result<(), Failure> {
        let key = key.as_ref();
        self.second[usize::from(key[0])].push(records, &mut self.stream.pages, key, value.as_ref(), None)
    }
}
