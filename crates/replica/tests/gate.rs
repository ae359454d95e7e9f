//! Proposals that need a later feature level never reach the log.

use std::sync::Arc;

use bytes::Bytes;
use pontoon_kv::{
    Change, Command, FeatureLevel, Guard, Levels, Members, NodeId, Principal, Proposals, SessionId,
    acl::UserChange, consistency::Step,
};
use pontoon_replica::{Input, Request, Sender, Ticket};

use crate::script::{NOTHING, Script, command, once};

const REFUSED: [&str; 1] = ["1: not executed (Refused(NotUpgraded))"];

/// A leader and a follower that have applied this level.
fn members_at(level: FeatureLevel) -> [Script; 2] {
    [Script::leader(3), Script::follower()].map(|mut member| {
        set_level(&mut member, level);
        member
    })
}

fn set_level(member: &mut Script, level: FeatureLevel) {
    let mut members = Members::default();
    members.limits.level = level;
    member.step(Input::Members(Arc::new(members)));
}

fn setting(name: &'static str, value: &'static str) -> (Bytes, Bytes) {
    (name.into(), value.into())
}

fn user_with(rule: &'static str) -> Change {
    let change = UserChange::Set { name: "ann".into(), rules: vec!["on".into(), rule.into()] };
    Change::Users { author: None, change }
}

fn changes_of_level_2() -> Vec<Change> {
    vec![
        Change::Check(Step::Compare),
        Change::Check(Step::Dismiss),
        Change::Check(Step::Copy { from: NodeId(2), to: NodeId(1) }),
        Change::Set { settings: vec![setting("db0-bytes-max", "0"), setting("db0-reads", "1")] },
        user_with("db=1"),
        user_with("-@SEARCH"),
    ]
}

fn requests_of_level_2() -> Vec<Request> {
    let new = || command("LMOVEM a b LEFT LEFT");
    let commands = [
        Request::Plain(new()),
        Request::Plain(Command::batch(vec![command("INCR a"), new()])),
        Request::Guarded(Guard::Chained, new()),
        Request::LoggedRead(command("SUNIONCARD 1 a")),
        Request::Take(new()),
        once(SessionId(1), 1, new()),
    ];
    changes_of_level_2().into_iter().map(Request::Change).chain(commands).collect()
}

/// Whether the member has appended an entry, or has forwarded one to its leader.
fn has_proposed(member: &mut Script) -> bool {
    member.last() > 0 || !member.lose_forwarded().is_empty()
}

#[test]
fn a_request_of_a_later_level_is_refused_before_the_log() {
    for mut member in members_at(FeatureLevel::FIRST) {
        for request in requests_of_level_2() {
            assert_eq!(member.request(1, request.clone()), REFUSED, "{request:?}");
        }
        member.pass(5);
        assert!(!has_proposed(&mut member));
    }
}

#[test]
fn a_members_own_change_of_a_later_level_is_dropped() {
    for mut member in members_at(FeatureLevel::FIRST) {
        for change in changes_of_level_2() {
            assert_eq!(member.step(Input::Propose(change.clone())), NOTHING, "{change:?}");
        }
        set_level(&mut member, Levels::KNOWN.highest);
        assert!(!has_proposed(&mut member), "a refused change doesn't wait for the upgrade");
    }
}

#[test]
fn the_gate_opens_as_soon_as_the_raise_is_applied() {
    for request in requests_of_level_2() {
        for mut member in members_at(FeatureLevel::FIRST) {
            set_level(&mut member, FeatureLevel::SECOND);
            member.request(1, request.clone());
            assert!(has_proposed(&mut member), "{request:?}");
        }
    }
}

#[test]
fn the_gate_admits_what_the_first_level_has() {
    let set = Change::Set { settings: vec![setting("db0-bytes-max", "0")] };
    for change in [set, user_with("+@read"), Change::RaiseLevel { level: FeatureLevel::SECOND }] {
        for mut member in members_at(FeatureLevel::FIRST) {
            member.request(1, Request::Change(change.clone()));
            assert!(has_proposed(&mut member), "{change:?}");
        }
    }
}

#[test]
fn users_enter_the_log_only_at_a_level_that_records_them() {
    for level in FeatureLevel::all() {
        let mut leader = Script::leader(3);
        set_level(&mut leader, level);
        for (ticket, user) in [(1, 7), (2, 7), (3, 0)] {
            let sender = Sender { connection: 1, user: Principal(user) };
            leader.replica.step(Input::Request(Ticket(ticket), sender, Request::Plain(command("INCR a"))));
        }
        leader.pass(1);
        let (_, proposals) = Proposals::decode_with_users(leader.entry(leader.last()).data.clone()).unwrap();
        let users = Vec::from_iter(proposals.into_iter().map(|(_, user)| user));
        let expected = [7, 7, 0].map(|user| level.rules().records_users.then_some(Principal(user)));
        assert_eq!(users, expected, "at level {level}");
    }
}
