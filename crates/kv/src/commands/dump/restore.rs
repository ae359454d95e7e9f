//! Builds a value from the parts that the parser finds in a payload.

use std::collections::BTreeMap;

use bytes::Bytes;

use super::{BAD_FORMAT, BAD_PAYLOAD};
use crate::{
    Call, Failure,
    commands::streams::info::Positions,
    data::collection::{
        Collection, Group, Hash, History, Idempotence, IdempotentId, Kind, List, Pending, SortedSet, Stream,
        StreamId, Table,
    },
    redis::rdb::{self, Input, Malformed, Part, StreamPart, Version},
};

/// Work of an element, as a number of elements that are only looked at. A small element takes much
/// more memory than its bytes.
const ELEMENT_WORK: u64 = 4;

/// The unread rest of a payload. Reading it counts as work of the command.
pub(super) struct Payload<'c, 'a, 's> {
    pub(super) call: &'c mut Call<'a, 's>,
    pub(super) rest: Bytes,
    version: Version,
}

pub(super) enum Restored {
    String(Bytes),
    /// A hash whose fields have all expired is empty.
    Collection(Collection),
}

impl<'c, 'a, 's> Payload<'c, 'a, 's> {
    pub(super) fn open(call: &'c mut Call<'a, 's>, payload: &Bytes) -> Result<Self, Failure> {
        let (rest, version) = rdb::unseal(payload).ok_or(BAD_PAYLOAD)?;
        Ok(Payload { call, rest, version })
    }

    pub(super) fn restore(mut self) -> Result<Restored, Failure> {
        let (value_type, version) = (self.byte()?, self.version);
        let (mut string, mut stream) = (None, None);
        let (mut list, mut set, mut hash, mut sorted_set) = (Vec::new(), Vec::new(), Vec::new(), Vec::new());
        let clock = self.call.clock();
        rdb::read_value(&mut self, value_type, version, &mut |payload, part| {
            match part {
                Part::String(text) => string = Some(text),
                Part::Element(element) => list.push(element),
                Part::Member(member) => set.push((member, Bytes::new(), None)),
                Part::Field(field, value, ms) => {
                    hash.push((field, value, ms.map(|ms| clock.cluster_time(ms))))
                }
                Part::Scored(member, score) => sorted_set.push((member, score)),
                Part::Stream(part) => {
                    let builder = stream.get_or_insert_with(|| StreamBuilder::new(Stream::new()));
                    if matches!(part, StreamPart::History { len, .. } if len != builder.stream.len()) {
                        return Err(BAD_FORMAT.into());
                    }
                    builder.add(payload.call, part)?;
                }
                Part::Foreign(_) => return Err(BAD_FORMAT.into()),
            }
            Ok(())
        })?;
        let call = self.call;
        Ok(Restored::Collection(match (string, stream) {
            _ if !self.rest.is_empty() => return Err(BAD_FORMAT.into()),
            (Some(text), _) => return Ok(Restored::String(text)),
            (_, Some(builder)) => builder.stream.close(),
            _ if !list.is_empty() => List::build(call, list)?.close(),
            _ if !set.is_empty() => Table::build(call, Kind::Set, set)?.ok_or(BAD_FORMAT)?.close(),
            _ if !sorted_set.is_empty() => SortedSet::build(call, sorted_set)?.ok_or(BAD_FORMAT)?.close(),
            _ if !hash.is_empty() => {
                hash.retain(|(_, _, deadline)| {
                    deadline.is_none_or(|deadline| deadline > call.expired_until())
                });
                Hash::build(call, hash)?.ok_or(BAD_FORMAT)?.close(call)?
            }
            _ => return Err(BAD_FORMAT.into()),
        }))
    }
}

impl Input for Payload<'_, '_, '_> {
    type Error = Failure;

    fn take(&mut self, len: u64) -> Result<Bytes, Failure> {
        Ok(self.rest.take(len)?)
    }

    fn array<const N: usize>(&mut self) -> Result<[u8; N], Failure> {
        Ok(self.rest.array()?)
    }

    fn on_decompress(&mut self, len: u64) -> Result<(), Failure> {
        self.call.check_length(len)?;
        self.call.spend(1 + len / 512)
    }

    fn on_element(&mut self) -> Result<(), Failure> {
        self.call.spend_on_elements(ELEMENT_WORK)
    }
}

impl From<Malformed> for Failure {
    fn from(_: Malformed) -> Failure {
        BAD_FORMAT.into()
    }
}

/// Adds parts to a stream, and refuses those that contradict it.
pub(crate) struct StreamBuilder {
    pub(crate) stream: Stream,
    /// The last group that a part has named, and the numbers of its consumers that were looked up.
    group: Option<(Bytes, Group)>,
    consumers: BTreeMap<Bytes, u32>,
}

impl StreamBuilder {
    pub(crate) fn new(stream: Stream) -> StreamBuilder {
        StreamBuilder { stream, group: None, consumers: BTreeMap::new() }
    }

    pub(crate) fn add(&mut self, call: &mut Call, part: StreamPart) -> Result<(), Failure> {
        match part {
            StreamPart::Entry { id, fields } => {
                ensure(
                    StreamId(id) > self.stream.history.last_id && !fields.is_empty() && fields.len() % 2 == 0,
                )?;
                self.stream.add(call, StreamId(id), &fields)
            }
            // `max_deleted_id` may exceed `last_id`, because `XSETID` of Redis 7.0 can lower that.
            StreamPart::History { last_id, max_deleted_id, entries_added, .. } => {
                let (last_id, max_deleted_id) = (StreamId(last_id), StreamId(max_deleted_id));
                ensure(self.stream.history.last_id <= last_id && count(entries_added)? >= self.stream.len())?;
                self.stream.history = History { last_id, entries_added, max_deleted_id };
                Ok(())
            }
            StreamPart::Group { name, last_id, entries_read } => {
                let entries_read = match entries_read {
                    None => Positions::of(call, &self.stream)?.count_to(StreamId(last_id)),
                    Some(rdb::NONE) => None,
                    Some(read) => Some(count(read)?),
                };
                ensure(self.stream.group(call, &name)?.is_none())?;
                self.stream.create_group(call, &name, StreamId(last_id), entries_read)
            }
            StreamPart::Consumer { group, name, seen_ms, active_ms } => {
                let group = self.group(call, group)?;
                ensure(self.stream.consumer(call, &group, &name)?.is_none())?;
                let active_ms = (active_ms != rdb::NONE).then(|| past_time(call, active_ms));
                let seen_ms = past_time(call, seen_ms);
                self.stream.create_consumer(call, &group, &name, seen_ms, active_ms).map(drop)
            }
            StreamPart::Pending { group, consumer, id, delivered_ms, deliveries } => {
                let (group, deliveries) = (self.group(call, group)?, count(deliveries)?);
                let pending = match consumer.map(|name| self.consumer(call, &group, name)).transpose()? {
                    None => Pending::released(deliveries),
                    consumer => Pending { consumer, delivered_ms: past_time(call, delivered_ms), deliveries },
                };
                self.stream.put_pending(call, &group, StreamId(id), &pending)
            }
            StreamPart::Idempotence { duration_s, ids_max, added, duplicates } => {
                ensure((1..=Idempotence::DURATION_S_MAX).contains(&duration_s))?;
                ensure((1..=Idempotence::IDS_MAX).contains(&ids_max))?;
                match (Idempotence {
                    duration_s,
                    ids_max,
                    added: count(added)?,
                    duplicates: count(duplicates)?,
                }) {
                    Idempotence::DEFAULT => Ok(()),
                    settings => self.stream.put_idempotence(call, &settings),
                }
            }
            // The payload has no time of an `XADD` other than the entry's id.
            StreamPart::Remembered { producer, name, id } => {
                let (settings, added_ms) =
                    (self.stream.idempotence(call)?, past_time(call, StreamId(id).ms()));
                self.stream.remember(
                    call,
                    &settings,
                    &IdempotentId { producer, name },
                    StreamId(id),
                    added_ms,
                )
            }
        }
    }

    fn group(&mut self, call: &mut Call, name: Bytes) -> Result<Group, Failure> {
        call.spend_on_hash(&name)?;
        if let Some((_, group)) = self.group.as_ref().filter(|(last, _)| *last == name) {
            return Ok(*group);
        }
        let group = self.stream.group(call, &name)?.ok_or(BAD_FORMAT)?;
        (self.group, self.consumers) = (Some((name, group)), BTreeMap::new());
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

fn ensure(is_sound: bool) -> Result<(), Failure> {
    if is_sound { Ok(()) } else { Err(BAD_FORMAT.into()) }
}

/// Refuses a count above `i64::MAX`. Redis never has such a count, and increasing it could
/// overflow.
fn count(count: u64) -> Result<u64, Failure> {
    ensure(count <= i64::MAX as u64).map(|()| count)
}

/// Converts a Unix time to a cluster time that isn't in the future.
fn past_time(call: &Call, unix_ms: u64) -> u64 {
    call.clock().cluster_time(unix_ms).min(call.now()).0
}
