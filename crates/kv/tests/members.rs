//! Changes of the member records.

use pontoon_kv::{
    Addresses, Change, ConfState, DirectoryId, Entry, Index, Levels, Machine, MemStore, NodeId, Outcome,
    Proposals, Refusal, Term,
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
        self.change(Change::Join { directory, addresses, levels: Levels::default(), for_split: None })
    }

    fn remove(&mut self, node: u64) -> Outcome {
        self.change(Change::Remove { node: NodeId(node) })
    }

    fn announce(&mut self, node: u64, directory: u128) -> Outcome {
        let (node, directory) = (NodeId(node), DirectoryId(directory));
        self.change(Change::Announce {
            node,
            directory,
            addresses: at("new:8001"),
            levels: Levels::default(),
        })
    }

    fn set_voters(&mut self, voters: &[u64]) {
        self.apply(ConfState::of_voters(voters.iter().copied().map(NodeId)).to_payload());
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
fn a_late_copy_of_a_join_does_not_bring_a_removed_server_back() {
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
fn the_last_member_that_stays_cannot_be_removed() {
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
