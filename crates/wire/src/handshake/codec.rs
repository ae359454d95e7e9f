//! Encodes and decodes the parts of a handshake: `docs/internals/formats.md`, section "Handshake".

use bytes::{Buf, BufMut, Bytes, BytesMut};
use pontoon_kv::{Addresses, DirectoryId, FeatureLevel, Index, Levels, NodeId, Revisions};

use super::{Build, HandshakeError, Nonce, Peer, Place, Purpose, Refusal, RefusalCode};

/// Maximum payload of a Hello, Proof or Refusal, which bounds the memory that an unauthenticated
/// peer can tie up.
const PART_BYTES_MAX: usize = 1024;
/// Maximum length in bytes of a cluster name, an address or a version string in a Hello.
pub const TEXT_BYTES_MAX: usize = 128;

const MAGIC: &[u8; 4] = b"PONT";
const HEADER_BYTES: usize = 4 + 1 + 4;
const HELLO_FIXED_BYTES: usize = 1 + 1 + 8 + 8 + 32 + 16;
const MAC_BYTES: usize = 32;
/// Maximum number of characters to log from an unauthenticated peer's text.
const SHOWN_CHARS_MAX: usize = 240;

const HELLO: u8 = 1;
const PROOF: u8 = 2;
const REFUSAL: u8 = 3;

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Role {
    Initiator,
    Responder,
}

impl Role {
    pub(super) fn other(self) -> Role {
        match self {
            Role::Initiator => Role::Responder,
            Role::Responder => Role::Initiator,
        }
    }
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct Hello {
    pub(super) build: Build,
    pub(super) role: Role,
    pub(super) purpose: Purpose,
    pub(super) from: NodeId,
    pub(super) to: NodeId,
    pub(super) nonce: Nonce,
    pub(super) directory: DirectoryId,
    pub(super) addresses: Addresses,
    pub(super) cluster: String,
    pub(super) log_end: Index,
    pub(super) place: Place,
    /// Fields that only a newer build knows. The MAC covers them, too.
    pub(super) unknown: Bytes,
}

impl Hello {
    pub(super) fn peer(&self) -> Peer {
        Peer {
            build: self.build.clone(),
            node: self.from,
            directory: self.directory,
            addresses: self.addresses.clone(),
            cluster: self.cluster.clone(),
            log_end: self.log_end,
            place: self.place,
            purpose: self.purpose,
        }
    }
}

pub(super) enum Part {
    Hello(Box<Hello>),
    Proof { mac: [u8; MAC_BYTES] },
    Refusal(Refusal),
}

pub(super) fn encode(part: &Part, out: &mut BytesMut) {
    let start = out.len();
    out.put_slice(MAGIC);
    match part {
        Part::Hello(hello) => {
            out.put_u8(HELLO);
            out.put_u32_le(0);
            out.put_u16_le(*hello.build.protocols.start());
            out.put_u16_le(*hello.build.protocols.end());
            put_text(&hello.build.version, out);
            out.put_u32_le(hello.build.levels.lowest.0);
            out.put_u32_le(hello.build.levels.highest.0);
            out.put_u8(match hello.role {
                Role::Initiator => 1,
                Role::Responder => 2,
            });
            out.put_u8(match hello.purpose {
                Purpose::Messages => 1,
                Purpose::Snapshot => 2,
                Purpose::Join => 3,
                Purpose::Introduction => 4,
                Purpose::Urgent => 5,
                Purpose::Gossip => 6,
                Purpose::Feed => 7,
                Purpose::Inquiry => 8,
            });
            out.put_u64_le(hello.from.0);
            out.put_u64_le(hello.to.0);
            out.put_slice(&hello.nonce);
            out.put_u128_le(hello.directory.0);
            put_text(&hello.addresses.peer, out);
            put_text(&hello.addresses.client, out);
            put_text(&hello.cluster, out);
            out.put_u64_le(hello.log_end.0);
            hello.place.encode(out);
            put_revisions(&hello.build.revisions, out);
            hello.place.encode_lineage(out);
            out.put_slice(&hello.unknown);
        }
        Part::Proof { mac } => {
            out.put_u8(PROOF);
            out.put_u32_le(0);
            out.put_slice(mac);
        }
        Part::Refusal(Refusal { code, text }) => {
            out.put_u8(REFUSAL);
            out.put_u32_le(0);
            out.put_u8(*code as u8);
            out.put_slice(&text.as_bytes()[..text.floor_char_boundary(PART_BYTES_MAX - 1)]);
        }
    }
    let length = u32::try_from(out.len() - start - HEADER_BYTES).expect("parts are short");
    out[start + 5..start + HEADER_BYTES].copy_from_slice(&length.to_le_bytes());
}

/// Removes the first part of a handshake from `input`. Returns `None` if that part is incomplete. A
/// Hello is refused if its sender and `ours` have no version of the peer protocol in common.
pub(super) fn decode(input: &mut BytesMut, ours: &Build) -> Result<Option<Part>, HandshakeError> {
    // Compares even an incomplete header: another protocol is detected by its first byte.
    let compared = input.len().min(MAGIC.len());
    if input[..compared] != MAGIC[..compared] {
        return Err(HandshakeError::Malformed("its first bytes are not PONT"));
    }
    let Some(header) = input.first_chunk::<HEADER_BYTES>() else { return Ok(None) };
    let kind = header[4];
    let length = (&header[5..]).get_u32_le() as usize;
    if length > PART_BYTES_MAX {
        return Err(HandshakeError::Malformed("handshake message too long"));
    }
    if input.len() < HEADER_BYTES + length {
        return Ok(None);
    }
    input.advance(HEADER_BYTES);
    let contents = input.split_to(length).freeze();
    let part = match kind {
        HELLO => Part::Hello(Box::new(decode_hello(contents, ours)?)),
        PROOF => decode_proof(contents)?,
        REFUSAL => Part::Refusal(decode_refusal(&contents)?),
        _ => return Err(HandshakeError::Malformed("unknown handshake message")),
    };
    Ok(Some(part))
}

fn decode_hello(mut contents: Bytes, ours: &Build) -> Result<Hello, HandshakeError> {
    const SHORT: HandshakeError = HandshakeError::Malformed("truncated hello");
    let mut protocol = || contents.try_get_u16_le().map_err(|_| SHORT);
    let protocols = protocol()?..=protocol()?;
    let version = text(&mut contents)?;
    let mut level = || contents.try_get_u32_le().map(FeatureLevel).map_err(|_| SHORT);
    let levels = Levels { lowest: level()?, highest: level()? };
    let mut build = Build { version, protocols, levels, revisions: Revisions::default() };
    // Checks the version before it reads the other fields, which may differ in another version.
    if build.common_protocol(ours).is_none() {
        let theirs = Build { version: printable(&build.version), ..build };
        return Err(HandshakeError::Version { ours: ours.clone().into(), theirs: theirs.into() });
    }
    if contents.len() < HELLO_FIXED_BYTES {
        return Err(SHORT);
    }
    let role = match contents.get_u8() {
        1 => Role::Initiator,
        2 => Role::Responder,
        _ => return Err(HandshakeError::Malformed("an unknown role")),
    };
    let purpose = match contents.get_u8() {
        1 => Purpose::Messages,
        2 => Purpose::Snapshot,
        3 => Purpose::Join,
        4 => Purpose::Introduction,
        5 => Purpose::Urgent,
        6 => Purpose::Gossip,
        7 => Purpose::Feed,
        8 => Purpose::Inquiry,
        _ => return Err(HandshakeError::Malformed("an unknown purpose")),
    };
    let (from, to) = (NodeId(contents.get_u64_le()), NodeId(contents.get_u64_le()));
    let mut nonce = Nonce::default();
    contents.copy_to_slice(&mut nonce);
    let directory = DirectoryId(contents.get_u128_le());
    let addresses = Addresses { peer: text(&mut contents)?, client: text(&mut contents)? };
    let cluster = text(&mut contents)?;
    let log_end = Index(contents.try_get_u64_le().map_err(|_| SHORT)?);
    let mut place = Place::decode(&mut contents).ok_or(HandshakeError::Malformed("an unknown shard"))?;
    build.revisions = revisions(&mut contents).ok_or(SHORT)?;
    place.decode_lineage(&mut contents);
    Ok(Hello {
        build,
        role,
        purpose,
        from,
        to,
        nonce,
        directory,
        addresses,
        cluster,
        log_end,
        place,
        unknown: contents,
    })
}

fn decode_proof(contents: Bytes) -> Result<Part, HandshakeError> {
    let mac = contents[..].try_into().map_err(|_| HandshakeError::Malformed("wrong proof length"))?;
    Ok(Part::Proof { mac })
}

fn decode_refusal(contents: &[u8]) -> Result<Refusal, HandshakeError> {
    let (code, text) = contents.split_first().ok_or(HandshakeError::Malformed("truncated refusal"))?;
    let known = [
        RefusalCode::Removed,
        RefusalCode::UnknownSecret,
        RefusalCode::OtherDirectory,
        RefusalCode::OtherShard,
        RefusalCode::NoClusterId,
    ];
    let code = known.into_iter().find(|known| *known as u8 == *code).unwrap_or(RefusalCode::Other);
    Ok(Refusal { code, text: printable(&String::from_utf8_lossy(text)) })
}

fn put_revisions(Revisions(revisions): &Revisions, out: &mut BytesMut) {
    out.put_u8(u8::try_from(revisions.len()).expect("there are few feature levels"));
    revisions.iter().for_each(|revision| out.put_u32_le(*revision));
}

fn revisions(contents: &mut Bytes) -> Option<Revisions> {
    let count = contents.try_get_u8().ok()?;
    (0..count).map(|_| contents.try_get_u32_le().ok()).collect::<Option<_>>().map(Revisions)
}

fn put_text(text: &str, out: &mut BytesMut) {
    out.put_u16_le(u16::try_from(text.len()).expect("texts in a hello are short"));
    out.put_slice(text.as_bytes());
}

fn text(contents: &mut Bytes) -> Result<String, HandshakeError> {
    let bytes =
        usize::from(contents.try_get_u16_le().map_err(|_| HandshakeError::Malformed("truncated hello"))?);
    if bytes > contents.len() || bytes > TEXT_BYTES_MAX {
        return Err(HandshakeError::Malformed("string too long in hello"));
    }
    String::from_utf8(contents.split_to(bytes).to_vec())
        .map_err(|_| HandshakeError::Malformed("a string isn't valid UTF-8"))
}

/// Makes untrusted text safe to log by truncating it and replacing control characters.
pub(super) fn printable(text: &str) -> String {
    text.chars().take(SHOWN_CHARS_MAX).map(|c| if c.is_control() { ' ' } else { c }).collect()
}
