//! Builds the data directory that bootstraps a new cluster, either empty or from existing data.
//!
//! The new cluster has a single member. When it inherits an old cluster's data, it keeps that
//! cluster's name, but the member gets a previously unused id. Since the initial members are part
//! of a cluster's identity, servers from the old and new clusters reject each other.
//!
//! The source files are never modified, so a failed attempt is safe to retry.

use std::{
    io::Read,
    path::Path,
    sync::{
        Arc,
        mpsc::{self, Receiver},
    },
    time::UNIX_EPOCH,
};

use bytes::Bytes;
use parking_lot::Mutex;
use pontoon_kv::{
    Applied, CallId, Change, ClockMode, ClockState, ClusterId, ClusterTime, DirectoryId, Entry, Findings,
    Generation, GroupId, Index, Levels, Machine, Migration, NodeId, Proposal, Proposals, RecoveryTime,
    StoreError, acl::Users,
};
use pontoon_replica::{HardState, Persist};
use pontoon_resp::cluster::{Pins, SlotRange};

use crate::{
    DirectoryError, Log, LogOptions, Owner, StateOptions, StateStore, WriteError,
    backup::{self, BackupReader},
    directory::{InPlace, UnfinishedDirectory},
    log,
    state::{self, Notice, StageError},
    stopped::{self, StoppedServer},
};

/// Approximate size of the key-value pairs that are copied at a time.
const PAIRS_BYTES: usize = 256 << 10;

/// Space that a recovery needs besides the data, for the new log and the state's manifests.
const SPARE_BYTES: u64 = 16 << 20;

/// Why the new data directory couldn't be created. Partially written files are removed.
#[derive(Debug, thiserror::Error)]
pub enum Error {
    /// The destination isn't empty, is locked, or is inaccessible.
    #[error(transparent)]
    Directory(#[from] DirectoryError),
    /// The backup is unusable. Callers should prefix the message with the file name.
    #[error(transparent)]
    Backup(#[from] backup::Error),
    /// The copy of the state couldn't be written.
    #[error("cannot write the data directory (--data): {0}")]
    Stage(#[from] StageError),
    /// The new state store couldn't be opened.
    #[error(transparent)]
    State(#[from] state::OpenError),
    /// The new log couldn't be opened.
    #[error(transparent)]
    Log(#[from] log::OpenError),
    /// The new log couldn't be written.
    #[error("cannot write the data directory (--data): {0}")]
    Write(#[from] WriteError),
    /// The data of the server being recovered couldn't be read.
    #[error(transparent)]
    Survivor(#[from] stopped::Error),
    /// The server being recovered has neither state nor log entries.
    #[error("the old server has received no data yet: recover a different server")]
    NoData,
    /// The destination's volume has no room for a copy of the data.
    #[error(
        "nothing was recovered, because the new copy of the data needs about {} MiB, and only {} MiB are \
         free: enlarge the volume, or recover to another one with --data",
        needed_bytes.div_ceil(1 << 20), free_bytes >> 20
    )]
    NoSpace {
        /// The estimated size of the new files.
        needed_bytes: u64,
        /// The free space on the destination's volume.
        free_bytes: u64,
    },
    /// The caller rejected the state because it contains corrupt keys.
    #[error(
        "nothing was restored, because keys are corrupt: use another backup, or add --accept-corruption \
         to restore all other keys"
    )]
    CorruptKeys,
    /// The data doesn't come from the shard that owns the requested slots.
    #[error(
        "nothing was done, because this data covers slots {has} and doesn't come from the shard that now \
         owns {wanted}: correct --slots, or use newer data"
    )]
    OtherSlots {
        /// The slots that the data covers.
        has: SlotRange,
        /// The slots requested with `--slots`.
        wanted: SlotRange,
    },
    /// The data predates the first split, so the current pins must be supplied.
    #[error(
        "nothing was done, because this data predates the first split, and databases may have been \
         pinned since: add --pins with the output of `pontoon pin` on another shard, or --pins '' if \
         there are none"
    )]
    UnknownPins,
    /// The supplied pins differ from those in the data.
    #[error("nothing was done, because the pins in this data can no longer change: omit --pins")]
    OtherPins,
    /// The new generation could rank below that of an earlier recovery.
    #[error(
        "nothing was done, because this machine's clock is {behind_s} s behind the data's last write, so an \
         earlier recovery could outrank this one: correct the clock. If it's right, add --supersede {now_ms}:0"
    )]
    ClockBehind {
        /// The difference, in seconds.
        behind_s: u64,
        /// This machine's Unix time, in milliseconds.
        now_ms: u64,
    },
    /// The restored state can't have the supplied users, for this reason.
    #[error(
        "nothing was restored, because the users from --users-from don't fit: {0}. Use --keep-users, and \
         correct the users before clients can connect"
    )]
    OtherUsers(&'static str),
    /// Reading, applying or flushing the data failed.
    #[error("the data cannot be copied: {0}")]
    Store(#[from] StoreError),
}

/// How far this machine's clock may be behind that of the data's last leader.
const SKEW_MS_MAX: u64 = 60_000;

/// What the operator knows about a shard, and its data may not.
#[derive(Debug, Clone, Copy, Default)]
pub struct Current {
    /// The shard's slots, if it has been split since. `None` keeps the slots in the data.
    pub slots: Option<SlotRange>,
    /// The database pins. Required if the data predates the cluster's first split.
    pub pins: Option<Pins>,
    /// A [rank](pontoon_kv::Shard::rank) to exceed, even if this machine's clock is behind it.
    pub rank: (Generation, Index),
}

/// The first server of the new cluster.
#[derive(Debug)]
pub struct InitialMember {
    /// The identity written to the new data directory.
    pub owner: Owner,
    /// The cluster id, or `None` for an empty cluster, whose first leader assigns the id.
    pub cluster_id: Option<ClusterId>,
    /// Whether the old cluster id was kept, because the server replaces one shard of that cluster.
    pub keeps_id: bool,
    /// The slots that the server owns.
    pub slots: SlotRange,
    /// Position at which the server's log begins.
    pub applied: Applied,
    /// The replay that led to the state. The caller must [check](Migration::check) it.
    pub migration: Migration,
}

/// Bootstraps an empty cluster.
///
/// # Errors
///
/// Fails if the `data` directory isn't empty, is in use, or can't be written.
pub fn create(cluster: String, data: &Path, group: GroupId) -> Result<InitialMember, Error> {
    let new = NewCluster::create(data, group)?;
    let initial = Applied::at_level(Levels::KNOWN.highest);
    let machine = Machine::open(new.open_state()?, initial)?;
    new.begin(machine, cluster, None, Current::default(), 0)
}

/// A restore in progress: a backup loaded into an unfinished data directory. Dropping it removes
/// the files.
pub struct Restoring {
    /// The restored state machine. Replay any later log entries before calling
    /// [`Restoring::begin`], which ends the sessions that they belong to.
    pub machine: Machine<StateStore>,
    /// Replays the later log entries.
    pub migration: Migration,
    /// The id for the new cluster, which must be the same on all shards. `None` picks a random id.
    pub id: Option<ClusterId>,
    /// What has changed since the backup.
    pub current: Current,
    /// Milliseconds between the last entry and the restore target.
    pub idle_ms: u64,
    /// The original Unix time of the last entry in milliseconds, saved when the clock is shifted.
    true_unix_ms: Option<u64>,
    new: NewCluster,
    cluster: String,
}

impl Restoring {
    /// Loads a backup into the directory `data`.
    ///
    /// # Errors
    ///
    /// Fails if the backup is corrupt, or under the same conditions as [`create`].
    pub fn load<R: Read>(
        mut backup: BackupReader<R>,
        data: &Path,
        group: GroupId,
    ) -> Result<Restoring, Error> {
        let new = NewCluster::create(data, group)?;
        let index = backup.applied().index;
        let store = new.copy(index, |write| {
            while let Some(pairs) = backup.next_pairs()? {
                write(pairs)?;
            }
            Ok(())
        })?;
        let machine = Machine::open(store, Applied::default()).map_err(blame_backup)?;
        let cluster = backup.header().cluster.clone();
        Ok(Restoring {
            machine,
            migration: Migration::default(),
            id: None,
            current: Current::default(),
            idle_ms: 0,
            true_unix_ms: None,
            new,
            cluster,
        })
    }

    /// Shifts the cluster clock so that the restore target corresponds to `unix_ms`. Every key then
    /// has the same remaining TTL as it had at the target.
    ///
    /// # Errors
    ///
    /// Fails if the state can't be written.
    pub fn keep_ttls(&mut self, unix_ms: u64) -> Result<(), Error> {
        self.true_unix_ms = Some(last_unix_ms(&self.machine)?);
        let Applied { index, term, clock, .. } = *self.machine.applied();
        let clock = ClusterTime(clock.0.saturating_add(self.idle_ms));
        let state =
            ClockState { offset_ms: clock.0.wrapping_sub(unix_ms).cast_signed(), mode: ClockMode::Synced };
        let call = CallId { node: NodeId(0), nonce: 0 };
        let data = Proposals::encode(&[Proposal::Admin { call, change: Change::SetClock(state) }]);
        self.machine.apply(&[Entry { index: Index(index.0 + 1), term, clock, data }])?;
        Ok(())
    }

    /// Replaces the restored users.
    ///
    /// # Errors
    ///
    /// Fails if the state can't have these users, or can't be written.
    pub fn replace_users(&mut self, users: &Users) -> Result<(), Error> {
        self.machine.replace_users(users)?.map_err(Error::OtherUsers)
    }

    /// Checks every record in the restored state.
    ///
    /// # Errors
    ///
    /// Fails if the state is unreadable or cluster-wide records are corrupt.
    pub fn find_corruption(&self) -> Result<Findings, Error> {
        pontoon_kv::find_corruption(self.machine.store()).map_err(blame_backup)
    }

    /// Verifies the state and, if `accepts` approves the findings, bootstraps a cluster from it.
    ///
    /// # Errors
    ///
    /// Fails if [`Restoring::find_corruption`] fails, `accepts` returns false, the slots or pins
    /// don't match the data, or the directory can't be written.
    pub fn begin(self, accepts: impl FnOnce(&Findings) -> bool) -> Result<InitialMember, Error> {
        if !accepts(&self.find_corruption()?) {
            return Err(Error::CorruptKeys);
        }
        let last_ms = self.true_unix_ms.map_or_else(|| last_unix_ms(&self.machine), Ok)?;
        let member = self.new.begin(self.machine, self.cluster, self.id, self.current, last_ms)?;
        Ok(InitialMember { migration: self.migration, ..member })
    }
}

/// Returns the generation of a recovery at this time that must outrank `latest`.
///
/// Its lowest bits are the time even if `latest` comes from a clock that was ahead, because merely
/// counting on from there wouldn't order two recoveries of the same data.
fn generation_after(latest: Generation, now_ms: u64) -> Generation {
    const ERA: u64 = 1 << 42;
    let in_same_era = latest.0 / ERA * ERA + now_ms;
    let is_ahead = latest.0 > in_same_era + SKEW_MS_MAX;
    Generation(if is_ahead { in_same_era + ERA } else { in_same_era.max(latest.0 + 1) })
}

fn last_unix_ms(machine: &Machine<StateStore>) -> Result<u64, StoreError> {
    Ok(ClockState::load(machine.store())?.unix_ms(machine.applied().clock))
}

fn blame_backup(error: StoreError) -> Error {
    match error {
        StoreError::Corrupt(_) | StoreError::Unsupported(_) => Error::Backup(error.into()),
        error => error.into(),
    }
}

/// Where a recovery puts the new server's files.
#[derive(Debug)]
pub enum Target<'a> {
    /// A new or empty directory.
    Empty(&'a Path),
    /// The survivor's own directory.
    InPlace(InPlace),
}

/// Bootstraps a cluster from a surviving server's data, after a permanent loss of quorum.
///
/// The whole log is applied, except for membership changes, because entries past the server's
/// commit index may contain acknowledged writes. In a sharded cluster, the cluster id is kept
/// because the other shards are still running.
///
/// # Errors
///
/// Fails if the server's data is missing, can't be read or applied, or belongs to another shard, if
/// the target lacks space, or under the same conditions as [`create`].
pub fn recover(
    survivor: StoppedServer,
    current: Current,
    target: Target<'_>,
    group: GroupId,
) -> Result<InitialMember, Error> {
    if survivor.last().1 == Index(0) {
        return Err(Error::NoData);
    }
    let revisions = survivor.check_revision(survivor.members()?.1.limits.level)?;
    let new = match target {
        Target::Empty(data) => NewCluster::create(data, group)?,
        Target::InPlace(old) => NewCluster::within(UnfinishedDirectory::replacing(old)?, group),
    };
    let needed_bytes = survivor.data_bytes() + SPARE_BYTES;
    let free_bytes = new.directory.make_room(needed_bytes)?;
    if free_bytes < needed_bytes {
        return Err(Error::NoSpace { needed_bytes, free_bytes });
    }
    let applied = &survivor.applied;
    let store = match survivor.has_state {
        true => new.copy(applied.index, |write| copy_pairs(&survivor, write))?,
        false => new.open_state()?,
    };
    let mut machine = Machine::open(store, applied.clone())?;
    let without_membership = |entry: &Entry| match entry.membership() {
        Some(_) => Entry { data: Bytes::new(), ..entry.clone() },
        None => entry.clone(),
    };
    let entries = Vec::from_iter(survivor.unapplied().iter().map(without_membership));
    let mut migration = Migration::default();
    migration.apply(&mut machine, &revisions, &entries)?;
    let has_other_shards = current.slots.unwrap_or(machine.members().slots) != SlotRange::ALL;
    let kept = if has_other_shards { machine.members().cluster.id } else { None };
    let last_ms = last_unix_ms(&machine)?;
    let cluster = survivor.owner.cluster.clone();
    // Its files may be about to move.
    drop(survivor);
    Ok(InitialMember { migration, ..new.begin(machine, cluster, kept, current, last_ms)? })
}

fn copy_pairs(survivor: &StoppedServer, write: &mut WritePairs<'_>) -> Result<(), Error> {
    let mut pairs = Vec::new();
    let mut bytes = 0;
    let mut written = Ok(());
    survivor.state.scan(&[], &[], &mut |key, value| {
        bytes += key.len() + value.len();
        pairs.push((key, value));
        if bytes >= PAIRS_BYTES {
            bytes = 0;
            written = write(std::mem::take(&mut pairs));
        }
        written.is_ok()
    })?;
    written?;
    write(pairs)
}

fn random<const BYTES: usize>() -> Result<[u8; BYTES], StoreError> {
    let mut bytes = [0; BYTES];
    getrandom::fill(&mut bytes).map_err(|error| StoreError::Failed(error.to_string()))?;
    Ok(bytes)
}

type WritePairs<'a> = dyn FnMut(Vec<(Bytes, Bytes)>) -> Result<(), Error> + 'a;

/// A data directory that is being written.
struct NewCluster {
    directory: UnfinishedDirectory,
    group: GroupId,
    notices: Receiver<Notice>,
    notify: state::Notify,
}

impl NewCluster {
    fn create(data: &Path, group: GroupId) -> Result<NewCluster, Error> {
        Ok(NewCluster::within(UnfinishedDirectory::create(data)?, group))
    }

    fn within(directory: UnfinishedDirectory, group: GroupId) -> NewCluster {
        let (sender, notices) = mpsc::channel();
        let sender = Mutex::new(sender);
        let notify = move |notice| {
            // After a failure nobody waits for notices.
            let _ = sender.lock().send(notice);
        };
        NewCluster { directory, group, notices, notify: Arc::new(notify) }
    }

    fn open_state(&self) -> Result<StateStore, Error> {
        let path = self.directory.state(self.group);
        Ok(StateStore::open(&path, self.group, StateOptions::default(), self.notify.clone())?)
    }

    /// Creates the state at `index` from the pairs that `read` passes to its callback, in key
    /// order.
    fn copy(
        &self,
        index: Index,
        read: impl FnOnce(&mut WritePairs<'_>) -> Result<(), Error>,
    ) -> Result<StateStore, Error> {
        let mut empty = self.open_state()?;
        let mut stage = empty.handle().stage(index)?;
        read(&mut |pairs| Ok(stage.push(pairs)?))?;
        Ok(empty.install(stage.finish()?)?)
    }

    /// Gives the state its new cluster identity and finalizes the directory.
    fn begin(
        self,
        mut machine: Machine<StateStore>,
        cluster: String,
        id: Option<ClusterId>,
        Current { slots, pins, rank: (generation, reached) }: Current,
        last_unix_ms: u64,
    ) -> Result<InitialMember, Error> {
        let rejoins = id.is_some() && slots.is_some();
        let slots = slots.unwrap_or(machine.members().slots);
        if !machine.members().can_keep(slots) {
            return Err(Error::OtherSlots { has: machine.members().slots, wanted: slots });
        }
        let has_missed_first_split = machine.members().slots == SlotRange::ALL && slots != SlotRange::ALL;
        let pins = match pins {
            _ if has_missed_first_split => pins.ok_or(Error::UnknownPins)?,
            Some(pins) if pins != machine.members().pins => return Err(Error::OtherPins),
            _ => machine.members().pins,
        };
        let keeps_id = id.is_some() && id == machine.members().cluster.id;
        let id = id.unwrap_or(ClusterId(u64::from_le_bytes(random()?)));
        let now_ms = UNIX_EPOCH.elapsed().unwrap_or_default().as_millis() as u64;
        if generation == Generation(0) && last_unix_ms > now_ms + SKEW_MS_MAX {
            return Err(Error::ClockBehind { behind_s: (last_unix_ms - now_ms) / 1000, now_ms });
        }
        let begin = if rejoins { Machine::rejoin_cluster } else { Machine::begin_cluster };
        let generation = generation_after(generation.max(machine.members().generation()), now_ms);
        let time = RecoveryTime { age_ms: now_ms.saturating_sub(last_unix_ms), generation, reached };
        let node = begin(&mut machine, id, slots, pins, time)?;
        let cluster_id = machine.members().cluster.id;
        let applied = machine.applied().clone();
        machine.store().handle().request_flush();
        loop {
            match self.notices.recv().expect("the store can send notices") {
                Notice::Durable(index) if index >= applied.index => break,
                Notice::Durable(_) => {}
                Notice::Failed(error) => return Err(error.into()),
            }
        }
        drop(machine);
        let owner = Owner { node, initial_members: [node].into(), cluster };
        self.directory.set_owner(&owner, DirectoryId(u128::from_le_bytes(random()?)))?;
        let log = Log::open(&self.directory.log(), LogOptions::for_trim_bytes(Some(0)))?;
        log.write(&[(self.group, Persist::continue_state(&applied, HardState::default()))])?;
        drop(log);
        self.directory.finish()?;
        Ok(InitialMember { owner, cluster_id, keeps_id, slots, applied, migration: Migration::default() })
    }
}
