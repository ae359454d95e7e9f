//! Replicas compare their data in rounds, and all reach the same verdict.

use pontoon_kv::{Change, Limits, NodeId, Outcome, Refusal, consistency::Step};

use crate::common::{Group, propose};

/// Three replicas with the same log, except for the value of one key.
struct Replicas([Group; 3]);

const SAME: [Option<&str>; 3] = [Some("2"); 3];

impl Replicas {
    fn with_values(values: [u8; 3]) -> Replicas {
        Replicas(values.map(|value| {
            let mut group = Group::new();
            (0..20).for_each(|key| drop(group.run(&format!("SET {key} {}", "v".repeat(key * 300 + 1)))));
            group.run(&format!("SET planted {value}"));
            group
        }))
    }

    /// Applies a step twice, as after a retry, and restarts the replicas.
    fn step(&mut self, step: &Step) {
        for group in &mut self.0 {
            group.clock += 1;
            group.apply(&vec![propose(Change::Check(step.clone())); 2]);
            let before = group.machine.members().consistency.clone();
            group.restart();
            assert_eq!(group.machine.members().consistency, before);
        }
    }

    /// Runs a pass with a leader that stops any outlier. A member without a version is down.
    fn pass(&mut self, versions: [Option<&str>; 3]) {
        for _ in 0..20 {
            self.step(&Step::Begin {
                after: self.0[0].machine.members().consistency.round.index,
                bytes: 8000,
            });
            let round = self.0[0].machine.applied().index;
            let ranges = self.0.each_ref().map(|group| group.machine.range_to_hash().unwrap());
            for ((node, range), version) in (1..).zip(ranges).zip(versions) {
                if let Some(version) = version {
                    self.step(&range.report(NodeId(node), version).unwrap());
                }
            }
            self.step(&Step::End(round));
            self.step(&Step::Quarantine(round));
            if self.0[0].machine.members().consistency.pass.is_none() {
                return;
            }
        }
    }

    /// The suspects and the quarantined member.
    fn verdict(&self) -> (Vec<u64>, Option<u64>) {
        let members = self.0[0].machine.members();
        assert!(self.0.iter().all(|group| group.machine.members().consistency == members.consistency));
        let suspects = members.mismatch().into_iter().flat_map(|mismatch| mismatch.suspects);
        (suspects.map(|node| node.0).collect(), members.consistency.quarantined.map(|node| node.0))
    }
}

#[test]
fn only_a_lone_outlier_among_equal_versions_is_stopped() {
    for (values, versions, verdict) in [
        ([0, 0, 0], SAME, (vec![], None)),
        ([1, 0, 0], SAME, (vec![1], Some(1))),
        ([0, 0, 10], SAME, (vec![3], Some(3))),
        ([0, 0, 1], [Some("2"), Some("3"), Some("2")], (vec![3], None)),
        ([0, 0, 1], [None, Some("2"), Some("2")], (vec![2, 3], None)),
        ([0, 1, 2], SAME, (vec![1, 2, 3], None)),
    ] {
        let mut replicas = Replicas::with_values(values);
        replicas.pass(versions);
        assert_eq!(replicas.verdict(), verdict, "{values:?} {versions:?}");
    }
}

#[test]
fn a_pass_needs_a_quorum_and_names_absent_members() {
    let mut replicas = Replicas::with_values([0; 3]);
    replicas.pass([Some("2"), None, None]);
    assert_eq!(replicas.0[0].machine.members().consistency.last_pass, None);
    replicas.pass([Some("2"), None, Some("2")]);
    assert_eq!(replicas.0[0].machine.members().consistency.last_pass.as_ref().unwrap().absent, [NodeId(2)]);
}

#[test]
fn a_mismatch_lasts_until_its_suspects_agree_for_a_pass() {
    let mut replicas = Replicas::with_values([0, 1, 2]);
    replicas.pass(SAME);
    for group in &mut replicas.0 {
        assert_eq!(group.upgrade(), Outcome::Refused(Refusal::Diverged));
        group.run("SET planted 0");
    }
    replicas.pass([Some("2"), None, Some("2")]);
    assert_eq!(replicas.verdict().0, [2]);
    replicas.pass(SAME);
    assert_eq!(replicas.verdict(), (vec![], None));
}

#[test]
fn turning_the_check_off_dismisses_a_mismatch() {
    let mut replicas = Replicas::with_values([0, 1, 2]);
    replicas.pass(SAME);
    let group = &mut replicas.0[0];
    group.set_limits(Limits { check_rate: 0, ..group.limits });
    assert_eq!(group.machine.members().mismatch(), None);
}

#[test]
fn a_returning_member_breaks_a_tie() {
    let mut replicas = Replicas::with_values([0, 1, 0]);
    replicas.pass([Some("2"), Some("2"), None]);
    replicas.pass(SAME);
    assert_eq!(replicas.verdict(), (vec![2], None));
    replicas.pass(SAME);
    assert_eq!(replicas.verdict(), (vec![2], Some(2)));
}
