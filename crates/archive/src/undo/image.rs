//! Saves a key's value in the ledger, as it was just before a request.

use std::sync::Arc;

use bytes::Bytes;
use parking_lot::Mutex;
use pontoon_cli_support::{
    remote::shards::Shard,
    terminal::{failure::Failure, progress::Progress},
};
use pontoon_kv::{ClockState, Command, Database, Reply, trace::Past};
use pontoon_migrate::copy::{local, on_key, staging_name};
use pontoon_resp::parse_integer;

use super::{ledger::Ledger, record::Image};
use crate::restore::not_applied;

/// A value of up to this size is restored by one command, which doesn't hold up other clients.
const DUMP_BYTES_MAX: usize = 64 << 10;
/// A type, a length, up to 20 characters, a version and a checksum.
const INTEGER_DUMP_BYTES_MAX: usize = 32;
/// How far a reply may exceed `value-bytes-max`. Pages shrink to fit the first limit, which saves
/// memory. The others are for what can't be read in pages, such as a stream's consumers.
const REPLY_BYTES: [u64; 3] = [4 << 20, 64 << 20, u64::MAX];

/// The clock of each live shard at the start of the run.
///
/// A correction of the clock moves the Unix time at which every key and field expires. So images
/// are read by these clocks, rather than by the one that was valid at their time.
#[derive(Clone)]
pub(super) struct Clocks(pub(super) Vec<(Shard, ClockState)>);

impl Clocks {
    pub(super) fn of(&self, database: Database, key: &[u8]) -> ClockState {
        let owner = self.0.iter().find(|(shard, _)| shard.owns(database.number().into(), key));
        owner.unwrap_or(&self.0[0]).1
    }
}

/// Returns the value of an image that is an integer.
pub(super) fn integer(ledger: &Ledger, image: &Image) -> Result<Option<i64>, Failure> {
    let Image::Dump(id) = image else { return Ok(None) };
    Ok(ledger.command(*id, 1)?.and_then(|words| parse_integer(words.first()?)))
}

/// Returns the key's image, and its expiry in Unix milliseconds.
pub(super) fn save(
    ledger: &mut Ledger,
    past: &Arc<Mutex<Past>>,
    clocks: &Clocks,
    database: Database,
    key: &Bytes,
    progress: &Progress,
) -> Result<(Image, Option<u64>), Failure> {
    let clock = clocks.of(database, key);
    let reader = |reply_bytes| {
        let past = past.clone();
        move |words: &[Bytes]| {
            let command = Command::parse(database, words).expect("it's a valid command");
            past.lock().read_with(&command, clock, reply_bytes).map_err(not_applied)
        }
    };
    let read = reader(REPLY_BYTES[0]);
    let expiry_ms = match read(&on_key("PEXPIRETIME", key, &[]))? {
        Reply::Integer(-2) => return Ok((Image::Missing, None)),
        Reply::Integer(unix_ms) => u64::try_from(unix_ms).ok(),
        Reply::Error(error) => return Ok((Image::Unreadable(error.into_owned()), None)),
        reply => unreachable!("PEXPIRETIME has returned {reply:?}"),
    };
    // A sparse bitmap takes little space, but has a long dump.
    if matches!(read(&on_key("MEMORY USAGE", key, &[]))?, Reply::Integer(bytes) if bytes <= DUMP_BYTES_MAX as i64)
        && let Reply::Bytes(payload) = read(&on_key("DUMP", key, &[]))?
        && payload.len() <= 2 * DUMP_BYTES_MAX
    {
        let id = ledger.new_id();
        if payload.len() <= INTEGER_DUMP_BYTES_MAX
            && let Reply::Bytes(digits) = read(&on_key("GET", key, &[]))?
            && parse_integer(&digits).is_some()
        {
            ledger.put_command(id, 1, vec![digits])?;
        }
        ledger.put_command(id, 0, vec![payload])?;
        return Ok((Image::Dump(id), expiry_ms));
    }
    let name = staging_name(key);
    let unix_ms = clock.unix_ms(past.lock().now());
    let mut image = Image::Missing;
    for reply_bytes in REPLY_BYTES {
        let id = ledger.new_id();
        let mut count = 0;
        let failure =
            local::read_pages(reader(reply_bytes), unix_ms, [key, &name], progress, &mut |words| {
                count += 1;
                ledger.put_command(id, count - 1, words)
            })?;
        image = failure.map_or(Image::Pages(id, name.clone()), Image::Unreadable);
        if matches!(image, Image::Pages(..)) {
            break;
        }
    }
    Ok((image, expiry_ms))
}
