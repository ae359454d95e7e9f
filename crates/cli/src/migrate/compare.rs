//! `pontoon compare`: finds the keys in which a Redis server and a cluster differ.
//!
//! A key whose [summaries](summary) differ is only a *suspect*: the source may have changed it
//! between the two reads, or an import may be behind. It differs if several looks find the same two
//! summaries, each after the import has caught up.

mod summary;

use std::{
    collections::{BTreeMap, BTreeSet},
    mem, thread,
    time::{Duration, Instant},
};

use bytes::Bytes;
use pontoon_kv::{Database, glob};
use pontoon_wire::resp::Value;

use self::summary::Summary;
use super::{
    reader::{Reader, on_key, quoted},
    source::Source,
};
use crate::{
    args::CompareArgs,
    terminal::{
        failure::{Failure, UNKNOWN},
        output,
        progress::{Progress, Unit},
    },
};

/// Suspects are decided once there are this many, which bounds their memory.
const SUSPECTS_MAX: usize = 5000;
/// A suspect differs after this many equal looks in a row, and is undecided after `LOOKS_MAX`.
const EQUAL_LOOKS: u32 = 3;
const LOOKS_MAX: u32 = 12;
/// The pause before a look grows by this much. All pauses together outlast a key that is due.
const LOOK_PAUSE: Duration = Duration::from_millis(80);
/// Pause between two checks of an import that is behind.
const POLL_INTERVAL: Duration = Duration::from_millis(20);
/// An import that is behind counts as stopped after this time without progress.
const STALL_MAX: Duration = Duration::from_secs(30);

struct Comparison {
    source: Reader,
    own: Reader,
    skip: Vec<String>,
    progress: Progress,
    database: u64,
    suspects: BTreeSet<Bytes>,
    /// Numbers of the source's keys, of differences, and of undecided keys.
    keys: u64,
    differences: u64,
    undecided: u64,
}

pub fn run(args: CompareArgs) -> Result<(), Failure> {
    let mut source = Reader::of_source(&Source::new(&args.url, &args.source)?)?;
    let mut own = Reader::of_cluster(&args.client)?;
    let mut databases = own.databases()?;
    databases.extend(source.databases()?);
    databases.retain(|database, _| args.databases.is_empty() || args.databases.contains(database));
    if source.is_shard()? {
        databases.retain(|database, _| *database == 0 || source.select(*database).is_ok());
    }
    let progress =
        Progress::new("comparing", Some(databases.values().sum()).filter(|keys| *keys > 0), Unit::Items);
    let mut comparison = Comparison {
        source,
        own,
        skip: args.skip,
        progress,
        database: 0,
        suspects: BTreeSet::new(),
        keys: 0,
        differences: 0,
        undecided: 0,
    };
    comparison.await_import()?;
    for (database, keys) in databases {
        comparison.compare_database(database, keys)?;
    }
    comparison.compare_functions()?;
    let Comparison { progress, keys, differences, undecided, .. } = comparison;
    drop(progress);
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
    output::print_line(format_args!("equal: {keys} keys in the source, differences: 0"));
    Ok(())
}

impl Comparison {
    fn compare_database(&mut self, database: u64, keys: u64) -> Result<(), Failure> {
        self.database = database;
        if database >= Database::COUNT.into() {
            self.differences += keys;
            self.print(&format!(
                "database {database}: Pontoon has no such database, so {keys} keys are missing"
            ));
            return Ok(());
        }
        self.source.select(database)?;
        self.own.select(database)?;
        self.progress.note(format!("database {database}"));
        let mut cursor = Some("0".to_string());
        while cursor.is_some() {
            let mut keys = self.source.scan(&mut cursor)?;
            keys.retain(|key| !self.skips(key));
            for (key, (source, own)) in keys.iter().zip(self.summaries(&keys)?) {
                if source.difference(&own).or_else(|| source.remark(&own)).is_some() {
                    self.suspect(key)?;
                }
            }
            self.keys += keys.len() as u64;
            self.progress.set(self.keys);
        }
        self.progress.note(format!("database {database}: looking for keys that only Pontoon has"));
        let mut cursor = Some("0".to_string());
        while cursor.is_some() {
            let mut keys = self.own.scan(&mut cursor)?;
            keys.retain(|key| !self.skips(key));
            let replies = self.source.replies(keys.iter().map(|key| on_key("EXISTS", key, &[])))?;
            for (key, reply) in keys.iter().zip(replies) {
                match reply {
                    Value::Integer(0) => self.suspect(key)?,
                    Value::Integer(_) => {}
                    // Another shard has the key.
                    Value::Error(error) if error.starts_with("MOVED") => {}
                    reply => return Err(self.source.unexpected("EXISTS", &reply)),
                }
            }
        }
        self.decide()
    }

    fn skips(&self, key: &[u8]) -> bool {
        self.skip.iter().any(|pattern| glob::matches(pattern.as_bytes(), key))
    }

    /// Reads keys on both sides at the same time: the source's summary, and Pontoon's.
    fn summaries(&mut self, keys: &[Bytes]) -> Result<Vec<(Summary, Summary)>, Failure> {
        let (source, own) = thread::scope(|scope| {
            let source = scope.spawn(|| summary::read(&mut self.source, keys));
            let own = summary::read(&mut self.own, keys);
            (source.join().expect("reading doesn't panic"), own)
        });
        Ok(source?.into_iter().zip(own?).collect())
    }

    fn suspect(&mut self, key: &[u8]) -> Result<(), Failure> {
        // A copy, because a slice would keep the whole reply in memory.
        self.suspects.insert(Bytes::copy_from_slice(key));
        if self.suspects.len() < SUSPECTS_MAX { Ok(()) } else { self.decide() }
    }

    /// Looks at the suspects until each is equal, different or undecided.
    fn decide(&mut self) -> Result<(), Failure> {
        let mut keys: Vec<Bytes> = mem::take(&mut self.suspects).into_iter().collect();
        // For each key: the source's last summary, Pontoon's, and how often these were seen.
        let mut earlier: BTreeMap<Bytes, (Summary, Summary, u32)> = BTreeMap::new();
        for look in 0..LOOKS_MAX {
            if keys.is_empty() {
                break;
            }
            thread::sleep(LOOK_PAUSE * look);
            // In this order, Pontoon has at least the writes that the source had when it was read.
            let sources = summary::read(&mut self.source, &keys)?;
            self.await_import()?;
            let owns = summary::read(&mut self.own, &keys)?;
            for ((key, source), own) in mem::take(&mut keys).into_iter().zip(sources).zip(owns) {
                let (difference, remark) = (source.difference(&own), source.remark(&own));
                let looks = match earlier.remove(&key).filter(|_| !source.is_due() && !own.is_due()) {
                    Some((before, own_before, looks))
                        if source.is_unchanged(&before) && own == own_before =>
                    {
                        looks + 1
                    }
                    _ => 1,
                };
                match (difference, remark) {
                    (None, None) => {}
                    (None, Some(remark)) => self.print_key(&key, &format!("equal, but {remark}")),
                    (Some(difference), _) if looks == EQUAL_LOOKS => {
                        self.differences += 1;
                        self.print_key(&key, &difference);
                    }
                    (Some(_), _) => {
                        keys.push(key.clone());
                        earlier.insert(key, (source, own, looks));
                    }
                }
            }
        }
        self.undecided += keys.len() as u64;
        keys.iter().for_each(|key| self.print_key(key, "undecided, because it keeps changing"));
        Ok(())
    }

    /// Waits until an open import has applied all writes that the source has now.
    fn await_import(&mut self) -> Result<(), Failure> {
        let Some(mut applied) = self.own.import_offset()? else { return Ok(()) };
        let wanted = self.source.info("replication")?.remove("master_repl_offset");
        let wanted = wanted.and_then(|offset| offset.parse().ok()).unwrap_or(0);
        let mut moved = Instant::now();
        while applied < wanted {
            if moved.elapsed() > STALL_MAX {
                return Err(Failure::new(
                    "an import is open, but doesn't follow this source: run `pontoon import` until it says `following`",
                ));
            }
            thread::sleep(POLL_INTERVAL);
            let Some(now) = self.own.import_offset()? else { break };
            if now != applied {
                (applied, moved) = (now, Instant::now());
            }
        }
        Ok(())
    }

    fn compare_functions(&mut self) -> Result<(), Failure> {
        let source = self.source.libraries()?;
        self.await_import()?;
        let own = self.own.libraries()?;
        for name in source.keys().chain(own.keys()).collect::<BTreeSet<_>>() {
            let difference = match (source.get(name), own.get(name)) {
                (source, own) if source == own => continue,
                (None, _) => "it's only in Pontoon",
                (_, None) => "it's missing in Pontoon",
                _ => "the code differs",
            };
            self.differences += 1;
            self.print(&format!("library {}: {difference}", quoted(name)));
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
