//! Detects writes during a scan, by reading evidence of them before and after it.

use pontoon_cli_support::terminal::failure::Failure;
use pontoon_kv::EXPIRY_STREAM;
use pontoon_resp::Reply;

use crate::{
    filter::Filter,
    reader::{CommandInfo, Reader, on_key, words},
};

/// The fields of `INFO persistence` of which at least one changes when a save ends.
const SAVES: [&str; 3] = ["rdb_last_save_time", "rdb_saves", "rdb_bgsave_in_progress"];

/// The fields of `INFO stats` that count expired keys and fields.
const EXPIRED: [&str; 2] = ["expired_keys", "expired_fields"];

/// Figures that tell writes from expiring keys.
#[derive(Default)]
pub(super) struct Evidence {
    /// Redis's count of changes, which covers all databases. Kvrocks has none.
    changes: Option<String>,
    /// A save resets `changes`.
    saves: [Option<String>; 3],
    /// From Valkey 9.2 on, expiry adds to `changes`.
    expired: [Option<String>; 2],
    /// The calls of all write commands, which include those that changed nothing.
    write_calls: Option<u64>,
    /// Pontoon doesn't count changes, so its keys are read instead.
    has_read_keys: bool,
    revision_max: i64,
    keys_without_ttl: u64,
}

impl Evidence {
    pub(super) fn read(reader: &mut Reader, filter: &Filter) -> Result<Evidence, Failure> {
        let mut evidence = Evidence::default();
        if !reader.is_pontoon()? {
            let mut persistence = reader.info("persistence")?;
            evidence.changes = persistence.remove("rdb_changes_since_last_save");
            evidence.saves = SAVES.map(|name| persistence.remove(name));
            let mut statistics = reader.info("stats")?;
            evidence.expired = EXPIRED.map(|name| statistics.remove(name));
            evidence.write_calls = count_write_calls(reader);
            return Ok(evidence);
        }
        evidence.has_read_keys = true;
        for database in reader
            .databases(&filter.sources())?
            .into_keys()
            .filter(|database| !filter.skips_database(*database))
        {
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

    /// Returns `None` if the source reveals too little to tell.
    pub(super) fn shows_writes_since(&self, earlier: &Evidence) -> Option<bool> {
        if self.has_read_keys {
            Some(
                self.revision_max > earlier.revision_max || self.keys_without_ttl != earlier.keys_without_ttl,
            )
        } else if self.changes.is_some() && self.saves == earlier.saves {
            let calls = self.write_calls.zip(earlier.write_calls);
            let is_expiry = self.expired != earlier.expired && calls.is_some_and(|(now, then)| now == then);
            Some(self.changes != earlier.changes && !is_expiry)
        } else {
            Some(self.write_calls? != earlier.write_calls?)
        }
    }
}

/// Returns `None` if the source doesn't tell.
fn count_write_calls(reader: &mut Reader) -> Option<u64> {
    let commands = CommandInfo::parse_all(reader.try_call(words(&["COMMAND"])).ok()?)?;
    let statistics = reader.info("commandstats").ok().filter(|statistics| !statistics.is_empty())?;
    let calls = |(field, figures): (&String, &String)| {
        let name = field.strip_prefix("cmdstat_")?.to_lowercase();
        commands.iter().find(|command| command.is_write && command.name == name)?;
        figures.strip_prefix("calls=")?.split(',').next()?.parse::<u64>().ok()
    };
    Some(statistics.iter().filter_map(calls).sum())
}
