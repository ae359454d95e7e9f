//! Encoding, parsing and rejecting replies.

use bytes::{Bytes, BytesMut};
use pontoon_random::{Rng, for_seeds};
use pontoon_resp::{FrameParser, Protocol, ProtocolError, Reply, ReplyLimits, ReplyParser, encode};

fn encoded(value: &Reply, protocol: Protocol) -> BytesMut {
    let mut out = BytesMut::new();
    encode(value, protocol, &mut out);
    out
}

fn parse(bytes: &[u8]) -> Result<Option<Reply>, ProtocolError> {
    ReplyParser::default().parse(&mut BytesMut::from(bytes))
}

#[test]
fn each_type_is_encoded_correctly_in_both_protocols() {
    let bulk = |text: &'static str| Reply::Bytes(Bytes::from(text));
    for (value, resp2, resp3) in [
        (Reply::Ok, "+OK\r\n", "+OK\r\n"),
        (Reply::Error("ERR no".into()), "-ERR no\r\n", "-ERR no\r\n"),
        (Reply::Integer(0), ":0\r\n", ":0\r\n"),
        (Reply::Integer(i64::MIN), ":-9223372036854775808\r\n", ":-9223372036854775808\r\n"),
        (bulk(""), "$0\r\n\r\n", "$0\r\n\r\n"),
        (bulk("a\r\nb"), "$4\r\na\r\nb\r\n", "$4\r\na\r\nb\r\n"),
        (Reply::Nil, "$-1\r\n", "_\r\n"),
        (Reply::Array(vec![]), "*0\r\n", "*0\r\n"),
        (Reply::Array(vec![bulk("a"), Reply::Nil]), "*2\r\n$1\r\na\r\n$-1\r\n", "*2\r\n$1\r\na\r\n_\r\n"),
        (
            Reply::Map(vec![(bulk("k"), Reply::Integer(1))]),
            "*2\r\n$1\r\nk\r\n:1\r\n",
            "%1\r\n$1\r\nk\r\n:1\r\n",
        ),
        (Reply::Set(vec![Reply::Integer(1)]), "*1\r\n:1\r\n", "~1\r\n:1\r\n"),
        (Reply::Push(vec![Reply::Integer(1)]), "*1\r\n:1\r\n", ">1\r\n:1\r\n"),
        (Reply::Boolean(true), ":1\r\n", "#t\r\n"),
        (Reply::Boolean(false), ":0\r\n", "#f\r\n"),
        (Reply::Double((-1.5).into()), "$4\r\n-1.5\r\n", ",-1.5\r\n"),
        (Reply::Double(f64::NEG_INFINITY.into()), "$4\r\n-inf\r\n", ",-inf\r\n"),
        (
            Reply::BigNumber("12345678901234567890".into()),
            "$20\r\n12345678901234567890\r\n",
            "(12345678901234567890\r\n",
        ),
        (Reply::Verbatim(Bytes::from("hi")), "$2\r\nhi\r\n", "=6\r\ntxt:hi\r\n"),
    ] {
        assert_eq!(encoded(&value, Protocol::Resp2), resp2.as_bytes(), "{value:?}");
        assert_eq!(encoded(&value, Protocol::Resp3), resp3.as_bytes(), "{value:?}");
    }
}

#[test]
fn a_string_cannot_forge_a_second_reply() {
    let forged = Reply::Error("ERR unknown command 'x\r\n+OK'".into());
    assert_eq!(encoded(&forged, Protocol::Resp2), &b"-ERR unknown command 'x  +OK'\r\n"[..]);
}

#[test]
fn frames_keep_their_bytes_at_any_split() {
    for_seeds(0..500, |seed| {
        let random = &mut Rng::new(seed);
        let protocol = *random.pick(&[Protocol::Resp2, Protocol::Resp3]);
        let sent: Vec<Bytes> = (0..4).map(|_| encoded(&value(random, 4), protocol).freeze()).collect();
        let (mut parser, mut buf, mut received) = (FrameParser::default(), BytesMut::new(), Vec::new());
        for packet in sent.concat().chunks(1 + random.index(20)) {
            buf.extend_from_slice(packet);
            received.extend(std::iter::from_fn(|| parser.parse(&mut buf).expect("well-formed")));
        }
        assert_eq!(received, sent);
    });
}

#[test]
fn every_value_survives_encoding_and_any_split() {
    for_seeds(0..500, |seed| {
        let random = &mut Rng::new(seed);
        let sent: Vec<Reply> = (0..1 + random.index(4)).map(|_| value(random, 4)).collect();
        let mut bytes = BytesMut::new();
        sent.iter().for_each(|value| encode(value, Protocol::Resp3, &mut bytes));
        let (mut parser, mut buf, mut received) = (ReplyParser::default(), BytesMut::new(), Vec::new());
        while !bytes.is_empty() {
            let packet = 1 + random.index(bytes.len().min(20));
            buf.unsplit(bytes.split_to(packet));
            while let Some(value) = parser.parse(&mut buf).expect("well-formed") {
                received.push(value);
            }
        }
        assert_eq!(received, sent);
    });
}

fn value(random: &mut Rng, depth: usize) -> Reply {
    let length = random.index(20);
    let below = depth.saturating_sub(1);
    match random.index(if depth == 0 { 9 } else { 13 }) {
        0 => Reply::Status("OK then".into()),
        1 => Reply::Error("ERR why".into()),
        2 => Reply::Integer(random.magnitude().cast_signed()),
        3 => Reply::Bytes(Bytes::from(random.bytes(length))),
        4 => Reply::Nil,
        5 => Reply::Boolean(random.one_in(2)),
        6 => Reply::Double((random.next() as f64 / 1024.0).into()),
        7 => Reply::BigNumber(format!("-{}", random.next()).into()),
        8 => Reply::Verbatim(Bytes::from(random.bytes(length))),
        9 => Reply::Map((0..random.index(4)).map(|_| (value(random, below), value(random, below))).collect()),
        10 => Reply::Set((0..random.index(4)).map(|_| value(random, below)).collect()),
        11 => Reply::Push((0..random.index(4)).map(|_| value(random, below)).collect()),
        _ => Reply::Array((0..random.index(4)).map(|_| value(random, below)).collect()),
    }
}

#[test]
fn both_resp2_nulls_and_long_errors_are_parsed() {
    assert_eq!(parse(b"$-1\r\n"), Ok(Some(Reply::Nil)));
    assert_eq!(parse(b"*-1\r\n"), Ok(Some(Reply::Nil)));
    assert_eq!(parse(b"!8\r\nERR a\r\nb\r\n"), Ok(Some(Reply::Error("ERR a\r\nb".into()))));
}

#[test]
fn attributes_are_read_and_dropped() {
    assert_eq!(parse(b"|1\r\n+ttl\r\n:3\r\n$1\r\na\r\n"), Ok(Some(Reply::Bytes(Bytes::from("a")))));
    let nested = b"*2\r\n|0\r\n:1\r\n|1\r\n+a\r\n*1\r\n+b\r\n:2\r\n";
    assert_eq!(parse(nested), Ok(Some(Reply::Array(vec![Reply::Integer(1), Reply::Integer(2)]))));
}

#[test]
fn malformed_replies_are_refused() {
    for bytes in [
        &b"x\r\n"[..],
        b":1x\r\n",
        b":\r\n",
        b"$x\r\n",
        b"$-2\r\n",
        b"$?\r\n",
        b"*-2\r\n",
        b"#x\r\n",
        b"_x\r\n",
        b",x\r\n",
        b"(x\r\n",
        b"(-\r\n",
        b"=2\r\nab\r\n",
        b"$1\r\nabc",
        b"+OK\n",
        b"\r\n",
    ] {
        assert!(parse(bytes).is_err(), "{}", bytes.escape_ascii());
    }
}

#[test]
fn sizes_counts_and_nesting_are_bounded() {
    let limits = ReplyLimits {
        bulk_bytes_max: 10,
        reply_bytes_max: 60,
        elements_max: 5,
        depth_max: 2,
        line_bytes_max: 25,
    };
    let parse = |bytes: &[u8]| ReplyParser::new(limits).parse(&mut BytesMut::from(bytes));
    assert_eq!(parse(b"$11\r\n"), Err(ProtocolError::ReplyTooLarge("bulk_bytes_max")));
    assert_eq!(parse(b"*6\r\n"), Err(ProtocolError::ReplyTooLarge("elements_max")));
    assert_eq!(parse(b"*9223372036854775807\r\n"), Err(ProtocolError::Malformed("length")));
    assert_eq!(parse(b"%4611686018427387903\r\n"), Err(ProtocolError::ReplyTooLarge("elements_max")));
    assert_eq!(parse(b"*1\r\n*1\r\n*1\r\n"), Err(ProtocolError::ReplyTooLarge("depth_max")));
    assert_eq!(parse(b"+aaaaaaaaaaaaaaaaaaaaaaaaaa"), Err(ProtocolError::ReplyTooLarge("line_bytes_max")));
    let five = b"*4\r\n$10\r\naaaaaaaaaa\r\n$10\r\naaaaaaaaaa\r\n$10\r\naaaaaaaaaa\r\n$10\r\n";
    assert_eq!(parse(five), Err(ProtocolError::ReplyTooLarge("reply_bytes_max")));
    assert_eq!(parse(b"*2\r\n$10\r\naaaaaaaaaa\r\n*1\r\n:1\r\n").map(|value| value.is_some()), Ok(true));
}

#[test]
fn deep_nesting_does_not_exhaust_the_stack() {
    let bytes = b"*1\r\n".repeat(1_000_000);
    assert_eq!(parse(&bytes), Err(ProtocolError::ReplyTooLarge("depth_max")));
}
