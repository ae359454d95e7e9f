//! No command takes much more CPU time per step than the others do.
//!
//! Each form of each line of `commands.txt` runs on large values, with many or long arguments. The
//! limits on requests and replies bound the work for their bytes, so those count like steps. The
//! limit is a multiple of the median of the same run, so the machine's speed doesn't matter.

use std::{
    collections::{BTreeMap, BTreeSet},
    iter, slice,
};

use bytes::Bytes;
use pontoon_kv::{
    Applied, CallId, Change, ClusterTime, Command, CommandError, Database, Entry, Index, Machine, MemStore,
    NodeId, Outcome, Proposal, Proposals, Reply, Seq, SessionKind, Term,
    fuzz::dry_run,
    registry::{self, CommandTree, Keys},
};
use pontoon_swarm::Syntax;

#[global_allocator]
static ALLOCATOR: mimalloc::MiMalloc = mimalloc::MiMalloc;

/// Maximum time per step, as a multiple of the median of commands with many steps. The slowest
/// commands take up to about 20 times as long, and an unmetered loop takes hundreds.
const RATIO_MAX: u64 = 60;
/// Steps after which a command is stopped.
const STEPS_MAX: u64 = 10_000;
/// The fixed overhead of any command, in steps.
const FIXED_STEPS: u64 = 20;
/// Number of request or reply bytes that count as one step.
const BYTES_PER_STEP: u64 = 1024;

/// The values of a key of each type.
#[derive(Debug, Clone, Copy)]
struct Size {
    name: &'static str,
    members: usize,
    member_bytes: usize,
    string_bytes: usize,
}

const MANY: Size = Size { name: "many", members: 2_000, member_bytes: 4, string_bytes: 2 << 20 };
/// Most of these collections fit into their head record, so they cost no steps for pages.
const SMALL: Size = Size { name: "small", members: 60, member_bytes: 2, string_bytes: 1_000 };
const LONG: Size = Size { name: "long", members: 8, member_bytes: 100_000, string_bytes: 4_000 };

/// Sizes of a command's first key and of its other keys, whose members are also the arguments, and
/// how often a `{...}` is repeated.
const CASES: [(Size, Size, usize); 5] =
    [(MANY, MANY, 1), (MANY, SMALL, 500), (SMALL, SMALL, 500), (LONG, SMALL, 500), (LONG, LONG, 8)];

/// Each family of commands with keys of its own, and the command that adds to such a key.
const FAMILIES: [(&str, &str); 11] = [
    ("strings", "SET key string"),
    ("bits", "SET key string"),
    ("hashes", "HSETEX key EX seconds FIELDS 1 member value"),
    ("lists", "RPUSH key member"),
    ("sets", "SADD key member"),
    ("sorted sets", "ZADD key score member"),
    ("geo", "GEOADD key longitude latitude member"),
    ("hyperloglogs", "PFADD key unique"),
    ("streams", "XADD key id member value"),
    ("json", "JSON.ARRAPPEND key $ json"),
    ("bloom filters", "BF.ADD key member"),
];

/// Subcommands that always reply with an error.
const REFUSING: [&str; 4] = ["function|kill", "object|freq", "object|idletime", "script|kill"];

#[test]
#[expect(clippy::print_stdout, reason = "a contributor wants to know how close the limit is")]
fn no_command_takes_too_long_per_step() {
    let machine = filled_machine();
    let (mut measured, mut usual_ns, mut executed) = (Vec::new(), Vec::new(), BTreeSet::from(REFUSING));
    for_each_command(&machine, &CASES, |description, command| {
        let (reply, steps, step_ns) = measure(&machine, &command);
        if !matches!(&reply, Reply::Error(error) if error != CommandError::TOO_MANY_STEPS.text()) {
            executed.insert(command.spec().name);
        }
        usual_ns.extend((steps > 10 * FIXED_STEPS).then_some(step_ns));
        measured.push((step_ns, description, command));
    });
    usual_ns.sort_unstable();
    let median_ns = usual_ns[usual_ns.len() / 2];
    assert!(median_ns > 0, "the clock of this thread is too coarse");
    // Caches, page faults and other virtual machines only ever add time, so we use the minimum.
    for (step_ns, _, command) in &mut measured {
        for _ in 0..5 {
            if *step_ns > RATIO_MAX * median_ns / 4 {
                *step_ns = measure(&machine, command).2.min(*step_ns);
            }
        }
    }
    measured.sort_by_key(|(step_ns, ..)| *step_ns);
    let (count, seconds) = (measured.len(), thread_time_ns() / 1_000_000_000);
    println!("{count} requests in {seconds} s, with a median of {median_ns} ns for a step. The slowest:");
    let mut shown = BTreeSet::new();
    let slowest = measured.iter().rev().filter(|(.., command)| shown.insert(command.spec().name));
    for (step_ns, description, _) in slowest.take(20) {
        println!("{:4} times: {description}", step_ns / median_ns);
    }
    let specs = registry::specs().flat_map(|spec| match spec.subcommands() {
        [] => slice::from_ref(spec),
        subcommands => subcommands,
    });
    // `IMPORT` needs an empty cluster. Its cost is covered by its operations and by `RESTORE`.
    let specs = specs.filter(|spec| spec.names().0 != "import");
    let missing: Vec<_> = specs.filter(|spec| !executed.contains(spec.name)).collect();
    assert!(missing.is_empty(), "no request gets past the errors of {missing:?}");
    let (step_ns, description, _) = measured.last().unwrap();
    assert!(*step_ns <= RATIO_MAX * median_ns, "{description} must count its work: see `Call::spend`");
}

/// A client can't split a write that fails because of the size of its key.
#[test]
fn only_known_writes_grow_with_the_size_of_a_key() {
    /// Writes that must read or copy all of their sources.
    const COPYING: &str = "bitop copy delex function|restore georadius georadiusbymember geosearchstore \
        sdiffstore set sinterstore sort sunionstore swapdb zdiffstore zinterstore zunionstore";
    /// Writes with a range or a count that a client can lower, or with work for each group.
    const SPLITTABLE: &str =
        "xackdel xadd xautoclaim xdelex xtrim zrangestore zremrangebylex zremrangebyrank zremrangebyscore";
    /// Writes that search a whole document, if their path says so, without a reply for each match.
    const SEARCHING: &str = "json.clear json.del json.forget json.merge json.mset json.set";
    /// Writes that change the index catalog, which has a high fixed cost, or that delete all
    /// documents of an index.
    const INDEXING: &str = "ft.aliasadd ft.aliasdel ft.aliasupdate ft.create ft.drop ft.dropindex";
    /// Writes whose steps don't depend on a key.
    const SCRIPTS: &str = "eval evalsha fcall script|flush";
    const STEPS_MAX: u64 = 300;
    let mut machine = filled_machine();
    // This setting bounds the work that a command does in place of the reaper.
    let change = Change::Set { settings: vec![("chunks-freed-max".into(), "1".into())] };
    apply(&mut machine, Proposal::Admin { call: CallId { node: NodeId(1), nonce: 2 }, change });
    let mut growing = BTreeSet::new();
    for_each_command(&machine, &CASES[..1], |_, command| {
        if !command.is_read() {
            let (reply, steps) = dry_run(&machine, &command, 1 << 20);
            let is_growing = steps > STEPS_MAX + command.bytes() + reply.bytes();
            growing.extend(is_growing.then_some(command.spec().name));
        }
    });
    assert_eq!(
        growing,
        [COPYING, SPLITTABLE, SEARCHING, INDEXING, SCRIPTS]
            .iter()
            .flat_map(|names| names.split(' '))
            .collect()
    );
}

/// Returns the reply, the steps that the command counts, and the CPU time of a step in
/// nanoseconds.
fn measure(machine: &Machine<MemStore>, command: &Command) -> (Reply, u64, u64) {
    let start_ns = thread_time_ns();
    let (reply, steps) = dry_run(machine, command, STEPS_MAX);
    let time_ns = thread_time_ns() - start_ns;
    let arguments = command.parts().iter().map(|part| part.args().len() as u64).sum::<u64>();
    let other_steps = FIXED_STEPS + arguments + (command.bytes() + reply.bytes()) / BYTES_PER_STEP;
    (reply, steps, time_ns / (steps + other_steps))
}

/// Time that this thread has spent on a CPU. The figure in `/proc` changes only at each tick.
#[expect(unsafe_code, reason = "the standard library has no such clock")]
fn thread_time_ns() -> u64 {
    let mut time = libc::timespec { tv_sec: 0, tv_nsec: 0 };
    // SAFETY: the pointer is valid for the call.
    assert_eq!(unsafe { libc::clock_gettime(libc::CLOCK_THREAD_CPUTIME_ID, &raw mut time) }, 0);
    time.tv_sec as u64 * 1_000_000_000 + time.tv_nsec as u64
}

fn for_each_command(
    machine: &Machine<MemStore>,
    cases: &[(Size, Size, usize)],
    mut visit: impl FnMut(String, Command),
) {
    for syntax in Syntax::all().iter().filter(|syntax| syntax.family != "connection") {
        let has_own_keys = FAMILIES.iter().any(|(family, _)| *family == syntax.family);
        let is_used = |family: &str| match syntax.family {
            own if has_own_keys => family == own,
            _ if syntax.line.contains("key") => !["bits", "geo", "hyperloglogs"].contains(&family),
            _ => family == "strings",
        };
        for (family, _) in FAMILIES.into_iter().filter(|(family, _)| is_used(family)) {
            for &(first, others, repeats) in cases {
                for (short, form) in iter::zip(syntax.forms(1), syntax.forms(repeats)) {
                    let words = Arguments { machine, family, first, others }.request(&form, 0);
                    let command = Command::parse(Database::FIRST, &words).unwrap();
                    let case = format!("{} on {family}: {}, {}", short.join(" "), first.name, others.name);
                    if let Some(command) = with_more_keys(&command, repeats) {
                        visit(format!("{case}, with {repeats} more keys"), command);
                    }
                    visit(case, command);
                }
            }
        }
    }
    visit("BATCH".into(), Command::batch(vec![Command::strlen("strings small 0"); 1_000]));
}

/// Repeats the last key of a command that takes a key count as an argument.
fn with_more_keys(command: &Command, repeats: usize) -> Option<Command> {
    let (keys, mut args) = (command.spec().keys, command.args().to_vec());
    let count_at = match keys {
        Keys::Counted(position) => position - 1,
        Keys::FirstAndCounted => 1,
        _ => return None,
    };
    let last = keys.positions(&args).last()?;
    args[count_at] = (last - count_at + repeats).to_string().into();
    args.splice(last..last, vec![args[last].clone(); repeats]);
    Command::new(command.spec(), command.database(), &args).ok()
}

/// Returns a machine with a library, a script, two keys of each family and size, and an index of
/// each size.
fn filled_machine() -> Machine<MemStore> {
    let mut machine = Machine::open(MemStore::new(), Applied::at_newest_level()).unwrap();
    let call = CallId { node: NodeId(1), nonce: 1 };
    let opened = apply(&mut machine, Proposal::Open { call, kind: SessionKind::Server, random: 0 });
    let Outcome::Opened(session) = opened else { panic!("{opened:?}") };
    let mut seqs = (1..).map(Seq);
    let mut execute = |machine: &mut Machine<MemStore>, family, size, line: &str, number| {
        let form: Vec<_> = line.split(' ').collect();
        let words = Arguments { machine, family, first: size, others: size }.request(&form, number);
        let (command, seq) = (Command::parse(Database::FIRST, &words).unwrap(), seqs.next().unwrap());
        let outcome = apply(machine, Proposal::plain_write(session, seq, command));
        assert!(
            matches!(&outcome, Outcome::Reply(reply) if !matches!(reply, Reply::Error(_))),
            "{outcome:?}"
        );
    };
    for size in [MANY, SMALL, LONG] {
        for (family, line) in FAMILIES {
            if family == "json" {
                execute(&mut machine, family, size, "JSON.SET key $ []", 0);
            }
            for number in 0..if line.starts_with("SET") { 1 } else { size.members } {
                execute(&mut machine, family, size, line, number);
            }
            if family == "streams" {
                execute(&mut machine, family, size, "XGROUP CREATE key GROUP 0", 0);
                execute(&mut machine, family, size, "XREADGROUP GROUP group consumer STREAMS key >", 0);
                execute(&mut machine, family, size, "XGROUP SETID key group 0", 0);
                for number in 0..size.members.min(300) {
                    execute(&mut machine, family, size, "XGROUP CREATE key member 0", number);
                    execute(&mut machine, family, size, "XGROUP CREATECONSUMER key group member", number);
                }
            }
            execute(&mut machine, family, size, "COPY key key", 0);
        }
        let create = "FT.CREATE index-name PREFIX 1 index-name SKIPINITIALSCAN SCHEMA T TEXT G TAG N NUMERIC \
            V VECTOR FLAT 6 TYPE FLOAT32 DIM 1 DISTANCE_METRIC L2";
        execute(&mut machine, "search", size, create, 0);
        execute(&mut machine, "search", size, "FT.ALIASUPDATE ALIAS index-name", 0);
        for number in 0..size.members.min(300) {
            execute(&mut machine, "search", size, "HSET indexed T member G target N score V BBBB", number);
        }
    }
    for line in ["SCRIPT LOAD script", "FUNCTION LOAD library", "SET number 1"] {
        execute(&mut machine, "strings", SMALL, line, 0);
    }
    machine
}

fn apply(machine: &mut Machine<MemStore>, proposal: Proposal) -> Outcome {
    let (index, data) = (Index(machine.applied().index.0 + 1), Proposals::encode(&[proposal]));
    machine.apply(&[Entry { index, term: Term(1), clock: ClusterTime(1_000), data }]).unwrap().remove(0).1
}

/// Chooses the arguments that cause the most work.
struct Arguments<'a> {
    machine: &'a Machine<MemStore>,
    family: &'a str,
    first: Size,
    others: Size,
}

impl Arguments<'_> {
    /// Returns the words of a request. Its first member has the number `first_member`.
    fn request(&self, form: &[&str], first_member: usize) -> Vec<Bytes> {
        let is_reversed = form.iter().any(|word| word.contains("REV"));
        let mut seen = BTreeMap::new();
        let words = form.iter().enumerate().map(|(at, kind)| {
            let number: &mut usize = seen.entry(kind.trim_start_matches("any-")).or_default();
            *number += 1;
            // Two arguments of one kind are a range, which covers everything.
            let is_low = match (form.get(at + 1) == Some(kind), at > 0 && form[at - 1] == *kind) {
                (false, false) => kind.ends_with("bound"),
                (is_start, _) => is_start != (is_reversed && kind.ends_with("bound")),
            };
            match *kind {
                literal if literal == literal.to_uppercase() => literal.to_string().into(),
                "key" | "any-key" => self.key(form, *number - 1),
                "group" | "id" if form[0] == "XSETID" || form[1] == "CREATE" => "1000000".into(),
                "dump" | "payload" => self.dump(form[0]),
                _ => self.word(kind, first_member + *number - 1, is_low).into(),
            }
        });
        words.collect()
    }

    fn key(&self, form: &[&str], number: usize) -> Bytes {
        // No large value is a number.
        if self.first.name == SMALL.name && ["INCR", "DECR"].iter().any(|name| form[0].starts_with(name)) {
            return "number".into();
        }
        if form[0] == "BF.RESERVE" {
            return "missing".into();
        }
        let has_target = form[0].ends_with("STORE") || form[0] == "BITOP";
        let is_first = number <= usize::from(has_target);
        let size = if is_first { self.first } else { self.others };
        format!("{} {} {}", self.family, size.name, u8::from(!is_first)).into()
    }

    fn dump(&self, command: &str) -> Bytes {
        let form = if command == "FUNCTION" { ["FUNCTION", "DUMP"] } else { ["DUMP", "key"] };
        let command = Command::parse(Database::FIRST, &self.request(&form, 0)).unwrap();
        let (Reply::Bytes(dump), _) = dry_run(self.machine, &command, u64::MAX >> 32) else {
            panic!("no dump")
        };
        dump
    }

    fn word(&self, kind: &str, number: usize, is_low: bool) -> String {
        const SCRIPT: &str = "local sum = 0 for number = 1, 100000 do sum = sum + number end return sum";
        let (Size { members, string_bytes, .. }, member_bytes) = (self.first, self.others.member_bytes);
        let either = |low: &str, high: &dyn ToString| if is_low { low.to_string() } else { high.to_string() };
        // Members are numbers that differ only in their last digits.
        let padded = |number: usize| {
            "0".repeat(member_bytes.saturating_sub(number.to_string().len())) + &number.to_string()
        };
        match kind {
            "member" | "target" | "victim" => padded(number % self.others.members),
            "json" | "document" => format!(r#"{{"a":[1.5,true,[]],"b":"{}"}}"#, padded(number)),
            "json-string" => format!("\"{}\"", padded(number)),
            "child" => "$[1]".into(),
            "path" if self.others.name == SMALL.name => r#"$..[?(@==$[1]||@>1||@.b=~"0*0*1")]"#.into(),
            "path" => "$..*".into(),
            "value-digest" => "0".repeat(16),
            "value" | "old-value" => "1".repeat(member_bytes),
            "string" => "1".repeat(string_bytes),
            "unique" | "score" => number.to_string(),
            "index" | "length" | "few" | "all" => either("0", &(members - 1)),
            "offset" => either("0", &(string_bytes - 1)),
            "bound" => either("-inf", &"+inf"),
            "lex-bound" | "id-bound" => either("-", &"+"),
            "id" => format!("{}-1", number % members),
            "new-id" => format!("{}-*", members + number),
            "longitude" | "latitude" => (number as f64 / 1e3).to_string(),
            "pattern" => format!("*{}x", "0".repeat(member_bytes.min(100))),
            "script" => SCRIPT.into(),
            "digest" => pontoon_lua::sha1_hex(SCRIPT.as_bytes()),
            "library" => format!(
                "#!lua name=library\nredis.register_function{{function_name='function', \
                 callback=function() {SCRIPT} end, flags={{'no-writes'}}}}"
            ),
            "library-name" => "library".into(),
            "number" | "function" | "consumer" => kind.into(),
            "group" => "GROUP".into(),
            "any-cursor" | "bit" => "0".into(),
            "integer" | "float" | "binary-float" => "1".into(),
            "database" => (1 - number % 2).to_string(),
            "seconds" | "milliseconds" | "soon-ms" | "later" | "later-ms" | "time" | "time-ms"
            | "distance" => "100000".into(),
            "index-name" => self.first.name.into(),
            "indexed" => format!("{} {number}", self.first.name),
            "attribute" => format!("a{number}"),
            "text-query" => r#"-(%%%x0001%%% | *01* | w'*0?0*x' | "x0 x1" | @G:{*02} | @N:[5 9])"#.into(),
            "vector-query" => "@N:[1 +inf]=>[KNN 1000 @V $V]".into(),
            "lookup" => "*".into(),
            "type" => "i64".into(),
            "type-name" => "hash".into(),
            "rate" => "1e-300".into(),
            "capacity" | "expansion" => "1".into(),
            "chunk-cursor" => "9".into(),
            "chunk" => "bits".into(),
            "unit" => "km".into(),
            _ => panic!("{kind:?} is no kind of argument"),
        }
    }
}
