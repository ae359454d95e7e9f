//! Restores a stream from its RDB parts, rejecting inconsistent input.

use std::{collections::BTreeMap, mem};

use bytes::Bytes;

use super::BAD_FORMAT;
use crate::{
    Call, Failure,
    commands::streams::info::Positions,
    data::collection::{Group, History, Idempotence, IdempotentId, Pending, Stream, StreamBuilder, StreamId},
    redis::rdb::{self, StreamPart},
};

/// Memory of a consumer or an idempotent id in the lists of a [`StreamRestorer`].
const HELD_BYTES: usize = 64;

/// Builds a new stream from parts in the order in which the parser emits them.
#[derive(Default)]
pub(super) struct StreamRestorer {
    builder: StreamBuilder,
    last_id: u128,
    /// The last group, and the numbers of its consumers. A map would take twice the memory.
    group: Option<Group>,
    consumers: Vec<(Bytes, u32)>,
    /// Number of consumers when they were last sorted.
    sorted_len: usize,
    idempotence: Option<Idempotence>,
    /// The last producer, and its ids so far.
    producer: Bytes,
    ids: Vec<(Bytes, StreamId, u64)>,
}

/// Appends parts to an existing stream. This costs several steps per part, but works at any size.
pub(crate) struct StreamAppender {
    pub(crate) stream: Stream,
    /// The last group that a part has named, and the numbers of its consumers that were looked up.
    group: Option<(Bytes, Group)>,
    consumers: BTreeMap<Bytes, u32>,
}

impl StreamRestorer {
    pub(super) fn add(&mut self, call: &mut Call, part: StreamPart) -> Result<(), Failure> {
        ensure(part.is_valid_after(&mut self.last_id))?;
        match part {
            StreamPart::Entry { id, fields } => self.builder.add_entry(call, StreamId(id), &fields)?,
            StreamPart::History { len, last_id, max_deleted_id, entries_added } => {
                let last_id = StreamId(last_id);
                let max_deleted_id = StreamId(max_deleted_id);
                self.builder.end_entries(call, History { last_id, entries_added, max_deleted_id })?;
                ensure(len == self.builder.stream().len() && entries_added >= len)?;
            }
            StreamPart::Group { name, last_id, entries_read } => {
                let entries_read = count_read(call, self.builder.stream(), last_id, entries_read)?;
                self.group = Some(self.builder.add_group(call, &name, StreamId(last_id), entries_read)?);
                self.consumers.clear();
                self.sorted_len = 0;
            }
            StreamPart::Consumer { name, seen_ms, active_ms, .. } => {
                call.hold(HELD_BYTES)?;
                let group = self.group.ok_or(BAD_FORMAT)?;
                let seen_ms = past_time(call, seen_ms);
                let active_ms = active_time(call, active_ms);
                let number = self.builder.add_consumer(call, &group, name.clone(), seen_ms, active_ms)?;
                self.consumers.push((name, number));
            }
            StreamPart::Pending { consumer, id, delivered_ms, deliveries, .. } => {
                let consumer = consumer.map(|name| self.consumer(call, &name)).transpose()?;
                let pending = pending(call, consumer, delivered_ms, deliveries);
                self.builder.add_pending(call, &self.group.ok_or(BAD_FORMAT)?, StreamId(id), pending)?;
            }
            StreamPart::Idempotence { duration_s, ids_max, added, duplicates } => {
                self.idempotence = Some(Idempotence { duration_s, ids_max, added, duplicates });
            }
            // The payload has no time of an `XADD` other than the entry's id.
            StreamPart::Remembered { producer, name, id } => {
                call.spend_on_hash(&producer)?;
                if producer != self.producer {
                    self.end_producer(call)?;
                    self.producer = producer;
                }
                call.hold(HELD_BYTES)?;
                self.ids.push((name, StreamId(id), past_time(call, StreamId(id).ms())));
            }
        }
        Ok(())
    }

    pub(super) fn finish(mut self, call: &mut Call) -> Result<Stream, Failure> {
        self.end_producer(call)?;
        let mut stream = self.builder.finish(call)?.ok_or(BAD_FORMAT)?;
        if let Some(settings) = self.idempotence.filter(|settings| *settings != Idempotence::DEFAULT) {
            stream.put_idempotence(call, &settings)?;
        }
        Ok(stream)
    }

    /// Looks up a consumer's number. A group's consumers all precede its first pending entry.
    fn consumer(&mut self, call: &mut Call, name: &Bytes) -> Result<u32, Failure> {
        call.spend_on_hash(name)?;
        if mem::replace(&mut self.sorted_len, self.consumers.len()) != self.consumers.len() {
            self.consumers.sort_unstable();
        }
        let at = self.consumers.binary_search_by(|(other, _)| other.cmp(name)).map_err(|_| BAD_FORMAT)?;
        Ok(self.consumers[at].1)
    }

    fn end_producer(&mut self, call: &mut Call) -> Result<(), Failure> {
        let Some(settings) = &self.idempotence else { return Ok(()) };
        self.builder.add_producer(call, settings, &self.producer, &mem::take(&mut self.ids))
    }
}

impl StreamAppender {
    pub(crate) fn new(stream: Stream) -> StreamAppender {
        StreamAppender { stream, group: None, consumers: BTreeMap::new() }
    }

    pub(crate) fn add(&mut self, call: &mut Call, part: StreamPart) -> Result<(), Failure> {
        let mut last_id = self.stream.history.last_id.0;
        ensure(part.is_valid_after(&mut last_id))?;
        match part {
            StreamPart::Entry { id, fields } => self.stream.add(call, StreamId(id), &fields),
            StreamPart::History { last_id, max_deleted_id, entries_added, .. } => {
                let last_id = StreamId(last_id);
                let max_deleted_id = StreamId(max_deleted_id);
                self.stream.history = History { last_id, entries_added, max_deleted_id };
                ensure(entries_added >= self.stream.len())
            }
            StreamPart::Group { name, last_id, entries_read } => {
                let entries_read = count_read(call, &self.stream, last_id, entries_read)?;
                ensure(self.stream.group(call, &name)?.is_none())?;
                self.stream.create_group(call, &name, StreamId(last_id), entries_read)
            }
            StreamPart::Consumer { group, name, seen_ms, active_ms } => {
                let group = self.group(call, group)?;
                ensure(self.stream.consumer(call, &group, &name)?.is_none())?;
                let seen_ms = past_time(call, seen_ms);
                let active_ms = active_time(call, active_ms);
                self.stream.create_consumer(call, &group, &name, seen_ms, active_ms).map(drop)
            }
            StreamPart::Pending { group, consumer, id, delivered_ms, deliveries } => {
                let group = self.group(call, group)?;
                let consumer = consumer.map(|name| self.consumer(call, &group, name)).transpose()?;
                let pending = pending(call, consumer, delivered_ms, deliveries);
                self.stream.put_pending(call, &group, StreamId(id), &pending)
            }
            StreamPart::Idempotence { duration_s, ids_max, added, duplicates } => {
                match (Idempotence { duration_s, ids_max, added, duplicates }) {
                    Idempotence::DEFAULT => Ok(()),
                    settings => self.stream.put_idempotence(call, &settings),
                }
            }
            StreamPart::Remembered { producer, name, id } => {
                let settings = self.stream.idempotence(call)?;
                let id = StreamId(id);
                let added_ms = past_time(call, id.ms());
                self.stream.remember(call, &settings, &IdempotentId { producer, name }, id, added_ms)
            }
        }
    }

    fn group(&mut self, call: &mut Call, name: Bytes) -> Result<Group, Failure> {
        call.spend_on_hash(&name)?;
        if let Some((_, group)) = self.group.as_ref().filter(|(last, _)| *last == name) {
            return Ok(*group);
        }
        let group = self.stream.group(call, &name)?.ok_or(BAD_FORMAT)?;
        self.group = Some((name, group));
        self.consumers = BTreeMap::new();
        Ok(group)
    }

    fn consumer(&mut self, call: &mut Call, group: &Group, name: Bytes) -> Result<u32, Failure> {
        call.spend_on_hash(&name)?;
        if let Some(number) = self.consumers.get(&name) {
            return Ok(*number);
        }
        let number = self.stream.consumer(call, group, &name)?.ok_or(BAD_FORMAT)?.number;
        self.consumers.insert(name, number);
        Ok(number)
    }
}

fn ensure(is_valid: bool) -> Result<(), Failure> {
    if is_valid { Ok(()) } else { Err(BAD_FORMAT.into()) }
}

/// Converts the number of entries that a group has read. Before Redis 7.0, payloads have none.
fn count_read(
    call: &mut Call,
    stream: &Stream,
    last_id: u128,
    read: Option<u64>,
) -> Result<Option<u64>, Failure> {
    Ok(match read {
        None => Positions::of(call, stream)?.count_to(StreamId(last_id)),
        Some(rdb::NONE) => None,
        read => read,
    })
}

fn pending(call: &Call, consumer: Option<u32>, delivered_ms: u64, deliveries: u64) -> Pending {
    match consumer {
        None => Pending::released(deliveries),
        consumer => Pending { consumer, delivered_ms: past_time(call, delivered_ms), deliveries },
    }
}

fn active_time(call: &Call, unix_ms: u64) -> Option<u64> {
    (unix_ms != rdb::NONE).then(|| past_time(call, unix_ms))
}

/// Converts a Unix time to a cluster time that isn't in the future.
fn past_time(call: &Call, unix_ms: u64) -> u64 {
    call.clock().cluster_time(unix_ms).min(call.now()).0
}
