//! Detects writes during a scan, by reading evidence of them before and after it.

use pontoon_cli_support::terminal::failure::Failure;
use pontoon_kv::EXPIRY_STREAM;
use pontoon_resp::Reply;

use crate::{
    filter::Filter,
    reader::{Reader, on_key},
};

/// Figures that writes change, but expiring keys don't.
#[derive(Default)]
pub(super) struct Evidence {
    /// Redis's count of changes, which covers all databases.
    changes: Option<String>,
    /// Pontoon doesn't count changes, so its keys are read instead.
    revision_max: i64,
    keys_without_ttl: u64,
}

impl Evidence {
    pub(super) fn read(reader: &mut Reader, filter: &Filter) -> Result<Evidence, Failure> {
        let mut evidence = Evidence::default();
        if !reader.is_pontoon()? {
            evidence.changes = reader.info("persistence")?.remove("rdb_changes_since_last_save");
            return Ok(evidence);
        }
        for database in reader.databases()?.into_keys().filter(|database| !filter.skips_database(*database)) {
            reader.select(database)?;
            let mut cursor = Some("0".to_string());
            while cursor.is_some() {
                let mut keys = reader.scan(&mut cursor)?;
                keys.retain(|key| !filter.skips(database, key) && key != EXPIRY_STREAM);
                let requests =
                    keys.iter().flat_map(|key| ["REVISION", "PTTL"].map(|name| on_key(name, key, &[])));
                for pair in reader.replies(requests)?.chunks(2) {
                    evidence.keys_without_ttl += u64::from(pair[1] == Reply::Integer(-1));
                    // A key that has just expired may report the revision of its removal.
                    if let [Reply::Integer(revision), Reply::Integer(-1..)] = pair {
                        evidence.revision_max = evidence.revision_max.max(*revision);
                    }
                }
            }
        }
        Ok(evidence)
    }

    pub(super) fn shows_writes_since(&self, earlier: &Evidence) -> bool {
        self.changes != earlier.changes
            || self.revision_max > earlier.revision_max
            || self.keys_without_ttl != earlier.keys_without_ttl
    }
}
