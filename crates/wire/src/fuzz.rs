//! One entry point per parser, for fuzzers and mutation tests. Each accepts arbitrary bytes.
//!
//! The parsers get the bytes twice, in one piece and split into packets. An entry point panics if
//! the results differ, or if a parsed value changes when it's encoded and parsed again.

use std::{fmt::Debug, slice::Chunks};

use bytes::BytesMut;
use pontoon_kv::NodeId;
use pontoon_resp::{
    Parsed, Protocol, ProtocolError, Reply, ReplyLimits, ReplyParser, RequestLimits, RequestParser, encode,
    encode_request,
};

use crate::{
    handshake::{Build, Handshake, HandshakeError, Identity, Peer, Purpose},
    peer::{self, HEADER_BYTES},
};

/// Parses requests, with limits so small that short inputs exceed them.
pub fn resp_request(data: &[u8]) {
    let limits = RequestLimits {
        arguments_max: 64,
        bulk_bytes_max: 256,
        request_bytes_max: 512,
        inline_bytes_max: 256,
    };
    check_packets(data, || {
        let mut parser = RequestParser::new(limits);
        move |buf: &mut BytesMut| {
            let parsed = parser.parse(buf)?;
            if let Some(Parsed::Request(arguments)) = &parsed {
                let mut again = BytesMut::new();
                encode_request(arguments, &mut again);
                let reparsed = RequestParser::new(RequestLimits::default()).parse(&mut again);
                assert_eq!(reparsed.as_ref(), Ok(&parsed), "a request survives encoding");
                assert!(again.is_empty(), "no bytes are left over");
            }
            Ok::<_, ProtocolError>(parsed)
        }
    });
}

/// Parses replies, with limits so small that short inputs exceed them.
pub fn resp_reply(data: &[u8]) {
    let limits = ReplyLimits {
        bulk_bytes_max: 256,
        reply_bytes_max: 1024,
        elements_max: 64,
        depth_max: 4,
        line_bytes_max: 256,
    };
    check_packets(data, || {
        let mut parser = ReplyParser::new(limits);
        move |buf: &mut BytesMut| {
            let value = parser.parse(buf)?;
            value.iter().for_each(check_encoding);
            // Compared as text: a double may be NaN, which isn't equal to itself.
            Ok::<_, ProtocolError>(value.map(|value| format!("{value:?}")))
        }
    });
    check_packets(data, || {
        let mut parser = pontoon_resp::FrameParser::default();
        move |buf: &mut BytesMut| parser.parse(buf)
    });
}

/// Checks that a reply survives encoding. Compares encodings, because a status loses its line ends
/// when it's encoded for the first time.
fn check_encoding(value: &Reply) {
    for protocol in [Protocol::Resp2, Protocol::Resp3] {
        let encoded = |value: &Reply| {
            let mut out = BytesMut::new();
            encode(value, protocol, &mut out);
            out
        };
        let first = encoded(value);
        let mut rest = first.clone();
        let again = ReplyParser::new(ReplyLimits::default()).parse(&mut rest);
        let again = again.expect("an encoded reply is valid").expect("and complete");
        assert!(rest.is_empty(), "more than a reply: {value:?}");
        assert_eq!(encoded(&again), first, "encoding changed a reply: {value:?}, {again:?}");
    }
}

/// Decodes peer frames twice: unmodified, and with the checksums fixed up so that mutated bodies
/// reach the decoder. Each decoded frame must re-encode to the original bytes.
pub fn peer_frame(data: &[u8]) {
    frames(data);
    frames(&sealed(data));
}

/// Replaces the checksums of all frames with valid ones.
fn sealed(data: &[u8]) -> Vec<u8> {
    let mut frames = data.to_vec();
    let mut rest = &mut frames[..];
    while let Some((header, behind)) = rest.split_first_chunk_mut::<HEADER_BYTES>() {
        let length = u32::from_le_bytes(*header.first_chunk().expect("a header is longer")) as usize;
        let (body, behind) = behind.split_at_mut(length.min(behind.len()));
        peer::seal(header, body);
        rest = behind;
    }
    frames
}

fn frames(data: &[u8]) {
    check_packets(data, || {
        let mut decoder = peer::Decoder::new(4096);
        move |buf: &mut BytesMut| {
            let before = buf.clone();
            let frame = decoder.decode(buf)?;
            if let Some(frame) = &frame {
                let mut again = BytesMut::new();
                peer::encode(frame, &mut again);
                assert_eq!(again, before[..again.len()], "a frame has exactly one encoding");
                assert_eq!(before.len(), again.len() + buf.len(), "the decoder removes exactly the frame");
            }
            Ok::<_, peer::FrameError>(frame)
        }
    });
}

/// Feeds the bytes to both a responder and an initiator, as if from an unauthenticated peer.
pub fn handshake(data: &[u8]) {
    let identity = || Identity {
        cluster: "fuzz".to_string(),
        node: NodeId(1),
        secret: b"secret".to_vec(),
        // A fixed version, so that the saved examples stay valid after a release.
        build: Build { version: "fuzz".to_string(), ..Build::default() },
        ..Identity::default()
    };
    let sides: [fn(Identity) -> Handshake; 2] = [
        |identity| Handshake::responder(identity, [7; 32]),
        |identity| Handshake::initiator(identity, NodeId(2), Purpose::Messages, [8; 32]),
    ];
    for side in sides {
        let whole = run_handshake(side(identity()), data.chunks(data.len().max(1)));
        let split = run_handshake(side(identity()), packets(data));
        assert_eq!(whole, split, "the split into packets changed the handshake");
    }
}

/// Returns the side's output for these packets, and its result.
fn run_handshake(
    mut side: Handshake,
    packets: Chunks<'_, u8>,
) -> (BytesMut, Result<Option<Peer>, HandshakeError>) {
    let (mut input, mut output) = (BytesMut::new(), BytesMut::new());
    let mut result = side.step(&mut input, &mut output);
    for packet in packets {
        if !matches!(result, Ok(None)) {
            break;
        }
        input.extend_from_slice(packet);
        result = side.step(&mut input, &mut output);
    }
    (output, result)
}

/// Parses the bytes in one piece, and in packets of 1 to 16 bytes. The results must be equal.
fn check_packets<T, E, P>(data: &[u8], mut parser: impl FnMut() -> P)
where
    T: PartialEq + Debug,
    E: PartialEq + Debug,
    P: FnMut(&mut BytesMut) -> Result<Option<T>, E>,
{
    let whole = run(std::iter::once(data), parser());
    let split = run(packets(data), parser());
    assert_eq!(whole, split, "the split into packets changed the result");
}

/// Splits the bytes into packets of 1 to 16 bytes.
fn packets(data: &[u8]) -> Chunks<'_, u8> {
    data.chunks(1 + data.first().map_or(0, |&byte| usize::from(byte % 16)))
}

/// Returns everything that the parser returns, up to its first error.
fn run<'a, T, E>(
    packets: impl Iterator<Item = &'a [u8]>,
    mut parse: impl FnMut(&mut BytesMut) -> Result<Option<T>, E>,
) -> Vec<Result<T, E>> {
    let mut buf = BytesMut::new();
    let mut parsed = Vec::new();
    for packet in packets {
        buf.extend_from_slice(packet);
        loop {
            match parse(&mut buf) {
                Ok(None) => break,
                Ok(Some(value)) => parsed.push(Ok(value)),
                Err(error) => {
                    parsed.push(Err(error));
                    return parsed;
                }
            }
        }
    }
    parsed
}
