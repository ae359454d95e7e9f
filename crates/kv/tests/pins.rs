//! Pinned databases, and `cluster-mode strict` as a rehearsal for a split.
//!
//! The keys `b` and `a` hash to slots 3300 and 15495.

use bytes::Bytes;
use pontoon_kv::{
    Change, ClusterMode, Command, CommandError, Database, Index, Limits, Outcome, Refusal, Reply, Slot,
    SplitRefusal, SplitStep, keyspaces,
    registry::{self, BATCH, CommandTree, Spec},
};
use pontoon_resp::{ErrorCode, cluster::SlotRange};

use crate::{
    common::{self, Group, HEAD, command, elements, id_refused, plain, propose, refused, value},
    slots::{SLOW, STRICT, fill, reap, split},
};

const SIDES: [fn(Index) -> SplitStep; 2] = [SplitStep::Commit, SplitStep::Bootstrap];

fn pin(group: &mut Group, database: u8, slot: Option<u16>) -> Outcome {
    let (database, slot) = (Database::new(database).unwrap(), slot.and_then(Slot::new));
    group.apply_one(propose(Change::Pin { database, slot }))
}

/// A cluster whose database 0 is pinned to slot 9000.
fn pinned(limits: Limits) -> Group {
    let mut group = Group::with(limits);
    assert_eq!(pin(&mut group, 0, Some(9000)), Outcome::Done);
    group
}

/// The parent and the child of that cluster. The child has database 0.
fn shards() -> [Group; 2] {
    SIDES.map(|side| {
        let mut group = pinned(STRICT);
        split(&mut group, 8192, side);
        group
    })
}

fn outcome(group: &mut Group, command: Command) -> Outcome {
    let session = group.open_server();
    group.apply_one(plain(session, 1, command))
}

#[test]
fn pins_change_only_before_the_first_split() {
    let mut group = pinned(STRICT);
    assert_eq!([Some(1), None].map(|slot| pin(&mut group, 1, slot)), [Outcome::Done, Outcome::Done]);
    split(&mut group, 8192, SplitStep::Abort);
    assert_eq!(pin(&mut group, 2, Some(0)), Outcome::Done);
    // The first of these leaves the split in progress.
    for end in [SplitStep::Retry, SplitStep::Commit, SplitStep::Bootstrap] {
        let mut group = pinned(STRICT);
        split(&mut group, 8192, end);
        group.restart();
        for (database, slot) in [(0, None), (0, Some(9001)), (1, Some(1))] {
            assert_eq!(pin(&mut group, database, slot), refused(Refusal::Split(SplitRefusal::PinsAreFinal)));
        }
        assert_eq!(pin(&mut group, 0, Some(9000)), Outcome::Done);
    }
}

#[test]
fn a_pinned_database_behaves_like_a_standalone_redis() {
    let ([mut parent, mut child], mut single) = (shards(), Group::new());
    for line in [
        "MSET a 1 b 2 w1 5",
        "BATCH 3 3 UNCHANGED l 0 3 RPUSH l 1 2 INCR b",
        "SORT l BY w* GET w* STORE sorted",
        r#"EVAL "return {redis.call('KEYS', '*'), redis.call('GET', 'b')}" 1 a"#,
        r#"EVAL "return 1" 0"#,
        "SCAN 0 COUNT 2",
        "SCAN 0",
        "DBSIZE",
        "BATCH 2 1 FLUSHDB 3 SET b 1",
        "RANDOMKEY",
        "FLUSHDB",
    ] {
        let request = command(line).through_proxy();
        assert_eq!(child.execute(request.clone()), single.execute(request.clone()), "{line}");
        assert_eq!(
            outcome(&mut parent, request),
            id_refused(Refusal::Moved(Slot::new(9000).unwrap())),
            "{line}"
        );
    }
    // A direct client adds up the results from all shards.
    assert_eq!((parent.read("DBSIZE"), parent.read("RANDOMKEY")), (Reply::Integer(0), Reply::Nil));
    // A channel keeps its own slot.
    assert_eq!(parent.run("SPUBLISH b x"), Reply::Integer(0));
    assert_eq!(parent.execute(Command::check_channels(&["b".into()])), Reply::Integer(0));
}

#[test]
fn a_key_moves_only_to_a_database_with_the_same_pin() {
    let mut group = pinned(STRICT);
    pin(&mut group, 1, Some(9000));
    pin(&mut group, 2, Some(9001));
    group.run("SET a 1");
    for line in ["MOVE a 2", "COPY a a DB 3", r#"EVAL "redis.call('SELECT', 2) redis.call('DBSIZE')" 0"#] {
        assert_eq!(group.run(line), CommandError::CROSS_SLOT.into(), "{line}");
    }
    assert_eq!(group.run("MOVE a 1"), Reply::Integer(1));
}

/// `Group::apply` verifies the counts and the pages after each entry.
#[test]
fn the_reaper_keeps_or_removes_a_pinned_database_as_a_whole() {
    for (side, slots, kept) in [(SIDES[0], "0-8191", 0), (SIDES[1], "8192-16383", 200)] {
        let mut group = Group::with(SLOW);
        let spread = fill(&mut group, &slots.parse::<SlotRange>().unwrap());
        pin(&mut group, 0, Some(8192));
        split(&mut group, 8192, side);
        assert_eq!(elements(group.read("KEYS *")).len(), kept);
        reap(&mut group);
        let counts = keyspaces(group.machine.store(), &group.machine.read_context()).unwrap();
        assert_eq!(counts.iter().map(|counts| counts.keys as usize).sum::<usize>(), kept + spread);
        assert_eq!(group.pairs(HEAD).len(), kept + spread);
        group.clock += 1_000;
        (0..300).for_each(|_| drop(group.apply(&[])));
        assert_eq!(group.read("DBSIZE"), Reply::length(kept as u64 * 22 / 40), "the others have expired");
    }
}

#[test]
fn a_script_may_list_the_keys_of_its_own_slot() {
    let mut group = Group::with(STRICT);
    group.run("SET {b}1 v");
    split(&mut group, 8192, SplitStep::Commit);
    let mut call = |words: &str| group.run(&format!(r#"EVAL "return redis.call(unpack(ARGV))" 1 b {words}"#));
    assert_eq!(elements(call("KEYS {b}*")), [value("{b}1")]);
    assert_eq!(elements(call("SCAN 0 COUNT 9 MATCH {b}*"))[1], Reply::Array(vec![value("{b}1")]));
    for words in ["KEYS {c}*", "KEYS *{b}", "SCAN 0 MATCH {b}* MATCH *"] {
        assert!(matches!(call(words), Reply::Error(error) if ErrorCode::CrossSlot.begins(&error)), "{words}");
    }
}

/// A command with several kinds of arguments: alone, in a transaction, in a script, and in both.
fn requests(spec: &Spec) -> Vec<Command> {
    let script = common::split(r#"EVAL "return redis.pcall(unpack(ARGV))" 0"#);
    let mut requests = Vec::new();
    for arguments in ["a b 1", "a 1", "2 a b", "0 1", "*", "a BY w*"] {
        let mut words: Vec<Bytes> =
            spec.name.split('|').chain(arguments.split(' ')).map(Bytes::from).collect();
        let least = spec.arity.unsigned_abs() as usize;
        words.resize(if spec.arity > 0 { least } else { least.max(words.len()) }, "1".into());
        for database in Database::all().take(2) {
            for words in [words.clone(), [&script[..], &words].concat()] {
                let command = Command::parse(database, &words).unwrap().through_proxy();
                requests.extend([Command::batch([command.clone()]), command]);
            }
        }
    }
    requests
}

fn is_refusal(reply: &Reply) -> bool {
    match reply {
        Reply::Error(error) => {
            ErrorCode::CrossSlot.begins(error) || error.to_lowercase().contains("cluster mode")
        }
        Reply::Array(replies) => replies.iter().any(is_refusal),
        _ => false,
    }
}

#[test]
fn yes_mode_counts_and_strict_mode_refuses_cross_slot_requests() {
    let leaves = |spec: &'static Spec| {
        if spec.subcommands().is_empty() { std::slice::from_ref(spec) } else { spec.subcommands() }
    };
    let mut refusals = 0;
    for spec in registry::specs().flat_map(leaves).filter(|spec| !spec.has(BATCH)) {
        let ([parent, child], counting) =
            (shards(), pinned(Limits { cluster_mode: ClusterMode::Yes, ..STRICT }));
        let mut groups =
            [counting, pinned(STRICT), parent, child].map(|mut group| (group.open_server(), group));
        for (seq, request) in (1..).zip(requests(spec)) {
            let [yes, strict, parent, child] = groups.each_mut().map(|(session, group)| {
                match group.apply_one(plain(*session, seq, request.clone())) {
                    Outcome::Reply(reply) => Some(is_refusal(&reply)),
                    Outcome::IdRefused(Refusal::Moved(_)) => None,
                    other => panic!("{request:?}: {other:?}"),
                }
            });
            let counting = &groups[0].1.machine;
            let is_counted = request.names_several_slots(&counting.members().pins)
                || !counting.cross_slot_writes().is_empty();
            assert_eq!(yes, Some(false), "{request:?}");
            assert_eq!([strict, parent.or(child), child.or(parent)], [Some(is_counted); 3], "{request:?}");
            refusals += usize::from(is_counted);
        }
    }
    assert!(refusals > 500, "{refusals}");
}
