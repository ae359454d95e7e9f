//! Serializes streams: entry listpacks, stream metadata, consumer groups and idempotent ids.

use std::mem;

use bytes::Bytes;

use super::{Loss, Output, Target, append_length, listpack};
use crate::{
    Call, ClusterTime, Failure,
    data::collection::{Direction, Group, History, Idempotence, Stream, StreamId},
};

/// Redis 7.0: the numbers of entries that were added and read.
const WITH_COUNTS: u8 = 19;
/// Redis 7.2 and Valkey: when each consumer last got entries.
const WITH_ACTIVITY: u8 = 21;
/// Redis 8.6: idempotent ids.
const WITH_PRODUCERS: u8 = 26;
/// Redis 8.8: released entries.
const WITH_RELEASED: u8 = 27;

/// The active time of a consumer that has never been active.
const NEVER: u64 = u64::MAX;

/// A listpack ends after this many entries, as in Redis.
const ENTRIES_MAX: usize = 100;
const ENTRIES_BYTES_MAX: usize = 4096;

type Entries = Vec<(StreamId, Vec<Bytes>)>;

impl Output<'_> {
    pub(super) fn put_stream(
        &mut self,
        call: &mut Call,
        key: Option<&[u8]>,
        stream: &Stream,
    ) -> Result<(), Failure> {
        let idempotence = stream.idempotence(call)?;
        let oldest = oldest_type(call, stream, &idempotence)?;
        let type_of_value = oldest.min(match self.target() {
            Some(Target::Redis70) => WITH_COUNTS,
            Some(Target::Valkey9) => WITH_ACTIVITY,
            Some(Target::Redis88) | None => WITH_RELEASED,
        });
        self.begin(call, type_of_value, key)?;
        self.put_entries(call, stream)?;
        let History { last_id, entries_added, max_deleted_id } = stream.history;
        self.put_length(stream.len());
        let first_id = stream.end_id(call, Direction::Forward)?.unwrap_or_default();
        [last_id, first_id, max_deleted_id].into_iter().for_each(|id| self.put_id(id));
        self.put_length(entries_added);
        self.put_length(stream.count_groups(call)?);
        stream.visit_groups(call, &mut |call, name, group| {
            self.put_text(call, &name)?;
            self.put_group(call, stream, &group, type_of_value)
        })?;
        if type_of_value >= WITH_PRODUCERS {
            return self.put_producers(call, stream, &idempotence);
        }
        // The counters are only statistics.
        let has_settings = Idempotence { added: 0, duplicates: 0, ..idempotence } != Idempotence::DEFAULT;
        if oldest >= WITH_PRODUCERS && (has_settings || stream.count_remembered(call, &idempotence)?.1 > 0) {
            self.lose(Loss::IdempotentIds);
        }
        Ok(())
    }

    /// Appends the number of listpacks, and the listpacks.
    fn put_entries(&mut self, call: &mut Call, stream: &Stream) -> Result<(), Failure> {
        let start = self.bytes.len();
        let target = self.target();
        if target.is_some() {
            // An export can't insert the number later: the bytes are gone by then.
            self.put_length(visit_listpacks(call, stream, &mut |_, _| Ok(()))?);
        }
        let is_tight = matches!(target, Some(Target::Redis88 | Target::Valkey9));
        let count = visit_listpacks(call, stream, &mut |call, entries| {
            self.put_text(call, &entries[0].0.0.to_be_bytes())?;
            self.put_text(call, &listpack::of_entries(&entries, is_tight))
        })?;
        if target.is_none() {
            let mut length = Vec::new();
            append_length(&mut length, count);
            self.bytes.splice(start..start, length);
        }
        Ok(())
    }

    fn put_group(
        &mut self,
        call: &mut Call,
        stream: &Stream,
        group: &Group,
        type_of_value: u8,
    ) -> Result<(), Failure> {
        let clock = call.clock();
        let unix_ms = |ms| clock.unix_ms(ClusterTime(ms));
        self.put_id(group.last_id);
        self.put_length(group.entries_read.unwrap_or(u64::MAX));
        self.put_length(stream.count_pending(call, group, None)?);
        let mut has_released = false;
        stream.visit_pending(call, group, None, StreamId::ZERO, &mut |call, id, pending| {
            has_released |= pending.consumer.is_none();
            self.bytes.extend(id.0.to_be_bytes());
            self.bytes.extend(pending.consumer.map_or(0, |_| unix_ms(pending.delivered_ms)).to_le_bytes());
            self.put_length(pending.deliveries);
            self.bound(call).map(|()| true)
        })?;
        // In older formats, each pending entry has a consumer. The one with the empty name gets the
        // released entries.
        let mut unowned = Vec::new();
        if has_released && type_of_value < WITH_RELEASED {
            self.lose(Loss::ReleasedEntries);
            unowned = stream.released(call, group)?;
        }
        let adds_consumer = !unowned.is_empty() && stream.consumer(call, group, b"")?.is_none();
        self.put_length(stream.count_consumers(call, group)? + u64::from(adds_consumer));
        if adds_consumer {
            self.put_consumer(call, b"", [unix_ms(call.now().0), NEVER], type_of_value)?;
            self.put_ids(call, 0, mem::take(&mut unowned))?;
        }
        stream.visit_consumers(call, group, &mut |call, consumer| {
            let times = [unix_ms(consumer.seen_ms), consumer.active_ms.map_or(NEVER, unix_ms)];
            self.put_consumer(call, &consumer.name, times, type_of_value)?;
            let number = Some(consumer.number);
            let count = stream.count_pending(call, group, number)?;
            self.put_ids(
                call,
                count,
                if consumer.name.is_empty() { mem::take(&mut unowned) } else { Vec::new() },
            )?;
            stream.visit_pending(call, group, number, StreamId::ZERO, &mut |call, id, _| {
                self.bytes.extend(id.0.to_be_bytes());
                self.bound(call).map(|()| true)
            })
        })?;
        if type_of_value >= WITH_RELEASED {
            let released = stream.released(call, group)?;
            self.put_ids(call, 0, released)?;
        }
        Ok(())
    }

    /// Appends a consumer's name, and the Unix times at which it was last seen and last active.
    fn put_consumer(
        &mut self,
        call: &Call,
        name: &[u8],
        times: [u64; 2],
        type_of_value: u8,
    ) -> Result<(), Failure> {
        self.put_text(call, name)?;
        let count = if type_of_value >= WITH_ACTIVITY { 2 } else { 1 };
        self.bytes.extend(times[..count].iter().flat_map(|ms| ms.to_le_bytes()));
        Ok(())
    }

    /// Writes the start of an id list. The caller appends `later` more ids.
    fn put_ids(&mut self, call: &Call, later: u64, ids: Vec<StreamId>) -> Result<(), Failure> {
        self.put_length(ids.len() as u64 + later);
        self.bytes.extend(ids.iter().flat_map(|id| id.0.to_be_bytes()));
        self.bound(call)
    }

    fn put_producers(
        &mut self,
        call: &mut Call,
        stream: &Stream,
        settings: &Idempotence,
    ) -> Result<(), Failure> {
        let (producers, _) = stream.count_remembered(call, settings)?;
        [settings.duration_s, settings.ids_max, producers]
            .into_iter()
            .for_each(|number| self.put_length(number));
        stream.visit_producers(call, settings, |call, producer, ids| {
            self.put_text(call, &producer)?;
            self.put_length(ids.len() as u64);
            for (name, entry) in ids {
                self.put_text(call, &name)?;
                self.put_id(entry);
            }
            Ok(())
        })?;
        [settings.added, settings.duplicates].into_iter().for_each(|number| self.put_length(number));
        Ok(())
    }

    fn put_id(&mut self, id: StreamId) {
        self.put_length(id.ms());
        self.put_length(id.0 as u64);
    }
}

/// Returns the oldest RDB type that represents the stream without loss. Older types are more
/// portable: Valkey reads nothing above [`WITH_ACTIVITY`].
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

/// Visits the entries of each listpack, and returns the number of listpacks.
fn visit_listpacks(
    call: &mut Call,
    stream: &Stream,
    visit: &mut dyn FnMut(&Call, Entries) -> Result<(), Failure>,
) -> Result<u64, Failure> {
    let mut count = 0;
    let mut entries = Vec::new();
    let mut bytes = 0;
    stream.visit(call, StreamId::ALL, Direction::Forward, &mut |call, id, fields| {
        bytes += fields.iter().map(Bytes::len).sum::<usize>();
        entries.push((id, fields));
        if entries.len() == ENTRIES_MAX || bytes > ENTRIES_BYTES_MAX {
            visit(call, mem::take(&mut entries))?;
            count += 1;
            bytes = 0;
        }
        Ok(true)
    })?;
    if !entries.is_empty() {
        visit(call, entries)?;
        count += 1;
    }
    Ok(count)
}
