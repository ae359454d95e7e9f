//! Compares warm, cold and restored replicas at the edge of each request's budgets.
//!
//! If a cache affects a limit check, replicas disagree only in a narrow range of budgets, which a
//! random limit almost never hits. So this test bisects for the smallest budget that is sufficient
//! on a warm replica. A replica with any other threshold differs at that budget, or just below it.

mod programs;

use pontoon_kv::{
    Applied, ClusterTime, Command, CompiledScripts, Database, Entry, Index, Limits, Machine, MemStore,
    Outcome, Proposals, Term, WaitKey,
    fuzz::{dry_run, restored},
};

use self::programs::Program;
use super::Run;
use crate::{Shape, Target, Words};

const REQUESTS: usize = 8;

/// What a run has reached.
#[derive(Debug, Default)]
pub struct Coverage {
    /// Number of times that a lower budget changed a request's reply.
    pub thresholds: u64,
}

#[derive(Debug, Clone, Copy)]
enum Budget {
    Steps,
    Memory,
}

/// The effects of some entries on a replica.
#[derive(PartialEq)]
struct Effects {
    outcomes: Vec<(WaitKey, Outcome)>,
    steps: u64,
    store: MemStore,
}

/// Runs the test with a seed.
///
/// # Errors
///
/// Describes the first difference between the replicas.
pub fn check(seed: u64) -> Result<Coverage, String> {
    let mut shape = Shape::draw(seed, Target::Machine);
    // The programs must fit, and must be able to write.
    shape.limits = Limits::DEFAULT;
    let (mut run, mut coverage) = (Run::new(shape), Coverage::default());
    for _ in 0..REQUESTS {
        run.change_data();
        let command = run.draw_request();
        run.check_dry_runs(&command, &mut coverage)
            .and_then(|()| run.check_entries(&command, &mut coverage))
            .map_err(|difference| format!("{difference}\nfor {command:?}, with PONTOON_SEED={seed}"))?;
    }
    Ok(coverage)
}

impl Run {
    fn change_data(&mut self) {
        for _ in 0..self.generator.rng.below(8) {
            let (command, _) = self.draw();
            self.write(&command);
        }
        if self.generator.shape.has_indexes() {
            let command = parse(&self.generator.index_command());
            self.write(&command);
        }
    }

    /// Draws an ordinary request, or loads a new program and draws a request that calls it.
    fn draw_request(&mut self) -> Command {
        if self.generator.rng.chance(0.5) {
            return self.draw().0;
        }
        let program = Program::draw(&mut self.generator.rng);
        for command in [&program.load, &program.call] {
            let reply = self.write(&parse(command));
            assert!(!super::has_error(&reply), "{:?} fails: {reply:?}", program.load);
        }
        let call = parse(&program.call);
        if self.generator.rng.one_in(4) { Command::batch([call.clone(), call]) } else { call }
    }

    /// Varies the step limit of a dry run, which is separate from `write-steps-max`.
    fn check_dry_runs(&mut self, command: &Command, coverage: &mut Coverage) -> Result<(), String> {
        let ample = Budget::Steps.of(self.machine.limits());
        let threshold = bisect(ample, |steps| dry_run(&self.machine, command, steps).0);
        coverage.thresholds += u64::from(threshold > 1);
        for steps in self.budgets_near(threshold) {
            let attempt = || dry_run(&self.machine, command, steps);
            let (warm, cold) = (attempt(), CompiledScripts::default().enter(attempt));
            if warm != cold {
                return Err(format!("in a dry run of {steps} steps, warm: {warm:?}, cold: {cold:?}"));
            }
        }
        Ok(())
    }

    /// Varies each budget for entries that contain the request, and then applies them to the run.
    fn check_entries(&mut self, command: &Command, coverage: &mut Coverage) -> Result<(), String> {
        let entries = self.draw_entries(command);
        let (store, usual) = (self.store().clone(), *self.machine.limits());
        let (snapshot, mut tried) = (restored(&store), Vec::new());
        for budget in [Budget::Steps, Budget::Memory] {
            let threshold = bisect(budget.of(&usual), |amount| {
                apply(&mut open(&store), budget.set(usual, amount), &entries[..1]).outcomes
            });
            coverage.thresholds += u64::from(threshold > 1);
            for amount in self.budgets_near(threshold) {
                let limits = budget.set(usual, amount);
                let effects = compare_replicas(&store, &snapshot, limits, &entries)
                    .map_err(|difference| format!("{budget:?} = {amount}: {difference}"))?;
                tried.push((limits, effects));
            }
        }
        // Only this machine has never restarted, so it has better hints about its background work.
        // They save some steps, which no request pays for.
        let (limits, expected) = self.generator.rng.pick(&tried);
        let effects = apply(&mut self.machine, *limits, &entries);
        *self.machine.limits_mut() = usual;
        self.log.extend(entries);
        // A full entry skips its remaining requests, which leaves a gap in the session.
        self.begin(self.generator.shape.limits);
        expected.compare("long-lived", &Effects { steps: expected.steps, ..effects })
    }

    /// Sometimes repeats the request, in the same entry or in the next.
    fn draw_entries(&mut self, command: &Command) -> Vec<Entry> {
        const COUNTS: [&[usize]; 4] = [&[1], &[1], &[1, 1], &[2]];
        let counts = *self.generator.rng.pick(&COUNTS);
        let indexes = (self.log.len() as u64 + 1..).map(Index);
        let entry = |(index, count): (Index, &usize)| {
            let data = Proposals::encode(&Vec::from_iter((0..*count).map(|_| self.proposal(command))));
            Entry { index, term: Term(1), clock: ClusterTime(self.clock), data }
        };
        indexes.zip(counts).map(entry).collect()
    }

    fn budgets_near(&mut self, threshold: u64) -> [u64; 4] {
        let rng = &mut self.generator.rng;
        let nearby = (threshold + rng.below(64)).saturating_sub(32);
        [threshold, threshold - 1, nearby, rng.below(2 * threshold)].map(|budget| budget.max(1))
    }
}

impl Budget {
    fn of(self, limits: &Limits) -> u64 {
        match self {
            Budget::Steps => limits.write_steps_max.into(),
            Budget::Memory => limits.write_memory_max,
        }
    }

    fn set(self, limits: Limits, amount: u64) -> Limits {
        match self {
            Budget::Steps => Limits { write_steps_max: amount as u32, ..limits },
            Budget::Memory => Limits { write_memory_max: amount, ..limits },
        }
    }
}

impl Effects {
    fn compare(&self, name: &str, other: &Effects) -> Result<(), String> {
        if self == other {
            return Ok(());
        }
        let states = if self.store == other.store { "equal" } else { "different" };
        let [warm, other] = [self, other].map(|one| format!("{:?} in {} steps", one.outcomes, one.steps));
        Err(format!("warm: {warm}, {name}: {other}, with {states} states"))
    }
}

/// Applies entries to three replicas, and returns the effects if they agree.
fn compare_replicas(
    store: &MemStore,
    snapshot: &MemStore,
    limits: Limits,
    entries: &[Entry],
) -> Result<Effects, String> {
    // A new memory limit empties this thread's cache, so fill it again.
    apply(
        &mut open(store),
        Limits { write_steps_max: Limits::DEFAULT.write_steps_max, ..limits },
        &entries[..1],
    );
    let warm = apply(&mut open(store), limits, entries);
    let mut cold = open(&store.clone().with_random_waits(warm.steps));
    warm.compare("cold", &CompiledScripts::default().enter(|| apply(&mut cold, limits, entries)))?;

    // This replica also takes all entries as one batch, and has no client that needs their replies.
    // Each batch ends with some steps of its own.
    let (mut follower, scripts) =
        (open(&snapshot.clone().with_random_waits(warm.steps)), CompiledScripts::default());
    *follower.limits_mut() = limits;
    while let Some(next) = entries.iter().position(|entry| entry.index > follower.applied().index) {
        scripts.enter(|| follower.apply_for(None, &entries[next..])).unwrap();
    }
    let steps = if entries.len() == 1 { follower.steps() } else { warm.steps };
    let store = follower.store().clone();
    warm.compare("restored", &Effects { outcomes: warm.outcomes.clone(), steps, store })?;
    Ok(warm)
}

/// Returns a budget from 1 to `ample` that has the same result as `ample`, while one less doesn't.
fn bisect<T: PartialEq>(ample: u64, result: impl Fn(u64) -> T) -> u64 {
    let (expected, mut insufficient, mut sufficient) = (result(ample), 0, ample);
    while insufficient + 1 < sufficient {
        // The geometric mean is faster, because most requests need a tiny part of their budget.
        let middle = (insufficient.max(1) * sufficient).isqrt().max(insufficient + 1);
        if result(middle) == expected {
            sufficient = middle;
        } else {
            insufficient = middle;
        }
    }
    sufficient
}

/// Applies entries one at a time.
fn apply(machine: &mut Machine<MemStore>, limits: Limits, entries: &[Entry]) -> Effects {
    *machine.limits_mut() = limits;
    let outcomes = entries.chunks(1).flat_map(|entry| machine.apply(entry).unwrap()).collect();
    Effects { outcomes, steps: machine.steps(), store: machine.store().clone() }
}

fn open(store: &MemStore) -> Machine<MemStore> {
    Machine::open(store.clone(), Applied::default()).unwrap()
}

fn parse(words: &Words) -> Command {
    Command::parse(Database::default(), words).unwrap()
}
