//! Saves a key's value in the ledger, as it was just before a request.

use std::sync::Arc;

use bytes::Bytes;
use parking_lot::Mutex;
use pontoon_cli_support::terminal::{failure::Failure, progress::Progress};
use pontoon_kv::{Database, Reply, trace::Past};
use pontoon_migrate::copy::{local, on_key, staging_name};

use super::{ledger::Ledger, record::Image};
use crate::history::writer::read_past;

/// A value of up to this size is restored by one command, which doesn't hold up other clients.
const DUMP_BYTES_MAX: usize = 64 << 10;

/// Returns the key's image, and its expiry in Unix milliseconds.
pub(super) fn save(
    ledger: &mut Ledger,
    past: &Arc<Mutex<Past>>,
    database: Database,
    key: &Bytes,
    progress: &Progress,
) -> Result<(Image, Option<u64>), Failure> {
    let unix_ms = past.lock().unix_ms();
    let past = past.clone();
    let read = move |words: &[Bytes]| read_past(&past.lock(), database, words);
    let expiry_ms = match read(&on_key("PEXPIRETIME", key, &[]))? {
        Reply::Integer(-2) => return Ok((Image::Missing, None)),
        Reply::Integer(unix_ms) => u64::try_from(unix_ms).ok(),
        Reply::Error(error) => return Ok((Image::Unreadable(error.into_owned()), None)),
        reply => unreachable!("PEXPIRETIME has returned {reply:?}"),
    };
    let id = ledger.new_id();
    // A sparse bitmap takes little space, but has a long dump.
    if matches!(read(&on_key("MEMORY USAGE", key, &[]))?, Reply::Integer(bytes) if bytes <= DUMP_BYTES_MAX as i64)
        && let Reply::Bytes(payload) = read(&on_key("DUMP", key, &[]))?
        && payload.len() <= 2 * DUMP_BYTES_MAX
    {
        ledger.put_command(id, 0, vec![payload])?;
        return Ok((Image::Dump(id), expiry_ms));
    }
    let name = staging_name(key);
    let mut count = 0;
    let failure = local::read_pages(read, unix_ms, [key, &name], progress, &mut |words| {
        count += 1;
        ledger.put_command(id, count - 1, words)
    })?;
    Ok((failure.map_or(Image::Pages(id, name), Image::Unreadable), expiry_ms))
}
