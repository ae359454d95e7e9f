//! Keeps the ledger up to date with the log: a selected write adds its keys, and any other write
//! makes those that are in the ledger conflicts. The [`rules`](super::rules) draw the conclusions.

use std::{
    cell::LazyCell,
    collections::{BTreeMap, BTreeSet},
    sync::Arc,
};

use bytes::Bytes;
use parking_lot::Mutex;
use pontoon_archive_rules::{Moment, time};
use pontoon_cli_support::terminal::failure::Failure;
use pontoon_kv::{
    Command, Database, EXPIRY_STREAM, Index, Machine, Proposal, Proposals, Reply, glob,
    trace::{Effect, KeyChange},
};
use pontoon_migrate::copy::{STAGING_PREFIX, quoted};
use pontoon_resp::cluster::{ShardId, SlotRange};
use pontoon_storage::StateStore;

use super::{
    counter, image,
    ledger::{Ledger, Watchlist},
    record::{Image, Record, Turn},
    request::{Applied, Request},
    swap::Stamp,
    usage::{self, Usage, UsedKey},
};
use crate::{
    args::{FilterArgs, UNDO_COMMAND, UndoArgs},
    history::{
        flushes::Flushes,
        writer::{Names, Writer, labels, read_past},
    },
    restore::not_applied,
};

/// Maximum number of writers whose selected writes are counted separately.
const WRITERS_MAX: usize = 20;

pub(super) struct Tracker<'a> {
    args: &'a UndoArgs,
    filter: &'a FilterArgs,
    pub(super) ledger: Ledger,
    flushes: BTreeMap<ShardId, Flushes>,
    names: Names,
    /// Number of selected writes, in all and by the first few writers.
    pub(super) selected: u64,
    pub(super) writers: BTreeMap<Writer, u64>,
    /// Number of writes that `--user` can't judge, because the log doesn't name their user.
    pub(super) anonymous: u64,
    /// Whether any record has had a [fault](Record::fault).
    pub(super) has_faults: bool,
    /// The `--skip` patterns that match no key in the ledger.
    pub(super) unused_skips: Vec<&'a String>,
    /// The selected writers that have taken a job from a queue.
    workers: BTreeSet<Writer>,
    /// The [groups](Stamp::group) of earlier undos, if those can be selected.
    undone_groups: BTreeMap<i64, UndoneGroup>,
}

/// The swaps that have restored one group. They are taken back together, like a single write.
#[derive(Default)]
struct UndoneGroup {
    /// One of the keys of the selected swaps.
    member: Option<(Database, Bytes)>,
    /// Set if one of the swaps isn't selected.
    conflict: Option<String>,
}

impl Tracker<'_> {
    pub(super) fn new(args: &UndoArgs, ledger: Ledger) -> Tracker<'_> {
        Tracker {
            args,
            filter: &args.filter,
            ledger,
            flushes: BTreeMap::new(),
            names: Names::default(),
            selected: 0,
            writers: BTreeMap::new(),
            anonymous: 0,
            has_faults: false,
            unused_skips: args.skip.iter().collect(),
            workers: BTreeSet::new(),
            undone_groups: BTreeMap::new(),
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
                place: place(moment.index, position),
                command,
                writer: names.writer(sender),
                labels: labels(command).collect(),
                past: &past,
            }),
            _ => None,
        };
        for step in steps {
            if let Some(position) = step.position
                && !step.changes.is_empty()
                && let Some(request) = request_at(&self.names, position)
            {
                self.on_request(machine, &request, &step.changes)?;
            }
            for KeyChange { database, key, effect } in &step.changes {
                if *effect == Effect::Expiry && machine.limits().records_expired(*database) {
                    let position = step.position.unwrap_or(Proposals::PROPOSALS_MAX - 1);
                    self.on_timer(*database, key, moment, place(moment.index, position))?;
                }
            }
            self.flushes.entry(applied.archive.shard.id).or_default().advance(self.filter, &step.changes);
            past.lock().advance(step).map_err(not_applied)?;
        }
        Ok(())
    }

    /// Expiry is nobody's work, but a revived timer would fire a second time, and a restored stream
    /// would lack its record.
    fn on_timer(
        &mut self,
        database: Database,
        key: &[u8],
        moment: Moment,
        place: u64,
    ) -> Result<(), Failure> {
        let time = || time(moment.unix_ms);
        if let Some(mut record) = self.ledger.get(database, key)? {
            record.written_at = place;
            if record.undone_at.is_none() {
                record.consumed.get_or_insert_with(|| format!("its timer fired at {}", time()));
            }
            self.ledger.update(&record)?;
            if record.undone_at.is_some() {
                self.keep_fired_timers(database)?;
            }
        }
        self.block(database, EXPIRY_STREAM.as_bytes(), place, || format!("recorded a timer at {}", time()))
    }

    /// Keeps even `--force` from discarding the record of a timer that an undo has revived, because
    /// that timer won't be revived again.
    fn keep_fired_timers(&mut self, database: Database) -> Result<(), Failure> {
        let stream = self.ledger.get(database, EXPIRY_STREAM.as_bytes())?;
        let Some(stream) = stream.filter(|stream| stream.undone_at.is_none()) else { return Ok(()) };
        let image = Image::Unreadable("restoring it would lose the revived timers that have fired".into());
        self.ledger.update(&Record { image, ..stream })
    }

    fn on_request(
        &mut self,
        machine: &Machine<StateStore>,
        request: &Request,
        changes: &[KeyChange],
    ) -> Result<(), Failure> {
        let with = |effect: Effect| changes.iter().filter(move |change| change.effect == effect);
        let mut keys = Vec::new();
        for (database, key, usage) in usage::of_changes(changes) {
            if !key.starts_with(STAGING_PREFIX.as_bytes()) && !self.on_undo(request, database, key)? {
                keys.push((database, key, usage));
            }
        }
        if self.filter.may_miss_writer(&request.writer) && self.may_match(request) {
            let has_changed = keys.iter().any(|(database, key, _)| self.filter.has_key(*database, key))
                || with(Effect::Flush).any(|flush| self.filter.has_database(flush.database));
            self.anonymous += u64::from(has_changed);
        }
        let filter = self.filter;
        let matches = self.matches(request);
        let mut has_flushed = false;
        for KeyChange { database, .. } in with(Effect::Flush) {
            self.block_database(machine, *database, request.place, matches, &|| request.blame("flushed"))?;
            has_flushed |= matches && self.select_flushed(request, *database)?;
        }
        let is_selected =
            matches && keys.iter().any(|(database, key, _)| self.filter.has_key(*database, key));
        if is_selected {
            self.select_all(request, &mut keys, changes)?;
        } else {
            for (database, key, _) in &keys {
                self.block(*database, key, request.place, || request.blame("changed"))?;
                if **key == EXPIRY_STREAM && !request.labels.is_empty() && !request.labels.contains_key(key) {
                    self.keep_fired_timers(*database)?;
                }
            }
            for KeyChange { database, .. } in with(Effect::Sweep) {
                self.block_database(machine, *database, request.place, matches, &|| {
                    request.blame("its database changed")
                })?;
            }
        }
        if request.labels.is_empty() {
            let is_own = |database, key: &[u8]| is_selected || matches && filter.has_key(database, key);
            self.on_futile(request, changes, is_own)?;
            if filter.has_writer(&request.writer)
                && !self.workers.contains(&request.writer)
                && usage::has_taken_job(&keys, &request.past.lock())?
            {
                self.workers.insert(request.writer.clone());
            }
        } else if self.selects_undos() {
            self.link_swap(request, &keys, is_selected)?;
        }
        if is_selected || has_flushed {
            self.selected += 1;
            if self.writers.len() < WRITERS_MAX || self.writers.contains_key(&request.writer) {
                *self.writers.entry(request.writer.clone()).or_default() += 1;
            }
        }
        Ok(())
    }

    /// Notes what a request would have changed without the mistake. `is_own` says for which keys
    /// the request is a part of the mistake.
    fn on_futile(
        &mut self,
        request: &Request,
        changes: &[KeyChange],
        is_own: impl Fn(Database, &[u8]) -> bool,
    ) -> Result<(), Failure> {
        let mut futile = Vec::new();
        let mut has_missed = false;
        for KeyChange { database, key, effect } in changes {
            let counts = match effect {
                // Someone who revokes a key that is already missing doesn't want it back.
                Effect::Unchanged => !is_own(*database, key),
                Effect::Acknowledgement => true,
                Effect::Miss => {
                    self.ledger.get(*database, key)?.is_some_and(|record| record.image != Image::Missing)
                        && request.read(*database, "EXISTS", key)? == Reply::Integer(0)
                }
                _ => false,
            };
            has_missed |= counts && *effect == Effect::Miss;
            futile.extend(counts.then_some((*database, key)));
        }
        // A script that has given up might have written any of its keys.
        if has_missed && !changes.iter().any(|change| change.effect.is_write()) {
            for part in request.command.parts().iter().filter(|part| !part.is_read()) {
                futile.extend(part.spec().named_keys(part.args()).map(|key| (part.database(), key)));
            }
        }
        for (database, key) in futile {
            if !is_own(database, key) {
                self.block(database, key, request.place, || request.blame("written without effect"))?;
            } else if let Some(mut record) = self.ledger.get(database, key)? {
                // The faulty instance has finished a job whose record it had destroyed.
                record.consumed.get_or_insert_with(|| request.blame("could repeat jobs: acknowledged"));
                self.ledger.update(&record)?;
            }
        }
        Ok(())
    }

    /// Joins the keys of an earlier undo's swap with those of the other swaps of its group.
    fn link_swap(&mut self, request: &Request, keys: &[UsedKey], is_selected: bool) -> Result<(), Failure> {
        let (Some(number), Some((database, key, _))) = (request.undone_group(), keys.first()) else {
            return Ok(());
        };
        let group = self.undone_groups.entry(number).or_default();
        if is_selected {
            group.member.get_or_insert_with(|| (*database, (*key).clone()));
        } else {
            group.conflict.get_or_insert_with(|| request.blame("its group also has an unselected write"));
        }
        let Some((first_database, first_key)) = &group.member else { return Ok(()) };
        let mut first = self.ledger.get(*first_database, first_key)?.expect("the key is selected");
        first.conflict = first.conflict.or_else(|| group.conflict.clone());
        self.ledger.update(&first)?;
        if is_selected && let Some(record) = self.ledger.get(*database, key)? {
            self.ledger.join(first.group, record)?;
        }
        Ok(())
    }

    /// Undos are selected only on request, or else repeating a command with a relative time would
    /// put the damage back.
    fn selects_undos(&self) -> bool {
        self.filter.entry.is_some() || self.filter.command.iter().any(|name| name == UNDO_COMMAND)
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
        applied.period.overlaps(*moment, *moment)
            && (labels.is_empty() || self.selects_undos())
            && filter.has_entries(*moment, *moment)
            && filter
                .entry
                .and_then(|entry| entry.shard)
                .is_none_or(|shard| shard == applied.archive.shard.id)
            && (filter.command.is_empty() || command.parts().iter().any(has_command))
    }

    /// Recognizes the write that has restored a key to its image, and the one that has taken that
    /// back. An undo that has restored an older state is an ordinary write.
    fn on_undo(&mut self, request: &Request, database: Database, key: &Bytes) -> Result<bool, Failure> {
        let Some(&origin) = request.labels.get(key) else { return Ok(false) };
        let Some(mut record) = self.ledger.get(database, key)? else { return Ok(false) };
        // Swaps from before version 0.4.0 have no stamp, so they can't be checked.
        let stamp = Stamp::of(request.command);
        let has_overridden =
            stamp.is_some_and(|stamp| record.written_at >= place(Index(stamp.seen.0 + 1), 0));
        let fault = if origin == record.origin {
            let has_wrong_times = record.image != Image::Missing
                && stamp.is_some_and(|stamp| stamp.offset_ms != request.moment.offset_ms);
            if has_wrong_times && self.args.force {
                return Ok(true);
            }
            let fault = match &record.conflict {
                Some(conflict) if has_overridden => {
                    Some(format!("an undo has restored it just after it was {conflict}"))
                }
                None if has_overridden => {
                    Some("two undos have restored it, and it changed in between".into())
                }
                _ if has_wrong_times => {
                    Some("an undo has restored it during a correction of the clock".into())
                }
                _ => record.undone_at.and(record.fault.take()),
            };
            // Only the log can tell later whether a partner's restore was wrong.
            if fault.is_some() || self.ledger.size(record.group)? > 1 {
                record.replaced = Some(self.save(request, database, key)?);
            }
            record.undone_at = Some(request.place);
            fault
        } else if record.undone_at.is_some_and(|undone_at| (record.origin..=undone_at).contains(&origin)) {
            record.undone_at = None;
            let fault =
                has_overridden.then(|| "taking back its restore has overridden another write".to_string());
            record.conflict = record.conflict.or_else(|| fault.clone());
            fault
        } else {
            // A narrower undo has only returned to a state whose writes this run has seen.
            return Ok(origin > record.origin && record.undone_at.is_none() && !self.matches(request));
        };
        record.fault = fault.filter(|_| !self.args.force);
        self.has_faults |= record.fault.is_some();
        self.watch(database, key)?;
        self.ledger.update(&record).map(|()| true)
    }

    /// Saves a key's image from just before a request.
    fn save(
        &mut self,
        request: &Request,
        database: Database,
        key: &Bytes,
    ) -> Result<(Image, Option<u64>), Failure> {
        let Applied { clocks, progress, .. } = request.applied;
        image::save(&mut self.ledger, request.past, clocks, database, key, progress)
    }

    /// Adds the keys of a selected write to the ledger. They form a group, unless it only deletes.
    fn select_all(
        &mut self,
        request: &Request,
        keys: &mut [UsedKey],
        changes: &[KeyChange],
    ) -> Result<(), Failure> {
        let effects = || changes.iter().map(|change| change.effect);
        let is_undone_group = request.undone_group().is_some();
        let only_deletes =
            !is_undone_group && effects().all(|effect| !effect.is_write() || effect == Effect::Deletion);
        usage::tie(keys, effects().any(|effect| effect == Effect::Sweep), &request.past.lock(), self.args)?;
        // If the request itself takes the job, its group keeps both queues together.
        let may_carry_job =
            self.workers.contains(&request.writer) && effects().all(|effect| effect != Effect::Consumption);
        let mut group = None;
        for &(database, key, mut usage) in &*keys {
            usage.is_tied |= is_undone_group;
            usage.may_hold_job = may_carry_job && usage.has_any(&[Effect::Push]);
            let record = self.select(request, database, key, usage)?;
            if !only_deletes && !record.is_detached(self.args) {
                group = Some(self.ledger.join(group.unwrap_or(record.group), record)?);
            }
        }
        Ok(())
    }

    /// Adds the keys of a selected flush to the ledger, and returns whether there are any. They
    /// don't form a group, and the filters apply to each of them.
    fn select_flushed(&mut self, request: &Request, database: Database) -> Result<bool, Failure> {
        if !self.filter.has_database(database) {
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
        let shard = request.applied.archive.shard.id;
        let flushes = self.flushes.remove(&shard).unwrap_or_default();
        let mut is_selected = false;
        flushes.visit(self.filter, database, read, |key| {
            if !key.starts_with(STAGING_PREFIX.as_bytes()) {
                is_selected = true;
                self.select(request, database, &key, Usage::default())?;
                request.applied.progress.note(quoted(&key));
            }
            Ok(true)
        })?;
        self.flushes.insert(shard, flushes);
        Ok(is_selected)
    }

    /// Returns the record of a key that a selected write changes, and saves its image if it's new.
    fn select(
        &mut self,
        request: &Request,
        database: Database,
        key: &Bytes,
        usage: Usage,
    ) -> Result<Record, Failure> {
        let mut record = match self.ledger.get(database, key)? {
            Some(record)
                if record.undone_at.is_none()
                    && !counter::has_peaked(&self.ledger, self.args, request, &record, usage)? =>
            {
                record
            }
            // After an undo, other writes may have built on the restored value.
            undone => {
                let image = self.save(request, database, key)?;
                let new = Record::new(database, key.clone(), self.ledger.new_id(), request.place, image);
                // A wrong restore is then a part of the new image.
                let fault = undone.as_ref().and_then(|old| old.fault.clone());
                let turn = match new.image {
                    Image::Missing => Turn::Data,
                    _ => usage::turn(&request.past.lock(), database, key)?,
                };
                let record = Record { turn, conflict: fault.clone(), fault, ..new };
                self.ledger.insert(&record, undone.as_ref())?;
                self.watch(database, key)?;
                self.unused_skips.retain(|pattern| !glob::matches(pattern.as_bytes(), key));
                record
            }
        };
        let before = record.clone();
        // A request that writes this stream has usually fired a timer.
        let has_fired = key == EXPIRY_STREAM && !usage.is_flush() && !usage.is_blind_deletion();
        // An undo reads keys only to check them, and hands out nothing.
        if usage.has_any(&[Effect::Consumption]) && request.labels.is_empty() || has_fired {
            record.consumed.get_or_insert_with(|| request.blame("could repeat jobs: consumed"));
        }
        // A key that only the first sender can create is a lock, or says that a job is done.
        if usage.has_any(&[Effect::Claim]) && record.image == Image::Missing {
            record.consumed.get_or_insert_with(|| request.blame("could repeat jobs: claimed"));
        }
        if usage.increments > 0 && !counter::stays_below_image(&self.ledger, request, &record, usage)? {
            record.incremented.get_or_insert_with(|| request.blame("could repeat ids: raised by one"));
        }
        // Restoring both queues would repeat the job, but restoring only this one would lose it.
        if usage.may_hold_job && record.consumed.is_none() {
            record.conflict.get_or_insert_with(|| request.blame("may hold a job from another queue: added"));
        }
        record.is_tied |= usage.is_tied;
        if record != before {
            store(&mut self.ledger, self.args, &mut record)?;
        }
        Ok(record)
    }

    fn watch(&mut self, database: Database, key: &[u8]) -> Result<(), Failure> {
        self.ledger.watch(Watchlist { database, is_matching: self.filter.has_key(database, key) }, key)
    }

    /// Makes a key a conflict if it's in the ledger.
    fn block(
        &mut self,
        database: Database,
        key: &[u8],
        place: u64,
        reason: impl FnOnce() -> String,
    ) -> Result<(), Failure> {
        let Some(record) = self.ledger.get(database, key)? else { return Ok(()) };
        block(&mut self.ledger, self.args, record, place, reason)
    }

    /// Makes all of the shard's keys in a database conflicts. If the request `matches` the filters,
    /// it's the mistake itself for the keys that match too.
    fn block_database(
        &mut self,
        machine: &Machine<StateStore>,
        database: Database,
        place: u64,
        matches: bool,
        reason: &dyn Fn() -> String,
    ) -> Result<(), Failure> {
        let members = machine.members();
        let slots = match members.pins.get(database.number()) {
            None => members.slots,
            Some(pin) if members.slots.contains(pin) => SlotRange::ALL,
            Some(_) => return Ok(()),
        };
        let reason = LazyCell::new(reason);
        for is_matching in [false, true].into_iter().filter(|is_matching| !(matches && *is_matching)) {
            let visit =
                |ledger: &mut Ledger, record| block(ledger, self.args, record, place, || reason.clone());
            self.ledger.sweep(Watchlist { database, is_matching }, slots, visit)?;
        }
        Ok(())
    }
}

/// Returns an entry's index and a request's position in it as one number.
fn place(index: Index, position: usize) -> u64 {
    index.0.saturating_mul(Proposals::PROPOSALS_MAX as u64).saturating_add(position as u64)
}

/// Notes someone else's write at `place`. It's a conflict, unless the key has been undone.
fn block(
    ledger: &mut Ledger,
    args: &UndoArgs,
    mut record: Record,
    place: u64,
    reason: impl FnOnce() -> String,
) -> Result<(), Failure> {
    record.written_at = place;
    // That's how a user confirms the repair of a wrong restore.
    if args.skips(&record.key) {
        record.fault = None;
    }
    if record.undone_at.is_some() {
        return ledger.update(&record);
    }
    record.conflict.get_or_insert_with(reason);
    store(ledger, args, &mut record)
}

/// Stores a changed record, which leaves its group if it no longer holds that back.
fn store(ledger: &mut Ledger, args: &UndoArgs, record: &mut Record) -> Result<(), Failure> {
    if record.is_detached(args) { ledger.detach(record) } else { ledger.update(record) }
}
