//! The key layout of the state store. See "Keys of the state store" in `docs/internals/formats.md`.
//!
//! Store keys must be short, because the LSM tree's indexes keep some of them in memory outside any
//! cache. A long user key is therefore stored as its first [`USER_KEY_PREFIX_BYTES`] bytes plus a
//! hash of the remainder. That remainder, the *tail*, goes in the head record.
//!
//! A value id combines a log index with a per-entry counter, which makes it unique and identical on
//! every replica without a stored counter.

use bytes::{BufMut, Bytes};
use sha2::{Digest, Sha256};

use crate::{
    Applied, Database, Index, Reader, SessionId, StoreError, codec::Encoding, redis::slot::ScanPosition,
};

/// The key of the [`Applied`] record. This key sorts before all others.
pub const APPLIED_KEY: &[u8] = &[0x00];

/// Length of the longest key that a store must accept.
pub const STORE_KEY_BYTES_MAX: usize = u16::MAX as usize;

/// Maximum length of a record with its store key. No command can write a longer one from feature
/// level 2 on, and every reader of snapshots and backups accepts it.
pub const RECORD_BYTES_MAX: usize = 3 << 20;

/// Size of a chunk, in bytes. The last chunk of a value may be shorter. A string of up to this size
/// is in its head record, and has no chunks.
pub const CHUNK_BYTES: usize = 4096;

/// Maximum number of bytes of a user key that its store key contains. With the digest of the
/// remaining bytes, a head record's store key has up to 256 bytes.
pub const USER_KEY_PREFIX_BYTES: usize = 256 - HEAD_PREFIX_BYTES - TAIL_DIGEST_BYTES;

/// Maximum length of a page of a collection's tree.
pub(crate) const TREE_PAGE_BYTES_MAX: usize = 1025;
/// First byte of a page with a part of a long element. The pages of trees begin with lower bytes.
pub(crate) const LONG_PAGE: u8 = 0x80;
/// Minimum blob size. Smaller records are too cheap to compact to justify a second lookup.
const BLOB_BYTES_MIN: usize = 256;
const CHUNK_KEY_BYTES: usize = 13;

pub(crate) const SESSION: u8 = 0x01;
pub(crate) const HEAD: u8 = 0x02;
pub(crate) const CHUNK: u8 = 0x03;
pub(crate) const EXPIRY: u8 = 0x05;
pub(crate) const SYSTEM: u8 = 0x06;
pub(crate) const ORPHAN: u8 = 0x07;
pub(crate) const INDEX: u8 = 0x08;
// The second byte of a system record's store key is one of these kinds.
pub(crate) const FORMER_MEMBERS: u8 = 0x00;
pub(crate) const MEMBER: u8 = 0x01;
pub(crate) const USER: u8 = 0x02;
pub(crate) const SETTING: u8 = 0x03;
pub(crate) const DATABASE: u8 = 0x04;
pub(crate) const COUNTS: u8 = 0x05;
pub(crate) const SCRIPT: u8 = 0x06;
pub(crate) const LIBRARY: u8 = 0x07;
pub(crate) const FUNCTION: u8 = 0x08;
pub(crate) const SCRIPT_CATALOG: u8 = 0x09;
pub(crate) const REMOVAL: u8 = 0x0a;
pub(crate) const CLOCK: u8 = 0x0b;
pub(crate) const SLOW_STEPS: u8 = 0x0c;
pub(crate) const CLUSTER: u8 = 0x0d;
pub(crate) const IMPORT: u8 = 0x0e;
pub(crate) const SUBSCRIBING_SERVERS: u8 = 0x10;
pub(crate) const SUBSCRIPTIONS: u8 = 0x11;
pub(crate) const CLAIMS: u8 = 0x12;
pub(crate) const SLOTS: u8 = 0x13;
pub(crate) const SPLIT: u8 = 0x14;
pub(crate) const SHARD: u8 = 0x15;
pub(crate) const LOST_SLOTS: u8 = 0x18;
pub(crate) const METADATA: u8 = 0x1c;
pub(crate) const LATEST_CALLS: u8 = 0x1d;
pub(crate) const INDEX_DEFINITION: u8 = 0x20;
pub(crate) const INDEX_NAME: u8 = 0x21;
pub(crate) const DROPPED_INDEX: u8 = 0x22;
pub(crate) const BACKFILL_PAUSE: u8 = 0x23;
// 0x24 is reserved, because development versions of 0.2.0 may have left a record there.
pub(crate) const CONSISTENCY: u8 = 0x25;
pub(crate) const LINEAGE: u8 = 0x28;

/// Length of a head record's store key before the user key.
const HEAD_PREFIX_BYTES: usize = 1 + 1 + 6;
const TAIL_DIGEST_BYTES: usize = 32;
pub(crate) const VALUE_COUNTER_BITS: u32 = 20;

/// Id of a value in chunks, or of a collection's pages.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Default)]
pub struct ValueId(pub u64);

impl ValueId {
    /// Returns the id of the `counter`th value that the log entry creates.
    pub(crate) fn new(index: Index, counter: u32) -> ValueId {
        assert!(counter < 1 << VALUE_COUNTER_BITS, "entry {index} makes more than 2^20 chunked values");
        assert!(index.0 < 1 << (64 - VALUE_COUNTER_BITS), "log index {index} does not fit a value id");
        ValueId(index.0 << VALUE_COUNTER_BITS | u64::from(counter))
    }

    /// The log entry that created the value.
    pub(crate) fn index(self) -> Index {
        Index(self.0 >> VALUE_COUNTER_BITS)
    }
}

impl Applied {
    /// Loads the applied record of a state. `None`: the state is empty.
    ///
    /// # Errors
    ///
    /// Returns an error if the store fails, or the record is malformed.
    pub fn load(reader: &dyn Reader) -> Result<Option<Applied>, StoreError> {
        let Some(record) = reader.get(APPLIED_KEY)? else { return Ok(None) };
        Applied::decode(record).map(Some).map_err(|error| match error {
            // This record contains the feature level, which guards all other records.
            crate::DecodeError::Version { found, known, .. } if found > known => {
                StoreError::Unsupported(format!("the {error}: run a newer version"))
            }
            error => corrupt("the applied record", error),
        })
    }
}

/// Whether a record is a *blob*: a part of a long string, or of a collection's long element. Blobs
/// rarely change, and no command scans them. So a store may keep them apart from the other records.
pub fn is_blob(key: &[u8], record: &[u8]) -> bool {
    key.first() == Some(&CHUNK)
        && key.len() <= CHUNK_KEY_BYTES
        && (record.len() > TREE_PAGE_BYTES_MAX || record.len() >= BLOB_BYTES_MIN && record[0] == LONG_PAGE)
}

pub(crate) fn system_key(kind: u8, name: &[u8]) -> Bytes {
    [&[SYSTEM, kind], name].concat().into()
}

pub(crate) fn session_key(session: SessionId) -> Bytes {
    let mut key = Vec::with_capacity(9);
    key.put_u8(SESSION);
    key.put_u64(session.0);
    key.into()
}

pub(crate) fn head_key(database: Database, user_key: &[u8]) -> Bytes {
    let mut key = Vec::with_capacity(head_key_len(user_key));
    put_head_key(&mut key, database, user_key);
    key.into()
}

pub(crate) fn head_key_len(user_key: &[u8]) -> usize {
    let (prefix, tail) = split(user_key);
    HEAD_PREFIX_BYTES + prefix.len() + if tail.is_empty() { 0 } else { TAIL_DIGEST_BYTES }
}

pub(crate) fn put_head_key(out: &mut impl BufMut, database: Database, user_key: &[u8]) {
    let (prefix, tail) = split(user_key);
    put_position(out, database, ScanPosition::of(user_key));
    out.put_slice(prefix);
    if !tail.is_empty() {
        out.put_slice(&Sha256::digest(tail));
    }
}

/// Lower bound of the store keys of head records from a scan position on.
pub(crate) fn position_key(database: Database, position: ScanPosition) -> Bytes {
    let mut key = Vec::with_capacity(HEAD_PREFIX_BYTES);
    put_position(&mut key, database, position);
    key.into()
}

fn put_position(out: &mut impl BufMut, database: Database, position: ScanPosition) {
    let mut prefix: [u8; HEAD_PREFIX_BYTES] = position.0.to_be_bytes();
    prefix[..2].copy_from_slice(&[HEAD, database.number()]);
    out.put_slice(&prefix);
}

pub(crate) fn position_of(store_key: &[u8]) -> ScanPosition {
    let position = &store_key[2..HEAD_PREFIX_BYTES];
    ScanPosition(position.iter().fold(0, |number, byte| number << 8 | u64::from(*byte)))
}

pub(crate) fn database_of(store_key: &[u8]) -> Database {
    Database::new(store_key[1]).expect("a store key has the number of a database")
}

/// Whether a key has the form of a head record's store key.
pub(crate) fn is_head_key(store_key: &[u8]) -> bool {
    store_key.len() >= HEAD_PREFIX_BYTES && store_key[0] == HEAD && Database::new(store_key[1]).is_some()
}

/// Whether a head record's store key is that of this user key. Always false for a key with a tail.
pub(crate) fn is_head_key_of(store_key: &[u8], database: Database, user_key: &[u8]) -> bool {
    store_key[1] == database.number() && !has_tail(store_key) && store_key[HEAD_PREFIX_BYTES..] == *user_key
}

/// Whether the user key of a head record is too long for this store key, and so has a tail.
pub(crate) fn has_tail(store_key: &[u8]) -> bool {
    store_key.len() > HEAD_PREFIX_BYTES + USER_KEY_PREFIX_BYTES
}

/// User key of a head record, from its store key and its tail.
pub(crate) fn user_key(store_key: &Bytes, tail: &[u8]) -> Bytes {
    let prefix = store_key.slice(HEAD_PREFIX_BYTES..);
    if tail.is_empty() {
        return prefix;
    }
    [&prefix[..prefix.len() - TAIL_DIGEST_BYTES], tail].concat().into()
}

pub(crate) fn expiry_key(wake_ms: u64, head_key: &[u8]) -> Bytes {
    let mut key = Vec::with_capacity(8 + head_key.len());
    key.put_u8(EXPIRY);
    key.put_u64(wake_ms);
    key.put_slice(&head_key[1..]);
    key.into()
}

/// Parses the store key of an expiry record. Returns the wake time, and the store key of the head
/// record of the expiring key.
pub(crate) fn parse_expiry_key(key: &[u8]) -> Option<(u64, Bytes)> {
    let (wake, head) = key.strip_prefix(&[EXPIRY])?.split_first_chunk::<8>()?;
    Some((u64::from_be_bytes(*wake), [&[HEAD], head].concat().into()))
}

/// The database of an expiry record's key, or `None` if its store key is malformed.
pub(crate) fn database_of_expiry(expiry_key: &[u8]) -> Option<Database> {
    Database::new(*expiry_key.get(1 + size_of::<u64>())?)
}

/// The end of a long user key, which doesn't fit into its store key, and is in its head
/// record. Empty for all other keys.
pub(crate) fn key_tail(user_key: &[u8]) -> &[u8] {
    split(user_key).1
}

pub(crate) fn chunk_key(value: ValueId, number: u32) -> [u8; CHUNK_KEY_BYTES] {
    let mut key = [CHUNK; CHUNK_KEY_BYTES];
    key[1..9].copy_from_slice(&value.0.to_be_bytes());
    key[9..].copy_from_slice(&number.to_be_bytes());
    key
}

pub(crate) fn parse_chunk_key(key: &[u8]) -> Option<(ValueId, u32)> {
    let (id, number) = key.strip_prefix(&[CHUNK])?.split_first_chunk::<8>()?;
    Some((ValueId(u64::from_be_bytes(*id)), u32::from_be_bytes(number.try_into().ok()?)))
}

pub(crate) fn orphan_key(number: u64) -> Bytes {
    let mut key = Vec::with_capacity(9);
    key.put_u8(ORPHAN);
    key.put_u64(number);
    key.into()
}

pub(crate) fn corrupt(what: impl std::fmt::Display, how: impl std::fmt::Display) -> StoreError {
    StoreError::Corrupt(format!("{what} is corrupt: {how}"))
}

fn split(user_key: &[u8]) -> (&[u8], &[u8]) {
    user_key.split_at(user_key.len().min(USER_KEY_PREFIX_BYTES))
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use super::*;

    #[test]
    fn every_store_key_is_short_and_unique() {
        let mut keys = BTreeSet::new();
        for len in (1..400).chain([64 << 10, 1 << 20]) {
            let mut user_key = vec![b'k'; len];
            for last in *b"ab" {
                user_key[len - 1] = last;
                let key = head_key(Database::default(), &user_key);
                assert!(key.len() <= 256, "{} bytes for a key of {len}", key.len());
                assert!(keys.insert(key), "key of {len} bytes collides");
            }
        }
    }

    #[test]
    fn a_store_key_matches_only_its_own_user_key() {
        let [first, second] = [0, 1].map(|number| Database::new(number).unwrap());
        assert!(is_head_key_of(&head_key(first, b"key"), first, b"key"));
        assert!(!is_head_key_of(&head_key(first, b"key"), second, b"key"));
        assert!(!is_head_key_of(&head_key(first, b"key"), first, b"ke"));
        let of_long = head_key(first, &[b'k'; USER_KEY_PREFIX_BYTES + 1]);
        assert!(!is_head_key_of(&of_long, first, &of_long[HEAD_PREFIX_BYTES..]));
    }

    #[test]
    fn a_store_key_encodes_the_user_key_and_its_position() {
        let long = vec![b'k'; USER_KEY_PREFIX_BYTES + 3];
        for key in [&b""[..], b"k", b"{tag}k", &long] {
            let store_key = head_key(Database::default(), key);
            assert_eq!(user_key(&store_key, key_tail(key)), key);
            assert_eq!(position_of(&store_key), ScanPosition::of(key));
            assert_eq!(parse_expiry_key(&expiry_key(7, &store_key)), Some((7, store_key)));
        }
    }
}
