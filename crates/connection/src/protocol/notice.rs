//! Notices: RESP3 pushes for a proxy, whatever the protocol of its client is. No reply and no
//! message begins as they do, so clients and scripts can't forge them.

use bytes::{Bytes, BytesMut};
use pontoon_resp::{Protocol, ReplyLimits, ReplyParser, Sink, Value};

use super::{Position, number};

/// The first bytes of each notice.
const START: &[u8] = b">2\r\n+proxy\r\n";

/// A server's message to the proxy itself.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Notice {
    /// A subscriber's messages up to a position, encoded for the client. There may be none.
    Messages(Position, Bytes),
    /// The reply to `PROXY STATE`.
    State(State),
    /// The answer to a blocking command whose meaning depends on the moment, such as `XREAD` with
    /// `$`. The proxy must send these words instead, now and after a move.
    Resolved(Vec<Bytes>),
    /// A push about the client's cache, encoded for the client.
    Invalidation(Bytes),
    /// The connection is one end of a `REDIRECT`. That names a client of this server, so the proxy
    /// must close the connection instead of moving it.
    Pinned,
    /// The server closes the connection on purpose, as after `CLIENT KILL`. So must the proxy.
    Killed,
}

/// The state of a connection, in the form in which a proxy passes it to the next server.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct State {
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
}

/// The changes of a set since the last notice. The whole set could be large.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Changes {
    /// Whether the set was emptied before these changes.
    pub is_reset: bool,
    /// Elements, each with whether the set has it now.
    pub elements: Vec<(Vec<Bytes>, bool)>,
}

impl From<Notice> for Value {
    fn from(notice: Notice) -> Value {
        let list = |words: Vec<Bytes>| Value::Array(words.into_iter().map(Value::Bulk).collect());
        let changes = |Changes { is_reset, elements }| {
            let elements =
                elements.into_iter().flat_map(|(words, is_in)| [list(words), Value::Boolean(is_in)]);
            Value::Array([Value::Boolean(is_reset)].into_iter().chain(elements).collect())
        };
        let fields = match notice {
            Notice::Messages(position, encoded) => {
                vec![Value::Bulk(position.0.to_string().into()), Value::Bulk(encoded)]
            }
            Notice::State(State { login, requests, watched, subscriptions, transaction, has_cache }) => vec![
                login.map_or(Value::Null, list),
                Value::Array(requests.into_iter().map(list).collect()),
                changes(watched),
                changes(subscriptions),
                transaction.map_or(Value::Null, Value::Boolean),
                Value::Boolean(has_cache),
            ],
            Notice::Resolved(words) => vec![list(words)],
            Notice::Invalidation(encoded) => vec![Value::Bulk(encoded)],
            Notice::Pinned => vec![Value::Null],
            Notice::Killed => Vec::new(),
        };
        Value::Push(vec![Value::Simple("proxy".into()), Value::Array(fields)])
    }
}

impl Notice {
    /// Appends the notice to a connection's output.
    pub fn encode(self, output: &mut impl Sink) {
        pontoon_resp::encode(&self.into(), Protocol::Resp3, output);
    }

    /// Decodes a frame from a server. Returns `None` for replies, and for other pushes.
    pub fn decode(frame: &[u8]) -> Option<Notice> {
        let mut fields = BytesMut::from(frame.strip_prefix(START)?);
        let limits = ReplyLimits { elements_max: frame.len(), ..ReplyLimits::default() };
        let Value::Array(fields) = ReplyParser::new(limits).parse(&mut fields).ok()?? else { return None };
        Some(match &fields[..] {
            [] => Notice::Killed,
            [Value::Null] => Notice::Pinned,
            [Value::Bulk(encoded)] => Notice::Invalidation(encoded.clone()),
            [request] => Notice::Resolved(words(request)?),
            [Value::Bulk(position), Value::Bulk(encoded)] => {
                Notice::Messages(Position(number(position)?), encoded.clone())
            }
            [login, Value::Array(requests), watched, subscriptions, transaction, has_cache] => {
                Notice::State(State {
                    login: words(login),
                    requests: requests.iter().map(words).collect::<Option<_>>()?,
                    watched: changes(watched)?,
                    subscriptions: changes(subscriptions)?,
                    transaction: if let Value::Boolean(is_sound) = transaction {
                        Some(*is_sound)
                    } else {
                        None
                    },
                    has_cache: *has_cache == Value::Boolean(true),
                })
            }
            _ => return None,
        })
    }
}

fn words(list: &Value) -> Option<Vec<Bytes>> {
    let Value::Array(words) = list else { return None };
    words.iter().map(|word| if let Value::Bulk(word) = word { Some(word.clone()) } else { None }).collect()
}

fn changes(list: &Value) -> Option<Changes> {
    let Value::Array(list) = list else { return None };
    let (is_reset, elements) = list.split_first()?;
    let is_true = |value: &Value| *value == Value::Boolean(true);
    let elements =
        elements.as_chunks().0.iter().map(|[element, is_in]| Some((words(element)?, is_true(is_in))));
    Some(Changes { is_reset: is_true(is_reset), elements: elements.collect::<Option<_>>()? })
}
