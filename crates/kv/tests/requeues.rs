//! A proxy puts back the elements of a pop whose client has left.

use pontoon_kv::{
    Command, CommandError, Database, FeatureLevel, Limits, NodeId, Outcome, Refusal, Reply, Seq, SessionId,
    SessionKind, WriteId, WriteKind, blocking::Waiter,
};

use crate::{common::*, owners::linked};

const ATTEMPT: WriteKind = WriteKind::Attempt { after: Seq(0) };

/// Opens a proxy's session, in which a client attempts a blocking command.
pub(crate) fn pop(group: &mut Group, pop: &Command) -> SessionId {
    let session = group.open_kind(SessionKind::Client(linked(1, "secret")));
    assert!(matches!(attempt(group, session, pop), Outcome::Reply(_)));
    session
}

/// Attempts a blocking command at its last key.
fn attempt(group: &mut Group, session: SessionId, pop: &Command) -> Outcome {
    let source = pop.blocking_call().unwrap().unwrap().sources.pop().unwrap();
    let turn = source.attempt_in_turn(Waiter { node: NodeId(1), client: 1 }, 0, Vec::new());
    let id = WriteId { kind: ATTEMPT, sender: linked(2, "secret"), ..write_id(session, 1, 1) };
    group.apply_with_ids([(id, turn)]).remove(0)
}

pub(crate) fn requeue(group: &mut Group, session: SessionId) -> Outcome {
    requeue_as(group, session, 2, "secret")
}

fn requeue_as(group: &mut Group, session: SessionId, seq: u64, secret: &str) -> Outcome {
    let id = WriteId { kind: WriteKind::Requeue, sender: linked(1, secret), ..write_id(session, seq, seq) };
    group.apply_with_ids([(id, Command::barrier())]).remove(0)
}

#[test]
fn a_requeue_undoes_each_kind_of_pop_exactly_once() {
    let mut group = Group::new();
    group.run(&format!("RPUSH l a \"\" c {}", "long".repeat(5_000)));
    group.run("ZADD z -inf a 5e-324 b 0.1 c 1.7976931348623157e308 d inf e");
    let contents = |group: &Group| [group.read("LRANGE l 0 -1"), group.read("ZRANGE z 0 -1 WITHSCORES")];
    let before = contents(&group);
    for (line, count) in [
        ("BLPOP none l 0", 1),
        ("BRPOP l 0", 1),
        ("BLMPOP 0 2 right l left COUNT 3", 3),
        ("BLMPOP 0 1 l RIGHT COUNT 9", 4),
        ("BZPOPMIN none z 0", 1),
        ("BZPOPMAX z 0", 1),
        ("BZMPOP 0 1 z MIN COUNT 3", 3),
        ("BZMPOP 0 1 z MAX COUNT 9", 5),
    ] {
        assert!(command(line).is_requeueable(), "{line}");
        let session = pop(&mut group, &command(line));
        assert_ne!(contents(&group), before, "{line}");
        for _ in 0..2 {
            group.restart();
            assert_eq!(requeue(&mut group, session), integer(count), "{line}");
        }
        assert_eq!(requeue_as(&mut group, session, 3, "secret"), integer(0));
        assert_eq!(contents(&group), before, "{line}");
    }
}

/// Opens a proxy's session, in which a client executes these writes.
pub(crate) fn write_all(group: &mut Group, writes: &[Command]) -> SessionId {
    let session = group.open_kind(SessionKind::Client(linked(1, "secret")));
    for (seq, write) in (1..).zip(writes) {
        let kind = WriteKind::Ordered { after: Seq(0) };
        let id = WriteId { kind, sender: linked(2, "secret"), ..write_id(session, seq, 1) };
        assert!(matches!(group.apply_with_ids([(id, write.clone())])[..], [Outcome::Reply(_)]));
    }
    session
}

fn is_non_blocking_pop(command: &Command) -> bool {
    command.spec().is_non_blocking_pop(command.args())
}

#[test]
fn a_requeue_undoes_each_kind_of_non_blocking_pop_exactly_once() {
    let mut group = Group::new();
    group.run(&format!("RPUSH l a \"\" c {}", "long".repeat(5_000)));
    group.run("ZADD z -inf a 0.1 b inf c");
    group.run("SADD s a b c");
    let contents = |group: &Group| {
        ["LRANGE l 0 -1", "ZRANGE z 0 -1 WITHSCORES", "SMISMEMBER s a b c"].map(|line| group.read(line))
    };
    let before = contents(&group);
    for (line, count) in [
        ("LPOP l", 1),
        ("LPOP l 3", 3),
        ("RPOP l", 1),
        ("RPOP l 9", 4),
        ("LMPOP 2 none l LEFT COUNT 2", 2),
        ("LMPOP 1 l RIGHT", 1),
        ("ZPOPMIN z", 1),
        ("ZPOPMAX z 2", 2),
        ("ZMPOP 2 none z MIN COUNT 9", 3),
        ("SPOP s", 1),
        ("SPOP s 3", 3),
        ("LPOP none", 0),
        ("LPOP l 0", 0),
        ("LPOP z", 0),
        ("ZPOPMIN none 2", 0),
    ] {
        assert!(is_non_blocking_pop(&command(line)), "{line}");
        let session = write_all(&mut group, &[command(line)]);
        assert_eq!(contents(&group) != before, count > 0, "{line}");
        for _ in 0..2 {
            group.restart();
            assert_eq!(requeue(&mut group, session), integer(count), "{line}");
        }
        assert_eq!(contents(&group), before, "{line}");
    }
}

#[test]
fn other_writes_that_take_elements_are_never_requeued() {
    let (mut group, long_key) = (Group::new(), "k".repeat(257));
    for line in ["RPUSH l a b c d e", "SADD s a", "SET text a", &format!("RPUSH {long_key} a")] {
        group.run(line);
    }
    let lines =
        ["LMOVE l m LEFT LEFT", "LREM l 1 b", "SMOVE s t a", "GETDEL text", &format!("LPOP {long_key}")];
    let transaction = Command::batch(vec![command("LPOP l")]);
    for write in lines.map(command).into_iter().chain([transaction]) {
        assert!(!is_non_blocking_pop(&write), "{write:?}");
        let session = write_all(&mut group, &[write]);
        assert_eq!(requeue(&mut group, session), integer(0));
    }
    let session = write_all(&mut group, &[command("LPOP l"), command("GETDEL none")]);
    assert_eq!(requeue_as(&mut group, session, 3, "secret"), integer(0));
    assert_eq!(group.read("LLEN l"), Reply::Integer(1));
}

#[test]
fn a_non_blocking_pop_is_not_requeued_at_an_old_level() {
    let mut group = Group::at_level(FeatureLevel::first_with(|rules| rules.bloom_filters));
    group.run("RPUSH l job");
    let session = write_all(&mut group, &[command("LPOP l")]);
    assert_eq!(requeue(&mut group, session), integer(0));
}

#[test]
fn a_requeue_uses_the_database_of_its_pop() {
    let mut group = Group::new();
    let in_third = |line| Command::parse(Database::new(3).unwrap(), &split(line)).unwrap();
    group.execute(in_third("RPUSH l job"));
    let session = pop(&mut group, &in_third("BRPOP l 0"));
    group.restart();
    assert_eq!(requeue(&mut group, session), integer(1));
    assert_eq!(group.execute(in_third("RPOP l")), value("job"));
}

#[test]
fn a_requeue_fences_a_pop_that_has_taken_nothing() {
    let mut group = Group::new();
    let session = pop(&mut group, &command("BRPOP l 0"));
    assert_eq!(requeue(&mut group, session), integer(0));
    group.run("RPUSH l job");
    assert!(matches!(attempt(&mut group, session, &command("BRPOP l 0")), Outcome::IdRefused(_)));
    assert_eq!(group.read("LLEN l"), Reply::Integer(1));
}

#[test]
fn a_requeue_needs_the_grant_and_the_next_sequence_number() {
    let mut group = Group::new();
    group.run("RPUSH l job");
    let session = pop(&mut group, &command("BRPOP l 0"));
    assert_eq!(requeue_as(&mut group, session, 2, "guess"), id_refused(Refusal::SessionUnknown));
    // The first pop has reached its client, and the second one has taken nothing.
    assert_eq!(requeue_as(&mut group, session, 3, "secret"), integer(0));
    assert_eq!(group.read("LLEN l"), Reply::Integer(0));
}

#[test]
fn a_member_that_was_added_again_keeps_its_new_score() {
    let mut group = Group::new();
    group.run("ZADD z 1 job");
    let session = pop(&mut group, &command("BZPOPMIN z 0"));
    group.run("ZADD z 2 job");
    assert_eq!(requeue(&mut group, session), integer(1));
    assert_eq!(group.read("ZSCORE z job"), Reply::Double(2.0.into()));
}

#[test]
fn a_requeue_reports_a_key_of_another_type() {
    let mut group = Group::new();
    group.run("RPUSH l job");
    let session = pop(&mut group, &command("BRPOP l 0"));
    group.run("SET l text");
    assert_eq!(
        requeue(&mut group, session),
        Outcome::Reply(Reply::Array(vec![CommandError::WRONG_TYPE.into()]))
    );
    assert_eq!(group.get("l"), value("text"));
}

#[test]
fn a_requeue_is_exempt_from_lowered_limits() {
    let mut group = Group::new();
    group.run(&format!("RPUSH l {}", "x".repeat(10_000)));
    let session = pop(&mut group, &command("BRPOP l 0"));
    group.set_limits(Limits { value_bytes_max: 6_000, ..Limits::default() });
    assert_eq!(requeue(&mut group, session), integer(1));
}

#[test]
fn moves_and_stream_reads_are_never_requeued() {
    let mut group = Group::new();
    for line in ["RPUSH l a b", "XADD s 1 f v", "XGROUP CREATE s g 0"] {
        group.run(line);
    }
    for line in ["BLMOVE l m LEFT LEFT 0", "BRPOPLPUSH l m 0", "XREADGROUP GROUP g c BLOCK 0 STREAMS s >"] {
        assert!(!command(line).is_requeueable(), "{line}");
        let session = pop(&mut group, &command(line));
        assert_eq!(requeue(&mut group, session), integer(0), "{line}");
    }
    assert_eq!([group.read("LLEN l"), group.read("LLEN m")], [0, 2].map(Reply::Integer));
}
