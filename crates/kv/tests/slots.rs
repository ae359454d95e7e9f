//! `cluster-mode strict`, and the slots that a shard has lost.
//!
//! The tags `{b}`, `{c}` and `{a}` hash to slots 3300, 7365 and 15495.

use std::sync::{Arc, Mutex};

use pontoon_kv::{
    Addresses, Change, ClusterMode, Command, CommandError, DirectoryId, EventFlags, Index, Levels, Limits,
    MemberPurpose, Message, NodeId, Observer, Outcome, Refusal, Reply, Seq, SessionId, Slot, SplitStep,
    Unanswered, WriteBatch, WriteId, WriteKind, blocking::Waiter, keyspaces, read, read_record,
};
use pontoon_resp::cluster::SlotRange;

use crate::common::*;

pub(crate) const STRICT: Limits = Limits { cluster_mode: ClusterMode::Strict, ..Limits::DEFAULT };
/// With these limits, the reaper needs many entries.
pub(crate) const SLOW: Limits = Limits { chunks_freed_max: 1, keyspace_events: EventFlags::MAX.0, ..STRICT };
const SET_BOTH: &str = r#"EVAL "redis.call('SET', ARGV[1], 1) redis.pcall('SET', ARGV[2], 1) return 1" 0"#;

/// Splits the shard in one entry, and continues as the parent (`Commit`) or as the child
/// (`Bootstrap`).
pub(crate) fn split(group: &mut Group, at: u16, end: fn(Index) -> SplitStep) {
    let number = Index(group.machine.applied().index.0 + 1);
    let join = Change::Join {
        directory: DirectoryId(number.0.into()),
        addresses: Addresses { peer: number.to_string(), client: String::new() },
        levels: Levels::KNOWN,
        purpose: MemberPurpose::Split { at: None },
    };
    let begin = SplitStep::Begin { at: Slot::new(at).unwrap(), servers: 1 };
    let [begin, cut, end] = [begin, SplitStep::Cut(number), end(number)].map(Change::Split);
    assert!(
        group.apply(&[join, begin, cut, end].map(propose))[1..].iter().all(|done| *done == Outcome::Done)
    );
}

fn moved(key: &str) -> Outcome {
    id_refused(Refusal::Moved(Slot::of(key.as_bytes())))
}

/// The outcome of a request in the log.
fn outcome(group: &mut Group, line: &str) -> Outcome {
    let session = group.open_server();
    group.apply_one(plain(session, 1, command(line)))
}

/// Stores 200 keys of several kinds in each of two databases, and returns those in these slots.
pub(crate) fn fill(group: &mut Group, slots: &SlotRange) -> usize {
    let long = "v".repeat(9_000);
    let writes = (0..200).flat_map(|number| {
        let write = match number % 40 {
            0 => format!("SET k{number} {long}"),
            1 => format!("RPUSH k{number} {long} {long}"),
            2..10 => format!("HSETEX k{number} PX 500 FIELDS 1 f v"),
            10..20 => format!("SET k{number} v PX 500"),
            _ => format!("SET k{number} v"),
        };
        [command(&write), command(&format!("COPY k{number} k{number} DB 9"))]
    });
    // Each command has its own slot, so a `BATCH` would be refused.
    let session = group.open_server();
    group.apply(&(1..).zip(writes).map(|(seq, write)| plain(session, seq, write)).collect::<Vec<_>>());
    (0..200).filter(|number| slots.contains(Slot::of(format!("k{number}").as_bytes()))).count()
}

fn slots(first: u16, last: u16) -> SlotRange {
    SlotRange { first: Slot::new(first).unwrap(), last: Slot::new(last).unwrap() }
}

/// Applies empty entries until the reaper is idle, and restarts the machine after each.
pub(crate) fn reap(group: &mut Group) {
    for _ in 0..1_000 {
        group.apply(&[]);
        group.restart();
        if !group.machine.has_work() {
            return;
        }
    }
    panic!("the reaper never ends");
}

#[test]
fn a_cross_slot_request_changes_nothing() {
    let mut group = Group::with(STRICT);
    for line in [
        "MSET a 1 b 1",
        "RENAME a b",
        "BATCH 2 3 SET a 1 3 SPUBLISH b x",
        "BATCH 2 3 UNCHANGED b 0 3 SET a 1",
        r#"EVAL "return redis.call('SET', 'a', 1)" 1 b"#,
        &format!("{SET_BOTH} a b"),
        r#"BATCH 2 3 SET a 1 3 EVAL "return redis.pcall('GET', 'b')" 0"#,
        // Even a failed command determines the slot.
        r#"EVAL "redis.pcall('LSET', 'b', 0, 0) redis.call('SET', 'a', 1)" 0"#,
        r#"EVAL_RO "redis.pcall('GET', 'a') redis.pcall('GET', 'b')" 0"#,
    ] {
        assert_eq!(group.serve(line), CommandError::CROSS_SLOT.into(), "{line}");
        assert_eq!(group.pairs(HEAD), [], "{line}");
    }
    assert_eq!(group.run(&format!("{SET_BOTH} a {{a}}b")), Reply::Integer(1));
}

#[test]
fn without_strict_only_undeclared_cross_slot_access_is_reported() {
    let mut group = Group::with(Limits { cluster_mode: ClusterMode::Yes, ..STRICT });
    for (line, expected) in [
        (&format!("{SET_BOTH} a b")[..], &["eval"][..]),
        (&format!("{SET_BOTH} a {{a}}b"), &[]),
        ("SWAPDB 0 1", &["swapdb"]),
        ("SORT l BY w*", &["sort"]),
        ("SORT l BY {l}w* GET #", &[]),
        ("MSET a 1 b 1", &[]),
    ] {
        assert!(
            matches!(outcome(&mut group, line), Outcome::Reply(reply) if !matches!(reply, Reply::Error(_)))
        );
        let names: Vec<_> = group.machine.cross_slot_writes().iter().map(|(name, _)| *name).collect();
        assert_eq!(names, expected, "{line}");
    }
}

#[test]
fn an_import_may_use_all_slots_of_the_shard() {
    let mut group = Group::with(STRICT);
    split(&mut group, 8192, SplitStep::Commit);
    group.run("IMPORT BEGIN 0 id source");
    assert_eq!(outcome(&mut group, "IMPORT APPLY 1 0 0 p 0 7 MSET b 1 a 1 c 1"), moved("a"));
    assert_eq!(group.pairs(HEAD), []);
    assert_eq!(group.run("IMPORT APPLY 1 0 0 p 0 5 MSET b 1 c 1"), Reply::Ok);
}

#[test]
fn a_write_for_a_lost_slot_changes_nothing() {
    let mut group = Group::with(STRICT);
    group.run("SET b kept");
    split(&mut group, 8192, SplitStep::Commit);
    for line in [
        "SET a 1",
        "GET a",
        "SPUBLISH a x",
        "BATCH 2 3 UNCHANGED a 0 1 FLUSHALL",
        r#"EVAL "return redis.pcall('SET', 'a', 1)" 0"#,
        r#"BATCH 1 3 EVAL "redis.pcall('SPUBLISH', 'a', 1)" 0"#,
    ] {
        assert_eq!(outcome(&mut group, line), moved("a"), "{line}");
        assert_eq!(group.get("b"), value("kept"), "{line}");
    }
    // A write without a key can't precede the lost slot.
    let flush = group.run(r#"EVAL "redis.call('FLUSHALL') return redis.pcall('SET', 'a', 1)" 0"#);
    assert!(matches!(flush, Reply::Error(error) if error.starts_with("CROSSSLOT")));
    assert_eq!(group.get("b"), value("kept"));
    assert_eq!(group.run("MSET a 1 b 1"), CommandError::CROSS_SLOT.into());
    let forged = outcome(&mut group, r#"EVAL "return redis.error_reply('MOVED 1 a:1')" 0"#);
    assert!(matches!(forged, Outcome::Reply(_)));
}

#[test]
fn a_read_checks_the_slots_of_the_state_that_it_reads() {
    let mut group = Group::new();
    group.run("SET a 1");
    let old = group.machine.read_context();
    group.set_limits(STRICT);
    split(&mut group, 8192, SplitStep::Commit);
    reap(&mut group);
    let view = group.machine.view();
    let context = old.on_view(&view).unwrap();
    for line in ["GET a", "UNCHANGED a 0", "REVISION a", r#"EVAL_RO "return redis.pcall('GET', 'a')" 0"#] {
        let refused = Err(Unanswered::Moved(Slot::of(b"a")));
        assert_eq!(read(&view, &command(line), &context).unwrap(), refused, "{line}");
    }
    assert_eq!(read_record(&get("a"), None, &context), None);
}

#[test]
fn every_shard_answers_a_barrier() {
    let mut group = Group::with(STRICT);
    split(&mut group, 8192, SplitStep::Bootstrap);
    assert_eq!(
        read_record(&Command::barrier(), None, &group.machine.read_context()),
        Some(Reply::Integer(0))
    );
    assert_eq!(group.execute(Command::barrier()), Reply::Integer(0));
}

#[test]
fn a_recorded_reply_takes_precedence_over_moved() {
    let mut group = Group::with(STRICT);
    let session = group.open();
    assert_eq!(group.once(session, 1, 1, increment("a", 1)), integer(1));
    split(&mut group, 8192, SplitStep::Commit);
    let sessions = group.pairs(SESSION);
    assert_eq!(group.once(session, 2, 2, increment("a", 1)), moved("a"));
    assert_eq!(group.pairs(SESSION), sessions, "nothing is recorded or acknowledged");
    assert_eq!(group.once(session, 1, 1, increment("a", 1)), integer(1));

    let ordered = |session, seq: u64| {
        let kind = WriteKind::Ordered { after: Seq(seq - 1) };
        WriteId { kind, ..write_id(session, seq, 1) }
    };
    let writes = [(ordered(session, 2), set("a", "")), (ordered(session, 3), set("b", ""))];
    assert_eq!(group.apply_with_ids(writes), [moved("a"), id_refused(Refusal::OutsideWindow)]);

    let (unknown, expired) = (SessionId(5), id_refused(Refusal::SessionUnknown));
    assert_eq!(group.once(unknown, 1, 1, set("a", "")), moved("a"));
    assert_eq!(group.once(unknown, 1, 1, set("b", "")), expired);
    assert_eq!(group.apply_with_ids([(ordered(unknown, 1), set("a", ""))]), [expired]);
}

#[test]
fn scans_stay_within_the_slots_while_unowned_keys_remain() {
    let (mut group, kept) = (Group::with(SLOW), slots(4000, 11_999));
    let own = fill(&mut group, &kept);
    split(&mut group, 12_000, SplitStep::Commit);
    split(&mut group, 4000, SplitStep::Bootstrap);
    assert_eq!(group.pairs(HEAD).len(), 400);
    let scan = |cursor: u64| elements(group.read(&format!("SCAN {cursor} COUNT 1000")));
    let all = group.read("KEYS *");
    assert_eq!(elements(all.clone()).len(), own);
    for cursor in [0, 1, kept.first.first_cursor()] {
        assert_eq!(scan(cursor), [value("0"), all.clone()]);
    }
    for cursor in [Slot::new(12_000).unwrap().first_cursor(), 1 << 48] {
        assert_eq!(scan(cursor), [value("0"), Reply::Array(Vec::new())]);
    }
    let mut drawn: Vec<_> = (0..30).map(|_| string(group.run("RANDOMKEY"))).collect();
    assert!(drawn.iter().all(|key| kept.contains(Slot::of(key))));
    drawn.sort();
    drawn.dedup();
    assert!(drawn.len() > 20, "{drawn:?}");
}

#[test]
fn a_small_shard_has_exact_counts_right_after_the_split() {
    let mut group = Group::with(STRICT);
    let own = fill(&mut group, &slots(8192, 16_383)) as u64;
    split(&mut group, 8192, SplitStep::Bootstrap);
    let counts = keyspaces(group.machine.store(), &group.machine.read_context()).unwrap();
    assert_eq!(counts.iter().map(|keyspace| keyspace.keys).collect::<Vec<_>>(), [own; 2]);
}

/// `Group::apply` verifies the counts and the pages after each entry.
#[test]
fn the_reaper_counts_and_then_removes_unowned_keys() {
    let mut group = Group::with(SLOW);
    let own = fill(&mut group, &slots(4000, 11_999));
    group.execute(Command::claim("queue".into(), Waiter { node: NodeId(1), client: 1 }, 10_000));
    let claims = |group: &Group| group.pairs(SYSTEM).iter().filter(|(key, _)| key[1] == 0x12).count();
    assert_eq!(claims(&group), 1);
    split(&mut group, 12_000, SplitStep::Commit);
    (0..15).for_each(|_| drop(group.apply(&[])));
    assert!(group.machine.has_work() && group.pairs(HEAD).len() < 400, "the first removal has begun");
    split(&mut group, 4000, SplitStep::Bootstrap);
    let records = group.pairs(HEAD).len();
    (0..7).for_each(|_| drop(group.apply(&[])));
    assert_eq!(group.read("DBSIZE"), Reply::length(own as u64));
    assert!(group.pairs(HEAD).len() > records - 20, "counting comes first");
    reap(&mut group);
    assert_eq!((group.pairs(HEAD).len(), claims(&group)), (2 * own, 0));
}

#[test]
fn a_shard_keeps_the_keys_at_both_ends_of_its_slots() {
    let mut group = Group::with(STRICT);
    let in_slot = |slot| (0..).map(|n| n.to_string()).find(|key| Slot::of(key.as_bytes()).number() == slot);
    let keys = [99, 100, 101, 102].map(|slot| in_slot(slot).unwrap());
    keys.iter().for_each(|key| drop(group.execute(set(key, "v"))));
    split(&mut group, 102, SplitStep::Commit);
    split(&mut group, 100, SplitStep::Bootstrap);
    reap(&mut group);
    assert_eq!(elements(group.read("KEYS *")), [value(&keys[1]), value(&keys[2])]);
    assert_eq!(group.pairs(HEAD).len(), 2);
}

#[test]
fn a_flush_at_any_stage_of_reaping_leaves_nothing_behind() {
    for entries in [0, 5, 30] {
        let mut group = Group::with(SLOW);
        fill(&mut group, &SlotRange::ALL);
        split(&mut group, 8192, SplitStep::Commit);
        (0..entries).for_each(|_| drop(group.apply(&[])));
        group.run("FLUSHDB");
        group.run("SET b 1");
        (0..15).for_each(|_| drop(group.apply(&[])));
        assert_eq!(group.read("DBSIZE"), Reply::Integer(1));
        group.run("FLUSHALL");
        group.set_limits(STRICT);
        reap(&mut group);
        assert!([HEAD, CHUNK, EXPIRY, ORPHAN].iter().all(|space| group.pairs(*space).is_empty()));
    }
}

#[derive(Debug, Clone, Default)]
struct Events {
    /// The keys of the events.
    keys: Arc<Mutex<Vec<Slot>>>,
    kept: Arc<Mutex<Vec<SlotRange>>>,
}

impl Observer for Events {
    fn on_entries(&self, _: Index, _: &WriteBatch, messages: Vec<Message>) {
        let events = messages.iter().filter(|message| message.channel.starts_with(b"__keyevent"));
        self.keys.lock().unwrap().extend(events.map(|event| Slot::of(&event.text)));
    }

    fn on_slots_lost(&self, kept: SlotRange) {
        self.kept.lock().unwrap().push(kept);
    }

    fn on_snapshot(&self) {}
}

#[test]
fn unowned_keys_expire_and_are_removed_without_events() {
    let (mut group, events, kept) = (Group::with(SLOW), Events::default(), slots(0, 8191));
    fill(&mut group, &kept);
    group.machine.set_observer(Box::new(events.clone()));
    split(&mut group, 8192, SplitStep::Commit);
    group.clock += 1_000;
    (0..300).for_each(|_| drop(group.apply(&[])));
    assert!(!group.machine.has_work());
    let keys = events.keys.lock().unwrap();
    assert!(!keys.is_empty() && keys.iter().all(|slot| kept.contains(*slot)), "{keys:?}");
    assert_eq!(*events.kept.lock().unwrap(), [kept]);
}
