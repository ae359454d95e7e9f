//! The protocol between a proxy and a server. `docs/formats.md` describes it.
//!
//! A proxy opens a **link** for each of its clients, and passes the requests on. So the server
//! does for that client what it does for any other. In addition, the proxy can move its client to
//! another server at any moment:
//!
//! - An [`Envelope`] gives a write a [`WriteId`](pontoon_kv::WriteId) in a session. So the proxy
//!   can send it again.
//! - [`Notice::Refused`] and [`Notice::Unknown`] replace errors about an attempt. So each ordinary
//!   reply is final, whatever its text is.
//! - [`Notice::State`] has the requests that give another connection the state of this one.
//! - [`Notice::Messages`] says how far a subscriber has got, so that another server can continue.

mod notice;

use std::{ops::Range, str::FromStr, time::Duration};

use bytes::{Bytes, BytesMut};
use pontoon_kv::{Database, Grant, Index, Seq, SessionId, Topic};
pub use pontoon_replica::{ApplyState, Condition};
use pontoon_resp::{cluster::ShardId, encode_request_start, encode_word};

pub use self::notice::{Cause, Changes, Notice, ReportedState, Role, Status, UnknownNotice};

/// The first word of all requests that a proxy makes itself, and of envelopes.
pub const PROXY: &str = "PROXY";

/// The version of this protocol. Proxies and servers are upgraded apart, so a proxy names its
/// version on each connection.
pub const VERSION: u32 = 4;

/// The reply to `PROXY BEGIN` on a connection that executes nothing until it has logged in.
pub const ANONYMOUS: &str = "ANONYMOUS";

/// Interval of [`Notice::Status`], while a server owes replies to a proxy's router.
pub(crate) const STATUS_INTERVAL: Duration = Duration::from_millis(40);

/// Maximum number of words that envelopes add to a request.
pub const ENVELOPE_WORDS_MAX: usize = 10;

/// Interval at which an idle subscriber's proxy learns its position.
pub const POSITION_INTERVAL: Duration = Duration::from_millis(500);

/// The padding of a large heartbeat and of its reply. It fills a packet of any usual network.
pub(crate) const PADDING: &[u8] = &[b'.'; 10_000];

/// The bits of a direct client's `CLIENT ID` above these are the id of its server.
pub const CLIENT_NUMBER_BITS: u32 = 40;

/// The ids that proxies give their clients. JavaScript represents all of them exactly.
pub const PROXY_CLIENT_IDS: Range<u64> = 1 << 52..1 << 53;

/// A server cuts a proxy's name to this length.
const NAME_BYTES_MAX: usize = 200;

/// A request that a proxy makes itself. Only `PROXY OPEN` needs a permission.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Control {
    /// `PROXY STREAMS version`: after the reply `+OK`, the connection is a **transport**, which
    /// carries links as multiplexed streams.
    Streams,
    /// `PROXY BEGIN version cluster shard client secret`: the connection is a link of a proxy that
    /// has pinned the cluster with this id. The link is meant for this shard, has this `CLIENT ID`,
    /// and may use the proxy's sessions. The reply is `+OK`, or the status [`ANONYMOUS`].
    Begin(Bytes, ShardId, u64, Grant),
    /// `PROXY OPEN secret`: like `SESSION OPEN`, for a session that the proxy lends to its links.
    Open(Grant),
    /// `PROXY REQUEUE secret session seq`: a [requeue](pontoon_kv::WriteKind::Requeue), which
    /// acknowledges all earlier numbers.
    Requeue(Grant, SessionId, Seq),
    /// `PROXY PING version name is-route padding`: a read, which shows that the server can serve.
    /// The reply has `session-ttl` in milliseconds, `session-window`, and the shard's last slot.
    /// From now on, the connection gets [`Notice::Status`].
    Ping {
        /// The sender.
        proxy: Announcement,
        /// Whether the request has padding. If so, the padding is the reply's fourth element.
        is_padded: bool,
    },
    /// A request names a version that this server doesn't know.
    OtherVersion(u32),
    /// `PROXY STATE`: asks for [`Notice::State`].
    State,
    /// `PROXY ABORT`: a command of the open transaction was refused.
    Abort,
    /// `PROXY DISCARD`: the client's watched keys, its transaction and its `CLIENT CACHING` move to
    /// the link of another shard.
    Discard,
    /// `PROXY WATCH database revision key`: the client has watched a key on another server.
    Watch(Database, i64, Bytes),
    /// `PROXY RENEW position topic name...`: the client has subscribed on another server.
    Renew(Position, Vec<(Topic, Bytes)>),
}

/// A proxy's description of itself, in each heartbeat.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub struct Announcement {
    /// The proxy's host and listen address, such as `web1/127.0.0.1:6379`. On a server, this has at
    /// most 200 visible ASCII characters.
    pub name: String,
    /// Whether the proxy's new links go to this server.
    pub is_route: bool,
}

/// The words that a proxy puts in front of its client's request.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct Envelope {
    /// `PROXY AGAIN ms`: the request was first sent this long ago, and may have been executed.
    pub age: Option<Duration>,
    /// `PROXY RANGE`: the reply is an array of the request's reply, and the last slot that the
    /// shard owned when it executed the request. An error of the server itself stays as it is.
    pub has_range: bool,
    /// `PROXY WRITE session seq ack`. Without a request, this *cancels* the write: the reply is the
    /// recorded one, or else an integer, and no other copy is executed later.
    pub write: Option<(SessionId, Seq, Seq)>,
}

/// A place in the sequence of all published messages: a log index in the upper 64 bits, and the
/// number of a message of that entry in the lower ones.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord)]
pub struct Position(pub u128);

impl Control {
    /// Returns `None` for all other requests.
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
            (b"STREAMS", [_]) => Control::Streams,
            (b"STATE", []) => Control::State,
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

impl Envelope {
    /// Removes the envelope from a request, which may have none.
    pub fn open(words: &mut Vec<Bytes>) -> Envelope {
        let mut envelope = Envelope::default();
        if let [proxy, again, ms, _, ..] = &words[..]
            && proxy == PROXY
            && again == "AGAIN"
            && let Some(ms) = number(ms)
        {
            envelope.age = Some(Duration::from_millis(ms));
            words.drain(..3);
        }
        if let [proxy, range, _, ..] = &words[..]
            && range == "RANGE"
            && proxy == PROXY
        {
            envelope.has_range = true;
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

    /// Appends a request in this envelope to `out`.
    pub fn encode(&self, words: &[Bytes], out: &mut BytesMut) {
        let age_words = if self.age.is_some() { 3 } else { 0 };
        let range_words = if self.has_range { 2 } else { 0 };
        let write_words = if self.write.is_some() { 5 } else { 0 };
        // Each request of a proxy passes here, so the fixed words are already encoded.
        encode_request_start(age_words + range_words + write_words + words.len(), out);
        let mut text = itoa::Buffer::new();
        if let Some(age) = self.age {
            out.extend_from_slice(b"$5\r\nPROXY\r\n$5\r\nAGAIN\r\n");
            encode_word(text.format(age.as_millis()).as_bytes(), out);
        }
        if self.has_range {
            out.extend_from_slice(b"$5\r\nPROXY\r\n$5\r\nRANGE\r\n");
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
    /// Stands for the moment at which the server's shard was split off. A subscriber of the parent
    /// shard continues there.
    pub const ORIGIN: Position = Position(0);

    /// Stands for the moment at which the server gets the request.
    pub const PRESENT: Position = Position(u128::MAX);

    pub(crate) fn start_of(index: Index) -> Position {
        Position(u128::from(index.0) << 64)
    }
}

/// Parses a number of each write's envelope, without the check for UTF-8 of [`number`].
fn unsigned(word: &[u8]) -> Option<u64> {
    let append = |number: u64, digit: &u8| {
        number.checked_mul(10)?.checked_add(char::from(*digit).to_digit(10)?.into())
    };
    if word.is_empty() { None } else { word.iter().try_fold(0, append) }
}

fn number<T: FromStr>(word: &[u8]) -> Option<T> {
    std::str::from_utf8(word).ok()?.parse().ok()
}
