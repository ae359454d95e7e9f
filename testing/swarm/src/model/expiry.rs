//! Expiry, and the entries that `dbN-record-expired` owes to each database's stream.
//!
//! The reaper decides when a key is recorded and in which order, so the model only knows which
//! entries are outstanding. A run consumes the streams after each log entry, so requests never
//! see them.

use std::mem;

use bytes::Bytes;
use pontoon_kv::{Command, Database, Reply, layout::CHUNK_BYTES};

use super::{Key, Model, Value, bytes, items, parse, unwrapped};
use crate::run::START_MS;

/// A stream entry that is due, because its key has expired.
#[derive(Debug)]
pub(super) struct DueEntry {
    fields: Vec<Bytes>,
    /// False if the model can't tell whether a flush has removed the key before it was recorded.
    is_certain: bool,
}

impl Model {
    /// Removes the keys and fields that have expired by this time.
    pub(crate) fn expire(&mut self, now_ms: u64) {
        for (database, (keys, due)) in Database::all().zip(self.databases.iter_mut().zip(&mut self.due)) {
            let len = keys.len();
            keys.retain(|name, key| {
                // A hash whose last field expires first doesn't reach its own deadline.
                if let Some(deadline_ms) = key.expiry_ms.filter(|expiry_ms| *expiry_ms <= now_ms)
                    && self.limits.records_expired(database)
                    && key.survives(deadline_ms - 1)
                {
                    due.push(DueEntry { fields: fields(name, key, deadline_ms), is_certain: true });
                }
                key.survives(now_ms)
            });
            self.unreaped += len - keys.len();
        }
    }

    /// Notes a key that a command has left with an expiry in the past.
    pub(super) fn on_overdue(&mut self, database: Database, name: &Bytes, key: &Key, deadline_ms: u64) {
        if self.limits.records_expired(database) && self.limits.level.rules().records_overdue_keys {
            let entry = DueEntry { fields: fields(name, key, deadline_ms), is_certain: true };
            self.due[usize::from(database.number())].push(entry);
        }
    }

    /// Takes note of a reply to `XRANGE`. An entry that isn't due yet must be explained by the
    /// request that the state machine has just executed.
    pub(crate) fn check_recorded(&mut self, database: Database, entries: &Reply) {
        for entry in items(entries) {
            let fields: Vec<Bytes> = items(&items(entry)[1]).iter().map(bytes).cloned().collect();
            if !self.take_due(database, &fields) {
                self.unexplained.push((database, fields));
            }
        }
    }

    /// Panics unless each recorded entry was due.
    pub(super) fn check_explained(&mut self) {
        for (database, fields) in mem::take(&mut self.unexplained) {
            assert!(self.take_due(database, &fields), "{fields:?} isn't due in database {database}");
        }
    }

    fn take_due(&mut self, database: Database, fields: &[Bytes]) -> bool {
        let due = &mut self.due[usize::from(database.number())];
        due.iter().rposition(|due| due.fields == fields).map(|at| due.remove(at)).is_some()
    }

    /// Panics if an entry is still due. The reaper must have no work.
    pub(crate) fn check_all_recorded(&mut self) {
        let mut due = self.due.iter_mut().flat_map(|due| due.drain(..));
        let missing = due.find(|due| due.is_certain);
        assert!(missing.is_none(), "{missing:?} was never recorded");
    }

    /// Notes a request on which the model has no opinion.
    pub(super) fn doubt_due_entries(&mut self, request: &Command) {
        if request.parts().iter().any(|part| matches!(unwrapped(part).name(), "flushdb" | "flushall")) {
            self.due.iter_mut().flatten().for_each(|due| due.is_certain = false);
        }
        // Only an absolute time in the request can lie before the start of the run.
        if self.limits.level.rules().records_overdue_keys {
            for (database, fields) in mem::take(&mut self.unexplained) {
                let is_overdue = parse::<u64>(&fields[3]).is_ok_and(|deadline_ms| deadline_ms < START_MS);
                if !self.take_due(database, &fields) && !is_overdue {
                    self.unexplained.push((database, fields));
                }
            }
        }
    }
}

fn fields(name: &Bytes, key: &Key, deadline_ms: u64) -> Vec<Bytes> {
    let mut fields = vec!["key".into(), name.clone(), "deadline".into(), deadline_ms.to_string().into()];
    if let Value::String(value) = &key.value
        && value.len() <= CHUNK_BYTES
    {
        fields.extend(["value".into(), value.clone()]);
    }
    fields
}
