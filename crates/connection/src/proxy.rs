//! The server's side of a proxy's connections. `docs/proxy.md` describes the protocol.
//!
//! A proxy opens a connection for each of its clients, and passes the requests on. So the server
//! does for that client what it does for any other. In addition, the proxy can move its client to
//! another server at any moment:
//!
//! - An [`Envelope`] gives a write a [`Slot`] in a session. So the proxy can send it again.
//! - [`Notice::State`] has the requests that give another connection the state of this one.
//! - [`Notice::Messages`] says how far a subscriber has got, so that another server can continue.

mod notice;

use std::{str::FromStr, task::Waker, time::Duration};

use bytes::{Bytes, BytesMut};
use pontoon_kv::{Command, Database, Limits, Reply, Seq, SessionId, Slot, blocking::BlockingCall};
use pontoon_replica::{Answer, Request};
use pontoon_resp::{Protocol, Value};

pub use self::notice::{Changes, Notice, State};
use crate::{
    Action, Progress, Task, is_quick,
    notify::{Position, Subscription, Topic},
    pubsub::encode_deliveries,
    tracking::Tracking,
    transaction::Transaction,
};

/// The first word of all requests that a proxy makes itself, and of envelopes.
pub const PROXY: &str = "PROXY";

/// Maximum number of words that envelopes add to a request.
pub const ENVELOPE_WORDS_MAX: usize = 8;

/// Interval at which an idle subscriber's proxy learns its position.
pub const POSITION_INTERVAL: Duration = Duration::from_millis(500);

/// A request that a proxy makes itself. None needs a right of its own.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Control {
    /// `PROXY BEGIN`: the connection is that of a proxy's client.
    Begin,
    /// `PROXY PING`: a read, which shows that the server can serve. The reply has `session-ttl` in
    /// milliseconds, and `session-window`.
    Ping,
    /// `PROXY STATE`: asks for [`Notice::State`].
    State,
    /// `PROXY ABORT`: a command of the open transaction was refused.
    Abort,
    /// `PROXY WATCH database revision key`: the client has watched a key on another server.
    Watch(Database, i64, Bytes),
    /// `PROXY RENEW position topic name...`: the client has subscribed on another server.
    Renew(Position, Vec<(Topic, Bytes)>),
}

/// The words that a proxy puts in front of its client's request.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct Envelope {
    /// `PROXY AGAIN ms`: the request was first sent this long ago, and may have been executed.
    pub age: Option<Duration>,
    /// `PROXY WRITE session seq ack`. Without a request, this *cancels* the write: the reply is the
    /// recorded one, or else an integer, and no other copy is executed later.
    pub write: Option<(SessionId, Seq, Seq)>,
}

/// A server's state of a connection that a proxy has opened for a client.
#[derive(Debug, Default)]
pub struct Proxied {
    /// [`State::login`] for the next notice.
    pub login: Option<Vec<Bytes>>,
    /// The slot of the latest write.
    latest: Option<(SessionId, Seq)>,
    /// The position in the latest [`Notice::Messages`].
    position: Position,
}

impl Control {
    /// Returns `None` for all other requests.
    pub fn parse(words: &[Bytes]) -> Option<Control> {
        let [proxy, name, arguments @ ..] = words else { return None };
        if proxy != PROXY {
            return None;
        }
        Some(match (&name[..], arguments) {
            (b"BEGIN", []) => Control::Begin,
            (b"PING", []) => Control::Ping,
            (b"STATE", []) => Control::State,
            (b"ABORT", []) => Control::Abort,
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
        if let [proxy, write, session, seq, ack, ..] = &words[..]
            && proxy == PROXY
            && write == "WRITE"
            && let [Some(session), Some(seq), Some(ack)] = [session, seq, ack].map(|word| number(word))
        {
            envelope.write = Some((SessionId(session), Seq(seq), Seq(ack)));
            words.drain(..5);
        }
        envelope
    }

    /// Appends a request in this envelope to `out`.
    pub fn encode(&self, words: &[Bytes], out: &mut BytesMut) {
        let (mut ms, mut numbers) = (itoa::Buffer::new(), [itoa::Buffer::new(); 3]);
        let mut all: Vec<&[u8]> = Vec::with_capacity(ENVELOPE_WORDS_MAX + words.len());
        if let Some(age) = self.age {
            all.extend([PROXY, "AGAIN", ms.format(age.as_millis())].map(str::as_bytes));
        }
        if let Some((session, seq, ack)) = self.write {
            all.extend([PROXY, "WRITE"].map(str::as_bytes));
            all.extend(
                numbers.iter_mut().zip([session.0, seq.0, ack.0]).map(|(text, n)| text.format(n).as_bytes()),
            );
        }
        all.extend(words.iter().map(|word| &word[..]));
        pontoon_resp::encode_request(&all, out);
    }
}

impl Proxied {
    /// Puts the write of an action into the envelope's slot. Other requests don't use the slot:
    /// those that the server answers itself, and reads whose cost depends on the data.
    pub fn in_slot<S: 'static>(&mut self, envelope: Envelope, action: Action<S>) -> Action<S> {
        let Some((session, seq, ack)) = envelope.write else { return action };
        let after = self.latest.filter(|latest| latest.0 == session).map_or(Seq(0), |latest| latest.1);
        let slot = Slot { session, seq, ack, after, is_attempt: false };
        let mut first = |request| match request {
            Request::Plain(command) if !command.is_read() || is_quick(&command) => {
                self.latest = Some((session, seq));
                Request::Proxied(slot, command)
            }
            request => request,
        };
        match action {
            Action::Request(request) => Action::Request(first(request)),
            Action::Task(Task { request, mut resume, bytes, is_blocking }) => {
                let task = Task::new(move |state, wakeup| match resume(state, wakeup) {
                    Progress::Submit(Request::Take(command)) => {
                        Progress::Submit(Request::Proxied(Slot { is_attempt: true, ..slot }, command))
                    }
                    progress => progress,
                });
                Action::Task(Task { request: request.map(first), bytes, is_blocking, ..task })
            }
            action => action,
        }
    }

    /// Takes a subscriber's messages, unless the proxy knows all that there is. `waker` is called
    /// when more arrive. `output_bytes` counts the bytes that the proxy hasn't taken.
    ///
    /// # Errors
    ///
    /// The reason for disconnecting the client: it reads too slowly, or has missed messages.
    pub fn messages(
        &mut self,
        subscription: &Subscription,
        waker: &Waker,
        protocol: Protocol,
        output_bytes: usize,
    ) -> Result<Option<Notice>, &'static str> {
        let (deliveries, position) = subscription.take_up_to(waker)?;
        if subscription.is_empty() {
            return Ok(None);
        }
        let mut encoded = BytesMut::new();
        encode_deliveries(deliveries, subscription, protocol, &mut encoded, |own| output_bytes + own.len())?;
        let is_new = std::mem::replace(&mut self.position, position) != position || !encoded.is_empty();
        Ok(is_new.then(|| Notice::Messages(position, encoded.freeze())))
    }

    /// Describes a connection. `requests` restore the part of its state that only the driver knows.
    /// For a subscriber, [`Proxied::messages`] must come first, in a task.
    pub fn state(
        &mut self,
        mut requests: Vec<Vec<Bytes>>,
        protocol: Protocol,
        tracking: &Tracking,
        transaction: &mut Transaction,
        subscription: Option<&mut Subscription>,
    ) -> Notice {
        let text = |number: &dyn ToString| Bytes::from(number.to_string());
        let (is_reset, keys) = transaction.take_new_watches();
        let watch = |(database, key, revision)| (vec![text(&database), text(&revision), key], true);
        let watched = Changes { is_reset, elements: keys.into_iter().map(watch).collect() };
        let (is_reset, names) = subscription.map_or((true, Vec::new()), Subscription::take_changes);
        let name = |(topic, name, is_in): (Topic, Bytes, bool)| (vec![text(&(topic as u8)), name], is_in);
        let subscriptions = Changes { is_reset, elements: names.into_iter().map(name).collect() };
        let transaction = transaction.queue.as_ref().map(|queue| !queue.is_broken);
        requests.extend(tracking.requests());
        let (login, has_cache) =
            (self.login.take(), tracking.options().is_some() && protocol == Protocol::Resp3);
        Notice::State(State { login, requests, watched, subscriptions, transaction, has_cache })
    }
}

/// The action of [`Control::Ping`].
pub fn ping<S>(limits: &Limits) -> Action<S> {
    let numbers = [limits.session_ttl_ms.cast_signed(), limits.session_window.into()].map(Value::Integer);
    Action::Task(Task::after_reply(Command::exists([Bytes::new()]), |_, _| {
        vec![Value::Array(numbers.into())]
    }))
}

/// The action of an envelope without a request: a read that needs no rights, and whose reply is an
/// integer.
pub fn read_nothing<S>() -> Action<S> {
    Action::Request(Request::Plain(Command::exists([Bytes::new()])))
}

/// Looks up the ids for which `$` stands in a call, and ends with [`Notice::Resolved`]. Otherwise
/// the next server would skip the entries that are added during a move.
pub fn resolve_ids<S>(mut call: BlockingCall, last_ids: Command) -> Action<S> {
    Action::Task(Task::after_answer(Request::Plain(last_ids), move |_, answer| match answer {
        Answer::Reply(ids @ Reply::Array(_)) => {
            call.set_last_ids(&ids);
            let command = &call.sources[0].attempt;
            Progress::Notices(vec![Notice::Resolved([&[command.name().into()], command.args()].concat())])
        }
        answer => Progress::Answer(answer),
    }))
}

fn number<T: FromStr>(word: &[u8]) -> Option<T> {
    std::str::from_utf8(word).ok()?.parse().ok()
}
