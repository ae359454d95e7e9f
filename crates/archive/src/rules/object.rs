//! The objects of an archive, as far as their names describe them.

use std::{
    fmt,
    time::{Duration, UNIX_EPOCH},
};

use pontoon_kv::{ClockState, ClusterTime, Index};

/// A log entry, and its time.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Default)]
pub struct Moment {
    pub index: Index,
    /// Unlike the cluster clock, this time goes back after `pontoon reset-clock`.
    pub unix_ms: u64,
    /// Cluster time minus Unix time after the entry.
    pub offset_ms: i64,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum Kind {
    /// A backup file with the state after an entry.
    Base,
    /// A [`Segment`](super::Segment).
    Log,
    /// An empty object. Its name says that an entry was still the last write at a later time.
    End,
}

/// An object of a shard's archive. `Display` gives its name.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Object {
    pub kind: Kind,
    /// Equal to `last`, except in a segment.
    pub first: Moment,
    pub last: Moment,
    /// XXH3 of the stored bytes. Objects with different bytes have different names, so two
    /// archivers never replace each other's objects.
    pub checksum: u64,
    pub is_encrypted: bool,
    pub bytes: u64,
}

const ENCRYPTED: &str = ".age";

impl Moment {
    pub fn new(index: Index, clock: ClusterTime, offset_ms: i64) -> Moment {
        let unix_ms = ClockState { offset_ms, ..ClockState::default() }.unix_ms(clock);
        Moment { index, unix_ms, offset_ms }
    }

    pub fn clock(self) -> ClusterTime {
        ClusterTime(self.unix_ms.saturating_add_signed(self.offset_ms))
    }
}

impl fmt::Display for Moment {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{} (log entry {})", time(self.unix_ms), self.index)
    }
}

/// Formats a Unix time as `2026-12-24T03:06:09.123Z`.
pub fn time(unix_ms: u64) -> String {
    /// The end of the year 9999. humantime can't format a later time.
    const UNIX_MS_MAX: u64 = 253_402_300_799_999;
    humantime::format_rfc3339_millis(UNIX_EPOCH + Duration::from_millis(unix_ms.min(UNIX_MS_MAX))).to_string()
}

impl Kind {
    pub const ALL: [Kind; 3] = [Kind::Base, Kind::Log, Kind::End];

    pub fn folder(self) -> &'static str {
        match self {
            Kind::Base => "base",
            Kind::Log => "log",
            Kind::End => "end",
        }
    }

    /// A name that sorts before those of all objects that end with this entry or a later one.
    pub fn name_before(self, last: Index) -> String {
        format!("{}/{:020}", self.folder(), last.0)
    }
}

impl Object {
    /// An object without contents.
    pub fn empty(kind: Kind, first: Moment, last: Moment) -> Object {
        Object { kind, first, last, checksum: xxhash_rust::xxh3::xxh3_64(&[]), is_encrypted: false, bytes: 0 }
    }

    /// Parses a name that `Display` has written. `bytes` is the object's size.
    pub fn parse(name: &str, bytes: u64) -> Option<Object> {
        let (folder, file) = name.split_once('/')?;
        let kind = Kind::ALL.into_iter().find(|kind| kind.folder() == folder)?;
        let fields: Vec<&str> = file.trim_end_matches(ENCRYPTED).split('_').collect();
        let (last, first, offset, checksum) = match fields[..] {
            [index, ms, offset, checksum] => ((index, ms), (index, ms), offset, checksum),
            [index, ms, first, first_ms, offset, checksum] => {
                ((index, ms), (first, first_ms), offset, checksum)
            }
            _ => return None,
        };
        let moment = |(index, ms): (&str, &str)| {
            // The bound leaves room for arithmetic.
            let index = index.parse().ok().filter(|index| (1..1 << 63).contains(index))?;
            Some(Moment { index: Index(index), unix_ms: ms.parse().ok()?, offset_ms: offset.parse().ok()? })
        };
        let object = Object {
            kind,
            first: moment(first)?,
            last: moment(last)?,
            checksum: u64::from_str_radix(checksum, 16).ok()?,
            is_encrypted: file.ends_with(ENCRYPTED),
            bytes,
        };
        (object.first.index <= object.last.index && object.to_string() == name).then_some(object)
    }
}

impl fmt::Display for Object {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}_{}", self.kind.name_before(self.last.index), self.last.unix_ms)?;
        if self.kind == Kind::Log {
            write!(f, "_{}_{}", self.first.index, self.first.unix_ms)?;
        }
        let extension = if self.is_encrypted { ENCRYPTED } else { "" };
        write!(f, "_{}_{:016x}{extension}", self.last.offset_ms, self.checksum)
    }
}
