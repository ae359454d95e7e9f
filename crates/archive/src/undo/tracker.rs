//! Keeps the ledger up to date with the log: a selected write adds its keys, and any other write
//! makes those that are in the ledger conflicts.

use std::{collections::BTreeMap, sync::Arc};

use bytes::Bytes;
use parking_lot::Mutex;
use pontoon_archive_rules::{Moment, time};
use pontoon_cli_support::terminal::{failure::Failure, progress::Progress};
use pontoon_kv::{
    Command, Database, EXPIRY_STREAM, Entry, Machine, Proposal, Proposals, Reply, Slot,
    registry::{DENYOOM, LISTS_ELEMENTS},
    trace::{Effect, KeyChange, Past},
};
use pontoon_migrate::copy::{STAGING_PREFIX, quoted};
use pontoon_storage::StateStore;

use super::{
    image,
    ledger::Ledger,
    record::{Image, Outcome, Record},
};
use crate::{
    archive::Archive,
    args::{FilterArgs, UNDO_COMMAND},
    history::writer::{Names, Sender, Writer, labels, read_past},
    restore::not_applied,
};

/// Maximum number of writers whose selected writes are counted separately.
const WRITERS_MAX: usize = 20;

pub(super) struct Tracker<'a> {
    filter: &'a FilterArgs,
    pub(super) ledger: Ledger,
    names: Names,
    /// Number of selected writes, in all and by the first few writers.
    pub(super) selected: u64,
    pub(super) writers: BTreeMap<Writer, u64>,
    /// Number of writes that `--user` can't judge, because the log doesn't name their user.
    pub(super) anonymous: u64,
}

/// A log entry that has been applied.
pub(super) struct Applied<'a> {
    pub(super) archive: &'a Archive,
    pub(super) entry: &'a Entry,
    pub(super) proposals: &'a [(Proposal, Sender)],
    /// Whether the entry precedes the start of this command. Later writes are never selected.
    pub(super) is_early: bool,
    pub(super) progress: &'a Progress,
}

/// A request that has affected keys.
struct Request<'a> {
    applied: &'a Applied<'a>,
    moment: Moment,
    /// The entry's index and the request's position in it, as one number.
    place: u64,
    command: &'a Command,
    writer: Writer,
    /// Empty unless an undo has sent the request.
    labels: BTreeMap<&'a Bytes, u64>,
    /// The state before the request.
    past: &'a Arc<Mutex<Past>>,
}

impl Tracker<'_> {
    pub(super) fn new(filter: &FilterArgs, ledger: Ledger) -> Tracker<'_> {
        Tracker {
            filter,
            ledger,
            names: Names::default(),
            selected: 0,
            writers: BTreeMap::new(),
            anonymous: 0,
        }
    }

    /// Applies an entry, and notes its effects.
    pub(super) fn apply(
        &mut self,
        machine: &mut Machine<StateStore>,
        applied: &Applied,
    ) -> Result<(), Failure> {
        self.names.learn(machine.users());
        let (past, steps) = machine.apply_traced(applied.entry).map_err(not_applied)?;
        let past = Arc::new(Mutex::new(past));
        let moment = Moment::of(machine);
        let request_at = |names: &Names, position: usize| match &applied.proposals[position] {
            (Proposal::Server { command, .. }, sender) if !command.is_eviction() => Some(Request {
                applied,
                moment,
                place: moment.index.0 * Proposals::PROPOSALS_MAX as u64 + position as u64,
                command,
                writer: names.writer(sender),
                labels: labels(command).collect(),
                past: &past,
            }),
            _ => None,
        };
        for step in steps {
            if let Some(position) = step.position
                && let Some(request) = request_at(&self.names, position)
            {
                self.on_request(machine, &request, &step.changes)?;
            }
            for KeyChange { database, key, effect } in &step.changes {
                // Expiry is nobody's work, but a revived timer would fire a second time.
                if *effect == Effect::Expiry && machine.limits().records_expired(*database) {
                    self.block(*database, key, || format!("its timer fired at {}", time(moment.unix_ms)))?;
                }
            }
            past.lock().advance(step).map_err(not_applied)?;
        }
        Ok(())
    }

    fn on_request(
        &mut self,
        machine: &Machine<StateStore>,
        request: &Request,
        changes: &[KeyChange],
    ) -> Result<(), Failure> {
        // Whether a command has consumed the key, for each changed key.
        let mut written: BTreeMap<(Database, &Bytes), bool> = BTreeMap::new();
        for change in changes.iter().filter(|change| change.effect.is_write()) {
            *written.entry((change.database, &change.key)).or_default() |=
                change.effect == Effect::Consumption || request.reads_and_trims(&change.key);
        }
        let mut keys = Vec::new();
        for ((database, key), is_consumed) in written {
            if !key.starts_with(STAGING_PREFIX.as_bytes()) && !self.on_undo(request, database, key)? {
                keys.push((database, key, is_consumed));
            }
        }
        if self.filter.may_miss_writer(&request.writer) && self.may_match(request) {
            let is_selectable = |KeyChange { database, key, effect }: &KeyChange| match effect {
                Effect::Flush => self.filter.has_database(*database),
                effect => effect.is_write() && self.filter.has_key(*database, key),
            };
            self.anonymous += u64::from(changes.iter().any(is_selectable));
        }
        let matches = self.matches(request);
        let flushes = changes.iter().filter(|change| change.effect == Effect::Flush);
        let mut has_flushed = false;
        for KeyChange { database, .. } in flushes {
            has_flushed |= self.on_flush(machine, request, *database, matches)?;
        }
        let is_selected =
            matches && keys.iter().any(|(database, key, _)| self.filter.has_key(*database, key));
        if is_selected {
            let mut group = None;
            for (database, key, is_consumed) in keys {
                let record = self.select(request, database, key, is_consumed)?;
                group = Some(self.ledger.join(group.unwrap_or(record.group), record)?);
            }
        } else {
            keys.iter()
                .try_for_each(|(database, key, _)| self.block(*database, key, || request.blame("changed")))?;
        }
        for change in changes {
            let is_unneeded = matches!(change.effect, Effect::RemovalOfMissing | Effect::AdditionOfPresent);
            if is_unneeded && !is_selected && request.labels.is_empty() {
                self.on_unneeded(request, change)?;
            }
        }
        if is_selected || has_flushed {
            self.selected += 1;
            if self.writers.len() < WRITERS_MAX || self.writers.contains_key(&request.writer) {
                *self.writers.entry(request.writer.clone()).or_default() += 1;
            }
        }
        Ok(())
    }

    /// Someone who removes what is already missing, such as a revoked credential, doesn't want it
    /// back. Likewise, someone who adds a member that is already present relies on it.
    fn on_unneeded(&mut self, request: &Request, change: &KeyChange) -> Result<(), Failure> {
        let KeyChange { database, key, effect } = change;
        let is_addition = *effect == Effect::AdditionOfPresent;
        let is_own = self.matches(request) && self.filter.has_key(*database, key);
        let would_revert = |record: Record| is_addition || record.image != Image::Missing;
        if !is_own && self.ledger.get(*database, key)?.is_some_and(would_revert) {
            let verb = if is_addition { "added to again" } else { "deleted again" };
            self.block(*database, key, || request.blame(verb))?;
        }
        Ok(())
    }

    /// Whether a request passes the filters, apart from those on its keys.
    fn matches(&self, request: &Request) -> bool {
        self.may_match(request) && self.filter.has_writer(&request.writer)
    }

    /// Like [`matches`](Self::matches), but ignores the writer.
    fn may_match(&self, request: &Request) -> bool {
        let Request { applied, moment, command, labels, .. } = request;
        let filter = self.filter;
        let has_command =
            |part: &Command| !part.is_read() && filter.has_command(part.name(), !labels.is_empty());
        // Otherwise, repeating a command with a relative time would put the damage back.
        let selects_undos = filter.entry.is_some() || filter.command.iter().any(|name| name == UNDO_COMMAND);
        applied.is_early
            && (labels.is_empty() || selects_undos)
            && filter.overlaps(*moment, *moment)
            && filter
                .entry
                .and_then(|entry| entry.shard)
                .is_none_or(|shard| shard == applied.archive.shard.id)
            && (filter.command.is_empty() || command.parts().iter().any(has_command))
    }

    /// Recognizes the write that has restored a key to its image, and the one that has taken that
    /// back. An undo that has restored any other state is an ordinary write.
    fn on_undo(&mut self, request: &Request, database: Database, key: &Bytes) -> Result<bool, Failure> {
        let Some(&origin) = request.labels.get(key) else { return Ok(false) };
        let Some(mut record) = self.ledger.get(database, key)? else { return Ok(false) };
        if origin == record.origin {
            record.undone_at = Some(request.place);
        } else if Some(origin) == record.undone_at {
            record.undone_at = None;
        } else {
            return Ok(false);
        }
        self.ledger.update(&record).map(|()| true)
    }

    /// Returns whether the flush is selected for any key. Its keys don't form a group, and the
    /// filters apply to each of them.
    fn on_flush(
        &mut self,
        machine: &Machine<StateStore>,
        request: &Request,
        database: Database,
        matches: bool,
    ) -> Result<bool, Failure> {
        let filter = self.filter;
        let members = machine.members();
        let pin = members.pins.get(database.number());
        self.ledger.edit_all(database, |record| {
            let is_own = members.slots.contains(pin.unwrap_or_else(|| Slot::of(&record.key)));
            is_own
                && !(matches && filter.has_key(database, &record.key))
                && block(record, || request.blame("flushed"))
        })?;
        if !matches || !filter.has_database(database) {
            return Ok(false);
        }
        let read = |words: &[Bytes]| read_past(&request.past.lock(), database, words);
        if let Reply::Array(indexes) | Reply::Set(indexes) = read(&["FT._LIST".into()])?
            && !indexes.is_empty()
        {
            request.applied.progress.println(&format!(
                "warning: a flush has also dropped the search indexes of database {database}: create them again"
            ));
        }
        let mut is_selected = false;
        filter.scan(database, read, |key| {
            if !key.starts_with(STAGING_PREFIX.as_bytes()) {
                is_selected = true;
                self.select(request, database, &key, false)?;
                request.applied.progress.note(quoted(&key));
            }
            Ok(true)
        })?;
        Ok(is_selected)
    }

    /// Returns the record of a key that a selected write changes, and saves its image if it's new.
    fn select(
        &mut self,
        request: &Request,
        database: Database,
        key: &Bytes,
        is_consumed: bool,
    ) -> Result<Record, Failure> {
        let mut record = match self.ledger.get(database, key)? {
            Some(record) if record.undone_at.is_none() => record,
            // After an undo, other writes may have built on the restored value.
            undone => {
                let progress = request.applied.progress;
                let (image, expiry_ms) =
                    image::save(&mut self.ledger, request.past, database, key, progress)?;
                let record = Record {
                    database,
                    key: key.clone(),
                    group: self.ledger.new_id(),
                    origin: request.place,
                    image,
                    expiry_ms,
                    conflict: None,
                    undone_at: None,
                    is_staged: false,
                    outcome: Outcome::Open,
                };
                self.ledger.insert(&record, undone.as_ref())?;
                record
            }
        };
        if (is_consumed || key == EXPIRY_STREAM)
            && block(&mut record, || request.blame("could repeat jobs: consumed"))
        {
            self.ledger.update(&record)?;
        }
        Ok(record)
    }

    /// Makes a key a conflict if it's in the ledger.
    fn block(
        &mut self,
        database: Database,
        key: &[u8],
        reason: impl FnOnce() -> String,
    ) -> Result<(), Failure> {
        let Some(mut record) = self.ledger.get(database, key)? else { return Ok(()) };
        if block(&mut record, reason) { self.ledger.update(&record) } else { Ok(()) }
    }
}

/// Makes a record a conflict, unless it's one already or has been undone. Returns whether it did.
fn block(record: &mut Record, reason: impl FnOnce() -> String) -> bool {
    let is_new = record.conflict.is_none() && record.undone_at.is_none();
    if is_new {
        record.conflict = Some(reason());
    }
    is_new
}

impl Request<'_> {
    /// Whether a transaction lists a key's elements and then removes some, which is a pop by hand.
    fn reads_and_trims(&self, key: &Bytes) -> bool {
        let parts = self.command.parts();
        let names_key = |part: &&Command| part.keys().any(|own| own == key);
        let is_listing = |part: &Command| part.is_read() && part.spec().has(LISTS_ELEMENTS);
        let Some(first) = parts.iter().position(|part| is_listing(part) && names_key(&part)) else {
            return false;
        };
        parts[first..].iter().filter(names_key).any(|part| !part.is_read() && !part.spec().has(DENYOOM))
    }

    /// Says who did something to a key, when, and with which command.
    fn blame(&self, verb: &str) -> String {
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
