//! The live cluster next to the replay of its archive, and the comparison of the two.

use std::{collections::BTreeMap, time::Instant};

use bytes::Bytes;
use pontoon_cli_support::{login::with_advice, terminal::failure::Failure};
use pontoon_kv::{ClusterMode, Command, Database, Reply, Slot, ValueType, trace};
use pontoon_migrate::copy::{Target, Words, on_key};

use super::{
    follower::Follower,
    ledger::{Cursor, Ledger},
    record::Record,
    swap::{Version, read_digest},
    tail::State,
    tracker::Tracker,
};
use crate::{args::UndoArgs, restore::not_applied};

pub(super) struct Cluster {
    pub(super) target: Target,
    /// One for each of the target's shards, in the same order.
    pub(super) followers: Vec<Follower>,
}

/// A shard's index and a database. Requests for one route can share a pipeline.
pub(super) type Route = (usize, Database);

/// How a live key relates to the end of the replay.
#[derive(Debug, Clone)]
pub(super) struct Live {
    pub(super) version: Version,
    /// Whether the key is as in the replay. Missing keys share their revisions, so a key that was
    /// created and deleted again counts as the same, until the log shows otherwise.
    pub(super) is_same: bool,
    /// The revision of the key's temporary key, if that is staged and still exists.
    pub(super) staged: Option<i64>,
}

impl Cluster {
    /// Replays every write that the cluster has acknowledged, unless the archive stalls.
    pub(super) fn catch_up(&mut self, tracker: &mut Tracker) -> Result<(), Failure> {
        self.await_archive()?;
        self.followers.iter_mut().try_for_each(|follower| follower.catch_up(tracker))
    }

    /// Waits until the archive has every write that the cluster has acknowledged, or has stalled.
    pub(super) fn await_archive(&mut self) -> Result<(), Failure> {
        self.set_barriers(|state| state != State::Stalled)?;
        self.followers.iter_mut().try_for_each(|follower| follower.tail.wait(&follower.archive))
    }

    /// Replays some of what has been archived by now, and notices if the archive has stalled.
    pub(super) fn follow(&mut self, tracker: &mut Tracker) -> Result<(), Failure> {
        for follower in &mut self.followers {
            follower.tail.search(&follower.archive)?;
            follower.follow(tracker)?;
        }
        self.set_barriers(|state| matches!(state, State::Reached(_)))
    }

    fn set_barriers(&mut self, needs_one: impl Fn(State) -> bool) -> Result<(), Failure> {
        for (shard, follower) in self.followers.iter_mut().enumerate() {
            if needs_one(follower.tail.state) {
                follower.tail.state = State::Awaiting(self.target.execute_on(shard, &[])?.0, Instant::now());
            }
        }
        Ok(())
    }

    /// Returns the first shard whose archive has stalled.
    pub(super) fn stalled(&self) -> Option<&Follower> {
        self.followers.iter().find(|follower| follower.tail.state == State::Stalled)
    }

    /// Fails if it isn't safe to change more keys, or to trust those that have been changed.
    pub(super) fn check(&self, args: &UndoArgs) -> Result<(), Failure> {
        let is_corrected =
            |follower: &Follower| follower.moment().offset_ms != follower.scope.clock().offset_ms;
        if self.followers.iter().any(is_corrected) {
            return Err(Failure::new(
                "the undo is incomplete, because the cluster clock was corrected while it ran: run it again \
                 with the --since and --until above, which also fixes the TTLs of the restored keys",
            ));
        }
        match self.stalled() {
            Some(follower) if args.apply && !args.force => Err(Failure::new(follower.archive.about(
                "the undo is incomplete, because the archive has stopped, so the restored keys can't be checked \
                 against the log: start the archiver, and run this again with the --since and --until above",
            ))),
            _ => Ok(()),
        }
    }

    /// Deletes the temporary keys of large values that weren't restored after all.
    pub(super) fn discard_staged(&mut self, ledger: &mut Ledger) -> Result<(), Failure> {
        let mut cursor = Cursor::all();
        while let Some(page) = ledger.page(&mut cursor)? {
            for record in page.records.iter().filter(|record| record.is_staged) {
                let (shard, _) = self.route(record);
                let removal = record.staging_name().map(|name| on_key("DEL", name, &[]));
                self.target.execute_on(shard, removal.as_slice())?;
            }
        }
        Ok(())
    }

    /// Also selects the record's database for the target's next requests.
    pub(super) fn route(&mut self, record: &Record) -> Route {
        self.target.database = record.database.number().into();
        (self.target.owner(&record.key), record.database)
    }

    /// The slot that all keys of a request must share with this one, if any.
    pub(super) fn slot(&self, (shard, database): Route, key: &[u8]) -> Option<Slot> {
        let members = self.followers[shard].machine().members();
        let pin = members.pins.get(database.number());
        (members.limits.cluster_mode == ClusterMode::Strict).then(|| pin.unwrap_or_else(|| Slot::of(key)))
    }

    /// Compares each key with the replay. A stream's digest is read only with `needs_digests`.
    pub(super) fn compare(&mut self, records: &[&Record], needs_digests: bool) -> Result<Vec<Live>, Failure> {
        let mut routes: BTreeMap<Route, Vec<usize>> = BTreeMap::new();
        for (at, record) in records.iter().enumerate() {
            routes.entry(self.route(record)).or_default().push(at);
        }
        let mut found = vec![None; records.len()];
        for ((shard, database), members) in routes {
            let follower = &self.followers[shard];
            let mut requests = Vec::new();
            let mut replayed = Vec::new();
            for record in members.iter().map(|at| records[*at]) {
                let version = replayed_version(follower, database, &record.key, needs_digests)?;
                requests.push(on_key("REVISION", &record.key, &[]));
                requests.extend(version.digest.as_ref().map(|_| read_digest(&record.key)));
                let staged = record.staging_name().filter(|_| record.is_staged);
                requests.extend(staged.map(|name| on_key("REVISION", name, &[])));
                replayed.push((version, staged.is_some()));
            }
            self.target.database = database.number().into();
            let mut replies = self.target.exchange(shard, &requests)?.into_iter();
            let mut next = || replies.next().expect("each request has a reply");
            for (at, (old, is_staged)) in members.into_iter().zip(replayed) {
                let revision = revision(next())?;
                let digest = old.digest.as_ref().map(|_| digest(next())).transpose()?;
                let staged = is_staged.then(|| self::revision(next())).transpose()?;
                let version = Version { revision, digest };
                let is_same = old == version || old.is_missing() && version.is_missing();
                let staged = staged.filter(|revision| !trace::is_missing(*revision));
                found[at] = Some(Live { version, is_same, staged });
            }
        }
        Ok(found.into_iter().flatten().collect())
    }
}

/// Revisions are derived from the log, so the replay has the same ones as the cluster.
fn replayed_version(
    follower: &Follower,
    database: Database,
    key: &Bytes,
    needs_digest: bool,
) -> Result<Version, Failure> {
    let read = |words: Words| {
        let command = Command::parse(database, &words).expect("it's a valid command");
        follower.machine().read(&command).map_err(not_applied)
    };
    let revision = revision(read(on_key("REVISION", key, &[]))?)?;
    let is_stream = needs_digest
        && !trace::is_missing(revision)
        && read(on_key("TYPE", key, &[]))? == Reply::Status(ValueType::Stream.name().into());
    Ok(Version { revision, digest: is_stream.then(|| digest(read(read_digest(key))?)).transpose()? })
}

fn revision(reply: Reply) -> Result<i64, Failure> {
    if let Reply::Integer(revision) = reply { Ok(revision) } else { Err(unexpected(reply)) }
}

fn digest(reply: Reply) -> Result<Bytes, Failure> {
    if let Reply::Bytes(digest) = reply { Ok(digest) } else { Err(unexpected(reply)) }
}

fn unexpected(reply: Reply) -> Failure {
    let reason = if let Reply::Error(error) = &reply { with_advice(error) } else { format!("{reply:?}") };
    Failure::new(format_args!(
        "cannot check whether a key has changed, so the remaining keys were left alone: {reason}"
    ))
}
