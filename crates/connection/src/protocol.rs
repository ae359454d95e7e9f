//! The protocol between a proxy and a server, as specified in `docs/internals/formats.md`.
//!
//! A proxy opens one **link** per client and forwards requests over it, so the server treats a
//! proxied client like any other. A few additions let the proxy move the client to another server
//! at any time:
//!
//! - An [`Envelope`] gives each write a [`WriteId`](pontoon_kv::WriteId) in a session, which makes
//!   it safe to retry.
//! - [`Notice::Refused`] and [`Notice::Unknown`] report failed attempts, so an ordinary reply is
//!   always final, whatever its text.
//! - [`Notice::State`] lists the requests that recreate the connection's state on another server.
//! - [`Notice::Messages`] carries a subscriber's position, from which another server can resume.

mod notice;
mod queue_report;

use std::{ops::Range, str::FromStr, time::Duration};

use bytes::{Bytes, BytesMut};
use pontoon_kv::{Database, Grant, Index, NodeId, ProxyId, Seq, SessionId, Topic};
pub use pontoon_replica::{ApplyState, Condition};
use pontoon_resp::{Reply, cluster::ShardId, encode_request_start, encode_word};

pub use self::{
    notice::{Cause, Changes, Notice, ReportedState, Role, Status, UnknownNotice},
    queue_report::QueueReport,
};

/// The first word of every envelope and control request.
pub const PROXY: &str = "PROXY";

/// The protocol version. Proxies and servers are upgraded independently, so a proxy states its
/// version on every connection.
pub const VERSION: u32 = 5;

/// Interval of [`Notice::Status`], while a server owes replies to a proxy's router.
pub(crate) const STATUS_INTERVAL: Duration = Duration::from_millis(40);

/// Maximum number of words that envelopes add to a request.
pub const ENVELOPE_WORDS_MAX: usize = 10;

/// An [unordered](Control::Unordered) read with a larger reply is refused, because the replies
/// behind it would have to wait for its transfer.
pub const UNORDERED_REPLY_BYTES_MAX: usize = 64 << 10;

/// How often a proxy is sent the position of an idle subscriber.
pub const POSITION_INTERVAL: Duration = Duration::from_millis(500);

/// Padding for a large heartbeat and its reply, enough to fill a packet on any common network.
pub(crate) const PADDING: &[u8] = &[b'.'; 10_000];

/// The status in a heartbeat's reply that says that the shard can requeue non-blocking pops.
pub const REQUEUES_NON_BLOCKING_POPS: &str = "requeues-non-blocking-pops";

/// Width of the per-server counter in a direct client's `CLIENT ID`. The higher bits hold the
/// server's id.
pub const CLIENT_NUMBER_BITS: u32 = 40;

/// The range of `CLIENT ID`s that proxies assign. All of them are exact as JavaScript numbers.
pub const PROXY_CLIENT_IDS: Range<u64> = 1 << 52..1 << 53;

/// A server cuts a proxy's name to this length.
const NAME_BYTES_MAX: usize = 200;

/// A control request, which a proxy sends on its own behalf. Only `PROXY OPEN` requires a
/// permission.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Control {
    /// `PROXY STREAMS version`: after the reply `+OK`, the connection is a **transport**, which
    /// carries links as multiplexed streams.
    Streams,
    /// `PROXY BEGIN version cluster shard client secret`: starts a link. The arguments are the
    /// cluster id and shard that the proxy expects, the link's `CLIENT ID`, and the secret that
    /// grants access to the proxy's sessions. The reply is a [`Greeting`].
    Begin(Bytes, ShardId, u64, Grant),
    /// `PROXY OPEN secret`: like `SESSION OPEN`, for a session that the proxy lends to its links.
    Open(Grant),
    /// `PROXY REQUEUE secret session seq`: a [requeue](pontoon_kv::WriteKind::Requeue), which
    /// acknowledges all earlier numbers.
    Requeue(Grant, SessionId, Seq),
    /// `PROXY PING version name is-route padding`: a heartbeat, executed as a read to prove that
    /// the server is available. The reply holds `session-ttl` in milliseconds, `session-window`,
    /// and the shard's last slot, and may contain [`REQUEUES_NON_BLOCKING_POPS`]. If any database
    /// has local reads, it ends with a bit mask of those databases. The first ping also enables
    /// [`Notice::Status`].
    Ping {
        /// The sender.
        proxy: Announcement,
        /// Whether the request has padding. If so, the padding is the reply's fourth element.
        is_padded: bool,
    },
    /// `PROXY CREDENTIALS expiry is-unusable`: informs the doctor. The proxy ignores the reply.
    Credentials(CredentialStatus),
    /// `PROXY NOJOURNAL`: tells the doctor that the proxy can't recover from a crash. The proxy
    /// ignores the reply, which is an error in version 0.2.0.
    NoJournal,
    /// `PROXY JOURNAL`: takes back [`Control::NoJournal`]. The proxy ignores the reply.
    Journal,
    /// `PROXY ID id`: tells the server the id under which the log records the proxy's writes. The
    /// proxy ignores the reply, which is an error in earlier versions.
    Id(ProxyId),
    /// A request for a protocol version that this server doesn't support.
    OtherVersion(u32),
    /// `PROXY STATE`: asks for [`Notice::State`].
    State,
    /// `PROXY UNORDERED`: the link's further reads belong to independent clients, so each is
    /// answered as soon as possible. See [`Notice::Seek`].
    Unordered,
    /// `PROXY ABORT`: marks the open transaction as failed, because one of its commands was
    /// refused.
    Abort,
    /// `PROXY DISCARD`: drops the watched keys, the transaction and the `CLIENT CACHING` flag,
    /// which are moving to another shard's link.
    Discard,
    /// `PROXY WATCH database revision key`: restores a watch that began on another server.
    Watch(Database, i64, Bytes),
    /// `PROXY RENEW position topic name...`: resumes subscriptions that began on another server.
    Renew(Position, Vec<(Topic, Bytes)>),
}

/// How a proxy identifies itself in each heartbeat.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub struct Announcement {
    /// The proxy's host and listen address, such as `web1/127.0.0.1:6379`. Servers limit the name
    /// to 200 printable ASCII characters.
    pub name: String,
    /// Whether the proxy's new links go to this server.
    pub is_route: bool,
}

/// The state of a proxy's certificates and password. A connection starts with the default.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct CredentialStatus {
    /// Unix time in seconds at which the certificate of the proxy's port expires, or 0 without TLS.
    pub expiry_s: u64,
    /// Whether a changed file can't be loaded, or holds a password that the servers reject.
    pub is_unusable: bool,
}

/// The reply to `PROXY BEGIN`: `+OK member QUEUED` or `+ANONYMOUS member QUEUED`.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Greeting {
    /// Whether the client must authenticate before it can run commands.
    pub is_anonymous: bool,
    /// The server that the link has reached, which may differ from the address's previous owner.
    pub member: Option<NodeId>,
    /// Whether the server takes a [`QueueReport`]. One that doesn't would reply to it, and the proxy
    /// would take that for the reply to a client's request.
    pub takes_reports: bool,
}

/// The prefix that a proxy adds to a client's request.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct Envelope {
    /// `PROXY AGAIN ms`: the request was first sent this long ago, and may have been executed. A
    /// blocking command's timeout begins at that time.
    pub age: Option<Duration>,
    /// `PROXY AGAIN +ms`: a subscription begins at that time too. Only the proxy knows whether its
    /// client already has some of those messages. Servers that replay nothing ignore the sign.
    pub replays: bool,
    /// `PROXY RANGE`: wraps the reply in an array, followed by the last slot that the shard owned
    /// at execution time. Errors from the server itself aren't wrapped.
    pub has_range: bool,
    /// `PROXY LOCAL`: this server has applied everything that the proxy's clients have seen, so it
    /// may answer without a quorum if the request and its database allow that. It has no effect
    /// together with a range or a write id.
    pub is_local: bool,
    /// `PROXY WRITE session seq ack`: the write's id. An envelope without a request *cancels* the
    /// write, so that no copy can execute later. The server then returns the recorded reply, or an
    /// integer if there is none.
    pub write: Option<(SessionId, Seq, Seq)>,
}

/// A position in a shard's stream of published messages. The upper 64 bits are a log index, and the
/// lower 64 bits number the messages within that entry.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord)]
pub struct Position(pub u128);

impl Control {
    /// Parses a control request. Returns `None` for any other or malformed request.
    pub fn parse(words: &[Bytes]) -> Option<Control> {
        let [proxy, name, arguments @ ..] = words else { return None };
        if proxy != PROXY {
            return None;
        }
        Some(match (&name[..], arguments) {
            (b"STREAMS" | b"BEGIN" | b"PING", [version, ..]) if number(version) != Some(VERSION) => {
                Control::OtherVersion(number(version)?)
            }
            (b"BEGIN", [_, cluster, shard, client, secret]) => {
                let client = number(client).filter(|id| PROXY_CLIENT_IDS.contains(id))?;
                Control::Begin(cluster.clone(), number(shard)?, client, Grant::of(secret))
            }
            (b"OPEN", [secret]) => Control::Open(Grant::of(secret)),
            (b"REQUEUE", [secret, session, seq]) => {
                Control::Requeue(Grant::of(secret), SessionId(number(session)?), Seq(number(seq)?))
            }
            (b"PING", [_, name, is_route, padding]) => {
                let visible = |byte: &u8| if byte.is_ascii_graphic() { char::from(*byte) } else { '?' };
                let name = name.iter().take(NAME_BYTES_MAX).map(visible).collect();
                Control::Ping {
                    proxy: Announcement { name, is_route: is_route == "1" },
                    is_padded: !padding.is_empty(),
                }
            }
            (b"CREDENTIALS", [expiry, is_unusable]) => Control::Credentials(CredentialStatus {
                expiry_s: number(expiry)?,
                is_unusable: is_unusable == "1",
            }),
            (b"STREAMS", [_]) => Control::Streams,
            (b"NOJOURNAL", []) => Control::NoJournal,
            (b"JOURNAL", []) => Control::Journal,
            (b"ID", [id]) => Control::Id(number(id)?),
            (b"STATE", []) => Control::State,
            (b"UNORDERED", []) => Control::Unordered,
            (b"ABORT", []) => Control::Abort,
            (b"DISCARD", []) => Control::Discard,
            (b"WATCH", [database, revision, key]) => {
                Control::Watch(Database::new(number(database)?)?, number(revision)?, key.clone())
            }
            (b"RENEW", [position, names @ ..]) => {
                let name = |[topic, name]: &[Bytes; 2]| {
                    Some((*Topic::ALL.get(number::<usize>(topic)?)?, name.clone()))
                };
                let names: Option<_> = names.as_chunks().0.iter().map(name).collect();
                Control::Renew(Position(number(position)?), names?)
            }
            _ => return None,
        })
    }
}

impl Announcement {
    /// Returns the words of [`Control::Ping`].
    pub fn into_ping(self, is_padded: bool) -> Vec<Bytes> {
        let is_route = if self.is_route { "1" } else { "0" };
        let padding = if is_padded { PADDING } else { &[] };
        vec![
            PROXY.into(),
            "PING".into(),
            VERSION.to_string().into(),
            self.name.into(),
            is_route.into(),
            padding.into(),
        ]
    }
}

impl Greeting {
    /// Parses the frame of a successful reply.
    pub fn parse(frame: &[u8]) -> Greeting {
        let mut words = frame.trim_ascii_end().split(|byte| *byte == b' ');
        let is_anonymous = words.next() == Some(b"+ANONYMOUS");
        let member = words.next().and_then(number).map(NodeId);
        Greeting { is_anonymous, member, takes_reports: words.next() == Some(b"QUEUED") }
    }
}

impl From<Greeting> for Reply {
    fn from(Greeting { is_anonymous, member, takes_reports }: Greeting) -> Reply {
        let status = if is_anonymous { "ANONYMOUS" } else { "OK" };
        let reports = if takes_reports { " QUEUED" } else { "" };
        Reply::Status(member.map_or(status.into(), |member| format!("{status} {member}{reports}").into()))
    }
}

impl Envelope {
    /// Strips the envelope from a request and returns it. The envelope is empty if there was none.
    pub fn open(words: &mut Vec<Bytes>) -> Envelope {
        let (age, rest) = Envelope::strip_age(words);
        let mut envelope = Envelope { age, ..Envelope::default() };
        if age.is_some() {
            envelope.replays = words[2].starts_with(b"+");
            words.drain(..words.len() - rest.len());
        }
        if let [proxy, name, _, ..] = &words[..]
            && (name == "RANGE" || name == "LOCAL")
            && proxy == PROXY
        {
            envelope.has_range = name == "RANGE";
            envelope.is_local = name == "LOCAL";
            words.drain(..2);
        }
        if let [proxy, write, session, seq, ack, ..] = &words[..]
            && proxy == PROXY
            && write == "WRITE"
            && let [Some(session), Some(seq), Some(ack)] = [session, seq, ack].map(|word| unsigned(word))
        {
            envelope.write = Some((SessionId(session), Seq(seq), Seq(ack)));
            words.drain(..5);
        }
        envelope
    }

    /// Returns how far back a subscription in this envelope gets messages.
    pub fn replay_time(&self) -> Duration {
        self.age.filter(|_| self.replays).unwrap_or_default()
    }

    /// Splits a request into its [age](Self::age) and the remaining words.
    #[inline]
    pub fn strip_age(words: &[Bytes]) -> (Option<Duration>, &[Bytes]) {
        if let [proxy, again, ms, _, ..] = words
            && proxy == PROXY
            && again == "AGAIN"
            && let Some(ms) = number(ms)
        {
            return (Some(Duration::from_millis(ms)), &words[3..]);
        }
        (None, words)
    }

    /// Appends a request in this envelope to `out`.
    pub fn encode(&self, words: &[Bytes], out: &mut BytesMut) {
        let age_words = if self.age.is_some() { 3 } else { 0 };
        let flag_words = if self.has_range || self.is_local { 2 } else { 0 };
        let write_words = if self.write.is_some() { 5 } else { 0 };
        // Each request of a proxy passes here, so the fixed words are already encoded.
        encode_request_start(age_words + flag_words + write_words + words.len(), out);
        let mut text = itoa::Buffer::new();
        if let Some(age) = self.age {
            out.extend_from_slice(b"$5\r\nPROXY\r\n$5\r\nAGAIN\r\n");
            let sign = if self.replays { "+" } else { "" };
            encode_word(format!("{sign}{}", age.as_millis()).as_bytes(), out);
        }
        if self.has_range {
            out.extend_from_slice(b"$5\r\nPROXY\r\n$5\r\nRANGE\r\n");
        } else if self.is_local {
            out.extend_from_slice(b"$5\r\nPROXY\r\n$5\r\nLOCAL\r\n");
        }
        if let Some((session, seq, ack)) = self.write {
            out.extend_from_slice(b"$5\r\nPROXY\r\n$5\r\nWRITE\r\n");
            for number in [session.0, seq.0, ack.0] {
                encode_word(text.format(number).as_bytes(), out);
            }
        }
        for word in words {
            encode_word(word, out);
        }
    }
}

impl Position {
    /// The point at which the shard was split off, where subscribers from the parent shard resume.
    pub const ORIGIN: Position = Position(0);

    /// A placeholder for the current position at the time the server handles the request.
    pub const PRESENT: Position = Position(u128::MAX);

    pub(crate) fn start_of(index: Index) -> Position {
        Position(u128::from(index.0) << 64)
    }
}

/// Like [`number`], but skips UTF-8 validation because it runs for every write.
fn unsigned(word: &[u8]) -> Option<u64> {
    let append = |number: u64, digit: &u8| {
        number.checked_mul(10)?.checked_add(char::from(*digit).to_digit(10)?.into())
    };
    if word.is_empty() { None } else { word.iter().try_fold(0, append) }
}

fn number<T: FromStr>(word: &[u8]) -> Option<T> {
    std::str::from_utf8(word).ok()?.parse().ok()
}
