//! The *expiry stream*: the durable record of a database's expired keys (`dbN-record-expired`).
//!
//! The log entry that removes an expired key also appends it to the stream, so both happen exactly
//! once. Commands and the reaper only queue the keys, and the entry ends by appending them all. The
//! append therefore belongs to no request: no client's permissions, slot or limits can refuse it.

use std::mem;

use bytes::Bytes;

use super::parts::Reaping;
use crate::{
    ClusterTime, CommandError, Corruption, Database, Failure, Limits, Reader, StoreError, Touch,
    data::{
        collection::{Collection, Kind, Stream, StreamId},
        counts::key_bytes,
        databases::Databases,
        overlay::Overlay,
        record::{Head, Revision, Stored, Value},
    },
    mutants::{Mutant, planted},
    store::layout::database_of,
};

/// The name of the stream to which a database with `dbN-record-expired` appends its expired keys.
pub const EXPIRY_STREAM: &str = "__expired__";

const NAME: &[u8] = EXPIRY_STREAM.as_bytes();

const RESERVED: CommandError = CommandError::new(
    "WRONGTYPE not executed: __expired__ must be a stream, because the database records its expired keys \
     there; use another key",
);

/// The price of appending a key to the stream, in addition to copying its bytes.
const APPEND_STEPS: u64 = 2;

/// The expired keys that the current log entry has removed, but not yet recorded.
///
/// Invariants:
/// - The queue is empty between log entries.
/// - An undo, which brings the keys back, also takes them off the queue.
#[derive(Debug, Default)]
pub(crate) struct ExpiredKeys {
    /// A copy of [`Limits::recording_databases`].
    pub(crate) databases: u16,
    queue: Vec<ExpiredKey>,
    /// Whether the running command has given a stream's name to a value of another type.
    has_displaced_stream: bool,
}

#[derive(Debug)]
struct ExpiredKey {
    database: Database,
    key: Bytes,
    deadline: ClusterTime,
    /// The key's value, if it was a string that fit into its head record.
    value: Option<Bytes>,
    revision: Revision,
}

/// The condition of a database's expiry stream, for diagnosis.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct ExpiryStream {
    /// The database whose expired keys the stream records.
    pub database: Database,
    /// The number of entries that consumers haven't deleted yet.
    pub entries: u64,
    /// The stream's size, as in `MEMORY USAGE`.
    pub bytes: u64,
    /// Whether keys expire unrecorded, because the name has another type or no ids are left.
    pub is_blocked: bool,
}

impl ExpiredKeys {
    /// Returns the error with which the running command must be undone, if there is one.
    #[inline]
    pub(crate) fn take_violation(&mut self) -> Option<CommandError> {
        mem::take(&mut self.has_displaced_stream).then_some(RESERVED)
    }

    fn is_recording(&self, database: Database) -> bool {
        self.databases & (1 << database.number()) != 0
    }

    pub(in crate::data) fn mark(&self) -> usize {
        self.queue.len()
    }

    pub(in crate::data) fn undo(&mut self, mark: usize) {
        if !planted(Mutant::UndoneExpiryRecorded) {
            self.queue.truncate(mark);
        }
    }

    /// The bytes that the keys queued since `mark` will occupy again once they are recorded.
    pub(in crate::data) fn bytes_since(&self, mark: usize, database: Database) -> u64 {
        self.queue[mark..].iter().filter(|key| key.database == database).map(ExpiredKey::bytes).sum()
    }
}

impl ExpiredKey {
    /// The part of the key's size that moves into the stream.
    fn bytes(&self) -> u64 {
        (self.key.len() + self.value.as_ref().map_or(0, Bytes::len)) as u64
    }

    fn fields(self, state: &Overlay<'_>) -> Vec<Bytes> {
        let deadline = state.clock.unix_ms(self.deadline).to_string();
        let mut fields = vec!["key".into(), self.key, "deadline".into(), deadline.into()];
        if let Some(value) = self.value {
            fields.extend(["value".into(), value]);
        }
        fields
    }
}

/// Queues a key that has expired and was just removed, if its database records expired keys.
pub(super) fn enqueue(state: &mut Overlay<'_>, database: Database, key: &[u8], head: &Head) {
    if !state.expired.is_recording(database) {
        return;
    }
    let value = match &head.value {
        Value::String(Stored::Inline(value)) if !head.is_corrupt => Some(Bytes::copy_from_slice(value)),
        Value::String(_) | Value::Collection(_) => None,
    };
    let key = ExpiredKey {
        database,
        key: Bytes::copy_from_slice(key),
        deadline: head.expiry.expect("an expired key has an expiry"),
        value,
        revision: head.revision,
    };
    // The append can't fail, so the work and memory are charged now, for the queue's copy and the
    // stream's. Otherwise one `DEL` of many expired keys could fill the batch with gigabytes.
    state.usage.steps += APPEND_STEPS;
    state.usage.add_record(2 * key.bytes() as usize, false);
    state.expired.queue.push(key);
}

/// Notes a new head record, in case it displaces an expiry stream. A key that already has another
/// type can still be changed, so that it can be moved out of the way.
#[inline]
pub(in crate::data) fn note_head(
    state: &mut Overlay<'_>,
    store_key: &[u8],
    key: &[u8],
    old: Option<&Head>,
    new: &Head,
) {
    if key == NAME
        && state.expired.is_recording(database_of(store_key))
        && state.level.rules().reserves_expiry_stream
        && !planted(Mutant::ExpiryStreamReplaced)
    {
        state.expired.has_displaced_stream |= !is_stream(new) && old.is_none_or(is_stream);
    }
}

/// Whether this shard has a key of another type under the name of a database's stream.
pub(crate) fn is_name_taken(state: &mut Overlay<'_>, database: Database) -> Result<bool, StoreError> {
    let store_key = state.head_key(database, NAME);
    let head = if state.databases.owns(&store_key) { state.head(&store_key, NAME)? } else { None };
    Ok(head.is_some_and(|head| {
        head.revision >= state.databases[database].at
            && head.end().is_none_or(|end| end > state.entry.now())
            && !is_stream(&head)
    }))
}

fn is_stream(head: &Head) -> bool {
    matches!(head.value, Value::Collection(Collection { kind: Kind::Stream, .. }))
}

/// Appends the queued keys to their streams, and returns how many couldn't be recorded. This must
/// precede the entry's index maintenance and its freeing of chunks, because it may remove a key.
pub(crate) fn record(state: &mut Overlay<'_>) -> Result<u64, StoreError> {
    let mut unrecorded = 0;
    while let Some(database) = state.expired.queue.first().map(|key| key.database) {
        let store_key = state.head_key(database, NAME);
        let old = open(state, database, &store_key)?;
        let (mut keys, others): (Vec<_>, _) =
            mem::take(&mut state.expired.queue).into_iter().partition(|key| key.database == database);
        state.expired.queue = others;
        // A later `FLUSHDB` in this entry would have deleted their records.
        keys.retain(|key| key.revision >= state.databases[database].at);
        if keys.is_empty() {
            continue;
        }
        unrecorded += keys.len() as u64;
        // Only a restore with the wrong `--pins` can put the stream into another shard.
        if !state.databases.owns(&store_key) {
            continue;
        }
        let savepoint = state.open_savepoint();
        match append(state, database, store_key, old.as_ref(), keys) {
            Ok(recorded) => {
                state.close_savepoint();
                unrecorded -= recorded;
            }
            // A corrupt stream must not stop the replicas.
            Err(Failure::Store(StoreError::Corrupt(reason))) => {
                state.undo(savepoint);
                state.on_corruption(Corruption::of_key(database, NAME, old.as_ref(), reason));
            }
            Err(Failure::Store(error)) => return Err(error),
            Err(failure) => unreachable!("recording has no limits, and the clock of the log: {failure}"),
        }
    }
    Ok(unrecorded)
}

/// Looks up the key with the stream's name. If that key has itself expired, it's queued too.
fn open(state: &mut Overlay<'_>, database: Database, store_key: &Bytes) -> Result<Option<Head>, StoreError> {
    if !state.databases.owns(store_key) {
        return Ok(None);
    }
    let Some(head) = state.head(store_key, NAME)? else { return Ok(None) };
    let was_emptied = head.revision < state.databases[database].at;
    if !was_emptied && head.end().is_none_or(|end| end > state.entry.now()) {
        return Ok(Some(head));
    }
    state.remove(store_key.clone(), NAME, &head)?;
    if !was_emptied {
        state.notify_expired(database, NAME, &head);
    }
    Ok(None)
}

/// Adds an entry for each key until the stream runs out of ids, and returns the number added.
fn append(
    state: &mut Overlay<'_>,
    database: Database,
    store_key: Bytes,
    old: Option<&Head>,
    keys: Vec<ExpiredKey>,
) -> Result<u64, Failure> {
    let Some(mut stream) = stream_of(old)? else { return Ok(0) };
    let first_id = StreamId::new(state.clock.unix_ms(state.entry.now()), 0);
    let mut recorded = 0;
    for key in keys {
        let Some(next_id) = stream.history.last_id.next() else { break };
        let fields = key.fields(state);
        stream.add(&mut Reaping { state }, first_id.max(next_id), &fields)?;
        recorded += 1;
    }
    if recorded == 0 {
        return Ok(0);
    }
    let head = Head {
        revision: state.entry.revision(),
        expiry: old.and_then(|old| old.expiry),
        wake: old.and_then(|old| old.wake),
        value: Value::Collection(stream.close()),
        is_corrupt: false,
    };
    state.change_key(store_key, NAME, old, Some(&head))?;
    state.touches.add_key(Touch::Recording, NAME);
    if old.is_none() {
        state.outbox.notify(database, NAME, "new");
    }
    state.outbox.notify(database, NAME, "xadd");
    Ok(recorded)
}

/// Opens the stream of a head record, or an empty one. Returns `None` if the key has another type.
fn stream_of(head: Option<&Head>) -> Result<Option<Stream>, Failure> {
    match head.map(|head| &head.value) {
        None => Ok(Some(Stream::new())),
        Some(Value::Collection(collection @ Collection { kind: Kind::Stream, .. })) => {
            Stream::open(collection).map(Some)
        }
        Some(Value::String(_) | Value::Collection(_)) => Ok(None),
    }
}

/// Describes the existing expiry streams. Reads nothing unless a database has the setting.
///
/// # Errors
///
/// Returns an error if the reader fails, or a system record is corrupt.
pub fn expiry_streams(reader: &dyn Reader, limits: &Limits) -> Result<Vec<ExpiryStream>, StoreError> {
    let mut streams = Vec::new();
    for database in Database::all().filter(|database| limits.records_expired(*database)) {
        let Some(head) = Head::load(reader, database, NAME)? else { continue };
        if head.revision < Databases::load(reader)?[database].at {
            continue;
        }
        let stream = stream_of(Some(&head)).ok().flatten();
        streams.push(ExpiryStream {
            database,
            entries: stream.as_ref().map_or(0, Stream::len),
            bytes: key_bytes(NAME, &head.value),
            is_blocked: stream.is_none_or(|stream| stream.history.last_id == StreamId::MAX),
        });
    }
    Ok(streams)
}
