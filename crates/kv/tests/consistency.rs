//! Replicas compare their data in rounds, and all reach the same verdict.

use pontoon_kv::{
    Addresses, Change, ClusterMode, DirectoryId, Levels, Limits, MemberPurpose, NodeId, Outcome, Refusal,
    Slot, SplitStep, consistency::Step,
};

use crate::common::{Group, propose};

/// Three voters and a standby with the same log, except for the value of one key.
struct Replicas([Group; 4]);

const VOTERS: &[u64] = &[1, 2, 3];
const ALL: &[u64] = &[1, 2, 3, 4];
const NONE: [u64; 0] = [];

impl Replicas {
    fn with_values(values: [u8; 4]) -> Replicas {
        let mut replicas = Replicas(values.map(|_| {
            let mut group = Group::new();
            (0..20).for_each(|key| drop(group.run(&format!("SET {key} {}", "v".repeat(key * 300 + 1)))));
            group
        }));
        replicas.join(4, MemberPurpose::Standby);
        replicas.store(values);
        replicas
    }

    fn join(&mut self, number: u8, purpose: MemberPurpose) {
        let levels = Levels { highest: Levels::KNOWN.highest.next(), ..Levels::KNOWN };
        let addresses = Addresses { peer: format!("peer-{number}"), ..Addresses::default() };
        self.change(&Change::Join { directory: DirectoryId(number.into()), addresses, levels, purpose });
    }

    fn store(&mut self, values: [u8; 4]) {
        for (group, value) in self.0.iter_mut().zip(values) {
            group.run(&format!("SET planted {value}"));
        }
    }

    /// Applies a change twice, as after a retry, and restarts the replicas.
    fn change(&mut self, change: &Change) -> Outcome {
        let [outcome, ..] = self.0.each_mut().map(|group| {
            group.clock += 1;
            let outcome = group.apply(&vec![propose(change.clone()); 2]).remove(0);
            let before = group.machine.members().consistency.clone();
            group.restart();
            assert_eq!(group.machine.members().consistency, before);
            outcome
        });
        outcome
    }

    fn step(&mut self, step: Step) -> Outcome {
        self.change(&Change::Check(step))
    }

    /// Runs a pass in which only these members report, and returns the suspects.
    fn pass(&mut self, running: &[u64]) -> Vec<u64> {
        for _ in 0..20 {
            self.step(Step::Begin {
                after: self.0[0].machine.members().consistency.round.index,
                bytes: 8000,
            });
            let round = self.0[0].machine.applied().index;
            let ranges = self.0.each_ref().map(|group| group.machine.range_to_hash().unwrap());
            for (node, range) in (1..).zip(ranges).filter(|(node, _)| running.contains(node)) {
                self.step(range.report(NodeId(node)).unwrap());
            }
            self.step(Step::End(round));
            if self.0[0].machine.members().consistency.pass.is_none() {
                break;
            }
        }
        self.suspects()
    }

    fn suspects(&self) -> Vec<u64> {
        let members = self.0[0].machine.members();
        assert!(self.0.iter().all(|group| group.machine.members().consistency == members.consistency));
        members.mismatch().unwrap_or_default().suspects.iter().map(|node| node.0).collect()
    }
}

#[test]
fn members_that_differ_from_a_quorum_are_suspects() {
    for (values, running, suspects) in [
        ([0, 0, 0, 0], ALL, &NONE[..]),
        ([1, 0, 0, 0], VOTERS, &[1]),
        ([0, 0, 10, 10], ALL, &[3, 4]),
        ([0, 0, 1, 0], &[2, 3], &[2, 3]),
        ([0, 1, 2, 0], ALL, ALL),
    ] {
        assert_eq!(Replicas::with_values(values).pass(running), suspects, "{values:?} {running:?}");
    }
}

#[test]
fn a_pass_needs_a_quorum_and_names_absent_members() {
    let mut replicas = Replicas::with_values([0; 4]);
    replicas.pass(&[1, 4]);
    assert_eq!(replicas.0[0].machine.members().consistency.last_pass, None);
    replicas.pass(&[1, 3, 4]);
    assert_eq!(replicas.0[0].machine.members().consistency.last_pass.as_ref().unwrap().absent, [NodeId(2)]);
}

#[test]
fn a_mismatch_lasts_until_all_voters_agree_for_a_pass() {
    for (values, suspects) in [([0, 1, 2, 0], ALL), ([1, 0, 0, 0], &[1])] {
        let mut replicas = Replicas::with_values(values);
        replicas.pass(ALL);
        for group in &mut replicas.0 {
            assert_eq!(group.upgrade(), Outcome::Refused(Refusal::Diverged));
        }
        replicas.store([0; 4]);
        assert_eq!(replicas.pass(&[1, 3]), suspects);
        assert_eq!(replicas.pass(VOTERS), NONE);
    }
}

#[test]
fn absence_neither_clears_a_suspect_nor_adds_one() {
    let mut replicas = Replicas::with_values([1, 0, 0, 1]);
    replicas.pass(ALL);
    assert_eq!(replicas.pass(&[1, 2]), [1, 4]);
    replicas.store([0, 0, 0, 1]);
    assert_eq!(replicas.pass(VOTERS), [4]);
}

#[test]
fn a_later_majority_never_clears_a_suspect() {
    let mut replicas = Replicas::with_values([1, 0, 1, 0]);
    assert_eq!(replicas.pass(&[1, 2]), [1, 2]);
    replicas.pass(VOTERS);
    assert_eq!(replicas.pass(VOTERS), VOTERS);
}

#[test]
fn copies_of_a_suspect_are_suspects_even_if_all_agree() {
    let mut replicas = Replicas::with_values([1, 0, 0, 0]);
    replicas.pass(ALL);
    replicas.step(Step::Copy { from: NodeId(3), to: NodeId(4) });
    replicas.step(Step::Copy { from: NodeId(1), to: NodeId(2) });
    assert_eq!(replicas.suspects(), [1, 2]);
    replicas.store([1; 4]);
    assert_eq!(replicas.pass(ALL), [1, 2]);
}

#[test]
fn a_trusted_minority_outweighs_the_quorum() {
    let mut replicas = Replicas::with_values([0, 1, 1, 1]);
    assert_eq!(replicas.step(Step::Trust(NodeId(1))), Outcome::Refused(Refusal::NoMismatch));
    replicas.pass(VOTERS);
    assert_eq!(replicas.step(Step::Trust(NodeId(4))), Outcome::Refused(Refusal::NotAVoter));
    replicas.step(Step::Trust(NodeId(1)));
    assert_eq!(replicas.pass(&[2, 3, 4]), [2, 3, 4]);
    assert_eq!(replicas.pass(VOTERS), [2, 3]);
    replicas.store([0, 0, 1, 1]);
    assert_eq!(replicas.pass(ALL), [3, 4]);
}

#[test]
fn dismissing_ends_a_mismatch_but_a_rate_of_0_does_not() {
    let mut replicas = Replicas::with_values([0, 0, 1, 0]);
    replicas.pass(ALL);
    for group in &mut replicas.0 {
        group.set_limits(Limits { check_rate: 0, ..group.limits });
    }
    assert_eq!(replicas.suspects(), [3]);
    replicas.step(Step::Dismiss);
    assert_eq!(replicas.suspects(), NONE);
    assert_eq!(replicas.pass(ALL), [3]);
}

#[test]
fn a_mismatch_cancels_and_prevents_splits() {
    let mut replicas = Replicas::with_values([0, 0, 1, 0]);
    for group in &mut replicas.0 {
        group.set_limits(Limits { cluster_mode: ClusterMode::Strict, ..group.limits });
    }
    replicas.join(5, MemberPurpose::Split { at: None });
    let begin = Change::Split(SplitStep::Begin { at: Slot::new(8192_u64).unwrap(), servers: 1 });
    assert_eq!(replicas.change(&begin), Outcome::Done);
    replicas.pass(ALL);
    assert_eq!(replicas.0[0].machine.members().split, None);
    assert_eq!(replicas.change(&begin), Outcome::Refused(Refusal::Diverged));
}
