//! The index that finds an object's members by name.
//!
//! Members keep their order of insertion, and their positions shift. So the key of a member's entry
//! is a serial number, and the keys of a second tree pair the hash of each label with that number.

use super::value::{Form, Stored, is_split};
use crate::{
    Failure,
    data::collection::{
        Direction, Records,
        page::{At, HASH_BYTES, Value},
        pages::Pages,
    },
    redis::rdb::member_hash,
};

/// Appends the key for a serial number: its length, and its big-endian bytes without leading zeros.
pub(super) fn put_serial(key: &mut Vec<u8>, serial: u64) {
    let bytes = &serial.to_be_bytes()[serial.leading_zeros() as usize / 8..];
    key.push(bytes.len() as u8);
    key.extend_from_slice(bytes);
}

pub(super) fn serial_of(key: &[u8]) -> u64 {
    key.iter().skip(1).fold(0, |serial, byte| serial << 8 | u64::from(*byte))
}

/// Returns the key in the index for the member whose entry has this label and key.
pub(super) fn index_key(label: &[u8], key: &[u8]) -> Vec<u8> {
    [&member_hash(label).to_be_bytes(), key].concat()
}

/// Finds the position of a member by its name in quotes.
pub(super) fn find(
    records: &mut impl Records,
    pages: &Pages,
    object: &Stored,
    name: &[u8],
) -> Result<Option<u64>, Failure> {
    let Form::Object(index) = &object.form else { return Ok(None) };
    let Some(index) = index else {
        let mut before = 0;
        object.tree.visit(records, pages, 0, Direction::Forward, &mut |records, entry| {
            let is_other = !has_name(records, pages, object, &entry.value, name)?;
            before += u64::from(is_other);
            Ok(is_other)
        })?;
        return Ok((before < object.tree.len()).then_some(before));
    };
    let hash = member_hash(&[name, b":"].concat()).to_be_bytes();
    let mut found = None;
    index.visit_from(records, pages, &hash, &mut |records, candidate| {
        if !candidate.key.starts_with(&hash) {
            return Ok(false);
        }
        let (position, value) = object.tree.expect(records, pages, At::Key(&candidate.key[HASH_BYTES..]))?;
        found = has_name(records, pages, object, &value, name)?.then_some(position);
        Ok(found.is_none())
    })?;
    Ok(found)
}

fn has_name(
    records: &mut impl Records,
    pages: &Pages,
    object: &Stored,
    member: &Value,
    name: &[u8],
) -> Result<bool, Failure> {
    let start = pages.read_start(records, member, |start| start.len() >= name.len() && !is_split(start))?;
    Ok(if is_split(&start) { object.split_child(records, &start)?.0 } else { start }.starts_with(name))
}
