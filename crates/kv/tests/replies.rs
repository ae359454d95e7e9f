//! Reply size limits per command, log entry and batch.

use pontoon_kv::{
    Command, CommandError, Entry, Index, Limits, Outcome, Proposal, Proposals, Refusal, Reply, SessionId,
    SessionKind,
};

use crate::common::*;

/// Total size of the values in one entry's replies, in bytes.
const REPLY_BYTES_MAX: u32 = 10_000;

fn group() -> Group {
    Group::with(Limits { value_bytes_max: 6_000, reply_bytes_max: REPLY_BYTES_MAX, ..Limits::default() })
}

fn swap(key: &str) -> Command {
    command(&format!("SET {key} new GET"))
}

/// Entries after those that the group has applied, one for each proposal.
fn entries(group: &Group, proposals: &[Proposal]) -> Vec<Entry> {
    let first = group.machine.applied().index.0 + 1;
    let entry = |(index, proposal): (u64, &Proposal)| Entry {
        index: Index(index),
        data: Proposals::encode(std::slice::from_ref(proposal)),
        ..group.entry(&[])
    };
    (first..).zip(proposals).map(entry).collect()
}

#[test]
fn a_batch_ends_when_its_replies_exceed_their_bound() {
    let mut group = group();
    group.execute(set("k", [b'x'; 6_000]));
    let session = group.open_server();
    let read = |seq| plain(session, seq, Command::batch([get("k"), set("t", "x")]));
    let entries = entries(&group, &[read(1), read(2), read(3)]);
    let first = group.machine.apply(&entries).unwrap();
    assert_eq!((first.len(), group.machine.applied().index), (2, entries[1].index));
    let second = group.machine.apply(&entries[2..]).unwrap();
    assert_eq!((second.len(), group.machine.applied().index), (1, entries[2].index));
}

/// An entry can't span batches, so its requests used to take up to 512 MiB before the last one
/// began.
#[test]
fn an_entry_is_full_after_a_large_write_or_reply() {
    let mut group = Group::new();
    group.run("SADD set \"\"");
    let zeros = (0..4).map(|key| command(&format!("SETRANGE {key} 16000000 x")));
    let empty_strings = [command("SRANDMEMBER set -600000"), set("k", "v")];
    for large in [Command::batch(zeros.collect::<Vec<_>>()), Command::batch(empty_strings)] {
        let session = group.open_server();
        let outcomes = group.apply(&[plain(session, 1, large), plain(session, 2, set("k", "v"))]);
        assert_eq!(outcomes[1], Outcome::Refused(Refusal::Gap { attempt: 1 }));
    }
}

#[test]
fn channel_names_count_toward_the_limit() {
    let publish = command(&format!("PUBLISH {} \"\"", "c".repeat(4_000)));
    let batch = |count| group().execute(Command::batch(vec![publish.clone(); count]));
    assert_eq!(elements(batch(3)), [0; 3].map(Reply::Integer));
    assert_eq!(batch(4), CommandError::REPLY_TOO_LARGE.into());
}

#[test]
fn script_replies_count_toward_the_limit() {
    let mut group = group();
    for returned in ["s", "{ok = s}", "{err = s}", "{s:byte(1, 100)}"] {
        let script = command(&format!("EVAL \"local s = string.rep('x', 6000) return {returned}\" 0"));
        let mut batch = |count| group.execute(Command::batch(vec![script.clone(); count]));
        assert_eq!(elements(batch(2)).len(), 2, "{returned}");
        assert_eq!(batch(3), CommandError::REPLY_TOO_LARGE.into(), "{returned}");
    }
}

#[test]
fn a_value_that_a_script_passes_through_counts_once() {
    let mut group = group();
    group.execute(set("k", [b'x'; 6_000]));
    let script = command("EVAL \"return redis.call('GET', 'k')\" 0");
    assert_eq!(group.execute(Command::batch(vec![script; 2])), Reply::Array(vec![value([b'x'; 6_000]); 2]));
}

/// Proposes requests in one entry until all have replied, and returns the replies and the number of
/// entries.
fn in_shared_entries(group: &mut Group, mut left: Vec<Proposal>) -> (Vec<Outcome>, usize) {
    let (mut replies, mut entries) = (Vec::new(), 0);
    while !left.is_empty() {
        let outcomes = group.apply(&left);
        entries += 1;
        let put_off = |outcome: &Outcome| matches!(outcome, Outcome::Refused(Refusal::Gap { attempt: 1 }));
        let executed = outcomes.iter().position(put_off).unwrap_or(outcomes.len());
        assert!(outcomes[executed..].iter().all(put_off), "none is executed after one that is put off");
        replies.extend_from_slice(&outcomes[..executed]);
        left.drain(..executed);
    }
    (replies, entries)
}

#[test]
fn a_commands_result_is_the_same_alone_and_in_a_shared_entry() {
    let keys: Vec<String> = (0..8).map(|key| format!("k{key}")).collect();
    for kind in [SessionKind::Client(Default::default()), SessionKind::Server] {
        let filled = || {
            let mut group = group();
            keys.iter().for_each(|key| drop(group.execute(set(key, [key.as_bytes()[1]; 6_000]))));
            let (session, client) = (group.open_server(), group.open());
            let proposal = |(seq, key): (u64, &String)| match kind {
                SessionKind::Client(_) => with_id(session, seq, write_id(client, seq, 1), swap(key)),
                SessionKind::Server => server_request(session, seq, 1, 1, swap(key)),
            };
            (group, (1..).zip(&keys).map(proposal).collect::<Vec<_>>())
        };
        let (mut apart, proposals) = filled();
        let alone: Vec<_> = proposals.into_iter().map(|proposal| apart.apply_one(proposal)).collect();
        let (mut together, proposals) = filled();
        assert_eq!(in_shared_entries(&mut together, proposals), (alone, 4), "two values an entry");
        for key in &keys {
            assert_eq!(together.get(key), value("new"));
        }
    }
}

/// A client can send 256 copies at once, each with a large recorded reply.
#[test]
fn recorded_replies_count_like_new_ones() {
    let mut group = group();
    group.execute(set("k", [b'x'; 6_000]));
    let client = group.open();
    let [first, second] = [group.open_server(), group.open_server()].map(|server| {
        let copies = (1..=4).map(|seq| with_id(server, seq, write_id(client, seq, 1), command("MGET k")));
        in_shared_entries(&mut group, copies.collect())
    });
    assert_eq!(second, (first.0, 2));
}

#[test]
fn outcomes_for_other_servers_sessions_are_omitted() {
    let (mut all, mut own) = (group(), group());
    for group in [&mut all, &mut own] {
        group.execute(set("k", [b'x'; 5_000]));
        assert_eq!(group.open_server(), group_session(group));
        group.open_server();
    }
    let session = group_session(&own);
    let other = SessionId(session.0 - (1 << 16));
    let large = Command::batch([swap("k"), command("MGET k")]);
    let log =
        entries(&own, &[server_request(other, 1, 1, 0, large), server_request(session, 1, 1, 0, get("k"))]);
    let expected = all.machine.apply(&log).unwrap();
    assert_eq!(own.machine.apply_for(Some(session), &log).unwrap(), expected[1..]);
    assert_eq!(own.hash(), all.hash());
}

/// The session that the latest entry opened.
fn group_session(group: &Group) -> SessionId {
    SessionId(group.machine.applied().index.0 << 16)
}

#[test]
fn a_write_reports_how_many_values_it_requests() {
    for (line, values) in [
        ("SET k get EX 5", 0),
        ("SET k v GET", 1),
        ("LPOP k", 1),
        ("LPOP k 50", 50),
        ("RPOP k 50", 50),
        ("SPOP k 50", 50),
        ("ZPOPMIN k 50", 50),
        ("ZPOPMAX k 50", 50),
        ("LMPOP 2 count 7 LEFT COUNT 50", 50),
        ("ZMPOP 1 k MIN COUNT 50", 50),
        ("BLMPOP 0 1 k LEFT COUNT 50", 50),
        ("BZMPOP 0 2 a b MIN COUNT 50", 50),
        ("HGETDEL fields FIELDS 2 fields 9", 2),
        ("HGETEX k EX 5 FIELDS 2 a b", 2),
        ("SORT k LIMIT 5 50", 50),
        ("GEORADIUS k 1 1 5 km COUNT 50 ANY", 50),
        ("GEORADIUSBYMEMBER k m 5 km COUNT 50", 50),
        ("XREADGROUP GROUP count 7 COUNT 50 STREAMS a b > >", 100),
        ("XREADGROUP GROUP g c STREAMS a b > >", usize::MAX),
        ("XCLAIM k g c 0 1-1 2-1 IDLE 5", 2),
        ("XAUTOCLAIM k g count 7 0", 100),
        ("XAUTOCLAIM k g c 0 0 COUNT 5", 5),
    ] {
        assert_eq!(command(line).values(), values, "{line}");
    }
}
