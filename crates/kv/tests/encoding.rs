//! Values survive encoding and decoding, and decoders refuse invalid bytes without panicking.

use ::bytes::Bytes;
use pontoon_kv::{
    Addresses, Applied, CallId, Change, ClusterTime, Command, CommandError, ConfState, Database, DecodeError,
    DirectoryId, Encoding, FeatureLevel, Index, Levels, Limits, Member, MemberPurpose, NodeId, Origin,
    Principal, Proposal, Proposals, ProposalsBuilder, Replacement, Reply, Seq, SessionId, SessionKind, Shard,
    ShardServer, Split, SplitStep, Term, WriteId, WriteKind,
};
use pontoon_resp::cluster::{ShardId, Slot};

use crate::{common::*, owners::linked, step_limits::limited};

const LEVELS: Levels = Levels { lowest: FeatureLevel(2), highest: FeatureLevel(300) };

/// Commands of every shape.
fn commands() -> Vec<Command> {
    let key = || bytes("key");
    let mut commands = vec![
        get("key"),
        command("STRLEN key"),
        command("EXISTS a b c"),
        Command::mget([key(), bytes(""), bytes([0xff; 200])]),
        append("key", ""),
        del(&["a", "b"]),
        Command::mset([(key(), bytes("1")), (bytes(""), bytes(""))]),
        increment("key", i64::MIN),
    ];
    let database = Database::new(15).unwrap();
    commands.push(Command::parse(database, &split("SET key value NX GET")).unwrap());
    commands.push(Command::batch(commands.clone()));
    commands.push(Command::batch([]));
    commands
}

fn replies() -> Vec<Reply> {
    let mut replies =
        vec![Reply::Ok, Reply::Nil, Reply::Integer(i64::MIN), Reply::Integer(0), value(""), value([7; 300])];
    replies.extend([
        Reply::from(CommandError::WRONG_TYPE),
        Reply::Status("string".into()),
        Reply::Double(0.1.into()),
        Reply::Double(f64::NAN.into()),
        Reply::Boolean(true),
        Reply::Map(vec![(value("key"), Reply::Nil), (Reply::Integer(1), Reply::Ok)]),
        Reply::Streams(vec![(value("key"), Reply::NullArray)]),
        Reply::Set(vec![value("member")]),
        Reply::NullArray,
        Reply::Verbatim(bytes("text")),
        Reply::BigNumber("18446744073709551616".into()),
        Reply::ByProtocol([value("1"), Reply::Array(vec![Reply::Integer(1)])].into()),
        Reply::Decimal("38.11555639549629859".into()),
        Reply::Table(Box::new(pontoon_resp::Table {
            total: 7,
            columns: vec![Reply::Status("id".into())],
            cells: vec![value("a"), value("b")],
        })),
    ]);
    let nested = vec![Reply::Ok, Reply::Array(replies.clone()), Reply::Array(vec![])];
    replies.extend([Reply::Array(vec![]), Reply::Array(nested)]);
    replies
}

fn proposals() -> Vec<Proposal> {
    let call = CallId { node: NodeId(300), nonce: u64::MAX };
    let session = SessionId(9 << 16 | 3);
    let mut proposals = vec![
        Proposal::Open { call, kind: SessionKind::Client(Default::default()), random: i64::MAX as u64 },
        Proposal::Open { call, kind: SessionKind::Server, random: 0 },
        Proposal::KeepAlive { call, kind: SessionKind::Server, session },
        Proposal::Close { call, kind: SessionKind::Client(Default::default()), session },
        admin(Vec::new()),
        admin(Limits::default().settings()),
        propose(Change::Join {
            directory: DirectoryId(u128::MAX),
            addresses: addresses(),
            levels: LEVELS,
            purpose: MemberPurpose::Split { at: None },
        }),
        propose(Change::Announce {
            node: NodeId(300),
            directory: DirectoryId(0),
            addresses: addresses(),
            levels: LEVELS,
        }),
        propose(Change::RaiseLevel { level: FeatureLevel(300) }),
        propose(Change::Remove { node: NodeId(1) }),
        propose(Change::Split(SplitStep::Begin { at: Slot::LAST, servers: 3 })),
    ];
    proposals.extend([0, 1_800_000_000_000].map(|generation| {
        propose(Change::RecordShard(Box::new(Shard {
            id: ShardId(Slot::LAST),
            origin: Origin { cut: Index(300), clock: ClusterTime(u64::MAX) },
            index: Index(400),
            servers: vec![ShardServer { node: NodeId(4), directory: DirectoryId(5), addresses: addresses() }],
            generation: pontoon_kv::Generation(generation),
        })))
    }));
    let steps = [SplitStep::Cut, SplitStep::Commit, SplitStep::Retry, SplitStep::Abort, SplitStep::Bootstrap];
    proposals.extend(steps.map(|step| propose(Change::Split(step(Index(u64::MAX))))));
    for sender in [Principal(0).into(), Principal(u64::MAX).into(), linked(0, "secret"), linked(7, "secret")]
    {
        proposals.push(opening(SessionKind::Client(sender)));
        for kind in [WriteKind::Unordered, WriteKind::Attempt { after: Seq(1) }, WriteKind::Requeue] {
            proposals.push(with_id(
                session,
                2,
                WriteId { kind, sender, ..write_id(session, 2, 1) },
                get("key"),
            ));
        }
    }
    for command in commands() {
        let after = Seq(300);
        for kind in [WriteKind::Unordered, WriteKind::Ordered { after }, WriteKind::Attempt { after }] {
            let id = WriteId { kind, ..write_id(session, 1, u64::MAX) };
            proposals.push(with_id(session, 2, id, command.clone()));
            proposals.push(limited(with_id(session, 2, id, command.clone()), u32::MAX));
        }
        proposals.push(server_request(session, 1 << 40, 0, u32::MAX, command));
    }
    proposals
}

fn addresses() -> Addresses {
    Addresses { peer: "host:8001".to_string(), client: String::new() }
}

fn states() -> Vec<Applied> {
    let nodes = |ids: &[u64]| ids.iter().copied().map(NodeId).collect();
    let conf_state = ConfState {
        voters: nodes(&[1, 2, 300]),
        learners: nodes(&[4]),
        voters_outgoing: nodes(&[]),
        learners_next: nodes(&[u64::MAX]),
        auto_leave: true,
    };
    vec![
        Applied::default(),
        Applied {
            index: Index(1 << 50),
            term: Term(7),
            clock: ClusterTime(9),
            session_time: ClusterTime(1),
            time_us: 1 << 60,
            conf_state,
            level: FeatureLevel(300),
        },
    ]
}

fn round_trips<T: Encoding + PartialEq + std::fmt::Debug>(values: Vec<T>) {
    for value in values {
        let data = value.encode();
        assert_eq!(T::decode(data.clone()).as_ref(), Ok(&value));
        for len in 0..data.len() {
            assert!(T::decode(data.slice(..len)).is_err(), "{value:?} cut to {len} bytes");
        }
        assert_eq!(T::decode([&data[..], b"\0"].concat().into()), Err(DecodeError::Trailing(1)), "{value:?}");
        let newer = [&[data[0] + 1], &data[1..]].concat();
        assert!(
            matches!(T::decode(newer.into()), Err(DecodeError::Version { found, known, .. }) if found == known + 1)
        );
    }
}

#[test]
fn values_round_trip_and_other_lengths_or_versions_are_refused() {
    round_trips(commands());
    round_trips(replies());
    round_trips(proposals());
    round_trips(states());
    round_trips(states().into_iter().map(|applied| applied.conf_state).collect());
    let split = |cut| Split { number: Index(7), at: Slot::LAST, servers: vec![NodeId(300)], cut };
    round_trips(vec![split(None), split(Some(Index(9)))]);
    let (directory, purpose) = (DirectoryId(1 << 100), MemberPurpose::Split { at: Some(Slot::LAST) });
    let replacement = Replacement { spare: Some(NodeId(300)), count: 2, at: ClusterTime(1 << 40) };
    let member =
        Member { directory, addresses: addresses(), leaving: true, levels: LEVELS, purpose, replacement };
    let standby = Member { purpose: MemberPurpose::Standby, ..Member::default() };
    round_trips(vec![Member::default(), member, standby]);
}

#[test]
fn a_payload_round_trips_and_knows_its_size_while_it_is_built() {
    let proposals = proposals();
    let mut builder = ProposalsBuilder::new();
    assert!(builder.is_empty());
    for (count, proposal) in (1..).zip(&proposals) {
        let before = builder.bytes();
        builder.push(proposal);
        assert_eq!((builder.len(), builder.bytes()), (count, before + proposal.encode().len() - 1));
    }
    let bytes = builder.bytes();
    let payload = builder.finish();
    assert_eq!(payload.len(), bytes);
    assert_eq!(payload, Proposals::encode(&proposals));
    assert_eq!(Proposals::decode(payload.clone()).unwrap(), proposals);
    for len in 0..payload.len() {
        assert!(Proposals::decode(payload.slice(..len)).is_err(), "cut to {len} bytes");
    }
}

#[test]
fn a_payload_holds_between_1_and_65535_proposals() {
    let proposal = plain(SessionId(1), 1, get(""));
    let full = vec![proposal; Proposals::PROPOSALS_MAX];
    assert_eq!(Proposals::decode(Proposals::encode(&full)).unwrap().len(), 65_535);
    assert!(Proposals::decode(Bytes::from_static(&[2, 0, 0])).is_err());
    assert!(std::panic::catch_unwind(|| Proposals::encode(&[])).is_err());
    let beyond = [&full[..], &full[..1]].concat();
    assert!(std::panic::catch_unwind(|| Proposals::encode(&beyond)).is_err());
}

#[test]
fn decoded_keys_and_values_are_slices_of_the_payload() {
    let payload = Proposals::encode(&[plain(SessionId(1), 1, set("key", "value"))]);
    let within = payload.as_ptr_range();
    let Proposal::Server { command, .. } = Proposals::decode(payload.clone()).unwrap().remove(0) else {
        panic!("the proposal is of another kind");
    };
    assert_eq!(command.args(), ["key", "value"]);
    assert!(command.args().iter().all(|arg| within.contains(&arg.as_ptr())));
}

#[test]
fn a_nested_batch_is_refused() {
    // The version, then a batch that contains one empty batch.
    assert_eq!(
        Command::decode(Bytes::from_static(&[2, 96, 0, 1, 96, 0, 0])),
        Err(DecodeError::Invalid("a BATCH contains another BATCH"))
    );
}

#[test]
fn replies_nest_at_most_128_deep() {
    let nested = |depth: usize| {
        let data = [&[2][..], &[5, 1].repeat(depth), &[1]].concat();
        Reply::decode(data.into()).is_ok()
    };
    assert!(nested(128) && !nested(129));
    let mut data = vec![2];
    data.extend([5, 1].repeat(100_000));
    data.push(1);
    assert!(Reply::decode(data.into()).is_err());
}

#[test]
fn any_bytes_that_decode_encode_back_to_the_same_bytes() {
    fn decode_all(data: &Bytes) {
        if let Ok(proposals) = Proposals::decode(data.clone()) {
            assert_eq!(Proposals::encode(&proposals), data);
        }
        if let Ok(command) = Command::decode(data.clone()) {
            assert_eq!(command.encode(), data);
        }
        if let Ok(reply) = Reply::decode(data.clone()) {
            assert_eq!(reply.encode(), data);
        }
        if let Ok(applied) = Applied::decode(data.clone()) {
            assert_eq!(applied.encode(), data);
        }
    }
    let seeds: Vec<Vec<u8>> = commands()
        .iter()
        .map(Encoding::encode)
        .chain(replies().iter().map(Encoding::encode))
        .chain(states().iter().map(Encoding::encode))
        .chain([Proposals::encode(&proposals())])
        .map(Vec::from)
        .collect();
    for_seeds(0..200, |seed| {
        let mut random = Rng::new(seed);
        for _ in 0..100 {
            let len = random.below(40) as usize;
            let mut noise = random.bytes(len);
            if let Some(version) = noise.first_mut() {
                *version = 1 + *version % 2;
            }
            decode_all(&noise.into());
            let mut corrupt = seeds[random.below(seeds.len() as u64) as usize].clone();
            for _ in 0..=random.below(3) {
                let at = random.below(corrupt.len() as u64) as usize;
                corrupt[at] = random.next() as u8;
            }
            decode_all(&corrupt.into());
        }
    });
}
