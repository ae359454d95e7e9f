//! State machine: applies the log's committed entries to a store.

mod admin_state;
pub(crate) mod applying;
pub(crate) mod archive;
pub mod consistency;
mod deferred_writes;
mod entry_applier;
pub(crate) mod evictor;
pub(crate) mod guard;
pub(crate) mod lineage;
pub(crate) mod members;
pub(crate) mod metadata;
pub(crate) mod migration;
mod new_cluster;
pub mod proposal;
mod reports;
pub mod session;
pub(crate) mod shards;
pub(crate) mod slow_steps;
mod space;
pub(crate) mod split;
pub(crate) mod step_limit;
pub(crate) mod system;
pub mod trace;
pub(crate) mod verify;
pub(crate) mod write_cost;

use std::{mem, sync::Arc};

use pontoon_resp::cluster::Moved;

pub(crate) use self::entry_applier::{EntryApplier, execute};
pub use self::{
    admin_state::AdminState,
    new_cluster::{RecoveryTime, members_after, shard_of},
};
use self::{
    entry_applier::Room,
    reports::{Reports, Totals},
    session::Sessions,
    slow_steps::SlowSteps,
};
use crate::{
    Applied, Audit, ClusterTime, Command, Corruption, CostlyFailure, Database, Entry, Levels, Limit, Limits,
    Lookups, Members, Observer, Outcome, ReadAhead, Reply, Seq, SessionId, SessionKind, Store, StoreError,
    WaitKey, WriteCost,
    codec::Encoding,
    data::{
        counts::Counts,
        databases::Databases,
        expiry::ExpiryIndex,
        import::{Import, Scope},
        index::Catalog,
        overlay::Overlay,
        read_ahead::QueueWindows,
        reaper::Reaper,
        tracer::Tracer,
        usage::Features,
    },
    exec::{
        acl::Users,
        read::{ReadContext, Unanswered, read},
    },
    mutants::{self, Mutant, planted},
    store::{arena::Arena, layout::APPLIED_KEY},
};

/// Payload size, in bytes, at which a batch of log entries is cut off. Outcomes and records can
/// take many times more memory, since a `DEL` of a short key is only a few bytes in the log.
pub const BATCH_BYTES_MAX: usize = 4 << 20;

/// A batch of log entries ends when it has changed this many records. An entry of a few bytes may
/// free thousands of chunks.
/// Tested by `kv/tests/reaper.rs: a_batch_ends_when_it_has_many_records`.
const BATCH_RECORDS_MAX: usize = 64 << 10;

/// A batch of log entries ends at this [weight](Room::weight): about 0.1 s, or 48 MiB.
/// Tested by `kv/tests/replies.rs: a_batch_ends_when_its_replies_exceed_their_bound`.
const BATCH_WEIGHT_MAX: u64 = 48 << 20;

/// State machine of a Raft group on one replica. Its state depends only on the log entries that it
/// has applied.
///
/// Invariants between calls:
/// - The store contains exactly the effects of the entries up to `applied.index`, including
///   sessions.
/// - The fields in memory (`applied`, `members`, `sessions`...) equal those that [`Machine::open`]
///   would load.
#[derive(Debug)]
pub struct Machine<S> {
    store: S,
    applied: Applied,
    members: Arc<Members>,
    users: Arc<Users>,
    sessions: Sessions,
    databases: Databases,
    indexes: Catalog,
    /// The scope of the open import.
    import: Option<Scope>,
    expiry: ExpiryIndex,
    reaper: Reaper,
    slow_steps: SlowSteps,
    arena: Arena,
    /// Spans batches, so that on cold data even the first request of a batch needn't wait alone.
    read_ahead: ReadAhead,
    queue_windows: QueueWindows,
    observer: Option<Box<dyn Observer>>,
    tracer: Tracer,
    /// The feature levels that this binary supports.
    known: Levels,
    totals: Totals,
    reports: Reports,
    /// Corrupt values that commands have found since the last call of `take_corruption`.
    corruption: Vec<Corruption>,
    audits: Vec<Audit>,
    /// The kinds of work in the latest batch.
    features: Features,
    /// The error from a failed `apply`, after which the in-memory fields are ahead of the store.
    failed: Option<StoreError>,
}

impl<S: Store> Machine<S> {
    /// Opens the machine on a store without writing to it. An empty store starts at `initial`.
    ///
    /// # Errors
    ///
    /// Returns an error if the store fails, its system records are corrupt, or its feature level is
    /// unknown.
    pub fn open(store: S, initial: Applied) -> Result<Machine<S>, StoreError> {
        Machine::open_with_levels(Levels::KNOWN, store, initial)
    }

    /// Like [`Machine::open`], but with an explicit range of supported feature levels.
    ///
    /// # Errors
    ///
    /// Like [`Machine::open`].
    pub fn open_with_levels(known: Levels, store: S, initial: Applied) -> Result<Machine<S>, StoreError> {
        let applied = Applied::load(&store)?.unwrap_or(initial);
        known.check(applied.level)?;
        let members = Arc::new(Members::load(&store, &applied)?);
        let users = Arc::new(Users::load(&store)?);
        let sessions = Sessions::load(&store)?;
        let databases = Databases::load(&store)?;
        let indexes = Catalog::load(&store)?;
        let import = Import::open_in(&store)?;
        let expiry = ExpiryIndex::load(&store, import)?;
        let reaper = Reaper::load(&store)?;
        let slow_steps = SlowSteps::load(&store)?;
        Ok(Machine {
            store,
            applied,
            members,
            users,
            sessions,
            databases,
            indexes,
            import,
            expiry,
            reaper,
            slow_steps,
            arena: Arena::default(),
            read_ahead: ReadAhead::default(),
            queue_windows: QueueWindows::default(),
            observer: None,
            tracer: Tracer::default(),
            known,
            totals: Totals::default(),
            reports: Reports::default(),
            corruption: Vec::new(),
            audits: Vec::new(),
            features: Features::default(),
            failed: None,
        })
    }

    /// Switches to `store`, which holds an installed snapshot, and returns the old store.
    ///
    /// # Errors
    ///
    /// Like [`Machine::open`]. The machine is unchanged.
    pub fn replace(&mut self, store: S) -> Result<S, StoreError> {
        let before = mem::replace(self, Machine::open_with_levels(self.known, store, Applied::default())?);
        self.observer = before.observer;
        self.totals = before.totals;
        if let Some(observer) = &self.observer {
            observer.on_snapshot();
        }
        Ok(before.store)
    }

    /// The last applied entry's log position, and the cluster clock and membership as of that
    /// entry.
    pub fn applied(&self) -> &Applied {
        &self.applied
    }

    /// Limits that apply to the next entry.
    pub fn limits(&self) -> &Limits {
        &self.members.limits
    }

    /// Lets a test change the limits in memory, even beyond the ranges of their settings.
    #[cfg(feature = "fuzz")]
    pub fn limits_mut(&mut self) -> &mut Limits {
        &mut Arc::make_mut(&mut self.members).limits
    }

    /// The members of the cluster. To notice a change, keep the `Arc` and compare pointers.
    pub fn members(&self) -> &Arc<Members> {
        &self.members
    }

    /// The users of the cluster. To notice a change, keep the `Arc` and compare pointers.
    pub fn users(&self) -> &Arc<Users> {
        &self.users
    }

    /// Whether the reaper or an index has background work, which runs only in log entries.
    /// So if there's nothing else to append, the leader should append an empty entry.
    pub fn has_work(&self) -> bool {
        self.reaper.has_work() || self.databases.has_work() || self.next_due_ms() <= self.applied.clock.0
    }

    /// Cluster time at which [`Machine::has_work`] becomes true. `None`: nothing is scheduled.
    pub fn next_work(&self) -> Option<ClusterTime> {
        if self.has_work() {
            return Some(self.applied.clock);
        }
        Some(ClusterTime(self.next_due_ms())).filter(|next| next.0 < u64::MAX)
    }

    /// The cluster time before which every expired key has been removed. It may be in the future.
    pub fn reaped_until(&self) -> ClusterTime {
        ClusterTime(self.expiry.reached_ms())
    }

    /// Whether the last entry may have left expired keys for [`Change::Expire`](crate::Change).
    pub fn has_overdue_keys(&self) -> bool {
        self.next_expiry_ms() <= self.applied.clock.0 && self.members.cut().is_none()
    }

    fn next_due_ms(&self) -> u64 {
        self.next_expiry_ms().min(self.indexes.next_work_ms())
    }

    fn next_expiry_ms(&self) -> u64 {
        if self.import == Some(Scope::Cluster) { u64::MAX } else { self.expiry.next_ms() }
    }

    /// The limits, position and clock with which [`read()`] executes a command on this state.
    pub fn read_context(&self) -> ReadContext {
        let context =
            ReadContext::new(self.limits(), self.applied.index, self.applied.clock, &self.databases);
        context.with_clock(self.members.clock)
    }

    /// Total steps that this machine has spent applying entries, for metrics.
    pub fn steps(&self) -> u64 {
        self.totals.steps
    }

    /// Total expired keys that this machine has removed, for metrics.
    pub fn expired_keys(&self) -> u64 {
        self.totals.expired_keys
    }

    /// Total expired keys that this machine couldn't add to their [stream](crate::EXPIRY_STREAM).
    pub fn unrecorded_keys(&self) -> u64 {
        self.totals.unrecorded_keys
    }

    /// Number of keys that this machine has evicted since it was opened, by database number.
    pub fn evicted_keys(&self) -> &[u64; Database::COUNT as usize] {
        &self.totals.evicted_keys
    }

    /// The size of a database in bytes, as it counts toward its [quota](crate::Quota).
    ///
    /// # Errors
    ///
    /// Returns an error if the store fails, or the record with the database's counts is corrupt.
    pub fn database_bytes(&self, database: Database) -> Result<u64, StoreError> {
        Ok(Counts::load(&self.store, database)?.bytes)
    }

    /// A lower bound on the part of [`Machine::database_bytes`] that has no time to live.
    ///
    /// # Errors
    ///
    /// Like [`Machine::database_bytes`].
    pub fn persistent_bytes(&self, database: Database) -> Result<u64, StoreError> {
        Ok(Counts::load(&self.store, database)?.unevictable_bytes())
    }

    /// Returns the keyspace hits and misses of this server's logged requests since the last call.
    pub fn take_lookups(&mut self) -> Lookups {
        mem::take(&mut self.reports.lookups)
    }

    /// Drains the corrupt values found while applying entries. The list can differ between
    /// replicas, because some read values that others skip.
    pub fn take_corruption(&mut self) -> Vec<Corruption> {
        mem::take(&mut self.corruption)
    }

    /// The audit records of the latest batch, for commands such as `FLUSHALL`.
    pub fn audits(&self) -> &[Audit] {
        &self.audits
    }

    /// Like [`Reader::on_cross_slot`](crate::Reader::on_cross_slot), for the requests of this
    /// server in the latest batch of entries.
    pub fn cross_slot_writes(&self) -> &[(&'static str, Database)] {
        &self.reports.cross_slot_writes
    }

    /// The limits that have refused this server's requests in the latest batch, one per request.
    pub fn refusals(&self) -> &[Limit] {
        &self.reports.refusals
    }

    /// The costly failures among this server's requests in the latest batch.
    pub fn costly_failures(&self) -> &[CostlyFailure] {
        &self.reports.costly_failures
    }

    /// The writes of all servers that were [deferred](crate::Refusal::Deferred) moments ago and haven't
    /// run since, or `None` if the latest batch hasn't changed that list.
    pub fn deferred_writes(&self) -> Option<Vec<Command>> {
        self.reports.deferred_writes.news()
    }

    /// The work of each of this server's requests in the latest batch.
    pub fn write_costs(&self) -> &[WriteCost] {
        &self.reports.write_costs
    }

    /// Total work of the slow writes in the applied entries, for [`Proposer`](crate::Proposer).
    pub fn slow_steps(&self) -> u64 {
        self.slow_steps.total
    }

    /// Number of open client and server sessions.
    pub fn sessions(&self) -> usize {
        self.sessions.len()
    }

    /// Id and kind of each open session, and the lowest [`Seq`] that it may still execute.
    pub fn open_sessions(&self) -> impl Iterator<Item = (SessionId, SessionKind, Seq)> {
        self.sessions.iter()
    }

    /// The underlying store.
    pub fn store(&self) -> &S {
        &self.store
    }

    /// The store, for operations that don't change its contents.
    pub fn store_mut(&mut self) -> &mut S {
        &mut self.store
    }

    /// A view of the current state, for [`read`](crate::read()) and snapshots.
    pub fn view(&self) -> S::View {
        self.store.view()
    }

    /// The key range to hash, if the last applied entry began a round of the [consistency] check.
    /// A batch always ends with such an entry, so call this after each batch.
    pub fn range_to_hash(&self) -> Option<consistency::Range<S::View>> {
        let round = &self.members.consistency.round;
        (round.is_open && round.index == self.applied.index).then(|| round.range(self.view()))
    }

    /// Executes a read on the current state. Panics if the command is a write.
    ///
    /// # Errors
    ///
    /// Returns an error if the store fails. A command that fails gives a [`Reply::Error`] instead.
    pub fn read(&self, command: &Command) -> Result<Reply, StoreError> {
        Ok(read(&self.store, command, &self.read_context())?.unwrap_or_else(|reason| match reason {
            Unanswered::Moved(slot) => {
                Reply::Error(Moved { slot, address: String::new() }.to_string().into())
            }
            Unanswered::Undecided => unreachable!("the clock of the last entry decides"),
        }))
    }

    /// Reports all entries that are applied from now on to this observer.
    pub fn set_observer(&mut self, observer: Box<dyn Observer>) {
        self.observer = Some(observer);
    }

    /// Applies entries in one atomic write. The first entry must be the one after
    /// [`Machine::applied`]. Returns the outcomes of all their proposals, in order.
    ///
    /// To limit memory, this function may apply only the first few entries. In that case, call it
    /// again with the entries after [`Machine::applied`].
    ///
    /// # Errors
    ///
    /// Returns an error if the store fails, an entry or a system record is unreadable, or the new
    /// feature level is unknown. The replica must stop. All further calls return the same error.
    pub fn apply(&mut self, entries: &[Entry]) -> Result<Vec<(WaitKey, Outcome)>, StoreError> {
        self.apply_or_fail(entries, &|_| true)
    }

    /// Like [`Machine::apply`], but skips replies that only other servers need. `own` is the
    /// session in which this server executes the writes of its clients. For requests in
    /// other servers' sessions, returns no outcomes, and reads large values only for writes.
    ///
    /// # Errors
    ///
    /// Like [`Machine::apply`].
    pub fn apply_for(
        &mut self,
        own: Option<SessionId>,
        entries: &[Entry],
    ) -> Result<Vec<(WaitKey, Outcome)>, StoreError> {
        self.apply_or_fail(entries, &|session| Some(session) == own)
    }

    /// Applies all of `entries`, in as many batches as they need, and discards the replies.
    ///
    /// # Errors
    ///
    /// Like [`Machine::apply`].
    pub fn apply_all(&mut self, mut entries: &[Entry]) -> Result<(), StoreError> {
        while !entries.is_empty() {
            self.apply_for(None, entries)?;
            entries = &entries[entries.partition_point(|entry| entry.index <= self.applied.index)..];
        }
        Ok(())
    }

    fn apply_or_fail(
        &mut self,
        entries: &[Entry],
        is_served: &dyn Fn(SessionId) -> bool,
    ) -> Result<Vec<(WaitKey, Outcome)>, StoreError> {
        if let Some(error) = &self.failed {
            return Err(error.clone());
        }
        let result = self.apply_batch(entries, is_served);
        self.failed = result.as_ref().err().cloned();
        result
    }

    fn apply_batch(
        &mut self,
        entries: &[Entry],
        is_served: &dyn Fn(SessionId) -> bool,
    ) -> Result<Vec<(WaitKey, Outcome)>, StoreError> {
        let mut outcomes = Vec::new();
        if entries.is_empty() {
            return Ok(outcomes);
        }
        self.store.wait_for_room()?;
        if planted(Mutant::OwnLimits)
            && let Some(bytes) = mutants::own_value_bytes_max()
        {
            Arc::make_mut(&mut self.members).limits.value_bytes_max = bytes;
        }
        let mut state = Overlay::new(&self.store, self.applied.index, self.databases, &mut self.arena);
        state.indexes = mem::take(&mut self.indexes);
        state.queue_windows = mem::take(&mut self.queue_windows);
        state.time_us = self.applied.time_us;
        state.clock = self.members.clock;
        state.level = self.applied.level;
        state.import = self.import;
        state.outbox.select_events(self.members.limits.event_flags());
        state.expired.databases = self.members.limits.recording_databases;
        state.touches.are_wanted = self.observer.as_ref().is_some_and(|observer| observer.wants_touches());
        state.tracer.is_on = self.tracer.is_on;
        self.reports.begin_batch();
        let mut applier = EntryApplier {
            applied: &mut self.applied,
            members: &mut self.members,
            users: &mut self.users,
            sessions: &mut self.sessions,
            expiry: &mut self.expiry,
            reaper: &mut self.reaper,
            slow_steps: &mut self.slow_steps,
            totals: &mut self.totals,
            reports: &mut self.reports,
            state: &mut state,
            read_ahead: &mut self.read_ahead,
            is_served,
            known: self.known,
            room: Room::default(),
            chain: None,
        };
        let mut entry_bytes = 0;
        let mut value_bytes = 0;
        for (at, entry) in entries.iter().enumerate() {
            let shard = applier.members.slots.shard();
            applier.entry(entry, &entries[at + 1..], &mut outcomes)?;
            if applier.members.slots.shard() != shard
                && let Some(observer) = &self.observer
            {
                observer.on_split_off(entry.index);
            }
            entry_bytes += entry.data.len();
            value_bytes += applier.room.value_bytes();
            if entry_bytes >= BATCH_BYTES_MAX
                || value_bytes > u64::from(applier.members.limits.reply_bytes_max)
                || applier.state.len() >= BATCH_RECORDS_MAX
                || applier.room.weight(applier.state) >= BATCH_WEIGHT_MAX
                || applier.state.outbox.is_full()
                || applier.members.consistency.needs_view_at(entry.index)
            {
                break;
            }
        }
        if state.tracer.is_on {
            state.tracer.end_step(None, false);
            self.tracer = mem::take(&mut state.tracer);
        }
        self.sessions.write_changed(&mut state);
        let slots_before = mem::replace(&mut self.databases, state.databases).own.slots;
        self.indexes = mem::take(&mut state.indexes).finish();
        self.queue_windows = mem::take(&mut state.queue_windows);
        self.import = state.import;
        self.applied.time_us = state.time_us;
        state.put(APPLIED_KEY.into(), Some(self.applied.encode()));
        self.totals.steps += state.usage.steps;
        self.features = state.usage.features;
        self.audits = mem::take(&mut state.audits.list);
        state.corruption.take().into_iter().for_each(|corruption| corruption.add_to(&mut self.corruption));
        if let Some(observer) = self.observer.as_ref().filter(|_| state.touches.are_wanted) {
            observer.on_touches(state.touches.take());
        }
        if let (Some(observer), Some((last, gaps))) = (&self.observer, state.outbox.gaps()) {
            observer.on_gaps(last, gaps);
        }
        let (batch, messages) = state.finish();
        if let Some(observer) = &self.observer {
            observer.on_entries(self.applied.index, &batch, messages);
            if self.databases.own.slots != slots_before {
                observer.on_slots_lost(self.databases.own.slots);
            }
        }
        self.store.write(self.applied.index, batch)?;
        Ok(outcomes)
    }
}

#[cfg(test)]
mod tests;
