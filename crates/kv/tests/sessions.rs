//! Exactly-once execution, with one test for each rule in `pontoon_kv::session`.

use pontoon_kv::{
    Entry, FeatureLevel, Index, Limits, Outcome, Proposal, Refusal, Reply, Seq, SessionId, SessionKind,
    WriteId, WriteKind,
};

use crate::common::*;

/// Opens a client's session with these random bits.
fn draw(random: u64) -> Proposal {
    Proposal::Open { call: CALL, kind: SessionKind::Client(Default::default()), random }
}

#[test]
fn a_session_id_has_63_random_bits_from_its_proposer() {
    let ids = [1, u64::MAX, 0x1234_5678_9abc_def0].map(|random| {
        let Outcome::Opened(id) = Group::new().apply_one(draw(random)) else { panic!("it opens") };
        id.0 ^ 1 << 16
    });
    assert_eq!(ids, [1, u64::MAX >> 1, 0x1234_5678_9abc_def0]);
}

#[test]
fn a_session_id_that_is_already_in_use_is_refused() {
    let (mut group, session) = Group::with_session();
    group.once(session, 1, 1, append("k", "x"));
    let same = draw(session.0 ^ 3 << 16);
    assert_eq!(group.apply_one(same), refused(Refusal::SessionExists));
    assert_eq!(group.once(session, 1, 1, append("k", "x")), integer(1), "the open one stays as it was");
}

/// Otherwise, delayed duplicates of the session's requests would execute again.
#[test]
fn a_delayed_duplicate_open_never_revives_a_session() {
    let mut group = Group::new();
    let open = draw(77);
    let Outcome::Opened(session) = group.apply_one(open.clone()) else { panic!("it opens") };
    group.once(session, 1, 1, append("k", "x"));
    group.apply_one(close(session));
    group.apply_one(open);
    assert_eq!(group.once(session, 1, 1, append("k", "x")), id_refused(Refusal::SessionUnknown));
    assert_eq!(group.get("k"), value("x"));
}

#[test]
fn a_session_is_never_created_by_being_used() {
    let mut group = Group::new();
    let unknown = SessionId(77 << 16);
    assert_eq!(group.once(unknown, 1, 1, set("k", "v")), id_refused(Refusal::SessionUnknown));
    assert_eq!(group.server_request(unknown, 1, 1, 1, set("k", "v")), refused(Refusal::SessionUnknown));
    assert_eq!(group.apply_one(keep_alive(unknown)), refused(Refusal::SessionUnknown));
    assert_eq!(group.apply_one(close(unknown)), refused(Refusal::SessionUnknown));
    assert_eq!(group.get("k"), Reply::Nil);
    assert_eq!((group.machine.sessions(), group.pairs(SESSION).len()), (0, 0));
}

#[test]
fn a_repeated_request_gets_the_first_reply_and_changes_nothing() {
    let mut group = Group::new();
    let (session, other) = (group.open(), group.open());
    assert_eq!(group.once(session, 1, 1, append("k", "x")), integer(1));
    assert_eq!(group.once(other, 1, 1, append("k", "yz")), integer(3));
    assert_eq!(group.once(session, 1, 1, append("k", "x")), integer(1));
    assert_eq!(group.get("k"), value("xyz"));
}

#[test]
fn duplicates_are_detected_within_an_entry_or_batch() {
    let (mut group, session) = Group::with_session();
    let copy = |seq| (write_id(session, seq, 1), append("k", "x"));
    assert_eq!(group.apply_with_ids([copy(1), copy(1)]), [integer(1), integer(1)]);
    let entries =
        [3, 4].map(|index| Entry { index: Index(index), ..group.entry(&with_ids(index, [copy(2)])) });
    let outcomes = group.machine.apply(&entries).unwrap();
    assert_eq!([&outcomes[1].1, &outcomes[4].1], [&integer(2); 2]);
    assert_eq!(group.get("k"), value("xx"));
}

#[test]
fn a_delayed_duplicate_set_does_not_undo_a_newer_one() {
    let mut group = Group::new();
    let (session, other) = (group.open(), group.open());
    group.once(session, 1, 1, set("k", "old"));
    group.once(other, 1, 1, set("k", "new"));
    assert_eq!(group.once(session, 1, 1, set("k", "old")), Outcome::Reply(Reply::Ok));
    assert_eq!(group.get("k"), value("new"));
}

#[test]
fn a_duplicate_pop_does_not_take_a_second_element() {
    let (mut group, session) = Group::with_session();
    group.run("RPUSH k a b");
    for _ in 0..2 {
        assert_eq!(group.once(session, 1, 1, command("LPOP k")), Outcome::Reply(value("a")));
    }
    assert_eq!(group.run("LLEN k"), Reply::Integer(1));
}

#[test]
fn proxied_writes_take_effect_only_in_order() {
    let (mut group, session) = Group::with_session();
    let mut write = |seq, after| {
        let id = WriteId { kind: WriteKind::Ordered { after: Seq(after) }, ..write_id(session, seq, 1) };
        group.apply_with_ids([(id, append("k", "x"))]).remove(0)
    };
    assert_eq!(write(2, 1), id_refused(Refusal::OutsideWindow), "the write before it is missing");
    assert_eq!(write(2, 0), integer(1));
    assert_eq!(write(1, 0), id_refused(Refusal::Stale), "a later write has taken effect");
}

#[test]
fn an_error_reply_is_recorded_like_any_other() {
    let (mut group, session) = Group::with_session();
    group.execute(set("k", "text"));
    let first = group.once(session, 1, 1, increment("k", 1));
    group.execute(set("k", "1"));
    assert!(matches!(first, Outcome::Reply(Reply::Error(_))));
    assert_eq!(group.once(session, 1, 1, increment("k", 1)), first);
    assert_eq!(group.get("k"), value("1"));
}

#[test]
fn requests_within_the_window_run_once_in_any_order() {
    let (mut group, session) = Group::with_session();
    for seq in [3, 1, 4, 2] {
        let text = seq.to_string();
        assert!(matches!(group.once(session, seq, 1, append("k", &text)), Outcome::Reply(_)));
    }
    for seq in 1..=4 {
        group.once(session, seq, 1, append("k", "again"));
    }
    assert_eq!(group.get("k"), value("3142"));
}

#[test]
fn the_window_starts_at_the_floor_or_a_higher_ack() {
    let mut group = Group::with(Limits { session_window: 4, ..Limits::default() });
    let session = group.open();
    assert_eq!(group.once(session, 5, 1, append("k", "5")), id_refused(Refusal::OutsideWindow));
    assert_eq!(group.once(session, 4, 1, append("k", "4")), integer(1));
    assert_eq!(group.once(session, 5, 2, append("k", "5")), integer(2));
    assert_eq!(group.once(session, 6, 2, append("k", "6")), id_refused(Refusal::OutsideWindow));
    assert_eq!(group.once(session, u64::MAX, 2, append("k", "6")), id_refused(Refusal::OutsideWindow));
    assert_eq!(group.get("k"), value("45"));
}

#[test]
fn a_session_keeps_64_mib_of_unacknowledged_replies() {
    let mut group = Group::with(Limits { value_bytes_max: 32 << 20, ..Limits::default() });
    let session = group.open();
    group.execute(set("k", "x".repeat(30 << 20)));
    let read = |group: &mut Group, seq, ack| group.once(session, seq, ack, command("GETEX k PERSIST"));
    for seq in 1..=3 {
        assert!(matches!(read(&mut group, seq, 1), Outcome::Reply(_)), "{seq}");
    }
    group.restart();
    assert_eq!(read(&mut group, 4, 1), id_refused(Refusal::OutsideWindow));
    assert!(matches!(read(&mut group, 4, 2), Outcome::Reply(_)), "60 MiB are left");
    assert_eq!(read(&mut group, 5, 2), id_refused(Refusal::OutsideWindow));
    assert!(matches!(read(&mut group, 5, 5), Outcome::Reply(_)), "the lowest number is always executed");
}

#[test]
fn a_whole_window_of_replies_can_be_stored_in_chunks() {
    let (mut group, session) = Group::with_session();
    group.execute(set("k", "x".repeat(200)));
    let writes = (1..=1024).map(|seq| (write_id(session, seq, 1), command("GETEX k PERSIST")));
    assert!(group.apply_with_ids(writes).iter().all(|outcome| matches!(outcome, Outcome::Reply(_))));
}

#[test]
fn a_request_below_the_floor_is_stale_even_if_it_never_ran() {
    let (mut group, session) = Group::with_session();
    group.once(session, 1, 1, append("k", "1"));
    group.once(session, 3, 3, append("k", "3"));
    for seq in [0, 1, 2] {
        assert_eq!(group.once(session, seq, seq, append("k", "late")), id_refused(Refusal::Stale));
    }
    assert_eq!(group.get("k"), value("13"));
}

#[test]
fn an_acknowledgement_drops_the_records_below_it() {
    let (mut group, session) = Group::with_session();
    for seq in 1..=100 {
        group.once(session, seq, 1, set("k", "v"));
    }
    let full = group.pairs(SESSION)[0].1.len();
    group.once(session, 101, 101, set("k", "v"));
    let trimmed = group.pairs(SESSION)[0].1.len();
    assert!(full > 200 && trimmed < 16, "{full} and {trimmed} bytes");
}

#[test]
fn a_duplicate_with_a_higher_ack_raises_the_floor() {
    let (mut group, session) = Group::with_session();
    for seq in 1..=3 {
        group.once(session, seq, 1, append("k", "x"));
    }
    assert_eq!(group.once(session, 3, 3, append("k", "x")), integer(3));
    assert_eq!(group.once(session, 2, 1, append("k", "x")), id_refused(Refusal::Stale));
    assert_eq!(group.once(session, 3, 3, append("k", "x")), integer(3));
}

#[test]
fn a_request_below_its_own_ack_runs_once_and_leaves_no_record() {
    let (mut group, session) = Group::with_session();
    assert_eq!(group.once(session, 2, 9, append("k", "x")), integer(1));
    assert_eq!(group.once(session, 2, 9, append("k", "x")), id_refused(Refusal::Stale));
    assert_eq!(group.get("k"), value("x"));
}

#[test]
fn a_large_reply_is_stored_separately_until_it_is_acknowledged() {
    let (mut group, session) = Group::with_session();
    let old = vec![b'o'; 10_000];
    group.execute(set("k", &old));
    let swap = command("SET k new GET");
    assert_eq!(group.once(session, 1, 1, swap.clone()), Outcome::Reply(value(&old)));
    assert!(group.pairs(SESSION)[0].1.len() < 64, "the session's record stays small");
    assert_eq!(group.pairs(CHUNK).len(), 3, "the reply is in three chunks");
    group.restart();
    assert_eq!(group.once(session, 1, 1, swap), Outcome::Reply(value(&old)), "again, word for word");
    assert_eq!(group.get("k"), value("new"));
    group.once(session, 2, 2, get("k"));
    assert_eq!(group.pairs(CHUNK).len(), 0, "acknowledged, so gone");
}

#[test]
fn from_level_4_a_short_reply_stays_in_the_record_if_it_is_the_only_one() {
    for (level, bytes, chunks) in [(3, 200, 1), (4, 200, 0), (4, 1000, 0), (4, 1100, 1)] {
        let mut group = Group::at_level(FeatureLevel(level));
        let (session, job) = (group.open(), "j".repeat(bytes));
        group.execute(words(&["RPUSH", "jobs", &job, &job, &job]));
        let popped = Outcome::Reply(value(&job));
        for seq in 1..=2 {
            assert_eq!(group.once(session, seq, seq, command("LPOP jobs")), popped);
        }
        assert_eq!(group.once(session, 3, 3, command("LPOP jobs")), popped);
        assert_eq!(group.pairs(CHUNK).len(), chunks, "level {level}, {bytes} bytes");
        group.restart();
        assert_eq!(group.once(session, 3, 3, command("LPOP jobs")), popped, "again, word for word");
        group.execute(words(&["RPUSH", "jobs", &job]));
        assert_eq!(group.once(session, 4, 3, command("LPOP jobs")), popped);
        assert_eq!(group.pairs(CHUNK).len(), chunks + 1, "a second reply is stored separately");
    }
}

#[test]
fn large_replies_are_freed_when_a_session_closes_or_expires() {
    let mut group = Group::new();
    group.execute(set("k", "v".repeat(2000)));
    for end in ["close", "expiry"] {
        let session = group.open();
        group.once(session, 1, 1, get("k"));
        assert_eq!(group.pairs(CHUNK).len(), 1);
        match end {
            "close" => drop(group.apply_one(close(session))),
            _ => {
                group.idle(group.limits.session_ttl_ms);
            }
        }
        assert_eq!((group.pairs(SESSION).len(), group.pairs(CHUNK).len()), (0, 0), "{end}");
    }
}

#[test]
fn a_server_session_executes_in_order_and_keeps_no_replies() {
    let mut group = Group::new();
    let session = group.open_server();
    assert_eq!(group.server_request(session, 1, 1, 1, append("k", "1")), integer(1));
    assert_eq!(
        group.server_request(session, 3, 1, 8, append("k", "3")),
        refused(Refusal::Gap { attempt: 8 })
    );
    assert_eq!(group.server_request(session, 2, 1, 1, append("k", "2")), integer(2));
    assert_eq!(group.server_request(session, 3, 1, 9, append("k", "3")), integer(3));
    assert_eq!(group.server_request(session, 3, 1, 9, append("k", "3")), refused(Refusal::Stale));
    assert_eq!(group.get("k"), value("123"));
    assert!(group.pairs(SESSION)[0].1.len() <= 8);
}

#[test]
fn a_server_session_never_executes_requests_below_its_ack() {
    let mut group = Group::new();
    let session = group.open_server();
    assert_eq!(group.server_request(session, 5, 5, 1, append("k", "5")), integer(1));
    for seq in 0..5 {
        assert_eq!(group.server_request(session, seq, seq, 1, append("k", "late")), refused(Refusal::Stale));
    }
    assert_eq!(
        group.server_request(session, 7, 6, 2, append("k", "7")),
        refused(Refusal::Gap { attempt: 2 })
    );
    assert_eq!(
        group.server_request(session, u64::MAX, u64::MAX, 3, append("k", "last")),
        refused(Refusal::Stale)
    );
    assert_eq!(group.get("k"), value("5"));
}

#[test]
fn a_request_in_a_session_of_the_other_kind_is_refused() {
    let mut group = Group::new();
    let (client, server) = (group.open(), group.open_server());
    assert_eq!(group.once(server, 1, 1, set("k", "v")), id_refused(Refusal::SessionUnknown));
    assert_eq!(group.server_request(client, 1, 1, 1, set("k", "v")), refused(Refusal::SessionUnknown));
    assert_eq!(group.get("k"), Reply::Nil);
}

#[test]
fn at_the_cap_an_open_is_refused_and_no_session_is_evicted() {
    let mut group = Group::with(Limits { sessions_max: 2, ..Limits::default() });
    let (a, b) = (group.open(), group.open());
    let open = opening(SessionKind::Client(Default::default()));
    assert_eq!(group.apply_one(open.clone()), refused(Refusal::TooManySessions));
    assert_eq!(group.once(a, 1, 1, append("k", "a")), integer(1));
    assert_eq!(group.apply_one(close(b)), Outcome::Done);
    assert!(matches!(group.apply_one(open), Outcome::Opened(_)));
}

#[test]
fn server_sessions_are_exempt_from_the_cap() {
    let mut group = Group::with(Limits { sessions_max: 1, ..Limits::default() });
    group.open_server();
    group.open();
    let server = group.open_server();
    assert_eq!(group.server_request(server, 1, 1, 1, append("k", "x")), integer(1));
    assert_eq!(group.machine.sessions(), 3);
    let open = opening(SessionKind::Client(Default::default()));
    assert_eq!(group.apply_one(open), refused(Refusal::TooManySessions));
}

#[test]
fn an_idle_session_expires_by_the_cluster_clock_at_any_entry() {
    let (mut group, session) = Group::with_session();
    group.idle(group.limits.session_ttl_ms - 1);
    assert_eq!(group.machine.sessions(), 1);
    group.idle(1);
    assert_eq!((group.machine.sessions(), group.pairs(SESSION).len()), (0, 0));
    assert_eq!(group.once(session, 1, 1, set("k", "v")), id_refused(Refusal::SessionUnknown));
    assert_eq!(group.get("k"), Reply::Nil);
}

#[test]
fn a_request_does_not_run_in_the_entry_that_expires_its_session() {
    let (mut group, session) = Group::with_session();
    group.once(session, 1, 1, append("k", "x"));
    group.pass(group.limits.session_ttl_ms);
    assert_eq!(group.once(session, 1, 1, append("k", "x")), id_refused(Refusal::SessionUnknown));
    assert_eq!(group.get("k"), value("x"));
}

#[test]
fn every_use_keeps_a_session_alive() {
    type Use = fn(&mut Group, SessionId) -> Outcome;
    let uses: [(&str, Use); 3] = [
        ("keep-alive", |group, session| group.apply_one(keep_alive(session))),
        ("new request", |group, session| group.once(session, 2, 1, get("k"))),
        ("copy", |group, session| group.once(session, 1, 1, get("k"))),
    ];
    for (name, of) in uses {
        let (mut group, session) = Group::with_session();
        group.once(session, 1, 1, get("k"));
        group.pass(group.limits.session_ttl_ms - 1);
        of(&mut group, session);
        group.restart();
        group.idle(group.limits.session_ttl_ms - 1);
        assert_eq!(group.machine.sessions(), 1, "{name}");
        group.idle(1);
        assert_eq!(group.machine.sessions(), 0, "{name}");
    }
}

#[test]
fn a_refused_request_changes_nothing_in_its_session() {
    let (mut group, session) = Group::with_session();
    group.once(session, 3, 3, append("k", "x"));
    group.pass(group.limits.session_ttl_ms - 1);
    let records = group.pairs(SESSION);
    assert_eq!(group.once(session, 2, 9, append("k", "y")), id_refused(Refusal::Stale));
    assert_eq!(group.once(session, 5000, 9, append("k", "y")), id_refused(Refusal::OutsideWindow));
    assert_eq!(group.pairs(SESSION), records);
    group.idle(1);
    assert_eq!(group.machine.sessions(), 0, "it was not kept alive");
}

#[test]
fn a_client_cannot_close_or_keep_alive_a_server_session() {
    let mut group = Group::new();
    let session = group.open_server();
    group.pass(group.limits.session_ttl_ms - 1);
    for proposal in [close(session), keep_alive(session)] {
        assert_eq!(group.apply_one(proposal), refused(Refusal::SessionUnknown));
    }
    assert_eq!(group.once(session, 1, 1, set("k", "v")), id_refused(Refusal::SessionUnknown));
    assert_eq!(group.machine.sessions(), 1);
    group.idle(1);
    assert_eq!(group.machine.sessions(), 0);
}

#[test]
fn the_cluster_clock_never_goes_back() {
    let mut group = Group::new();
    group.apply(&[]);
    let session = group.open();
    group.clock = 10;
    group.once(session, 1, 1, set("k", "v"));
    assert_eq!(group.machine.applied().clock.0, 1000);
    group.clock = 999 + group.limits.session_ttl_ms;
    group.apply(&[]);
    assert_eq!(group.machine.sessions(), 1);
}

#[test]
fn duplicates_are_still_detected_after_a_restart() {
    let mut group = Group::new();
    let (client, server) = (group.open(), group.open_server());
    group.once(client, 2, 1, append("k", "c"));
    group.server_request(server, 1, 1, 1, append("k", "s"));
    group.restart();
    assert_eq!(group.once(client, 2, 1, append("k", "c")), integer(1));
    assert_eq!(group.server_request(server, 1, 1, 1, append("k", "s")), refused(Refusal::Stale));
    assert_eq!(group.once(client, 1, 1, append("k", "d")), integer(3));
    assert_eq!(group.get("k"), value("csd"));
}

#[test]
fn a_session_record_is_written_once_per_batch() {
    let mut machine = open(Spy::default());
    let group = Group::new();
    let open = group.entry(&[opening(SessionKind::Client(Default::default())), opening(SessionKind::Server)]);
    let (client, server) = (SessionId(1 << 16), SessionId(1 << 16 | 1));
    let uses: Vec<_> =
        (1..=200).map(|seq| with_id(server, seq, write_id(client, seq, seq), set("k", "v"))).collect();
    let entries: Vec<_> = std::iter::once(open)
        .chain((2..10).map(|index| {
            let mut entry = group.entry(&uses[(index as usize - 2) * 25..(index as usize - 1) * 25]);
            entry.index.0 = index;
            entry
        }))
        .collect();
    machine.apply(&entries).unwrap();
    let batch = &machine.store().last;
    let mut keys: Vec<u8> = batch.iter().map(|(key, _)| key[0]).collect();
    keys.sort_unstable();
    assert_eq!(keys, [0, 1, 1, 2, 6], "applied record, sessions, head, counts: one write for 202 proposals");
}

/// Clients can't keep their sessions alive during an outage, and must be able to retry requests
/// later.
#[test]
fn an_outage_ends_no_session() {
    let (mut group, session) = Group::with_session();
    group.once(session, 1, 1, increment("n", 1));
    group.clock += 10 * group.limits.session_ttl_ms;
    assert_eq!(group.once(session, 1, 1, increment("n", 1)), integer(1), "the recorded reply");
}
