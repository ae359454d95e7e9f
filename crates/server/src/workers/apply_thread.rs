//! The apply thread: applies entries to the state machine, and does everything else that must
//! happen between two batches of entries.

use std::{
    sync::Arc,
    time::{Duration, Instant},
};

use crossbeam_channel::Sender;
use pontoon_kv::{
    Audit, BATCH_BYTES_MAX, Entry, FailureCause, GroupId, Limit, Limits, Machine, Members, NodeId, Outcome,
    SessionId, Store, StoreError, WaitKey,
    consistency::Range,
    snapshot::{Header, SnapshotWriter},
};
use pontoon_replica::{Input, SnapshotMeta};
use pontoon_storage::{
    StateStore,
    state::{StateHandle, View},
};

use super::{
    ApplyWatch, ComparedView, PinnedViews, QueuedBytes, QuotaWatch, StagedSnapshots, Worker,
    apply_watch::LONG_WRITE_MIN,
};
use crate::{
    core::{CoreHandle, Event, memory::Pacer},
    settings::MemoryCheck,
};

/// Maximum number of jobs in a batch.
const JOBS_PER_BATCH_MAX: usize = 256;
/// Maximum time spent on applying entries between two flushes of the state. After a restart, the
/// server must apply the entries since the last flush again. With half of this time, random changes
/// of a large collection would write almost twice as many bytes.
/// Tested by `cli/tests/crashes.rs: the_state_is_flushed_after_a_few_seconds_of_work`.
const REPLAY_TIME: Duration = Duration::from_secs(10);

pub(crate) enum ApplyJob {
    /// Apply these entries. `session` is the server's own session.
    Apply {
        entries: Vec<Entry>,
        session: Option<SessionId>,
    },
    /// Pin a view of the state for this follower.
    Pin(NodeId),
    Unpin(NodeId),
    Install(SnapshotMeta),
    Discard(SnapshotMeta),
    /// Start to make the state durable, in the background.
    Flush,
}

/// The apply thread's worker, which owns the state machine.
pub(crate) struct Applier {
    pub(crate) machine: Machine<StateStore>,
    pub(crate) group: GroupId,
    pub(crate) node: NodeId,
    /// The queue of the [`Checker`](super::Checker).
    pub(crate) ranges: Sender<Range<View>>,
    pub(crate) compared: Arc<ComparedView>,
    pub(crate) state: StateHandle,
    /// Counts the bytes of committed entries that aren't applied yet.
    pub(crate) queued_entries: Arc<QueuedBytes>,
    /// Counts the bytes of outcomes that the core hasn't taken yet.
    pub(crate) queued_outcomes: Arc<QueuedBytes>,
    pub(crate) pinned: Arc<PinnedViews>,
    pub(crate) staged: Arc<StagedSnapshots>,
    pub(crate) core: CoreHandle,
    pub(crate) pacer: Pacer,
    pub(crate) quota_watch: QuotaWatch,
    pub(crate) memory_check: MemoryCheck,
    pub(crate) work_since_flush: Duration,
    pub(crate) watch: Arc<ApplyWatch>,
    /// Whether the previous batch was a long write.
    pub(crate) follows_long_write: bool,
    /// The limit that the latest costly failure has exceeded.
    pub(crate) exceeded: Option<Limit>,
}

impl Worker for Applier {
    type Job = ApplyJob;
    type Error = StoreError;
    const JOBS_MAX: usize = JOBS_PER_BATCH_MAX;

    fn perform(&mut self, jobs: Vec<ApplyJob>) -> Result<(), StoreError> {
        let mut entries = Vec::new();
        let mut bytes = 0;
        let mut own_session = None;
        for job in jobs {
            match job {
                ApplyJob::Apply { entries: next, session } => {
                    bytes += entry_bytes(&next);
                    entries.extend(next);
                    own_session = session;
                    if bytes >= BATCH_BYTES_MAX as u64 {
                        self.apply(std::mem::take(&mut entries), own_session)?;
                        bytes = 0;
                    }
                }
                other => {
                    self.apply(std::mem::take(&mut entries), own_session)?;
                    bytes = 0;
                    self.perform_one(other)?;
                    // A snapshot may have replaced the state.
                    self.core.update_status(|status| status.reaped_until = Some(self.machine.reaped_until()));
                }
            }
        }
        self.apply(entries, own_session)
    }
}

impl Applier {
    /// Applies entries in batches, and reports the outcomes of each batch to the core.
    fn apply(&mut self, entries: Vec<Entry>, own_session: Option<SessionId>) -> Result<(), StoreError> {
        let mut left = &entries[..];
        while !left.is_empty() {
            self.queued_outcomes.wait();
            self.pacer.wait(self.core.memory(), self.machine.limits());
            let members = self.machine.members().clone();
            let (outcomes, step_ns) = self.apply_batch(left, own_session)?;
            self.machine.audits().iter().for_each(log_audit);
            for (name, database) in self.machine.cross_slot_writes() {
                self.core.metrics().cross_slot.add(name, *database);
            }
            for limit in self.machine.refusals() {
                self.core.metrics().limit_refusals.add(*limit);
            }
            self.report_costly_failures();
            if let Some(writes) = self.machine.deferred_writes() {
                self.core.blocking_submit(Input::DeferredWrites(writes));
            }
            *self.core.metrics().lookups.lock() += self.machine.take_lookups();
            self.core.corrupt_keys().add(self.machine.take_corruption());
            self.state.disk().run(|| self.core.corrupt_keys().refresh(self.machine.store()))?;
            self.core.publish_read_context(self.machine.read_context());
            self.core.publish_users(self.machine.users());
            self.report_members(&members);
            self.check_consistency(&members);
            self.check_memory(&members.limits);
            self.quota_watch.update(&self.machine, &self.core)?;
            let index = self.machine.applied().index;
            let (applied, later) = left.split_at(left.partition_point(|entry| entry.index <= index));
            left = later;
            self.queued_entries.remove(entry_bytes(applied));
            let sessions = self.machine.sessions() as u64;
            let state_bytes = self.state.disk_bytes();
            let expired_keys = self.machine.expired_keys();
            self.core.update_status(|status| {
                status.sessions = sessions;
                status.state_bytes = state_bytes;
                status.expired_keys = expired_keys;
                status.reaped_until = Some(self.machine.reaped_until());
                status.unrecorded_keys = self.machine.unrecorded_keys();
                status.evicted_keys = *self.machine.evicted_keys();
                status.write_steps = self.machine.steps();
                status.interpreter_bytes = pontoon_kv::interpreter_bytes();
            });
            let bytes = outcome_bytes(&outcomes);
            self.queued_outcomes.add(bytes);
            self.pacer.add(bytes as usize);
            let next_work = self.machine.next_work();
            let slow_steps = self.machine.slow_steps();
            let costs = self.machine.write_costs().into();
            self.core.blocking_submit(Event::Applied {
                index,
                outcomes,
                next_work,
                has_overdue_keys: self.machine.has_overdue_keys(),
                slow_steps,
                costs,
                step_ns,
                bytes,
            });
        }
        Ok(())
    }

    /// Reports the batch's costly failures to the core. A throttled write counts as a refusal by
    /// the limit that has led to the throttling, so that `doctor` keeps naming that limit.
    fn report_costly_failures(&mut self) {
        let failures = self.machine.costly_failures();
        for failure in failures {
            match (failure.cause, self.exceeded) {
                (FailureCause::Failed(limit), _) => self.exceeded = limit,
                (FailureCause::Throttled, Some(limit)) => self.core.metrics().limit_refusals.add(limit),
                (FailureCause::Throttled, None) => {}
            }
        }
        if !failures.is_empty() {
            self.core.blocking_submit(Input::CostlyFailures(failures.to_vec()));
        }
    }

    /// Applies as many of the entries as fit into one batch. Also returns the nanoseconds per step.
    fn apply_batch(
        &mut self,
        entries: &[Entry],
        own_session: Option<SessionId>,
    ) -> Result<(Vec<(WaitKey, Outcome)>, u64), StoreError> {
        let first = entries[0].index;
        let store = self.machine.store();
        // A write stall is the disk's fault, unless a long write has just filled the memtables.
        // Then the flush is part of that write, and the requests behind it keep waiting.
        match self.follows_long_write {
            true => self.watch.run(first, || store.wait_for_room())?,
            false => self.state.disk().run(|| store.wait_for_room())?,
        }
        let steps_before = self.machine.steps();
        let started = Instant::now();
        let outcomes = self.watch.run(first, || self.machine.apply_for(own_session, entries))?;
        let work = started.elapsed();
        self.follows_long_write = work >= LONG_WRITE_MIN;
        self.limit_replay(work);
        let steps = (self.machine.steps() - steps_before).max(1);
        Ok((outcomes, work.as_nanos() as u64 / steps))
    }

    /// Adds `work` to the time spent on applying entries. Requests a flush of the state when the
    /// sum exceeds [`REPLAY_TIME`].
    fn limit_replay(&mut self, work: Duration) {
        self.work_since_flush += work;
        if self.work_since_flush > REPLAY_TIME {
            self.work_since_flush = Duration::ZERO;
            self.state.request_flush();
        }
    }

    /// Takes this server's part in the consistency check. Call this after `report_members`, because
    /// the core drops a report if it doesn't know yet that the feature level was raised.
    fn check_consistency(&self, before: &Arc<Members>) {
        let members = self.machine.members();
        if Arc::ptr_eq(before, members) {
            return;
        }
        if let Some(range) = self.machine.range_to_hash() {
            // If the checker is still busy with earlier rounds, this server misses one.
            let _ = self.ranges.try_send(range);
        }
        let entry = self.machine.applied().index;
        if members.consistency.compared == entry {
            self.compared.pin(entry, self.machine.view());
        }
        let [known, suspects]: [Vec<u64>; 2] = [before, members].map(|members| {
            members.mismatch().unwrap_or_default().suspects.iter().map(|node| node.0).collect()
        });
        if known == suspects {
            return;
        }
        // A restarted suspect must know that before it has replayed its log.
        self.state.request_flush();
        if suspects.is_empty() {
            tracing::info!(entry = entry.0, "the mismatch has ended");
        } else {
            tracing::error!(?suspects, entry = entry.0, "the replicas have diverged: run `pontoon mismatch`");
        }
    }

    /// Sends the member records to the core if they have changed since `before`. Call this before
    /// sending [`Event::Applied`] for the entry that changed them.
    fn report_members(&self, before: &Arc<Members>) {
        let members = self.machine.members();
        if !Arc::ptr_eq(before, members) {
            self.core.blocking_submit(Input::Members(members.clone()));
        }
    }

    /// Checks the server's memory against the limits in force. `before` are the previous ones.
    fn check_memory(&mut self, before: &Limits) {
        // Until the cluster has an id, the state has the default limits, and not the cluster's.
        if self.machine.members().cluster.id.is_none() {
            return;
        }
        self.memory_check.run(self.machine.limits());
        if self.memory_check.differ(before, self.machine.limits()) {
            // The next start checks the limits of the flushed state.
            self.state.request_flush();
        }
    }

    fn perform_one(&mut self, job: ApplyJob) -> Result<(), StoreError> {
        match job {
            ApplyJob::Apply { .. } => unreachable!("the caller collects entries"),
            ApplyJob::Pin(to) => self.pin(to)?,
            ApplyJob::Unpin(to) => self.pinned.unpin(to),
            ApplyJob::Install(meta) => self.install(meta)?,
            ApplyJob::Discard(meta) => drop(self.staged.take(&meta)),
            ApplyJob::Flush => self.state.request_flush(),
        }
        Ok(())
    }

    fn pin(&mut self, to: NodeId) -> Result<(), StoreError> {
        let snapshot = self.state.disk().run(|| SnapshotWriter::new(self.machine.view(), self.group))?;
        let meta = meta_of(snapshot.header());
        if self.machine.members().is_suspect(self.node) {
            tracing::warn!(to = to.0, "sending a snapshot of suspect data, because only suspects can lead");
        }
        self.pinned.pin(to, snapshot);
        self.core.blocking_submit(Input::SnapshotBuilt { to, meta });
        Ok(())
    }

    fn install(&mut self, meta: SnapshotMeta) -> Result<(), StoreError> {
        let started = Instant::now();
        let staged = self.staged.take(&meta);
        let staged = staged.ok_or_else(|| {
            StoreError::Failed(format!("the received snapshot at entry {} is gone", meta.index))
        })?;
        let store = self.state.disk().run(|| self.machine.store_mut().install(staged))?;
        let members = self.machine.members().clone();
        self.machine.replace(store)?;
        self.core.publish_read_context(self.machine.read_context());
        self.core.publish_users(self.machine.users());
        self.report_members(&members);
        self.check_consistency(&members);
        self.check_memory(&members.limits);
        assert_eq!(
            self.machine.applied().index,
            meta.index,
            "a snapshot's state is at the index that its message announced"
        );
        tracing::info!(index = meta.index.0, ms = started.elapsed().as_millis() as u64, "snapshot installed");
        self.core.blocking_submit(Input::SnapshotInstalled(meta));
        Ok(())
    }
}

impl Drop for Applier {
    /// Releases the log thread, which may be waiting for entries to be applied.
    fn drop(&mut self) {
        self.queued_entries.close();
    }
}

/// Logs a command such as `FLUSHALL`. Each server does, so the line outlives the client's server.
fn log_audit(Audit { entry, unix_ms, user, command, databases }: &Audit) {
    let user = String::from_utf8_lossy(user);
    let databases: Vec<String> = databases.iter().map(ToString::to_string).collect();
    let databases = (!databases.is_empty()).then(|| databases.join(","));
    tracing::info!(target: "audit", ?user, command, databases, entry = entry.0, unix_ms, "destructive command");
}

/// Converts a snapshot's header to the replica's type.
pub(super) fn meta_of(Header { applied, .. }: &Header) -> SnapshotMeta {
    let conf_state = applied.conf_state.clone();
    SnapshotMeta { index: applied.index, term: applied.term, clock: applied.clock, conf_state }
}

pub(super) fn entry_bytes(entries: &[Entry]) -> u64 {
    entries.iter().map(|entry| entry.data.len() as u64).sum()
}

fn outcome_bytes(outcomes: &[(WaitKey, Outcome)]) -> u64 {
    let values = outcomes.iter().map(|(_, outcome)| match outcome {
        Outcome::Reply(reply) => reply.bytes(),
        _ => 0,
    });
    size_of_val(outcomes) as u64 + values.sum::<u64>()
}
