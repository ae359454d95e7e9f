//! Two members authenticate each other. Anybody else is refused, with a reason.

use std::ops::RangeInclusive;

use bytes::BytesMut;
use hmac::{Hmac, KeyInit, Mac};
use pontoon_kv::{Addresses, ClusterId, DirectoryId, Generation, Index, Levels, Lineage, NodeId, Revisions};
use pontoon_resp::cluster::ShardId;
use pontoon_wire::handshake::{
    Admission, Build, Handshake, HandshakeError, Identity, Peer, Place, Purpose, Refusal, RefusalCode,
    TEXT_BYTES_MAX, peek,
};
use sha2::Sha256;

fn identity(node: u64) -> Identity {
    Identity {
        cluster: "harbour".to_string(),
        node: NodeId(node),
        directory: DirectoryId(node.into()),
        addresses: Addresses { peer: format!("host-{node}:8001"), client: format!("host-{node}:7001") },
        secret: b"a secret".to_vec(),
        other_secrets: Vec::new(),
        build: Build::default(),
        log_end: Index(10 * node),
        place: Place { cluster_id: Some(ClusterId(7)), shard: Some(ShardId::default()), ..Place::default() },
    }
}

/// What the other side learns about this member.
fn peer(node: u64, purpose: Purpose) -> Peer {
    let Identity { cluster, node, directory, addresses, build, log_end, place, .. } = identity(node);
    Peer { node, directory, addresses, cluster, log_end, place, purpose, build }
}

fn initiator(identity: Identity) -> Handshake {
    Handshake::initiator(identity, NodeId(2), Purpose::Messages, [1; 32])
}

fn responder(identity: Identity) -> Handshake {
    Handshake::responder(identity, [2; 32])
}

type End = Result<Option<Peer>, HandshakeError>;

/// Runs a handshake between two sides. `change` may alter the bytes in transit; its first argument
/// is true for the initiator's bytes.
fn run(mut left: Handshake, mut right: Handshake, mut change: impl FnMut(bool, &mut BytesMut)) -> (End, End) {
    let (mut to_left, mut to_right) = (BytesMut::new(), BytesMut::new());
    let (mut left_end, mut right_end) = (Ok(None), Ok(None));
    loop {
        let mut sent = BytesMut::new();
        if matches!(left_end, Ok(None)) {
            left_end = left.step(&mut to_left, &mut sent);
        }
        change(true, &mut sent);
        to_right.unsplit(sent);
        let mut reply = BytesMut::new();
        if matches!(right_end, Ok(None)) {
            right_end = right.step(&mut to_right, &mut reply);
        }
        change(false, &mut reply);
        if reply.is_empty() {
            return (left_end, right_end);
        }
        to_left.unsplit(reply);
    }
}

fn run_unchanged(left: Identity, right: Identity) -> (End, End) {
    run(initiator(left), responder(right), |_, _| {})
}

#[test]
fn members_with_equal_secrets_accept_each_other() {
    let (left, right) = run_unchanged(identity(1), identity(2));
    assert_eq!(left, Ok(Some(peer(2, Purpose::Messages))));
    assert_eq!(right, Ok(Some(peer(1, Purpose::Messages))));
}

#[test]
fn the_purpose_reaches_the_responder() {
    let snapshot = Handshake::initiator(identity(1), NodeId(2), Purpose::Snapshot, [1; 32]);
    let (_, right) = run(snapshot, responder(identity(2)), |_, _| {});
    assert_eq!(right, Ok(Some(peer(1, Purpose::Snapshot))));
}

#[test]
fn a_handshake_works_byte_by_byte_and_leaves_frames_buffered() {
    let (mut left, mut right) = (initiator(identity(1)), responder(identity(2)));
    let (mut to_left, mut to_right) = (BytesMut::new(), BytesMut::new());
    assert_eq!(left.step(&mut to_left, &mut to_right), Ok(None));
    let feed = |side: &mut Handshake, bytes: BytesMut, out: &mut BytesMut| {
        let (mut input, mut end) = (BytesMut::new(), Ok(None));
        for &byte in &bytes[..] {
            assert_eq!(end, Ok(None));
            input.extend_from_slice(&[byte]);
            end = side.step(&mut input, out);
        }
        assert!(input.is_empty());
        end
    };
    let hello = std::mem::take(&mut to_right);
    assert_eq!(feed(&mut right, hello, &mut to_left), Ok(None));
    let hello = std::mem::take(&mut to_left);
    assert_eq!(feed(&mut left, hello, &mut to_right), Ok(None));
    let proof = std::mem::take(&mut to_right);
    assert!(matches!(feed(&mut right, proof, &mut to_left), Ok(Some(_))));
    to_left.extend_from_slice(b"a frame");
    assert!(matches!(left.step(&mut to_left, &mut to_right), Ok(Some(_))));
    assert_eq!(to_left, &b"a frame"[..]);
}

#[test]
fn an_initiator_without_the_secret_gets_no_proof() {
    let stranger = Identity { secret: b"a guess".to_vec(), ..identity(1) };
    let mut answers = Vec::new();
    let (left, right) = run(initiator(stranger), responder(identity(2)), |from_left, bytes| {
        if !from_left && !bytes.is_empty() {
            answers.push(bytes[4]);
        }
    });
    assert_eq!(right, Err(HandshakeError::WrongSecret(NodeId(1))));
    assert!(matches!(left, Err(HandshakeError::Refused(why)) if why.text.contains("secret")));
    assert_eq!(answers, [1, 3], "a hello and a refusal, no proof");
}

#[test]
fn a_proof_is_only_valid_on_its_own_channel() {
    let end = |left, right| {
        let (left, right) =
            (initiator(identity(1)).on_channel(left), responder(identity(2)).on_channel(right));
        run(left, right, |_, _| {}).1
    };
    assert_eq!(end(Some([1; 32]), Some([1; 32])), Ok(Some(peer(1, Purpose::Messages))));
    for other in [Some([2; 32]), None] {
        assert_eq!(end(Some([1; 32]), other), Err(HandshakeError::WrongSecret(NodeId(1))));
    }
}

#[test]
fn either_secret_is_accepted_during_a_rotation() {
    let secrets = |node, secret: &[u8], others: &[&[u8]]| Identity {
        secret: secret.to_vec(),
        other_secrets: others.iter().map(|other| other.to_vec()).collect(),
        ..identity(node)
    };
    for secret in [&b"old"[..], b"new"] {
        let ends = run_unchanged(secrets(1, secret, &[]), secrets(2, b"new", &[b"old"]));
        assert!(matches!(ends, (Ok(Some(_)), Ok(Some(_)))), "{ends:?}");
    }
    let (left, right) = run_unchanged(secrets(1, b"new", &[b"old"]), secrets(2, b"old", &[]));
    assert_eq!(right, Err(HandshakeError::WrongSecret(NodeId(1))));
    assert!(left.expect_err("a refusal").refuses_secret(), "then the initiator tries the other one");
}

#[test]
fn the_secret_is_never_transmitted() {
    let _ = run(initiator(identity(1)), responder(identity(2)), |_, bytes| {
        assert!(!bytes.windows(8).any(|window| window == b"a secret"));
    });
}

#[test]
fn an_initiator_does_not_trust_a_responder_without_the_secret() {
    // The responder has a different secret and accepts every initiator: it replies with its own
    // proof.
    let rogue = Identity { secret: b"a guess".to_vec(), ..identity(2) };
    let accomplice = Identity { secret: b"a guess".to_vec(), ..identity(1) };
    let (mut left, mut right, mut shadow) = (initiator(identity(1)), responder(rogue), initiator(accomplice));
    let (mut to_left, mut to_right, mut nothing) = (BytesMut::new(), BytesMut::new(), BytesMut::new());
    assert_eq!(left.step(&mut to_left, &mut nothing), Ok(None));
    assert_eq!(shadow.step(&mut BytesMut::new(), &mut to_right), Ok(None));
    assert_eq!(right.step(&mut to_right, &mut to_left), Ok(None));
    assert_eq!(shadow.step(&mut to_left.clone(), &mut to_right), Ok(None));
    assert!(matches!(right.step(&mut to_right, &mut to_left), Ok(Some(_))));
    assert_eq!(left.step(&mut to_left, &mut nothing), Err(HandshakeError::WrongSecret(NodeId(2))));
}

#[test]
fn a_recorded_conversation_cannot_be_replayed() {
    let mut recorded = BytesMut::new();
    let (left, _) = run(initiator(identity(1)), responder(identity(2)), |from_left, bytes| {
        if from_left {
            recorded.extend_from_slice(bytes);
        }
    });
    assert!(left.is_ok());
    let mut out = BytesMut::new();
    let mut again = Handshake::responder(identity(2), [3; 32]);
    assert_eq!(again.step(&mut recorded.clone(), &mut out), Err(HandshakeError::WrongSecret(NodeId(1))));
    let mut same_nonce = responder(identity(2));
    assert!(
        matches!(same_nonce.step(&mut recorded, &mut out), Ok(Some(_))),
        "only a fresh nonce prevents a replay"
    );
}

#[test]
fn messages_cannot_be_reflected_to_their_sender() {
    let mut side = initiator(identity(1));
    let (mut sent, mut out) = (BytesMut::new(), BytesMut::new());
    assert_eq!(side.step(&mut BytesMut::new(), &mut sent), Ok(None));
    assert!(side.step(&mut sent, &mut out).is_err());
}

#[test]
fn any_change_in_transit_is_detected() {
    let mut lengths = [0, 0];
    let _ = run(initiator(identity(1)), responder(identity(2)), |from_left, bytes| {
        lengths[usize::from(from_left)] += bytes.len();
    });
    for from_left in [false, true] {
        for at in 0..lengths[usize::from(from_left)] {
            for bit in [0, 5, 7] {
                let mut seen = 0;
                let (left, right) = run(initiator(identity(1)), responder(identity(2)), |is_left, bytes| {
                    if is_left == from_left {
                        if let Some(byte) = bytes.get_mut(at.wrapping_sub(seen)) {
                            *byte ^= 1 << bit;
                        }
                        seen += bytes.len();
                    }
                });
                // The responder doesn't notice a change to its last message, but the initiator
                // does.
                let both = matches!((&left, &right), (Ok(Some(_)), Ok(Some(_))));
                assert!(!both, "byte {at} bit {bit} from {from_left}: {left:?} {right:?}");
            }
        }
    }
}

#[test]
fn a_member_that_is_not_admitted_learns_why_and_gets_no_proof() {
    let refusal = |node| Refusal { code: RefusalCode::Removed, text: format!("no place for server {node}") };
    let refuses = || -> Admission { Box::new(move |peer| Err(refusal(peer.node.0))) };
    let mut answers = Vec::new();
    let (left, right) =
        run(initiator(identity(1)), responder(identity(2)).admitting(refuses()), |from_left, bytes| {
            if !from_left && !bytes.is_empty() {
                answers.push(bytes[4]);
            }
        });
    assert_eq!(right, Err(HandshakeError::NotAdmitted(refusal(1))));
    assert_eq!(left, Err(HandshakeError::Refused(refusal(1))));
    assert_eq!(answers, [1, 3], "a hello and a refusal, no proof");
    let (left, _) = run(initiator(identity(1)).admitting(refuses()), responder(identity(2)), |_, _| {});
    assert_eq!(left, Err(HandshakeError::NotAdmitted(refusal(2))));
}

#[test]
fn a_joining_server_needs_the_secret_and_an_address() {
    let new = Identity { cluster: String::new(), ..identity(0) };
    let join = |identity| Handshake::initiator(identity, NodeId(0), Purpose::Join, [1; 32]);
    let (left, right) = run(join(new.clone()), responder(identity(2)), |_, _| {});
    assert_eq!(left, Ok(Some(peer(2, Purpose::Join))), "it learns the cluster's id");
    assert_eq!(right, Ok(Some(Peer { cluster: String::new(), ..peer(0, Purpose::Join) })));
    let (_, right) = run(join(Identity { secret: Vec::new(), ..new }), responder(identity(2)), |_, _| {});
    assert_eq!(right, Err(HandshakeError::WrongSecret(NodeId(0))));
}

#[test]
fn a_wrong_cluster_and_a_wrong_address_have_their_own_errors() {
    let (left, right) = run_unchanged(identity(1), Identity { cluster: "lagoon".to_string(), ..identity(2) });
    assert!(matches!(right, Err(HandshakeError::Cluster { .. })));
    assert!(
        matches!(left, Err(HandshakeError::Refused(why)) if why.text.contains(r#""lagoon", but this member belongs to "harbour""#))
    );
    let (_, right) = run_unchanged(identity(1), identity(3));
    assert_eq!(right, Err(HandshakeError::WrongMember { wanted: NodeId(2), found: NodeId(3) }));
    let (_, right) = run_unchanged(identity(1), identity(1));
    assert_eq!(right, Err(HandshakeError::SameMember(NodeId(1))));
}

fn build(version: &str, protocols: RangeInclusive<u16>) -> Build {
    Build { version: version.to_string(), protocols, ..Build::default() }
}

#[test]
fn two_binaries_use_their_highest_common_protocol() {
    let [old, new, newest] = [build("1", 2..=3), build("2", 3..=4), build("3", 4..=5)];
    assert_eq!((old.common_protocol(&new), new.common_protocol(&old)), (Some(3), Some(3)));
    assert_eq!(new.common_protocol(&newest), Some(4));
    assert_eq!((old.common_protocol(&newest), newest.common_protocol(&old)), (None, None));
}

#[test]
fn binaries_without_a_common_protocol_report_each_other() {
    let newer = Identity { build: build("9.1", 90..=100), ..identity(1) };
    let (left, right) = run_unchanged(newer.clone(), identity(2));
    let (ours, theirs) = (Build::default(), Build { revisions: Revisions::default(), ..newer.build });
    assert_eq!(right, Err(HandshakeError::Version { ours: ours.into(), theirs: theirs.into() }));
    let Err(HandshakeError::Refused(Refusal { text: why, .. })) = left else { panic!("{left:?}") };
    assert!(why.contains("but this member runs Pontoon 9.1 (protocols 90 to 100)"), "{why}");
    assert!(why.contains("upgrade the older one"), "{why}");
}

#[test]
fn a_newer_version_is_reported_before_its_fields_are_parsed() {
    let mut hello = BytesMut::from(&b"PONT\x01\x0f\0\0\0\x5a\0\x64\0\x01\08\x01\0\0\0\x01\0\0\0"[..]);
    let end = responder(identity(2)).step(&mut hello, &mut BytesMut::new());
    let (ours, theirs) = (
        Build::default(),
        Build { levels: Levels::default(), revisions: Revisions::default(), ..build("8", 90..=100) },
    );
    assert_eq!(end, Err(HandshakeError::Version { ours: ours.into(), theirs: theirs.into() }));
}

#[test]
fn a_newer_build_may_add_fields_to_its_hello() {
    let mut hello = BytesMut::new();
    assert_eq!(initiator(identity(1)).step(&mut BytesMut::new(), &mut hello), Ok(None));
    hello[5] += 3;
    hello.extend_from_slice(b"new");
    let (mut right, mut answer) = (responder(identity(2)), BytesMut::new());
    assert_eq!(right.step(&mut hello.clone(), &mut answer), Ok(None));
    let mut mac = Hmac::<Sha256>::new_from_slice(b"a secret").unwrap();
    [&b"pontoon peer initiator\0"[..], &hello, &answer].into_iter().for_each(|part| mac.update(part));
    let proof = [&b"PONT\x02\x20\0\0\0"[..], &mac.finalize().into_bytes()].concat();
    let end = right.step(&mut BytesMut::from(&proof[..]), &mut answer);
    assert_eq!(end, Ok(Some(peer(1, Purpose::Messages))), "the proof covers them, and they are ignored");
}

#[test]
fn another_protocol_is_refused_at_its_first_byte() {
    for bytes in
        [&b"G"[..], b"*1\r\n$4\r\nPING\r\n", b"PO ", b"PONT\x01\xff\xff\xff\xff", b"PONT\x09\x00\x00\x00\x00"]
    {
        let mut out = BytesMut::new();
        let end = responder(identity(2)).step(&mut BytesMut::from(bytes), &mut out);
        assert!(matches!(end, Err(HandshakeError::Malformed(_))), "{}", bytes.escape_ascii());
        assert!(out.is_empty());
    }
}

#[test]
fn a_hello_with_an_overlong_string_is_refused() {
    let hello = |bytes| run_unchanged(Identity { cluster: "x".repeat(bytes), ..identity(1) }, identity(2)).1;
    let Err(HandshakeError::Cluster { theirs, .. }) = hello(TEXT_BYTES_MAX) else { panic!("it is accepted") };
    assert_eq!(theirs.len(), TEXT_BYTES_MAX);
    assert!(matches!(hello(TEXT_BYTES_MAX + 1), Err(HandshakeError::Malformed(_))));
    assert!(matches!(hello(2_000), Err(HandshakeError::Malformed(_))));
}

#[test]
fn a_refusal_is_one_printable_line() {
    let mut refusal = BytesMut::from(&b"PONT\x03\x0b\x00\x00\x00\x00no\r\n\x1b[31m!"[..]);
    let end = initiator(identity(1)).step(&mut refusal, &mut BytesMut::new());
    assert_eq!(end, Err(HandshakeError::Refused("no   [31m!".to_string().into())));
}

#[test]
fn a_proxy_can_peek_at_a_handshake() {
    let mut sent = BytesMut::new();
    let ends = run(initiator(identity(1)), responder(identity(2)), |from_initiator, bytes| {
        if from_initiator {
            sent.extend_from_slice(bytes);
        }
    });
    assert!(matches!(ends, (Ok(Some(_)), Ok(Some(_)))));
    let handshake_bytes = sent.len();
    sent.extend_from_slice(b"frames");
    let hello = peek(&sent).unwrap().expect("a complete hello");
    assert_eq!(hello.claimed, Some(peer(1, Purpose::Messages)));
    assert_eq!(peek(&sent[..hello.bytes - 1]), Ok(None));
    let proof = peek(&sent[hello.bytes..]).unwrap().expect("a complete proof");
    assert_eq!(proof.claimed, None);
    assert_eq!(hello.bytes + proof.bytes, handshake_bytes);
    assert!(peek(b"GET / HTTP").is_err());
}

#[test]
fn shards_exchange_nothing_but_gossip_and_only_in_a_cluster() {
    let connect = |place, purpose| {
        // A restored shard has different initial members, and may have the same node ids.
        let (node, cluster) = if purpose == Purpose::Gossip { (2, "other") } else { (1, "harbour") };
        let identity = Identity { place, cluster: cluster.to_string(), ..identity(node) };
        let initiator = Handshake::initiator(identity, NodeId(2), purpose, [1; 32]);
        run(initiator, responder(self::identity(2)), |_, _| {}).1.map(|peer| peer.map(|peer| peer.place))
    };
    let (ours, theirs) = (ShardId::default(), "8192".parse().unwrap());
    let child = Place { shard: Some(theirs), ..identity(1).place };
    for purpose in [Purpose::Messages, Purpose::Urgent, Purpose::Snapshot, Purpose::Introduction] {
        assert_eq!(connect(child, purpose), Err(HandshakeError::Shard { ours, theirs }));
    }
    assert_eq!(connect(child, Purpose::Gossip), Ok(Some(child)));
    let refusal = connect(Place { cluster_id: Some(ClusterId(8)), ..child }, Purpose::Gossip);
    assert!(matches!(refusal, Err(HandshakeError::Cluster { .. })), "{refusal:?}");
}

/// The place of a server in this cluster and shard, whose data comes from the cluster `first_id`.
fn descendant(id: u64, shard: &str, first_id: u64, generation: u64) -> Place {
    let lineage = Some(Lineage { first_id: ClusterId(first_id), generation: Generation(generation) });
    Place { cluster_id: Some(ClusterId(id)), shard: shard.parse().ok(), lineage, ..Place::default() }
}

#[test]
fn generations_of_a_shard_answer_inquiries_but_exchange_no_messages() {
    let [old, new] = [5, 6].map(|generation| descendant(7, "0", 7, generation));
    let new = Place { is_serving: true, is_whole: true, ..new };
    let connect = |purpose| {
        let initiator =
            Handshake::initiator(Identity { place: old, ..identity(1) }, NodeId(2), purpose, [1; 32]);
        run(initiator, responder(Identity { place: new, ..identity(2) }), |_, _| {})
    };
    let refusal = HandshakeError::Generation { ours: Generation(6), theirs: Generation(5) };
    assert_eq!(connect(Purpose::Messages).1, Err(refusal));
    assert_eq!(connect(Purpose::Inquiry).0.unwrap().unwrap().place, new);
}

#[test]
fn only_a_later_generation_of_the_same_shard_or_cluster_is_a_successor() {
    let own = descendant(7, "0", 3, 5);
    for (other, is_successor, why) in [
        (descendant(7, "0", 3, 6), true, "the shard was recovered"),
        (descendant(8, "8192", 3, 6), true, "the whole cluster was restored"),
        (descendant(7, "8192", 3, 6), false, "another shard was recovered"),
        (descendant(8, "0", 4, 6), false, "an unrelated cluster was restored"),
        (descendant(8, "0", 3, 5), false, "it isn't later"),
        (Place { lineage: None, ..own }, false, "it hasn't started to serve"),
    ] {
        assert_eq!(other.supersedes(own, Generation(100)), Some(is_successor), "{why}");
    }
}

#[test]
fn a_generation_from_the_future_does_not_rank_two_clusters() {
    let ahead = descendant(7, "0", 3, 200);
    for (other, order, why) in [
        (descendant(8, "0", 3, 50), None, "either may be the later one"),
        (descendant(3, "0", 3, 0), Some(true), "the other one is the original"),
        (descendant(8, "0", 3, 201), Some(false), "the other one has inherited the error"),
        (descendant(7, "0", 3, 50), Some(true), "the other shards rank them"),
    ] {
        assert_eq!(ahead.supersedes(other, Generation(100)), order, "{why}");
        assert_eq!(other.supersedes(ahead, Generation(100)), order.map(|is_later| !is_later), "{why}");
    }
}

#[test]
fn a_server_without_a_cluster_id_is_premature_not_foreign() {
    let new = |node| Identity { place: Place::default(), ..identity(node) };
    for (asking, answering) in [(new(1), identity(2)), (identity(1), new(2)), (new(1), new(2))] {
        let initiator = Handshake::initiator(asking, NodeId(2), Purpose::Gossip, [1; 32]);
        let (left, right) = run(initiator, responder(answering), |_, _| {});
        assert!(left.unwrap_err().is_premature());
        assert_eq!(right, Err(HandshakeError::NoClusterId));
    }
}
