//! Tree keys for set members and hash fields.
//!
//! Members can be long but tree keys must be short, so a long member's key is its prefix plus the
//! SHA-256 of the remainder. That remainder, the *tail*, is stored in the entry's value. Such keys
//! don't sort in member order: see [`super::sorted_set`].

use std::borrow::Cow;

use bytes::{BufMut, Bytes};
use sha2::{Digest, Sha256};
use smallvec::SmallVec;

use super::Records;
use crate::{
    Failure,
    codec::{Decoder, put_bytes, varint_len},
    redis::rdb::member_hash,
};

/// Length in bytes from which a member counts as long. The key of a long member has exactly this
/// length, without its prefix.
pub(super) const LONG_BYTES: usize = 240;
pub(super) const DIGEST_BYTES: usize = 32;

/// The key of a member. Each command on a member makes one, and most are short enough for the stack.
pub(super) type Key = SmallVec<[u8; 64]>;

/// Whether a key contains the whole member, and not the hash of a tail. `key` is without its
/// prefix.
pub(super) fn is_whole(key: &[u8]) -> bool {
    key.len() < LONG_BYTES
}

/// Returns the key of a member. The key begins with `prefix`, which determines the order of the
/// entries.
pub(super) fn member_key(records: &mut impl Records, prefix: &[u8], member: &[u8]) -> Result<Key, Failure> {
    if member.len() < LONG_BYTES {
        let mut key = Key::from_slice(prefix);
        key.extend_from_slice(member);
        return Ok(key);
    }
    records.spend_on_hash(member)?;
    let (start, tail) = member.split_at(LONG_BYTES - DIGEST_BYTES);
    Ok([prefix, start, &Sha256::digest(tail)].concat().into())
}

/// Returns the key of a member in a tree that is in the order of the members' hashes.
pub(super) fn hashed_key(records: &mut impl Records, member: &[u8]) -> Result<Key, Failure> {
    let hash = member_hash(member);
    member_key(records, &hash.to_be_bytes(), member)
}

/// Returns the value of a member's entry: the tail of a long member, and then `other`, such as the
/// value of a hash's field.
pub(super) fn member_value<'o>(member: &[u8], other: &'o [u8]) -> Cow<'o, [u8]> {
    if member.len() < LONG_BYTES {
        return other.into();
    }
    let tail = &member[LONG_BYTES - DIGEST_BYTES..];
    let mut value = Vec::with_capacity(tail.len() + other.len() + 10);
    put_bytes(&mut value, tail);
    value.put_slice(other);
    value.into()
}

/// Returns the member of an entry, and the part of the entry's value after the tail. `key` is
/// without its prefix.
pub(super) fn member_of(key: Bytes, value: Bytes) -> Option<(Bytes, Bytes)> {
    if is_whole(&key) {
        return Some((key, value));
    }
    let mut from = Decoder::new(value);
    let tail = from.bytes().ok()?;
    // A slice would keep the long tail in memory.
    let other = Bytes::copy_from_slice(&from.slice(from.remaining()).ok()?);
    Some(([&key[..LONG_BYTES - DIGEST_BYTES], &tail].concat().into(), other))
}

/// Returns the offset after the tail in the value of a long member's entry. `start` is the start of
/// that value. `None`: it's too short to tell.
pub(super) fn tail_end(start: &[u8]) -> Option<usize> {
    const VARINT_BYTES_MAX: usize = 10;
    let len =
        Decoder::new(Bytes::copy_from_slice(&start[..start.len().min(VARINT_BYTES_MAX)])).varint().ok()?;
    usize::try_from(len).ok()?.checked_add(varint_len(len))
}
