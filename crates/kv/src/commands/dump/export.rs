//! Exports the whole state as an RDB file that Redis or Valkey can load at startup.
//!
//! The format is described under "Formats of Redis" in `docs/internals/formats.md`.

use bytes::Bytes;
use crc::{CRC_64_REDIS, Crc, Digest, Table};

use super::output::Output;
use crate::{
    Applied, Call, ClusterTime, Command, Database, Failure, Limits, ReadContext, Reader, Reply, StoreError,
    ValueType, data::record::Head, exec::call::Budget, redis::slot::ScanPosition,
};

static CRC64: Crc<u64, Table<16>> = Crc::<u64, Table<16>>::new(&CRC_64_REDIS);

/// Opcodes of the file.
const EXPIRY: u8 = 0xfc;
const SELECT: u8 = 0xfe;
const END: u8 = 0xff;

/// Length of the version and the checksum after a payload.
const FOOTER_BYTES: usize = 10;

/// Limits on the batch of keys held in memory at a time.
const BATCH_KEYS_MAX: usize = 20_000;
const BATCH_KEY_BYTES_MAX: usize = 16 << 20;

/// The server that will load the file. Redis and Valkey encode field expiries incompatibly, so no
/// single format suits both.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Target {
    /// Redis 7.0, the oldest supported format.
    Redis70,
    /// Redis 8.8.
    Redis88,
    /// Valkey 9.
    Valkey9,
}

/// A feature that the target doesn't support. The value is exported without it.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Loss {
    /// Hash fields lose their expiry times and become persistent.
    FieldExpiries,
    /// Entries released by `XNACK` are assigned to a consumer with an empty name.
    ReleasedEntries,
    /// A stream loses its idempotent ids and their settings.
    IdempotentIds,
}

/// The destination of an export.
pub trait Sink {
    /// Writes the next bytes of the file. Return `false` to abort with [`Error::Sink`].
    fn write(&mut self, bytes: &[u8]) -> bool;

    /// Called after each key, with its type and any features that were dropped.
    fn on_key(&mut self, database: Database, key: &[u8], value_type: ValueType, losses: &[Loss]);
}

/// Reason why an export is incomplete.
#[derive(Debug, thiserror::Error)]
pub enum Error {
    /// [`Sink::write`] returned `false`.
    #[error("the file can't be written")]
    Sink,
    /// A key's value is corrupt.
    #[error("the key \"{}\" in database {database} is corrupt ({reason})", key.escape_ascii())]
    CorruptKey {
        /// The database that contains the key.
        database: Database,
        /// The key's name.
        key: Bytes,
        /// A description of the inconsistency.
        reason: String,
    },
    /// The shards have different function libraries, so there is no single set to export.
    #[error("the shards have different functions: run `pontoon doctor` for details")]
    FunctionsDiffer,
    /// Reading the state failed.
    #[error("the state can't be read: {0}")]
    State(Failure),
}

impl<E: Into<Failure>> From<E> for Error {
    fn from(failure: E) -> Error {
        match failure.into() {
            Failure::Store(StoreError::Abandoned) => Error::Sink,
            failure => Error::State(failure),
        }
    }
}

/// Exports the function libraries and keys of `states`, one state per shard. Keys that had expired
/// as of a state's last log entry are skipped, unless they are timers that have yet to be
/// recorded. Values are streamed, not loaded whole.
///
/// # Errors
///
/// Returns an error if the sink fails, a state is unreadable or has a corrupt key, or the shards'
/// functions differ.
pub fn write(states: &[&dyn Reader], target: Target, sink: &mut dyn Sink) -> Result<(), Error> {
    let mut checked = Checksummed { sink, checksum: CRC64.digest() };
    let mut out = Output::of_export(target, &mut checked);
    out.bytes.extend(match target {
        Target::Redis70 => b"REDIS0010",
        Target::Redis88 => b"REDIS0014",
        Target::Valkey9 => b"VALKEY080",
    });
    // A payload has the libraries in the same form as a file.
    let command = Command::parse(Database::FIRST, &["FUNCTION".into(), "DUMP".into()])?;
    let mut budget = Budget::new(u64::MAX, true);
    let mut functions = None;
    for &state in states {
        let context = ReadContext::default().on_view(state)?;
        match (Call::on_view(&command, &context, &mut budget, state).run()?, &functions) {
            (Reply::Bytes(payload), None) => {
                out.bytes.extend_from_slice(&payload[..payload.len() - FOOTER_BYTES]);
                functions = Some(payload);
            }
            (Reply::Bytes(payload), Some(first)) if payload == first => {}
            (Reply::Bytes(_), Some(_)) => return Err(Error::FunctionsDiffer),
            (reply, _) => return Err(StoreError::Corrupt(format!("the functions are {reply:?}")).into()),
        }
        let limits = Limits::load(state, Applied::load(state)?.unwrap_or_default().level)?;
        let mut call = Call::on_view(&command, &context, &mut budget, state);
        let mut before_expiry = ReadContext::default().on_view(state)?;
        before_expiry.applied = ClusterTime(0);
        before_expiry.now = ClusterTime(0);
        let mut timer_budget = Budget::new(u64::MAX, true);
        let mut timers = Call::on_view(&command, &before_expiry, &mut timer_budget, state);
        for database in Database::all() {
            let timers = limits.records_expired(database).then_some(&mut timers);
            put_database(&mut call, timers, &mut out, database)?;
        }
    }
    out.bytes.push(END);
    out.flush()?;
    let checksum = checked.checksum.finalize().to_le_bytes();
    if checked.sink.write(&checksum) { Ok(()) } else { Err(Error::Sink) }
}

/// Writes a database's keys. If it records expired keys, `timers` is a view in which nothing has
/// expired. A timer that is due keeps its past deadline, so that an import records it.
fn put_database<'a, 's>(
    call: &mut Call<'a, 's>,
    mut timers: Option<&mut Call<'a, 's>>,
    out: &mut Output,
    database: Database,
) -> Result<(), Error> {
    let now = call.expired_until();
    let mut next = Some(ScanPosition(0));
    let mut is_selected = false;
    while let Some(from) = next {
        let batch;
        (batch, next) = next_batch(timers.as_deref_mut().unwrap_or(call), database, from)?;
        for (key, head) in batch {
            let view = match (head.end(), timers.as_deref_mut()) {
                // A hash that ended with its last field isn't recorded.
                (Some(end), _) if end <= now && head.expiry != Some(end) => continue,
                (Some(end), Some(timers)) if end <= now => timers,
                _ => &mut *call,
            };
            if !is_selected {
                is_selected = true;
                out.bytes.push(SELECT);
                out.put_length(database.number().into());
            }
            put_key(view, out, &key, &head).map_err(|failure| match failure {
                Failure::Store(StoreError::Corrupt(reason)) => {
                    Error::CorruptKey { database, key: key.clone(), reason }
                }
                failure => failure.into(),
            })?;
            let losses = std::mem::take(&mut out.losses);
            out.sink().on_key(database, &key, head.value.value_type(), &losses);
        }
    }
    Ok(())
}

/// Keys with their heads, and the position of the next key if there is one.
type Batch = (Vec<(Bytes, Head)>, Option<ScanPosition>);

fn next_batch(call: &mut Call, database: Database, from: ScanPosition) -> Result<Batch, Failure> {
    let mut keys = Vec::new();
    let mut bytes = 0;
    let mut last = from;
    let mut next = None;
    call.scan(database, from, &mut |position, key, head| {
        // Keys that share a position are in the same batch.
        if position != last && (keys.len() >= BATCH_KEYS_MAX || bytes >= BATCH_KEY_BYTES_MAX) {
            next = Some(position);
            return false;
        }
        bytes += key.len();
        last = position;
        keys.push((key, head));
        true
    })?;
    // In this order, the chunks of all values are read in one pass over the state.
    keys.sort_by_key(|(_, head)| head.chunks().map(|(id, _)| id));
    Ok((keys, next))
}

fn put_key(call: &mut Call, out: &mut Output, key: &[u8], head: &Head) -> Result<(), Failure> {
    if head.is_corrupt {
        return Err(StoreError::Corrupt(Head::CORRUPT.to_owned()).into());
    }
    if let Some(expiry) = head.expiry {
        out.bytes.push(EXPIRY);
        out.bytes.extend(call.clock().unix_ms(expiry).to_le_bytes());
    }
    out.put_value(call, Some(key), &head.value)
}

/// Computes the checksum of the bytes that pass through it.
struct Checksummed<'a> {
    sink: &'a mut dyn Sink,
    checksum: Digest<'static, u64, Table<16>>,
}

impl Sink for Checksummed<'_> {
    fn write(&mut self, bytes: &[u8]) -> bool {
        self.checksum.update(bytes);
        self.sink.write(bytes)
    }

    fn on_key(&mut self, database: Database, key: &[u8], value_type: ValueType, losses: &[Loss]) {
        self.sink.on_key(database, key, value_type, losses);
    }
}
