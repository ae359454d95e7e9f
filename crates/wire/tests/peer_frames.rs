//! Frames between members: intact, corrupt or hostile.

use std::{fs, path::Path};

use bytes::{Bytes, BytesMut};
use pontoon_kv::{ClusterTime, ConfState, DiskSpace, Entry, GroupId, Index, NodeId, Term};
use pontoon_random::{Rng, for_seeds};
use pontoon_replica::{
    Message, MessageKind, SnapshotMeta,
    health::{DiskVitals, Latency, LinkVitals, Vitals},
};
use pontoon_wire::{
    handshake::{Build, Handshake, Identity, Purpose, peek},
    peer::{
        Body, Decoder, FRAME_VERSION, Frame, FrameError, HEADER_BYTES, encode, encode_message, message_bytes,
    },
};
use xxhash_rust::xxh3::xxh3_64;

const KINDS: [MessageKind; 19] = [
    MessageKind::Propose,
    MessageKind::Append,
    MessageKind::AppendResponse,
    MessageKind::Heartbeat,
    MessageKind::HeartbeatResponse,
    MessageKind::RequestVote,
    MessageKind::RequestVoteResponse,
    MessageKind::RequestPreVote,
    MessageKind::RequestPreVoteResponse,
    MessageKind::Snapshot,
    MessageKind::TransferLeader,
    MessageKind::TimeoutNow,
    MessageKind::ReadIndex,
    MessageKind::ReadIndexResponse,
    MessageKind::ClientQuery,
    MessageKind::ProposalsDropped,
    MessageKind::Probe,
    MessageKind::ProbeResponse,
    MessageKind::Synced,
];

fn message(random: &mut Rng) -> Message {
    let data = |random: &mut Rng| {
        let length = random.index(50);
        Bytes::from(random.bytes(length))
    };
    let nodes =
        |random: &mut Rng| (0..random.index(4)).map(|_| NodeId(random.magnitude())).collect::<Vec<_>>();
    Message {
        kind: KINDS[random.index(KINDS.len())],
        from: NodeId(random.magnitude()),
        to: NodeId(random.magnitude()),
        term: Term(random.magnitude()),
        log_term: Term(random.magnitude()),
        index: Index(random.magnitude()),
        entries: (0..random.index(5))
            .map(|_| Entry {
                index: Index(random.magnitude()),
                term: Term(random.magnitude()),
                clock: ClusterTime(random.magnitude()),
                data: data(random),
            })
            .collect(),
        commit: Index(random.magnitude()),
        commit_term: Term(random.magnitude()),
        snapshot: random.one_in(3).then(|| SnapshotMeta {
            index: Index(random.magnitude()),
            term: Term(random.magnitude()),
            clock: ClusterTime(random.magnitude()),
            conf_state: ConfState {
                voters: nodes(random),
                learners: nodes(random),
                voters_outgoing: nodes(random),
                learners_next: nodes(random),
                auto_leave: random.one_in(2),
            },
        }),
        request_snapshot: Index(random.magnitude()),
        reject: random.one_in(2),
        reject_hint: Index(random.magnitude()),
        read_floor: Index(if random.one_in(3) { random.magnitude() } else { 0 }),
        listens: random.index(2) == 0,
        disk_space: [DiskSpace::Enough, DiskSpace::Low, DiskSpace::Exhausted][random.index(3)],
        context: data(random),
        clock: ClusterTime(random.magnitude()),
        origin_ms: random.magnitude(),
        vitals: random.one_in(3).then(|| Box::new(vitals(random))),
    }
}

fn vitals(random: &mut Rng) -> Vitals {
    let latency = |random: &mut Rng| {
        random.one_in(2).then(|| Latency { mean_us: random.magnitude(), min_us: random.magnitude() })
    };
    let disk = |random: &mut Rng| DiskVitals { is_stalled: random.one_in(2), latency: latency(random) };
    let link = |random: &mut Rng| LinkVitals {
        peer: NodeId(random.magnitude()),
        is_heard: random.one_in(2),
        works_inbound: random.one_in(2),
        works_outbound: random.one_in(2),
        is_receiving: random.one_in(2),
        is_late: random.one_in(2),
        round_trip_us: random.magnitude(),
        latency: latency(random),
    };
    Vitals {
        last: Index(random.magnitude()),
        stored: Index(random.magnitude()),
        applied: Index(random.magnitude()),
        log: disk(random),
        state: disk(random),
        is_in_long_write: random.one_in(2),
        is_loaded: random.one_in(2),
        has_resigned: random.one_in(2),
        links: (0..random.index(4)).map(|_| link(random)).collect(),
    }
}

fn frame(random: &mut Rng) -> Frame {
    let body = match random.index(8) {
        0 => Body::Message(message(random)),
        1 => Body::SnapshotBegin(message(random)),
        2 => {
            let length = random.index(100);
            Body::SnapshotBlock { sequence: random.magnitude(), bytes: Bytes::from(random.bytes(length)) }
        }
        3 => Body::SnapshotEnd { blocks: random.magnitude() },
        4 => Body::SnapshotAck { next: random.magnitude() },
        5 => Body::Progress(Index(random.magnitude())),
        6 => Body::SnapshotResume(message(random)),
        _ => Body::SnapshotDone { ok: random.one_in(2) },
    };
    Frame { group: GroupId(random.magnitude()), body }
}

fn bytes_of(frame: &Frame) -> BytesMut {
    let mut out = BytesMut::new();
    encode(frame, &mut out);
    out
}

fn decode(bytes: &[u8]) -> Result<Option<Frame>, FrameError> {
    Decoder::new(1 << 20).decode(&mut BytesMut::from(bytes))
}

/// A frame with valid checksums around any body.
fn sealed(kind: u8, body: &[u8]) -> Vec<u8> {
    let mut bytes = vec![0; HEADER_BYTES];
    bytes[0..4].copy_from_slice(&(body.len() as u32).to_le_bytes());
    bytes[4] = FRAME_VERSION;
    bytes[5] = kind;
    bytes[16..24].copy_from_slice(&xxh3_64(body).to_le_bytes());
    reseal(&mut bytes);
    bytes.extend_from_slice(body);
    bytes
}

fn reseal(header: &mut [u8]) {
    let checksum = xxh3_64(&header[..24]);
    header[24..32].copy_from_slice(&checksum.to_le_bytes());
}

/// `compatibility/protocol-<version>` has a Hello and frames, as the first build with this
/// version of the peer protocol sends them. That of a released version never changes. This writes
/// the file of a new version: `PONTOON_UPDATE=1 cargo test --workspace peer_frames::`.
#[test]
fn frames_from_earlier_versions_are_understood() {
    const FRAMES: usize = 40;
    let directory = Path::new(env!("CARGO_MANIFEST_DIR")).join("tests/compatibility");
    let protocols = Build::default().protocols;
    let newest = directory.join(format!("protocol-{}", protocols.end()));
    if std::env::var_os("PONTOON_UPDATE").is_some() && !newest.exists() {
        let (mut random, mut sent) = (Rng::new(1), BytesMut::new());
        let identity = Identity { node: NodeId(1), ..Identity::default() };
        let mut handshake = Handshake::initiator(identity, NodeId(2), Purpose::Messages, [1; 32]);
        handshake.step(&mut BytesMut::new(), &mut sent).unwrap();
        (0..FRAMES).for_each(|_| encode(&frame(&mut random), &mut sent));
        fs::write(newest, sent).unwrap();
    }
    for protocol in protocols {
        let sent = fs::read(directory.join(format!("protocol-{protocol}"))).unwrap();
        let hello = peek(&sent).unwrap().expect("a complete hello");
        assert_eq!(hello.claimed.map(|peer| peer.node), Some(NodeId(1)));
        let (mut frames, mut decoder) = (BytesMut::from(&sent[hello.bytes..]), Decoder::new(1 << 20));
        let decoded = std::iter::from_fn(|| decoder.decode(&mut frames).unwrap()).count();
        assert_eq!((decoded, frames.len()), (FRAMES, 0), "protocol {protocol}");
    }
}

/// The sample has every kind of frame, including those for joining and between shards.
#[test]
fn released_frames_keep_their_encoding() {
    let released = &include_bytes!("compatibility/frame-kinds")[..];
    let (mut frames, mut decoder) = (BytesMut::from(released), Decoder::new(1 << 20));
    let mut sent = BytesMut::new();
    while let Some(frame) = decoder.decode(&mut frames).unwrap() {
        encode(&frame, &mut sent);
    }
    assert_eq!(sent, released);
}

#[test]
fn released_message_kinds_keep_their_numbers() {
    for (number, kind) in (1_u8..).zip(KINDS) {
        let body = Body::Message(Message::new(kind, NodeId(1), NodeId(2)));
        assert_eq!(bytes_of(&Frame { group: GroupId(1), body })[HEADER_BYTES], number, "{kind:?}");
    }
}

/// Version 0.3.0 refuses the flag, so a message without a floor must not have it.
#[test]
fn a_read_floor_is_encoded_only_if_there_is_one() {
    let body = |floor| {
        let response = Message::new(MessageKind::ReadIndexResponse, NodeId(1), NodeId(2));
        let body = Body::Message(Message { read_floor: Index(floor), ..response });
        bytes_of(&Frame { group: GroupId(1), body }).split_off(HEADER_BYTES)
    };
    let (without, with) = (body(0), body(7));
    assert_eq!((without[1], with[1]), (0, 64));
    assert_eq!(with[2..], [&without[2..], &7_u64.to_le_bytes()].concat());
    let zero = [&with[..without.len()], &[0; 8]].concat();
    assert!(matches!(decode(&sealed(1, &zero)), Err(FrameError::Malformed(_))));
}

#[test]
fn every_frame_survives_encoding_and_any_split() {
    for_seeds(0..500, |seed| {
        let random = &mut Rng::new(seed);
        let sent: Vec<Frame> = (0..1 + random.index(4)).map(|_| frame(random)).collect();
        let mut bytes = BytesMut::new();
        sent.iter().for_each(|frame| encode(frame, &mut bytes));
        let (mut decoder, mut buf, mut received) = (Decoder::new(1 << 20), BytesMut::new(), Vec::new());
        while !bytes.is_empty() {
            let packet = 1 + random.index(bytes.len().min(200));
            buf.unsplit(bytes.split_to(packet));
            while let Some(frame) = decoder.decode(&mut buf).expect("well-formed") {
                received.push(frame);
            }
        }
        assert_eq!(received, sent);
    });
}

#[test]
fn message_bytes_is_the_length_of_the_encoding() {
    for_seeds(0..100, |seed| {
        let random = &mut Rng::new(seed);
        let (message, mut out) = (message(random), BytesMut::new());
        encode_message(GroupId(1), &message, &mut out);
        assert_eq!(out.len(), message_bytes(&message));
    });
}

#[test]
fn any_flipped_bit_is_detected() {
    for_seeds(0..30, |seed| {
        let random = &mut Rng::new(seed);
        let bytes = bytes_of(&frame(random));
        for bit in 0..bytes.len() * 8 {
            let mut corrupt = bytes.clone();
            corrupt[bit / 8] ^= 1 << (bit % 8);
            let expected =
                if bit / 8 < HEADER_BYTES { FrameError::HeaderCorrupt } else { FrameError::BodyCorrupt };
            assert_eq!(decode(&corrupt), Err(expected), "bit {bit}");
        }
    });
}

#[test]
fn a_corrupt_length_is_detected_from_the_header_alone() {
    let mut header =
        bytes_of(&Frame { group: GroupId(1), body: Body::SnapshotAck { next: 5 } }).split_to(HEADER_BYTES);
    assert_eq!(decode(&header), Ok(None));
    header[2] = 1;
    assert_eq!(decode(&header), Err(FrameError::HeaderCorrupt));
}

#[test]
fn entries_of_a_long_frame_are_not_copied() {
    let mut sent = message(&mut Rng::new(1));
    sent.entries = vec![Entry { data: Bytes::from(vec![7; 200_000]), ..Entry::default() }];
    let mut buf = bytes_of(&Frame { group: GroupId(1), body: Body::Message(sent) });
    let memory = buf.as_ptr() as usize..buf.as_ptr() as usize + buf.len();
    let Ok(Some(Frame { body: Body::Message(received), .. })) = Decoder::new(1 << 20).decode(&mut buf) else {
        panic!("whole")
    };
    assert!(memory.contains(&(received.entries[0].data.as_ptr() as usize)));
}

#[test]
fn an_oversized_frame_is_refused_from_its_header_alone() {
    let bytes = bytes_of(&Frame {
        group: GroupId(1),
        body: Body::SnapshotBlock { sequence: 0, bytes: Bytes::from(vec![0; 92]) },
    });
    let decode = |bytes_max| Decoder::new(bytes_max).decode(&mut BytesMut::from(&bytes[..HEADER_BYTES]));
    assert_eq!(decode(100), Ok(None));
    assert_eq!(decode(99), Err(FrameError::TooLong { bytes: 100, bytes_max: 99 }));
}

#[test]
fn other_versions_and_unknown_kinds_are_reported() {
    assert_eq!(decode(&sealed(77, b"")), Err(FrameError::UnknownKind(77)));
    let mut newer = sealed(1, b"");
    newer[4] = 2;
    reseal(&mut newer);
    assert_eq!(decode(&newer), Err(FrameError::UnknownVersion(2)));
    let mut reserved = sealed(1, b"");
    reserved[6] = 1;
    reseal(&mut reserved);
    assert!(matches!(decode(&reserved), Err(FrameError::Malformed(_))));
}

#[test]
fn a_truncated_or_overlong_body_is_refused() {
    for_seeds(0..60, |seed| {
        let random = &mut Rng::new(seed);
        let body = bytes_of(&Frame { group: GroupId(1), body: Body::Message(message(random)) })
            .split_off(HEADER_BYTES);
        for length in 0..body.len() {
            assert!(matches!(decode(&sealed(1, &body[..length])), Err(FrameError::Malformed(_))), "{length}");
        }
        let longer = [&body[..], &[0]].concat();
        assert!(matches!(decode(&sealed(1, &longer)), Err(FrameError::Malformed(_))));
    });
}

#[test]
fn a_count_beyond_the_body_allocates_nothing() {
    let mut empty = message(&mut Rng::new(3));
    (empty.entries, empty.context, empty.snapshot) = (Vec::new(), Bytes::new(), None);
    (empty.vitals, empty.read_floor) = (None, Index(0));
    let mut body = bytes_of(&Frame { group: GroupId(1), body: Body::Message(empty) }).split_off(HEADER_BYTES);
    let count = body.len() - 4;
    body[count..].copy_from_slice(&u32::MAX.to_le_bytes());
    // 2^32 entries would be 200 GB.
    assert!(matches!(decode(&sealed(1, &body)), Err(FrameError::Malformed(_))));
}

#[test]
fn a_malformed_body_with_valid_checksums_causes_no_panic() {
    for_seeds(0..3000, |seed| {
        let random = &mut Rng::new(seed);
        let mut body = bytes_of(&frame(random)).split_off(HEADER_BYTES);
        for _ in 0..random.index(4) {
            if !body.is_empty() {
                let at = random.index(body.len());
                body[at] = random.next() as u8;
            }
        }
        let kind = random.index(8) as u8;
        pontoon_wire::fuzz::peer_frame(&sealed(kind, &body));
    });
}

#[test]
fn a_retained_entry_keeps_only_its_frame_in_memory() {
    for data_bytes in [100, 1 << 20] {
        let data = Bytes::from(vec![7; data_bytes]);
        let entry = Entry { index: Index(1), term: Term(1), clock: ClusterTime(1), data };
        let sent = Message {
            entries: vec![entry],
            snapshot: None,
            context: Bytes::new(),
            ..message(&mut Rng::new(1))
        };
        let mut buf = BytesMut::new();
        encode_message(GroupId(1), &sent, &mut buf);
        buf.extend_from_slice(&[0; 10]);
        let frame = Decoder::new(2 << 20).decode(&mut buf).expect("well-formed").expect("whole");
        let Body::Message(received) = frame.body else { panic!("a message was sent") };
        assert_eq!(received, sent);
        assert!(received.entries[0].data.is_unique(), "{data_bytes} bytes share memory with the buffer");
        assert_eq!(buf[..], [0; 10], "what follows the frame");
    }
}

#[test]
fn a_header_tells_how_many_bytes_are_missing() {
    let bytes = bytes_of(&Frame { group: GroupId(1), body: Body::SnapshotAck { next: 7 } });
    let decoder = Decoder::new(1 << 20);
    for here in 0..=bytes.len() {
        let missing = if here < HEADER_BYTES { 0 } else { bytes.len() - here };
        assert_eq!(decoder.missing(&bytes[..here]), missing, "{here} bytes are here");
    }
}
