//! The tree's keyspace, which consists of data keys and one reserved key.

use std::ops::Bound;

use pontoon_kv::{GroupId, Index, layout::STORE_KEY_BYTES_MAX};

/// The reserved key that stores the index of the last flushed batch (see
/// `docs/internals/formats.md`). No data key starts with this byte, so it sorts last.
pub(super) const POSITION_KEY: &[u8] = &[0xff];

const KEY_BYTES_MAX: usize = STORE_KEY_BYTES_MAX;
const _: () = assert!(KEY_BYTES_MAX <= u16::MAX as usize, "the tree stores a key's length in 16 bits");

pub(super) fn encode_position(group: GroupId, index: Index) -> [u8; 16] {
    let mut position = [0; 16];
    position[..8].copy_from_slice(&group.0.to_le_bytes());
    position[8..].copy_from_slice(&index.0.to_le_bytes());
    position
}

/// Decodes the value of [`POSITION_KEY`], and checks that it belongs to this group.
pub(super) fn decode_position(group: GroupId, position: &[u8]) -> Result<Index, String> {
    let Ok(position) = <&[u8; 16]>::try_from(position) else {
        return Err("its position record has the wrong length".to_owned());
    };
    let number = |at: usize| u64::from_le_bytes(position[at..at + 8].try_into().expect("eight bytes"));
    match (number(0), number(8)) {
        (owner, index) if owner == group.0 => Ok(Index(index)),
        (owner, _) => Err(format!("it belongs to group {owner}, not to group {group}")),
    }
}

/// Whether `key` is a valid data key.
pub(super) fn is_key(key: &[u8]) -> bool {
    !key.is_empty() && key.len() <= KEY_BYTES_MAX && !key.starts_with(POSITION_KEY)
}

/// Returns the bound `from <= key`. The tree panics if a bound is longer than the longest possible
/// key, so a longer bound is truncated. No key is between the original and the truncated bound.
pub(super) fn lower_bound(from: &[u8]) -> Bound<&[u8]> {
    from.get(..KEY_BYTES_MAX)
        .filter(|start| start.len() < from.len())
        .map_or(Bound::Included(from), Bound::Excluded)
}

/// Returns the bound `key < to`, truncated as in [`lower_bound`].
pub(super) fn upper_bound(to: &[u8]) -> Bound<&[u8]> {
    to.get(..KEY_BYTES_MAX)
        .filter(|start| start.len() < to.len())
        .map_or(Bound::Excluded(to), Bound::Included)
}
