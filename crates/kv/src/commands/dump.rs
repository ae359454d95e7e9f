//! `DUMP` and `RESTORE` move values between Redis and Pontoon, in the format of Redis's snapshots.
//! `docs/formats.md` describes the format in the section "Formats of Redis".
//!
//! Unlike Redis, `DUMP` packs only the entries of streams, and not the elements of other small
//! collections. Redis 7.0 and later versions can read the result. A hash whose fields have
//! deadlines needs Redis 7.4, and a stream needs the version that has its features.

mod elements;
pub mod export;
mod hashes;
mod input;
mod output;
mod streams;

use bytes::Bytes;
use crc::{CRC_64_REDIS, Crc};

use self::{elements::Elements, input::Input};
use crate::{
    Call, ClusterTime, CommandError, Failure, Reply,
    data::collection::{Collection, Kind, List, SortedSet, Table},
    exec::spec::*,
    redis::argv::integer,
};

pub(crate) const SPECS: &[Spec] = &[
    spec(67, "dump", 2, class(&[READONLY, RETURNS_VALUES]).of(Categories::KEYSPACE), FIRST, Reads, dump)
        .summary("Returns a value in the format of Redis's snapshots"),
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
    .summary("Creates a key from the result of DUMP"),
];

/// Version of the format in Redis 7.0.
const VERSION: u16 = 10;
/// Version of the format in Redis 7.4, the first with deadlines of fields.
const VERSION_WITH_DEADLINES: u16 = 12;
const FOOTER_BYTES: usize = 10;
static CRC64: Crc<u64> = Crc::<u64>::new(&CRC_64_REDIS);

/// Types of a string, and of a library of functions.
const STRING: u8 = 0;
const LIBRARY: u8 = 0xf5;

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
    let mut input = open_payload(payload)?;
    while input.len() > 0 {
        if input.byte()? != LIBRARY {
            return Err(BAD_FORMAT.into());
        }
        let text = input.text(call)?;
        load(call, text)?;
    }
    Ok(Reply::Ok)
}

/// Appends the footer of a payload: the version of the format, and the checksum.
pub(crate) fn seal(payload: &mut Vec<u8>) {
    let has_deadlines = payload.first() == Some(&hashes::WITH_DEADLINES);
    payload.extend(if has_deadlines { VERSION_WITH_DEADLINES } else { VERSION }.to_le_bytes());
    payload.extend(CRC64.checksum(payload).to_le_bytes());
}

/// `RESTORE key ttl payload [REPLACE] [ABSTTL] [IDLETIME seconds] [FREQ frequency]`
fn restore(call: &mut Call) -> Result<Reply, Failure> {
    let args = call.args();
    let (mut replaces, mut is_absolute) = (false, false);
    let mut options = call.options(3);
    while let Some(option) = options.next() {
        match &*option {
            "replace" => replaces = true,
            "absttl" => is_absolute = true,
            // `IDLETIME` and `FREQ` are checked but not stored, because Pontoon evicts no keys.
            "idletime" if options.len() > 0 => {
                if options.integer()? < 0 {
                    return Err(CommandError::new("ERR Invalid IDLETIME value, must be >= 0").into());
                }
            }
            "freq" if options.len() > 0 => {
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
        return Err(CommandError::new("BUSYKEY Target key name already exists.").into());
    }
    let ttl = integer(&args[1])?;
    let ttl = u64::try_from(ttl).map_err(|_| CommandError::new("ERR Invalid TTL value, must be >= 0"))?;
    let mut input = open_payload(&args[2])?;
    let deadline = (ttl > 0).then(|| match is_absolute {
        true => call.clock().cluster_time(ttl),
        false => ClusterTime(call.now().0.saturating_add(ttl)),
    });
    let type_of_value = input.byte()?;
    if type_of_value == STRING {
        let value = input.text(call)?;
        input.finish()?;
        call.write_until(opened, &value, deadline)?;
        return Ok(Reply::Ok);
    }
    let collection = match streams::TYPES.contains(&type_of_value) {
        true => streams::restore(call, type_of_value, input)?,
        false if hashes::TYPES.contains(&type_of_value) => hashes::restore(call, type_of_value, input)?,
        false => restore_collection(call, Elements::new(type_of_value, input)?)?,
    };
    // All fields of a hash may have expired.
    let stays = collection.may_stay();
    call.replace_until(opened, collection, None)?;
    if deadline.is_some() && stays {
        let opened = call.open(&args[0])?;
        call.set_deadline(opened, deadline)?;
    }
    Ok(Reply::Ok)
}

/// Checks the footer of a payload, and returns the part before it.
fn open_payload(payload: &Bytes) -> Result<Input, CommandError> {
    let end = payload.len().checked_sub(FOOTER_BYTES).ok_or(BAD_PAYLOAD)?;
    // The version isn't checked, because later versions of the format only add types of values.
    if payload[end + 2..] != CRC64.checksum(&payload[..end + 2]).to_le_bytes() {
        return Err(BAD_PAYLOAD);
    }
    Ok(Input::new(payload.slice(..end)))
}

fn restore_collection(call: &mut Call, mut elements: Elements) -> Result<Collection, Failure> {
    let collection = match elements.kind() {
        Kind::Stream => return Err(BAD_FORMAT.into()),
        Kind::List => {
            let mut list = Vec::new();
            while let Some(element) = elements.next(call)? {
                list.push(element);
            }
            List::build(call, list)?.close()
        }
        Kind::SortedSet => {
            let mut members = Vec::new();
            while let Some(member) = elements.next(call)? {
                members.push((member, elements.score(call)?));
            }
            SortedSet::build(call, members)?.ok_or(BAD_FORMAT)?.close()
        }
        kind @ (Kind::Set | Kind::Hash) => {
            let mut members = Vec::new();
            while let Some(member) = elements.next(call)? {
                let value = match kind {
                    Kind::Hash => elements.next(call)?.ok_or(BAD_FORMAT)?,
                    _ => Bytes::new(),
                };
                members.push((member, value, None));
            }
            Table::build(call, kind, members)?.ok_or(BAD_FORMAT)?.close()
        }
    };
    if collection.is_empty() { Err(BAD_FORMAT.into()) } else { Ok(collection) }
}
