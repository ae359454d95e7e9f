//! A request in the replayed log, with its sender and the state before it.

use std::{collections::BTreeMap, sync::Arc};

use bytes::Bytes;
use parking_lot::Mutex;
use pontoon_archive_rules::{Moment, Period, time};
use pontoon_cli_support::terminal::{failure::Failure, progress::Progress};
use pontoon_kv::{Command, Database, Entry, Proposal, Reply, trace::Past};

use super::{image::Clocks, swap::Stamp};
use crate::{
    archive::Archive,
    history::writer::{Sender, Writer, read_past},
};

/// A log entry that has been applied.
pub(super) struct Applied<'a> {
    pub(super) archive: &'a Archive,
    pub(super) entry: &'a Entry,
    pub(super) proposals: &'a [(Proposal, Sender)],
    /// The entries whose writes can be selected.
    pub(super) period: &'a Period,
    pub(super) clocks: &'a Clocks,
    pub(super) progress: &'a Progress,
}

/// A request that has affected keys.
pub(super) struct Request<'a> {
    pub(super) applied: &'a Applied<'a>,
    pub(super) moment: Moment,
    /// The entry's index and the request's position in it, as one number.
    pub(super) place: u64,
    pub(super) command: &'a Command,
    pub(super) writer: Writer,
    /// Empty unless an undo has sent the request.
    pub(super) labels: BTreeMap<&'a Bytes, u64>,
    /// The state before the request.
    pub(super) past: &'a Arc<Mutex<Past>>,
}

impl Request<'_> {
    /// Executes a read of one key on the state before the request.
    pub(super) fn read(&self, database: Database, name: &'static str, key: &Bytes) -> Result<Reply, Failure> {
        read_past(&self.past.lock(), database, &[name.into(), key.clone()])
    }

    /// The [group](Stamp::group) of a swap, if that has several keys.
    pub(super) fn undone_group(&self) -> Option<i64> {
        let group = Stamp::of(self.command)?.group;
        (group != 0 && !self.labels.is_empty()).then_some(group)
    }

    /// Says who did something to a key, when, and with which command.
    pub(super) fn blame(&self, verb: &str) -> String {
        let mut writes = self.command.parts().iter().filter(|part| !part.is_read());
        let name = match (writes.next(), writes.next()) {
            _ if !self.labels.is_empty() => "another undo".to_string(),
            (Some(only), None) => only.name().to_ascii_uppercase(),
            (Some(_), Some(_)) => "a transaction".to_string(),
            (None, _) => "the return of an undelivered pop".to_string(),
        };
        let entry = self.applied.archive.qualify(self.moment.index);
        format!("{verb} at {}  entry {entry}  {name}{}", time(self.moment.unix_ms), self.writer)
    }
}
