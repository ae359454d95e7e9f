//! The fuzz targets of this crate, with random mutations of valid input.

use bytes::{Bytes, BytesMut};
use pontoon_fuzz_support::Target;
use pontoon_kv::{
    Addresses, ClusterId, ConfState, DirectoryId, Entry, GroupId, Index, NodeId, Shard, ShardServer,
};
use pontoon_replica::{
    Gossip, Message, MessageKind, MetadataGossip, Readiness, SnapshotMeta, Transfer,
    health::{LinkVitals, Vitals},
};
use pontoon_resp::{Protocol, Reply, encode, encode_request};
use pontoon_wire::{
    fuzz,
    handshake::{Build, Handshake, Identity, Purpose},
    peer::{self, Body, Frame},
};

#[test]
fn requests() {
    let mut valid = BytesMut::new();
    encode_request(&["SET", "key", "a value of some length", "NX"], &mut valid);
    encode_request(&["SET", "key", &"x".repeat(300)], &mut valid);
    valid.extend_from_slice(b"ECHO \"a \\x41 b\" 'c d' e\r\n\r\n*0\r\n");
    encode_request(&["PING"], &mut valid);
    run("resp_request", fuzz::resp_request, [valid]);
}

#[test]
fn replies() {
    let inner = Reply::Array(vec![Reply::Integer(-5), Reply::Nil, Reply::Bytes(Bytes::from("some bytes"))]);
    let map = Reply::Map(vec![
        (Reply::Status("proto".into()), Reply::Double(3.5.into())),
        (Reply::Boolean(true), inner),
    ]);
    let verbatim = Reply::Verbatim(Bytes::from("text"));
    let all = Reply::Push(vec![map, verbatim, Reply::BigNumber("123".into()), Reply::Set(vec![Reply::Ok])]);
    let mut valid = BytesMut::new();
    encode(&all, Protocol::Resp3, &mut valid);
    encode(&Reply::Error("ERR no".into()), Protocol::Resp2, &mut valid);
    encode(&Reply::Nil, Protocol::Resp2, &mut valid);
    run("resp_reply", fuzz::resp_reply, [valid]);
}

#[test]
fn frames() {
    let message = Message {
        entries: vec![Entry { data: Bytes::from("data"), ..Entry::default() }],
        snapshot: Some(SnapshotMeta {
            conf_state: ConfState { voters: vec![NodeId(1), NodeId(2)], ..ConfState::default() },
            ..SnapshotMeta::default()
        }),
        context: Bytes::from("context"),
        read_floor: Index(9),
        vitals: Some(Box::new(Vitals { links: vec![LinkVitals::default()], ..Vitals::default() })),
        ..Message::new(MessageKind::Append, NodeId(1), NodeId(2))
    };
    let mut valid = BytesMut::new();
    let server = ShardServer { node: NodeId(4), directory: DirectoryId(5), addresses: Addresses::default() };
    let bodies = [
        Body::SnapshotResume(message.clone()),
        Body::SnapshotBegin(message.clone()),
        Body::Message(message),
        Body::Message(Message::new(MessageKind::Synced, NodeId(1), NodeId(2))),
        Body::SnapshotBlock { sequence: 3, bytes: Bytes::from("block") },
        Body::SnapshotEnd { blocks: 4 },
        Body::SnapshotAck { next: 4 },
        Body::SnapshotDone { ok: true },
        Body::Joined(Ok(NodeId(4))),
        Body::Joined(Err("no".to_string())),
        Body::Progress(Index(5)),
        Body::Change("change".into()),
        Body::Command("command".into()),
        Body::Reply(Bytes::new()),
        Body::Redirect(vec!["a:8001".to_string(), "b:8001".to_string()]),
        Body::Gossip(Box::new(Gossip {
            cluster: Some(ClusterId(1)),
            leader: Some(NodeId(2)),
            readiness: Readiness::Stopped(Index(6)),
            metadata: MetadataGossip { transfer: Transfer::Copy("copy".into()), ..Default::default() },
            others: vec![Shard {
                servers: vec![server],
                generation: pontoon_kv::Generation(7),
                ..Shard::default()
            }],
            is_superseded: true,
            ..Gossip::default()
        })),
    ];
    for body in bodies {
        peer::encode(&Frame { group: GroupId(1), body }, &mut valid);
    }
    run("peer_frame", fuzz::peer_frame, [valid]);
}

#[test]
fn handshakes() {
    // The bytes that a legitimate member 2 sends to each of the two sides of the fuzz entry point.
    let identity = |node| Identity {
        cluster: "fuzz".to_string(),
        node: NodeId(node),
        secret: b"secret".to_vec(),
        build: Build { version: "fuzz".to_string(), ..Build::default() },
        ..Identity::default()
    };
    let talk = |mut initiator: Handshake, mut responder: Handshake| {
        let (mut said, mut answered) = (BytesMut::new(), BytesMut::new());
        initiator.step(&mut BytesMut::new(), &mut said).expect("starts");
        responder.step(&mut said.clone(), &mut answered).expect("answers");
        let hello_bytes = said.len();
        initiator.step(&mut answered.clone(), &mut said).expect("proves itself");
        responder.step(&mut BytesMut::from(&said[hello_bytes..]), &mut answered).expect("proves itself");
        (said, answered)
    };
    let (said, _) = talk(
        Handshake::initiator(identity(2), NodeId(1), Purpose::Snapshot, [9; 32]),
        Handshake::responder(identity(1), [7; 32]),
    );
    let (_, answered) = talk(
        Handshake::initiator(identity(1), NodeId(2), Purpose::Messages, [8; 32]),
        Handshake::responder(identity(2), [9; 32]),
    );
    run("handshake", fuzz::handshake, [said, answered]);
}

fn run<const N: usize>(name: &'static str, check: fn(&[u8]), examples: [BytesMut; N]) {
    Target { name, check, held_bytes_max: 64 << 10 }.run(&examples.map(Vec::from));
}
