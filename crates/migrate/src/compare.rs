//! `pontoon compare`: finds keys that differ between a Redis server and a cluster.
//!
//! A key whose summaries differ is only a *suspect*, because the source may have changed it between
//! the two reads or an import may be lagging. Suspects are rechecked by reading the source, waiting
//! for the import to catch up, and then reading Pontoon. If the key's `REVISION` in Pontoon didn't
//! change during the recheck, no write was in flight and the difference is real. Seeing the same
//! summaries repeatedly wouldn't prove this, because a value could toggle in step with the reads.

mod indexes;
mod summary;

use std::{
    collections::BTreeSet,
    mem, thread,
    time::{Duration, Instant},
};

use bytes::Bytes;
use pontoon_cli_support::{
    remote::shards::{self, Shard},
    terminal::{
        failure::{Failure, UNKNOWN},
        output,
        progress::{Progress, Unit},
    },
};
use pontoon_kv::Database;
use pontoon_resp::{ErrorCode, Reply, cluster::ShardId};

use self::summary::Summary;
use crate::{
    args::{CompareArgs, Mapping},
    filter::{Filter, Unsupported},
    import::replication_offset,
    reader::{Reader, on_key, quoted},
    source::Source,
};

/// Suspects are rechecked in batches of this size to bound memory use.
const SUSPECTS_MAX: usize = 5000;
/// Number of rechecks at a stable revision that confirm a difference. One isn't enough, because
/// scanning a collection may return duplicates.
const STILL_LOOKS: u32 = 2;
/// A key is reported as undecided once it has changed during this many rechecks, or after
/// `LOOKS_MAX` rechecks in total.
const CHANGED_LOOKS_MAX: u32 = 5;
const LOOKS_MAX: u32 = 12;
/// Linear backoff step between rechecks. The total is long enough for an expiring key to expire on
/// both sides.
const LOOK_PAUSE: Duration = Duration::from_millis(80);
/// Pause between two checks of an import that is behind.
const POLL_INTERVAL: Duration = Duration::from_millis(20);
/// An import that is behind counts as stopped after this time without progress.
const STALL_MAX: Duration = Duration::from_secs(30);

/// The comparison of one shard.
struct Comparison<'a> {
    source: &'a mut Reader,
    own: Reader,
    shard: &'a Shard,
    filter: &'a Filter,
    progress: Progress,
    database: u64,
    suspects: BTreeSet<Bytes>,
    counts: &'a mut Counts,
}

/// Totals for the final report.
#[derive(Default)]
struct Counts {
    keys: u64,
    differences: u64,
    undecided: u64,
    unsupported: Unsupported,
}

/// Compares the source with every shard, printing each difference and a summary.
///
/// # Errors
///
/// Fails if either side can't be read, the data differs, or some keys changed too often to compare.
pub fn run(args: CompareArgs) -> Result<(), Failure> {
    let mut source = Reader::of_source(&Source::new(&args.url, &args.source)?)?;
    let (shards, readers): (Vec<_>, Vec<_>) = Reader::of_shards(&args.client)?.into_iter().unzip();
    let filter = Filter::new(&args.skip, &args.databases, args.skip_unsupported, args.skip_functions)?;
    let mut counts = Counts::default();
    let compared = shards
        .iter()
        .zip(readers)
        .map(|(shard, own)| compare_shard(&mut source, own?, shard, &filter, &mut counts));
    shards::all_of(&shards, compared.collect())?;
    let Counts { keys, differences, undecided, unsupported } = counts;
    if !unsupported.is_empty() {
        output::print_line(&unsupported);
    }
    if differences > 0 {
        output::print_line(format_args!("different: {keys} keys in the source, differences: {differences}"));
        return Err(Failure::new("the source and Pontoon hold different data"));
    }
    if undecided > 0 {
        output::print_line(format_args!("undecided: {keys} keys in the source, differences: 0"));
        let text =
            format_args!("keys that changed too often: {undecided}; stop the writes, and compare again");
        return Err(Failure::with_code(UNKNOWN, text));
    }
    if keys == 0 && !args.databases.is_empty() && !args.allow_empty {
        return Err(Failure::new(
            "nothing was compared, because neither side has such keys: check --databases SOURCE:TARGET, or add \
             --allow-empty",
        ));
    }
    output::print_line(format_args!("equal: {keys} keys in the source, differences: 0"));
    Ok(())
}

/// Compares a shard with the source keys that belong to its slots.
fn compare_shard(
    source: &mut Reader,
    mut own: Reader,
    shard: &Shard,
    filter: &Filter,
    counts: &mut Counts,
) -> Result<(), Failure> {
    let mut databases = own.databases(&[])?;
    if !filter.mappings().is_empty() {
        let own_keys = |mapping: &Mapping| Some((mapping.source, *databases.get(&mapping.target)?));
        databases = filter.mappings().iter().filter_map(own_keys).collect();
    }
    databases.extend(source.databases(&filter.sources())?);
    databases.retain(|database, _| !filter.skips_database(*database));
    if source.is_shard()? {
        databases.retain(|database, _| *database == 0 || source.select(*database).is_ok());
    }
    // The keys of a database that Pontoon lacks are counted only once.
    databases.retain(|database, _| {
        filter.target(*database) < Database::COUNT.into() || shard.id() == ShardId::default()
    });
    let progress =
        Progress::new("comparing", Some(databases.values().sum()).filter(|keys| *keys > 0), Unit::Items);
    let mut comparison =
        Comparison { source, own, shard, filter, progress, database: 0, suspects: BTreeSet::new(), counts };
    comparison.await_import()?;
    for (database, keys) in databases {
        comparison.compare_database(database, keys)?;
    }
    comparison.compare_indexes()?;
    comparison.compare_functions()
}

impl Comparison<'_> {
    fn compare_database(&mut self, database: u64, keys: u64) -> Result<(), Failure> {
        self.database = database;
        let target = self.filter.target(database);
        if target >= Database::COUNT.into() {
            self.counts.differences += keys;
            self.print(&format!(
                "database {database}: Pontoon has no such database, so {keys} keys are missing"
            ));
            return Ok(());
        }
        self.source.select(database)?;
        self.own.select(target)?;
        self.progress.note(format!("database {database}"));
        let mut cursor = Some("0".to_string());
        while cursor.is_some() {
            let mut keys = self.source.scan(&mut cursor)?;
            keys.retain(|key| self.shard.owns(target, key) && !self.filter.skips(database, key));
            for (key, (source, own)) in keys.iter().zip(self.summaries(&keys)?) {
                if !self.skips(&source, &own)
                    && source.difference(&own).or_else(|| source.remark(&own)).is_some()
                {
                    self.suspect(key)?;
                }
            }
            self.counts.keys += keys.len() as u64;
            self.progress.set(self.counts.keys);
        }
        self.progress.note(format!("database {database}: looking for keys that only Pontoon has"));
        let mut cursor = Some("0".to_string());
        while cursor.is_some() {
            let mut keys = self.own.scan(&mut cursor)?;
            keys.retain(|key| !self.filter.skips(database, key));
            let replies = self.source.replies(keys.iter().map(|key| on_key("EXISTS", key, &[])))?;
            for (key, reply) in keys.iter().zip(replies) {
                match reply {
                    Reply::Integer(0) => self.suspect(key)?,
                    Reply::Integer(_) => {}
                    // Another shard has the key.
                    Reply::Error(error) if ErrorCode::Moved.begins(&error) => {}
                    reply => return Err(self.source.unexpected("EXISTS", &reply)),
                }
            }
        }
        self.decide()
    }

    /// Reads keys on both sides at the same time: the source's summary, and Pontoon's.
    fn summaries(&mut self, keys: &[Bytes]) -> Result<Vec<(Summary, Summary)>, Failure> {
        let (source, own) = thread::scope(|scope| {
            let source = scope.spawn(|| summary::read(self.source, keys));
            let own = summary::read(&mut self.own, keys);
            (source.join().expect("reading doesn't panic"), own)
        });
        Ok(source?.into_iter().zip(own?).collect())
    }

    /// Returns whether `--skip-unsupported` leaves a key out, and counts it if so.
    fn skips(&mut self, source: &Summary, own: &Summary) -> bool {
        match source.foreign_type(own) {
            Some(name) if self.filter.skips_unsupported => {
                self.counts.unsupported.add(&format!("a value of the type {name}"));
                true
            }
            _ => false,
        }
    }

    fn suspect(&mut self, key: &[u8]) -> Result<(), Failure> {
        // A copy, because a slice would keep the whole reply in memory.
        self.suspects.insert(Bytes::copy_from_slice(key));
        if self.suspects.len() < SUSPECTS_MAX { Ok(()) } else { self.decide() }
    }

    /// Rechecks the suspects until each is found to be equal, different or undecided.
    fn decide(&mut self) -> Result<(), Failure> {
        // Each key, with the number of rechecks in which it was stable and in which it changed.
        let mut suspects: Vec<(Bytes, u32, u32)> =
            mem::take(&mut self.suspects).into_iter().map(|key| (key, 0, 0)).collect();
        for look in 1..=LOOKS_MAX {
            if suspects.is_empty() {
                break;
            }
            thread::sleep(LOOK_PAUSE * (look - 1));
            let keys: Vec<Bytes> = suspects.iter().map(|(key, ..)| key.clone()).collect();
            let before = self.revisions(&keys)?;
            let sources = summary::read(self.source, &keys)?;
            self.await_import()?;
            let owns = summary::read(&mut self.own, &keys)?;
            let after = self.revisions(&keys)?;
            for (index, (key, mut still, mut changed)) in mem::take(&mut suspects).into_iter().enumerate() {
                let source = &sources[index];
                let own = &owns[index];
                if self.skips(source, own) {
                    continue;
                }
                let has_changed = before[index] != after[index];
                changed += u32::from(has_changed);
                still += u32::from(!has_changed && !source.is_due() && !own.is_due());
                match (source.difference(own), source.remark(own)) {
                    (None, Some(remark)) if !has_changed => {
                        self.print_key(&key, &format!("equal, but {remark}"))
                    }
                    (None, _) => {}
                    (Some(difference), _) if still == STILL_LOOKS => {
                        self.counts.differences += 1;
                        self.print_key(&key, &difference);
                    }
                    _ if changed == CHANGED_LOOKS_MAX || look == LOOKS_MAX => {
                        self.counts.undecided += 1;
                        self.print_key(&key, "undecided, because it keeps changing");
                    }
                    _ => suspects.push((key, still, changed)),
                }
            }
        }
        Ok(())
    }

    fn revisions(&mut self, keys: &[Bytes]) -> Result<Vec<Reply>, Failure> {
        let replies = self.own.replies(keys.iter().map(|key| on_key("REVISION", key, &[])))?;
        match replies.iter().find(|reply| matches!(reply, Reply::Error(_))) {
            Some(error) => Err(self.own.unexpected("REVISION", error)),
            None => Ok(replies),
        }
    }

    /// Waits until an open import has applied all writes that the source has now.
    fn await_import(&mut self) -> Result<(), Failure> {
        let Some(mut status) = self.own.open_import()? else { return Ok(()) };
        if !self.filter.mappings().is_empty() && status.is_beside(&self.filter.targets()) {
            return Ok(());
        }
        let wanted = self.source.info("replication")?.remove("master_repl_offset");
        let wanted = wanted.and_then(|offset| offset.parse().ok()).unwrap_or(0);
        let mut moved = Instant::now();
        while replication_offset(&status).is_none_or(|applied| applied < wanted) {
            if moved.elapsed() > STALL_MAX {
                return Err(Failure::new(
                    "an import is open, but isn't following this source: run `pontoon import` until it \
                     says `following`",
                ));
            }
            thread::sleep(POLL_INTERVAL);
            let Some(now) = self.own.open_import()? else { break };
            if now.position != status.position {
                status = now;
                moved = Instant::now();
            }
        }
        Ok(())
    }

    fn compare_indexes(&mut self) -> Result<(), Failure> {
        let is_pontoon = self.source.is_pontoon()?;
        let is_shard = self.source.is_shard()?;
        for database in (0..Database::COUNT.into()).filter(|database| !self.filter.skips_database(*database))
        {
            let target = self.filter.target(database);
            let is_here = match self.shard.pin_of(target) {
                Some(slot) => self.shard.slots.contains(slot),
                None => self.shard.id() == ShardId::default(),
            };
            // RediSearch has indexes only in database 0, and a shard has only some of the databases.
            let is_there = database == 0 || is_pontoon && (!is_shard || self.source.select(database).is_ok());
            if !is_here || !is_there || self.own.select(target).is_err() {
                continue;
            }
            self.source.select(database)?;
            let source = indexes::read(self.source)?;
            self.await_import()?;
            let own = indexes::read(&mut self.own)?;
            for name in source.keys().chain(own.keys()).collect::<BTreeSet<_>>() {
                let difference = match (source.get(name), own.get(name)) {
                    (Some(None), Some(_)) => "the source's definition can't be read",
                    (source, own) if source == own => continue,
                    (None, _) if is_shard => continue,
                    (None, _) => "it exists only in Pontoon",
                    (_, None) => "it's missing in Pontoon",
                    _ => "the key type, prefixes or fields differ",
                };
                self.counts.differences += 1;
                self.print(&format!("database {database}, index {}: {difference}", quoted(name)));
            }
        }
        Ok(())
    }

    fn compare_functions(&mut self) -> Result<(), Failure> {
        if self.filter.skips_functions {
            return Ok(());
        }
        let source = self.source.libraries()?;
        self.await_import()?;
        let own = self.own.libraries()?;
        for name in source.keys().chain(own.keys()).collect::<BTreeSet<_>>() {
            let difference = match (source.get(name), own.get(name)) {
                (source, own) if source == own => continue,
                // It may belong to the users of another database.
                (None, _) if !self.filter.mappings().is_empty() => continue,
                (None, _) => "it exists only in Pontoon",
                (_, None) => "it's missing in Pontoon",
                _ => "the code differs",
            };
            self.counts.differences += 1;
            self.print(&format!("{}library {}: {difference}", self.shard.prefix(), quoted(name)));
        }
        Ok(())
    }

    fn print_key(&self, key: &[u8], text: &str) {
        self.print(&format!("database {}, key {}: {text}", self.database, quoted(key)));
    }

    fn print(&self, line: &str) {
        self.progress.suspend(|| output::print_line(line));
    }
}
