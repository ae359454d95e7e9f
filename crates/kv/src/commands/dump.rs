//! `DUMP` and `RESTORE`, which move values between Redis and Pontoon in RDB format. See "Formats of
//! Redis" in `docs/internals/formats.md`.
//!
//! Unlike Redis, `DUMP` uses packed encodings only for stream entries. Redis 7.0 and later can read
//! the result, except that a hash with field expiries needs Redis 7.4, and a stream needs a version
//! that supports the features it uses.

pub mod export;
mod output;
mod restore;
mod streams;

use bytes::Bytes;

use self::restore::{Payload, Restored};
pub(super) use self::streams::StreamAppender;
use crate::{
    Call, ClusterTime, CommandError, Failure, Reply,
    data::collection::Bitmap,
    exec::spec::*,
    redis::{
        argv::integer,
        rdb::{self, CANDIDATE_LIBRARY, Input, LIBRARY, Version},
    },
};

pub(crate) const SPECS: &[Spec] = &[
    spec(67, "dump", 2, class(&[READONLY, RETURNS_VALUES]).of(Categories::KEYSPACE), FIRST, Reads, dump)
        .takes("<key>")
        .summary("Returns a value serialized in RDB format"),
    spec(
        68,
        "restore",
        -4,
        class(&[WRITE, DENYOOM, TAKES_DUMP]).of(Categories::KEYSPACE).of(Categories::DANGEROUS),
        FIRST,
        Writes("restore"),
        restore,
    )
    .changes(REPLACES)
    .takes("<key> <ttl-ms> <payload> [REPLACE] [ABSTTL] [IDLETIME <seconds>|FREQ <frequency>]")
    .summary("Creates a key from the result of DUMP"),
];

/// The RDB version of Redis 7.0.
const VERSION: Version = Version(10);
/// The RDB version of Redis 7.4, which introduced field expiries.
const VERSION_WITH_EXPIRIES: Version = Version(12);
/// Type of a hash whose fields have expiries.
const HASH_WITH_EXPIRIES: u8 = 24;

pub(super) const BUSY_KEY: CommandError = CommandError::new("BUSYKEY Target key name already exists.");
const BAD_PAYLOAD: CommandError = CommandError::new("ERR DUMP payload version or checksum are wrong");
const BAD_FORMAT: CommandError = CommandError::new("ERR Bad data format");

fn dump(call: &mut Call) -> Result<Reply, Failure> {
    let Some(head) = call.load(&call.args()[0])? else { return Ok(Reply::Nil) };
    let mut payload = output::payload(call, &head.value)?;
    seal(&mut payload);
    call.text(payload.into())
}

pub(super) fn put_library(call: &Call, payload: &mut Vec<u8>, text: &[u8]) -> Result<(), CommandError> {
    payload.push(LIBRARY);
    output::append_text(call, payload, text)
}

/// Hands the text of each library in a payload to `load`.
pub(super) fn restore_libraries(
    call: &mut Call,
    payload: &Bytes,
    mut load: impl FnMut(&mut Call, Bytes) -> Result<(), Failure>,
) -> Result<Reply, Failure> {
    let mut payload = Payload::open(call, payload)?;
    while !payload.rest.is_empty() {
        match payload.byte()? {
            LIBRARY => {}
            CANDIDATE_LIBRARY => {
                return Err(CommandError::new("ERR Pre-GA function format not supported").into());
            }
            _ => return Err(BAD_FORMAT.into()),
        }
        let text = payload.string()?;
        load(payload.call, text)?;
    }
    Ok(Reply::Ok)
}

/// Appends the footer of a payload: the version of the format, and the checksum.
pub(crate) fn seal(payload: &mut Vec<u8>) {
    let has_expiries = payload.first() == Some(&HASH_WITH_EXPIRIES);
    rdb::seal(payload, if has_expiries { VERSION_WITH_EXPIRIES } else { VERSION });
}

/// `RESTORE key ttl payload [REPLACE] [ABSTTL] [IDLETIME seconds] [FREQ frequency]`
fn restore(call: &mut Call) -> Result<Reply, Failure> {
    let args = call.args();
    let mut replaces = false;
    let mut is_absolute = false;
    let mut has_idle_time = false;
    let mut has_frequency = false;
    let mut options = call.options(3);
    while let Some(option) = options.next() {
        match &*option {
            "replace" => replaces = true,
            "absttl" => is_absolute = true,
            // `IDLETIME` and `FREQ` are checked but not stored, because eviction ignores reads.
            "idletime" if options.len() > 0 && !has_frequency => {
                has_idle_time = true;
                if options.integer()? < 0 {
                    return Err(CommandError::new("ERR Invalid IDLETIME value, must be >= 0").into());
                }
            }
            "freq" if options.len() > 0 && !has_idle_time => {
                has_frequency = true;
                if !(0..=255).contains(&options.integer()?) {
                    return Err(CommandError::new("ERR Invalid FREQ value, must be >= 0 and <= 255").into());
                }
            }
            _ => return Err(CommandError::SYNTAX.into()),
        }
    }
    let mut opened = call.open(&args[0])?;
    // Redis removes the old key first.
    opened.is_new = true;
    if opened.exists() && !replaces {
        return Err(BUSY_KEY.into());
    }
    let ttl = integer(&args[1])?;
    let ttl = u64::try_from(ttl).map_err(|_| CommandError::new("ERR Invalid TTL value, must be >= 0"))?;
    let expiry = (ttl > 0).then(|| match is_absolute {
        true => call.clock().cluster_time(ttl),
        false => ClusterTime(call.now().0.saturating_add(ttl)),
    });
    let stays = match Payload::open(call, &args[2])?.restore()? {
        // A bitmap may be longer than other values, and its payload is that of any string.
        Restored::String(value) if call.needs_sparse(None, value.len() as u64) => {
            let bitmap = Bitmap::of_text(call, &value)?;
            call.write_sparse(opened, bitmap)?;
            true
        }
        Restored::String(value) => return call.write_until(opened, &value, expiry).map(|()| Reply::Ok),
        Restored::Collection(collection) => {
            // All fields of a hash may have expired.
            let stays = collection.may_stay();
            call.replace_until(opened, collection, None)?;
            stays
        }
    };
    if expiry.is_some() && stays {
        let opened = call.open(&args[0])?;
        call.set_expiry(opened, expiry)?;
    }
    Ok(Reply::Ok)
}
