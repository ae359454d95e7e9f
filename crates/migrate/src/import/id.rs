//! Import ids, which ensure that an import is only resumed with the same data and filter.

use std::fmt;

use super::{link::parse_cursor, spool::Cursor};

/// Identifies the data of an import. Its text is stored in the cluster, and only an importer with
/// the same id may continue the import.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) enum ImportId {
    Files {
        fingerprint: u64,
    },
    /// A scan's file is temporary, so a rerun can only recognize its filter.
    Scan {
        filter_fingerprint: u64,
        fingerprint: u64,
    },
    Link(LinkId),
}

/// Identifies the import of a running server.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct LinkId {
    pub(crate) filter_fingerprint: u64,
    /// The place in the source's stream at which the snapshot was taken.
    pub(crate) start: Cursor,
    pub(crate) snapshot_fingerprint: u64,
    /// The source's side of `--databases`, which `--finish` needs to know.
    pub(crate) databases: Vec<u64>,
}

impl ImportId {
    /// Parses the result of `Display`.
    pub(crate) fn parse(text: &str) -> Option<ImportId> {
        let hex = |digits| u64::from_str_radix(digits, 16).ok();
        match text.split(' ').collect::<Vec<_>>()[..] {
            ["files", fingerprint] => Some(ImportId::Files { fingerprint: hex(fingerprint)? }),
            ["scan", filter, fingerprint] => {
                Some(ImportId::Scan { filter_fingerprint: hex(filter)?, fingerprint: hex(fingerprint)? })
            }
            ["link", filter, replication_id, offset, snapshot, ref databases @ ..] => {
                Some(ImportId::Link(LinkId {
                    filter_fingerprint: hex(filter)?,
                    start: parse_cursor(replication_id, offset)?,
                    snapshot_fingerprint: hex(snapshot)?,
                    databases: databases.iter().map(|number| number.parse().ok()).collect::<Option<_>>()?,
                }))
            }
            _ => None,
        }
    }

    /// The fingerprint of the filter with which a running server was imported.
    pub(crate) fn server_filter(self) -> Option<u64> {
        match self {
            ImportId::Files { .. } => None,
            ImportId::Scan { filter_fingerprint, .. } | ImportId::Link(LinkId { filter_fingerprint, .. }) => {
                Some(filter_fingerprint)
            }
        }
    }
}

impl fmt::Display for ImportId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            ImportId::Files { fingerprint } => write!(f, "files {fingerprint:016x}"),
            ImportId::Scan { filter_fingerprint, fingerprint } => {
                write!(f, "scan {filter_fingerprint:016x} {fingerprint:016x}")
            }
            ImportId::Link(LinkId { filter_fingerprint, start, snapshot_fingerprint, databases }) => {
                let id = String::from_utf8_lossy(&start.id);
                let offset = start.offset;
                write!(f, "link {filter_fingerprint:016x} {id} {offset} {snapshot_fingerprint:016x}")?;
                databases.iter().try_for_each(|database| write!(f, " {database}"))
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_stored_text_of_an_id_never_changes() {
        let start = Cursor { id: [b'a'; 40], offset: 17 };
        let link = |databases| {
            ImportId::Link(LinkId { filter_fingerprint: 10, start, snapshot_fingerprint: 255, databases })
        };
        for (id, text) in [
            (ImportId::Files { fingerprint: 255 }, "files 00000000000000ff".to_string()),
            (
                ImportId::Scan { filter_fingerprint: 10, fingerprint: 255 },
                "scan 000000000000000a 00000000000000ff".to_string(),
            ),
            (link(vec![3, 99]), format!("link 000000000000000a {} 17 00000000000000ff 3 99", "a".repeat(40))),
            (link(vec![]), format!("link 000000000000000a {} 17 00000000000000ff", "a".repeat(40))),
        ] {
            assert_eq!(id.to_string(), text);
            assert_eq!(ImportId::parse(&text), Some(id));
        }
        assert_eq!(ImportId::parse(""), None);
    }
}
