//! Mutual authentication of two members on a new connection, before any frame is parsed.
//!
//! The two sides exchange Hellos and then Proofs, which are HMAC-SHA-256 tags (RFC 2104) keyed with
//! the cluster secret. The "Handshake" section of `docs/internals/formats.md` specifies the
//! encoding.
//!
//! - A Proof covers the sender's role and both Hellos, including their fresh nonces. It can't be
//!   replayed or reflected, and it exposes any tampering with a Hello.
//! - The initiator sends its Proof first, so an attacker who connects gets no MAC to guess the
//!   secret against.
//! - The shared secret is never sent.
//! - Once the other side has authenticated, the caller decides whether to admit it
//!   ([`Handshake::admitting`]).
//!
//! The caller does the I/O, provides a new random nonce for each handshake, and closes the
//! connection if the handshake takes too long.

mod build;
mod codec;
mod error;
#[cfg(feature = "peek")]
mod peek;
mod place;
mod refusal;

use bytes::{Bytes, BytesMut};
use hmac::{Hmac, KeyInit, Mac};
use pontoon_kv::{Addresses, DirectoryId, Index, NodeId};
use sha2::Sha256;

pub use build::Build;
pub use codec::TEXT_BYTES_MAX;
use codec::{Hello, Part, Role};
pub use error::HandshakeError;
#[cfg(feature = "peek")]
pub use peek::{PeekedPart, peek};
pub use place::Place;
pub use refusal::{Refusal, RefusalCode};

/// Single-use random bytes that prevent a recorded Proof from being replayed.
pub type Nonce = [u8; 32];

/// A value that is unique to one TLS connection and identical at both of its ends.
pub type ChannelBinding = [u8; 32];

/// A connection's purpose, which the initiator declares in the handshake.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub enum Purpose {
    /// Raft messages with entries, from the initiator to the responder.
    Messages,
    /// Raft messages without entries, such as heartbeats.
    Urgent,
    /// A single snapshot, from the initiator to the responder.
    Snapshot,
    /// The initiator isn't a member yet, and asks to become one.
    Join,
    /// Two members tell each other their ids and addresses. The initiator knows only the
    /// responder's address.
    Introduction,
    /// Gossip in both directions, between any two servers of a cluster.
    Gossip,
    /// `PUBLISH` messages, from the responder to a server in another shard.
    Feed,
    /// The initiator asks which cluster the responder belongs to. Only the secret has to match.
    Inquiry,
}

impl Purpose {
    /// Whether the two servers may belong to different shards, as long as their cluster ids match.
    pub fn crosses_shards(self) -> bool {
        matches!(self, Purpose::Gossip | Purpose::Feed)
    }

    /// Whether the initiator knows the responder's node id.
    fn names_responder(self) -> bool {
        !matches!(self, Purpose::Join | Purpose::Introduction | Purpose::Inquiry) && !self.crosses_shards()
    }
}

/// Everything that a member claims and checks in a handshake.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct Identity {
    /// The cluster name. Members of different clusters refuse each other. A joining server may
    /// leave it empty.
    pub cluster: String,
    /// The member's id, or 0 for a joining server.
    pub node: NodeId,
    /// The id of the server's data directory.
    pub directory: DirectoryId,
    /// The peer and client addresses that the server advertises.
    pub addresses: Addresses,
    /// The cluster's shared secret, which this member uses when it opens a connection. An empty
    /// secret proves nothing: leave it empty only if all members are on loopback addresses.
    pub secret: Vec<u8>,
    /// Other secrets that this member accepts, while an operator is replacing the cluster's secret.
    pub other_secrets: Vec<Vec<u8>>,
    /// The versions that this binary supports.
    pub build: Build,
    /// The last entry of the log on this server's disk.
    pub log_end: Index,
    /// The server's cluster id and shard.
    pub place: Place,
}

/// The authenticated member at the other end of a connection.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Peer {
    /// The versions that the peer's binary supports.
    pub build: Build,
    /// The peer's member id, or 0 if it's joining.
    pub node: NodeId,
    /// The id of the peer's data directory.
    pub directory: DirectoryId,
    /// The addresses that the peer advertises.
    pub addresses: Addresses,
    /// The peer's cluster name, which may be empty if it's joining.
    pub cluster: String,
    /// The last log entry on the peer's disk.
    pub log_end: Index,
    /// The peer's cluster id and shard.
    pub place: Place,
    /// The purpose that the initiator declared.
    pub purpose: Purpose,
}

/// Returns the refusal at the start of `bytes`, if there is one. Check for it before you decode the
/// first frame, because the other side may refuse you after your handshake has succeeded.
pub fn refusal(bytes: &[u8]) -> Option<HandshakeError> {
    match codec::decode(&mut BytesMut::from(bytes), &Build::default()) {
        Ok(Some(Part::Refusal(why))) => Some(HandshakeError::Refused(why)),
        _ => None,
    }
}

/// A member's side of a handshake, as a state machine without I/O.
pub struct Handshake {
    identity: Identity,
    state: State,
    admits: Option<Admission>,
    binding: Option<ChannelBinding>,
    /// The peer address that the responder must advertise. `None`: any.
    expected: Option<String>,
}

/// Decides whether to admit an authenticated member.
pub type Admission = Box<dyn Fn(&Peer) -> Result<(), Refusal> + Send>;

enum State {
    /// Initiator, before its Hello is sent.
    Start { hello: Hello },
    /// Initiator, waiting for the responder's Hello.
    AwaitHello { ours: Hello },
    /// Responder, waiting for the initiator's Hello.
    AwaitInitiator { nonce: Nonce },
    /// Either side, waiting for the other's Proof.
    AwaitProof { hellos: Box<Hellos>, role: Role },
    /// Succeeded or failed.
    Ended,
}

struct Hellos {
    initiator: Hello,
    responder: Hello,
}

impl Handshake {
    /// Creates the side that opened the connection, to reach `peer`.
    pub fn initiator(identity: Identity, peer: NodeId, purpose: Purpose, nonce: Nonce) -> Handshake {
        let hello = Hello {
            build: identity.build.clone(),
            log_end: identity.log_end,
            place: identity.place,
            role: Role::Initiator,
            purpose,
            from: identity.node,
            to: peer,
            nonce,
            directory: identity.directory,
            addresses: identity.addresses.clone(),
            cluster: identity.cluster.clone(),
            unknown: Bytes::new(),
        };
        Handshake { identity, state: State::Start { hello }, admits: None, binding: None, expected: None }
    }

    /// Creates the side that accepted the connection.
    pub fn responder(identity: Identity, nonce: Nonce) -> Handshake {
        let state = State::AwaitInitiator { nonce };
        Handshake { identity, state, admits: None, binding: None, expected: None }
    }

    /// Sets an admission check, which runs once the other side has authenticated. By default, every
    /// authenticated member is admitted.
    pub fn admitting(self, admits: Admission) -> Handshake {
        Handshake { admits: Some(admits), ..self }
    }

    /// Makes an initiator refuse a responder that advertises another peer address. The initiator
    /// then sends no Proof, so the responder doesn't act on the connection.
    pub fn expecting(self, address: &str) -> Handshake {
        Handshake { expected: Some(address.to_string()), ..self }
    }

    /// Binds the Proofs to a TLS connection, so that a man in the middle makes the handshake fail.
    /// Pass `None` for a plaintext connection.
    pub fn on_channel(self, binding: Option<ChannelBinding>) -> Handshake {
        Handshake { binding, ..self }
    }

    /// Consumes complete parts from `input`, and appends the replies to `out`.
    ///
    /// Call this once at the start, because the initiator speaks first, and again whenever bytes
    /// arrive. Always send `out`, *even after an error*.
    ///
    /// - `Some`: the handshake has succeeded. The rest of `input` belongs to the frames.
    /// - `None`: more bytes are needed.
    ///
    /// # Errors
    ///
    /// Fails if either side refuses the other or the input is malformed. Send `out`, then close the
    /// connection.
    pub fn step(&mut self, input: &mut BytesMut, out: &mut BytesMut) -> Result<Option<Peer>, HandshakeError> {
        loop {
            match self.advance(input, out) {
                Ok(Progress::Again) => {}
                Ok(Progress::NeedsBytes) => return Ok(None),
                Ok(Progress::Done(peer)) => {
                    self.state = State::Ended;
                    return Ok(Some(*peer));
                }
                Err(error) => {
                    self.state = State::Ended;
                    match &error {
                        // A refusal needs no answer, and a side with another protocol can't
                        // read one.
                        HandshakeError::Refused(_) | HandshakeError::Malformed(_) => {}
                        error => codec::encode(&Part::Refusal(error.refusal()), out),
                    }
                    return Err(error);
                }
            }
        }
    }

    fn advance(&mut self, input: &mut BytesMut, out: &mut BytesMut) -> Result<Progress, HandshakeError> {
        if let State::Start { hello } = &self.state {
            let ours = hello.clone();
            codec::encode(&Part::Hello(Box::new(ours.clone())), out);
            self.state = State::AwaitHello { ours };
            return Ok(Progress::Again);
        }
        if matches!(self.state, State::Ended) {
            return Err(HandshakeError::Malformed("the handshake has ended"));
        }
        let Some(part) = codec::decode(input, &self.identity.build)? else {
            return Ok(Progress::NeedsBytes);
        };
        match (std::mem::replace(&mut self.state, State::Ended), part) {
            (_, Part::Refusal(refusal)) => Err(HandshakeError::Refused(refusal)),
            (State::AwaitInitiator { nonce }, Part::Hello(theirs)) => {
                self.check_hello(&theirs, Role::Initiator)?;
                let ours = self.answer(&theirs, nonce);
                codec::encode(&Part::Hello(Box::new(ours.clone())), out);
                let hellos = Box::new(Hellos { initiator: *theirs, responder: ours });
                self.state = State::AwaitProof { hellos, role: Role::Responder };
                Ok(Progress::Again)
            }
            (State::AwaitHello { ours }, Part::Hello(theirs)) => {
                self.check_hello(&theirs, Role::Responder)?;
                if ours.purpose.names_responder() && theirs.from != ours.to {
                    return Err(HandshakeError::WrongMember { wanted: ours.to, found: theirs.from });
                }
                if let Some(wanted) = self.expected.take_if(|wanted| *wanted != theirs.addresses.peer) {
                    let found = codec::printable(&theirs.addresses.peer);
                    return Err(HandshakeError::WrongAddress { wanted, found });
                }
                if theirs.purpose != ours.purpose || theirs.nonce == ours.nonce {
                    return Err(HandshakeError::Malformed("its hello doesn't answer ours"));
                }
                let hellos = Box::new(Hellos { initiator: ours, responder: *theirs });
                self.prove(&self.identity.secret, &hellos, Role::Initiator, out);
                self.state = State::AwaitProof { hellos, role: Role::Initiator };
                Ok(Progress::Again)
            }
            (State::AwaitProof { hellos, role }, Part::Proof { mac }) => {
                let theirs = hellos.of(role.other());
                let secret = self.secrets(role).find(|secret| {
                    // Compares in constant time.
                    self.mac(secret, &hellos, role.other()).verify_slice(&mac).is_ok()
                });
                let secret = secret.ok_or(HandshakeError::WrongSecret(theirs.from))?;
                let peer = theirs.peer();
                let admitted = self.admits.as_ref().map_or(Ok(()), |admits| admits(&peer));
                let proves =
                    matches!(admitted, Ok(()) | Err(Refusal { code: RefusalCode::OtherDirectory, .. }));
                if role == Role::Responder && proves {
                    self.prove(secret, &hellos, Role::Responder, out);
                }
                admitted.map_err(HandshakeError::NotAdmitted)?;
                Ok(Progress::Done(peer.into()))
            }
            _ => Err(HandshakeError::Malformed("handshake message out of order")),
        }
    }

    fn check_hello(&self, theirs: &Hello, role: Role) -> Result<(), HandshakeError> {
        if theirs.role != role {
            return Err(HandshakeError::Malformed("its hello has our role"));
        }
        if theirs.purpose == Purpose::Inquiry {
            return Ok(());
        }
        // A restored shard has different initial members, and node ids are only unique within a
        // shard.
        if theirs.purpose.crosses_shards() {
            return self.identity.place.check(theirs.place, theirs.purpose);
        }
        let ours = &self.identity.cluster;
        let theirs_cluster = &theirs.cluster;
        let joins = theirs.purpose == Purpose::Join;
        if ours != theirs_cluster && !(joins && (ours.is_empty() || theirs_cluster.is_empty())) {
            let ours = self.identity.cluster.clone();
            return Err(HandshakeError::Cluster { ours, theirs: codec::printable(&theirs.cluster) });
        }
        self.identity.place.check(theirs.place, theirs.purpose)?;
        if theirs.from == self.identity.node {
            return Err(HandshakeError::SameMember(theirs.from));
        }
        if theirs.to != self.identity.node && theirs.purpose.names_responder() {
            return Err(HandshakeError::WrongMember { wanted: theirs.to, found: self.identity.node });
        }
        Ok(())
    }

    fn answer(&self, theirs: &Hello, nonce: Nonce) -> Hello {
        Hello {
            build: self.identity.build.clone(),
            log_end: self.identity.log_end,
            place: self.identity.place,
            role: Role::Responder,
            purpose: theirs.purpose,
            from: self.identity.node,
            to: theirs.from,
            nonce,
            directory: self.identity.directory,
            addresses: self.identity.addresses.clone(),
            cluster: self.identity.cluster.clone(),
            unknown: Bytes::new(),
        }
    }

    /// Returns the secrets that this side accepts. A responder accepts all its secrets, and an
    /// initiator only the one that it has used itself.
    fn secrets(&self, role: Role) -> impl Iterator<Item = &Vec<u8>> {
        let others = if role == Role::Responder { &self.identity.other_secrets[..] } else { &[] };
        std::iter::once(&self.identity.secret).chain(others)
    }

    fn prove(&self, secret: &[u8], hellos: &Hellos, role: Role, out: &mut BytesMut) {
        let mac = self.mac(secret, hellos, role).finalize().into_bytes().into();
        codec::encode(&Part::Proof { mac }, out);
    }

    /// Computes the MAC that the side in `role` must send.
    fn mac(&self, secret: &[u8], hellos: &Hellos, role: Role) -> Hmac<Sha256> {
        let mut mac = Hmac::<Sha256>::new_from_slice(secret).expect("HMAC takes keys of any length");
        mac.update(match role {
            Role::Initiator => b"pontoon peer initiator\0",
            Role::Responder => b"pontoon peer responder\0",
        });
        // Every part contains its length, so different handshakes never give the same bytes.
        let mut transcript = BytesMut::new();
        codec::encode(&Part::Hello(Box::new(hellos.initiator.clone())), &mut transcript);
        codec::encode(&Part::Hello(Box::new(hellos.responder.clone())), &mut transcript);
        mac.update(&transcript);
        mac.update(self.binding.as_ref().map_or(&[], |binding| &binding[..]));
        mac
    }
}

enum Progress {
    Again,
    NeedsBytes,
    Done(Box<Peer>),
}

impl Hellos {
    fn of(&self, role: Role) -> &Hello {
        match role {
            Role::Initiator => &self.initiator,
            Role::Responder => &self.responder,
        }
    }
}
