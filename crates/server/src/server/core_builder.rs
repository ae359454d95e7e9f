//! Starts the core and the threads that do its disk work.

use std::{
    io,
    sync::Arc,
    time::{Duration, Instant},
};

use crossbeam_channel::{Receiver, Sender, bounded, unbounded};
use pontoon_kv::{Machine, consistency::Range};
use pontoon_replica::{Config, Input, Replica};
use pontoon_storage::{
    DirectoryWatch, Log, StateStore,
    state::{StateHandle, View},
};
use pontoon_wire::handshake::Place;
use tokio::sync::Notify;

use super::recovery::Recovered;
use crate::{
    Settings,
    core::{CoreHandle, Event, Inbox, memory::Pacer},
    peer::Peers,
    settings::{GROUP, LOG_BYTES_DEFAULT, MemoryCheck},
    workers::{
        Applier, ApplyWatch, Checker, ComparedView, Core, DiskDelay, DiskProbe, DiskThreads, DiskTimeout,
        Disks, Fatal, LogFaults, LogReader, LogWriter, LongReadWorker, PinnedViews, QueuedBytes, QuotaWatch,
        ReadScheduler, ReadWorker, SpaceWatch, StagedSnapshots,
        threads::{Spawner, Threads},
    },
};

/// A disk is nearly full when its free space is below this many times the log's size limit. The log
/// may grow to four times its limit, and the state store needs space to merge files, even to remove
/// deleted data. Below half of that space, the server stores nothing more, unless the cluster can't
/// commit without this server.
const LOW_PER_LOG: u64 = 8;

/// The parts of a server from which its core is built.
pub(super) struct CoreBuilder {
    pub(super) is_superseded: bool,
    pub(super) apply_watch: Arc<ApplyWatch>,
    pub(super) inbox: Inbox,
    pub(super) events: Receiver<Event>,
    pub(super) handle: CoreHandle,
    pub(super) staged: Arc<StagedSnapshots>,
    pub(super) compared: Arc<ComparedView>,
    pub(super) peers: Arc<Peers>,
    pub(super) fatal: Fatal,
    pub(super) data_directory: DirectoryWatch,
    /// Notified when a database exceeds its size limit.
    pub(super) overrun: Arc<Notify>,
}

impl CoreBuilder {
    /// Starts the core thread and all threads that do disk work for it. Each disk thread ends when
    /// its job queue has no senders left, so none ends before the core.
    pub(super) fn start_threads(
        self,
        settings: &Settings,
        config: Config,
        recovered: Recovered,
    ) -> io::Result<Threads> {
        let (threads, spawner) = Threads::new(self.fatal.clone());
        let Recovered { log, restored, machine, disks, .. } = recovered;
        let mut replica = Replica::new(config, restored);
        self.handle.publish_members(machine.members().clone());
        self.peers.set_members(machine.members());
        replica.step(Input::Members(machine.members().clone()));
        if self.is_superseded {
            replica.step(Input::Superseded);
        }
        let shard = Place::of(machine.members()).shard;
        let disk_threads = self.start_disk_threads(&spawner, settings, log, machine, &disks)?;
        let CoreBuilder { inbox, events, handle, peers, fatal, apply_watch, .. } = self;
        let next_tick = Instant::now() + settings.tick;
        let core = Core {
            group: GROUP,
            shard,
            replica,
            started: pontoon_os::uptime(),
            tick: settings.tick,
            next_tick,
            wake_at: next_tick,
            events,
            handle,
            disk_threads,
            read_scheduler: ReadScheduler::new(settings.request_timeout),
            outcome_bytes: 0,
            read_replies: Vec::new(),
            received: Vec::new(),
            outgoing: Vec::new(),
            outage: None,
            peers,
        };
        inbox.open(Box::new(core));
        let mut disk_timeout = DiskTimeout::new(disks, settings.disk_timeout, apply_watch, fatal);
        spawner.spawn("pontoon-core", move || inbox.run_core_thread(|| disk_timeout.check()))?;
        Ok(threads)
    }

    fn start_checker(
        &self,
        spawner: &Spawner,
        settings: &Settings,
        state: StateHandle,
    ) -> io::Result<Sender<Range<View>>> {
        let (sender, ranges) = bounded(1);
        let fatal = self.fatal.clone();
        let compared = self.compared.clone();
        let checker = Checker {
            node: settings.node,
            compared,
            ranges,
            state,
            checks_files: settings.checks_files,
            core: self.handle.clone(),
        };
        spawner.spawn("pontoon-check", move || checker.run().unwrap_or_else(|error| fatal.report(error)))?;
        Ok(sender)
    }

    fn start_disk_threads(
        &self,
        spawner: &Spawner,
        settings: &Settings,
        log: Log,
        mut machine: Machine<StateStore>,
        disks: &Disks,
    ) -> io::Result<DiskThreads> {
        let core = || self.handle.clone();
        self.handle.subscribers().on_applied(machine.applied().index);
        machine.set_observer(Box::new(self.handle.notifier()));
        self.handle.publish_read_context(machine.read_context());
        let state = machine.store().handle();
        self.staged.open(state.clone());
        let queued_entries = Arc::new(QueuedBytes::new(2 * settings.queue_bytes_max()));
        let queued_outcomes = Arc::new(QueuedBytes::new(settings.queue_bytes_max()));
        let pinned = Arc::new(PinnedViews::new(self.fatal.clone()));

        // The replay may get the server killed, so the warning must come first.
        let mut memory_check = MemoryCheck::new(settings);
        let is_new = machine.members().cluster.id.is_none();
        memory_check.run(if is_new { &settings.cluster.limits } else { machine.limits() });

        let applier = Applier {
            machine,
            group: GROUP,
            node: settings.node,
            ranges: self.start_checker(spawner, settings, state.clone())?,
            compared: self.compared.clone(),
            state: state.clone(),
            queued_entries: queued_entries.clone(),
            queued_outcomes: queued_outcomes.clone(),
            pinned: pinned.clone(),
            staged: self.staged.clone(),
            core: core(),
            pacer: Pacer::default(),
            quota_watch: QuotaWatch::new(self.overrun.clone()),
            memory_check,
            work_since_flush: Duration::ZERO,
            watch: self.apply_watch.clone(),
            follows_long_write: false,
            exceeded: None,
        };
        let apply = spawner.spawn_worker("pontoon-apply", applier)?;
        let reader = || ReadWorker::new(settings, state.clone(), core());
        let long_reads = [
            spawner.spawn_worker("pontoon-long", LongReadWorker(reader()))?,
            spawner.spawn_worker("pontoon-express", LongReadWorker(reader()))?,
        ];
        let reads = spawner.spawn_worker("pontoon-read", reader())?;

        let (log_reader, jobs) = unbounded();
        let reader =
            LogReader { group: GROUP, log: log.clone(), jobs, core: core(), fatal: self.fatal.clone() };
        spawner.spawn("pontoon-logread", move || reader.run())?;
        let writer = LogWriter {
            log,
            reader: log_reader.clone(),
            queued_entries: queued_entries.clone(),
            disk: disks.log.watch.clone(),
            probe: DiskProbe::new(disks.log.directory.clone()),
            faults: LogFaults {
                fsync_delay: settings.fault_fsync_delay,
                hang_file: settings.fault_hang_file.clone(),
            },
            core: core(),
        };
        let log = spawner.spawn_worker("pontoon-log", writer)?;

        let (runs, core_runs) = bounded(0);
        // A lower limit of the log doesn't count, because the state store needs the space.
        let log_bytes_max = settings.snapshot_log_bytes.unwrap_or_default().max(LOG_BYTES_DEFAULT);
        let low_bytes = settings.disk_reserve_bytes.unwrap_or(LOW_PER_LOG * log_bytes_max);
        let state_delay = Arc::new(DiskDelay::new(disks.state.watch.clone()));
        let space = SpaceWatch {
            directories: [disks.log.directory.clone(), disks.state.directory.clone()],
            data_directory: self.data_directory.clone(),
            fatal: self.fatal.clone(),
            low_bytes,
            exhausted_bytes: low_bytes / 2,
            state: state.clone(),
            state_probe: DiskProbe::new(disks.state.directory.clone()),
            state_delay: state_delay.clone(),
            staged: self.staged.clone(),
            core: core(),
            core_runs,
        };
        spawner.spawn("pontoon-space", move || space.run())?;
        Ok(DiskThreads {
            log,
            log_reader,
            apply,
            long_reads,
            reads,
            state,
            apply_watch: self.apply_watch.clone(),
            state_delay,
            queued_entries,
            queued_outcomes,
            pinned,
            _runs: runs,
        })
    }
}
