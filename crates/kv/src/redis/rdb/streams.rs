//! Parses RDB streams: entry listpacks, stream metadata, consumer groups and idempotent ids.

use std::{
    collections::{BTreeMap, BTreeSet},
    mem,
};

use bytes::{BufMut, Bytes};

use super::{
    Input, Malformed,
    packed::{Elements, Packing},
};
use crate::{
    codec::{DecodeError, Decoder, Encoding, put_bytes, put_list, put_varint},
    redis::numbers::parse_integer,
};

/// Memory of a consumer's name in a list, apart from its text.
const NAME_BYTES: u64 = 32;

/// The RDB stream types since Redis 5.0. Each extends the previous one.
pub(super) const TYPES: [u8; 5] = [15, WITH_COUNTS, WITH_ACTIVITY, WITH_PRODUCERS, WITH_RELEASED];
/// Redis 7.0: the numbers of entries that were added and read.
const WITH_COUNTS: u8 = 19;
/// Redis 7.2: when each consumer last got entries.
const WITH_ACTIVITY: u8 = 21;
/// Redis 8.6: idempotent ids.
const WITH_PRODUCERS: u8 = 26;
/// Redis 8.8: released entries.
const WITH_RELEASED: u8 = 27;

/// Sentinel for an unknown count, or for the time of an event that never happened.
pub(crate) const NONE: u64 = u64::MAX;

/// Highest settings of idempotent ids: seconds, and ids of each producer.
pub(crate) const IDEMPOTENCE_S_MAX: u64 = 86_400;
pub(crate) const IDEMPOTENT_IDS_MAX: u64 = 10_000;

/// Flag: the entry has the same field names as the first entry of its listpack.
const SAME_FIELDS: i64 = 2;
/// Flag: the entry was deleted.
const DELETED: i64 = 1;

/// Memory of a string or a pending entry in one of the parser's lists, with the list's spare room.
const ALLOCATED_BYTES: u64 = 96;

const CORRUPT: Malformed = Malformed::Bytes("a stream is corrupt");

/// A piece of a stream. Parts arrive in variant order, with each group followed by its consumers
/// and pending entries. An id holds milliseconds in its upper 64 bits and a sequence number in its
/// lower 64. Times are Unix milliseconds.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum StreamPart {
    /// A stream entry.
    Entry {
        /// The entry's id.
        id: u128,
        /// Alternating field names and values.
        fields: Vec<Bytes>,
    },
    /// The stream's metadata.
    History {
        /// The number of entries that the stream claims to have.
        len: u64,
        /// The id that new entries must exceed.
        last_id: u128,
        /// The highest id removed by `XDEL`.
        max_deleted_id: u128,
        /// The number of entries ever added.
        entries_added: u64,
    },
    /// A consumer group.
    Group {
        /// The group's name.
        name: Bytes,
        /// The last id delivered to the group.
        last_id: u128,
        /// The group's read counter: `None` before Redis 7.0, and `u64::MAX` if unknown.
        entries_read: Option<u64>,
    },
    /// A consumer in a group.
    Consumer {
        /// The group's name.
        group: Bytes,
        /// The consumer's name.
        name: Bytes,
        /// When the consumer last tried to read or claim entries.
        seen_ms: u64,
        /// When the consumer last received entries, or `u64::MAX` if never.
        active_ms: u64,
    },
    /// An entry that was delivered but not yet acknowledged.
    Pending {
        /// The group's name.
        group: Bytes,
        /// The owning consumer, or `None` if `XNACK` released the entry.
        consumer: Option<Bytes>,
        /// The entry's id.
        id: u128,
        /// The time of the last delivery.
        delivered_ms: u64,
        /// The delivery count.
        deliveries: u64,
    },
    /// The settings and counters of idempotent `XADD`.
    Idempotence {
        /// How long an idempotent id is remembered, in seconds.
        duration_s: u64,
        /// The number of ids remembered per producer.
        ids_max: u64,
        /// The number of entries ever added with an idempotent id.
        added: u64,
        /// The number of duplicates ever detected.
        duplicates: u64,
    },
    /// An idempotent id. Each producer's ids arrive in entry order.
    Remembered {
        /// The producer's name.
        producer: Bytes,
        /// The idempotent id.
        name: Bytes,
        /// The id of the stream entry that it refers to.
        id: u128,
    },
}

type Visit<'v, I> = &'v mut dyn FnMut(&mut I, StreamPart) -> Result<(), <I as Input>::Error>;

/// Reads a stream. `value_type` is one of [`TYPES`].
pub(super) fn read<I: Input>(input: &mut I, value_type: u8, visit: Visit<I>) -> Result<(), I::Error> {
    let mut texts_max = 0;
    for _ in 0..input.length()? {
        read_entries(input, &mut texts_max, visit)?;
    }
    let len = input.length()?;
    let last_id = read_id(input)?;
    // The first id is that of the first entry.
    let (_, max_deleted_id, entries_added) = match value_type {
        WITH_COUNTS.. => (read_id(input)?, read_id(input)?, input.length()?),
        _ => (0, 0, len),
    };
    visit(input, StreamPart::History { len, last_id, max_deleted_id, entries_added })?;
    for _ in 0..input.length()? {
        read_group(input, value_type, visit)?;
    }
    if value_type >= WITH_PRODUCERS { read_producers(input, visit) } else { Ok(()) }
}

/// Reads the entries of a listpack. The listpack begins with the field names of its first entry,
/// and all ids are relative to the id in front of it.
fn read_entries<I: Input>(input: &mut I, texts_max: &mut u64, visit: Visit<I>) -> Result<(), I::Error> {
    let base = u128::from_be_bytes(input.string()?[..].try_into().map_err(|_| CORRUPT)?);
    let elements = &mut Packing::Listpack.read(input)?;
    let [_entries, _deleted, names] = integers(input, elements)?;
    let names = texts(input, elements, names, texts_max)?;
    let [_end_of_names] = integers(input, elements)?;
    while !elements.is_empty() {
        let [flags, ms, number] = integers(input, elements)?;
        let id = id(((base >> 64) as u64).wrapping_add_signed(ms), (base as u64).wrapping_add_signed(number));
        let fields = if flags & SAME_FIELDS != 0 {
            let values = texts(input, elements, names.len() as i64, texts_max)?;
            names.iter().zip(values).flat_map(|(name, value)| [name.clone(), value]).collect()
        } else {
            let [pairs] = integers(input, elements)?;
            texts(input, elements, pairs.saturating_mul(2), texts_max)?
        };
        let [_for_reading_backward] = integers(input, elements)?;
        if flags & DELETED == 0 {
            visit(input, StreamPart::Entry { id, fields })?;
        }
    }
    Ok(())
}

/// Reads a group. Its list of pending entries has no owners: each consumer lists its ids later.
fn read_group<I: Input>(input: &mut I, value_type: u8, visit: Visit<I>) -> Result<(), I::Error> {
    let group = input.string()?;
    let last_id = read_id(input)?;
    let entries_read = (value_type >= WITH_COUNTS).then(|| input.length()).transpose()?;
    visit(input, StreamPart::Group { name: group.clone(), last_id, entries_read })?;
    let mut pending = BTreeMap::new();
    let mut consumers = Vec::new();
    for _ in 0..input.length()? {
        input.on_allocate(ALLOCATED_BYTES)?;
        let id = u128::from_be_bytes(input.array()?);
        pending.insert(id, (u64::from_le_bytes(input.array()?), input.length()?, None::<u32>));
    }
    for number in 0..u32::try_from(input.length()?).map_err(|_| CORRUPT)? {
        let name = input.string()?;
        let seen_ms = u64::from_le_bytes(input.array()?);
        let active_ms =
            if value_type >= WITH_ACTIVITY { u64::from_le_bytes(input.array()?) } else { seen_ms };
        input.on_allocate(NAME_BYTES)?;
        consumers.push(name.clone());
        visit(input, StreamPart::Consumer { group: group.clone(), name, seen_ms, active_ms })?;
        for _ in 0..input.length()? {
            let entry = pending.get_mut(&u128::from_be_bytes(input.array()?));
            entry.filter(|(_, _, owner)| owner.is_none()).ok_or(CORRUPT)?.2 = Some(number);
        }
    }
    let mut released = Vec::new();
    for _ in 0..if value_type >= WITH_RELEASED { input.length()? } else { 0 } {
        let entry = pending.remove_entry(&u128::from_be_bytes(input.array()?));
        released.push(entry.filter(|(_, (_, _, owner))| owner.is_none()).ok_or(CORRUPT)?);
    }
    if pending.values().any(|(_, _, owner)| owner.is_none()) {
        return Err(CORRUPT.into());
    }
    pending.into_iter().chain(released).try_for_each(|(id, (delivered_ms, deliveries, owner))| {
        let consumer = owner.map(|number| consumers[number as usize].clone());
        visit(input, StreamPart::Pending { group: group.clone(), consumer, id, delivered_ms, deliveries })
    })
}

fn read_producers<I: Input>(input: &mut I, visit: Visit<I>) -> Result<(), I::Error> {
    let duration_s = input.length()?;
    let ids_max = input.length()?;
    let mut producers = BTreeSet::new();
    let mut remembered = Vec::new();
    for _ in 0..input.length()? {
        let producer = input.string()?;
        let first = remembered.len();
        input.on_allocate(ALLOCATED_BYTES)?;
        if !producers.insert(producer.clone()) {
            return Err(CORRUPT.into());
        }
        for _ in 0..input.length()? {
            input.on_allocate(2 * ALLOCATED_BYTES)?;
            remembered.push((producer.clone(), input.string()?, read_id(input)?));
        }
        remembered[first..].sort_by_key(|(_, _, id)| *id);
    }
    let added = input.length()?;
    let duplicates = input.length()?;
    visit(input, StreamPart::Idempotence { duration_s, ids_max, added, duplicates })?;
    let mut parts =
        remembered.into_iter().map(|(producer, name, id)| StreamPart::Remembered { producer, name, id });
    parts.try_for_each(|part| visit(input, part))
}

fn id(ms: u64, number: u64) -> u128 {
    u128::from(ms) << 64 | u128::from(number)
}

fn read_id<I: Input>(input: &mut I) -> Result<u128, I::Error> {
    Ok(id(input.length()?, input.length()?))
}

fn integers<I: Input, const N: usize>(input: &mut I, elements: &mut Elements) -> Result<[i64; N], I::Error> {
    let mut numbers = [0; N];
    for number in &mut numbers {
        *number = parse_integer(&elements.next(input)?).ok_or(CORRUPT)?;
    }
    Ok(numbers)
}

/// Reads the names or the values of an entry. Only one entry is in memory at a time, so memory
/// grows only beyond `texts_max`, the highest count so far.
fn texts<I: Input>(
    input: &mut I,
    elements: &mut Elements,
    count: i64,
    texts_max: &mut u64,
) -> Result<Vec<Bytes>, I::Error> {
    let read = |number| {
        if number > *texts_max {
            *texts_max = number;
            input.on_allocate(2 * ALLOCATED_BYTES)?;
        }
        elements.next(input)
    };
    (1..=u64::try_from(count).map_err(|_| CORRUPT)?).map(read).collect()
}

impl StreamPart {
    /// Whether this part is valid in a stream whose last id so far is `last_id`, which is updated.
    pub fn is_valid_after(&self, last_id: &mut u128) -> bool {
        // Redis never has a higher count, and increasing it could overflow.
        let is_count = |count: u64| count <= i64::MAX as u64;
        match *self {
            StreamPart::Entry { id, ref fields } => {
                mem::replace(last_id, id) < id && !fields.is_empty() && fields.len() % 2 == 0
            }
            // `max_deleted_id` may exceed the last id: `XSETID` of Redis 7.0 can lower that.
            StreamPart::History { last_id: id, entries_added, .. } => {
                mem::replace(last_id, id) <= id && is_count(entries_added)
            }
            StreamPart::Group { entries_read, .. } => {
                entries_read.is_none_or(|read| read == NONE || is_count(read))
            }
            StreamPart::Pending { deliveries, .. } => is_count(deliveries),
            StreamPart::Idempotence { duration_s, ids_max, added, duplicates } => {
                (1..=IDEMPOTENCE_S_MAX).contains(&duration_s)
                    && (1..=IDEMPOTENT_IDS_MAX).contains(&ids_max)
                    && is_count(added.max(duplicates))
            }
            StreamPart::Consumer { .. } | StreamPart::Remembered { .. } => true,
        }
    }

    /// The strings in this part.
    pub fn strings(&self) -> impl Iterator<Item = &Bytes> {
        let (many, first, second): (&[Bytes], _, _) = match self {
            StreamPart::Entry { fields, .. } => (fields, None, None),
            StreamPart::Group { name, .. } => (&[], Some(name), None),
            StreamPart::Consumer { group, name, .. } => (&[], Some(group), Some(name)),
            StreamPart::Pending { group, consumer, .. } => (&[], Some(group), consumer.as_ref()),
            StreamPart::Remembered { producer, name, .. } => (&[], Some(producer), Some(name)),
            StreamPart::History { .. } | StreamPart::Idempotence { .. } => (&[], None, None),
        };
        many.iter().chain(first).chain(second)
    }
}

/// The form in `IMPORT STREAM`: a tag, and lists of the part's ids, numbers and strings.
impl Encoding for StreamPart {
    const NAME: &'static str = "part of a stream";
    const VERSION: u8 = 1;

    fn write(&self, out: &mut Vec<u8>) {
        let (tag, ids, numbers): (u8, &[u128], &[u64]) = match *self {
            StreamPart::Entry { id, .. } => (0, &[id], &[]),
            StreamPart::History { len, last_id, max_deleted_id, entries_added } => {
                (1, &[last_id, max_deleted_id], &[len, entries_added])
            }
            StreamPart::Group { last_id, ref entries_read, .. } => (2, &[last_id], entries_read.as_slice()),
            StreamPart::Consumer { seen_ms, active_ms, .. } => (3, &[], &[seen_ms, active_ms]),
            StreamPart::Pending { id, delivered_ms, deliveries, .. } => {
                (4, &[id], &[delivered_ms, deliveries])
            }
            StreamPart::Idempotence { duration_s, ids_max, added, duplicates } => {
                (5, &[], &[duration_s, ids_max, added, duplicates])
            }
            StreamPart::Remembered { id, .. } => (6, &[id], &[]),
        };
        out.push(tag);
        put_list(out, ids, |out, id| out.put_u128(*id));
        put_list(out, numbers, |out, number| put_varint(out, *number));
        put_varint(out, self.strings().count() as u64);
        self.strings().for_each(|text| put_bytes(out, text));
    }

    fn read(from: &mut Decoder) -> Result<StreamPart, DecodeError> {
        let tag = from.byte()?;
        let ids = from.list(16, |from| from.array().map(u128::from_be_bytes))?;
        let numbers = from.list(1, Decoder::varint)?;
        let strings = from.list(1, Decoder::bytes)?;
        Ok(match (tag, &ids[..], &numbers[..], &strings[..]) {
            (0, &[id], [], _) => StreamPart::Entry { id, fields: strings },
            (1, &[last_id, max_deleted_id], &[len, entries_added], []) => {
                StreamPart::History { len, last_id, max_deleted_id, entries_added }
            }
            (2, &[last_id], [] | [_], [name]) => {
                StreamPart::Group { name: name.clone(), last_id, entries_read: numbers.first().copied() }
            }
            (3, [], &[seen_ms, active_ms], [group, name]) => {
                StreamPart::Consumer { group: group.clone(), name: name.clone(), seen_ms, active_ms }
            }
            (4, &[id], &[delivered_ms, deliveries], [group] | [group, _]) => {
                let group = group.clone();
                let consumer = strings.get(1).cloned();
                StreamPart::Pending { group, consumer, id, delivered_ms, deliveries }
            }
            (5, [], &[duration_s, ids_max, added, duplicates], []) => {
                StreamPart::Idempotence { duration_s, ids_max, added, duplicates }
            }
            (6, &[id], [], [producer, name]) => {
                StreamPart::Remembered { producer: producer.clone(), name: name.clone(), id }
            }
            _ => return Err(DecodeError::Tag { what: StreamPart::NAME, tag }),
        })
    }
}
