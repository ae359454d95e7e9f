//! Notices: RESP3 pushes for a proxy, whatever the protocol of its client is. No reply and no
//! message begins as they do, so clients and scripts can't forge them.
//!
//! A notice is a push of the status `proxy` and an array. The array begins with the notice's kind.

use std::fmt;

use bytes::{Bytes, BytesMut};
use pontoon_resp::{Protocol, Reply, ReplyLimits, ReplyParser, Sink, cluster::SlotRange};

use super::{ApplyState, Condition, Position, VERSION, number};

/// The first bytes of each notice.
const START: &[u8] = b">2\r\n+proxy\r\n";

/// A server's message to the proxy itself.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Notice {
    /// In place of a reply: this attempt wasn't executed. A direct client would get this error.
    Refused(Cause, Bytes),
    /// In place of a reply: this attempt may have been executed. A direct client would get this
    /// error.
    Unknown(Bytes),
    /// Tells a proxy's router that the server is alive, although it owes replies.
    Status(Status),
    /// A subscriber's messages up to a position, encoded for the client. There may be none.
    Messages(Position, Bytes),
    /// The reply to `PROXY STATE`.
    State(ReportedState),
    /// The answer to a blocking command whose meaning depends on the moment, such as `XREAD` with
    /// `$`. The proxy must send these words instead, now and after a failover.
    Resolved(Vec<Bytes>),
    /// A push about the client's cache, encoded for the client.
    Invalidation(Bytes),
    /// The connection is one end of a `REDIRECT`. That names a client of this server, so the proxy
    /// must close the connection instead of moving it.
    Redirect,
    /// The server closes the connection on purpose, as after `CLIENT KILL`. So must the proxy.
    Killed,
}

/// The reason for [`Notice::Refused`].
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Cause {
    /// The server can't serve now. Another attempt may succeed.
    Unavailable,
    /// A limit, a missing right or a full disk would stop other attempts, too. The server hasn't
    /// looked for an earlier attempt in the session.
    Rejected,
    /// The session has ended. No attempt is executed in it any more.
    SessionExpired,
    /// Earlier writes of the session must come first.
    OutsideWindow,
    /// A later write of the session has come first. So no attempt was or will be executed.
    Overtaken,
    /// Another shard owns the slot, and the error names one of its servers. A write's session has
    /// answered first, so no attempt was or will be executed in this shard.
    Moved,
    /// A numbered read is too large for the log. The session has executed no later number, and
    /// executes none until this one is acknowledged.
    Deferred,
}

/// A server's report about itself.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Status {
    /// The server's part in its cluster.
    pub role: Role,
    /// The server's health, compared with the other members.
    pub condition: Condition,
    /// Whether the server is keeping up with executing its log.
    pub apply_state: ApplyState,
    /// Number of open client connections.
    pub connections: u64,
    /// The number at which the server refuses new ones.
    pub connections_max: u64,
}

/// A server's part in its cluster.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Role {
    /// The server leads.
    Leader,
    /// The server knows the leader.
    Follower,
    /// There's an election, or the server is cut off.
    Leaderless,
    /// The server is about to stop, or is out of service.
    Leaving,
}

/// The error of a notice that this version of the protocol doesn't have.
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

/// The state of a connection, in the form in which a proxy passes it to the next server.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct ReportedState {
    /// The request that logs the client in, if that has changed since the last notice. An empty
    /// request: the client hasn't logged in.
    pub login: Option<Vec<Bytes>>,
    /// Requests that restore the protocol, the database, the names and the tracking of keys.
    pub requests: Vec<Vec<Bytes>>,
    /// For each watched key, the arguments of `PROXY WATCH`.
    pub watched: Changes,
    /// For each subscription, its two arguments of `PROXY RENEW`.
    pub subscriptions: Changes,
    /// Set between `MULTI` and `EXEC`: whether all commands so far were accepted.
    pub transaction: Option<bool>,
    /// Whether the client gets invalidations in RESP3. If so, it misses some when a link breaks.
    pub has_cache: bool,
    /// The slots of the server's shard, after the connection's requests so far. After a
    /// subscription, they are those of its beginning: a later shard's messages all belong to it.
    pub slots: SlotRange,
}

/// The changes of a set since the last notice. The whole set could be large.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Changes {
    /// Whether the set was emptied before these changes.
    pub is_reset: bool,
    /// Elements, each with whether the set has it now.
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
            Notice::Killed => ("killed", Vec::new()),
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

    /// Decodes a frame from a server. Returns `None` for replies, and for other pushes.
    pub fn decode(frame: &[u8]) -> Option<Result<Notice, UnknownNotice>> {
        let mut array = BytesMut::from(frame.strip_prefix(START)?);
        let (bytes, limits) = (frame.len(), ReplyLimits::default());
        let limits =
            ReplyLimits { elements_max: bytes, bulk_bytes_max: bytes, reply_bytes_max: bytes, ..limits };
        let array = ReplyParser::new(limits).parse(&mut array).ok().flatten();
        Some(array.as_ref().and_then(Notice::of_array).ok_or(UnknownNotice))
    }

    /// Converts the second element of a notice's push.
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
                transaction: if let Boolean(is_healthy) = transaction { Some(*is_healthy) } else { None },
                has_cache: *has_cache,
                slots: number(slots)?,
            }),
            ("resolved", [request]) => Notice::Resolved(words(request)?),
            ("invalidation", [Bytes(encoded)]) => Notice::Invalidation(encoded.clone()),
            ("redirect", []) => Notice::Redirect,
            ("killed", []) => Notice::Killed,
            _ => return None,
        })
    }
}

impl fmt::Display for UnknownNotice {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "it sends a notice that version {VERSION} of the proxy's protocol lacks: upgrade the proxy")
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
