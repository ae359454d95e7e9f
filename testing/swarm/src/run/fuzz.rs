//! Entry points for fuzzers and mutation tests. Each function takes any bytes, and panics if a
//! property doesn't hold.
//!
//! In addition to the checks of each [`Run`], these hold for every command:
//!
//! - A read has the same reply in the log and on a view.
//! - A command that fails changes no record.
//! - A prefetch may end after any number of records.

use bytes::Bytes;
use pontoon_kv::{
    Applied, Change, Command, CommandError, Database, Limits, Machine, MemStore, Proposal, Reader, Reply,
    fuzz::{free_all, user_change},
    rdb::{self, Malformed, Record, Version},
    registry::Categories,
};

use super::{CALL, Run};
use crate::{Rng, Shape, Target, generator::LIBRARY};

/// First byte of the store keys after the applied record and the sessions (`docs/formats.md`).
const DATA: u8 = 2;

/// Executes the requests that the generator draws if these bytes are its random numbers.
pub fn command(data: &[u8]) {
    let Some((seed, choices)) = data.split_first() else { return };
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
                is_modeled &= has_error(&check(&mut run, &import, Run::write));
            }
            _ => {
                let (command, is_well_formed) = run.draw();
                check(&mut run, &command, |run, command| match is_modeled {
                    true => run.execute(command, is_well_formed),
                    false => run.write(command),
                });
            }
        }
    }
    // The states of two replicas are always compared once the run is over.
    run.requests = run.generator.shape.requests_max;
    run.replicate(&mut reopen(&MemStore::new()));
    free_all(&mut run.machine);
}

/// Restores a payload with these bytes and a valid checksum. Then uses the bytes as a HyperLogLog,
/// and reads them as a snapshot file.
///
/// - A restored value is valid, and survives another `DUMP` and `RESTORE`.
/// - A HyperLogLog and its copy have the same estimate.
pub fn redis_value(data: &[u8]) {
    let run = &mut Run::new(Shape::draw(0, Target::Fuzzer));
    let mut payload = data.to_vec();
    rdb::seal(&mut payload, if data.len().is_multiple_of(2) { Version(10) } else { Version::VALKEY_9 });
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

/// Takes three lines as a document, a path and a value, and executes commands with them.
///
/// - Exactly the texts that `serde_json` accepts are documents, and they keep their values.
/// - A document in its head record behaves like one with an entry for each child of its root.
pub fn json(data: &[u8]) {
    const COMMANDS: &str = "GET,GET INDENT = $,RESP,TYPE,STRLEN,ARRLEN,OBJLEN,OBJKEYS,ARRINDEX =,SET =,MERGE =,\
        DEL,CLEAR,TOGGLE,NUMINCRBY =,STRAPPEND =,ARRAPPEND =,ARRINSERT -1 =,ARRPOP 1,ARRTRIM 1 -2";
    let mut lines = data[..data.len().min(2_000)].splitn(3, |byte| *byte == b'\n');
    let [document, path, value] = [(); 3].map(|()| lines.next().unwrap_or_default());
    let limits = Limits { write_steps_max: 1 << 17, ..Limits::DEFAULT };
    let run = &mut Run::new(Shape { limits, ..Shape::draw(0, Target::Fuzzer) });
    execute(run, &[b"JSON.SET", b"small", b"$", document]);
    let parsed = |text: &[u8]| serde_json::from_slice::<serde_json::Value>(text).ok();
    let Reply::Bytes(text) = execute(run, &[b"JSON.GET", b"small"]) else {
        return assert_eq!(parsed(document), None);
    };
    assert_eq!(parsed(&text).expect("the text is JSON"), parsed(document).expect("the input is JSON"));
    // A document keeps its entries when it shrinks.
    let padding = format!("\"{}\"", "x".repeat(5_000));
    execute(run, &[b"COPY", b"small", b"large"]);
    execute(run, &[b"JSON.ARRAPPEND", b"large", b"$", padding.as_bytes()]);
    execute(run, &[b"JSON.ARRPOP", b"large", b"$"]);
    if text != "{}"
        && execute(run, &[b"JSON.SET", b"large", b"$.pad", padding.as_bytes(), b"NX"]) == Reply::Ok
    {
        execute(run, &[b"JSON.DEL", b"large", b"$.pad"]);
    }
    for line in COMMANDS.split(',') {
        let line = format!("JSON.{line}");
        let mut words: Vec<_> =
            line.split(' ').map(|word| if word == "=" { value } else { word.as_bytes() }).collect();
        words.splice(1..1, [b"k", path]);
        let [small, large] = [b"small", b"large"].map(|key| {
            execute(run, &[b"COPY", key, b"k", b"REPLACE"]);
            [execute(run, &words), execute(run, &[b"JSON.GET", b"k"])]
        });
        if [&small[0], &large[0]].contains(&&CommandError::TOO_MANY_STEPS.into()) {
            return;
        }
        assert_eq!(small, large, "{line}");
    }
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

/// Executes a command that the model doesn't see.
fn execute(run: &mut Run, words: &[&[u8]]) -> Reply {
    let words: Vec<_> = words.iter().map(|word| Bytes::copy_from_slice(word)).collect();
    check(run, &Command::parse(Database::FIRST, &words).expect("the command exists"), Run::write)
}

/// Calls `write`, which must execute the command in the log, and checks the properties above.
fn check(run: &mut Run, command: &Command, write: impl FnOnce(&mut Run, &Command) -> Reply) -> Reply {
    // Expired keys are removed first, because their removal would look like a change by the
    // command.
    run.apply(&[]);
    let (before, is_idle) = (reopen(run.store()), !run.machine.has_work());
    // While the reaper has expired fields left, their hash has another revision in each entry.
    let may_lag = run.machine.next_work().is_some_and(|next| next.0 <= run.clock + 1);
    let has_revision = command.parts().iter().any(|part| part.name() == "revision");
    let read = (command.is_read() && !(may_lag && has_revision)).then(|| run.read(command));
    let reply = write(run, command);
    for prefetch in before.prefetches(&run.log[run.log.len() - 1..]) {
        for records_max in [0, 1, 2, 3, 5, 32] {
            prefetch.run_up_to(records_max, before.store(), &before.read_context());
        }
    }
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

/// Whether the reply to the command doesn't depend on random numbers.
fn is_certain(command: &Command) -> bool {
    let is_random = |part: &Command| part.name().contains("rand") || part.spec().is_in(Categories::SCRIPTING);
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
    pairs
}
