//! The state of a cluster's import.

use std::collections::BTreeMap;

use pontoon_admin::name_all;
use pontoon_resp::Reply;

/// The phase of an import.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum ImportState {
    /// The import is in progress, and clients can't write.
    Open,
    /// The import is open, and `--finish` is waiting for the importer.
    Cutover,
    /// The import completed.
    Finished,
    /// The import was aborted.
    Aborted,
}

/// The reply to `IMPORT STATUS`.
#[derive(Debug)]
pub struct Status {
    /// The current phase.
    pub state: ImportState,
    /// A human-readable name for the source.
    pub source: String,
    /// Identifies the data, so that only an importer with the same id can resume. Empty while the
    /// importer has only reserved the cluster.
    pub id: String,
    /// Increases whenever an import begins, ends, or is taken over by another importer.
    pub epoch: u64,
    /// The number of operations executed so far.
    pub operations: u64,
    /// The source's replication offset that has been applied, or 0 while a snapshot or file is
    /// loading.
    pub offset: u64,
    /// The position in the source to resume from, in a format that only importers understand.
    pub position: String,
    /// The databases that the import is confined to. Empty if it has the whole cluster.
    pub databases: Vec<u64>,
    /// The databases that this import or an earlier one was confined to, and has finished.
    pub moved: Vec<u64>,
}

impl Status {
    /// Decodes the reply. Returns `None` if there has never been an import.
    pub fn from_reply(reply: Reply) -> Option<Status> {
        let mut fields = fields(reply);
        let state = match fields.get("state")?.as_str() {
            "open" => ImportState::Open,
            "cutover" => ImportState::Cutover,
            "finished" => ImportState::Finished,
            _ => ImportState::Aborted,
        };
        let [databases, moved]: [Vec<u64>; 2] = ["databases", "moved"]
            .map(|name| fields.remove(name).unwrap_or_default().split(',').flat_map(str::parse).collect());
        Some(Status {
            state,
            source: fields.remove("source")?,
            id: fields.remove("id")?,
            epoch: fields.get("epoch")?.parse().ok()?,
            operations: fields.get("operations")?.parse().ok()?,
            offset: fields.get("offset")?.parse().ok()?,
            position: fields.remove("position")?,
            databases,
            moved,
        })
    }

    /// Names what the import writes to, as in `database 7`.
    pub fn target(&self) -> String {
        name_target(&self.databases)
    }

    /// Whether the import is confined to databases other than these, of which there is at least one.
    pub fn is_beside(&self, databases: &[u64]) -> bool {
        !self.databases.is_empty() && !databases.iter().any(|database| self.databases.contains(database))
    }

    /// Whether the import is still in progress, including its cutover.
    pub fn is_open(&self) -> bool {
        matches!(self.state, ImportState::Open | ImportState::Cutover)
    }

    /// Whether the import is open and has started loading data, rather than just reserving the
    /// cluster.
    pub fn has_begun(&self) -> bool {
        self.is_open() && !self.id.is_empty()
    }
}

/// Names an import's databases for a sentence. An empty list stands for the whole cluster.
pub fn name_target(databases: &[u64]) -> String {
    if databases.is_empty() { "the cluster".into() } else { name_all("database", databases) }
}

/// Returns the databases that have keys, according to the reply to `INFO keyspace`.
pub fn used_databases(keyspace: Reply) -> Vec<u64> {
    text(keyspace)
        .lines()
        .filter_map(|line| line.strip_prefix("db")?.split_once(':')?.0.parse().ok())
        .collect()
}

/// Converts a flat array of names and values to a map. Any other reply yields an empty map.
pub fn fields(reply: Reply) -> BTreeMap<String, String> {
    let Reply::Array(values) = reply else { return BTreeMap::new() };
    let mut texts = values.into_iter().map(text);
    std::iter::from_fn(|| texts.next().zip(texts.next())).collect()
}

/// Converts a bulk string or integer reply to a string. Any other reply yields an empty string.
pub fn text(value: Reply) -> String {
    match value {
        Reply::Bytes(text) => String::from_utf8_lossy(&text).into_owned(),
        Reply::Integer(number) => number.to_string(),
        _ => String::new(),
    }
}
