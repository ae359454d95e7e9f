//! `pontoon copy`: copies selected keys from another server into a live cluster.
//!
//! Keys are read the same way as in `import --scan`. Because clients keep using the cluster, they
//! are written with ordinary commands, and each key appears atomically: small keys through
//! `RESTORE`, and large keys by renaming a temporary key.

pub mod local;
mod staging;
mod target;

use std::{collections::BTreeSet, os::unix::ffi::OsStrExt, slice};

use bytes::Bytes;
use pontoon_cli_support::terminal::{
    failure::Failure,
    output::print_line,
    progress::{Progress, Unit},
};
use pontoon_kv::{Database, EXPIRY_STREAM, glob};
use pontoon_resp::{ErrorCode, Reply};

pub use self::{
    staging::{STAGING_PREFIX, Staging, staging_name},
    target::{Pending, Target, batch},
};
pub use crate::reader::{Words, on_key, quoted};
use crate::{
    args::{CopyArgs, Loss},
    reader::{Head, Reader},
    scan::Scanner,
    source::Source,
    timers::{self, Mark},
};

/// Maximum number of existing keys, and of fired timers, to report individually.
const NAMED_MAX: u64 = 10;

/// The result for one key.
enum Outcome {
    Copied,
    /// The key already exists in the cluster and was skipped.
    Exists,
    /// The copy failed for this reason, leaving the key in the cluster unchanged.
    Failed(String),
}

struct Copier<'a> {
    args: &'a CopyArgs,
    target: Target,
    progress: &'a Progress,
    copied: u64,
    existing: u64,
    failed: u64,
    /// Matching timers that fired on the source, and whose records weren't copied.
    fired: u64,
    /// Whether the current database's expiry stream has been copied.
    has_copied_stream: bool,
}

/// Copies the matching keys and prints the totals.
///
/// # Errors
///
/// Fails if either side is unreachable, no key matches, any key is rejected, or a timer may be
/// lost. A rejected key doesn't stop the others from being copied.
pub fn run(args: &CopyArgs) -> Result<(), Failure> {
    let source = Source::new(&args.url, &args.source)?;
    let mut reader = Reader::of_source(&source)?;
    let target = Target::connect(&args.client)?;
    let counts = reader.databases(&args.databases)?;
    let mut databases = BTreeSet::from_iter(args.databases.iter().copied());
    if databases.is_empty() {
        // The counts may be stale or cover only one shard, so scan every database.
        databases.extend(Database::all().map(|database| u64::from(database.number())));
        databases.extend(counts.keys());
    }
    let total = databases.iter().filter_map(|database| counts.get(database)).sum();
    let progress = Progress::new("copying", Some(total).filter(|keys| *keys > 0), Unit::Items);
    if reader.is_shard()? {
        progress.println(&format!("warning: if {source} is one of several shards, copy from each of them"));
    }
    let recording = timers::recording_databases(&mut reader)?;
    let mut scanner = Scanner::new(reader, &progress)?;
    let mut copier = Copier {
        args,
        target,
        progress: &progress,
        copied: 0,
        existing: 0,
        failed: 0,
        fired: 0,
        has_copied_stream: false,
    };
    let result = databases.into_iter().try_for_each(|database| {
        copier.select(&mut scanner, database)?;
        if recording.contains(&database) {
            copier.copy_timers(&mut scanner)
        } else {
            copier.copy_keys(&mut scanner)
        }
    });
    let Copier { copied, existing, failed, fired, .. } = copier;
    let failed = failed + fired;
    // The manual says that a large stream loses its idempotent ids.
    let has_losses = scanner.losses.iter().any(|loss| *loss != Loss::Ids);
    drop(progress);
    print_line(format_args!("keys copied: {copied}, skipped (already exist): {existing}, failed: {failed}"));
    result?;
    if fired > 0 {
        return Err(Failure::new(format_args!(
            "{fired} matching timers fired on {source} without being handled, so they may never fire in the \
             cluster: handle their entries in the source's {EXPIRY_STREAM}, or move the data with `pontoon \
             export` and `pontoon import`, which keep every timer"
        )));
    }
    match (copied + existing, failed) {
        (0, 0) => Err(Failure::new(format_args!(
            "no matching keys on {source}: check --match and, for a restored server, the restore point"
        ))),
        (_, 0) if has_losses => {
            Err(Failure::new("the keys were copied, but with the losses in the warnings above"))
        }
        (_, 0) => Ok(()),
        _ => Err(Failure::new(
            "some keys could not be copied and are unchanged: fix the errors above, then copy them again",
        )),
    }
}

impl Copier<'_> {
    fn select(&mut self, scanner: &mut Scanner, database: u64) -> Result<(), Failure> {
        scanner.reader.select(database).map_err(|failure| {
            Failure::new(format_args!("{failure}; if it has no database {database}, set --databases"))
        })?;
        self.target.database = database;
        self.has_copied_stream = false;
        Ok(())
    }

    /// Copies a database that records its expired keys, and reports the timers that it may miss.
    fn copy_timers(&mut self, scanner: &mut Scanner) -> Result<(), Failure> {
        let last_read = Mark::at_last_read(&mut scanner.reader)?;
        timers::await_backlog(&mut scanner.reader, self.progress)?;
        let after_backlog = Mark::at_end(&mut scanner.reader)?;
        self.copy_keys(scanner)?;
        timers::await_backlog(&mut scanner.reader, self.progress)?;
        let kept = if self.has_copied_stream { after_backlog } else { last_read };
        kept.visit_later(&mut scanner.reader, |key| {
            if self.is_wanted(key) {
                self.fired += 1;
                if self.fired <= NAMED_MAX {
                    self.report(key, "the timer has fired on the source");
                }
            }
        })
    }

    fn copy_keys(&mut self, scanner: &mut Scanner) -> Result<(), Failure> {
        let mut cursor = Some("0".to_string());
        while cursor.is_some() {
            let mut keys = scanner.reader.scan(&mut cursor)?;
            let scanned = keys.len() as u64;
            keys.retain(|key| self.is_wanted(key));
            let mut pending = Pending::default();
            let found = scanner.find(keys)?;
            let large = scanner.dump_small(found, |mut restore| {
                restore.extend(self.args.replace.then(|| "REPLACE".into()));
                pending.push(restore).map_or(Ok(()), |full| self.restore(&full))
            })?;
            self.restore(&pending)?;
            large.iter().try_for_each(|found| self.copy_large(scanner, found))?;
            self.progress.advance(scanned);
        }
        Ok(())
    }

    fn restore(&mut self, pending: &Pending) -> Result<(), Failure> {
        // A scan of Pontoon returns the keys in the order of their slots, so the runs are long.
        let runs: Vec<_> =
            pending.requests.chunk_by(|a, b| self.target.owner(&a[1]) == self.target.owner(&b[1])).collect();
        for run in runs {
            for (request, reply) in run.iter().zip(self.target.execute(&run[0][1], run)?) {
                let outcome = match reply {
                    Reply::Error(error) if ErrorCode::BusyKey.begins(&error) => Outcome::Exists,
                    Reply::Error(error) => Outcome::Failed(error.into_owned()),
                    _ => Outcome::Copied,
                };
                self.count(&request[1], outcome);
            }
        }
        Ok(())
    }

    fn copy_large(&mut self, scanner: &mut Scanner, found: &(Bytes, Head)) -> Result<(), Failure> {
        let (key, head) = found;
        if !self.args.replace
            && self.target.execute(key, &[on_key("EXISTS", key, &[])])? == [Reply::Integer(1)]
        {
            self.count(key, Outcome::Exists);
            return Ok(());
        }
        let mut staging = Staging::new(&mut self.target, key, staging_name(key), self.progress);
        let mut failures = scanner.read_pages(slice::from_ref(found), &[staging.name()], &mut staging)?;
        // If the key expired while it was being read, its pages just end early without an error.
        if scanner.is_gone(key)? {
            return staging.discard();
        }
        let outcome = match failures.remove(&0) {
            Some(reason) => Outcome::Failed(format!("cannot read it from the source: {reason}")),
            None => staging.commit(head.expiry, self.args.replace)?,
        };
        if !matches!(outcome, Outcome::Copied) {
            staging.discard()?;
        }
        self.count(key, outcome);
        Ok(())
    }

    fn is_wanted(&self, key: &[u8]) -> bool {
        self.args.patterns.iter().any(|pattern| glob::matches(pattern.as_bytes(), key))
    }

    fn report(&self, key: &[u8], text: &str) {
        self.progress.println(&format!("database {}, key {}: {text}", self.target.database, quoted(key)));
    }

    fn count(&mut self, key: &[u8], outcome: Outcome) {
        match outcome {
            Outcome::Copied => {
                self.copied += 1;
                self.has_copied_stream |= key == EXPIRY_STREAM.as_bytes();
            }
            Outcome::Exists => {
                self.existing += 1;
                if self.existing <= NAMED_MAX {
                    self.report(key, "already exists; use --replace to overwrite it");
                }
            }
            Outcome::Failed(reason) => {
                self.failed += 1;
                self.report(key, &reason);
            }
        }
        self.progress.note(format!("({} copied)", self.copied));
    }
}
