//! Integrity check of a document's trees.

use xxhash_rust::xxh3::xxh3_64;

use super::{
    names::index_key,
    value::{Form, Stored, is_split},
};
use crate::{
    StoreError,
    data::collection::{
        Collection,
        check::{Check, Order},
    },
    redis::json::{canonical, enclose},
    store::layout::corrupt,
};

/// Checks that all texts are canonical, and that the recorded lengths and the indexes match them.
pub(in crate::data::collection) fn verify(
    check: &mut Check,
    document: &Collection,
) -> Result<(), StoreError> {
    verify_value(check, &Stored::open(&document.root, &document.rest, true)?)
}

fn verify_value(check: &mut Check, value: &Stored) -> Result<(), StoreError> {
    let index = if let Form::Object(index) = &value.form { index.clone() } else { None };
    let order = if index.is_some() { Order::Keys } else { Order::Positions };
    // The XOR of the hashes of the index keys, to which both trees contribute.
    let mut index_keys = 0;
    let mut children_bytes = 0;
    let len = check.entries(&value.tree.clone().close(), order, true, &mut |check, key, entry| {
        let label = if is_split(entry) && value.container().is_some() {
            let (label, child) = Stored::decode(entry, value.depth + 1)?;
            verify_text(value, &[&label[..], b"[]"].concat())?;
            verify_value(check, &child)?;
            children_bytes += label.len() as u64 + child.text_bytes();
            label
        } else {
            verify_text(value, entry)?;
            children_bytes += entry.len() as u64;
            entry.slice(..value.label_len(entry))
        };
        if index.is_some() {
            index_keys ^= xxh3_64(&index_key(&label, key));
        }
        Ok(())
    })?;
    if let Some(index) = index {
        check.tree(&index.close(), Order::Keys, &mut |key| index_keys ^= xxh3_64(key))?;
    }
    let reason = match &value.form {
        Form::Text(text) if len > 0 || !is_canonical(text) => "its text is malformed",
        Form::Scalar if len != 1 => "its text is malformed",
        _ if index_keys != 0 => "an object doesn't match its index",
        _ if value.depth > 0 && children_bytes != value.children_bytes => "a recorded length is wrong",
        _ => return Ok(()),
    };
    Err(corrupt("a document", reason))
}

fn verify_text(parent: &Stored, entry: &[u8]) -> Result<(), StoreError> {
    let is_valid = match parent.form {
        Form::Object(_) => is_canonical(&enclose(b'{', [entry])),
        _ => is_canonical(entry),
    };
    if is_valid { Ok(()) } else { Err(corrupt("an entry", "its value is malformed")) }
}

fn is_canonical(text: &[u8]) -> bool {
    canonical(text).is_ok_and(|canonical| canonical == text)
}
