//! The checkpoint from which an interrupted import resumes.

use std::fmt;

/// A Redis replication id. Together with an offset, it uniquely identifies a point in the stream.
pub(crate) type ReplicationId = [u8; 40];

/// Version of both the position format and the translation from records to operations.
const VERSION: u64 = 1;

/// The input position after an operation. The cluster stores it as text.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct Position {
    /// Number of the [`Section`](super::check::Section), or [`Position::STREAM`].
    pub(crate) section: u64,
    /// Start of the next record: an offset in the file, or the source's replication offset.
    pub(crate) offset: u64,
    /// The database that is selected there.
    pub(crate) database: u64,
    /// Number of that record's operations that have been executed.
    pub(crate) done: u64,
    /// The source's replication id, or all zeros outside the replication stream.
    pub(crate) replication_id: ReplicationId,
}

impl Position {
    /// The section of the replication stream, which follows the snapshot.
    pub(crate) const STREAM: u64 = u32::MAX as u64;
    pub(crate) const START: Position =
        Position { section: 0, offset: 0, database: 0, done: 0, replication_id: [b'0'; 40] };

    /// Parses the result of `Display`. An empty text is the start.
    pub(crate) fn parse(text: &str) -> Option<Position> {
        let Some((numbers, id)) = text.rsplit_once(' ') else {
            return text.is_empty().then_some(Position::START);
        };
        let numbers: Vec<u64> =
            numbers.split(' ').map(|number| number.parse().ok()).collect::<Option<_>>()?;
        let [VERSION, section, offset, database, done] = numbers[..] else { return None };
        Some(Position { section, offset, database, done, replication_id: id.as_bytes().try_into().ok()? })
    }

    /// The source's replication offset. `None`: the position is in a snapshot or a file.
    pub(crate) fn replication_offset(&self) -> Option<u64> {
        (self.section == Position::STREAM).then_some(self.offset)
    }
}

impl fmt::Display for Position {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Position { section, offset, database, done, replication_id } = self;
        write!(
            f,
            "{VERSION} {section} {offset} {database} {done} {}",
            String::from_utf8_lossy(replication_id)
        )
    }
}
