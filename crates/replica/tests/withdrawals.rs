//! The subscriber counts of stopped members. See [`script`] for the notation.

use pontoon_kv::{Command, NodeId, Topic};
use pontoon_replica::{Input, Request, Role};

use crate::script::{NOTHING, Script, config};

const PORT_CLOSED: Input = Input::PortClosed(NodeId(3));

fn report(node: u64) -> Request {
    let counts = [(Topic::Channel, "c".into(), 1)];
    Request::Plain(Command::report_subscriptions(NodeId(node), 7, true, &counts))
}

/// Commits n1's log with the help of n2 alone. Returns the answers to clients.
fn commit(leader: &mut Script) -> Vec<String> {
    let lines = leader.acknowledge(2, leader.last()).into_iter();
    lines.filter(|line| line.starts_with(|first: char| first.is_ascii_digit())).collect()
}

#[test]
fn a_leader_withdraws_a_stopped_members_subscribers() {
    let mut leader = Script::leader(3);
    for node in [2, 3] {
        leader.request(node, report(node));
        commit(&mut leader);
    }
    leader.step(PORT_CLOSED);
    assert_eq!(commit(&mut leader), NOTHING);
    leader.client(1, "PUBLISH c x");
    assert_eq!(commit(&mut leader), ["1: 1"]);
}

#[test]
fn each_stop_of_a_member_costs_one_log_entry() {
    let mut leader = Script::leader(3);
    for stops in 1..=2 {
        for _ in 0..3 {
            leader.step(PORT_CLOSED);
            commit(&mut leader);
        }
        assert_eq!(leader.last(), stops);
        leader.confirm_heartbeat(3);
    }
}

#[test]
fn only_a_leader_withdraws_and_only_for_members() {
    assert_eq!(Script::follower().step(PORT_CLOSED), NOTHING);
    assert_eq!(Script::leader(2).step(PORT_CLOSED), NOTHING);
}

#[test]
fn a_new_leader_spares_a_member_that_has_returned() {
    let first_entries = |has_stopped| {
        let mut member = Script::new(config(), 3);
        if has_stopped {
            member.step(PORT_CLOSED);
        }
        member.pass(4 * u64::from(config().election_ticks));
        assert_eq!(member.replica.status().role, Role::Leader);
        member.last()
    };
    assert_eq!(first_entries(true), first_entries(false));
}

#[test]
fn a_withdrawal_without_a_quorum_is_soon_given_up() {
    let mut leader = Script::leader(3);
    leader.step(PORT_CLOSED);
    assert_eq!(leader.replica.status().waiting, 1);
    leader.pass_in_silence(config().election_ticks.into());
    assert_eq!(leader.replica.status().waiting, 0);
}

#[test]
fn a_stopping_member_still_reports_its_subscribers() {
    let mut follower = Script::follower();
    follower.step(Input::Stop);
    follower.step(Input::Abandon);
    assert_eq!(follower.client(1, "INCR n"), ["1: not executed (Stopping)"]);
    assert_eq!(follower.request(2, report(1)), ["n2 < propose 1"]);
}
