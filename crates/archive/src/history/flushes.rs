//! Finds the keys that a flush removes, at a cost that depends only on their number.
//!
//! A scan also steps over the records that earlier flushes have left for the reaper, so scanning at
//! each flush would be quadratic. But after one flush, the trace shows every key that is created.

use std::collections::{BTreeMap, BTreeSet};

use bytes::Bytes;
use pontoon_cli_support::terminal::failure::Failure;
use pontoon_kv::{
    Database, EXPIRY_STREAM, Reply,
    trace::{Effect, KeyChange, Past},
};

use crate::{args::FilterArgs, history::writer::read_past};

/// Maximum memory of one database's [`NewKeys`]. A flush of more keys than that pays for its scan.
const BYTES_MAX: usize = 4 << 20;
/// Memory of a key besides its name.
const KEY_BYTES: usize = 64;

/// Follows the trace of one shard, which must have no gaps.
#[derive(Default)]
pub(crate) struct Flushes(BTreeMap<Database, NewKeys>);

/// The selected keys that were written since their database was flushed. Some may be gone again.
#[derive(Default)]
struct NewKeys {
    keys: BTreeSet<Bytes>,
    bytes: usize,
}

impl Flushes {
    /// Moves on to the state after a step with these changes.
    pub(crate) fn advance(&mut self, filter: &FilterArgs, changes: &[KeyChange]) {
        for KeyChange { database, key, effect } in changes {
            if *effect == Effect::Flush {
                let new = self.0.entry(*database).insert_entry(NewKeys::default()).into_mut();
                // This stream is the only key that appears without a request.
                if filter.has_key(*database, EXPIRY_STREAM.as_bytes()) {
                    new.insert(&EXPIRY_STREAM.into());
                }
            } else if let Some(new) = self.0.get_mut(database) {
                match effect {
                    Effect::Deletion | Effect::Expiry if key != EXPIRY_STREAM => new.remove(key),
                    _ if effect.is_write() && filter.has_key(*database, key) => new.insert(key),
                    _ => {}
                }
                if new.bytes > BYTES_MAX {
                    self.0.remove(database);
                }
            }
        }
    }

    /// Visits the selected keys of a database until `visit` returns false. `read` must execute a
    /// command on the state before the flush.
    pub(crate) fn visit(
        &self,
        filter: &FilterArgs,
        database: Database,
        read: impl Fn(&[Bytes]) -> Result<Reply, Failure>,
        mut visit: impl FnMut(Bytes) -> Result<bool, Failure>,
    ) -> Result<(), Failure> {
        let Some(new) = self.0.get(&database) else { return filter.scan(database, read, visit) };
        for key in &new.keys {
            if read(&["EXISTS".into(), key.clone()])? == Reply::Integer(1) && !visit(key.clone())? {
                break;
            }
        }
        Ok(())
    }

    /// Whether a database has any selected key.
    pub(crate) fn has_any(
        &self,
        filter: &FilterArgs,
        database: Database,
        past: &Past,
    ) -> Result<bool, Failure> {
        let mut has_any = false;
        let read = |words: &[Bytes]| read_past(past, database, words);
        self.visit(filter, database, read, |_| {
            has_any = true;
            Ok(false)
        })?;
        Ok(has_any)
    }
}

impl NewKeys {
    fn insert(&mut self, key: &Bytes) {
        if self.keys.insert(key.clone()) {
            self.bytes += KEY_BYTES + key.len();
        }
    }

    fn remove(&mut self, key: &Bytes) {
        if self.keys.remove(key) {
            self.bytes -= KEY_BYTES + key.len();
        }
    }
}
