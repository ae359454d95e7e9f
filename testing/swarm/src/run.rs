//! A run of the state machine: executes requests, and checks each reply and each state.

#[cfg(feature = "fuzz")]
pub mod budgets;
#[cfg(feature = "fuzz")]
pub mod fuzz;

use std::{collections::VecDeque, env, iter, ops::Range, slice, sync::Mutex, thread};

use bytes::Bytes;
use pontoon_kv::{
    Addresses, Applied, CallId, Change, ClusterTime, Command, CommandError, Database, DirectoryId,
    EXPIRY_STREAM, Entry, ExpiryStream, FeatureLevel, Guard, Index, Levels, Limits, Machine, MemStore,
    MemberPurpose, NodeId, Outcome, Proposal, Proposals, Reader, Refusal, Reply, Seq, SessionId, SessionKind,
    Slot, SplitStep, Store, Term, Unanswered, expiry_streams, indexes, read, read_record, sole_key,
    state_hash, verify,
};
use pontoon_resp::cluster::Moved;

use crate::{
    Generator, Shape, Target,
    model::Model,
    sizes::{self, FullDatabases},
    waste,
};

const CALL: CallId = CallId { node: NodeId(1), nonce: 1 };
/// Cluster time of the first entry: September 2001.
pub(crate) const START_MS: u64 = 1_000_000_000_000;

/// A run ends early after this much work, so that a large state doesn't take the time of a thousand
/// small ones. Checking a record counts 1, and so does each 100 bytes of a request or a reply.
const WORK_MAX: u64 = 100_000;
/// With more splits, hardly any keys would be left.
const SPLITS_MAX: u64 = 3;
/// Number of requests that a failed run prints.
const SHOWN_REQUESTS: usize = 12;

/// Seeds for a test: [`scaled(count)`](crate::scaled) seeds from 0 on, or only the seed in the
/// variable `PONTOON_SEED`. The variable `PONTOON_SEEDS` sets their number. With both variables,
/// the seeds begin at `PONTOON_SEED`.
///
/// # Panics
///
/// If a variable isn't a number.
pub fn seeds(count: u64) -> Range<u64> {
    let number = |name| env::var(name).ok().map(|text| text.parse::<u64>().expect("a number"));
    let first = number("PONTOON_SEED");
    let count = number("PONTOON_SEEDS").unwrap_or(if first.is_some() { 1 } else { crate::scaled(count) });
    first.unwrap_or(0)..first.unwrap_or(0) + count
}

/// Runs a test for each case, in as many threads as there are CPUs.
pub fn in_parallel<T>(cases: impl Iterator<Item = T> + Send, test: impl Fn(T) + Sync) {
    let cases = Mutex::new(cases);
    let next = || cases.lock().expect("no panic holds this lock").next();
    thread::scope(|scope| {
        for _ in 0..thread::available_parallelism().map_or(1, usize::from) {
            scope.spawn(|| iter::from_fn(&next).for_each(&test));
        }
    });
}

/// Whether the reply, or a part of it, is a limit error.
pub fn exceeds_limit(reply: &Reply) -> bool {
    match reply {
        Reply::Error(error) => {
            error.contains("exceeds maximum allowed size") || error == CommandError::THROTTLED.text()
        }
        Reply::Array(replies) => replies.iter().any(exceeds_limit),
        _ => false,
    }
}

/// A state machine in memory with its log, and the model that checks it. All checks panic, and
/// print the seed, the shape and the last requests.
#[derive(Debug)]
pub struct Run {
    pub generator: Generator,
    /// Number of commands so far. Each command of a transaction counts.
    pub commands: u64,
    /// Number of requests that a full database has refused.
    pub refusals: u64,
    /// Number of expired keys that were recorded in a stream.
    pub recorded_keys: u64,
    machine: Machine<MemStore>,
    model: Model,
    log: Vec<Entry>,
    /// Length of the log before the last request.
    earlier_entries: usize,
    clock: u64,
    session: SessionId,
    requests: u64,
    writes: u64,
    splits: u64,
    work: u64,
    recent: VecDeque<Command>,
}

impl Run {
    pub fn new(shape: Shape) -> Run {
        let limits = shape.limits;
        let mut run = Run {
            model: Model::new(&shape),
            generator: Generator::new(shape),
            commands: 0,
            refusals: 0,
            recorded_keys: 0,
            machine: Machine::open(MemStore::new(), Applied::default()).expect("an empty store opens"),
            log: Vec::new(),
            earlier_entries: 0,
            clock: START_MS,
            session: SessionId(0),
            requests: 0,
            writes: 0,
            splits: 0,
            work: 0,
            recent: VecDeque::new(),
        };
        for database in Database::all() {
            if let slot @ Some(_) = run.model.pins.get(database.number()) {
                run.apply(&[Proposal::Admin { call: CALL, change: Change::Pin { database, slot } }]);
            }
        }
        for level in (2..=run.generator.shape.level().0).map(FeatureLevel) {
            // A cluster without members can't raise its level.
            run.apply(&[Proposal::Admin { call: CALL, change: join(1, MemberPurpose::Voter) }]);
            let change = Change::RaiseLevel { level };
            assert_eq!(run.apply(&[Proposal::Admin { call: CALL, change }]), Some(Outcome::Done));
        }
        run.begin(limits);
        run
    }

    /// Sets the limits, and opens the session for the writes.
    fn begin(&mut self, limits: Limits) {
        let settings = Limits { level: self.machine.limits().level, ..limits }.settings();
        let outcome = self.apply(&[Proposal::Admin { call: CALL, change: Change::Set { settings } }]);
        assert_eq!(outcome, Some(Outcome::Done));
        self.open_session();
    }

    fn open_session(&mut self) {
        let open = Proposal::Open { call: CALL, kind: SessionKind::Server, random: 0 };
        let Some(Outcome::Opened(session)) = self.apply(&[open]) else { panic!("no session") };
        (self.session, self.writes) = (session, 0);
    }

    pub fn is_over(&self) -> bool {
        self.requests >= self.generator.shape.requests_max || self.work >= WORK_MAX
    }

    /// Executes as many random requests as a second replica applies at once.
    pub fn advance(&mut self) {
        for _ in 0..self.generator.rng.within((1, self.generator.shape.batch_entries_max)) {
            if self.is_over() {
                break;
            }
            let (command, is_well_formed) = self.draw();
            self.execute(&command, is_well_formed);
            if self.generator.shape.has_indexes() && self.generator.rng.chance(0.03) {
                let change = Command::parse(command.database(), &self.generator.index_command()).unwrap();
                assert!(!reports_bug(&self.write(&change)), "{change:?}");
            }
            if self.machine.has_overdue_keys() && self.generator.rng.chance(0.3) {
                self.expire();
            }
            let splits = self.generator.shape.splits;
            if splits > 0.0 && self.splits < SPLITS_MAX && self.generator.rng.chance(splits) {
                self.split(command.slot_with(&self.model.pins));
            }
        }
    }

    /// Removes overdue keys at a random pace, as a leader may.
    fn expire(&mut self) {
        let keys = *self.generator.rng.pick(&[0, 1, 2, 10, u32::MAX]);
        if self.machine.limits().level.rules().paced_expiry {
            let outcome = self.apply(&[Proposal::Admin { call: CALL, change: Change::Expire { keys } }]);
            assert_eq!(outcome, Some(Outcome::Done));
        }
    }

    /// Splits the shard at a random slot. Continues as the part with the slot `kept`, if any.
    fn split(&mut self, kept: Option<Slot>) {
        let (slots, rng) = (self.model.slots, &mut self.generator.rng);
        let at = match kept {
            Some(slot) if rng.chance(0.3) => Slot::new(u64::from(slot.number()) + rng.below(2)),
            _ => Slot::new(rng.within((slots.first.number().into(), slots.last.number().into()))),
        };
        let Some((lower, upper)) = at.and_then(|at| slots.split(at)) else { return };
        let is_child =
            kept.filter(|slot| slots.contains(*slot)).map_or(rng.chance(0.5), |slot| upper.contains(slot));
        self.splits += 1;
        let number = Index(self.log.len() as u64 + 1);
        let join = join(number.0, MemberPurpose::Split { at: None });
        let end = if is_child { SplitStep::Bootstrap(number) } else { SplitStep::Commit(number) };
        let steps = [SplitStep::Begin { at: upper.first, servers: 1 }, SplitStep::Cut(number), end];
        let changes = iter::once(join).chain(steps.map(Change::Split));
        self.apply(&changes.map(|change| Proposal::Admin { call: CALL, change }).collect::<Vec<_>>());
        if is_child && self.machine.limits().level.rules().prunes_inherited_sessions {
            self.open_session();
        }
        self.model.keep_slots(if is_child { upper } else { lower });
        assert_eq!(self.machine.members().slots, self.model.slots);
    }

    /// Lets some time pass, and draws a request. Also returns whether it's well-formed.
    fn draw(&mut self) -> (Command, bool) {
        let Generator { shape, rng, .. } = &mut self.generator;
        self.clock += rng.below(shape.pause_ms_max + 1);
        let database = Database::new(rng.below(shape.databases) as u8).expect("there are 16");
        let (words, is_well_formed) = self.generator.request();
        let command = Command::parse(database, &words).unwrap_or_else(|error| panic!("{words:?}: {error}"));
        (command, is_well_formed)
    }

    /// Executes a request. Checks the reply against the model, and the state with [`verify`].
    pub fn execute(&mut self, command: &Command, is_well_formed: bool) -> Reply {
        if self.recent.len() == SHOWN_REQUESTS {
            self.recent.pop_front();
        }
        self.recent.push_back(command.clone());
        self.earlier_entries = self.log.len();
        let is_logged = !command.is_read()
            || self.generator.shape.target == Target::Fuzzer
            || self.generator.rng.chance(0.1)
            || self.is_undecided(command);
        let (full, long_keys) = (FullDatabases::of(&self.machine), self.long_keys(command));
        let reply = if is_logged { self.write(command) } else { self.read(command) };
        full.check(&self.machine, command, &reply);
        assert!(self.long_keys(command) <= long_keys, "{command:?} has stored a key that is too long");
        self.refusals += u64::from(sizes::is_oom(&reply));
        (self.requests, self.commands) = (self.requests + 1, self.commands + command.parts().len() as u64);
        self.work += (command.bytes() + reply.bytes()) / 100;
        assert!(!reports_bug(&reply), "{reply:?}");
        if let ("dump" | "function", Reply::Bytes(dump)) = (command.name(), &reply) {
            self.generator.on_dump(dump);
        }
        let (store, context) = (self.machine.store(), self.machine.read_context());
        let context = context.with_limits(Limits::default());
        let state = |command: &Command| read(store, command, &context).unwrap().expect("the log decides");
        self.model.check(command, is_well_formed, &reply, context.now.0, &state);
        if !self.machine.has_work() {
            self.model.unreaped = 0;
            self.model.check_all_recorded();
            if is_logged && self.requests.is_multiple_of(8) {
                waste::check_free_pages(store);
                sizes::check_sums(&self.machine, &state);
            }
        }
        // Comparing whole values after each write would take most of the time.
        if !command.is_read() && (self.generator.rng.chance(0.05) || has_error(&reply)) {
            self.model.compare_keys_of(command, &state);
        }
        if self.requests.is_multiple_of(500) || self.is_over() {
            self.model.compare_all(&state);
        }
        reply
    }

    /// Counts the command's keys that exist in any database although they exceed the limit. Level 1
    /// doesn't enforce that for all commands.
    fn long_keys(&self, command: &Command) -> usize {
        let limits = self.machine.limits();
        let keys = command.parts().iter().flat_map(|part| part.spec().named_keys(part.args()));
        let exists = |database, key: &Bytes| {
            let exists =
                Command::parse(database, &["EXISTS".into(), key.clone()]).expect("the command exists");
            self.machine.read(&exists) == Ok(Reply::Integer(1))
        };
        keys.filter(|key| limits.level > FeatureLevel::FIRST && key.len() > limits.key_bytes_max as usize)
            .map(|key| Database::all().filter(|database| exists(*database, key)).count())
            .sum()
    }

    /// Returns the reply that the last request would have received if the limits had changed just
    /// before it.
    pub fn last_reply_with(&self, limits: Limits) -> Reply {
        let mut other = Run::new(self.generator.shape.clone());
        for entry in &self.log[other.log.len()..self.earlier_entries] {
            other.machine.apply(slice::from_ref(entry)).unwrap();
            other.log.push(entry.clone());
        }
        other.clock = self.clock;
        other.begin(limits);
        other.write(self.recent.back().expect("there was a request"))
    }

    /// Whether a server would execute a read in the log, because a key may have just expired.
    fn is_undecided(&self, command: &Command) -> bool {
        let context = self.machine.read_context().at_us(self.clock * 1000);
        let may_expire = self.machine.next_work().is_some();
        may_expire && read(self.machine.store(), command, &context).unwrap() == Err(Unanswered::Undecided)
    }

    /// Wraps a command as the session's next request.
    fn proposal(&mut self, command: &Command) -> Proposal {
        let proposal = self.next_write(command, None);
        self.writes += 1;
        proposal
    }

    /// Executes a write on a copy of the state. Returns its outcome, its steps and the new state's
    /// hash.
    pub fn try_write(&self, command: &Command, step_limit: Option<u32>) -> (Outcome, u64, u128) {
        let mut copy = Machine::open(self.store().clone(), Applied::default()).unwrap();
        let entry = self.next_entry(&[self.next_write(command, step_limit)]);
        let (_, outcome) = copy.apply(&[entry]).unwrap().remove(0);
        verify(copy.store()).unwrap();
        (outcome, copy.steps(), state_hash(copy.store()).unwrap())
    }

    fn next_write(&self, command: &Command, step_limit: Option<u32>) -> Proposal {
        let (session, seq) = (self.session, Seq(self.writes + 1));
        Proposal::Server {
            session,
            seq,
            ack: seq,
            attempt: 1,
            guard: Guard::None,
            step_limit,
            write_id: None,
            command: command.clone(),
        }
    }

    fn write(&mut self, command: &Command) -> Reply {
        let proposal = self.proposal(command);
        match self.apply(&[proposal]) {
            Some(Outcome::Reply(reply)) => reply,
            // `Machine::read` has the same reply.
            Some(Outcome::IdRefused(Refusal::Moved(slot))) => {
                Reply::Error(Moved { slot, address: String::new() }.to_string().into())
            }
            outcome => panic!("the outcome is {outcome:?}"),
        }
    }

    fn read(&mut self, command: &Command) -> Reply {
        // Keeps the session alive, and lets the reaper run without a command.
        if self.clock > self.machine.applied().clock.0 + 10_000 {
            self.apply(&[Proposal::KeepAlive {
                call: CALL,
                kind: SessionKind::Server,
                session: self.session,
            }]);
        }
        let reply = self.machine.read(command).unwrap();
        if command.name().starts_with(['h', 'x'])
            && self.generator.shape.needs_only_returned_values()
            && !has_error(&reply)
        {
            waste::check_read_pages(&self.machine, command);
        }
        if let Some(key) = sole_key(command) {
            let record = self.machine.store().get(&key).unwrap();
            let quick = read_record(command, record, &self.machine.read_context());
            assert!(quick.as_ref().is_none_or(|quick| *quick == reply), "on its head record: {quick:?}");
        }
        reply
    }

    fn next_entry(&self, proposals: &[Proposal]) -> Entry {
        let (index, clock) = (Index(self.log.len() as u64 + 1), ClusterTime(self.clock));
        let data = if proposals.is_empty() { Bytes::new() } else { Proposals::encode(proposals) };
        Entry { index, term: Term(1), clock, data }
    }

    fn apply(&mut self, proposals: &[Proposal]) -> Option<Outcome> {
        let outcome = self.apply_entry(proposals);
        if self.machine.limits().recording_databases != 0 {
            self.model.expire(self.clock);
            // Deleting a stream takes a log entry, in which more keys may expire.
            while let Some(stream) = expiry_streams(self.store(), self.machine.limits()).unwrap().pop() {
                self.consume(stream);
            }
        }
        outcome
    }

    /// Checks a stream's entries against the model, and deletes the stream.
    fn consume(&mut self, ExpiryStream { database, entries, .. }: ExpiryStream) {
        let parse = |words: &[&'static str]| {
            Command::parse(database, &words.iter().copied().map(Bytes::from).collect::<Vec<_>>()).unwrap()
        };
        let recorded = self.machine.read(&parse(&["XRANGE", EXPIRY_STREAM, "-", "+"])).unwrap();
        self.model.check_recorded(database, &recorded);
        self.recorded_keys += entries;
        let delete = self.proposal(&parse(&["DEL", EXPIRY_STREAM]));
        assert_eq!(self.apply_entry(&[delete]), Some(Outcome::Reply(Reply::Integer(1))));
    }

    fn apply_entry(&mut self, proposals: &[Proposal]) -> Option<Outcome> {
        let entry = self.next_entry(proposals);
        let outcomes = self.machine.apply(slice::from_ref(&entry)).unwrap();
        self.log.push(entry);
        verify(self.machine.store()).unwrap();
        self.work += self.machine.store().len() as u64;
        self.work +=
            indexes(self.machine.store()).unwrap().iter().map(|index| 10 + index.bytes / 100).sum::<u64>();
        outcomes.into_iter().next().map(|(_, outcome)| outcome)
    }

    /// Has another replica apply the entries that it lacks, many at once and without replies. It
    /// must reach the same state, and give the same replies to the last reads.
    pub fn replicate<S: Store>(&mut self, replica: &mut Machine<S>) {
        while let entries @ [_, ..] = &self.log[replica.applied().index.0 as usize..] {
            replica.apply_for(None, entries).unwrap();
        }
        for command in self.recent.iter().rev().take(2).filter(|command| command.is_read()) {
            assert_eq!(replica.read(command).unwrap(), self.machine.read(command).unwrap(), "{command:?}");
        }
        // A divergence rarely disappears, and hashing has to read every byte.
        if self.is_over() || self.generator.rng.chance(self.generator.shape.batch_entries_max as f64 / 100.0)
        {
            let hashes = [state_hash(replica.store()).unwrap(), state_hash(self.machine.store()).unwrap()];
            assert_eq!(hashes[0], hashes[1], "two replicas have the same state");
        }
    }

    /// The machine's store, for example to send it to another replica as a snapshot.
    pub fn store(&self) -> &MemStore {
        self.machine.store()
    }
}

fn join(number: u64, purpose: MemberPurpose) -> Change {
    let addresses = Addresses { peer: number.to_string(), client: String::new() };
    Change::Join { directory: DirectoryId(number.into()), addresses, levels: Levels::KNOWN, purpose }
}

fn has_error(reply: &Reply) -> bool {
    matches!(reply, Reply::Error(_))
}

/// Whether the state machine has caught a bug of its own, and turned it into an error.
fn reports_bug(reply: &Reply) -> bool {
    match reply {
        Reply::Error(error) => {
            ["CORRUPT", CommandError::UNSAVED_PAGES.text()].iter().any(|text| error.contains(text))
        }
        Reply::Array(replies) => replies.iter().any(reports_bug),
        _ => false,
    }
}

impl Drop for Run {
    #[expect(clippy::print_stderr, reason = "a failed test says how to repeat it")]
    fn drop(&mut self) {
        if thread::panicking() {
            eprintln!("{:?}\nthe last of {} requests:", self.generator.shape, self.requests + 1);
            self.recent.iter().for_each(|command| eprintln!("  {command:?}"));
            if self.generator.shape.target != Target::Fuzzer {
                eprintln!("PONTOON_SEED={} repeats this run", self.generator.shape.seed);
            }
        }
    }
}
