//! The first election of a cluster.

use pontoon_kv::Term;
use pontoon_replica::{Input, MessageKind};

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

/// In between, n2 may have got data, and n3 may have lost it.
#[test]
fn an_old_pre_vote_does_not_count_for_the_first_election() {
    let mut initial_member = Script::initial_member(3);
    assert!(!campaigns(&mut initial_member, &[2]));
    assert!(!campaigns(&mut initial_member, &[3]));
}
