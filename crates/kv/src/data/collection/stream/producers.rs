//! Idempotent ids, which producers attach to entries so that a stream can detect a retried `XADD`.
//!
//! Each id has a *stamp*: the cluster time of its `XADD` plus a turn that breaks ties. An id
//! expires once its stamp is too old, and later `XADD`s lazily remove its keys.

use bytes::Bytes;
use sha2::{Digest as _, Sha256};

use super::{
    Stream, StreamId,
    leftovers::{GoesOn, Mark},
    second_tree::{DIGEST_BYTES, IDEMPOTENCE, IDS, IDS_BY_PRODUCER, IDS_BY_TIME, PRODUCERS, parse},
};
use crate::{Failure, codec::put_varint, data::collection::Records, redis::rdb, store::layout::corrupt};

/// Maximum number of expired ids whose keys one new id removes. More than one, so that the keys of
/// a burst go away.
const FORGOTTEN_MAX: usize = 4;

/// A time in ms, and a turn. Both are big-endian.
pub(super) type Stamp = [u8; 16];
type Digest = [u8; DIGEST_BYTES];

/// Settings and counters of a stream's idempotent ids.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct Idempotence {
    /// Seconds for which the stream remembers an id.
    pub(crate) duration_s: u64,
    /// Number of ids that the stream remembers for each producer.
    pub(crate) ids_max: u64,
    /// Number of entries that were ever added with an idempotent id.
    pub(crate) added: u64,
    /// Number of repeated `XADD`s that the stream has ever recognized.
    pub(crate) duplicates: u64,
}

/// The name that a producer gives to an entry.
#[derive(Debug, Clone)]
pub(crate) struct IdempotentId {
    pub(crate) producer: Bytes,
    pub(crate) name: Bytes,
}

impl Idempotence {
    /// The settings of a new stream, as in Redis.
    pub(crate) const DEFAULT: Idempotence =
        Idempotence { duration_s: 100, ids_max: 100, added: 0, duplicates: 0 };
    /// Highest values of the settings, as in Redis. The lowest values are 1.
    pub(crate) const DURATION_S_MAX: u64 = rdb::IDEMPOTENCE_S_MAX;
    pub(crate) const IDS_MAX: u64 = rdb::IDEMPOTENT_IDS_MAX;

    /// Lowest stamp of an id that hasn't expired.
    pub(super) fn unexpired(&self, records: &impl Records) -> Stamp {
        stamp((records.now().0 + 1).saturating_sub(self.duration_s.saturating_mul(1000)), 0)
    }
}

impl Stream {
    pub(crate) fn idempotence(&self, records: &mut impl Records) -> Result<Idempotence, Failure> {
        let Some(record) = self.lookup(records, &[IDEMPOTENCE])? else { return Ok(Idempotence::DEFAULT) };
        parse(record, |from| {
            let duration_s = from.varint()?;
            let ids_max = from.varint()?;
            Ok(Idempotence { duration_s, ids_max, added: from.varint()?, duplicates: from.varint()? })
        })
    }

    pub(crate) fn put_idempotence(
        &mut self,
        records: &mut impl Records,
        settings: &Idempotence,
    ) -> Result<(), Failure> {
        let mut record = Vec::new();
        for number in [settings.duration_s, settings.ids_max, settings.added, settings.duplicates] {
            put_varint(&mut record, number);
        }
        self.put(records, &[IDEMPOTENCE], &record)
    }

    /// Returns the id of the entry that has this idempotent id, if the stream still remembers it.
    pub(crate) fn remembered(
        &self,
        records: &mut impl Records,
        settings: &Idempotence,
        id: &IdempotentId,
    ) -> Result<Option<StreamId>, Failure> {
        let producer = digest(records, &id.producer)?;
        let key = id_key(records, &producer, &id.name)?;
        let stamp = self.lookup(records, &key)?.map(|stamp| ending(&stamp)).transpose()?;
        let oldest = self.oldest(records, settings)?;
        let Some(stamp) = stamp.filter(|stamp| *stamp >= oldest) else { return Ok(None) };
        let record = self.record(records, &own_key(&producer, &stamp))?;
        parse_id(record).map(|(_, entry)| Some(entry))
    }

    /// Remembers the idempotent id of an entry that was added at the cluster time `added_ms`.
    /// None of the producer's ids may have a later time. Forgets the producer's oldest id, if it
    /// has too many, and a few expired ids.
    pub(crate) fn remember(
        &mut self,
        records: &mut impl Records,
        settings: &Idempotence,
        id: &IdempotentId,
        entry: StreamId,
        added_ms: u64,
    ) -> Result<(), Failure> {
        records.check_length(id.producer.len().max(id.name.len()) as u64)?;
        let producer = digest(records, &id.producer)?;
        let key = id_key(records, &producer, &id.name)?;
        let own = own_key(&producer, &[]);
        if let Some(newest) = self.range(records, &own, &[])?.next_back() {
            let newest = ending(&self.key_at(records, newest)?)?;
            self.take(records, &stamped(PRODUCERS, &newest))?;
        }
        if let Some(expired) = self.lookup(records, &key)? {
            self.forget(records, &ending(&expired)?)?;
        }
        let turn = self.next_turn(records, stamped(IDS_BY_TIME, &added_ms.to_be_bytes()))?;
        // The keys of forgotten ids may be gone, so their turns may be free again.
        let stamp = stamp(added_ms, turn).max(self.forgotten_end(records)?);
        for (key, value) in id_entries(key, &producer, &id.name, entry, &stamp) {
            self.put(records, &key, &value)?;
        }
        self.put(records, &stamped(PRODUCERS, &stamp), &id.producer)?;
        let oldest = self.oldest(records, settings)?;
        let remembered = self.range(records, &own, &oldest)?;
        if remembered.end - remembered.start > settings.ids_max {
            let first = ending(&self.key_at(records, remembered.start)?)?;
            self.forget(records, &first)?;
        }
        self.forget_some(records, &oldest).map(drop)
    }

    /// Forgets the idempotent ids of all producers.
    pub(crate) fn forget_all<R: Records>(
        &mut self,
        records: &mut R,
        goes_on: GoesOn<R>,
    ) -> Result<(), Failure> {
        let Some(last) = self.range(records, &[IDS_BY_TIME], &[])?.next_back() else { return Ok(()) };
        let last = u128::from_be_bytes(ending(&self.key_at(records, last)?)?);
        self.discard(records, Mark::Ids(last.saturating_add(1).to_be_bytes()), goes_on)
    }

    /// Returns the number of producers with remembered ids, and the number of these ids.
    pub(crate) fn count_remembered(
        &self,
        records: &mut impl Records,
        settings: &Idempotence,
    ) -> Result<(u64, u64), Failure> {
        let oldest = self.oldest(records, settings)?;
        let mut count = |first| self.range(records, &[first], &oldest).map(|range| range.end - range.start);
        Ok((count(PRODUCERS)?, count(IDS_BY_TIME)?))
    }

    /// Visits each producer with its remembered ids and their entries, from the oldest id on.
    pub(crate) fn visit_producers<R: Records>(
        &self,
        records: &mut R,
        settings: &Idempotence,
        mut visit: impl FnMut(&mut R, Bytes, Vec<(Bytes, StreamId)>) -> Result<(), Failure>,
    ) -> Result<(), Failure> {
        let oldest = self.oldest(records, settings)?;
        self.visit_part(records, &[PRODUCERS], &oldest, &mut |records, _, producer| {
            let own = own_key(&digest(records, &producer)?, &[]);
            let mut ids = Vec::new();
            let mut bytes = 0;
            self.visit_part(records, &own, &oldest, &mut |records, _, record| {
                bytes += record.len();
                records.check_memory(bytes)?;
                ids.push(parse_id(record)?);
                Ok(true)
            })?;
            visit(records, producer, ids).map(|()| true)
        })
    }

    /// Lowest stamp of an id that the stream remembers.
    fn oldest(&self, records: &mut impl Records, settings: &Idempotence) -> Result<Stamp, Failure> {
        Ok(self.forgotten_end(records)?.max(settings.unexpired(records)))
    }

    /// Removes the keys of a few ids whose stamps are below `end`. Returns whether there were any.
    pub(super) fn forget_some(&mut self, records: &mut impl Records, end: &Stamp) -> Result<bool, Failure> {
        let mut expired = Vec::new();
        self.visit_part(records, &[IDS_BY_TIME], &[], &mut |_, key, _| {
            let stamp = ending(&key)?;
            expired.extend((stamp < *end).then_some(stamp));
            Ok(stamp < *end && expired.len() < FORGOTTEN_MAX)
        })?;
        expired.iter().try_for_each(|stamp| self.forget(records, stamp))?;
        Ok(!expired.is_empty())
    }

    /// Removes the keys of an id. The key of a producer has the stamp of its newest id, so it goes
    /// with the last one.
    fn forget(&mut self, records: &mut impl Records, stamp: &Stamp) -> Result<(), Failure> {
        let missing = || corrupt("a stream", "an idempotent id is missing");
        let producer = ending(&self.take(records, &stamped(IDS_BY_TIME, stamp))?.ok_or_else(missing)?)?;
        let (name, _) = parse_id(self.take(records, &own_key(&producer, stamp))?.ok_or_else(missing)?)?;
        let key = id_key(records, &producer, &name)?;
        self.take(records, &key)?;
        self.take(records, &stamped(PRODUCERS, stamp)).map(drop)
    }
}

pub(super) fn stamp(ms: u64, turn: u64) -> Stamp {
    (u128::from(ms) << 64 | u128::from(turn)).to_be_bytes()
}

/// Returns the stamp or digest at the end of a key or value.
fn ending(bytes: &[u8]) -> Result<[u8; 16], Failure> {
    Ok(*bytes.last_chunk().ok_or_else(|| corrupt("a stream", "a stamp or a digest is too short"))?)
}

pub(super) fn digest(records: &mut impl Records, name: &[u8]) -> Result<Digest, Failure> {
    records.spend_on_hash(name)?;
    Ok(*Sha256::digest(name).first_chunk().expect("SHA-256 has 32 bytes"))
}

pub(super) fn stamped(first: u8, stamp: &[u8]) -> Vec<u8> {
    [&[first], stamp].concat()
}

pub(super) fn id_key(records: &mut impl Records, producer: &Digest, name: &[u8]) -> Result<Vec<u8>, Failure> {
    Ok([&[IDS][..], producer, &digest(records, name)?].concat())
}

/// Returns the keys and values of an idempotent id, in all three orders. `key` is its [`id_key`].
pub(super) fn id_entries(
    key: Vec<u8>,
    producer: &Digest,
    name: &[u8],
    entry: StreamId,
    stamp: &Stamp,
) -> [(Vec<u8>, Vec<u8>); 3] {
    [
        (key, stamp.to_vec()),
        (own_key(producer, stamp), [&entry.key()[..], name].concat()),
        (stamped(IDS_BY_TIME, stamp), producer.to_vec()),
    ]
}

fn own_key(producer: &Digest, stamp: &[u8]) -> Vec<u8> {
    [&[IDS_BY_PRODUCER][..], producer, stamp].concat()
}

/// Parses the record of an idempotent id: returns its name, and the id of its entry.
fn parse_id(record: Bytes) -> Result<(Bytes, StreamId), Failure> {
    parse(record, |from| {
        let entry = StreamId(u128::from_be_bytes(from.array()?));
        Ok((from.slice(from.remaining())?, entry))
    })
}
