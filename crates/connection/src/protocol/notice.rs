//! Notices: RESP3 pushes addressed to the proxy, regardless of the client's protocol version.
//!
//! A notice is a push of two elements: the status `proxy`, and an array that starts with the
//! notice's kind. No reply or message starts with the same bytes, so clients and scripts can't
//! forge a notice.

use std::fmt::{self, Write};

use bytes::{Bytes, BytesMut};
use pontoon_resp::{Protocol, Reply, ReplyLimits, ReplyParser, Sink, cluster::SlotRange};

use super::{ApplyState, Condition, Position, VERSION, number};

/// The first bytes of each notice.
const START: &[u8] = b">2\r\n+proxy\r\n";

/// A server's message to the proxy itself.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Notice {
    /// Replaces a reply when the attempt wasn't executed. Carries the error that a direct client
    /// would have received.
    Refused(Cause, Bytes),
    /// Replaces a reply when the attempt may have been executed. Carries the error that a direct
    /// client would have received.
    Unknown(Bytes),
    /// Tells a proxy's router that the server is alive while replies are outstanding.
    Status(Status),
    /// A subscriber's messages up to a position, encoded for the client. There may be none.
    Messages(Position, Bytes),
    /// The reply to `PROXY STATE`.
    State(ReportedState),
    /// Answers a blocking command whose meaning depends on when it runs, such as `XREAD` with `$`.
    /// The proxy must send this resolved command instead, both now and after a failover.
    Resolved(Vec<Bytes>),
    /// A cache invalidation, encoded for the client.
    Invalidation(Bytes),
    /// The connection is one end of a `CLIENT TRACKING` redirect. Both ends must be on the same
    /// server, so the proxy has to move them together or close the connection.
    Redirect,
    /// The server is deliberately closing the connection, as after `CLIENT KILL`, and the proxy
    /// must disconnect its client too.
    Killed,
    /// The server is closing the connection because it's short of memory, so a retry may succeed.
    Evicted,
    /// On an [unordered](super::Control::Unordered) link, the replies skip this many requests, or
    /// go back if the number is negative. They continue in order from there.
    Seek(i64),
}

/// The reason for [`Notice::Refused`].
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Cause {
    /// The server is temporarily unavailable. A retry may succeed.
    Unavailable,
    /// A limit, a missing permission or a full disk would make a retry fail too. The server didn't
    /// check the session for an earlier attempt.
    Rejected,
    /// The session has ended, so no further attempt can execute in it.
    SessionExpired,
    /// Earlier writes of the session must come first.
    OutsideWindow,
    /// A later write in the session was executed first, so this write never was and never will be.
    Overtaken,
    /// Another shard owns the slot, and the error names one of its servers. The session is checked
    /// before the slot, so the write never was and never will be executed in this shard.
    Moved,
    /// A numbered read is too large for the log. The session won't execute any later sequence
    /// number until this one is acknowledged.
    Deferred,
}

/// The status that a server reports to a proxy's router.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Status {
    /// The server's current role.
    pub role: Role,
    /// The server's health, compared with the other members.
    pub condition: Condition,
    /// Whether the server is keeping up with executing its log.
    pub apply_state: ApplyState,
    /// Number of open client connections.
    pub connections: u64,
    /// The connection limit, at which the server refuses new clients.
    pub connections_max: u64,
}

/// A server's role, as reported to proxies.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Role {
    /// The server is the leader.
    Leader,
    /// The server is following a known leader.
    Follower,
    /// An election is in progress, or the server is cut off.
    Leaderless,
    /// The server is about to stop, or is out of service.
    Leaving,
}

/// The error for a notice that is malformed or unknown to this protocol version.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct UnknownNotice;

const CAUSES: [(Cause, &str); 7] = [
    (Cause::Unavailable, "unavailable"),
    (Cause::Rejected, "rejected"),
    (Cause::SessionExpired, "session-expired"),
    (Cause::OutsideWindow, "outside-window"),
    (Cause::Overtaken, "overtaken"),
    (Cause::Moved, "moved"),
    (Cause::Deferred, "deferred"),
];

const ROLES: [(Role, &str); 4] = [
    (Role::Leader, "leader"),
    (Role::Follower, "follower"),
    (Role::Leaderless, "leaderless"),
    (Role::Leaving, "leaving"),
];

const CONDITIONS: [(Condition, &str); 3] =
    [(Condition::Healthy, "healthy"), (Condition::Slow, "slow"), (Condition::Faulty, "faulty")];

const APPLY_STATES: [(ApplyState, &str); 3] =
    [(ApplyState::Current, "current"), (ApplyState::Behind, "behind"), (ApplyState::LongWrite, "long-write")];

/// A connection's state, in a form that a proxy can replay on another server.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct ReportedState {
    /// The request that authenticates the client, or `None` if it hasn't changed since the last
    /// notice. An empty request means that the client hasn't logged in.
    pub login: Option<Vec<Bytes>>,
    /// The requests that restore the protocol version, database, client names and key tracking.
    pub requests: Vec<Vec<Bytes>>,
    /// For each watched key, the arguments of `PROXY WATCH`.
    pub watched: Changes,
    /// For each subscription, its two arguments of `PROXY RENEW`.
    pub subscriptions: Changes,
    /// Whether every queued command has been accepted, or `None` outside a transaction.
    pub transaction: Option<bool>,
    /// Whether the client receives RESP3 invalidations, which it can miss when a link breaks.
    pub has_cache: bool,
    /// The slots that the shard owned after the connection's latest request. After a subscribe
    /// command, these are the slots owned when the subscription began, since it must receive every
    /// message from shards that were split off later.
    pub slots: SlotRange,
}

/// The changes to a set since the last notice, sent because the whole set could be large.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Changes {
    /// Whether the set was emptied before these changes.
    pub is_reset: bool,
    /// The changed elements, each paired with true if it was added or false if it was removed.
    pub elements: Vec<(Vec<Bytes>, bool)>,
}

impl From<Notice> for Reply {
    fn from(notice: Notice) -> Reply {
        let list = |words: Vec<Bytes>| Reply::Array(words.into_iter().map(Reply::Bytes).collect());
        let changes = |Changes { is_reset, elements }| {
            let elements =
                elements.into_iter().flat_map(|(words, is_in)| [list(words), Reply::Boolean(is_in)]);
            Reply::Array([Reply::Boolean(is_reset)].into_iter().chain(elements).collect())
        };
        let (kind, fields) = match notice {
            Notice::Refused(cause, error) => ("refused", vec![name(&CAUSES, cause), Reply::Bytes(error)]),
            Notice::Unknown(error) => ("unknown", vec![Reply::Bytes(error)]),
            Notice::Status(Status { role, condition, apply_state, connections, connections_max }) => {
                let [open, max] =
                    [connections, connections_max].map(|count| Reply::Integer(count.cast_signed()));
                (
                    "status",
                    vec![
                        name(&ROLES, role),
                        name(&CONDITIONS, condition),
                        name(&APPLY_STATES, apply_state),
                        open,
                        max,
                    ],
                )
            }
            Notice::Messages(position, encoded) => {
                ("messages", vec![Reply::Bytes(position.0.to_string().into()), Reply::Bytes(encoded)])
            }
            Notice::State(ReportedState {
                login,
                requests,
                watched,
                subscriptions,
                transaction,
                has_cache,
                slots,
            }) => {
                let fields = vec![
                    login.map_or(Reply::Nil, list),
                    Reply::Array(requests.into_iter().map(list).collect()),
                    changes(watched),
                    changes(subscriptions),
                    transaction.map_or(Reply::Nil, Reply::Boolean),
                    Reply::Boolean(has_cache),
                    Reply::Bytes(slots.to_string().into()),
                ];
                ("state", fields)
            }
            Notice::Resolved(words) => ("resolved", vec![list(words)]),
            Notice::Invalidation(encoded) => ("invalidation", vec![Reply::Bytes(encoded)]),
            Notice::Redirect => ("redirect", Vec::new()),
            Notice::Seek(offset) => ("seek", vec![Reply::Integer(offset)]),
            Notice::Killed => ("killed", Vec::new()),
            Notice::Evicted => ("evicted", Vec::new()),
        };
        let elements = [Reply::Status(kind.into())].into_iter().chain(fields).collect();
        Reply::Push(vec![Reply::Status("proxy".into()), Reply::Array(elements)])
    }
}

impl Notice {
    /// Appends the notice to a connection's output.
    pub fn encode(self, output: &mut impl Sink) {
        pontoon_resp::encode(&self.into(), Protocol::Resp3, output);
    }

    /// Encodes a [`Notice::Messages`] without joining the pieces of its text.
    pub(crate) fn encode_messages(position: Position, pieces: &[Bytes], output: &mut impl Sink) {
        let position = position.0.to_string();
        let bytes = pieces.iter().map(Bytes::len).sum::<usize>();
        output.text().extend_from_slice(START);
        write!(output.text(), "*3\r\n+messages\r\n${}\r\n{position}\r\n${bytes}\r\n", position.len())
            .expect("a buffer takes all");
        pieces.iter().for_each(|piece| output.string(piece));
        output.text().extend_from_slice(b"\r\n");
    }

    /// Decodes a frame from a server. Returns `None` if the frame isn't a notice.
    pub fn decode(frame: &[u8]) -> Option<Result<Notice, UnknownNotice>> {
        let mut array = BytesMut::from(frame.strip_prefix(START)?);
        let bytes = frame.len();
        let limits = ReplyLimits::default();
        let limits =
            ReplyLimits { elements_max: bytes, bulk_bytes_max: bytes, reply_bytes_max: bytes, ..limits };
        let array = ReplyParser::new(limits).parse(&mut array).ok().flatten();
        Some(array.as_ref().and_then(Notice::of_array).ok_or(UnknownNotice))
    }

    /// Parses the second element of a notice's push. Returns `None` if it isn't recognized.
    pub fn of_array(array: &Reply) -> Option<Notice> {
        use Reply::{Array, Boolean, Bytes, Integer};
        let Array(elements) = array else { return None };
        let (Reply::Status(kind), fields) = elements.split_first()? else { return None };
        Some(match (&**kind, fields) {
            ("refused", [cause, Bytes(error)]) => Notice::Refused(named(&CAUSES, cause)?, error.clone()),
            ("unknown", [Bytes(error)]) => Notice::Unknown(error.clone()),
            ("status", [role, condition, apply_state, Integer(open), Integer(max)]) => {
                Notice::Status(Status {
                    role: named(&ROLES, role)?,
                    condition: named(&CONDITIONS, condition)?,
                    apply_state: named(&APPLY_STATES, apply_state)?,
                    connections: open.cast_unsigned(),
                    connections_max: max.cast_unsigned(),
                })
            }
            ("messages", [Bytes(position), Bytes(encoded)]) => {
                Notice::Messages(Position(number(position)?), encoded.clone())
            }
            (
                "state",
                [
                    login,
                    Array(requests),
                    watched,
                    subscriptions,
                    transaction,
                    Boolean(has_cache),
                    Bytes(slots),
                ],
            ) => Notice::State(ReportedState {
                login: words(login),
                requests: requests.iter().map(words).collect::<Option<_>>()?,
                watched: changes(watched)?,
                subscriptions: changes(subscriptions)?,
                transaction: if let Boolean(is_intact) = transaction { Some(*is_intact) } else { None },
                has_cache: *has_cache,
                slots: number(slots)?,
            }),
            ("resolved", [request]) => Notice::Resolved(words(request)?),
            ("invalidation", [Bytes(encoded)]) => Notice::Invalidation(encoded.clone()),
            ("redirect", []) => Notice::Redirect,
            ("seek", [Integer(offset)]) => Notice::Seek(*offset),
            ("killed", []) => Notice::Killed,
            ("evicted", []) => Notice::Evicted,
            _ => return None,
        })
    }
}

impl fmt::Display for UnknownNotice {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "the server sent a notice unknown to proxy protocol version {VERSION}: upgrade the proxy")
    }
}

fn name<T: PartialEq>(names: &[(T, &'static str)], value: T) -> Reply {
    let (_, name) = names.iter().find(|(named, _)| *named == value).expect("each value has a name");
    Reply::Status((*name).into())
}

fn named<T: Copy>(names: &[(T, &str)], name: &Reply) -> Option<T> {
    let Reply::Status(name) = name else { return None };
    names.iter().find(|(_, known)| name == known).map(|(value, _)| *value)
}

fn words(list: &Reply) -> Option<Vec<Bytes>> {
    let Reply::Array(words) = list else { return None };
    words.iter().map(|word| if let Reply::Bytes(word) = word { Some(word.clone()) } else { None }).collect()
}

fn changes(list: &Reply) -> Option<Changes> {
    let Reply::Array(list) = list else { return None };
    let (is_reset, elements) = list.split_first()?;
    let is_true = |value: &Reply| *value == Reply::Boolean(true);
    let elements =
        elements.as_chunks().0.iter().map(|[element, is_in]| Some((words(element)?, is_true(is_in))));
    Some(Changes { is_reset: is_true(is_reset), elements: elements.collect::<Option<_>>()? })
}
