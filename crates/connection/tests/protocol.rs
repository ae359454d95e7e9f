//! Version 5 of the proxy's protocol, as released proxies speak it. These strings never change.

use std::time::Duration;

use bytes::{Bytes, BytesMut};
use pontoon_connection::protocol::{
    Announcement, ApplyState, Cause, Changes, Condition, Control, CredentialStatus, Envelope, Greeting,
    Notice, Position, QueueReport, REQUEUES_NON_BLOCKING_POPS, ReportedState, Role, Status,
};
use pontoon_kv::{Command, Database, Grant, NodeId, Seq, SessionId, Topic};
use pontoon_resp::{Reply, encode_request};

fn words(text: &'static str) -> Vec<Bytes> {
    text.split(' ').map(Bytes::from).collect()
}

/// In `array`, a space stands for the end of a line.
#[track_caller]
fn assert_notice(notice: Notice, array: &str) {
    let expected = format!(">2 +proxy {array} ").replace(' ', "\r\n");
    assert_eq!(Notice::decode(expected.as_bytes()), Some(Ok(notice.clone())));
    let mut sent = BytesMut::new();
    notice.encode(&mut sent);
    assert_eq!(sent, expected);
}

#[test]
fn version_5_requests_are_understood() {
    let topics = [(Topic::Channel, "a"), (Topic::Pattern, "b"), (Topic::ShardChannel, "c")];
    let topics = topics.map(|(topic, name)| (topic, Bytes::from(name))).to_vec();
    let ping = |name: &str, is_route, is_padded| Control::Ping {
        proxy: Announcement { name: name.into(), is_route },
        is_padded,
    };
    for (request, control) in [
        (
            "PROXY BEGIN 5 id 8192 4503599627370496 secret",
            Control::Begin("id".into(), "8192".parse().unwrap(), 1 << 52, Grant::of(b"secret")),
        ),
        ("PROXY PING 5 web1/:6379 1 ", ping("web1/:6379", true, false)),
        ("PROXY PING 5 a\nb 0 ...", ping("a?b", false, true)),
        ("PROXY STREAMS 5", Control::Streams),
        ("PROXY OPEN secret", Control::Open(Grant::of(b"secret"))),
        ("PROXY REQUEUE secret 3 5", Control::Requeue(Grant::of(b"secret"), SessionId(3), Seq(5))),
        ("PROXY STATE", Control::State),
        ("PROXY NOJOURNAL", Control::NoJournal),
        ("PROXY JOURNAL", Control::Journal),
        ("PROXY ID 0a1b2c3d", Control::Id("0a1b2c3d".parse().unwrap())),
        ("PROXY ABORT", Control::Abort),
        ("PROXY DISCARD", Control::Discard),
        ("PROXY WATCH 2 7 key", Control::Watch(Database::new(2).unwrap(), 7, "key".into())),
        ("PROXY RENEW 9 0 a 1 b 2 c", Control::Renew(Position(9), topics)),
    ] {
        assert_eq!(Control::parse(&words(request)), Some(control));
    }

    let mut request = words("PROXY AGAIN 20 PROXY RANGE PROXY WRITE 3 5 4 INCR key");
    let (age, write) = (Some(Duration::from_millis(20)), Some((SessionId(3), Seq(5), Seq(4))));
    assert_eq!(
        Envelope::open(&mut request),
        Envelope { age, replays: false, has_range: true, is_local: false, write }
    );
    assert_eq!(request, words("INCR key"));

    let mut request = words("PROXY AGAIN 20 PROXY LOCAL GET key");
    assert_eq!(Envelope::open(&mut request), Envelope { age, is_local: true, ..Envelope::default() });
    assert_eq!(request, words("GET key"));
}

#[test]
fn notices_keep_their_version_5_encoding() {
    for (cause, name) in [
        (Cause::Unavailable, "unavailable"),
        (Cause::Rejected, "rejected"),
        (Cause::SessionExpired, "session-expired"),
        (Cause::OutsideWindow, "outside-window"),
        (Cause::Overtaken, "overtaken"),
        (Cause::Deferred, "deferred"),
        (Cause::Moved, "moved"),
    ] {
        assert_notice(Notice::Refused(cause, "ERR".into()), &format!("*3 +refused +{name} $3 ERR"));
    }
    for (role, name) in [
        (Role::Leader, "leader"),
        (Role::Follower, "follower"),
        (Role::Leaderless, "leaderless"),
        (Role::Leaving, "leaving"),
    ] {
        for (condition, health) in
            [(Condition::Healthy, "healthy"), (Condition::Slow, "slow"), (Condition::Faulty, "faulty")]
        {
            for (apply_state, state) in [
                (ApplyState::Current, "current"),
                (ApplyState::Behind, "behind"),
                (ApplyState::LongWrite, "long-write"),
            ] {
                let status = Status { role, condition, apply_state, connections: 2, connections_max: 3 };
                assert_notice(
                    Notice::Status(status),
                    &format!("*6 +status +{name} +{health} +{state} :2 :3"),
                );
            }
        }
    }
    assert_notice(Notice::Unknown("ERR".into()), "*2 +unknown $3 ERR");
    assert_notice(Notice::Evicted, "*1 +evicted");
    assert_notice(Notice::Messages(Position(9), "m".into()), "*3 +messages $1 9 $1 m");
    assert_notice(Notice::Resolved(words("XREAD")), "*2 +resolved *1 $5 XREAD");
    assert_notice(Notice::Invalidation("i".into()), "*2 +invalidation $1 i");
    assert_notice(Notice::Redirect, "*1 +redirect");
    assert_notice(Notice::Killed, "*1 +killed");

    let state = ReportedState {
        login: Some(words("l")),
        requests: vec![words("r")],
        watched: Changes { is_reset: true, elements: vec![(words("w"), false)] },
        subscriptions: Changes::default(),
        transaction: Some(false),
        has_cache: true,
        slots: "0-99".parse().unwrap(),
    };
    let fields = "*1 $1 l *1 *1 $1 r *3 #t *1 $1 w #f *1 #f #f #t $4 0-99";
    assert_notice(Notice::State(state), &format!("*8 +state {fields}"));
}

#[test]
fn unordered_links_keep_their_encoding() {
    assert_eq!(Control::parse(&words("PROXY UNORDERED")), Some(Control::Unordered));
    assert_notice(Notice::Seek(-2), "*2 +seek :-2");
}

#[test]
fn queue_reports_keep_their_encoding() {
    let queued =
        |request: &[Bytes]| QueueReport::Queued(Command::parse(Database::new(2).unwrap(), request).unwrap());
    let long = Bytes::from("x".repeat(65));
    let shortened = [words("PROXY QUEUED 2 set"), vec![long.clone(), Bytes::new()]].concat();
    for (report, expected) in [
        (QueueReport::Cleared, words("PROXY QUEUED")),
        (queued(&words("XGROUP DESTROY k g")), words("PROXY QUEUED 2 xgroup DESTROY k g")),
        (queued(&["SET".into(), long.clone(), long]), shortened),
    ] {
        let (mut sent, mut encoded) = (BytesMut::new(), BytesMut::new());
        report.encode(&mut sent);
        encode_request(&expected, &mut encoded);
        assert_eq!(sent, encoded);
    }
    assert_eq!(QueueReport::parse(&words("PROXY QUEUED 2 DEL k")), Some(queued(&words("DEL k"))));
    assert_eq!(QueueReport::parse(&words("PROXY QUEUED")), Some(QueueReport::Cleared));
}

#[test]
fn credential_reports_keep_their_encoding() {
    for (request, expiry_s, is_unusable) in
        [("PROXY CREDENTIALS 300 0", 300, false), ("PROXY CREDENTIALS 0 1", 0, true)]
    {
        let status = CredentialStatus { expiry_s, is_unusable };
        assert_eq!(Control::parse(&words(request)), Some(Control::Credentials(status)));
    }
}

#[test]
fn greetings_keep_their_encoding() {
    for (status, is_anonymous, member, takes_reports) in [
        ("OK", false, None, false),
        ("ANONYMOUS", true, None, false),
        ("OK 4", false, Some(4), false),
        ("ANONYMOUS 4", true, Some(4), false),
        ("OK 4 QUEUED", false, Some(4), true),
        ("ANONYMOUS 4 QUEUED", true, Some(4), true),
    ] {
        let greeting = Greeting { is_anonymous, member: member.map(NodeId), takes_reports };
        assert_eq!(Greeting::parse(format!("+{status}\r\n").as_bytes()), greeting);
        assert_eq!(Reply::from(greeting), Reply::Status(status.into()));
    }
}

#[test]
fn the_status_that_announces_requeues_is_frozen() {
    assert_eq!(REQUEUES_NON_BLOCKING_POPS, "requeues-non-blocking-pops");
}
