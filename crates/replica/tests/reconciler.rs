//! The steps from the current membership to the one that the member records call for.
//!
//! A line shows a membership: voters, `+` and learners. During a joint change, the old voters are
//! in parentheses.

use std::collections::BTreeSet;

use pontoon_kv::{
    Addresses, Applied, CallId, Change, ClusterMode, ConfState, DirectoryId, Entry, Index, Levels, Limits,
    Machine, MemStore, MemberPurpose, NodeId, Proposal, Proposals, Slot, SplitStep, Term,
};
use pontoon_replica::reconciler::{Activity, Step, next_step};

struct Cluster {
    machine: Machine<MemStore>,
    leader: u64,
    /// Members that don't answer.
    dead: BTreeSet<NodeId>,
    /// Members that answer, but don't keep up with the log.
    lagging: BTreeSet<NodeId>,
    /// The number of checks for which all other members have kept up.
    steady_checks: u32,
}

impl Cluster {
    /// A cluster with these voters, the first of which leads.
    fn of(voters: &[u64]) -> Cluster {
        let initial = Applied::initial(voters.iter().copied().map(NodeId));
        let machine = Machine::open(MemStore::new(), initial).expect("an empty store");
        Cluster {
            machine,
            leader: voters[0],
            dead: BTreeSet::new(),
            lagging: BTreeSet::new(),
            steady_checks: 0,
        }
    }

    fn apply(&mut self, data: bytes::Bytes) {
        let index = Index(self.machine.applied().index.0 + 1);
        let entry = Entry { index, term: Term(1), data, ..Entry::default() };
        self.machine.apply(&[entry]).expect("memory works");
    }

    fn change(&mut self, change: Change) {
        let call = CallId { node: NodeId(1), nonce: 1 };
        self.apply(Proposals::encode(&[Proposal::Admin { call, change }]));
    }

    fn join(&mut self, servers: u128) {
        self.join_as(servers, MemberPurpose::Voter);
    }

    fn join_as(&mut self, servers: u128, purpose: MemberPurpose) {
        for _ in 0..servers {
            let directory = self.machine.applied().index.0;
            let addresses = Addresses { peer: directory.to_string(), ..Addresses::default() };
            let levels = Levels::default();
            self.change(Change::Join {
                directory: DirectoryId(directory.into()),
                addresses,
                levels,
                purpose,
            });
        }
    }

    fn remove(&mut self, node: u64) {
        self.change(Change::Remove { node: NodeId(node) });
    }

    /// Performs all steps until none is left.
    fn settle(&mut self) -> Vec<String> {
        let mut lines = Vec::new();
        for _ in 0..20 {
            let membership = self.machine.applied().conf_state.clone();
            let nodes: BTreeSet<NodeId> = membership.nodes().collect();
            let responsive: BTreeSet<NodeId> = nodes.difference(&self.dead).copied().collect();
            let caught_up: BTreeSet<NodeId> = responsive.difference(&self.lagging).copied().collect();
            let storing = caught_up.clone();
            let activity = Activity {
                storing,
                responsive,
                silent: self.dead.clone(),
                steady_checks: caught_up.iter().map(|node| (*node, self.steady_checks)).collect(),
                healthy: caught_up.clone(),
                caught_up,
            };
            match next_step(NodeId(self.leader), &membership, self.machine.members(), &activity) {
                None => return lines,
                Some(Step::Await(members)) => {
                    lines.push(format!("awaits {}", ids(&members)));
                    return lines;
                }
                Some(Step::HandOver) => {
                    self.leader = membership.voters[0].0;
                    lines.push(format!("{} leads", self.leader));
                }
                Some(Step::Change(next)) => {
                    lines.push(line(&next));
                    self.apply(next.to_payload());
                }
            }
        }
        panic!("the steps never end: {lines:?}");
    }
}

fn ids(nodes: &[NodeId]) -> String {
    nodes.iter().map(NodeId::to_string).collect::<Vec<_>>().join(" ")
}

fn line(membership: &ConfState) -> String {
    let mut line = ids(&membership.voters);
    if membership.is_joint() {
        line += &format!(" ({})", ids(&membership.voters_outgoing));
    }
    if !membership.learners.is_empty() {
        line += &format!(" + {}", ids(&membership.learners));
    }
    line
}

#[test]
fn a_cluster_grows_to_three_and_to_five_voters() {
    let mut cluster = Cluster::of(&[1]);
    cluster.join(1);
    assert_eq!(cluster.settle(), ["1 + 2"], "two voters would survive no failure");
    cluster.join(1);
    assert_eq!(cluster.settle(), ["1 + 2 3", "1 2 3 (1)", "1 2 3"]);
    cluster.join(1);
    assert_eq!(cluster.settle(), ["1 2 3 + 4"]);
    cluster.join(3);
    let steps =
        ["1 2 3 + 4 5", "1 2 3 + 4 5 6", "1 2 3 + 4 5 6 7", "1 2 3 4 5 (1 2 3) + 6 7", "1 2 3 4 5 + 6 7"];
    assert_eq!(cluster.settle(), steps);
}

#[test]
fn a_learner_votes_only_after_it_has_caught_up() {
    let mut cluster = Cluster::of(&[1]);
    cluster.join(2);
    cluster.lagging.insert(NodeId(3));
    assert_eq!(cluster.settle(), ["1 + 2", "1 + 2 3"]);
    cluster.lagging.clear();
    assert_eq!(cluster.settle(), ["1 2 3 (1)", "1 2 3"]);
}

#[test]
fn a_departing_leader_transfers_leadership_first() {
    let mut cluster = Cluster::of(&[1, 2, 3]);
    cluster.remove(1);
    assert_eq!(cluster.settle(), ["2 3 (1 2 3)", "2 leads", "2 3 + 1", "2 3"]);
}

#[test]
fn a_spare_replaces_a_departing_voter() {
    let mut cluster = Cluster::of(&[1, 2, 3]);
    cluster.join(1);
    cluster.settle();
    cluster.remove(2);
    assert_eq!(cluster.settle(), ["1 3 4 (1 2 3)", "1 3 4 + 2", "1 3 4"]);
}

#[test]
fn a_departing_voter_waits_for_a_learner_to_catch_up() {
    let mut cluster = Cluster::of(&[1, 2, 3]);
    cluster.join(1);
    cluster.lagging.insert(NodeId(4));
    cluster.remove(2);
    assert_eq!(cluster.settle(), ["1 2 3 + 4", "awaits 4"]);
    cluster.dead.insert(NodeId(4));
    assert_eq!(cluster.settle(), ["1 3 (1 2 3) + 4", "1 3 + 2 4", "1 3 + 4"]);
}

#[test]
fn a_spare_replaces_a_silent_voter() {
    let mut cluster = Cluster::of(&[1, 2, 3]);
    cluster.dead.insert(NodeId(3));
    assert_eq!(cluster.settle(), [""; 0], "without a spare, the silent one keeps its vote");
    cluster.join(1);
    assert_eq!(cluster.settle(), ["1 2 3 + 4", "1 2 4 (1 2 3)", "1 2 4 + 3"]);
}

#[test]
fn no_change_begins_without_a_majority_of_the_resulting_voters() {
    let mut cluster = Cluster::of(&[1, 2, 3]);
    cluster.dead.insert(NodeId(3));
    cluster.remove(2);
    assert_eq!(cluster.settle(), ["awaits 3"], "1 and 3 would have to agree, and 3 is dead");
    cluster.dead.clear();
    assert_eq!(cluster.settle(), ["1 3 (1 2 3)", "1 3 + 2", "1 3"]);
}

#[test]
fn a_voter_with_a_hung_disk_does_not_count_toward_a_change() {
    let mut cluster = Cluster::of(&[1, 2, 3]);
    cluster.lagging.insert(NodeId(3));
    cluster.remove(2);
    assert_eq!(cluster.settle(), ["awaits 3"]);
}

#[test]
fn a_server_removed_before_becoming_a_learner_is_forgotten() {
    let mut cluster = Cluster::of(&[1, 2, 3]);
    cluster.join(1);
    cluster.remove(4);
    assert_eq!(cluster.settle(), ["1 2 3"]);
    assert!(cluster.machine.members().has_removed(NodeId(4)));
}

#[test]
fn an_unresponsive_voter_leaves_first() {
    let mut cluster = Cluster::of(&[1, 2, 3, 4, 5]);
    cluster.dead.extend([NodeId(4), NodeId(5)]);
    [1, 2, 4, 5].into_iter().for_each(|node| cluster.remove(node));
    assert_eq!(cluster.settle()[..2], ["1 2 3 5 (1 2 3 4 5)", "1 2 3 5 + 4"]);
    assert_eq!(line(&cluster.machine.applied().conf_state), "3");
}

#[test]
fn a_single_server_cluster_moves_to_another_machine() {
    let mut cluster = Cluster::of(&[1]);
    cluster.join(1);
    cluster.remove(1);
    assert_eq!(cluster.settle(), ["1 + 2", "2 (1)", "2 leads", "2 + 1", "2"]);
}

#[test]
fn a_standby_never_votes_and_delays_no_change() {
    let mut cluster = Cluster::of(&[1, 2, 3]);
    cluster.join_as(3, MemberPurpose::Standby);
    cluster.dead.insert(NodeId(3));
    cluster.lagging.insert(NodeId(6));
    assert_eq!(cluster.settle(), ["1 2 3 + 4", "1 2 3 + 4 5", "1 2 3 + 4 5 6"]);
    cluster.remove(3);
    assert_eq!(cluster.settle().last().unwrap(), "1 2 + 4 5 6");
}

/// Replaces voter 3 with spare 4, and then brings server 3 back.
fn replace_3(cluster: &mut Cluster) {
    cluster.dead.insert(NodeId(3));
    assert_eq!(cluster.settle().last().unwrap(), "1 2 4 + 3");
    cluster.dead.clear();
}

#[test]
fn a_voter_waits_longer_for_its_vote_after_each_relapse() {
    let mut cluster = Cluster::of(&[1, 2, 3]);
    cluster.join(1);
    for checks in [20, 40, 80, 160, 320, 640, 640] {
        replace_3(&mut cluster);
        cluster.steady_checks = checks - 1;
        assert_eq!(cluster.settle(), [""; 0]);
        cluster.steady_checks = checks;
        assert_eq!(cluster.settle(), ["1 2 3 (1 2 4)", "1 2 3 + 4"]);
    }
}

#[test]
fn a_vote_returns_only_to_a_healthy_and_settled_shard() {
    let mut cluster = Cluster::of(&[1, 2, 3]);
    cluster.join(1);
    replace_3(&mut cluster);
    cluster.steady_checks = 20;
    cluster.leader = 4;
    cluster.lagging.insert(NodeId(2));
    assert_eq!(cluster.settle(), [""; 0], "a resulting voter is unhealthy");
    cluster.lagging.clear();

    let settings = Limits { cluster_mode: ClusterMode::Strict, ..Limits::default() }.settings();
    cluster.change(Change::Set { settings });
    cluster.join_as(1, MemberPurpose::Split { at: None });
    cluster.change(Change::Split(SplitStep::Begin { at: Slot::LAST, servers: 1 }));
    assert_eq!(cluster.settle(), ["1 2 4 + 3 5"], "a split is in progress");

    cluster.remove(5);
    assert_eq!(cluster.settle(), ["1 2 4 + 3", "1 2 3 (1 2 4)", "1 leads", "1 2 3 + 4"]);
}
