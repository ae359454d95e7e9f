//! Reads the header and the records of a snapshot file.

use bytes::Bytes;

use super::{Input, Malformed, ModuleData, Template, Version, templates};

/// Precedes the text of a library, in a file and in the payload of `FUNCTION DUMP`.
pub(crate) const LIBRARY: u8 = 245;
/// Precedes a library in the release candidates of Redis 7.0.
pub(crate) const CANDIDATE_LIBRARY: u8 = 246;

/// The first version whose files end with a checksum.
const WITH_CHECKSUM: u16 = 5;

/// A top-level record in an RDB file.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Record {
    /// A key. Its value follows, and must be read with [`read_value`](super::read_value).
    Key {
        /// The key's name.
        key: Bytes,
        /// The RDB type byte of the value.
        value_type: u8,
    },
    /// The next key expires at this Unix time in ms. Other records may come first, as in KeyDB.
    Expiry(u64),
    /// The following keys belong to this database.
    Database(u64),
    /// The following keys belong to this slot of a Redis Cluster.
    Slot(u64),
    /// The source of a function library.
    Library(Bytes),
    /// An auxiliary field: a name such as `redis-ver`, and its value.
    Aux(Bytes, Bytes),
    /// A module's data that belongs to no key.
    ModuleData(ModuleData),
    /// A template and its id. The input must [provide](Input::template) it for later keys.
    Template(u64, Template),
    /// The end of the file.
    End {
        /// The [checksum](super::CRC64) of all preceding bytes, or `None` if the file has none.
        checksum: Option<u64>,
    },
}

/// Reads the first nine bytes of a file.
///
/// # Errors
///
/// Returns an error if the input is unreadable or is not a Redis or Valkey RDB file.
pub fn read_header<I: Input>(input: &mut I) -> Result<Version, I::Error> {
    let header: [u8; 9] = input.array()?;
    let digits = header.strip_prefix(b"REDIS").or_else(|| header.strip_prefix(b"VALKEY"));
    let version = digits.and_then(|digits| str::from_utf8(digits).ok()?.parse().ok());
    Ok(Version(version.ok_or(Malformed::Bytes("the file has no RDB header"))?))
}

/// Reads the next record, skipping table size, LRU and LFU hints.
///
/// # Errors
///
/// Returns an error if reading fails, or the record is [`Malformed`].
pub fn read_record<I: Input>(input: &mut I, version: Version) -> Result<Record, I::Error> {
    loop {
        match input.byte()? {
            242 if version.has_templates() => {
                return Ok(Record::Template(input.length()?, templates::read(input)?));
            }
            244 => {
                let slot = input.length()?;
                // The sizes of its tables.
                return (0..2).try_for_each(|_| input.length().map(drop)).map(|()| Record::Slot(slot));
            }
            LIBRARY => return input.string().map(Record::Library),
            CANDIDATE_LIBRARY => return Err(Malformed::CandidateLibrary.into()),
            247 => return ModuleData::read(input).map(Record::ModuleData),
            248 => input.length().map(drop)?,
            249 => input.byte().map(drop)?,
            250 => return Ok(Record::Aux(input.string()?, input.string()?)),
            251 => (0..2).try_for_each(|_| input.length().map(drop))?,
            252 => return Ok(Record::Expiry(i64::from_le_bytes(input.array()?).max(0).cast_unsigned())),
            253 => return Ok(Record::Expiry(u64::from(u32::from_le_bytes(input.array()?)) * 1000)),
            254 => return input.length().map(Record::Database),
            255 if version.0 < WITH_CHECKSUM => return Ok(Record::End { checksum: None }),
            255 => {
                let checksum = u64::from_le_bytes(input.array()?);
                return Ok(Record::End { checksum: (checksum != 0).then_some(checksum) });
            }
            // No key follows these.
            opcode @ 100.. => return Err(Malformed::Type(opcode, version).into()),
            value_type => return Ok(Record::Key { key: input.string()?, value_type }),
        }
    }
}
