//! Exceeding a limit that Redis doesn't have undoes the whole transaction or script.

use ::bytes::Bytes;
use pontoon_kv::{Command, CommandError, FeatureLevel, FixedLimit, Limit, Limits, Outcome, Reply, registry};

use crate::{acl::set_user, common::*, split as shards};

/// Writes before and after the command in `ARGV`, whose errors it ignores in two ways.
const SCRIPT: &str =
    "redis.call('DEL', 'old') pcall(redis.pcall, unpack(ARGV)) return redis.call('SET', '{old}new', 1)";

/// Runs a case for each variant. A new limit doesn't compile until it has a case.
macro_rules! for_each_limit {
    ($limit:ident { $($variant:ident => $case:expr,)* }) => {
        for limit in [$($limit::$variant),*] {
            match limit {
                $($limit::$variant => $case,)*
            }
        }
    };
}

/// A group at level 1, where a request continues after one of its commands has exceeded a limit.
pub(crate) fn at_level_1(limits: Limits) -> Group {
    let mut group = Group::at_level(FeatureLevel::FIRST);
    group.set_limits(limits);
    group
}

fn after(lines: &[&str]) -> Group {
    prepare(Group::new(), lines)
}

fn prepare(mut group: Group, lines: &[&str]) -> Group {
    for line in lines {
        let reply = execute(&mut group, command(line));
        assert!(!matches!(reply, Reply::Error(_)), "{line:.80}: {reply:?}");
    }
    group
}

/// Executes a request without verifying the state, which is large in some cases.
fn execute(group: &mut Group, request: Command) -> Reply {
    let index = group.machine.applied().index.0 + 1;
    let mut proposals = with_ids(index, []);
    proposals.insert(1, plain(pontoon_kv::SessionId(index << 16), 1, request));
    match group.machine.apply(&[group.entry(&proposals)]).unwrap().remove(1) {
        (_, Outcome::Reply(reply)) => reply,
        outcome => panic!("not executed: {outcome:?}"),
    }
}

fn in_transaction(middle: Command) -> Command {
    Command::batch([del(&["old"]), middle, set("{old}new", "1")])
}

fn in_script(line: &str) -> Command {
    words(&[&["EVAL", SCRIPT, "0"].map(Bytes::from)[..], &split(line)].concat())
}

/// Puts a command into a transaction and, if scripts may call it, into a script and into both.
fn requests(line: &str) -> Vec<Command> {
    let mut requests = vec![in_transaction(command(line))];
    if !command(line).spec().has(registry::NOSCRIPT) {
        requests.extend([in_script(line), in_transaction(in_script(line))]);
    }
    requests
}

#[track_caller]
fn check(group: Group, line: &str, error: &str) {
    check_requests(group, requests(line), error);
}

#[track_caller]
fn check_requests(group: Group, requests: Vec<Command>, error: &str) {
    let before = prepare(group, &["SET old 1"]);
    for (number, request) in requests.into_iter().enumerate() {
        let mut group = Group { machine: open(before.machine.store().clone()), ..before };
        let reply = execute(&mut group, request);
        let is_refused = matches!(&reply, Reply::Error(text) if text.contains(error));
        assert!(is_refused, "request {number} gets {:.300}", format!("{reply:?}"));
        assert!(data(&group) == data(&before), "request {number} has changed the data");
    }
}

/// The records of keys and indexes, and the system records of scripts, libraries and indexes.
fn data(group: &Group) -> Vec<(Bytes, Bytes)> {
    let mut records: Vec<_> = (HEAD..=8).flat_map(|space| group.pairs(space)).collect();
    records.retain(|(key, _)| key[0] != SYSTEM || matches!(key[1], 0x06..=0x09 | 0x20..=0x22));
    records
}

fn long(bytes: usize) -> String {
    "a".repeat(bytes)
}

fn library(code: &str) -> String {
    format!("FUNCTION LOAD \"#!lua name=a\\n{code}\"")
}

#[test]
fn exceeding_a_setting_undoes_the_whole_request() {
    let low = || {
        Group::with(Limits {
            key_bytes_max: 10,
            value_bytes_max: 5_000,
            reply_bytes_max: 0,
            write_steps_max: 1 << 17,
            write_memory_max: 16 << 20,
            ..Limits::DEFAULT
        })
    };
    for_each_limit!(Limit {
        KeyBytes => {
            check(low(), "SET 12345678901 v", "key-bytes-max");
            check(prepare(low(), &["RPUSH k v"]), "COPY k 12345678901", "key-bytes-max");
        },
        ValueBytes => check(low(), "SETRANGE k 5000 v", "value-bytes-max"),
        ReplyBytes => check(low(), &format!("PUBLISH {} {}", long(4_000), long(5_000)), "reply-bytes-max"),
        WriteSteps => {
            let group = prepare(low(), &["SETRANGE k 4000 v"]);
            check(group, "EVAL 'while true do pcall(redis.pcall, \"KEYS\", \"k\") end' 0", "too many steps");
            check(low(), "EVAL 'while true do end' 0", "the script takes too long");
        },
        WriteMemory => {
            let group = Group::with(Limits { write_memory_max: 16 << 20, ..Limits::DEFAULT });
            check(group, "SETRANGE k 16777000 v", "write-memory-max");
        },
    });
}

#[test]
fn exceeding_a_fixed_limit_undoes_the_whole_request() {
    for_each_limit!(FixedLimit {
        RecordBytes => {
            let copy = format!("COPY k {}", long(3 << 20));
            let mut group = prepare(Group::at_level(FeatureLevel::FIRST), &["RPUSH k v", &copy]);
            group.upgrade();
            check(group, &format!("EXPIRE {} 10", long(3 << 20)), "too long to store");
        },
        // This limit takes long to reach, so it has its own test below.
        Changes => {},
        ChannelBytes => check(after(&[]), &format!("PUBLISH {} v", long(4_097)), "channel names"),
        PatternBytes => for name in ["KEYS", "PUBSUB CHANNELS"] {
            check(after(&[]), &format!("{name} {}", long(4_097)), "patterns are limited");
        },
        PatternWork => {
            let group = after(&[&format!("SET {} v", long(60_000))]);
            check(group, &format!("KEYS *{}b", long(4_000)), "the pattern takes too long");
        },
        PermissionWork => {
            let mut group = Group::with(Limits { write_steps_max: 1 << 26, ..Limits::DEFAULT });
            let patterns: String = (0..100).map(|number| format!(" ~*:{number}")).collect();
            set_user(&mut group, &format!("anna on nopass +@all ~*old*{patterns}"));
            let script = in_script(&format!("DEL{}", format!(" {}:99", long(60_000)).repeat(20)));
            let request = group.machine.users().get(b"anna").unwrap().permit(in_transaction(script));
            check_requests(group, vec![request.unwrap()], "the permission check takes too long");
        },
        SwappedKeys => {
            let pairs: String = (0..50_001).map(|number| format!(" {number} v")).collect();
            check(after(&[&format!("MSET{pairs}")]), "SWAPDB 0 1", "50,000 keys");
        },
        LcsCells => check(after(&["SETRANGE k 4200 v"]), "LCS k k", "too long for LCS"),
        ScriptBytes => check(after(&[]), &format!("SCRIPT LOAD --{}", long(1 << 20)), "cached scripts"),
        LoadingMemory => {
            let group = Group::with(Limits { write_steps_max: 1 << 26, ..Limits::DEFAULT });
            check(group, &library("local s = 'a' for i = 1, 9 do s = s..s..s..s..s..s..s..s..s end"), "loads");
        },
        LuaPattern => {
            let split = "pcall(string.match, ('x,'):rep(250), ('[^,]*,'):rep(250))";
            check(after(&[]), &format!("EVAL \"redis.call('SET', 'k', 1) {split}\" 0"), "too complex");
        },
        LibraryBytes => check(after(&[]), &library(&format!("--{}", long(1 << 20))), "a library is limited"),
        Functions => {
            let code = "for i = 1, 1000 do redis.register_function('a' .. i, function() end) end";
            let mut group = Group::new();
            group.execute(shards::load("other", 0));
            check(group, &library(code), "the limit is 1,000 functions");
        },
        SharedLibraryBytes => {
            // A sharded cluster allows no library in a transaction, so this limit can't split one.
            let (owner, _) = shards::two_shards(Group::with(shards::strict()));
            check_requests(owner, vec![in_transaction(shards::load("a", 0))], "applies to all shards");
        },
        JsonDepth => {
            let line = format!("JSON.SET k $.a {}{}", "[".repeat(127), "]".repeat(127));
            check(after(&["JSON.SET k $ {}"]), &line, "127 levels");
        },
        JsonPath => for line in ["JSON.GET k PATH", "FT.CREATE i ON JSON SCHEMA PATH AS f TAG"] {
            let line = line.replace("PATH", &format!("${}", ".a".repeat(300)));
            check(after(&["JSON.SET k $ 1"]), &line, "too deeply nested");
        },
        JsonRegex => {
            let group = after(&[r#"JSON.SET k $ '["a"]'"#]);
            check(group, r#"JSON.DEL k '$[?(@ =~ "a{5000}")]'"#, "too large");
        },
        ReplyDepth => {
            let group = after(&[&format!("JSON.SET k $ {}{}", "[".repeat(125), "]".repeat(125))]);
            check(group, "JSON.RESP k", "120 nesting levels");
        },
        IndexNameBytes => check(after(&[]), &format!("FT.CREATE {} SCHEMA t TAG", long(257)), "index names"),
        Indexes => {
            let create = |number| format!("FT.CREATE i{number} PREFIX 1 {} SCHEMA t TAG", long(60_000));
            let group = (0..8).fold(Group::new(), |group, number| prepare(group, &[&create(number)]));
            check(group, &create(8), "512 KiB of definitions");
        },
        IndexedContent => {
            let write = format!("HSET k t {}", long((1 << 20) + 1));
            check(after(&["FT.CREATE i SCHEMA t TEXT"]), &write, "would exceed a limit of index 'i'");
        },
        SearchRequest => for (line, error) in oversized_searches() {
            let document = format!("HSET k t '{}'", "x ".repeat(1_025));
            check(after(&["FT.CREATE i SCHEMA t TEXT", &document]), &line, error);
        },
        BloomFilter => check(after(&[]), "BF.RESERVE k 0.001 50000000000", "64 GiB"),
        IndexBacklog => {
            let mut group = Group::with(Limits { chunks_freed_max: 1, ..Limits::DEFAULT });
            for number in 0..70 {
                execute(&mut group, words(&["HSET", &number.to_string(), "v", &long(256 << 10)]));
            }
            let create = "FT.CREATE i SCHEMA v VECTOR FLAT 6 TYPE FLOAT64 DIM 32768 DISTANCE_METRIC L2";
            check(prepare(group, &[create]), "FT.SEARCH i *", "INDEXING");
        },
    });
}

fn oversized_searches() -> [(String, &'static str); 11] {
    let nested = |depth, inner| format!("{}{inner}{}", "(".repeat(depth), ")".repeat(depth));
    let names = |count| (0..count).map(|number| format!(" @f{number}")).collect::<String>();
    [
        (format!("FT.CREATE j PREFIX 257{} SCHEMA t TAG", names(257)), "256 prefixes"),
        (format!("FT.CREATE j SCHEMA {} TAG", long(64 << 10)), "65536 bytes"),
        ("FT.CREATE j SCHEMA v VECTOR FLAT 6 TYPE INT8 DIM 32769 DISTANCE_METRIC L2".into(), "dimensions"),
        (format!("FT.SEARCH i {}", long((1 << 20) + 1)), "longer than"),
        (format!("FT.SEARCH i {}", nested(130, "x")), "levels deep"),
        (format!("FT.SEARCH i %{}%", long(129)), "a fuzzy term"),
        (format!("FT.SEARCH i '\"{}\"'", "x ".repeat(1_025)), "a phrase"),
        (format!("FT.AGGREGATE i *{}", " FILTER 1".repeat(1_026)), "clauses"),
        (format!("FT.AGGREGATE i *{}", " GROUPBY 1 @t".repeat(17)), "GROUPBY can be used"),
        (format!("FT.AGGREGATE i * LOAD 4097{}", names(4_097)), "properties"),
        (format!("FT.AGGREGATE i * FILTER {}", nested(66, "1")), "an expression"),
    ]
}

#[test]
fn a_write_with_many_steps_does_not_run_out_of_revisions() {
    let group =
        Group::with(Limits { write_steps_max: 1 << 26, write_memory_max: 1 << 30, ..Limits::DEFAULT });
    let script = "EVAL \"for n = 1, 2100000 do redis.pcall('INCR', 'k') end\" 0";
    check(group, script, CommandError::TOO_MANY_CHANGES.text());
}

#[test]
fn other_errors_and_level_1_keep_the_rest_of_the_request() {
    for (level, line) in [
        (FeatureLevel::FIRST, "SETRANGE s 100000000 v"),
        (FeatureLevel::FIRST, &format!("KEYS {}", long(4_097))),
        (FeatureLevel::SECOND, "INCR k"),
        (FeatureLevel::SECOND, "FT.CREATE i SCHEMA s GEOSHAPE"),
        (FeatureLevel::SECOND, r#"JSON.DEL k '$[?(@ =~ "(")]'"#),
        (FeatureLevel::SECOND, r#"EVAL "redis.call('UNKNOWN')" 0"#),
        (FeatureLevel::SECOND, &format!("EVAL \"return {{err = '{}'}}\" 0", CommandError::KEY_TOO_LARGE)),
    ] {
        for request in requests(line) {
            let mut group = prepare(Group::at_level(level), &["SET old 1", r#"JSON.SET k $ '["a"]'"#]);
            assert!(matches!(group.run(line), Reply::Error(_)), "{line:.80}");
            group.execute(request);
            assert_eq!([group.get("old"), group.get("{old}new")], [Reply::Nil, value("1")], "{line:.80}");
        }
    }
}
