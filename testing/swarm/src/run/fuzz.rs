//! Entry points for fuzzers and mutation tests. Each function takes any bytes, and panics if a
//! property doesn't hold.
//!
//! In addition to the checks of each [`Run`], these hold for every command:
//!
//! - A read has the same reply in the log and on a view.
//! - A command that fails changes no record.
//! - A replica that reads ahead at random reaches the same state.
//!
//! The structured targets use their input as a generator's random numbers, so it isn't readable.
//! Set `PONTOON_FUZZ_TRACE=1` to print the commands or scripts that an input stands for.

mod json;
mod language;
mod script;
mod search;

use std::{fmt, ops::AddAssign, sync::LazyLock};

use bytes::Bytes;
use pontoon_kv::{
    Applied, Change, Command, CommandError, Database, Entry, Index, Limits, Machine, MemStore, Proposal,
    Reader, Reply,
    fuzz::{free_all, user_change},
    rdb::{self, Malformed, Record, Version},
    registry::Categories,
};
use pontoon_random::setting;

pub use self::{json::json, script::script, search::search};
use super::{CALL, Run, reports_bug};
use crate::{Rng, Shape, Target, generator::LIBRARY};

/// First byte of the store keys after the applied record and the sessions
/// (`docs/internals/formats.md`).
const DATA: u8 = 2;
/// Store key of the count of slow steps, which includes the steps of failed writes.
const SLOW_STEPS: &[u8] = b"\x06\x0c";

/// The number of commands or Lua library calls that an input generated. Setup and the repetitions
/// that check a result don't count.
#[derive(Debug, Clone, Copy, Default)]
pub struct Tally {
    /// All calls, including the invalid ones.
    pub attempted: u64,
    /// Calls that got past every parser and returned no error.
    pub succeeded: u64,
}

impl Tally {
    fn count(&mut self, reply: &Reply) {
        *self += Tally { attempted: 1, succeeded: u64::from(!matches!(reply, Reply::Error(_))) };
    }
}

impl AddAssign for Tally {
    fn add_assign(&mut self, other: Tally) {
        self.attempted += other.attempted;
        self.succeeded += other.succeeded;
    }
}

/// Executes the requests that the generator draws if these bytes are its random numbers.
pub fn command(data: &[u8]) -> Tally {
    let mut tally = Tally::default();
    let Some((seed, choices)) = data.split_first() else { return tally };
    let mut run = Run::new(Shape::draw((*seed).into(), Target::Fuzzer));
    run.generator.rng = Rng::with_choices(choices);
    execute(&mut run, &[b"FUNCTION", b"LOAD", LIBRARY.as_bytes()]);
    // The model knows nothing of imports, which refuse other writes.
    let mut is_modeled = true;
    while run.generator.rng.has_choices() && !run.is_over() {
        match run.generator.rng.below(32) {
            0 => {
                let change = user_change(&mut |bound| run.generator.rng.below(bound));
                run.apply(&[Proposal::Admin { call: CALL, change: Change::Users { author: None, change } }]);
                assert_eq!(reopen(run.store()).users(), run.machine.users());
            }
            1 => {
                let Ok(import) = Command::parse(Database::FIRST, &run.generator.import()) else { continue };
                let reply = check(&mut run, &import, Run::write);
                tally.count(&reply);
                is_modeled &= has_error(&reply);
            }
            2 => {
                let change = Command::parse(Database::FIRST, &run.generator.index_command());
                tally.count(&check(&mut run, &change.expect("the command exists"), Run::write));
            }
            _ => {
                let (command, is_well_formed) = run.draw();
                let reply = check(&mut run, &command, |run, command| match is_modeled {
                    true => run.execute(command, is_well_formed),
                    false => run.write(command),
                });
                match (command.name(), &reply) {
                    ("batch", Reply::Array(replies)) => replies.iter().for_each(|reply| tally.count(reply)),
                    _ => tally.count(&reply),
                }
            }
        }
    }
    finish(&mut run);
    tally
}

/// Restores a payload with these bytes and a valid checksum. Then uses the bytes as a HyperLogLog,
/// and reads them as a snapshot file.
///
/// - A restored value is valid, and survives another `DUMP` and `RESTORE`.
/// - A HyperLogLog and its copy have the same estimate.
pub fn redis_value(data: &[u8]) {
    let run = &mut Run::new(Shape::draw(0, Target::Fuzzer));
    let mut payload = data.to_vec();
    rdb::seal(
        &mut payload,
        if data.len().is_multiple_of(2) { Version::REDIS_8_10 } else { Version::VALKEY_9 },
    );
    let is_restored = execute(run, &[b"RESTORE", b"k", b"0", &payload]) == Reply::Ok;
    // All fields of a hash may have expired.
    if is_restored && execute(run, &[b"EXISTS", b"k"]) == Reply::Integer(1) {
        let Reply::Bytes(payload) = execute(run, &[b"DUMP", b"k"]) else { panic!("no payload") };
        assert_eq!(execute(run, &[b"RESTORE", b"copy", b"0", &payload]), Reply::Ok);
        assert_eq!(execute(run, &[b"DUMP", b"copy"]), Reply::Bytes(payload));
    }
    execute(run, &[b"SET", b"h", data]);
    if execute(run, &[b"PFADD", b"h", b"element"]) == Reply::Integer(1) {
        assert_eq!(execute(run, &[b"PFADD", b"h", b"element"]), Reply::Integer(0));
        assert_eq!(execute(run, &[b"PFMERGE", b"merged", b"h"]), Reply::Ok);
        assert_eq!(execute(run, &[b"PFCOUNT", b"h"]), execute(run, &[b"PFCOUNT", b"merged"]));
    }
    // Any error is fine, but the parser must end.
    let _ = read_file(&mut Bytes::copy_from_slice(data));
}

/// Uses the bytes as the header of a Bloom filter, and as the module fields in a payload.
///
/// - A refused filter creates no key.
/// - An accepted one is valid, and has the items that it accepts.
/// - If it's small enough, it survives a `DUMP` and `RESTORE`.
pub fn bloom_filter(data: &[u8]) {
    const DUMPED_BYTES_MAX: i64 = 64 << 10;
    let run = &mut start_with_low_budget();
    let mut payload = [b"\x07\x81\x30\x16\xe5\xa2\x89\xbe\xf8\x04", data].concat();
    rdb::seal(&mut payload, Version::REDIS_8_10);
    let creations: [[&[u8]; 4]; 2] =
        [[b"BF.LOADCHUNK", b"a", b"1", data], [b"RESTORE", b"b", b"0", &payload]];
    for creation @ [_, key, ..] in creations {
        if execute(run, &creation) != Reply::Ok {
            assert_eq!(execute(run, &[b"EXISTS", key]), Reply::Integer(0));
            continue;
        }
        for item in [b"x", b"y", b"z"] {
            if !has_error(&execute(run, &[b"BF.ADD", key, item])) {
                assert_eq!(execute(run, &[b"BF.EXISTS", key, item]), Reply::Boolean(true));
            }
        }
        let Reply::Map(info) = execute(run, &[b"BF.INFO", key]) else { panic!("no filter") };
        if matches!(info[1], (_, Reply::Integer(..=DUMPED_BYTES_MAX))) {
            let Reply::Bytes(payload) = execute(run, &[b"DUMP", key]) else { panic!("no payload") };
            assert_eq!(execute(run, &[b"RESTORE", b"copy", b"0", &payload, b"REPLACE"]), Reply::Ok);
            assert_eq!(execute(run, &[b"DUMP", b"copy"]), Reply::Bytes(payload));
        }
    }
    finish(run);
}

fn read_file(input: &mut Bytes) -> Result<(), Malformed> {
    let version = rdb::read_header(input)?;
    loop {
        match rdb::read_record(input, version)? {
            Record::Key { value_type, .. } => {
                rdb::read_value(input, value_type, version, &mut |_, _| Ok(()))?
            }
            Record::End { .. } => return Ok(()),
            _ => {}
        }
    }
}

/// Starts a run with the default limits, except that expensive commands are stopped early.
fn start_with_low_budget() -> Run {
    static SHAPE: LazyLock<Shape> = LazyLock::new(|| Shape {
        limits: Limits { write_steps_max: 1 << 17, ..Limits::DEFAULT },
        ..Shape::draw(0, Target::Fuzzer)
    });
    Run::new(SHAPE.clone())
}

fn is_over_budget(reply: &Reply) -> bool {
    *reply == CommandError::TOO_MANY_STEPS.into()
}

/// Checks that a second replica reaches the same state, and that all garbage can be freed.
fn finish(run: &mut Run) {
    // The states of two replicas are always compared once the run is over.
    run.requests = run.generator.shape.requests_max;
    run.replicate(&mut reopen(&MemStore::new().with_random_waits(0)));
    // The chunks of a flushed or expired key become garbage only once the reaper reaches that key.
    for _ in 0..run.store().len() {
        if !run.machine.has_work() {
            break;
        }
        let Applied { index, term, clock, .. } = *run.machine.applied();
        run.machine.apply(&[Entry { index: Index(index.0 + 1), term, clock, ..Entry::default() }]).unwrap();
    }
    free_all(&mut run.machine);
}

#[expect(clippy::print_stderr, reason = "a trace must survive a crash or a timeout")]
fn trace(line: fmt::Arguments) {
    static IS_ENABLED: LazyLock<bool> = LazyLock::new(|| setting("PONTOON_FUZZ_TRACE") == Some(1));
    if *IS_ENABLED {
        eprintln!("{line}");
    }
}

/// Executes a command that the model doesn't see.
fn execute(run: &mut Run, words: &[&[u8]]) -> Reply {
    check(run, &parse(Database::FIRST, words), Run::write)
}

fn parse(database: Database, words: &[&[u8]]) -> Command {
    let words: Vec<_> = words.iter().map(|word| Bytes::copy_from_slice(word)).collect();
    Command::parse(database, &words).expect("the command exists")
}

/// Calls `write`, which must execute the command in the log, and checks the properties above.
fn check(run: &mut Run, command: &Command, write: impl FnOnce(&mut Run, &Command) -> Reply) -> Reply {
    trace(format_args!("> {} {:?}", command.name(), command.args()));
    // Expired keys are removed first, because their removal would look like a change by the
    // command.
    if run.machine.next_work().is_some() || run.machine.applied().clock.0 != run.clock {
        run.apply(&[]);
    }
    let (before, is_idle) = (reopen(run.store()), !run.machine.has_work());
    // While the reaper has expired fields left, their hash has another revision in each entry.
    let may_lag = run.machine.next_work().is_some_and(|next| next.0 <= run.clock + 1);
    let has_revision = command.parts().iter().any(|part| part.name() == "revision");
    let read = (command.is_read() && !(may_lag && has_revision)).then(|| run.read(command));
    let reply = write(run, command);
    trace(format_args!("{reply:?}"));
    assert!(!reports_bug(&reply), "{command:?} gets {reply:?}");
    if let Some(read) = read
        && is_certain(command)
        && !has_error(&read)
        && !has_error(&reply)
    {
        assert_eq!(reply, read, "{command:?} in the log, and on a view");
    }
    // If a script fails, its earlier writes stay, as in Redis.
    if matches!(reply, Reply::Error(_)) && is_idle && !command.spec().is_in(Categories::SCRIPTING) {
        assert_eq!(data(run.store()), data(before.store()), "{command:?} fails and changes nothing");
    }
    reply
}

fn reopen(store: &MemStore) -> Machine<MemStore> {
    Machine::open(store.clone(), Applied::default()).expect("a valid state can be opened")
}

/// Whether the reply to the command doesn't depend on random numbers or the exact time.
fn is_certain(command: &Command) -> bool {
    let is_random = |part: &Command| {
        part.name().contains("rand") || part.name() == "time" || part.spec().is_in(Categories::SCRIPTING)
    };
    !command.parts().iter().any(is_random)
}

/// Whether the reply or a part of it is an error. Such replies aren't compared, because writes and
/// reads have different limits.
fn has_error(reply: &Reply) -> bool {
    match reply {
        Reply::Error(_) => true,
        Reply::Array(replies) => replies.iter().any(has_error),
        _ => false,
    }
}

fn data(store: &MemStore) -> Vec<(Bytes, Bytes)> {
    let mut pairs = Vec::new();
    let mut collect = |key, record| {
        pairs.push((key, record));
        true
    };
    store.scan(&[DATA], &[], &mut collect).expect("a store in memory does not fail");
    pairs.retain(|(key, _)| key != SLOW_STEPS);
    pairs
}
