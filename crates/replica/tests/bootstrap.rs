//! The first election of a cluster, and its initial feature level.

use pontoon_kv::{
    Addresses, CallId, Change, ClusterId, DirectoryId, Entry, FeatureLevel, Index, Levels, Limits, NodeId,
    Proposal, Proposals, Term,
};
use pontoon_replica::{Config, Input, MessageKind};

use crate::script::{Script, config, message};

/// Lets two election timeouts pass without answers, so that n1 asks for pre-votes. Then these
/// members grant theirs. Returns whether n1 has begun an election.
fn campaigns(initial_member: &mut Script, granting: &[u64]) -> bool {
    initial_member.pass_in_silence(2 * u64::from(config().election_ticks));
    for from in granting {
        initial_member.step(Input::Message(message(MessageKind::RequestPreVoteResponse, *from, 2)));
    }
    initial_member.replica.status().term == Term(2)
}

#[test]
fn the_first_election_needs_pre_votes_from_all_initial_members() {
    assert!(!campaigns(&mut Script::initial_member(3), &[2]));
    assert!(campaigns(&mut Script::initial_member(3), &[2, 3]));
    assert!(!campaigns(&mut Script::initial_member(5), &[2, 3, 4, 4]));
    assert!(campaigns(&mut Script::initial_member(5), &[2, 3, 4, 5]));
}

/// In the meantime, n2 may have received data, and n3 may have lost it.
#[test]
fn an_old_pre_vote_does_not_count_for_the_first_election() {
    let mut initial_member = Script::initial_member(3);
    assert!(!campaigns(&mut initial_member, &[2]));
    assert!(!campaigns(&mut initial_member, &[3]));
}

/// Returns the feature level after a sole voter has started with this log and has led for a while.
fn level_after_start(log: Vec<Entry>) -> FeatureLevel {
    let mut member =
        Script::at_level(FeatureLevel::FIRST, Config { levels: Levels::KNOWN, ..config() }, 1, log);
    member.step(Input::Members(member.machine.members().clone()));
    member.pass(100);
    assert_eq!(member.machine.members().get(NodeId(1)).unwrap().levels, Levels::KNOWN);
    member.machine.applied().level
}

#[test]
fn only_a_new_cluster_raises_its_feature_level() {
    assert_eq!(level_after_start(Vec::new()), Levels::KNOWN.highest);
    let change = Change::Initialize { id: ClusterId(1), settings: Vec::new() };
    let data = Proposals::encode(&[Proposal::Admin { call: CallId { node: NodeId(1), nonce: 1 }, change }]);
    let unapplied = Entry { index: Index(1), term: Term(1), data, ..Entry::default() };
    assert_eq!(level_after_start(vec![unapplied]), FeatureLevel::FIRST);
}

#[test]
fn a_new_cluster_gets_the_level_of_its_oldest_member() {
    for oldest in [Levels::default(), Levels::KNOWN] {
        let mut leader = Script::at_level(
            FeatureLevel::FIRST,
            Config { levels: Levels::KNOWN, ..config() },
            3,
            Vec::new(),
        );
        leader.step(Input::Members(leader.machine.members().clone()));
        for (node, levels) in [(NodeId(2), Levels::KNOWN), (NodeId(3), oldest)] {
            let (directory, addresses) = (DirectoryId(node.0.into()), Addresses::default());
            leader.step(Input::Propose(Change::Announce { node, directory, addresses, levels }));
        }
        leader.pass(100);
        assert!(leader.machine.members().cluster.id.is_some());
        assert_eq!(leader.machine.applied().level, oldest.highest);
    }
}

#[test]
fn a_new_cluster_gets_initial_settings_of_later_levels() {
    let limits = Limits { local_databases: 1, ..config().limits };
    let config = Config { levels: Levels::KNOWN, limits, ..config() };
    let mut member = Script::at_level(FeatureLevel::FIRST, config, 1, Vec::new());
    member.step(Input::Members(member.machine.members().clone()));
    member.pass(100);
    assert_eq!(member.machine.limits().local_databases, 1);
}
