//! State machine support for continuous backup: archiver progress reports and entry serialization.

use crate::{
    Change, ClockState, ClusterTime, DecodeError, Entry, Index, Proposal, Proposals, Term,
    codec::{Decoder, Encoding, put_bytes, put_list, put_varint},
};

/// No entry with a [`Change::SetClock`] is longer than this.
const CORRECTION_BYTES_MAX: usize = 40;
/// Size above which an entry is assumed not to be a pure report, to avoid decoding it.
const REPORT_BYTES_MAX: usize = 1024;

/// The progress of the cluster's archive, as its archivers have reported it.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub struct ArchiveRecord {
    /// The last log entry that the archiver no longer needs. Servers try to keep later ones.
    pub stored: Index,
    /// The last entry that can be restored. 0: none.
    pub restorable: Index,
    /// Unix time of `restorable` in milliseconds. If nothing is restorable, the time since when.
    pub restorable_unix_ms: u64,
    /// Unix time at which an archiver last began a new timeline, or found an object lost or
    /// corrupt. 0: never.
    pub gap_unix_ms: u64,
}

impl ArchiveRecord {
    /// Merges a report. Reports may be delayed or duplicated, so only the archiver that is furthest
    /// ahead may move `restorable` backward.
    pub(crate) fn with(self, report: ArchiveRecord) -> ArchiveRecord {
        let is_loss = report.restorable < self.restorable && report.stored >= self.stored;
        let newer = if is_loss || report.restorable > self.restorable { report } else { self };
        ArchiveRecord {
            stored: self.stored.max(report.stored),
            gap_unix_ms: self.gap_unix_ms.max(report.gap_unix_ms),
            ..newer
        }
    }
}

impl Encoding for ArchiveRecord {
    const NAME: &'static str = "archive record";
    const VERSION: u8 = 1;

    fn write(&self, out: &mut Vec<u8>) {
        for number in [self.stored.0, self.restorable.0, self.restorable_unix_ms, self.gap_unix_ms] {
            put_varint(out, number);
        }
    }

    fn read(from: &mut Decoder) -> Result<ArchiveRecord, DecodeError> {
        Ok(ArchiveRecord {
            stored: Index(from.varint()?),
            restorable: Index(from.varint()?),
            restorable_unix_ms: from.varint()?,
            gap_unix_ms: from.varint()?,
        })
    }
}

impl Entry {
    /// The new state of the clock, if this entry is a [`Change::SetClock`].
    pub fn clock_correction(&self) -> Option<ClockState> {
        let data = (self.data.len() <= CORRECTION_BYTES_MAX).then(|| self.data.clone())?;
        match Proposals::decode(data).ok()?[..] {
            [Proposal::Admin { change: Change::SetClock(state), .. }] => Some(state),
            _ => None,
        }
    }

    /// Whether this entry contains only reports of archivers or of the consistency check. Such an
    /// entry doesn't count as lag and is archived only along with later entries, or an idle
    /// cluster's archive would never rest.
    pub fn is_archive_report(&self) -> bool {
        let is_report = |proposal: &Proposal| {
            matches!(proposal, Proposal::Admin { change: Change::RecordArchive(_) | Change::Check(_), .. })
        };
        self.data.len() <= REPORT_BYTES_MAX
            && Proposals::decode(self.data.clone()).is_ok_and(|proposals| proposals.iter().all(is_report))
    }
}

/// Log entries, as `PONTOON LOG` sends them and an archive stores them.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct Entries(pub Vec<Entry>);

impl Encoding for Entries {
    const NAME: &'static str = "list of entries";
    const VERSION: u8 = 1;

    fn write(&self, out: &mut Vec<u8>) {
        out.reserve(self.0.iter().map(|entry| entry.data.len() + 32).sum());
        put_list(out, &self.0, |out, entry| {
            put_varint(out, entry.index.0);
            put_varint(out, entry.term.0);
            put_varint(out, entry.clock.0);
            put_bytes(out, &entry.data);
        });
    }

    fn read(from: &mut Decoder) -> Result<Entries, DecodeError> {
        let entry = |from: &mut Decoder| {
            Ok(Entry {
                index: Index(from.varint()?),
                term: Term(from.varint()?),
                clock: ClusterTime(from.varint()?),
                data: from.bytes()?,
            })
        };
        from.list(4, entry).map(Entries)
    }
}
