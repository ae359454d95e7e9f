//! Reads streams from payloads of `DUMP`: listpacks with entries, ids and counts of the
//! whole stream, consumer groups, and idempotent ids.

use std::collections::{BTreeMap, BTreeSet};

use bytes::Bytes;

use super::{BAD_FORMAT, elements::next_of_listpack, input::Input};
use crate::{
    Call, CommandError, Failure,
    commands::streams::info::Positions,
    data::collection::{Collection, History, Idempotence, IdempotentId, Pending, Stream, StreamId},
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
