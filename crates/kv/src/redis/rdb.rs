//! Parser for RDB files from Redis 2 to 8.10 and Valkey, and for `DUMP` payloads. It is shared by
//! `RESTORE` and `pontoon import`. See "Formats of Redis" in `docs/internals/formats.md`.
//!
//! The parser streams bytes from an [`Input`] and emits each value in [`Part`]s, so it holds only
//! one string or Bloom filter, plus one consumer group's pending entries, at a time.

mod bloom;
mod file;
mod input;
mod modules;
mod packed;
mod streams;
mod templates;
mod values;

use std::fmt;

use bytes::Bytes;
use crc::{CRC_64_REDIS, Crc, Table};
use xxhash_rust::xxh3::xxh3_64;

pub(crate) use self::{
    bloom::BLOOM_FILTER,
    file::{CANDIDATE_LIBRARY, LIBRARY},
    modules::{JSON_AS_TEXT, MODULE_DOUBLE, MODULE_END, MODULE_STRING, MODULE_UNSIGNED, MODULE_VALUE},
    streams::{IDEMPOTENCE_S_MAX, IDEMPOTENT_IDS_MAX, NONE},
};
pub use self::{
    file::{Record, read_header, read_record},
    input::Input,
    modules::{ModuleData, json_payload},
    streams::StreamPart,
    templates::{Template, is_compact_hash},
    values::{Part, read_value},
};

/// The checksum of files and payloads.
pub static CRC64: Crc<u64, Table<16>> = Crc::<u64, Table<16>>::new(&CRC_64_REDIS);

/// Length of a payload's footer: the version (u16) and the checksum (u64).
const FOOTER_BYTES: usize = 10;

/// The version in the header of a file, or in the footer of a payload.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Version(pub u16);

impl Version {
    /// The RDB version of Valkey 9, starting with which the types from 22 on have different
    /// meanings than in Redis.
    pub const VALKEY_9: Version = Version(80);
    pub(crate) const REDIS_8_8: Version = Version(14);
    /// The RDB version of Redis 8.10, which introduced compact hashes.
    pub const REDIS_8_10: Version = Version(15);

    /// Whether the parser knows all types of this version. Later versions mostly use the same ones.
    pub fn is_known(self) -> bool {
        (1..=Version::REDIS_8_10.0).contains(&self.0) || self == Version::VALKEY_9
    }

    fn has_templates(self) -> bool {
        self.0 >= Version::REDIS_8_10.0 && !self.is_of_valkey()
    }

    fn is_of_valkey(self) -> bool {
        self.0 >= Version::VALKEY_9.0
    }
}

impl fmt::Display for Version {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}RDB version {}", if self.is_of_valkey() { "Valkey's " } else { "" }, self.0)
    }
}

/// Invalid or unsupported RDB data.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
pub enum Malformed {
    /// The data is truncated or corrupt, as described by the message.
    #[error("{0}")]
    Bytes(&'static str),
    /// An unknown record type. Its length is unknown too, so nothing after it can be read.
    #[error("the type {0} is unknown in {1}")]
    Type(u8, Version),
    /// A function library in the format of the Redis 7.0 release candidates.
    #[error("a library uses the unsupported format of the Redis 7.0 release candidates")]
    CandidateLibrary,
    /// A module value from a Redis 4.0 release candidate, whose length only the module knows.
    #[error("a module value uses the unsupported format of the Redis 4.0 release candidates")]
    CandidateModuleValue,
}

/// Appends the version and checksum footer to a serialized type and value.
pub fn seal(payload: &mut Vec<u8>, version: Version) {
    payload.extend(version.0.to_le_bytes());
    payload.extend(CRC64.checksum(payload).to_le_bytes());
}

/// Returns the part of a payload before its footer, and its version. `None`: the checksum is wrong.
pub fn unseal(payload: &Bytes) -> Option<(Bytes, Version)> {
    let end = payload.len().checked_sub(FOOTER_BYTES)?;
    let version = Version(u16::from_le_bytes([payload[end], payload[end + 1]]));
    let is_valid = payload[end + 2..] == CRC64.checksum(&payload[..end + 2]).to_le_bytes();
    is_valid.then(|| (payload.slice(..end), version))
}

/// Like [`unseal`], but also accepts the checksum 0, with which Redis replicates compact hashes.
pub fn unseal_replicated(payload: &Bytes) -> Option<(Bytes, Version)> {
    match payload.strip_suffix(&[0; 8]) {
        Some([value @ .., low, high]) => {
            Some((payload.slice(..value.len()), Version(u16::from_le_bytes([*low, *high]))))
        }
        _ => unseal(payload),
    }
}

/// The hash that orders the members of a large set, and the fields of a large hash. Adding them in
/// this order changes each page only once.
pub fn member_hash(member: &[u8]) -> u32 {
    xxh3_64(member) as u32
}
