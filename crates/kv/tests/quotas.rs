//! Database sizes, and the requests that a full database or full disks refuse.
//!
//! `Group::apply` recomputes all sizes after each entry, so every other test checks them too.

use bytes::Bytes;
use pontoon_kv::{
    Command, Database, DiskSpace, Entry,
    EvictionPolicy::{self, AllKeys, NoEviction},
    Limits, Outcome, Proposals, Proposer, Quota, Reader, Reply, SplitStep, sole_key, verify,
};
use pontoon_resp::{ErrorCode, cluster::SlotRange};

use crate::{
    common::*,
    requeues::{pop, requeue},
    slots::{self, SLOW},
};

/// Takes a job and stores its result, as a queue library's worker does.
const WORK: &str = "EVAL \"redis.call('APPEND', 'results', ARGV[1]) return redis.call('RPOP', KEYS[1])\" 1";

/// Commands that each take, move or acknowledge an element of [`with_queues`], in this order.
const CONSUMERS: [&str; 18] = [
    "LPOP list",
    "BRPOP list 0",
    "LMPOP 1 list LEFT",
    "LMOVE list moved LEFT LEFT",
    "RPOPLPUSH list pushed",
    "BLMOVE list awaited LEFT LEFT 0",
    "LMOVEM list batch LEFT LEFT COUNT 2 OBO",
    "BLMOVEM list exact LEFT LEFT 0 EXACTLY 2 BULK",
    "LREM list 1 job",
    "SMOVE set taken a",
    "SPOP set",
    "ZPOPMIN zset",
    "BZPOPMIN zset 0",
    "ZREM zset c",
    "XREADGROUP GROUP g first STREAMS stream >",
    "XAUTOCLAIM stream g second 0 0",
    "XACK stream g 1",
    "XDEL stream 1",
];

pub(crate) fn database(number: u8) -> Database {
    Database::new(number).unwrap()
}

pub(crate) fn size(group: &Group, number: u8) -> u64 {
    group.machine.database_bytes(database(number)).unwrap()
}

pub(crate) fn set_quota(group: &mut Group, number: u8, bytes_max: u64, policy: EvictionPolicy) {
    let mut limits = group.limits;
    limits.quotas.set(database(number), Quota { bytes_max, policy });
    group.set_limits(limits);
}

pub(crate) fn command_in(number: u8, line: &str) -> Command {
    Command::parse(database(number), &split(line)).unwrap()
}

pub(crate) fn is_oom(reply: &Reply) -> bool {
    matches!(reply, Reply::Error(error) if ErrorCode::OutOfMemory.begins(error))
}

fn is_disk_full(reply: &Reply) -> bool {
    matches!(reply, Reply::Error(error) if ErrorCode::DiskFullScript.begins(error))
}

fn has_error(reply: &Reply) -> bool {
    match reply {
        Reply::Array(replies) => replies.iter().any(has_error),
        _ => matches!(reply, Reply::Error(_)),
    }
}

/// Lowers the limit of database 0 to its current size.
fn make_full(group: &mut Group) {
    set_quota(group, 0, size(group, 0), NoEviction);
}

/// All records except for the sessions, the log position and the count of work done.
fn data(group: &Group) -> Vec<(Bytes, Bytes)> {
    const SLOW_STEPS: &[u8] = &[SYSTEM, 0x0c];
    (HEAD..u8::MAX).flat_map(|space| group.pairs(space)).filter(|(key, _)| *key != SLOW_STEPS).collect()
}

fn with_queues() -> Group {
    let mut group = Group::new();
    group.run(&format!("RPUSH list{}", " job".repeat(100)));
    for line in
        ["SADD set a b c", "ZADD zset 1 a 2 b 3 c 4 d", "XADD stream 1 f v", "XGROUP CREATE stream g 0"]
    {
        group.run(line);
    }
    group
}

/// Executes a write with an id, whose proposer has seen this much disk space.
pub(crate) fn execute_with(group: &mut Group, disk_space: DiskSpace, command: Command) -> Reply {
    let (client, server) = (group.open(), group.open_server());
    let proposals = [with_id(server, 1, write_id(client, 1, 1), command)];
    let data = Proposals::encode_with_proposer(Some(Proposer { slow_steps: 0, disk_space }), &proposals);
    let outcome = group.machine.apply(&[Entry { data, ..group.entry(&[]) }]).unwrap().remove(0).1;
    group.apply_one(close(client));
    let Outcome::Reply(reply) = outcome else { panic!("{outcome:?}") };
    reply
}

#[test]
fn a_string_counts_its_key_its_value_and_64_bytes() {
    let mut group = Group::new();
    for (line, sizes) in [
        ("SET k abc", [68, 0]),
        ("SET k a", [66, 0]),
        ("SETRANGE k 9999 x", [10_065, 0]),
        ("RENAME k key", [10_067, 0]),
        ("COPY key c DB 1", [10_067, 10_065]),
        ("SET key v PX 100", [68, 10_065]),
        ("SWAPDB 0 1", [10_065, 68]),
        ("BATCH 3 3 SET a 1 1 FLUSHDB 3 SET b 12", [67, 68]),
        ("MOVE b 1", [0, 135]),
    ] {
        group.run(line);
        assert_eq!([size(&group, 0), size(&group, 1)], sizes, "after {line}");
    }
    group.idle(100);
    assert_eq!(size(&group, 1), 67, "one key has expired");
}

#[test]
fn memory_usage_is_close_to_the_length_of_the_elements() {
    for add in ["RPUSH k @", "HSET k # @", "SADD k @", "XADD k * f @"] {
        for length in [200, 300, 1_100, 4_000, 20_000] {
            let mut group = Group::new();
            let one = |number: u64| {
                command(&add.replace('#', &number.to_string()).replace('@', &format!("{number:0length$}")))
            };
            group.execute(Command::batch((0..30).map(one).collect::<Vec<_>>()));
            assert_eq!(group.read("MEMORY USAGE k"), Reply::length(size(&group, 0)));
            let percent = 100 * size(&group, 0) / (30 * length as u64);
            assert!((100..130).contains(&percent), "{add} with {length} bytes: {percent}%");
        }
    }
}

#[test]
fn verify_detects_an_incorrect_size() {
    let key = sole_key(&get("k")).unwrap();
    let (long, longer) = ("v".repeat(500), "v".repeat(501));
    let list = format!("RPUSH k a{}", " element".repeat(1_000));
    for (first, second, finding) in [
        (format!("SET k {long}"), format!("SET k {longer}"), "of database 0"),
        (list, "LSET k 0 \"\"".to_string(), "its recorded size is wrong"),
    ] {
        let mut group = Group::new();
        group.run(&first);
        let stale = group.machine.store().get(&key).unwrap();
        group.run(&second);
        group.machine.store_mut().tamper(key.clone(), stale);
        let error = verify(group.machine.store()).unwrap_err().to_string();
        assert!(error.contains(finding), "{error}");
    }
}

#[test]
fn a_full_database_refuses_to_grow_and_changes_nothing() {
    let mut group = with_queues();
    group.run("SET lock me");
    make_full(&mut group);
    let before = data(&group);
    for line in [
        "SET new v EX 100",
        "APPEND lock !",
        "SETRANGE lock 20000 x",
        "RPUSH list job",
        "XADD stream * f v",
        "COPY set copy",
        "BATCH 2 2 DEL lock 3 SET longer-lock me",
        "BATCH 2 1 FLUSHALL 4 SETRANGE k 20000 x",
        "BATCH 2 5 COPY lock lock DB 1 3 SET new v",
        "EVAL \"redis.pcall('SET', 'new', 1) return 1\" 0",
        "EVAL \"redis.call('SET', 'new', 1) error('late')\" 0",
    ] {
        let reply = group.run(line);
        assert!(is_oom(&reply) && format!("{reply:?}").contains("db0-bytes-max"), "{line}: {reply:?}");
        assert_eq!(data(&group), before, "{line}");
    }
    assert_eq!(group.execute(command_in(1, "SET new v")), Reply::Ok);
}

#[test]
fn a_full_database_accepts_writes_that_need_no_room() {
    let mut group = with_queues();
    group.run("MSET lock me n 1");
    set_quota(&mut group, 0, 1, NoEviction);
    for line in [
        "SET lock us PX 100",
        "SET lock others NX",
        "EXPIRE lock 100",
        "INCR n",
        "BATCH 2 3 SET k v 2 DEL lock",
        "EVAL \"redis.call('SET', 'temporary', 1) return redis.call('DEL', 'temporary')\" 0",
        "LTRIM list 0 9",
        "FLUSHDB",
    ] {
        assert!(!has_error(&group.run(line)), "{line}");
    }
}

#[test]
fn deleting_or_raising_the_limit_lets_writes_resume() {
    let mut group = Group::new();
    set_quota(&mut group, 0, 100, NoEviction);
    let refuses = |group: &mut Group, keys: [&str; 2]| keys.map(|key| is_oom(&group.execute(set(key, "v"))));
    assert_eq!(refuses(&mut group, ["a", "b"]), [false, false], "the write that crosses the limit succeeds");
    group.run("DEL a");
    assert_eq!(refuses(&mut group, ["c", "d"]), [false, true]);
    set_quota(&mut group, 0, 133, NoEviction);
    group.restart();
    assert_eq!(refuses(&mut group, ["d", "e"]), [false, true]);
    set_quota(&mut group, 0, 0, NoEviction);
    assert_eq!(refuses(&mut group, ["e", "f"]), [false, false]);
}

#[test]
fn a_delayed_duplicate_of_a_refused_write_is_refused_too() {
    let mut group = with_queues();
    make_full(&mut group);
    let session = group.open();
    let refusal = group.once(session, 1, 1, set("k", "v"));
    group.run("FLUSHDB");
    assert_eq!(group.once(session, 1, 1, set("k", "v")), refusal);
    assert_eq!(group.get("k"), Reply::Nil);
}

#[test]
fn consumers_keep_working_in_a_full_database() {
    let (mut full, mut roomy) = (with_queues(), with_queues());
    set_quota(&mut full, 0, 1, NoEviction);
    for line in CONSUMERS {
        assert!(!command(line).stores_data(), "a server would refuse {line}");
        assert!(!has_error(&execute_with(&mut full, DiskSpace::Exhausted, command(line))), "{line}");
        roomy.run(line);
        assert_eq!(size(&full, 0), size(&roomy, 0), "{line}");
    }
}

#[test]
fn a_transaction_that_consumes_may_also_store_data() {
    let mut group = with_queues();
    make_full(&mut group);
    for line in CONSUMERS {
        let work = Command::batch([append("results", [0; 200]), command(line)]);
        assert!(work.may_consume(), "a server would refuse {line}");
        let before = data(&group);
        assert!(is_disk_full(&execute_with(&mut group, DiskSpace::Exhausted, work.clone())), "{line}");
        assert_eq!(data(&group), before, "{line}");
        assert!(!has_error(&execute_with(&mut group, DiskSpace::Low, work)), "{line}");
    }
}

#[test]
fn consuming_nothing_earns_no_headroom() {
    let mut group = with_queues();
    group.run("XREADGROUP GROUP g c STREAMS stream >");
    make_full(&mut group);
    let misses = [
        "LPOP none",
        "LPOP list 0",
        "LPOP set",
        "LREM list 0 none",
        "ZREM zset none",
        "XACK stream g 9",
        "XREADGROUP GROUP g c STREAMS stream >",
    ];
    let misses = misses.map(|line| Command::batch([command(line), set("k", "v")]));
    for work in misses.into_iter().chain([command(&format!("{WORK} none result"))]) {
        assert!(is_oom(&group.execute(work.clone())), "{work:?}");
        assert!(is_disk_full(&execute_with(&mut group, DiskSpace::Low, work.clone())), "{work:?}");
    }
}

#[test]
fn the_headroom_for_draining_is_bounded() {
    let hard_limit = |bytes_max| Quota { bytes_max, policy: NoEviction }.full_bytes(true);
    assert_eq!([1 << 20, 4 << 30].map(hard_limit), [65 << 20, 5 << 30]);
    let mut group = with_queues();
    set_quota(&mut group, 0, 500, NoEviction);
    let work = format!("{WORK} list {}", "r".repeat(1_000));
    let done = (0..100).take_while(|_| group.run(&work) == value("job")).count() as u64;
    assert!(is_oom(&group.run(&work)));
    assert!((hard_limit(500)..hard_limit(500) + 1_000).contains(&size(&group, 0)));
    assert_eq!(group.read("LLEN list"), Reply::length(100 - done), "a refused worker keeps its job queued");
}

#[test]
fn a_worker_gets_a_large_job_until_the_disks_are_exhausted() {
    let (mut group, job) = (Group::new(), "j".repeat(20_000));
    group.run(&format!("RPUSH list {job} {job}"));
    let work = command(&format!("{WORK} list result"));
    assert!(execute_with(&mut group, DiskSpace::Low, work.clone()) == value(&job));
    assert!(is_disk_full(&execute_with(&mut group, DiskSpace::Exhausted, work)));
    assert!(execute_with(&mut group, DiskSpace::Exhausted, command("RPOPLPUSH list active")) == value(&job));
}

#[test]
fn a_requeue_is_exempt_from_the_limit() {
    let mut group = with_queues();
    set_quota(&mut group, 0, 1, NoEviction);
    let session = pop(&mut group, &command("BRPOP list 0"));
    assert_eq!(requeue(&mut group, session), integer(1));
    assert_eq!(group.read("LLEN list"), Reply::Integer(100));
}

#[test]
fn keys_may_leave_a_full_database_but_not_enter_it() {
    let mut group = Group::new();
    group.run("MSET a 1 b 1");
    group.execute(command_in(1, "MSET x 1 y 1 z 1"));
    set_quota(&mut group, 0, 1, NoEviction);
    let before = data(&group);
    let script = "EVAL \"redis.call('SELECT', 0) redis.call('SET', 'x', 1)\" 0";
    for line in ["MOVE x 0", "COPY x x DB 0", "SWAPDB 0 1", script] {
        assert!(is_oom(&group.execute(command_in(1, line))), "{line}");
        assert_eq!(data(&group), before, "{line}");
    }
    for line in ["COPY a a DB 1", "MOVE b 1", "SWAPDB 0 2"] {
        assert!(!has_error(&group.run(line)), "{line}");
    }
    assert_eq!([0, 1, 2].map(|number| size(&group, number)), [0, 5 * 66, 66]);
}

#[test]
fn only_databases_with_the_same_policy_can_be_swapped() {
    let mut group = with_queues();
    set_quota(&mut group, 1, 1 << 20, AllKeys);
    assert!(has_error(&group.run("SWAPDB 0 1")));
    assert_eq!(size(&group, 1), 0);
    set_quota(&mut group, 0, 2 << 20, AllKeys);
    assert_eq!(group.run("SWAPDB 0 1"), Reply::Ok);
    assert_eq!(group.machine.limits().quotas, group.limits.quotas, "settings stay with their numbers");
}

#[test]
fn an_import_ignores_limits_and_policies() {
    let mut group = Group::new();
    set_quota(&mut group, 0, 1, NoEviction);
    set_quota(&mut group, 1, 1, AllKeys);
    group.run("IMPORT BEGIN 0 id source");
    for (done, operation) in ["SET a 1", "SET b 1", "SWAPDB 0 1", "SET c 1"].iter().enumerate() {
        assert_eq!(group.run(&format!("IMPORT APPLY 1 {done} 0 position 0 3 {operation}")), Reply::Ok);
    }
    group.run("BATCH 2 4 IMPORT CUTOVER 1 1 3 IMPORT FINISH 1");
    assert!(is_oom(&group.run("SET d 1")));
}

#[test]
fn a_shard_is_not_charged_for_the_keys_that_it_has_lost() {
    let mut sizes = Vec::new();
    for (side, tag) in [(SplitStep::Commit as fn(_) -> _, "{b}"), (SplitStep::Bootstrap, "{a}")] {
        let mut group = Group::with(SLOW);
        slots::fill(&mut group, &SlotRange::ALL);
        let (whole, write) = (size(&group, 9), command_in(9, &format!("APPEND {tag} v")));
        set_quota(&mut group, 9, 1, NoEviction);
        slots::split(&mut group, 8192, side);
        assert_eq!(size(&group, 9), whole, "the reaper is still counting");
        assert_eq!(group.execute(write.clone()), Reply::Integer(1));
        slots::reap(&mut group);
        assert!(is_oom(&group.execute(write)));
        sizes.push((whole, size(&group, 9) - 68));
    }
    assert_eq!(sizes[0].1 + sizes[1].1, sizes[0].0);
}

#[test]
fn a_volatile_cache_that_cannot_evict_enough_refuses_writes() {
    let mut limits = Limits::DEFAULT;
    limits.quotas.set(Database::FIRST, Quota { bytes_max: 10_000, policy: EvictionPolicy::Volatile });
    let mut group = Group::with(limits);
    let is_refused = |reply| matches!(reply, Reply::Error(error) if error.starts_with("OOM "));
    group.run("SET item v EX 100");
    group.run(&format!("SADD tags {}", "t".repeat(20_000)));
    assert!(is_refused(group.run("SET next v EX 100")));
    assert_eq!(group.run("EXPIRE tags 100"), Reply::Integer(1));
    assert_eq!(group.run("SET next v EX 100"), Reply::Ok);
    group.run("PERSIST tags");
    assert!(is_refused(group.run("SET last v EX 100")));
}
