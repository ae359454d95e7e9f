//! A server's work, and its expected contents after a power cut.

use std::{collections::BTreeMap, ops::RangeInclusive, path::Path, sync::mpsc, thread, time::Duration};

use bytes::Bytes;
use pontoon_kv::{Entry, Index, Store};
use pontoon_replica::{HardState, Persist};
use pontoon_storage::{RestoredLog, state::Notice};

use crate::{
    common::{
        GROUP, Model, Rng,
        server::{
            LARGE_FROM, NODE, Server, advance, batch_of, continue_state, entry_at, install, junk_at, reset,
            term_at, trim,
        },
    },
    disk::Step,
    recorder::{during_purge, note},
};

/// Size of log files and memtables: small, so that files change often.
const FILE_BYTES: u64 = 8 << 10;
/// Size of log files and memtables for large entries. A file holds about eleven, which a purge
/// copies in four writes.
const LARGE_FILE_BYTES: u64 = 512 << 10;

/// Server events that are recorded between disk changes.
#[derive(Debug, Clone, Copy)]
pub enum Said {
    /// This log write has returned.
    Wrote(usize),
    /// The server is about to apply this batch, or to install this snapshot.
    Applying(Index),
    /// The state is durable up to this index.
    Durable(Index),
    /// A [`Moment`] starts or ends.
    Moment,
}

/// When to cut the power in a server with large entries. Each case spans several log writes.
#[derive(Debug, Clone, Copy)]
pub enum Moment {
    /// A purge copies entries.
    Purge,
    /// A purge copies entries, and the log is trimmed in the meantime.
    PurgeAndTrim,
    /// Entries are replaced during a purge, which interrupts it.
    PurgeAndReplace,
    /// The server closes, and its last write wasn't synced.
    Close,
    /// A split's new server replaces committed entries with the child's first entry.
    Found,
}

/// Everything that the server has written.
pub struct History {
    /// Size of log files and memtables.
    pub file_bytes: u64,
    /// The log after each write.
    logs: Vec<RestoredLog>,
    /// Whether each write was synced.
    synced: Vec<bool>,
    /// The state after each batch.
    states: BTreeMap<Index, Model>,
}

/// The possible contents after a power cut.
#[derive(Debug, Clone, PartialEq, Eq, Hash)]
pub struct Expected {
    /// The log must match the result of one of these writes.
    writes: RangeInclusive<usize>,
    /// The state must match the result of one of these batches.
    batches: RangeInclusive<u64>,
}

impl Expected {
    /// The contents of a new server.
    pub fn nothing() -> Expected {
        Expected { writes: 0..=1, batches: 0..=0 }
    }

    /// Updates the expected contents after a step.
    pub fn step(&mut self, step: &Step, history: &History) {
        let (first, last) = (*self.writes.start(), *self.batches.end());
        match step {
            Step::Say(Said::Wrote(writes)) => {
                let durable = if history.synced[*writes] { *writes } else { first };
                self.writes = durable..=(*writes + 1).min(history.logs.len() - 1);
            }
            Step::Say(Said::Applying(index)) => self.batches = *self.batches.start()..=index.0,
            Step::Say(Said::Durable(index)) => self.batches = index.0..=last,
            _ => {}
        }
    }
}

impl History {
    /// Adds a log write, and returns its number.
    fn add(&mut self, persist: &Persist) -> usize {
        self.logs.push(after(self.logs.last().expect("there is a first"), persist));
        self.synced.push(persist.sync);
        self.logs.len() - 1
    }

    /// Checks the contents after a recovery.
    pub fn check(
        &self,
        expected: &Expected,
        log: &RestoredLog,
        applied: Index,
        state: &Model,
    ) -> Result<(), String> {
        // An earlier recovery may have reset the log to the state's end.
        let recovered = |written: &RestoredLog| {
            continue_state(written, applied).is_some_and(|persist| *log == after(written, &persist))
        };
        if !self.logs[expected.writes.clone()].iter().any(|written| written == log || recovered(written)) {
            let (index, term) = log.last();
            return Err(format!(
                "the log is not that after {:?} writes: {:?}, trimmed {:?}, ends at {index} of term {term}",
                expected.writes, log.hard_state, log.trimmed
            ));
        }
        if !expected.batches.contains(&applied.0) {
            return Err(format!("the state is that of {applied}, not of {:?}", expected.batches));
        }
        match self.states.get(&applied) {
            Some(expected) if expected == state => Ok(()),
            Some(_) => Err(format!("the state of {applied} has other contents")),
            None => Err(format!("there was never a state of {applied}")),
        }
    }
}

/// A working server.
pub struct Work {
    server: Option<Server>,
    random: Rng,
    model: Model,
    /// The last applied entry.
    index: u64,
    history: History,
}

impl Work {
    /// Runs several rounds of work in a new data directory: appends, replaces, applies, flushes,
    /// trims, purges, installs snapshots, and sometimes closes the server and opens it again.
    pub fn run(data: &Path, seed: u64, turns: u64) -> History {
        let mut work = Work::start(data, seed, FILE_BYTES);
        for turn in 1..=turns {
            work.append();
            match turn % 16 {
                3 | 8 | 11 => {
                    let applied = work.flush();
                    let position = applied.0.saturating_sub(work.random.below(8));
                    work.write(trim(position));
                    work.server().log.purge().expect("the log purges");
                }
                6 => work.jump(),
                14 => work.restart(data),
                _ => {}
            }
        }
        work.history
    }

    /// Runs a workload of large entries until the given event has happened.
    pub fn run_until(moment: Moment, data: &Path) -> History {
        let mut work = Work::start(data, 1, LARGE_FILE_BYTES);
        work.install(Index(LARGE_FROM), Model::from([(Bytes::from_static(b"\x01key"), Bytes::new())]));
        while work.index < LARGE_FROM + 13 {
            work.append();
        }
        let applied = work.flush().0;
        work.write(trim(applied - 12));
        let mut replacing = None;
        match moment {
            Moment::Purge => {}
            Moment::PurgeAndTrim => {
                let (log, last) = (work.server().log.clone(), trim(applied - 1));
                let number = work.history.add(&last);
                during_purge(move || {
                    log.write(&[(GROUP, last)]).expect("the log accepts it");
                    note(Step::Say(Said::Wrote(number)));
                });
            }
            Moment::PurgeAndReplace => {
                let (log, replacement) = (work.server().log.clone(), replace(applied - 5));
                let number = work.history.add(&replacement);
                let (sender, receiver) = mpsc::channel();
                replacing = Some(receiver);
                during_purge(move || {
                    let write = move || {
                        log.write(&[(GROUP, replacement)]).expect("the log accepts it");
                        note(Step::Say(Said::Wrote(number)));
                    };
                    // The purge doesn't wait for this thread, because the write waits for the
                    // purge.
                    sender.send(thread::spawn(write)).expect("the test waits for the thread");
                });
            }
            Moment::Found => work.write(committed((applied + 1..=applied + 4).map(junk_at).collect())),
            Moment::Close => {
                work.write(Persist { entries: vec![entry_at(applied + 1)], ..Persist::default() })
            }
        }
        note(Step::Say(Said::Moment));
        match moment {
            Moment::Close => work.server = None,
            Moment::Found => work.write(committed(vec![entry_at(applied + 1)])),
            _ => work.server().log.purge().expect("the log purges"),
        }
        if let Some(thread) = replacing {
            thread.recv().expect("the purge copied entries").join().expect("the write returns");
        }
        note(Step::Say(Said::Moment));
        work.history
    }

    fn start(data: &Path, seed: u64, file_bytes: u64) -> Work {
        let history = History {
            file_bytes,
            logs: vec![RestoredLog::default()],
            synced: vec![true],
            states: BTreeMap::from([(Index(0), Model::new())]),
        };
        let server = Server::open(data, file_bytes).expect("a new server starts");
        let mut work =
            Work { server: Some(server), random: Rng::new(seed), model: Model::new(), index: 0, history };
        let hard_state = Some(HardState { term: term_at(1), vote: NODE, commit: Index(0) });
        work.write(Persist { sync: true, hard_state, ..Persist::default() });
        work
    }

    fn server(&mut self) -> &mut Server {
        self.server.as_mut().expect("it runs")
    }

    fn append(&mut self) {
        if self.random.below(3) == 0 {
            let junk = (self.index + 1..=self.index + 1 + self.random.below(3)).map(junk_at).collect();
            self.write(Persist { entries: junk, ..Persist::default() });
        }
        let (applied, last) = (self.index, self.index + 1 + self.random.below(4));
        let hard_state = Some(HardState { term: term_at(last), vote: NODE, commit: Index(applied) });
        let entries = (applied + 1..=last).map(entry_at).collect();
        let append = Persist { sync: true, hard_state, entries, ..Persist::default() };
        self.index = last;
        if self.random.below(8) == 0 {
            // The entries were committed before they were durable on this disk.
            self.apply_from(Index(applied));
            self.flush();
            self.write(append);
        } else {
            self.write(append);
            self.apply_from(Index(applied));
        }
    }

    fn apply_from(&mut self, from: Index) {
        for index in from.0 + 1..=self.index {
            self.applying(index);
            self.server()
                .store
                .write(Index(index), batch_of(&entry_at(index)))
                .expect("the state accepts it");
        }
    }

    /// Records that a batch is applied, and applies it to the model.
    fn applying(&mut self, index: u64) {
        note(Step::Say(Said::Applying(Index(index))));
        let (&before, model) =
            self.history.states.range(..=Index(index)).next_back().expect("there is a first");
        let mut model = model.clone();
        advance(&mut model, before, Index(index));
        self.history.states.insert(Index(index), model.clone());
        self.model = model;
    }

    /// Makes all applied batches durable.
    fn flush(&mut self) -> Index {
        let server = self.server();
        let target = server.store.applied();
        server.store.handle().request_flush();
        loop {
            match server.notices.recv_timeout(Duration::from_secs(60)).expect("a notice arrives") {
                Notice::Durable(durable) => {
                    note(Step::Say(Said::Durable(durable)));
                    if durable >= target {
                        return target;
                    }
                }
                Notice::Failed(error) => panic!("{error}"),
            }
        }
    }

    /// Skips entries, like a follower that gets a snapshot.
    fn jump(&mut self) {
        let target = Index(self.index + 10);
        let mut model = self.model.clone();
        advance(&mut model, Index(self.index), target);
        self.install(target, model);
    }

    /// Installs a snapshot, and resets the log to its position.
    fn install(&mut self, target: Index, model: Model) {
        note(Step::Say(Said::Applying(target)));
        install(self.server(), &model, target);
        note(Step::Say(Said::Durable(target)));
        self.history.states.insert(target, model.clone());
        self.model = model;
        self.index = target.0;
        self.write(reset(target.0));
    }

    /// Closes the server and opens it again. Its last entries weren't synced.
    fn restart(&mut self, data: &Path) {
        let entries = (self.index + 1..=self.index + 3).map(entry_at).collect();
        self.write(Persist { entries, ..Persist::default() });
        self.server = None;
        self.server = Some(Server::open(data, self.history.file_bytes).expect("the server starts again"));
        let applied = self.server().store.applied();
        self.apply_from(applied);
    }

    fn write(&mut self, persist: Persist) {
        let number = self.history.add(&persist);
        self.server().write(persist);
        note(Step::Say(Said::Wrote(number)));
    }
}

/// Replaces all entries from `index` onward with an uncommitted one.
fn replace(index: u64) -> Persist {
    let hard_state = Some(HardState { term: term_at(index), vote: NODE, commit: Index(index - 1) });
    Persist { sync: true, hard_state, entries: vec![junk_at(index)], ..Persist::default() }
}

/// Writes entries and marks them committed in the same write.
fn committed(entries: Vec<Entry>) -> Persist {
    let last = entries.last().expect("there are entries");
    let hard_state = Some(HardState { term: last.term, vote: NODE, commit: last.index });
    Persist { sync: true, hard_state, entries, ..Persist::default() }
}

/// The log after a write.
fn after(log: &RestoredLog, persist: &Persist) -> RestoredLog {
    let mut log = log.clone();
    if let Some(position) = persist.reset_to {
        log.trimmed = position;
        log.entries.clear();
    }
    log.hard_state = persist.hard_state.unwrap_or(log.hard_state);
    if let Some(first) = persist.entries.first() {
        log.entries.retain(|entry| entry.index < first.index);
        log.entries.extend_from_slice(&persist.entries);
    }
    if let Some(position) = persist.trim_to.filter(|position| position.0 > log.trimmed.0) {
        log.trimmed = position;
        log.entries.retain(|entry| entry.index > position.0);
    }
    log.bytes = log.entries.iter().map(|entry| entry.data.len() as u64).sum();
    log
}
