//! The state of a cluster's import.

use std::collections::BTreeMap;

use pontoon_resp::Reply;

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum ImportState {
    Open,
    /// The import is open, and `--finish` is waiting for the importer.
    Cutover,
    Finished,
    Aborted,
}

/// The reply to `IMPORT STATUS`.
#[derive(Debug)]
pub struct Status {
    pub state: ImportState,
    pub source: String,
    pub id: String,
    pub epoch: u64,
    pub operations: u64,
    /// The source's replication offset that is applied. 0 while a snapshot or a file loads.
    pub offset: u64,
    pub position: String,
}

impl Status {
    /// `None`: there has never been an import.
    pub fn from_reply(reply: Reply) -> Option<Status> {
        let mut fields = fields(reply);
        let state = match fields.get("state")?.as_str() {
            "open" => ImportState::Open,
            "cutover" => ImportState::Cutover,
            "finished" => ImportState::Finished,
            _ => ImportState::Aborted,
        };
        Some(Status {
            state,
            source: fields.remove("source")?,
            id: fields.remove("id")?,
            epoch: fields.get("epoch")?.parse().ok()?,
            operations: fields.get("operations")?.parse().ok()?,
            offset: fields.get("offset")?.parse().ok()?,
            position: fields.remove("position")?,
        })
    }

    pub fn is_open(&self) -> bool {
        matches!(self.state, ImportState::Open | ImportState::Cutover)
    }

    /// Whether the import is open, and more than a reservation of an importer without data.
    pub fn has_begun(&self) -> bool {
        self.is_open() && !self.id.is_empty()
    }
}

/// Converts a flat array of names and values.
pub fn fields(reply: Reply) -> BTreeMap<String, String> {
    let Reply::Array(values) = reply else { return BTreeMap::new() };
    let mut texts = values.into_iter().map(text);
    std::iter::from_fn(|| texts.next().zip(texts.next())).collect()
}

/// Converts a string or a number. Any other reply is an empty text.
pub fn text(value: Reply) -> String {
    match value {
        Reply::Bytes(text) => String::from_utf8_lossy(&text).into_owned(),
        Reply::Integer(number) => number.to_string(),
        _ => String::new(),
    }
}
