//! Runs this crate's fuzz targets on random mutations of valid input.

mod common;

use ::bytes::Bytes;
use common::*;
use pontoon_fuzz_support::Target;
use pontoon_kv::{
    Change, Command, Encoding, GroupId, Limits, Principal, Proposals, ProposalsBuilder, Reply, SessionId,
    SessionKind, SnapshotWriter,
    acl::{User, UserChange},
    fuzz,
    layout::{CHUNK_BYTES, USER_KEY_PREFIX_BYTES},
};

/// Both kinds of session, with every kind of recorded reply, and both inline and chunked values.
fn group() -> Group {
    let mut group = Group::new();
    let (client, server) = (group.open(), group.open_server());
    let commands = [
        set("k", "v"),
        append("k", "w"),
        Command::batch([get("k"), get("none"), increment("k", 1)]),
        set("big", vec![b'x'; 4097]),
        get("big"),
    ];
    for (seq, command) in (1..).zip(commands) {
        group.once(client, seq, 1, command);
    }
    group.server_request(server, 1, 1, 1, increment("n", -1));
    group
}

#[test]
fn blocks() {
    let session = SessionId(1 << 16);
    let commands = vec![
        command("SET key value NX GET"),
        command("MSET a 1 b 2"),
        increment("n", -300),
        del(&["a", "b"]),
    ];
    let mut anna = User::new(bytes("anna"));
    anna.change(b"+@all").unwrap();
    let rules = vec![bytes("on"), bytes("~a")];
    let change = Change::Users {
        author: Some(anna.id().into()),
        change: UserChange::Set { name: bytes("anna"), rules },
    };
    let proposals = [
        opening(SessionKind::Client(Default::default())),
        keep_alive(session),
        close(session),
        admin(vec![(bytes("session-window"), bytes("8"))]),
        propose(change),
        with_id(session, 3, write_id(session, 300, 299), append("key", "token")),
        plain(session, 301, anna.permit(command("EVAL x 0")).unwrap()),
        server_request(session, 2, 1, 5, Command::batch(commands)),
    ];
    let mut with_users = ProposalsBuilder::new();
    for (at, user) in [(7, 0), (5, 0), (6, 300), (0, 300), (7, 300)] {
        with_users.push_from(&proposals[at], Some(Principal(user)));
    }
    let examples = [Proposals::encode(&proposals), Proposals::encode(&proposals[3..4]), with_users.finish()]
        .map(Vec::from);
    Target { name: "proposals", check: fuzz::proposals, held_bytes_max: 16 << 10 }.run(&examples);
}

#[test]
fn store_records() {
    let mut group = group();
    group.execute(set(&"k".repeat(USER_KEY_PREFIX_BYTES + 3), "of a long key"));
    let records = [0, 1, 2].into_iter().flat_map(|space| group.pairs(space));
    let mut lazy = Group::with(Limits { chunks_freed_max: 1, ..Limits::default() });
    lazy.execute(set("k", vec![b'x'; 8 * CHUNK_BYTES]));
    lazy.execute(del(&["k"]));
    let records = records.chain(lazy.pairs(ORPHAN));
    let reply = Reply::Array(vec![Reply::Nil, Reply::Array(vec![Reply::Integer(-5), value("v")])]);
    let examples: Vec<_> = records.map(|(_, record)| record).chain([reply.encode()]).map(Vec::from).collect();
    Target { name: "store_record", check: fuzz::store_record, held_bytes_max: 256 << 10 }.run(&examples);
}

#[test]
fn snapshots() {
    let mut small = Group::new();
    let session = small.open();
    small.once(session, 1, 1, set("key", "value"));
    let examples = [small, group()].map(|group| {
        let mut writer = SnapshotWriter::new(group.machine.view(), GroupId(1)).unwrap();
        let blocks: Vec<Bytes> = std::iter::from_fn(|| writer.next_block().unwrap()).collect();
        fuzz::unframed(&blocks)
    });
    Target { name: "snapshot", check: fuzz::snapshot, held_bytes_max: 1 << 20 }.run(&examples);
}

#[test]
fn logs() {
    let examples = [1, 2, 3].map(|seed| Rng::new(seed).bytes(400));
    Target { name: "machine", check: fuzz::machine, held_bytes_max: 8 << 20 }.run(&examples);
}
