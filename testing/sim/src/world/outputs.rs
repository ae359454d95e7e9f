//! Performs a replica's outputs, each after a random delay and in a random order. But writes to the
//! log keep their order, and so do state changes.

use pontoon_kv::{
    Change, Command, Entry, Index, MemStore, NodeId,
    mutants::{self, Mutant, planted},
};
use pontoon_replica::{Answer, Input, LogRead, Output, Persist, Read, SnapshotMeta, Ticket};
use pontoon_resp::cluster::ShardId;
use pontoon_swarm::Rng;

use super::{Event, ProcessEvent, World, corruption::Corrupt, disk_faults::DiskFault, label};
use crate::{
    check::{ProtectedKeys, Violation, check_feature_level, check_log_continues},
    cluster::Server,
    trace::trace,
};

#[derive(Debug)]
pub(crate) enum Job {
    Apply(Vec<Entry>),
    Install(SnapshotMeta),
}

/// A thread that performs its outputs in order.
#[derive(PartialEq)]
enum Thread {
    Log,
    Apply,
}

fn thread_of(output: &Output) -> Option<Thread> {
    match output {
        Output::Persist(_) => Some(Thread::Log),
        Output::Apply(_) | Output::InstallSnapshot(_) => Some(Thread::Apply),
        _ => None,
    }
}

/// Shuffles outputs, but keeps the order of each thread's outputs.
fn shuffled(outputs: Vec<Output>, rng: &mut Rng) -> Vec<Output> {
    let mut shuffled: Vec<Output> = Vec::with_capacity(outputs.len());
    for output in outputs {
        let is_before = |other: &Output| thread_of(other).is_some() && thread_of(other) == thread_of(&output);
        let first = shuffled.iter().rposition(is_before).map_or(0, |before| before + 1);
        shuffled.insert(rng.within((first as u64, shuffled.len() as u64)) as usize, output);
    }
    shuffled
}

impl World {
    /// Performs the outputs of one iteration. The process may crash between any two of them.
    pub(super) fn perform_all(&mut self, server: Server, outputs: Vec<Output>) {
        for output in shuffled(outputs, &mut self.nodes[server].rng) {
            match &mut self.nodes[server].crash_after {
                Some((0, down_us)) => {
                    let down_us = *down_us;
                    self.kill(server);
                    return self.schedule(down_us, Event::Start(server));
                }
                Some((outputs_left, _)) => *outputs_left -= 1,
                None => {}
            }
            self.perform(server, output);
            if !self.is_up(server) {
                return; // The disk failed.
            }
            let result = check_log_continues(&self.nodes[server].disk);
            self.record(result);
        }
    }

    /// Draws the time until a thread starts a new task.
    pub(super) fn scheduling_delay(&mut self, server: Server) -> u64 {
        let longest = self.setup.scheduling_us_max;
        let rng = &mut self.nodes[server].rng;
        if rng.chance(0.02) { rng.below(longest) } else { rng.below(100) }
    }

    fn perform(&mut self, server: Server, output: Output) {
        let output = self.alter_output(server, output);
        let delay = self.scheduling_delay(server);
        let event = match output {
            Output::Send(messages) => return messages.iter().for_each(|message| self.send(server, message)),
            Output::Persist(persist) => {
                let sync = persist.sync;
                self.nodes[server].process().persists.push_back(persist);
                if sync || self.setup.lazy_writes {
                    return self.write_log(server);
                }
                ProcessEvent::Write
            }
            Output::Apply(mut entries) => {
                if entries.iter().any(|entry| entry.is_cleanup() && !entry.data.is_empty()) {
                    self.counts.add("batches with a slice of expiry", 1);
                }
                self.misread(server, &mut entries);
                self.nodes[server].running().notifier.subscribers.on_committed(&entries);
                return self.add_job(server, Job::Apply(entries));
            }
            Output::InstallSnapshot(meta) => return self.add_job(server, Job::Install(meta)),
            Output::Read(reads) => return self.read(server, delay, reads),
            Output::Answer(answers) => return self.answer(server, answers),
            Output::ReadLog { low, high, bytes_max } => {
                self.counts.add("log reads", 1);
                ProcessEvent::ReadLog { low, high, bytes_max }
            }
            Output::BuildSnapshot { to } => ProcessEvent::PinView(to),
            Output::ReleaseSnapshot { to } => return drop(self.nodes[server].process().pinned.remove(&to)),
            Output::SendSnapshot(message) => return self.send_snapshot(server, message),
            Output::CancelSnapshot { to } => return self.cancel_snapshot(server, to),
            Output::Gossip { to, gossip } => return self.send_gossip(server, &to, &gossip),
            Output::FlushState => ProcessEvent::Flush { on_its_own: false },
        };
        self.schedule_in_process(server, delay, event);
    }

    /// Writes all pending persists as one batch, unless the log thread is busy. Writes that need no
    /// sync may wait for a write that needs one.
    pub(super) fn write_log(&mut self, server: Server) {
        let lazy = self.setup.lazy_writes;
        let node = &mut self.nodes[server];
        let disk_fault = node.disk_fault;
        let process = node.process();
        if process.is_writing || !process.persists.iter().any(|persist| persist.sync || !lazy) {
            return;
        }
        if disk_fault == Some(DiskFault::Full) {
            return self.fail_stop(server, "the disk is full");
        }
        process.is_writing = true;
        let batch: Vec<Persist> = process.persists.drain(..).collect();
        let sync = batch.iter().any(|persist| persist.sync);
        node.disk.written.push(batch);
        let delay = if sync {
            node.rng.within(node.sync_us) + self.gray_faults.log_delay_us(server)
        } else {
            node.rng.within((0, 100))
        };
        self.schedule_in_process(server, delay, ProcessEvent::Written { sync });
    }

    pub(super) fn on_log_written(&mut self, server: Server, sync: bool) {
        let node = &mut self.nodes[server];
        node.process().is_writing = false;
        let last =
            node.disk.written.last().and_then(|batch| batch.last()).expect("a batch was written").number;
        match node.disk_fault {
            _ if !sync => {}
            Some(DiskFault::Failing) if planted(Mutant::FailedSyncIgnored) => {}
            Some(DiskFault::Failing) => return self.fail_stop(server, "a sync of the log failed"),
            _ => {
                let durable = node.disk.sync();
                let result = self
                    .on_durable(server, &durable)
                    .and_then(|()| check_log_continues(&self.nodes[server].disk));
                self.record(result);
            }
        }
        trace!(self, "n{} has persisted {last}", label(server));
        self.input(server, Input::Persisted(last));
        self.write_log(server);
    }

    pub(super) fn read_log(&mut self, server: Server, low: Index, high: Index, bytes_max: u64) {
        let entries = match self.nodes[server].disk.read_log(low, high, bytes_max) {
            Ok(entries) => entries,
            Err(corruption) => return self.fail_stop(server, &corruption),
        };
        let delay = self.scheduling_delay(server);
        let input = Input::LogRead(LogRead { low, entries });
        self.schedule_in_process(server, delay, ProcessEvent::Input(Box::new(input)));
    }

    fn add_job(&mut self, server: Server, job: Job) {
        self.nodes[server].process().jobs.push_back(job);
        self.begin_job(server);
    }

    fn begin_job(&mut self, server: Server) {
        let process = self.nodes[server].process();
        if !process.is_applying && !process.jobs.is_empty() {
            process.is_applying = true;
            let delay = self.scheduling_delay(server) + self.gray_faults.state_delay_us(server);
            self.schedule_in_process(server, delay, ProcessEvent::Applied);
        }
    }

    pub(super) fn finish_job(&mut self, server: Server) {
        let entries = self.nodes[server].process().jobs.iter().flat_map(|job| match job {
            Job::Apply(entries) => &entries[..],
            Job::Install(_) => &[],
        });
        let entry_bytes = entries.map(|entry| entry.data.len()).max().unwrap_or(0);
        let slow_write_us = self.gray_faults.take_slow_write_us(server, entry_bytes);
        self.nodes[server].process().slow_write_since = slow_write_us.map(|_| self.now);
        if let Some(delay) = slow_write_us {
            return self.schedule_in_process(server, delay, ProcessEvent::Applied);
        }
        let process = self.nodes[server].process();
        process.is_applying = false;
        match process.jobs.pop_front().expect("a job was begun") {
            Job::Install(meta) => self.install(server, meta),
            Job::Apply(entries) => self.apply(server, entries),
        }
        if self.is_up(server) {
            self.begin_job(server);
        }
    }

    fn apply(&mut self, server: Server, mut entries: Vec<Entry>) {
        let node = &mut self.nodes[server];
        mutants::set_server(server as u64 * 3_600_000, node.limits.value_bytes_max);
        let process = node.process();
        // The thread takes all queued entries as one batch.
        while let Some(Job::Apply(more)) = process.jobs.front_mut() {
            entries.append(more);
            process.jobs.pop_front();
        }
        let protected = ProtectedKeys::of(&process.machine.store().pairs, &process.machine.limits().quotas);
        let fits_level = check_feature_level(process.machine.applied().level, &entries);
        let steps_before = process.machine.steps();
        if Rng::new(self.now ^ server as u64).one_in(50) {
            process.scripts = Default::default();
        }
        let session = process.replica.session();
        let outcomes = match process.scripts.enter(|| process.machine.apply_for(session, &entries)) {
            Ok(outcomes) => outcomes,
            Err(error) => return self.fail_stop(server, &error.to_string()),
        };
        let (index, clock) = (process.machine.applied().index, process.machine.applied().clock);
        let members = process.machine.members().clone();
        let kept =
            protected.check(&process.machine.store().pairs, &members.limits.quotas, members.slots, &entries);
        entries.retain(|entry| entry.index > index);
        if !entries.is_empty() {
            process.jobs.push_front(Job::Apply(entries));
        }
        let (next_work, slow_steps) = (process.machine.next_work(), process.machine.slow_steps());
        let has_overdue_keys = process.machine.has_overdue_keys();
        let took_us = (process.machine.steps() - steps_before) * self.setup.step_ns / 1_000;
        let failures = process.machine.costly_failures().to_vec();
        let deferred = process.machine.deferred_writes().map(Input::DeferredWrites);
        let shard = members.slots.shard();
        process.published.try_iter().for_each(|message| self.applications.on_executed(message, shard));
        if let Some(archive) = &mut self.archive
            && shard == ShardId::default()
        {
            archive.sample(&process.machine);
        }
        let limit = members.clock.cluster_time(self.clock_limit_ms());
        let result = self.checks_of(server).on_applied(index, clock, limit.0);
        self.record(result.and(kept).and(fits_level));
        trace!(self, "n{} has applied {index}, {} outcomes", label(server), outcomes.len());
        // A child continues its parent's time as it was at the split's `Commit`.
        self.set_members(server, members);
        self.history.on_clock(shard, clock.0);
        let applied = Input::Applied { index, outcomes, next_work, has_overdue_keys, slow_steps };
        let inputs =
            deferred.into_iter().chain([Input::CostlyFailures(failures), applied]).collect::<Vec<_>>();
        if took_us > 0
            && let Some(process) = &mut self.nodes[server].process
        {
            process.is_applying = true;
            process.slow_write_since = Some(self.now);
            self.schedule_in_process(server, took_us, ProcessEvent::Executed(inputs));
        } else {
            inputs.into_iter().for_each(|input| self.input(server, input));
        }
        self.check_consistency(server);
        self.upgrade_if_ready(server);
    }

    pub(super) fn on_executed(&mut self, server: Server, inputs: Vec<Input>) {
        let process = self.nodes[server].process();
        process.is_applying = false;
        process.slow_write_since = None;
        inputs.into_iter().for_each(|input| self.input(server, input));
        self.begin_job(server);
    }

    /// Hashes a key range if a round has begun. Unless a run has planted a difference, any
    /// mismatch is a bug or a false alarm.
    fn check_consistency(&mut self, server: Server) {
        if !self.is_up(server) {
            return;
        }
        let machine = &self.nodes[server].running().machine;
        if let Some(mismatch) = machine.members().mismatch()
            && self.faulty.is_empty()
        {
            return self.record(Err(Violation::new("replicas have equal digests", format!("{mismatch:?}"))));
        }
        let Some(range) = machine.range_to_hash() else { return };
        let report = match range.report(self.node_id(server)) {
            Ok(report) => Input::Propose(Change::Check(report)),
            Err(error) => return self.fail_stop(server, &error.to_string()),
        };
        self.counts.add("ranges hashed", 1);
        let delay = self.scheduling_delay(server) + self.gray_faults.state_delay_us(server);
        self.schedule_in_process(server, delay, ProcessEvent::Input(Box::new(report)));
    }

    /// Executes reads at once, as if their records were in memory, or leaves them to the reader
    /// thread. Reads without a key, such as the heartbeats of proxies, never wait for a degraded
    /// disk.
    fn read(&mut self, server: Server, delay: u64, reads: Vec<Read>) {
        let node = &mut self.nodes[server];
        let disk_us = self.gray_faults.state_delay_us(server);
        let is_degraded = node.reads_hang() || disk_us > 0;
        let waits = |command: &Command| {
            if is_degraded { command.keys().next().is_some() } else { delay.is_multiple_of(2) }
        };
        let deadlines = reads.iter().map(|read| (read.ticket, read.deadline)).collect();
        let reads = reads.into_iter().map(|read| (read.ticket, read.command));
        let (later, at_once): (Vec<_>, Vec<_>) = reads.partition(|(_, command)| waits(command));
        node.process().replica.step(Input::ReadsBegun(deadlines));
        if !later.is_empty() {
            self.schedule_in_process(server, delay + disk_us, ProcessEvent::Read(later));
        }
        if !at_once.is_empty() {
            self.execute(server, at_once);
        }
    }

    /// Executes reads. If a result depends on the exact time, the replica executes the read in the
    /// log.
    pub(super) fn execute(&mut self, server: Server, reads: Vec<(Ticket, Command)>) {
        let node = &self.nodes[server];
        let machine = &node.running().machine;
        let clock_ms = node.clock_ms(self.now, self.setup.config.tick_ms);
        let context = machine.read_context().at_us(machine.members().clock.cluster_time(clock_ms).0 * 1000);
        let (mut answers, mut undecided) = (Vec::new(), Vec::new());
        for (ticket, command) in reads {
            match node.running().scripts.enter(|| pontoon_kv::read(machine.store(), &command, &context)) {
                Ok(Ok(reply)) => answers.push((ticket, Answer::Reply(reply))),
                Ok(Err(pontoon_kv::Unanswered::Moved(slot))) => answers.push((ticket, Answer::moved(slot))),
                Ok(Err(pontoon_kv::Unanswered::Undecided)) => undecided.push((ticket, command)),
                Err(error) => return self.fail_stop(server, &error.to_string()),
            }
        }
        self.input(server, Input::ReadsDone(answers));
        self.input(server, Input::ReadsUndecided(undecided));
    }

    fn answer(&mut self, server: Server, answers: Vec<(Ticket, Answer)>) {
        for (ticket, answer) in self.alter_answers(server, answers) {
            match self.nodes[server].process().tickets.remove(&ticket) {
                Some(waiting) => self.reply(server, waiting, answer),
                None => {
                    let details = format!("n{} answers {ticket:?} twice: {answer:?}", label(server));
                    self.record(Err(Violation::new("a request has one answer", details)));
                }
            }
        }
    }

    pub(super) fn flush(&mut self, server: Server) {
        let node = &mut self.nodes[server];
        let state = node.running().machine.store().clone();
        let (low, high) = node.sync_us;
        let delay = node.rng.within((low, high * 4));
        self.schedule_in_process(server, delay, ProcessEvent::Flushed(state));
    }

    pub(super) fn on_flushed(&mut self, server: Server, state: Corrupt<MemStore>) {
        if self.nodes[server].disk_fault.is_some() {
            return self.fail_stop(server, "a flush of the state failed");
        }
        // A flush doesn't repair corruption that came after its start.
        let key = state.key.clone().or(self.nodes[server].running().machine.store().key.clone());
        let state = self.alter_flush(server, Corrupt { key, ..state });
        let index = state.pairs.index();
        let disk = &mut self.nodes[server].disk;
        // A snapshot may have been installed in the meantime.
        if index > disk.state.index() {
            disk.store(state);
            self.input(server, Input::StateDurable(index));
        }
    }

    /// Replaces the state with a snapshot, durably.
    fn install(&mut self, server: Server, meta: SnapshotMeta) {
        let node = &mut self.nodes[server];
        if node.disk_fault.is_some() {
            return self.fail_stop(server, "the installation of a snapshot failed");
        }
        let process = node.process();
        let pairs = process.take_staged(&meta).expect("a snapshot arrives before its installation");
        let (index, applied) = (meta.index, process.machine.applied().index);
        assert!(index > applied, "the snapshot at {index} is older than the state at {applied}");
        let state = Corrupt { pairs: pairs.with_random_waits(server as u64), key: None };
        process.machine.replace(state.clone()).expect("a snapshot was checked on arrival");
        assert_eq!(process.machine.applied().index, index, "a snapshot has the announced index");
        let members = process.machine.members().clone();
        if !planted(Mutant::InstallNotDurable) {
            node.disk.store(state);
        }
        self.counts.add("snapshots installed", 1);
        trace!(self, "n{} has installed the snapshot at {index}", label(server));
        self.set_members(server, members);
        self.input(server, Input::SnapshotInstalled(meta));
    }

    pub(super) fn pin_view(&mut self, server: Server, follower: NodeId) {
        let machine = &self.nodes[server].running().machine;
        let applied = machine.applied().clone();
        let meta = SnapshotMeta {
            index: applied.index,
            term: applied.term,
            clock: applied.clock,
            conf_state: applied.conf_state,
        };
        let view = machine.view();
        let view = self.alter_view(server, view);
        self.nodes[server].process().pinned.insert(follower, (meta.clone(), view));
        self.input(server, Input::SnapshotBuilt { to: follower, meta });
    }
}
