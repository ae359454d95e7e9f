//! The key layout of a stream's second tree, and prefix-based access to it.
//!
//! The keys are listed under "Keys of the state store" in `docs/internals/formats.md`.

use std::{collections::BTreeMap, ops::Range};

use bytes::Bytes;

use super::{Rest, Stream, leftovers::Mark};
use crate::{
    Failure, StoreError,
    codec::{DecodeError, Decoder},
    data::collection::{
        Records,
        check::{Check, Order},
        page::{At, PAGE_BYTES},
    },
    store::layout::corrupt,
};

/// First byte of the keys that map a group's name to its number.
pub(super) const GROUP_NAMES: u8 = 0;
/// First byte of the keys that map a group's number to its record.
pub(super) const GROUPS: u8 = 1;
/// First byte of the keys of a group's consumers and pending entries. The group's number follows,
/// and then a byte for the kind of key, such as [`CONSUMERS`].
pub(super) const PARTS: u8 = 2;
/// Key of the settings and counters of idempotent `XADD`s.
pub(super) const IDEMPOTENCE: u8 = 3;
/// First bytes of the keys of idempotent ids, and of their producers.
pub(super) const IDS: u8 = 4;
pub(super) const IDS_BY_PRODUCER: u8 = 5;
pub(super) const IDS_BY_TIME: u8 = 6;
pub(super) const PRODUCERS: u8 = 7;
/// First byte of the keys that mark removed parts: see [`super::leftovers`].
pub(super) const MARKS: u8 = 8;

pub(super) const CONSUMER_NAMES: u8 = 0;
pub(super) const CONSUMERS: u8 = 1;
pub(super) const PENDING: u8 = 2;
pub(super) const PENDING_BY_CONSUMER: u8 = 3;
pub(super) const PENDING_BY_TIME: u8 = 4;

/// Size of the digests that stand for producers and idempotent ids in keys.
pub(super) const DIGEST_BYTES: usize = 16;

/// Size of the keys and values after which [`Stream::cut_some`] stops.
const CUT_BYTES: usize = 4 * PAGE_BYTES;

/// Callback for each key and its value. The key is without the prefix that all visited keys share.
/// Returns false to stop.
type Visit<'v, R> = &'v mut dyn FnMut(&mut R, Bytes, Bytes) -> Result<bool, Failure>;

impl Stream {
    pub(super) fn lookup(&self, records: &mut impl Records, key: &[u8]) -> Result<Option<Bytes>, Failure> {
        self.second.value(records, &self.pages, At::Key(key))
    }

    /// Looks up a key to which another key refers.
    pub(super) fn record(&self, records: &mut impl Records, key: &[u8]) -> Result<Bytes, Failure> {
        Ok(self.lookup(records, key)?.ok_or_else(|| corrupt("a stream", "a record is missing"))?)
    }

    pub(super) fn key_at(&self, records: &mut impl Records, position: u64) -> Result<Bytes, Failure> {
        Ok(self.second.nth(records, &self.pages, position)?.key)
    }

    /// Returns the entry that is `distance` places after the key `[prefix, rest]`, with only the
    /// rest of its key, or `None` if it lacks the prefix.
    pub(super) fn entry_after(
        &self,
        records: &mut impl Records,
        [prefix, rest]: [&[u8]; 2],
        distance: u64,
    ) -> Result<Option<(Bytes, Bytes)>, Failure> {
        let position = self.second.rank(records, &self.pages, &[prefix, rest].concat())? + distance;
        let entry = self.second.nth(records, &self.pages, position)?;
        if !entry.key.starts_with(prefix) {
            return Ok(None);
        }
        Ok(Some((entry.key.slice(prefix.len()..), self.pages.read_value(records, entry.value)?)))
    }

    pub(super) fn put(
        &mut self,
        records: &mut impl Records,
        key: &[u8],
        value: &[u8],
    ) -> Result<(), Failure> {
        self.second.put(records, &mut self.pages, At::Key(key), key, value).map(drop)
    }

    pub(super) fn take(&mut self, records: &mut impl Records, key: &[u8]) -> Result<Option<Bytes>, Failure> {
        self.second.remove(records, &mut self.pages, At::Key(key))
    }

    /// Removes all keys that begin with a prefix.
    pub(super) fn cut(&mut self, records: &mut impl Records, prefix: &[u8]) -> Result<(), Failure> {
        let range = self.range(records, prefix, &[])?;
        self.second.cut(records, &mut self.pages, range)
    }

    /// Removes a few pages of the keys that begin with a prefix. Returns whether there were any.
    pub(super) fn cut_some(&mut self, records: &mut impl Records, prefix: &[u8]) -> Result<bool, Failure> {
        let mut count = 0;
        let mut bytes = 0;
        let start = self.second.visit_from(records, &self.pages, prefix, &mut |_, entry| {
            let is_cut = entry.key.starts_with(prefix);
            count += u64::from(is_cut);
            bytes += entry.key.len() + entry.value.len();
            Ok(is_cut && bytes < CUT_BYTES)
        })?;
        self.second.cut(records, &mut self.pages, start..start + count)?;
        Ok(count > 0)
    }

    /// Number of keys that begin with a prefix.
    pub(super) fn count(&self, records: &mut impl Records, prefix: &[u8]) -> Result<u64, Failure> {
        self.range(records, prefix, &[]).map(|range| range.end - range.start)
    }

    /// Positions of the keys that begin with a prefix. Skips keys whose part after the prefix is
    /// below `from`.
    pub(super) fn range(
        &self,
        records: &mut impl Records,
        prefix: &[u8],
        from: &[u8],
    ) -> Result<Range<u64>, Failure> {
        let start = self.second.rank(records, &self.pages, &[prefix, from].concat())?;
        Ok(start..self.second.rank(records, &self.pages, &after(prefix))?.max(start))
    }

    /// Visits the keys of a [`Stream::range`] in order.
    pub(super) fn visit_part<R: Records>(
        &self,
        records: &mut R,
        prefix: &[u8],
        from: &[u8],
        visit: Visit<R>,
    ) -> Result<(), Failure> {
        self.second.visit_from(records, &self.pages, &[prefix, from].concat(), &mut |records, entry| {
            if !entry.key.starts_with(prefix) {
                return Ok(false);
            }
            let value = self.pages.read_value(records, entry.value.clone())?;
            visit(records, entry.key.slice(prefix.len()..), value)
        })?;
        Ok(())
    }

    /// Returns a *turn*: a number that puts a new key after all others with this prefix. Prefixes
    /// end with a time, so turns keep the order of events within a millisecond.
    pub(super) fn next_turn(&mut self, records: &mut impl Records, prefix: Vec<u8>) -> Result<u64, Failure> {
        let last = match self.last_turn.take() {
            Some((known, turn)) if known == prefix => Some(turn),
            _ => {
                let key = self.second.key_before(records, &self.pages, &after(&prefix))?;
                key.and_then(|key| key.strip_prefix(&prefix[..])?.try_into().ok()).map(u64::from_be_bytes)
            }
        };
        let turn = last.map_or(0, |last| last.saturating_add(1));
        self.last_turn = Some((prefix, turn));
        Ok(turn)
    }
}

/// Joins the parts of a key of `N` bytes, without an allocation.
#[inline(always)]
pub(super) fn joined<const N: usize>(parts: &[&[u8]]) -> [u8; N] {
    let mut key = [0; N];
    let mut len = 0;
    for part in parts {
        key[len..][..part.len()].copy_from_slice(part);
        len += part.len();
    }
    assert_eq!(len, N, "the parts of a key have another length than the key");
    key
}

/// Returns the lowest key above all keys with this prefix.
fn after(prefix: &[u8]) -> Vec<u8> {
    let mut after = prefix.to_vec();
    while after.last() == Some(&u8::MAX) {
        after.pop();
    }
    *after.last_mut().expect("the first byte of a key is small") += 1;
    after
}

pub(super) fn parse<T>(
    record: Bytes,
    read: impl FnOnce(&mut Decoder) -> Result<T, DecodeError>,
) -> Result<T, Failure> {
    Ok(read(&mut Decoder::new(record)).map_err(|error| corrupt("a stream", error))?)
}

/// Checks a stream's history and second tree.
pub(in crate::data::collection) fn verify(check: &mut Check, rest: &Bytes) -> Result<(), StoreError> {
    let Rest { has_leftovers, second_root, .. } = Rest::read(rest)?;
    // Numbers of keys by their first byte, and of each group's keys by their part. A mark counts in
    // place of the name that was removed.
    let mut keys = [0_u64; 256];
    let mut groups = BTreeMap::<u32, BTreeMap<u8, u64>>::new();
    let mut producers = 0;
    let mut last_producer = None;
    check.tree(&second_root, Order::Keys, &mut |key| match *key {
        [PARTS, a, b, c, d, part, ..] => {
            *groups.entry(u32::from_be_bytes([a, b, c, d])).or_default().entry(part).or_default() += 1;
        }
        [first, ref rest @ ..] => {
            keys[usize::from(first)] += 1;
            let producer = rest.first_chunk::<DIGEST_BYTES>().copied();
            if first == IDS && producer != last_producer {
                producers += 1;
                last_producer = producer;
            }
            match (first, Mark::of_key(rest)) {
                (MARKS, Some(Mark::Group(number))) => {
                    keys[usize::from(GROUP_NAMES)] += 1;
                    groups.remove(&number);
                }
                (MARKS, Some(Mark::Consumer { group, .. })) => {
                    *groups.entry(group).or_default().entry(CONSUMER_NAMES).or_default() += 1;
                }
                _ => {}
            }
        }
        [] => {}
    })?;
    let agree = |counts: &[u64; 256], kinds: &[u8]| {
        kinds.iter().all(|kind| counts[usize::from(*kind)] == counts[usize::from(kinds[0])])
    };
    let is_valid = |parts: &BTreeMap<u8, u64>| {
        [(CONSUMER_NAMES, CONSUMERS), (PENDING, PENDING_BY_CONSUMER), (PENDING, PENDING_BY_TIME)]
            .iter()
            .all(|(one, other)| parts.get(one) == parts.get(other))
    };
    if !agree(&keys, &[GROUP_NAMES, GROUPS]) || !groups.values().all(is_valid) {
        return Err(corrupt("a consumer group", "its numbers of names or deliveries disagree"));
    }
    if has_leftovers != (keys[usize::from(MARKS)] > 0) {
        return Err(corrupt("a stream", "its head record and its marks disagree"));
    }
    if !agree(&keys, &[IDS, IDS_BY_PRODUCER, IDS_BY_TIME]) || keys[usize::from(PRODUCERS)] != producers {
        return Err(corrupt("a stream", "its numbers of idempotent ids or producers disagree"));
    }
    Ok(())
}
