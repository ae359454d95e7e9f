//! One pass over the ledger, which decides every open key that the archive has caught up with.

use std::{
    collections::{BTreeMap, BTreeSet},
    mem,
    time::{Duration, Instant},
};

use bytes::Bytes;
use pontoon_cli_support::terminal::{
    failure::Failure,
    progress::{Progress, Unit},
};
use pontoon_kv::{Database, EXPIRY_STREAM};
use pontoon_migrate::copy::{Pending, Staging, Words, on_key};

use super::{
    cluster::{Cluster, Live, Route},
    follower::Follower,
    ledger::{Cursor, Ledger, PAGE_RECORDS_MAX},
    record::{Image, Outcome, Record, Turn},
    swap::{Stamp, Swap, Verdict, Version},
    tracker::Tracker,
};
use crate::args::UndoArgs;

/// A key that is still open after this many rounds counts as a conflict.
pub(super) const ROUNDS_MAX: usize = 6;
/// A group is restored by several requests if it has more data than this.
const SWAP_BYTES_MAX: usize = 512 << 10;
/// A swap can fail just because an earlier one has deleted a key, so it's tried again at once.
const ATTEMPTS: usize = 3;
/// How often a round replays the newest segments.
const POLL_INTERVAL: Duration = Duration::from_secs(1);

pub(super) struct Round<'a, 't> {
    args: &'a UndoArgs,
    cluster: &'a mut Cluster,
    task: Task<'a, 't>,
    /// Whether keys are changed regardless of other writes.
    is_forced: bool,
    progress: Progress,
    /// When the newest segments were last replayed.
    polled: Instant,
    has_open: bool,
}

pub(super) enum Task<'a, 't> {
    /// Restores the tracker's ledger, and keeps that up to date meanwhile.
    Restore(&'a mut Tracker<'t>),
    /// Restores a ledger of the values that wrong swaps have replaced. No flag applies to them.
    TakeBack(&'a mut Ledger),
}

/// The worst that a swap does to a key. The swaps of a group are sent in this order, and stop at a
/// failure, so that a moved value is back in its old place before it leaves the new one.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum Impact {
    Creates,
    Overwrites,
    Deletes,
}

/// The swaps of one attempt, each with the positions of its records and their outcomes.
type Swaps = BTreeMap<(Impact, Route), Vec<(Words, Vec<(usize, Outcome)>)>>;

impl Impact {
    fn of(record: &Record) -> Impact {
        match record.image {
            Image::Missing => Impact::Deletes,
            _ if record.is_gone => Impact::Creates,
            _ => Impact::Overwrites,
        }
    }
}

impl Task<'_, '_> {
    fn ledger(&mut self) -> &mut Ledger {
        match self {
            Task::Restore(tracker) => &mut tracker.ledger,
            Task::TakeBack(ledger) => ledger,
        }
    }
}

impl<'a, 't> Round<'a, 't> {
    pub(super) fn new(args: &'a UndoArgs, cluster: &'a mut Cluster, mut task: Task<'a, 't>) -> Round<'a, 't> {
        let (phase, is_forced) = match task {
            Task::Restore(_) => (if args.apply { "undoing" } else { "checking" }, args.force),
            Task::TakeBack(_) => ("taking back", false),
        };
        let progress = Progress::new(phase, Some(task.ledger().len), Unit::Items);
        Round { args, cluster, task, is_forced, progress, polled: Instant::now(), has_open: false }
    }

    /// Returns whether any key is still open.
    pub(super) fn run(mut self) -> Result<bool, Failure> {
        // These streams come first, because they record the overdue timers that the round restores.
        for database in Database::all() {
            if let Some(stream) = self.task.ledger().get(database, EXPIRY_STREAM.as_bytes())? {
                self.pass(|| Cursor::group(stream.group))?;
            }
        }
        self.progress.set(0);
        self.has_open = false;
        self.pass(Cursor::all)?;
        Ok(self.has_open)
    }

    /// Decides about each group in the last [`Turn`] of its keys.
    fn pass(&mut self, start: impl Fn() -> Cursor) -> Result<(), Failure> {
        // The keys of a queue are collected, so that its workers can hardly write in between.
        let mut batch = Vec::new();
        let mut turns = BTreeSet::from([Turn::Data]);
        while let Some(turn) = turns.pop_first() {
            let mut is_due = |own: Turn| {
                turns.extend((own > turn).then_some(own));
                own == turn
            };
            let mut cursor = start();
            while let Some(page) = self.task.ledger().page(&mut cursor)? {
                if page.is_continued {
                    let group = page.records[0].group;
                    cursor.pass_group(group);
                    if is_due(self.turn_of_large(group)?) {
                        self.pass_batch(&mut batch)?;
                        self.pass_large(group)?;
                    }
                    continue;
                }
                for group in page.records.chunk_by(|a, b| a.group == b.group) {
                    if is_due(group.iter().map(|record| record.turn).fold(Turn::Data, Turn::max)) {
                        batch.extend(group.iter().filter(|record| record.is_open()).cloned());
                    }
                }
                if batch.len() >= PAGE_RECORDS_MAX {
                    self.pass_batch(&mut batch)?;
                }
            }
            if turn == Turn::Data {
                self.pass_batch(&mut batch)?;
            }
        }
        self.pass_batch(&mut batch)
    }

    /// Decides about whole groups, and empties the batch.
    fn pass_batch(&mut self, batch: &mut Vec<Record>) -> Result<(), Failure> {
        self.progress.advance(batch.len() as u64);
        self.decide(batch)?;
        self.store(&mut mem::take(batch))
    }

    fn turn_of_large(&mut self, group: u64) -> Result<Turn, Failure> {
        let mut cursor = Cursor::group(group);
        let mut last = Turn::Data;
        while let Some(page) = self.task.ledger().page(&mut cursor)? {
            last = page.records.iter().map(|record| record.turn).fold(last, Turn::max);
        }
        Ok(last)
    }

    /// Decides about a group that spans pages. It goes through the group for each [`Impact`], so
    /// that no moved value is lost wherever the group stops.
    fn pass_large(&mut self, group: u64) -> Result<(), Failure> {
        let mut obstacle = self.check_large(group)?;
        let mut steps = BTreeSet::from([(Impact::Creates, Turn::Data)]);
        while let Some(step) = steps.pop_first() {
            let mut cursor = Cursor::group(group);
            while let Some(page) = self.task.ledger().page(&mut cursor)? {
                let step_of = |record: &Record| (Impact::of(record), record.turn);
                let mut records = page.records;
                records.retain(Record::is_open);
                steps.extend(records.iter().map(step_of).filter(|later| *later > step));
                records.retain(|record| step_of(record) == step);
                self.progress.advance(records.len() as u64);
                if let Some(outcome) = &obstacle {
                    records.iter_mut().for_each(|record| self.hold(record, outcome));
                } else {
                    self.decide(&mut records)?;
                    let holdout = records.iter().find(|record| {
                        matches!(record.outcome, Outcome::Open | Outcome::Conflict(_) | Outcome::Failed(_))
                    });
                    obstacle =
                        holdout.map(|record| self.obstacle(record).unwrap_or_else(|| record.outcome.clone()));
                }
                self.store(&mut records)?;
            }
        }
        Ok(())
    }

    /// Looks at a whole group before any of it is changed. Returns the outcome that holds it back.
    fn check_large(&mut self, group: u64) -> Result<Option<Outcome>, Failure> {
        let mut cursor = Cursor::group(group);
        let mut is_settled = true;
        while let Some(mut page) = self.task.ledger().page(&mut cursor)? {
            // An earlier round may have held back only the later pages.
            let mut pending = page.records.iter().filter(|record| record.undone_at.is_none());
            if let Some(outcome) = pending.find_map(|record| self.obstacle(record)) {
                return Ok(Some(outcome));
            }
            if is_settled {
                page.records.retain(Record::is_open);
                let found = self.cluster.compare(&Vec::from_iter(&page.records), !self.is_forced)?;
                is_settled = found.iter().all(|live| self.accepts(live));
                for (mut record, live) in page.records.into_iter().zip(found) {
                    record.is_gone = live.version.is_missing();
                    self.task.ledger().update(&record)?;
                }
            }
        }
        Ok((!is_settled).then_some(Outcome::Open))
    }

    /// Stores the decisions about some records, and keeps the replay close to the present.
    fn store(&mut self, records: &mut [Record]) -> Result<(), Failure> {
        if records.is_empty() {
            return Ok(());
        }
        // A new key that is left alone needs no attention if it's gone again, like a released lock.
        let is_new = |record: &&mut Record| {
            record.image == Image::Missing && matches!(record.outcome, Outcome::Conflict(_))
        };
        let new: Vec<&mut Record> = records.iter_mut().filter(is_new).collect();
        let found = self.cluster.compare(&Vec::from_iter(new.iter().map(|record| &**record)), false)?;
        for (record, live) in new.into_iter().zip(found) {
            record.is_gone = live.version.is_missing();
        }
        for record in records {
            self.has_open |= record.is_open();
            self.task.ledger().update(record)?;
        }
        if let Task::Restore(tracker) = &mut self.task
            && self.polled.elapsed() >= POLL_INTERVAL
        {
            self.cluster.follow(tracker)?;
            self.cluster.check(self.args)?;
            self.polled = Instant::now();
        }
        Ok(())
    }

    /// Decides about open records, of which those of one group are adjacent.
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
        match (self.reason(record), &record.image, &record.outcome) {
            (Some(_), ..) if self.args.skips(&record.key) => {
                Some(Outcome::Conflict(record.as_partner() + ", which --skip keeps even with --force"))
            }
            (Some(_), ..) => Some(Outcome::Conflict(record.as_partner())),
            (_, Image::Unreadable(_), _) | (.., Outcome::Failed(_)) => {
                Some(Outcome::Failed(record.as_partner()))
            }
            _ => None,
        }
    }

    /// A key's own reason to be left alone.
    fn reason(&self, record: &Record) -> Option<String> {
        match self.task {
            Task::Restore(_) => record.reason(self.args).map(|reason| reason.to_string()),
            Task::TakeBack(_) => record.conflict.clone(),
        }
    }

    /// Leaves a key alone, for its own reason or else for that of its group.
    fn hold(&self, record: &mut Record, outcome: &Outcome) {
        record.outcome = match (self.reason(record), &record.image) {
            (Some(reason), _) => Outcome::Conflict(reason),
            (_, Image::Unreadable(reason)) => Outcome::Failed(reason.clone()),
            _ => outcome.clone(),
        };
    }

    fn accepts(&self, live: &Live) -> bool {
        self.is_forced || live.is_same
    }

    fn follower(&mut self, record: &Record) -> &Follower {
        let (shard, _) = self.cluster.route(record);
        &self.cluster.followers[shard]
    }

    /// Whether nothing is left of the image. An overdue timer is still restored, so that it fires.
    fn has_expired(&mut self, record: &Record) -> bool {
        let follower = self.follower(record);
        let is_timer = follower.machine().limits().records_expired(record.database);
        let expired_ms = if is_timer { 0 } else { follower.moment().unix_ms };
        record.expiry_ms.is_some_and(|expiry_ms| expiry_ms <= expired_ms)
    }

    /// Returns the commands that give a restored key its expiry.
    fn set_expiry(&mut self, record: &Record) -> Vec<Words> {
        let key = &record.key;
        let Some(expiry) = record.expiry_ms.map(|unix_ms| unix_ms.to_string()) else {
            return vec![on_key("PERSIST", key, &[])];
        };
        match self.drops_overdue_timer(record) {
            true => {
                vec![on_key("PEXPIRE", key, &[b"1"]), on_key("PEXPIREAT", key, &[expiry.as_bytes(), b"GT"])]
            }
            false => vec![on_key("PEXPIREAT", key, &[expiry.as_bytes()])],
        }
    }

    /// Whether the key is a timer, and the cluster's feature level would delete it unrecorded if it
    /// got a deadline in the past.
    fn drops_overdue_timer(&mut self, record: &Record) -> bool {
        let limits = self.follower(record).machine().limits();
        record.expiry_ms.is_some()
            && limits.records_expired(record.database)
            && !limits.level.rules().records_overdue_keys
    }

    /// Builds a large image under its temporary name, where it stays for later rounds.
    fn stage(&mut self, record: &mut Record) -> Result<(), Failure> {
        let Image::Pages(id, name) = record.image.clone() else { return Ok(()) };
        if record.is_staged || self.has_expired(record) {
            return Ok(());
        }
        let mut staging = Staging::new(&mut self.cluster.target, &record.key, name.clone(), &self.progress);
        let mut number = 0;
        while let Some(words) = self.task.ledger().command(id, number)? {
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
            self.cluster.compare(&Vec::from_iter(open.iter().map(|at| &records[*at])), !self.is_forced)?;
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
                if self.is_forced && !live.is_same {
                    record.conflict.get_or_insert_with(|| "changed after the end of the archive".into());
                }
                let needs_staging = self.args.apply && record.staging_name().is_some() && !record.is_staged;
                is_ready &= self.accepts(live) && (!needs_staging || self.has_expired(record));
                let route = self.cluster.route(record);
                parts.entry((route, self.cluster.slot(route, &record.key))).or_default().push((*at, live));
            }
            for ((route, _), members) in parts.into_iter().filter(|_| is_ready) {
                self.divide(route, members, records, &mut swaps)?;
            }
        }
        Ok(swaps)
    }

    /// Builds as many swaps as the keys of one group and one slot need.
    fn divide(
        &mut self,
        route: Route,
        mut members: Vec<(usize, &Live)>,
        records: &mut [Record],
        swaps: &mut Swaps,
    ) -> Result<(), Failure> {
        members.sort_by_key(|(at, _)| (Impact::of(&records[*at]), records[*at].turn));
        let group = records[members[0].0].group;
        let group = match self.task {
            Task::Restore(ref tracker) if tracker.ledger.size(group)? == 1 => 0,
            _ => Stamp::number_group(self.args.filter.since.unwrap_or_default(), group),
        };
        let follower = &self.cluster.followers[route.0];
        let seen = if self.is_forced { Stamp::EVERYTHING } else { follower.moment().index };
        let stamp = Stamp { seen, offset_ms: follower.scope.clock().offset_ms, group };
        let mut swap = Swap::default();
        let mut outcomes = Vec::new();
        let last = members.len() - 1;
        for (number, (at, live)) in members.into_iter().enumerate() {
            outcomes.push((at, self.add(&mut swap, &records[at], live)?));
            if number < last && swap.bytes < SWAP_BYTES_MAX {
                continue;
            }
            match mem::take(&mut swap).into_request(stamp) {
                Some(request) => {
                    let queue = swaps.entry((Impact::of(&records[at]), route)).or_default();
                    queue.push((request, mem::take(&mut outcomes)));
                }
                None => outcomes.drain(..).for_each(|(at, outcome)| records[at].outcome = outcome),
            }
        }
        Ok(())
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
        let condition = match live.version.is_missing() {
            true => Version { revision: 0, digest: None },
            false => live.version.clone(),
        };
        swap.add_key(key, (!self.is_forced).then_some(condition));
        let commands = match image {
            Image::Dump(id) if outcome == Outcome::Restored => {
                let payload = payload(self.task.ledger(), *id)?;
                let restore = |expiry_ms: u64| {
                    on_key(
                        "RESTORE",
                        key,
                        &[expiry_ms.to_string().as_bytes(), &payload, b"ABSTTL", b"REPLACE"],
                    )
                };
                match self.drops_overdue_timer(record) {
                    true => [vec![restore(0)], self.set_expiry(record)].concat(),
                    false => vec![restore(expiry_ms.unwrap_or(0))],
                }
            }
            Image::Pages(_, name) if outcome == Outcome::Restored => {
                swap.add_key(name, live.staged.map(|revision| Version { revision, digest: None }));
                [vec![on_key("RENAME", name, &[key])], self.set_expiry(record)].concat()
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
        let mut stopped = BTreeSet::new();
        for ((_, (shard, database)), mut swaps) in swaps {
            swaps.retain(|(_, outcomes)| !stopped.contains(&records[outcomes[0].0].group));
            if swaps.is_empty() {
                continue;
            }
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
                if !matches!(verdict, Verdict::Done) {
                    stopped.insert(records[outcomes[0].0].group);
                }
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
        for group in records.chunk_by_mut(|a, b| a.group == b.group) {
            let is_refused = |record: &&Record| matches!(record.outcome, Outcome::Failed(_));
            if let Some(outcome) = group.iter().find(is_refused).and_then(|record| self.obstacle(record)) {
                group
                    .iter_mut()
                    .filter(|record| record.is_open())
                    .for_each(|record| self.hold(record, &outcome));
            }
        }
        Ok(has_failed)
    }
}

fn payload(ledger: &Ledger, image: u64) -> Result<Bytes, Failure> {
    Ok(ledger.command(image, 0)?.and_then(|mut words| words.pop()).expect("a dump is saved with its record"))
}
