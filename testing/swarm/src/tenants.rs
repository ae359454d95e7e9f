//! An import into one database, beside other databases' writes, expiry and eviction.
//!
//! Three state machines get entries with the same indexes and times. The first runs everything, and
//! so does a replica that keeps restarting, which must end in the same state. The third runs only
//! the import, with the whole cluster to itself, and must end with the same imported keys.

use bytes::Bytes;
use pontoon_kv::{
    Applied, CallId, Change, ClusterTime, Command, Database, Entry, EvictionPolicy, Evictor, Index, Limits,
    Machine, MemStore, NodeId, Outcome, Proposal, Proposals, Quota, Reader, Reply, Seq, SessionId,
    SessionKind, Sweep, Term, state_hash, verify,
};

use crate::{Generator, Rng, Shape, Syntax, Target, Words};

const CALL: CallId = CallId { node: NodeId(1), nonce: 1 };
const CACHE: u8 = 9;
const CACHE_BYTES_MAX: u64 = 600;
/// First bytes of the store keys of head records, and of expiry records.
const HEAD: u8 = 2;
const EXPIRY: u8 = 5;
/// Runs its arguments in the database that the first one names, after a write in its own.
const CROSSING_SCRIPT: &str =
    "redis.call('SET','mark','1')redis.call('SELECT',ARGV[1])return(redis.pcall(unpack(ARGV,2)))";

struct World {
    shared: Machine<MemStore>,
    replica: Machine<MemStore>,
    alone: Machine<MemStore>,
    imported: u8,
    session: SessionId,
    /// The number of requests of `shared`, and of `alone`.
    requests: [u64; 2],
    operations: u64,
    clock_ms: u64,
}

/// Runs one seed.
///
/// # Errors
///
/// Describes how the import and the other databases have affected each other.
pub fn check(seed: u64) -> Result<(), String> {
    let mut rng = Rng::new(seed);
    let mut shape = Shape::draw(seed, Target::Redis);
    let is_wide = |syntax: &&Syntax| ["database", "FLUSH"].iter().any(|word| syntax.line.contains(word));
    shape.commands.0.extend(Syntax::all().iter().filter(is_wide));
    // All databases share cached scripts and functions, which the import that runs alone would miss.
    let is_shared = |syntax: &Syntax| ["EVALSHA", "FCALL"].iter().any(|word| syntax.line.contains(word));
    shape.commands.0.retain(|syntax| syntax.family != "connection" && !is_shared(syntax));
    let mut generator = Generator::new(shape);
    let imported = rng.below(2) as u8;
    let other = 1 - imported;
    let mut world = World::new(imported);
    let mut evictor = Evictor::new(1 << 20);
    for step in 0..120 {
        let random = generator.command();
        let deadline = world.clock_ms + rng.below(200) - 50;
        let timer = match rng.below(3) {
            0 => format!("SET timer:{} {step} PXAT {deadline}", rng.below(8)),
            1 => format!("HSETEX timers PXAT {deadline} FIELDS 1 {} {step}", rng.below(8)),
            _ => format!("APPEND timer:{} {step}", rng.below(8)),
        };
        let crossing = |to: u8| [words(&format!("EVAL {CROSSING_SCRIPT} 0 {to}")), words(&timer)].concat();
        match rng.below(16) {
            0..7 if random.concat().len() > 50_000 => {}
            0..3 => world.import(&random)?,
            3..6 => drop(world.request(other, &random)),
            6 => drop(world.request(imported, &random)),
            7 | 8 => world.import(&words(&timer))?,
            9 | 10 => world.expect(other, &words(&timer), |reply| !reply.contains("IMPORTING"))?,
            11 => world.expect(other, &crossing(imported), |reply| reply.contains("IMPORTING"))?,
            12 => world.import(&crossing(other))?,
            13 => drop(world.request(CACHE, &words(&format!("SET {step} {}", "v".repeat(200))))),
            14 => world.evict(&mut evictor)?,
            _ => world.replica = open(world.replica.store().clone()),
        }
        world.clock_ms += rng.below(40);
        if rng.one_in(4) {
            world.settle(Some(imported))?;
        }
    }
    world.evict(&mut evictor)?;
    if heads(&world.shared, |database| database == imported)
        != heads(&world.alone, |database| database == imported)
    {
        return Err("the imported keys differ from those of an import that ran alone".into());
    }
    world.settle(Some(imported))?;
    let others = heads(&world.shared, |database| database != imported);
    let end =
        if rng.chance(0.5) { "BATCH 2 4 IMPORT CUTOVER 1 1 3 IMPORT FINISH 1" } else { "IMPORT ABORT 1" };
    world.expect(other, &words(end), |reply| !reply.contains("Error"))?;
    world.settle(None)?;
    if others != heads(&world.shared, |database| database != imported) {
        return Err(format!("{end} has changed another database"));
    }
    if state_hash(world.shared.store()) != state_hash(world.replica.store()) {
        return Err("a replica that has restarted differs".into());
    }
    verify(world.shared.store()).map_err(|error| error.to_string())
}

impl World {
    fn new(imported: u8) -> World {
        let [shared, replica, alone] = [(); 3].map(|()| open(MemStore::new()));
        let session = SessionId(0);
        let mut world = World {
            shared,
            replica,
            alone,
            imported,
            session,
            requests: [0; 2],
            operations: 0,
            clock_ms: 1_000_000,
        };
        let opening = Proposal::Open { call: CALL, kind: SessionKind::Server, random: 0 };
        let Some(Outcome::Opened(session)) = world.apply(Some(opening.clone()), Some(opening)) else {
            panic!("no session");
        };
        world.session = session;
        let mut limits = Limits { level: world.shared.limits().level, ..Limits::DEFAULT };
        for (number, bytes_max) in [(CACHE, CACHE_BYTES_MAX), (imported, 1)] {
            limits.quotas.set(database(number), Quota { bytes_max, policy: EvictionPolicy::AllKeys });
        }
        let set = Proposal::Admin { call: CALL, change: Change::Set { settings: limits.settings() } };
        assert_eq!(world.apply(Some(set.clone()), Some(set)), Some(Outcome::Done));
        let [confined, whole] = [(0, format!("0@{imported}")), (1, "0".into())].map(|(machine, epoch)| {
            let begin = Command::parse(Database::FIRST, &words(&format!("IMPORT BEGIN {epoch} id source")));
            world.proposal(machine, begin.expect("the command exists"))
        });
        assert!(matches!(world.apply(Some(confined), Some(whole)), Some(Outcome::Reply(Reply::Map(_)))));
        world
    }

    /// Imports an operation. It must work as it does alone, or be refused without any effect.
    fn import(&mut self, operation: &[Bytes]) -> Result<(), String> {
        self.settle(Some(self.imported))?;
        let imported = self.imported;
        let others = heads(&self.shared, |database| database != imported);
        let head = format!("IMPORT APPLY 1 {} 0 position {imported} {}", self.operations, operation.len());
        let command = Command::parse(Database::FIRST, &[&words(&head), operation].concat());
        let command = command.expect("the operations are parsed later");
        let proposal = self.proposal(0, command.clone());
        step(&mut self.replica, self.clock_ms, Some(proposal.clone()));
        let outcome = step(&mut self.shared, self.clock_ms, Some(proposal));
        let is_outside = format!("{outcome:?}").contains("only its own databases");
        let proposal = (!is_outside).then(|| self.proposal(1, command));
        let expected = step(&mut self.alone, self.clock_ms, proposal);
        self.operations += u64::from(outcome == Some(Outcome::Reply(Reply::Ok)));
        if !is_outside && outcome != expected {
            return Err(format!("importing {operation:?} gives {outcome:?}, but alone {expected:?}"));
        }
        if others != heads(&self.shared, |database| database != imported) {
            return Err(format!("importing {operation:?} has changed another database"));
        }
        Ok(())
    }

    fn request(&mut self, number: u8, words: &[Bytes]) -> Option<Outcome> {
        let proposal = self.proposal(0, Command::parse(database(number), words).ok()?);
        self.apply(Some(proposal), None)
    }

    fn expect(&mut self, number: u8, words: &[Bytes], is_right: fn(&str) -> bool) -> Result<(), String> {
        let reply = format!("{:?}", self.request(number, words));
        if is_right(&reply) { Ok(()) } else { Err(format!("{words:?} in database {number} gives {reply}")) }
    }

    /// Evicts as a leader does, until the cache fits.
    fn evict(&mut self, evictor: &mut Evictor) -> Result<(), String> {
        for _ in 0..100 {
            let sweep = evictor.sweep(self.shared.store(), &self.shared.read_context());
            let Sweep::Evict(commands) = sweep.expect("memory doesn't fail") else { break };
            for command in commands {
                let proposal = self.proposal(0, command);
                self.apply(Some(proposal), None);
            }
        }
        match self.shared.database_bytes(database(CACHE)).expect("memory doesn't fail") {
            ..=CACHE_BYTES_MAX => Ok(()),
            bytes => Err(format!("the cache keeps {bytes} bytes")),
        }
    }

    /// Lets the reaper finish. Afterward, only the `suspended` database may have overdue keys.
    fn settle(&mut self, suspended: Option<u8>) -> Result<(), String> {
        for _ in 0..10_000 {
            self.apply(None, None);
            if !self.shared.has_work() {
                let end = [&[EXPIRY][..], &(self.clock_ms + 1).to_be_bytes()].concat();
                let due = records(&self.shared, &[EXPIRY], &end);
                return match due.iter().find(|(key, _)| Some(key[9]) != suspended) {
                    Some((key, _)) => Err(format!("the reaper has missed {key:?}")),
                    None => Ok(()),
                };
            }
        }
        Err("the reaper never rests".into())
    }

    fn proposal(&mut self, machine: usize, command: Command) -> Proposal {
        self.requests[machine] += 1;
        let seq = Seq(self.requests[machine]);
        let session = self.session;
        Proposal::plain_write(session, seq, command)
    }

    /// Gives each machine one entry, and returns the outcome of `shared`.
    fn apply(&mut self, shared: Option<Proposal>, alone: Option<Proposal>) -> Option<Outcome> {
        step(&mut self.alone, self.clock_ms, alone);
        step(&mut self.replica, self.clock_ms, shared.clone());
        step(&mut self.shared, self.clock_ms, shared)
    }
}

fn open(store: MemStore) -> Machine<MemStore> {
    Machine::open(store, Applied::at_newest_level()).expect("the store is intact")
}

fn step(machine: &mut Machine<MemStore>, clock_ms: u64, proposal: Option<Proposal>) -> Option<Outcome> {
    let index = Index(machine.applied().index.0 + 1);
    let data = proposal.map_or_else(Bytes::new, |proposal| Proposals::encode(&[proposal]));
    let outcomes = machine.apply(&[Entry { index, term: Term(1), clock: ClusterTime(clock_ms), data }]);
    outcomes.expect("memory doesn't fail").pop().map(|(_, outcome)| outcome)
}

fn heads(machine: &Machine<MemStore>, is_wanted: impl Fn(u8) -> bool) -> Vec<(Bytes, Bytes)> {
    records(machine, &[HEAD], &[HEAD + 1]).into_iter().filter(|(key, _)| is_wanted(key[1])).collect()
}

fn records(machine: &Machine<MemStore>, start: &[u8], end: &[u8]) -> Vec<(Bytes, Bytes)> {
    let mut records = Vec::new();
    let scanned = machine.store().scan(start, end, &mut |key, record| {
        records.push((key, record));
        true
    });
    scanned.expect("memory doesn't fail");
    records
}

fn database(number: u8) -> Database {
    Database::new(number).expect("the database exists")
}

fn words(line: &str) -> Words {
    line.split(' ').map(|word| word.to_string().into()).collect()
}
