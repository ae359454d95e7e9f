//! Changes to the member records.

use pontoon_kv::{
    Addresses, Change, ClusterTime, ConfState, DirectoryId, Entry, Index, Levels, Machine, MemStore,
    MemberPurpose, NodeId, Outcome, Proposals, Refusal, Term,
};

use crate::common::{integer, members, open, propose};

/// The initial members are 1, 2 and 3.
struct Cluster(Machine<MemStore>);

impl Cluster {
    fn new() -> Cluster {
        Cluster(open(MemStore::new()))
    }

    fn change(&mut self, change: Change) -> Outcome {
        let outcomes = self.apply(Proposals::encode(&[propose(change)]));
        outcomes.into_iter().next().expect("a proposal has an outcome")
    }

    fn apply(&mut self, data: bytes::Bytes) -> Vec<Outcome> {
        let index = Index(self.0.applied().index.0 + 1);
        let entry = Entry { index, term: Term(1), data, ..Entry::default() };
        self.0.apply(&[entry]).expect("memory works").into_iter().map(|(_, outcome)| outcome).collect()
    }

    fn join(&mut self, directory: u128, address: &str) -> Outcome {
        let (directory, addresses) = (DirectoryId(directory), at(address));
        self.change(Change::Join {
            directory,
            addresses,
            levels: Levels::KNOWN,
            purpose: MemberPurpose::Voter,
        })
    }

    fn remove(&mut self, node: u64) -> Outcome {
        self.change(Change::Remove { node: NodeId(node) })
    }

    fn announce(&mut self, node: u64, directory: u128) -> Outcome {
        let (node, directory) = (NodeId(node), DirectoryId(directory));
        self.change(Change::Announce { node, directory, addresses: at("new:8001"), levels: Levels::KNOWN })
    }

    fn set_voters(&mut self, voters: &[u64]) {
        self.apply(ConfState::of_voters(voters.iter().copied().map(NodeId)).to_payload());
    }

    /// Swaps a voter for a learner by joint consensus at this minute, and returns the claims.
    fn swap(&mut self, demoted: u64, promoted: u64, minute: u64) -> Vec<(u64, u64, u8)> {
        let [demoted, promoted] = [demoted, promoted].map(NodeId);
        let old = self.0.applied().conf_state.voters.clone();
        let mut voters: Vec<_> =
            old.iter().map(|voter| if *voter == demoted { promoted } else { *voter }).collect();
        voters.sort();
        let next = ConfState::of_voters(voters);
        let joint = ConfState { voters_outgoing: old, learners_next: vec![demoted], ..next.clone() };
        for membership in [joint, next] {
            let (index, clock) = (Index(self.0.applied().index.0 + 1), ClusterTime(minute * 60_000));
            self.0.apply(&[Entry { index, term: Term(1), clock, data: membership.to_payload() }]).unwrap();
        }
        self.claims()
    }

    /// Each member that is owed a vote, with its spare and its count of replacements.
    fn claims(&self) -> Vec<(u64, u64, u8)> {
        let reopened = open(self.0.store().clone());
        let records = reopened.members().iter().map(|(node, member)| (node, member.replacement));
        records.filter_map(|(node, record)| Some((node.0, record.spare?.0, record.count))).collect()
    }

    fn leaving(&self) -> Vec<u64> {
        let members = self.0.members().iter();
        members.filter(|(_, member)| member.leaving).map(|(node, _)| node.0).collect()
    }
}

fn at(address: &str) -> Addresses {
    Addresses { peer: address.to_string(), client: String::new() }
}

#[test]
fn a_repeated_join_gets_the_same_id() {
    let mut cluster = Cluster::new();
    assert_eq!(cluster.join(7, "a:8001"), integer(4));
    assert_eq!(cluster.join(8, "b:8001"), integer(5));
    assert_eq!(cluster.join(7, "a:8001"), integer(4));
}

#[test]
fn a_new_directory_at_a_members_address_replaces_the_member() {
    let mut cluster = Cluster::new();
    cluster.join(7, "a:8001");
    cluster.join(8, "b:8001");
    assert_eq!(cluster.join(9, "a:8001"), integer(6));
    assert_eq!(cluster.leaving(), [4]);
}

#[test]
fn a_member_is_forgotten_once_it_has_left_the_membership() {
    let mut cluster = Cluster::new();
    assert_eq!(cluster.remove(3), Outcome::Done);
    cluster.set_voters(&[1, 2, 3]);
    assert_eq!(cluster.leaving(), [3]);
    assert!(!cluster.0.members().has_removed(NodeId(3)));
    cluster.set_voters(&[1, 2]);
    assert_eq!(cluster.0.members().len(), 2);
    assert!(cluster.0.members().has_removed(NodeId(3)));
    assert_eq!(cluster.0.applied().conf_state, ConfState::of_voters([NodeId(1), NodeId(2)]));
}

#[test]
fn the_id_of_a_removed_server_is_never_used_again() {
    let mut cluster = Cluster::new();
    cluster.remove(3);
    cluster.set_voters(&[1, 2]);
    assert_eq!(cluster.join(7, "a:8001"), integer(4));
}

#[test]
fn a_delayed_duplicate_join_does_not_revive_a_removed_server() {
    let mut cluster = Cluster::new();
    assert_eq!(cluster.join(7, "a:8001"), integer(4));
    assert_eq!(cluster.join(8, "a:8001"), integer(5));
    assert_eq!(cluster.join(7, "a:8001"), integer(4));
    assert_eq!(cluster.leaving(), [4], "the copy replaces nobody");
    cluster.set_voters(&[1, 2, 3]);
    assert_eq!(cluster.join(7, "a:8001"), Outcome::Refused(Refusal::NotAMember));
    assert!(cluster.leaving().is_empty());
}

#[test]
fn the_last_remaining_member_cannot_be_removed() {
    let mut cluster = Cluster::new();
    assert_eq!(cluster.remove(1), Outcome::Done);
    assert_eq!(cluster.remove(2), Outcome::Done);
    assert_eq!(cluster.remove(3), Outcome::Refused(Refusal::LastMember));
    assert_eq!(cluster.remove(4), Outcome::Refused(Refusal::NotAMember));
}

#[test]
fn a_member_keeps_the_directory_that_it_announced_first() {
    let mut cluster = Cluster::new();
    assert_eq!(cluster.announce(2, 7), Outcome::Done);
    assert_eq!(cluster.announce(2, 7), Outcome::Done);
    assert_eq!(cluster.announce(2, 8), Outcome::Refused(Refusal::NotAMember));
    assert_eq!(cluster.0.members().get(NodeId(2)).expect("a member").addresses, at("new:8001"));
    assert_eq!(members().voters.len(), cluster.0.members().len());
}

#[test]
fn a_cluster_has_at_most_32_members() {
    let mut cluster = Cluster::new();
    for directory in 4..=32 {
        assert_eq!(cluster.join(directory, &format!("{directory}:8001")), integer(directory as i64));
    }
    assert_eq!(cluster.join(33, "33:8001"), Outcome::Refused(Refusal::TooManyMembers));
    assert_eq!(cluster.join(32, "32:8001"), integer(32));
}

#[test]
fn a_standby_does_not_allow_removing_the_last_voter() {
    let mut cluster = Cluster::new();
    let (directory, purpose) = (DirectoryId(7), MemberPurpose::Standby);
    cluster.change(Change::Join { directory, addresses: at("far:8001"), levels: Levels::KNOWN, purpose });
    assert!(cluster.0.members().is_standby(NodeId(4)));
    assert_eq!(cluster.0.members().own_shard(Index(0)).servers, [], "other shards don't hear of it");
    cluster.remove(1);
    cluster.remove(2);
    assert_eq!(cluster.remove(3), Outcome::Refused(Refusal::LastMember));
}

/// The spares are 4 and 5.
fn with_spares() -> Cluster {
    let mut cluster = Cluster::new();
    cluster.join(7, "a:8001");
    cluster.join(8, "b:8001");
    cluster
}

#[test]
fn replacements_within_an_hour_count_as_relapses() {
    let mut cluster = with_spares();
    for (minute, count) in [(100, 1), (159, 2), (218, 3), (278, 1)] {
        assert_eq!(cluster.swap(3, 4, minute), [(3, 4, count)]);
        assert_eq!(cluster.swap(4, 3, minute), []);
    }
}

#[test]
fn a_claim_follows_the_vote_through_later_changes() {
    let mut cluster = with_spares();
    cluster.swap(3, 4, 0);
    assert_eq!(cluster.swap(4, 5, 0), [(3, 5, 1)], "the spare has failed, too");
    assert_eq!(cluster.swap(2, 3, 0), [(2, 5, 1)], "3 votes again, and 5 is still the extra voter");
    cluster.remove(1);
    assert_eq!(cluster.swap(1, 2, 0), [], "a removed voter has no claim");
}

#[test]
fn a_server_that_lost_its_disk_keeps_its_claim() {
    for is_replaced_first in [true, false] {
        let mut cluster = with_spares();
        cluster.announce(3, 3);
        if is_replaced_first {
            cluster.swap(3, 4, 0);
        }
        assert_eq!(cluster.join(9, "new:8001"), integer(6));
        if !is_replaced_first {
            cluster.swap(3, 4, 0);
        }
        assert_eq!(cluster.claims(), [(6, 4, 1)]);
    }
}
