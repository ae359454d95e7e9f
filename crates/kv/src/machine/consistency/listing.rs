//! Lists and describes a state's records, so that `pontoon mismatch` can name the keys that differ.

use bytes::Bytes;

use super::RECORD_OVERHEAD_BYTES;
use crate::{
    Reader, StoreError,
    data::record::{Head, Revision, Stored, Value},
    store::{
        layout::{self, SYSTEM, chunk_key, database_of, is_head_key, user_key},
        state_hash::StateHash,
    },
};

/// A page ends once it covers this much, which is at most 16,384 records.
const PAGE_BYTES: u64 = 4 << 20;
/// A description shows this much of a string.
const EXCERPT_BYTES: usize = 80;

/// The hashes of consecutive records.
#[derive(Debug, Default)]
pub struct Page {
    /// Each record's store key and hash. The hash of a key's head record covers its whole value.
    pub hashes: Vec<(Bytes, u64)>,
    /// The first store key of the next page, or `None` at the end of the state.
    pub next: Option<Bytes>,
}

/// Hashes the page that starts at this store key.
///
/// # Errors
///
/// Returns an error if the state can't be read.
pub fn page(state: &dyn Reader, from: &[u8]) -> Result<Page, StoreError> {
    let mut page = Page::default();
    let mut bytes = 0;
    let mut result = Ok(());
    state.scan(from, &[], &mut |key, record| {
        if bytes >= PAGE_BYTES {
            page.next = Some(key);
            return false;
        }
        result = hash(state, &key, record, &mut bytes).map(|hash| page.hashes.push((key, hash)));
        result.is_ok()
    })?;
    result.map(|()| page)
}

/// Hashes a record with the rest of its value, and adds their size to `bytes`.
fn hash(state: &dyn Reader, key: &Bytes, record: Bytes, bytes: &mut u64) -> Result<u64, StoreError> {
    let mut hash = StateHash::new();
    let mut add = |key: Bytes, record: Bytes| {
        *bytes += RECORD_OVERHEAD_BYTES + (key.len() + record.len()) as u64;
        hash.pair(&key, &record);
        true
    };
    add(key.clone(), record.clone());
    if is_head_key(key)
        && let Some((id, _)) = Head::of_scan(key, record).0.chunks()
    {
        state.scan(&chunk_key(id, 0), &chunk_key(id, u32::MAX), &mut add)?;
    }
    Ok(hash.digest() as u64)
}

/// Says what a record is for, as a plural noun. Returns `None` for the head record of a key.
pub fn purpose(store_key: &[u8]) -> Option<&'static str> {
    Some(match *store_key {
        _ if is_head_key(store_key) => return None,
        [layout::SESSION, ..] => "sessions",
        [layout::CHUNK, ..] => "parts of large values",
        [layout::EXPIRY, ..] => "expiry times",
        [layout::INDEX, ..] => "search indexes",
        [SYSTEM, layout::USER, ..] => "users",
        [SYSTEM, layout::SETTING, ..] => "settings",
        [SYSTEM, layout::COUNTS, ..] => "database sizes",
        [SYSTEM, layout::SCRIPT..=layout::SCRIPT_CATALOG, ..] => "scripts and functions",
        _ => "other metadata",
    })
}

/// Returns one line with a key's database and name, and one about its value. Returns `None` unless
/// the state has a head record with this store key.
///
/// # Errors
///
/// Returns an error if the state can't be read.
pub fn describe(state: &dyn Reader, store_key: &Bytes) -> Result<Option<(String, String)>, StoreError> {
    if !is_head_key(store_key) {
        return Ok(None);
    }
    let Some(record) = state.get(store_key)? else { return Ok(None) };
    let digest = hash(state, store_key, record.clone(), &mut 0)? as u32;
    let (head, tail) = Head::of_scan(store_key, record);
    let string = |start: &[u8], len: u64| match start.get(..EXCERPT_BYTES) {
        Some(start) if len > EXCERPT_BYTES as u64 => format!("\"{}\"... ({len} bytes)", start.escape_ascii()),
        _ => format!("\"{}\"", start.escape_ascii()),
    };
    let value = match &head.value {
        _ if head.is_corrupt => "corrupt".to_string(),
        Value::String(Stored::Inline(bytes)) => string(bytes, bytes.len() as u64),
        Value::String(Stored::Chunked(long)) => {
            string(&state.get(&chunk_key(long.id, 0))?.unwrap_or_default(), long.len)
        }
        Value::String(Stored::Sparse(_)) => "bitmap".to_string(),
        Value::Collection(collection) => {
            format!("{} ({} bytes)", collection.kind.value_type().name(), collection.bytes())
        }
    };
    let expiry = head.expiry.map(|time| format!(", expires at {}", time.0)).unwrap_or_default();
    let database = database_of(store_key);
    let key = user_key(store_key, &tail);
    Ok(Some((
        format!("database {database}, key \"{}\"", key.escape_ascii()),
        format!(
            "{value}{expiry}, written by entry {}, digest {digest:08x}",
            head.revision.0 >> Revision::COMMAND_BITS
        ),
    )))
}
