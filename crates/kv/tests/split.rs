//! The steps of a split, in the parent's log and in the child's.

use pontoon_kv::{
    Addresses, Applied, Change, ClusterId, ClusterMode, Command, ConfState, DirectoryId, FeatureLevel, Index,
    Levels, Limits, Machine, MemberPurpose, MetadataVersion, NodeId, Outcome, Proposal, Refusal, Reply,
    SessionKind, SplitRefusal, SplitStep, Term, acl::UserChange,
};
use pontoon_resp::cluster::{ShardId, Slot};

use crate::{
    common::*,
    requeues::{pop, requeue, write_all},
};

/// The key `a` is in the upper half of the slots, and `b` in the lower one.
const MIDDLE: u16 = 8192;

fn slot(number: u16) -> Slot {
    Slot::new(number).unwrap()
}

pub(crate) fn strict() -> Limits {
    Limits { cluster_mode: ClusterMode::Strict, ..Limits::default() }
}

fn join(group: &mut Group, at: Option<u16>) -> NodeId {
    let Outcome::Reply(Reply::Integer(node)) = ask_to_join(group, at) else { panic!("no id") };
    NodeId(node.cast_unsigned())
}

fn ask_to_join(group: &mut Group, at: Option<u16>) -> Outcome {
    join_as(group, MemberPurpose::Split { at: at.map(slot) })
}

fn join_as(group: &mut Group, purpose: MemberPurpose) -> Outcome {
    let directory = group.machine.applied().index.0 + 100;
    let change = Change::Join {
        directory: DirectoryId(directory.into()),
        addresses: Addresses { peer: format!("{directory}:8001"), client: format!("{directory}:7001") },
        levels: Levels::KNOWN,
        purpose,
    };
    group.apply_one(propose(change))
}

fn step(group: &mut Group, step: SplitStep) -> Outcome {
    group.apply_one(propose(Change::Split(step)))
}

fn begin(group: &mut Group, at: u16) -> Outcome {
    step(group, SplitStep::Begin { at: slot(at), servers: 1 })
}

fn refused(refusal: SplitRefusal) -> Outcome {
    Outcome::Refused(Refusal::Split(refusal))
}

/// Begins a split with a new server, unless one is in progress. Returns the index of its `Cut`.
fn cut(group: &mut Group) -> Index {
    if group.machine.members().split.is_none() {
        join(group, None);
        assert_eq!(begin(group, MIDDLE), Outcome::Done);
    }
    step(group, SplitStep::Cut(group.machine.members().split.as_ref().unwrap().number));
    group.machine.members().cut().unwrap()
}

#[test]
fn a_split_that_cannot_begin_changes_nothing() {
    let mut group = Group::new();
    assert_eq!(begin(&mut group, MIDDLE), refused(SplitRefusal::NotStrict));
    group.set_limits(strict());
    let too_few = refused(SplitRefusal::TooFewServers { needed: 1, waiting: 0 });
    assert_eq!(begin(&mut group, MIDDLE), too_few);
    join(&mut group, Some(12_288));
    assert_eq!(begin(&mut group, 0), refused(SplitRefusal::SlotOutside));
    assert_eq!(begin(&mut group, 13_000), too_few);
    join(&mut group, None);
    assert_eq!(begin(&mut group, MIDDLE), refused(SplitRefusal::HigherFirst));
    group.run("IMPORT BEGIN 0 id source");
    assert_eq!(begin(&mut group, 12_288), refused(SplitRefusal::Importing));
    assert_eq!(group.machine.members().split, None);

    assert_eq!(group.run("IMPORT ABORT 1"), Reply::Ok);
    assert_eq!([(); 2].map(|()| begin(&mut group, 12_288)), [Outcome::Done, Outcome::Done]);
    assert_eq!(begin(&mut group, 13_000), refused(SplitRefusal::InProgress));
    assert_eq!(ask_to_join(&mut group, Some(13_000)), refused(SplitRefusal::InProgress));
    assert_eq!(group.apply_one(admin(Limits::default().settings())), refused(SplitRefusal::StaysStrict));
    let import = group.run("IMPORT BEGIN 2 id source");
    assert!(matches!(&import, Reply::Error(text) if text.contains("is being split")), "{import:?}");
}

#[test]
fn a_held_write_consumes_no_sequence_number() {
    let mut group = Group::with(strict());
    let server = group.open_server();
    let cut = cut(&mut group);
    let gap = Outcome::Refused(Refusal::Gap { attempt: 0 });
    assert_eq!(group.server_request(server, 1, 1, 0, command("FLUSHALL")), gap);
    for call in [opening(SessionKind::Client(Default::default())), admin(strict().settings())] {
        assert_eq!(group.apply_one(call), Outcome::Refused(Refusal::Held));
    }
    step(&mut group, SplitStep::Retry(cut));
    assert_eq!(group.server_request(server, 2, 1, 0, command("INCR a")), gap);
    assert_eq!(group.server_request(server, 1, 1, 1, command("FLUSHALL")), Outcome::Reply(Reply::Ok));
}

#[test]
fn a_decision_applies_only_to_its_own_cut() {
    let mut group = Group::with(strict());
    let first = cut(&mut group);
    step(&mut group, SplitStep::Retry(first));
    let second = cut(&mut group);
    for late in [SplitStep::Commit, SplitStep::Retry, SplitStep::Abort, SplitStep::Bootstrap] {
        step(&mut group, late(first));
        assert_eq!(group.machine.members().cut(), Some(second));
    }
}

#[test]
fn removing_a_new_server_cancels_its_split() {
    let mut group = Group::with(strict());
    group.apply(&[]);
    let cut = cut(&mut group);
    let node = group.machine.members().split.as_ref().unwrap().servers[0];
    assert_eq!(group.apply_one(propose(Change::Remove { node })), Outcome::Done);
    step(&mut group, SplitStep::Commit(cut));
    assert_eq!((&group.machine.members().split, group.machine.members().shards().count()), (&None, 0));
}

#[test]
fn the_child_inherits_the_sessions_and_clock_of_its_parent() {
    let mut parent = Group::with(strict());
    let session = parent.open();
    assert_eq!(parent.once(session, 1, 1, command("INCR a")), integer(1));
    parent.run("SET {a}lock me PX 500");
    let cut = cut(&mut parent);
    let servers = parent.machine.members().split.clone().unwrap().servers;
    let machine = Machine::open(parent.machine.store().clone(), Applied::default()).unwrap();
    let mut child = Group { machine, limits: parent.limits, clock: parent.clock };
    parent.idle(600);
    step(&mut parent, SplitStep::Commit(cut));

    let record = parent.machine.members().shard(ShardId(slot(MIDDLE))).unwrap().clone();
    child.machine.apply(&[record.origin.first_entry(Term(1))]).unwrap();
    let members = child.machine.members().clone();
    assert_eq!(members.own_shard(record.index), record);
    assert_eq!(members.shards().map(|shard| shard.id).collect::<Vec<_>>(), [ShardId::default()]);
    assert_eq!(child.machine.applied().conf_state, ConfState::of_voters(servers));
    assert_eq!(child.read("GET {a}lock"), Reply::Nil);
    for group in [&mut parent, &mut child] {
        let reopened = Machine::open(group.machine.store().clone(), Applied::default()).unwrap();
        assert_eq!(reopened.members(), group.machine.members());
        assert_eq!(group.once(session, 1, 1, command("INCR a")), integer(1));
    }
    assert_eq!(child.once(session, 2, 1, command("INCR a")), integer(2));
    let moved = Outcome::IdRefused(Refusal::Moved(Slot::of(b"a")));
    assert_eq!(parent.once(session, 2, 1, command("INCR a")), moved);
}

#[test]
fn a_restore_keeps_the_map_but_drops_servers_and_splits() {
    let mut group = Group::with(strict());
    let cut = cut(&mut group);
    step(&mut group, SplitStep::Commit(cut));
    join(&mut group, None);
    assert_eq!(begin(&mut group, 4096), Outcome::Done);
    group
        .machine
        .begin_cluster(ClusterId(2), "0-8191".parse().unwrap(), Default::default(), Default::default())
        .unwrap();
    group.restart();
    let members = group.machine.members();
    assert_eq!((members.slots.to_string(), &members.split), ("0-8191".to_string(), &None));
    let shards: Vec<_> = members.shards().map(|shard| (shard.id.0, shard.servers.len())).collect();
    assert_eq!(shards, [(slot(MIDDLE), 0)]);
}

/// Returns the parent and the child of a split.
pub(crate) fn two_shards(mut parent: Group) -> (Group, Group) {
    let cut = cut(&mut parent);
    let mut child =
        Group { machine: open(parent.machine.store().clone()), limits: parent.limits, clock: parent.clock };
    step(&mut parent, SplitStep::Commit(cut));
    step(&mut child, SplitStep::Bootstrap(cut));
    (parent, child)
}

#[test]
fn a_child_requeues_a_pop_from_before_the_split() {
    let mut group = Group::with(strict());
    group.run("RPUSH a job");
    let session = pop(&mut group, &command("BRPOP a 0"));
    let (mut parent, mut child) = two_shards(group);
    for _ in 0..2 {
        assert_eq!(requeue(&mut parent, session), id_refused(Refusal::Moved(Slot::of(b"a"))));
        assert_eq!(requeue(&mut child, session), integer(1));
    }
    assert_eq!(child.read("LRANGE a 0 -1"), Reply::Array(vec![value("job")]));
}

#[test]
fn a_child_keeps_only_the_proxy_sessions_whose_pops_it_may_have_to_requeue() {
    let mut group = Group::with(strict());
    let long = "long".repeat(1_000);
    for line in ["RPUSH a 1 2 3", "RPUSH b 1 2", "SADD {a}set 1", &format!("RPUSH {{a}}long {long}")] {
        group.run(line);
    }
    let needed = [
        pop(&mut group, &command("BLPOP a 0")),
        pop(&mut group, &command("BLPOP {a}long 0")),
        write_all(&mut group, &[command("LPOP a")]),
        write_all(&mut group, &[command("SPOP {a}set 1")]),
    ];
    let unneeded = [
        pop(&mut group, &command("BLPOP b 0")),
        pop(&mut group, &command("BLPOP {a}empty 0")),
        write_all(&mut group, &[]),
        write_all(&mut group, &[command("LPOP b")]),
        write_all(&mut group, &[command("LPOP {a}empty")]),
        write_all(&mut group, &[command("LPOP a"), command("INCR {a}n")]),
    ];
    group.open_server();
    let sessions = group.machine.sessions();
    let (mut parent, mut child) = two_shards(group);
    child.restart();
    assert_eq!((parent.machine.sessions(), child.machine.sessions()), (sessions, needed.len()));
    for session in needed {
        assert!(matches!(requeue(&mut parent, session), Outcome::IdRefused(Refusal::Moved(_))));
        assert_eq!(requeue(&mut child, session), integer(1));
    }
    for session in unneeded {
        assert!(!matches!(requeue(&mut parent, session), Outcome::IdRefused(Refusal::Moved(_))));
    }
}

#[test]
fn a_pop_follows_the_pin_of_its_database_through_two_splits() {
    let mut group = Group::with(strict());
    group.apply_one(propose(Change::Pin { database: Default::default(), slot: Some(Slot::LAST) }));
    group.run("RPUSH b job");
    let session = pop(&mut group, &command("BRPOP b 0"));
    let (_, mut child) = two_shards(group);
    join(&mut child, None);
    assert_eq!(begin(&mut child, 12_288), Outcome::Done);
    let (mut child, mut grandchild) = two_shards(child);
    assert_eq!(requeue(&mut child, session), id_refused(Refusal::Moved(Slot::LAST)));
    assert_eq!(requeue(&mut grandchild, session), integer(1));
}

#[test]
fn inherited_sessions_leave_room_for_the_childs_own_from_level_5() {
    let fill = |group: &mut Group| {
        let open = || match group.apply_one(opening(SessionKind::Client(Default::default()))) {
            Outcome::Opened(session) => Some(session),
            _ => None,
        };
        std::iter::from_fn(open).collect::<Vec<_>>()
    };
    for (level, room) in [(4, 0), (5, 8)] {
        let mut group = Group::at_level(FeatureLevel(level));
        group.set_limits(Limits { sessions_max: 8, level: FeatureLevel(level), ..strict() });
        let inherited = fill(&mut group);
        let (_, mut child) = two_shards(group);
        assert_eq!((inherited.len(), fill(&mut child).len()), (8, room));
        assert_eq!(child.once(inherited[0], 1, 1, command("INCR a")), integer(1));
        child.restart();
        assert_eq!(child.apply_one(close(inherited[0])), Outcome::Done);
        assert_eq!(fill(&mut child).len(), usize::from(room == 0), "only a counted session frees a place");
    }
}

pub(crate) fn copy_of(group: &Group) -> Proposal {
    let metadata = group.machine.members().metadata.clone();
    propose(Change::Adopt { version: metadata.version, copy: metadata.copy.unwrap() })
}

pub(crate) fn load(name: &str, padding: usize) -> Command {
    let text = format!("#!lua name={name}\nredis.register_function('{name}', function() return 1 end)");
    words(&["FUNCTION", "LOAD", &(text + &" ".repeat(padding))])
}

#[test]
fn a_child_adopts_only_newer_metadata_and_none_during_a_cut() {
    let (mut owner, mut child) = two_shards(Group::with(strict()));
    assert_eq!(child.apply_one(admin(strict().settings())), Outcome::Refused(Refusal::NotOwner));
    assert!(matches!(child.execute(load("own", 0)), Reply::Error(_)));
    owner.execute(load("shop", 0));
    let old = copy_of(&owner);
    child.apply_one(old.clone());
    assert_eq!(child.run("FCALL shop 0"), Reply::Integer(1));

    owner.run("FUNCTION DELETE shop");
    owner.set_limits(Limits { sessions_max: 77, ..strict() });
    join(&mut child, None);
    begin(&mut child, 12_288);
    let cut = cut(&mut child);
    assert_eq!(child.apply_one(copy_of(&owner)), Outcome::Refused(Refusal::Held));
    step(&mut child, SplitStep::Retry(cut));
    let malformed = propose(Change::Adopt {
        version: MetadataVersion(1 << 40),
        copy: bytes(b"\x01\x01\x03\x06\x02a\x00"),
    });
    child.apply(&[copy_of(&owner), old, malformed]);
    assert_eq!(child.machine.limits().sessions_max, 77);
    child.restart();
    assert_eq!(child.machine.members().metadata, owner.machine.members().metadata);
}

#[test]
fn only_a_cluster_client_may_repeat_a_function_change() {
    let (mut owner, _) = two_shards(Group::with(strict()));
    for (change, reply) in [(load("shop", 0), value("shop")), (command("FUNCTION DELETE shop"), Reply::Ok)] {
        assert_eq!(owner.execute(change.clone().through_proxy()), reply);
        assert_eq!(owner.execute(change.clone()), reply);
        assert!(matches!(owner.execute(change.through_proxy()), Reply::Error(_)));
    }
    owner.execute(load("shop", 0));
    assert!(matches!(owner.execute(load("shop", 1)), Reply::Error(_)), "this is another text");
}

#[test]
fn shared_metadata_has_a_limit() {
    let mut group = Group::with(strict());
    for number in 0..9 {
        group.execute(load(&format!("l{number}"), 1_000_000));
    }
    assert_eq!(begin(&mut group, MIDDLE), refused(SplitRefusal::LargeMetadata));
    group.run("FUNCTION DELETE l8");
    let (mut owner, _) = two_shards(group);
    assert!(format!("{:?}", owner.execute(load("l8", 1_000_000))).contains("limited to 8 MiB"));
    owner.run("FUNCTION FLUSH");

    let rules: Vec<_> = (0..200).map(|number| bytes(format!("~{number:0200}"))).collect();
    let user = |number: u32| {
        let change = UserChange::Set { name: bytes(number.to_string()), rules: rules.clone() };
        propose(Change::Users { author: None, change })
    };
    let outcomes = owner.apply(&(0..105).map(user).collect::<Vec<_>>());
    assert_eq!(outcomes[100], Outcome::Done);
    assert!(format!("{:?}", outcomes[104]).contains("limited to 4 MiB"));
    assert_eq!(open(owner.machine.store().clone()).users(), owner.machine.users());
}

#[test]
fn a_split_never_uses_a_standby() {
    let mut group = Group::new();
    group.set_limits(strict());
    join_as(&mut group, MemberPurpose::Standby);
    assert_eq!(begin(&mut group, MIDDLE), refused(SplitRefusal::TooFewServers { needed: 1, waiting: 0 }));
}
