//! Membership and address changes, as transcripts. See [`script`] for the notation.

use pontoon_kv::{
    Addresses, Applied, CallId, Change, ClusterTime, ConfState, DirectoryId, Entry, Index, Levels, Machine,
    MemStore, NodeId, Proposal, Proposals, Term,
};
use pontoon_replica::{Input, Message, MessageKind, Request, Role, SnapshotMeta};

use crate::script::{Script, command, config, message};

#[test]
fn a_change_begins_after_the_previous_one_is_applied() {
    let mut leader = Script::leader(3);
    leader.applies_nothing = true;
    let with_a_fourth = Applied::initial((1..=4).map(NodeId));
    let machine = Machine::open(MemStore::new(), with_a_fourth).expect("an empty state opens");
    leader.step(Input::Members(machine.members().clone()));
    let mut writes = leader.pass(200);
    writes.retain(|line| line.contains("write"));
    // The second write stores the change's commit index.
    assert_eq!(writes, ["+9 write 0+1", "+9 write term 1"], "several checks find that a member is missing");
}

fn membership(voters: &[u64], learners: &[u64]) -> ConfState {
    let nodes = |ids: &[u64]| ids.iter().copied().map(NodeId).collect();
    ConfState { voters: nodes(voters), learners: nodes(learners), ..ConfState::default() }
}

#[test]
fn a_change_from_before_a_snapshot_is_not_applied_after_it() {
    for is_same_batch in [false, true] {
        let mut follower = Script::follower();
        follower.applies_nothing = true;
        follower.commit_membership(1, &membership(&[1, 2, 3], &[4]));
        let status = follower.replica.status();
        let newer = membership(&[1, 2, 3], &[5]);
        let index = Index(status.last.0 + 10);
        let meta =
            SnapshotMeta { index, term: status.term, clock: ClusterTime(0), conf_state: newer.clone() };
        let snapshot = Message { snapshot: Some(meta), ..message(MessageKind::Snapshot, 2, status.term.0) };
        if is_same_batch {
            follower.replica.step(Input::SnapshotReceived(snapshot));
        } else {
            follower.step(Input::SnapshotReceived(snapshot));
        }
        let next_work = follower.machine.next_work();
        follower.step(Input::Applied {
            index: status.last,
            outcomes: Vec::new(),
            next_work,
            has_overdue_keys: false,
            slow_steps: 0,
        });
        assert_eq!(*follower.replica.status().membership, newer, "in one batch: {is_same_batch}");
    }
}

#[test]
fn only_a_membership_changes_commit_gets_its_own_write() {
    let mut leader = Script::leader(3);
    leader.client(1, "INCR a");
    assert!(!leader.acknowledge(2, 1).iter().any(|line| line.starts_with("write")));
    assert!(leader.stored_commit < leader.replica.status().commit);

    let mut follower = Script::follower();
    follower.append_membership(1, &membership(&[1, 2, 3], &[4]), 0);
    let commit = follower.replica.status().last;
    assert!(follower.stored_commit < commit);
    follower.step(Input::Message(Message { commit, ..message(MessageKind::Heartbeat, 2, follower.term()) }));
    assert_eq!(follower.stored_commit, commit);
}

#[test]
fn a_last_voter_leads_only_after_its_log_is_durable() {
    let mut follower = Script::follower_among(config(), 2);
    follower.disk_hangs = true;
    follower.commit_membership(1, &membership(&[1], &[]));
    follower.append(2, 10, 1);
    follower.step(Input::Message(message(MessageKind::TimeoutNow, 2, follower.term())));
    follower.pass_in_silence(100);
    assert_eq!(follower.replica.status().role, Role::Follower);
    follower.disk_hangs = false;
    follower.finish_writes(3);
    follower.pass_in_silence(100);
    assert_eq!(follower.replica.status().role, Role::Leader);
}

/// Otherwise it could lead the same term twice, and give its learners different entries.
#[test]
fn a_sole_voter_sends_no_entries_until_its_term_is_durable() {
    let mut voter = Script::follower_among(config(), 2);
    voter.commit_membership(1, &membership(&[1], &[2]));
    voter.disk_hangs = true;
    let is_append = |line: &String| line.contains("n2 < append");
    let election = voter.pass_in_silence(40);
    assert_eq!(voter.replica.status().leader, Some(NodeId(1)), "{election:?}");
    assert!(!election.iter().any(is_append), "{election:?}");
    let released = voter.finish_writes(1);
    assert!(released.iter().any(is_append), "{released:?}");
}

#[test]
fn a_learner_forgets_a_silent_leader() {
    let mut learner = Script::follower();
    learner.commit_membership(1, &membership(&[2, 3], &[1]));
    assert_eq!(learner.replica.status().leader, Some(NodeId(2)));
    learner.pass_in_silence(100);
    assert_eq!(learner.replica.status().leader, None);
    learner.heartbeat(2, 5);
    assert_eq!(learner.replica.status().leader, Some(NodeId(2)));
}

#[test]
fn a_new_address_replaces_the_announcement_of_an_older_one() {
    let mut follower = Script::follower();
    follower.step(Input::Propose(announcement("old")));
    follower.step(Input::Propose(announcement("new")));
    assert_eq!(repeated_announcements(&mut follower), [announcement("new")]);
}

#[test]
fn an_announcement_ends_when_the_records_agree_with_it() {
    let mut follower = Script::follower();
    follower.step(Input::Propose(announcement("new")));
    assert_eq!(repeated_announcements(&mut follower), [announcement("new")]);

    let initial = Applied::initial((1..=3).map(NodeId));
    let mut machine = Machine::open(MemStore::new(), initial).expect("an empty state opens");
    let of_n2 = Proposal::Admin { call: CallId { node: NodeId(2), nonce: 1 }, change: announcement("new") };
    let entry =
        Entry { index: Index(2), term: Term(1), data: Proposals::encode(&[of_n2]), ..Entry::default() };
    machine.apply(&[entry]).expect("a state in memory can't fail");
    follower.step(Input::Members(machine.members().clone()));
    assert_eq!(repeated_announcements(&mut follower), []);
}

/// The change announcing that n3 has moved to this host.
fn announcement(host: &str) -> Change {
    let addresses = Addresses { peer: format!("{host}:8001"), client: format!("{host}:7001") };
    Change::Announce { node: NodeId(3), directory: DirectoryId(3), addresses, levels: Levels::KNOWN }
}

/// The announcements for n3 that n1 forwards again while the leader loses all proposals.
fn repeated_announcements(follower: &mut Script) -> Vec<Change> {
    follower.lose_forwarded();
    follower.pass(90);
    let announced = |proposal| match proposal {
        Proposal::Admin { change: change @ Change::Announce { node: NodeId(3), .. }, .. } => Some(change),
        _ => None,
    };
    let mut changes: Vec<Change> = follower.lose_forwarded().into_iter().filter_map(announced).collect();
    changes.dedup();
    changes
}

/// The leader may still take its proposals for a moment, but sends it no more entries.
#[test]
fn a_member_that_has_applied_its_removal_starts_no_pops() {
    let mut follower = Script::follower();
    let others = Machine::open(MemStore::new(), Applied::initial([NodeId(2), NodeId(3)])).unwrap();
    follower.step(Input::Members(others.members().clone()));
    let outputs = follower.request(1, Request::Take(command("LPOP jobs")));
    assert_eq!(outputs, ["1: not executed (OutOfService(Removed))"]);
}
