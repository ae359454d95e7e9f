//! Sessions have owners, so knowing an id grants nothing, and no user can take them all.

use pontoon_kv::{
    Change, Credentials, Grant, Limits, Outcome, Principal, Proposal, Refusal, Reply, SessionId, SessionKind,
    WriteId, acl::UserChange,
};

use crate::common::*;

const UNKNOWN: Outcome = Outcome::IdRefused(Refusal::SessionUnknown);

fn user(id: u64) -> Credentials {
    Principal(id).into()
}

/// A user who is connected through the proxy with this secret.
pub(crate) fn linked(id: u64, secret: &str) -> Credentials {
    Credentials { user: Principal(id), grant: Some(Grant::of(secret.as_bytes())) }
}

fn send(
    group: &mut Group,
    sender: Credentials,
    session: SessionId,
    seq: u64,
    ack: u64,
    line: &str,
) -> Outcome {
    group.apply_with_ids([(WriteId { sender, ..write_id(session, seq, ack) }, command(line))]).remove(0)
}

fn keep_alive_and_close(group: &mut Group, sender: Credentials, session: SessionId) -> Vec<Outcome> {
    let (call, kind) = (CALL, SessionKind::Client(sender));
    group.apply(&[Proposal::KeepAlive { call, kind, session }, Proposal::Close { call, kind, session }])
}

fn set_shop(group: &mut Group, rules: &str) -> Credentials {
    let change = UserChange::Set { name: bytes("shop"), rules: split(rules) };
    assert_eq!(group.apply_one(propose(Change::Users { author: None, change })), Outcome::Done);
    group.machine.users().get(b"shop").unwrap().principal().into()
}

/// Opens as many sessions as the user can, and returns their number.
fn open_all(group: &mut Group, owner: Credentials) -> usize {
    let outcomes = group.apply(&vec![opening(SessionKind::Client(owner)); 400]);
    assert_eq!(outcomes.last(), Some(&refused(Refusal::TooManySessions)));
    outcomes.iter().filter(|outcome| matches!(outcome, Outcome::Opened(_))).count()
}

#[test]
fn knowing_a_session_id_grants_no_access() {
    for owner in [Credentials::DEFAULT, user(1), linked(1, "secret")] {
        let mut group = Group::new();
        group.run("SET token private");
        let (session, private) =
            (group.open_kind(SessionKind::Client(owner)), Outcome::Reply(value("private")));
        assert_eq!(send(&mut group, owner, session, 1, 1, "GETDEL token"), private);
        for intruder in [user(2), linked(2, "guess")] {
            for (seq, ack) in [(1, 1), (2, 1), (9, 9)] {
                assert_eq!(send(&mut group, intruder, session, seq, ack, "INCRBY n 10"), UNKNOWN);
            }
            let outcomes = keep_alive_and_close(&mut group, intruder, session);
            assert_eq!(outcomes, vec![refused(Refusal::SessionUnknown); 2]);
            group.restart();
        }
        assert_eq!(send(&mut group, owner, session, 1, 1, "GETDEL token"), private);
        assert_eq!(send(&mut group, owner, session, 2, 2, "INCR n"), integer(1));
        assert_eq!(keep_alive_and_close(&mut group, owner, session), [Outcome::Done, Outcome::Done]);
    }
}

#[test]
fn a_grant_allows_writes_but_only_the_owner_can_close() {
    let mut group = Group::new();
    let session = group.open_kind(SessionKind::Client(linked(1, "secret")));
    for owner in [user(1), linked(1, "another proxy")] {
        assert_eq!(send(&mut group, owner, session, 1, 1, "INCR n"), UNKNOWN);
    }
    assert_eq!(send(&mut group, linked(2, "secret"), session, 1, 1, "INCR n"), integer(1));
    let outcomes = keep_alive_and_close(&mut group, linked(2, "secret"), session);
    assert_eq!(outcomes, vec![refused(Refusal::SessionUnknown); 2]);
}

#[test]
fn a_borrower_never_sees_an_earlier_borrowers_replies() {
    let mut group = Group::new();
    let [proxy, first, second] = [1, 2, 3].map(|id| linked(id, "secret"));
    let session = group.open_kind(SessionKind::Client(proxy));
    assert_eq!(send(&mut group, first, session, 1, 1, "INCR n"), integer(1));
    for other in [proxy, second] {
        assert_eq!(send(&mut group, other, session, 1, 1, "INCR n"), id_refused(Refusal::OtherUser));
        assert_eq!(send(&mut group, other, session, 2, 1, "INCR n"), id_refused(Refusal::OutsideWindow));
        group.restart();
    }
    assert_eq!(send(&mut group, second, session, 2, 2, "INCR n"), integer(2));
    assert_eq!(send(&mut group, second, session, 1, 1, "INCR n"), id_refused(Refusal::Stale));
    assert_eq!(send(&mut group, first, session, 2, 2, "INCR n"), id_refused(Refusal::OtherUser));
}

#[test]
fn one_user_can_take_most_sessions_but_never_all() {
    let mut group = Group::with(Limits { sessions_max: 320, ..Limits::default() });
    assert_eq!(open_all(&mut group, user(1)), 300);
    group.restart();
    assert_eq!(open_all(&mut group, linked(1, "secret")), 0);
    assert_eq!([2, 3].map(|id| open_all(&mut group, user(id))), [19, 1]);
}

#[test]
fn a_session_survives_a_password_rotation() {
    let mut group = Group::new();
    let before = set_shop(&mut group, "on >old");
    let session = group.open_kind(SessionKind::Client(before));
    assert_eq!(send(&mut group, before, session, 1, 1, "INCR n"), integer(1));
    set_shop(&mut group, ">new");
    group.restart();
    let after = set_shop(&mut group, "<old +get");
    assert_eq!(send(&mut group, after, session, 1, 1, "INCR n"), integer(1));
}

#[test]
fn deleting_a_user_closes_its_sessions() {
    let mut group = Group::new();
    let (other, shop) = (group.open(), set_shop(&mut group, "on nopass"));
    let session = group.open_kind(SessionKind::Client(shop));
    let change = UserChange::Delete { names: vec![bytes("shop")] };
    group.apply_one(propose(Change::Users { author: None, change }));
    assert_eq!(group.pairs(SESSION).len(), 1);
    assert_ne!(set_shop(&mut group, "on nopass"), shop);
    assert_eq!(send(&mut group, shop, session, 1, 1, "INCR n"), UNKNOWN);
    assert_eq!(group.once(other, 1, 1, set("k", "v")), Outcome::Reply(Reply::Ok));
}
