//! One pass over the ledger, which decides every open key that the archive has caught up with.

use std::{
    collections::BTreeMap,
    mem,
    time::{Duration, Instant},
};

use bytes::Bytes;
use pontoon_cli_support::terminal::{
    failure::Failure,
    progress::{Progress, Unit},
};
use pontoon_migrate::copy::{Pending, Staging, Words, on_key, quoted};

use super::{
    cluster::{Cluster, Likeness, Live, Route},
    ledger::{Cursor, Ledger},
    record::{Image, Outcome, Record},
    swap::{Swap, Verdict, Version},
    tracker::Tracker,
};
use crate::args::UndoArgs;

/// A group is restored by several requests if it has more data than this.
const SWAP_BYTES_MAX: usize = 512 << 10;
/// A swap can fail just because an earlier one has deleted a key, so it's tried again at once.
const ATTEMPTS: usize = 3;
/// How often a [lenient](Round::is_lenient) round replays the newest segments.
const POLL_INTERVAL: Duration = Duration::from_secs(1);

pub(super) struct Round<'a, 't> {
    pub(super) args: &'a UndoArgs,
    pub(super) cluster: &'a mut Cluster,
    pub(super) tracker: &'a mut Tracker<'t>,
    /// Whether a key that is [still missing](Likeness::StillMissing) counts as unchanged.
    pub(super) is_lenient: bool,
    pub(super) progress: Progress,
}

/// The swaps of one attempt, each with the positions of its records and their outcomes.
type Swaps = BTreeMap<Route, Vec<(Words, Vec<(usize, Outcome)>)>>;

impl<'a, 't> Round<'a, 't> {
    pub(super) fn new(
        args: &'a UndoArgs,
        cluster: &'a mut Cluster,
        tracker: &'a mut Tracker<'t>,
        is_lenient: bool,
    ) -> Round<'a, 't> {
        let phase = if args.apply { "undoing" } else { "checking" };
        let progress = Progress::new(phase, Some(tracker.ledger.len), Unit::Items);
        Round { args, cluster, tracker, is_lenient, progress }
    }

    /// Returns whether any key is still open.
    pub(super) fn run(mut self) -> Result<bool, Failure> {
        let mut cursor = Cursor::all();
        let mut polled = Instant::now();
        let mut has_open = false;
        // The latest group that spans pages, and the outcome that holds back all of its keys.
        let mut large: Option<(u64, Option<Outcome>)> = None;
        while let Some(page) = self.tracker.ledger.page(&mut cursor)? {
            self.progress.advance(page.records.len() as u64);
            let first = page.records[0].group;
            if page.is_continued && large.as_ref().is_none_or(|(group, _)| *group != first) {
                large = Some((first, self.check_large(first)?));
            }
            let (mut records, mut held): (Vec<Record>, Vec<Record>) = Default::default();
            for mut record in page.records.into_iter().filter(Record::is_open) {
                match &large {
                    Some((group, Some(outcome))) if *group == record.group => {
                        self.hold(&mut record, outcome);
                        held.push(record);
                    }
                    _ => records.push(record),
                }
            }
            self.decide(&mut records)?;
            for record in records.iter().chain(&held) {
                has_open |= record.is_open();
                self.tracker.ledger.update(record)?;
                if let Some((group, outcome @ None)) = &mut large
                    && *group == record.group
                    && matches!(record.outcome, Outcome::Open | Outcome::Conflict(_) | Outcome::Failed(_))
                {
                    *outcome = self.obstacle(record).or_else(|| Some(record.outcome.clone()));
                }
            }
            if self.is_lenient && polled.elapsed() >= POLL_INTERVAL {
                self.cluster.followers.iter_mut().try_for_each(|follower| follower.poll(self.tracker))?;
                polled = Instant::now();
            }
        }
        Ok(has_open)
    }

    /// Looks at a whole group before any of it is changed. Returns the outcome that holds it back.
    fn check_large(&mut self, group: u64) -> Result<Option<Outcome>, Failure> {
        let mut cursor = Cursor::group(group);
        let mut is_settled = true;
        while let Some(page) = self.tracker.ledger.page(&mut cursor)? {
            let open: Vec<&Record> = page.records.iter().filter(|record| record.is_open()).collect();
            if let Some(outcome) = open.iter().find_map(|record| self.obstacle(record)) {
                return Ok(Some(outcome));
            }
            if is_settled {
                let found = self.cluster.compare(&open, !self.args.force)?;
                is_settled = found.iter().all(|live| self.accepts(live));
            }
        }
        Ok((!is_settled).then_some(Outcome::Open))
    }

    /// Decides about open records, which are in the order of their groups.
    fn decide(&mut self, records: &mut [Record]) -> Result<(), Failure> {
        for group in records.chunk_by_mut(|a, b| a.group == b.group) {
            let mut obstacle = group.iter().find_map(|record| self.obstacle(record));
            for record in group.iter_mut() {
                if obstacle.is_none() && self.args.apply {
                    self.stage(record)?;
                    obstacle = self.obstacle(record);
                }
            }
            if let Some(outcome) = obstacle {
                group.iter_mut().for_each(|record| self.hold(record, &outcome));
            }
        }
        for _ in 0..ATTEMPTS {
            let swaps = self.prepare(records)?;
            if !self.send(swaps, records)? {
                break;
            }
        }
        Ok(())
    }

    /// The outcome that a key forces on the other keys of its group.
    fn obstacle(&self, record: &Record) -> Option<Outcome> {
        let partner = || format!("changed together with {} in db {}", quoted(&record.key), record.database);
        match (record.reason(self.args), &record.image) {
            (Some(_), _) => Some(Outcome::Conflict(partner())),
            (_, Image::Unreadable(_)) => Some(Outcome::Failed(partner())),
            _ => None,
        }
    }

    /// Leaves a key alone, for its own reason or else for that of its group.
    fn hold(&self, record: &mut Record, outcome: &Outcome) {
        record.outcome = match (record.reason(self.args), &record.image) {
            (Some(reason), _) => Outcome::Conflict(reason.to_string()),
            (_, Image::Unreadable(reason)) => Outcome::Failed(reason.clone()),
            _ => outcome.clone(),
        };
    }

    fn accepts(&self, live: &Live) -> bool {
        self.args.force
            || live.likeness == Likeness::Same
            || live.likeness == Likeness::StillMissing && self.is_lenient
    }

    fn has_expired(&mut self, record: &Record) -> bool {
        let (shard, _) = self.cluster.route(record);
        record.expiry_ms.is_some_and(|expiry_ms| expiry_ms <= self.cluster.followers[shard].moment().unix_ms)
    }

    /// Builds a large image under its temporary name, where it stays for later rounds.
    fn stage(&mut self, record: &mut Record) -> Result<(), Failure> {
        let Image::Pages(id, name) = record.image.clone() else { return Ok(()) };
        if record.is_staged || self.has_expired(record) {
            return Ok(());
        }
        let mut staging = Staging::new(&mut self.cluster.target, &record.key, name.clone(), &self.progress);
        let mut number = 0;
        while let Some(words) = self.tracker.ledger.command(id, number)? {
            staging.push(words)?;
            number += 1;
        }
        match staging.finish()? {
            Ok(true) => record.is_staged = true,
            // All fields of a hash have expired.
            Ok(false) => record.expiry_ms = Some(0),
            Err(reason) => {
                self.cluster.target.execute(&record.key, &[on_key("DEL", &name, &[])])?;
                record.image = Image::Unreadable(reason);
            }
        }
        Ok(())
    }

    /// Builds the swaps for the open groups whose keys are all unchanged.
    fn prepare(&mut self, records: &mut [Record]) -> Result<Swaps, Failure> {
        let open: Vec<usize> = (0..records.len()).filter(|at| records[*at].is_open()).collect();
        let found =
            self.cluster.compare(&Vec::from_iter(open.iter().map(|at| &records[*at])), !self.args.force)?;
        let found: Vec<(u64, usize, Live)> =
            open.into_iter().zip(found).map(|(at, live)| (records[at].group, at, live)).collect();
        let mut swaps = Swaps::new();
        for group in found.chunk_by(|a, b| a.0 == b.0) {
            let mut is_ready = true;
            // A request is limited to one database, and in cluster mode to one slot.
            let mut parts: BTreeMap<_, Vec<(usize, &Live)>> = BTreeMap::new();
            for (_, at, live) in group {
                let record = &mut records[*at];
                record.is_staged = live.staged.is_some();
                record.is_gone = live.version.is_missing();
                if self.args.force && live.likeness == Likeness::Different {
                    record.conflict.get_or_insert_with(|| "changed after the end of the archive".into());
                }
                let needs_staging = self.args.apply && record.staging_name().is_some() && !record.is_staged;
                is_ready &= self.accepts(live) && (!needs_staging || self.has_expired(record));
                let route = self.cluster.route(record);
                parts.entry((route, self.cluster.slot(route, &record.key))).or_default().push((*at, live));
            }
            for ((route, _), members) in parts.into_iter().filter(|_| is_ready) {
                let mut swap = Swap::default();
                let mut outcomes = Vec::new();
                let last = members.len() - 1;
                for (number, (at, live)) in members.into_iter().enumerate() {
                    outcomes.push((at, self.add(&mut swap, &records[at], live)?));
                    if number < last && swap.bytes < SWAP_BYTES_MAX {
                        continue;
                    }
                    match mem::take(&mut swap).into_request() {
                        Some(request) => {
                            swaps.entry(route).or_default().push((request, mem::take(&mut outcomes)))
                        }
                        None => outcomes.drain(..).for_each(|(at, outcome)| records[at].outcome = outcome),
                    }
                }
            }
        }
        Ok(swaps)
    }

    /// Adds a key to a swap, and returns its outcome if the swap succeeds. A dry run adds no commands.
    fn add(&mut self, swap: &mut Swap, record: &Record, live: &Live) -> Result<Outcome, Failure> {
        let Record { key, image, expiry_ms, .. } = record;
        let outcome = match image {
            Image::Missing if live.version.is_missing() => Outcome::Unneeded,
            Image::Missing => Outcome::Deleted,
            _ if self.has_expired(record) => Outcome::Expired,
            _ => Outcome::Restored,
        };
        if !self.args.apply {
            return Ok(outcome);
        }
        let condition = match self.is_lenient && live.version.is_missing() {
            true => Version { revision: 0, digest: None },
            false => live.version.clone(),
        };
        swap.add_key(key, (!self.args.force).then_some(condition));
        let commands = match image {
            Image::Dump(id) if outcome == Outcome::Restored => {
                let expiry = expiry_ms.unwrap_or(0).to_string();
                let payload = payload(&self.tracker.ledger, *id)?;
                vec![on_key("RESTORE", key, &[expiry.as_bytes(), &payload, b"ABSTTL", b"REPLACE"])]
            }
            Image::Pages(_, name) if outcome == Outcome::Restored => {
                swap.add_key(name, live.staged.map(|revision| Version { revision, digest: None }));
                let lifetime = match expiry_ms {
                    Some(unix_ms) => on_key("PEXPIREAT", key, &[unix_ms.to_string().as_bytes()]),
                    None => on_key("PERSIST", key, &[]),
                };
                vec![on_key("RENAME", name, &[key]), lifetime]
            }
            _ if live.version.is_missing() => return Ok(outcome),
            _ => vec![on_key("DEL", key, &[])],
        };
        swap.add_commands(key, record.origin, commands);
        Ok(outcome)
    }

    /// Executes swaps, and returns whether a condition has failed.
    fn send(&mut self, swaps: Swaps, records: &mut [Record]) -> Result<bool, Failure> {
        let mut has_failed = false;
        for ((shard, database), swaps) in swaps {
            self.cluster.target.database = database.number().into();
            let (requests, outcomes): (Vec<_>, Vec<_>) = swaps.into_iter().unzip();
            let mut replies = Vec::new();
            let mut pending = Pending::default();
            for request in requests {
                if let Some(full) = pending.push(request) {
                    replies.extend(self.cluster.target.execute_on(shard, &full.requests)?.1);
                }
            }
            replies.extend(self.cluster.target.execute_on(shard, &pending.requests)?.1);
            for (reply, outcomes) in replies.into_iter().zip(outcomes) {
                let verdict = Verdict::of(reply);
                for (at, outcome) in outcomes {
                    let record = &mut records[at];
                    match &verdict {
                        Verdict::Done => {
                            record.is_staged &= outcome != Outcome::Restored;
                            record.outcome = outcome;
                        }
                        Verdict::Changed => has_failed = true,
                        Verdict::Refused(error) => record.outcome = Outcome::Failed(error.clone()),
                    }
                }
            }
        }
        Ok(has_failed)
    }
}

fn payload(ledger: &Ledger, image: u64) -> Result<Bytes, Failure> {
    Ok(ledger.command(image, 0)?.and_then(|mut words| words.pop()).expect("a dump is saved with its record"))
}
