//! Converts streams to and from payloads of `DUMP`: listpacks with entries, ids and counts of the
//! whole stream, consumer groups, and idempotent ids.

use std::collections::{BTreeMap, BTreeSet};

use bytes::Bytes;

use super::{
    BAD_FORMAT, check_room,
    elements::{length_bytes, next_of_listpack},
    input::Input,
    put_length, put_text,
};
use crate::{
    Call, ClusterTime, CommandError, Failure,
    commands::streams::info::Positions,
    data::collection::{
        Collection, Direction, Group, History, Idempotence, IdempotentId, Pending, Stream, StreamId,
    },
    redis::numbers::parse_integer,
};

/// Types of streams, from that of Redis 5.0 on. Each adds something to the one before.
pub(super) const TYPES: [u8; 5] = [15, WITH_COUNTS, WITH_ACTIVITY, WITH_PRODUCERS, WITH_RELEASED];
/// Redis 7.0: the numbers of entries that were added and read.
const WITH_COUNTS: u8 = 19;
/// Redis 7.2: when each consumer last got entries.
const WITH_ACTIVITY: u8 = 21;
/// Redis 8.6: idempotent ids.
const WITH_PRODUCERS: u8 = 26;
/// Redis 8.8: released entries.
const WITH_RELEASED: u8 = 27;

/// Stands for the time of the last activity of a consumer that has had none.
const NEVER: u64 = u64::MAX;

/// Flag: the entry has the same field names as the first entry of its listpack.
const SAME_FIELDS: i64 = 2;
/// Flag: the entry was deleted.
const DELETED: i64 = 1;

/// A listpack ends after this many entries, as in Redis.
const ENTRIES_MAX: usize = 100;
const ENTRIES_BYTES_MAX: usize = 4096;

/// Reads a stream from a payload. `type_of_value` is one of [`TYPES`].
pub(super) fn restore(call: &mut Call, type_of_value: u8, mut input: Input) -> Result<Collection, Failure> {
    let mut stream = Stream::new();
    for _ in 0..input.length()? {
        let first_id = input.text(call)?[..].try_into().map_err(|_| BAD_FORMAT)?;
        let mut listpack = Input::new(input.text(call)?);
        listpack.take(6)?; // its size and number of elements
        add_entries(call, &mut stream, StreamId(u128::from_be_bytes(first_id)), listpack)?;
    }
    let (len, last_id) = (input.length()? as u64, read_id(&mut input)?);
    let mut history = History { last_id, entries_added: len, max_deleted_id: StreamId::ZERO };
    if type_of_value >= WITH_COUNTS {
        read_id(&mut input)?; // the first entry
        history.max_deleted_id = read_id(&mut input)?;
        history.entries_added = count(&mut input)?;
    }
    // `max_deleted_id` may exceed `last_id`, because `XSETID` of Redis 7.0 can lower that.
    if stream.len() != len || stream.history.last_id > last_id || history.entries_added < len {
        return Err(BAD_FORMAT.into());
    }
    stream.history = history;
    let positions = Positions::of(call, &stream)?;
    for _ in 0..input.length()? {
        let (name, last_id) = (input.text(call)?, read_id(&mut input)?);
        let entries_read = match type_of_value {
            WITH_COUNTS.. => match input.length()? as u64 {
                u64::MAX => None, // it's unknown
                read => Some(checked_count(read)?),
            },
            _ => positions.count_to(last_id),
        };
        if stream.group(call, &name)?.is_some() {
            return Err(BAD_FORMAT.into());
        }
        stream.create_group(call, &name, last_id, entries_read)?;
        restore_consumers(call, &mut stream, &name, type_of_value, &mut input)?;
    }
    if type_of_value >= WITH_PRODUCERS {
        restore_producers(call, &mut stream, &mut input)?;
    }
    input.finish()?;
    Ok(stream.close())
}

/// Adds the entries of a listpack. The listpack begins with the field names of its first entry, and
/// all ids are relative to `first_id`.
fn add_entries(
    call: &mut Call,
    stream: &mut Stream,
    first_id: StreamId,
    mut input: Input,
) -> Result<(), Failure> {
    integer(&mut input)?; // number of entries
    integer(&mut input)?; // number of deleted entries
    let first_fields = texts(call, &mut input, 1)?;
    integer(&mut input)?; // the end of the fields
    while let Some(flags) = next_of_listpack(&mut input)? {
        let flags = parse_integer(&flags).ok_or(BAD_FORMAT)?;
        let (ms, number) = (integer(&mut input)?, integer(&mut input)?);
        let id = StreamId::new(
            first_id.ms().wrapping_add_signed(ms),
            (first_id.0 as u64).wrapping_add_signed(number),
        );
        let fields = if flags & SAME_FIELDS != 0 {
            call.spend(first_fields.len() as u64 / 8)?;
            let mut fields = Vec::with_capacity(2 * first_fields.len());
            for field in &first_fields {
                fields.extend([field.clone(), text(&mut input)?]);
            }
            fields
        } else {
            texts(call, &mut input, 2)?
        };
        integer(&mut input)?; // number of elements, for reading backward
        if flags & DELETED == 0 {
            if id <= stream.history.last_id || fields.is_empty() {
                return Err(BAD_FORMAT.into());
            }
            stream.add(call, id, &fields)?;
        }
    }
    Ok(())
}

fn restore_consumers(
    call: &mut Call,
    stream: &mut Stream,
    group: &[u8],
    type_of_value: u8,
    input: &mut Input,
) -> Result<(), Failure> {
    let group = stream.group(call, group)?.expect("the group was created");
    let (mut unowned, mut owned) = (BTreeMap::new(), BTreeMap::new());
    for _ in 0..input.length()? {
        let id = read_key(input)?;
        let delivered_ms = past_time(call, u64::from_le_bytes(input.array()?));
        unowned.insert(id, Pending { consumer: None, delivered_ms, deliveries: count(input)? });
    }
    for _ in 0..input.length()? {
        let (name, seen) = (input.text(call)?, u64::from_le_bytes(input.array()?));
        let active = if type_of_value >= WITH_ACTIVITY { u64::from_le_bytes(input.array()?) } else { seen };
        if stream.consumer(call, &group, &name)?.is_some() {
            return Err(BAD_FORMAT.into());
        }
        let (seen_ms, active_ms) =
            (past_time(call, seen), (active != NEVER).then(|| past_time(call, active)));
        let consumer = Some(stream.create_consumer(call, &group, &name, seen_ms, active_ms)?);
        for _ in 0..input.length()? {
            let (id, pending) = unowned.remove_entry(&read_key(input)?).ok_or(BAD_FORMAT)?;
            owned.insert(id, Pending { consumer, ..pending });
        }
    }
    owned.iter().try_for_each(|(id, pending)| stream.put_pending(call, &group, *id, pending))?;
    let released = if type_of_value >= WITH_RELEASED { input.length()? } else { 0 };
    for _ in 0..released {
        let (id, pending) = unowned.remove_entry(&read_key(input)?).ok_or(BAD_FORMAT)?;
        stream.put_pending(call, &group, id, &Pending::released(pending.deliveries))?;
    }
    if unowned.is_empty() { Ok(()) } else { Err(BAD_FORMAT.into()) }
}

fn restore_producers(call: &mut Call, stream: &mut Stream, input: &mut Input) -> Result<(), Failure> {
    let mut settings =
        Idempotence { duration_s: count(input)?, ids_max: count(input)?, ..Idempotence::DEFAULT };
    if !(1..=Idempotence::DURATION_S_MAX).contains(&settings.duration_s)
        || !(1..=Idempotence::IDS_MAX).contains(&settings.ids_max)
    {
        return Err(BAD_FORMAT.into());
    }
    let mut producers = BTreeSet::new();
    for _ in 0..input.length()? {
        let (producer, mut ids) = (input.text(call)?, Vec::new());
        call.spend_on_hash(&producer)?;
        if !producers.insert(producer.clone()) {
            return Err(BAD_FORMAT.into());
        }
        for _ in 0..input.length()? {
            call.spend(1)?;
            ids.push((input.text(call)?, read_id(input)?));
        }
        // The payload has no time of an `XADD` other than the entry's id.
        ids.sort_by_key(|(_, entry)| *entry);
        for (name, entry) in ids {
            let added_ms = past_time(call, entry.ms());
            stream.remember(
                call,
                &settings,
                &IdempotentId { producer: producer.clone(), name },
                entry,
                added_ms,
            )?;
        }
    }
    (settings.added, settings.duplicates) = (count(input)?, count(input)?);
    if settings == Idempotence::DEFAULT { Ok(()) } else { stream.put_idempotence(call, &settings) }
}

/// Converts a Unix time to a cluster time that isn't in the future.
fn past_time(call: &Call, unix_ms: u64) -> u64 {
    call.clock().cluster_time(unix_ms).min(call.now()).0
}

/// Reads an id of 16 bytes.
fn read_key(input: &mut Input) -> Result<StreamId, CommandError> {
    Ok(StreamId(u128::from_be_bytes(input.array()?)))
}

/// Reads a count, which must be low enough for commands to increase it.
fn count(input: &mut Input) -> Result<u64, CommandError> {
    checked_count(input.length()? as u64)
}

/// Refuses a count above `i64::MAX`. Redis never has such a count, and increasing it could
/// overflow.
fn checked_count(count: u64) -> Result<u64, CommandError> {
    if count <= i64::MAX as u64 { Ok(count) } else { Err(BAD_FORMAT) }
}

fn read_id(input: &mut Input) -> Result<StreamId, CommandError> {
    Ok(StreamId::new(input.length()? as u64, input.length()? as u64))
}

fn text(input: &mut Input) -> Result<Bytes, CommandError> {
    next_of_listpack(input)?.ok_or(BAD_FORMAT)
}

fn integer(input: &mut Input) -> Result<i64, CommandError> {
    parse_integer(&text(input)?).ok_or(BAD_FORMAT)
}

/// Reads a count, and that many groups of `per_group` texts.
fn texts(call: &mut Call, input: &mut Input, per_group: usize) -> Result<Vec<Bytes>, Failure> {
    let count = usize::try_from(integer(input)?).map_err(|_| BAD_FORMAT)?.saturating_mul(per_group);
    call.spend(count as u64 / 8)?;
    Ok((0..count).map(|_| text(input)).collect::<Result<_, _>>()?)
}

/// Converts a stream to a payload, in the oldest format that loses nothing.
pub(super) fn dump(call: &mut Call, collection: &Collection) -> Result<Vec<u8>, Failure> {
    let stream = Stream::open(collection)?;
    let (mut listpacks, mut count, mut entries, mut bytes) = (Vec::new(), 0, Vec::new(), 0);
    stream.visit(call, StreamId::ALL, Direction::Forward, &mut |call, id, fields| {
        bytes += fields.iter().map(Bytes::len).sum::<usize>();
        entries.push((id, fields));
        if entries.len() == ENTRIES_MAX || bytes > ENTRIES_BYTES_MAX {
            put_entries(call, &mut listpacks, &std::mem::take(&mut entries))?;
            (count, bytes) = (count + 1, 0);
        }
        Ok(true)
    })?;
    if !entries.is_empty() {
        put_entries(call, &mut listpacks, &entries)?;
        count += 1;
    }
    let idempotence = stream.idempotence(call)?;
    let type_of_value = oldest_type(call, &stream, &idempotence)?;
    let mut out = vec![type_of_value];
    put_length(&mut out, count);
    out.append(&mut listpacks);
    let History { last_id, entries_added, max_deleted_id } = stream.history;
    put_length(&mut out, stream.len());
    let first_id = stream.end_id(call, Direction::Forward)?.unwrap_or_default();
    [last_id, first_id, max_deleted_id].into_iter().for_each(|id| put_id(&mut out, id));
    put_length(&mut out, entries_added);
    put_length(&mut out, stream.count_groups(call)?);
    stream.visit_groups(call, &mut |call, name, group| {
        put_text(call, &mut out, &name)?;
        put_group(call, &mut out, &stream, &group, type_of_value)
    })?;
    if type_of_value >= WITH_PRODUCERS {
        put_producers(call, &mut out, &stream, &idempotence)?;
    }
    Ok(out)
}

/// Chooses the type of a payload. Older types reach more servers: Valkey reads none above
/// [`WITH_ACTIVITY`].
fn oldest_type(call: &mut Call, stream: &Stream, idempotence: &Idempotence) -> Result<u8, Failure> {
    let mut oldest = if *idempotence == Idempotence::DEFAULT { WITH_COUNTS } else { WITH_PRODUCERS };
    for group in stream.groups(call)? {
        if stream.count_released(call, &group)? > 0 {
            return Ok(WITH_RELEASED);
        }
        if oldest < WITH_ACTIVITY && stream.count_consumers(call, &group)? > 0 {
            oldest = WITH_ACTIVITY;
        }
    }
    Ok(oldest)
}

fn put_group(
    call: &mut Call,
    out: &mut Vec<u8>,
    stream: &Stream,
    group: &Group,
    type_of_value: u8,
) -> Result<(), Failure> {
    let clock = call.clock();
    let unix_ms = |ms| clock.unix_ms(ClusterTime(ms));
    put_id(out, group.last_id);
    put_length(out, group.entries_read.unwrap_or(u64::MAX));
    put_length(out, stream.count_pending(call, group, None)?);
    stream.visit_pending(call, group, None, StreamId::ZERO, &mut |call, id, pending| {
        check_room(call, out.len())?;
        out.extend(id.0.to_be_bytes());
        out.extend(pending.consumer.map_or(0, |_| unix_ms(pending.delivered_ms)).to_le_bytes());
        put_length(out, pending.deliveries);
        Ok(true)
    })?;
    put_length(out, stream.count_consumers(call, group)?);
    stream.visit_consumers(call, group, &mut |call, consumer| {
        put_text(call, out, &consumer.name)?;
        out.extend(unix_ms(consumer.seen_ms).to_le_bytes());
        out.extend(consumer.active_ms.map_or(NEVER, unix_ms).to_le_bytes());
        let number = Some(consumer.number);
        put_length(out, stream.count_pending(call, group, number)?);
        stream.visit_pending(call, group, number, StreamId::ZERO, &mut |call, id, _| {
            check_room(call, out.len())?;
            out.extend(id.0.to_be_bytes());
            Ok(true)
        })
    })?;
    if type_of_value >= WITH_RELEASED {
        let released = stream.released(call, group)?;
        put_length(out, released.len() as u64);
        out.extend(released.iter().flat_map(|id| id.0.to_be_bytes()));
    }
    Ok(())
}

fn put_producers(
    call: &mut Call,
    out: &mut Vec<u8>,
    stream: &Stream,
    settings: &Idempotence,
) -> Result<(), Failure> {
    let (producers, _) = stream.count_remembered(call, settings)?;
    [settings.duration_s, settings.ids_max, producers].into_iter().for_each(|number| put_length(out, number));
    stream.visit_producers(call, settings, |call, producer, ids| {
        put_text(call, out, &producer)?;
        put_length(out, ids.len() as u64);
        for (name, entry) in ids {
            put_text(call, out, &name)?;
            put_id(out, entry);
        }
        Ok(())
    })?;
    [settings.added, settings.duplicates].into_iter().for_each(|number| put_length(out, number));
    Ok(())
}

fn put_id(out: &mut Vec<u8>, id: StreamId) {
    put_length(out, id.ms());
    put_length(out, id.0 as u64);
}

/// Appends a listpack with these entries. Unlike in Redis, each entry repeats its field names.
fn put_entries(
    call: &Call,
    out: &mut Vec<u8>,
    entries: &[(StreamId, Vec<Bytes>)],
) -> Result<(), CommandError> {
    let (first_id, mut listpack) = (entries[0].0, Listpack::default());
    [entries.len(), 0, 0, 0].into_iter().for_each(|number| listpack.put_integer(number as i64));
    for (id, fields) in entries {
        let ms = id.ms().wrapping_sub(first_id.ms()).cast_signed();
        let number = (id.0 as u64).wrapping_sub(first_id.0 as u64).cast_signed();
        [0, ms, number, fields.len() as i64 / 2].into_iter().for_each(|number| listpack.put_integer(number));
        fields.iter().for_each(|text| listpack.put_text(text));
        listpack.put_integer(fields.len() as i64 + 4);
    }
    put_text(call, out, &first_id.0.to_be_bytes())?;
    put_text(call, out, &listpack.finish())
}

#[derive(Default)]
struct Listpack {
    elements: Vec<u8>,
    count: usize,
}

impl Listpack {
    fn put_integer(&mut self, number: i64) {
        match number {
            0..0x80 => self.put(&[number as u8], &[]),
            _ => self.put(&[0xf4], &number.to_le_bytes()),
        }
    }

    fn put_text(&mut self, text: &[u8]) {
        match text.len() {
            len @ 0..0x40 => self.put(&[0x80 | len as u8], text),
            len @ 0x40..0x1000 => self.put(&(0xe000 | len as u16).to_be_bytes(), text),
            len => self.put(&[&[0xf0], &(len as u32).to_le_bytes()[..]].concat(), text),
        }
    }

    fn put(&mut self, head: &[u8], rest: &[u8]) {
        self.count += 1;
        self.elements.extend([head, rest].concat());
        // The element's length follows, for reading backward. The highest 7 bits of the length come
        // first.
        let len = head.len() + rest.len();
        let bytes = length_bytes(len);
        for at in (0..bytes).rev() {
            let part = (len >> (7 * at)) as u8 & 0x7f;
            self.elements.push(if at + 1 == bytes { part } else { part | 0x80 });
        }
    }

    fn finish(self) -> Vec<u8> {
        let size = self.elements.len() as u32 + 7;
        // 65,535 stands for all higher counts, too.
        let count = u16::try_from(self.count).unwrap_or(u16::MAX);
        [&size.to_le_bytes()[..], &count.to_le_bytes(), &self.elements, &[0xff]].concat()
    }
}
