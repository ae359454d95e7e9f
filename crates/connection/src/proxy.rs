//! The server side of a proxy connection, which attaches ids to writes and reports the connection's
//! state. The messages are defined in [`crate::protocol`].

use std::{sync::Arc, task::Waker};

use bytes::{Bytes, BytesMut};
use pontoon_kv::{
    ClusterId, Command, Credentials, Grant, Limits, Principal, Seq, SessionId, WriteId, WriteKind,
    blocking::BlockingCall,
    registry::{ADMIN, BATCH, Categories, PUBSUB, USES_INDEXES},
};
use pontoon_replica::{Answer, Request};
use pontoon_resp::{
    Protocol, Reply, Sink,
    cluster::{ShardId, SlotRange},
};

use crate::{
    Action, Progress, Task,
    notify::{Delivery, Portion, Subscription, Topic},
    protocol::{
        Changes, Envelope, Notice, PADDING, Position, REQUEUES_NON_BLOCKING_POPS, ReportedState, VERSION,
    },
    pubsub::encode_deliveries,
    tracking::Tracking,
    transaction::Transaction,
};

/// The server's state for a link that a proxy opened on behalf of a client.
#[derive(Debug)]
pub struct Proxied {
    grant: Grant,
    /// [`ReportedState::login`] for the next notice.
    pub login: Option<Vec<Bytes>>,
    /// Whether the proxy has sent [`Control::Unordered`](crate::protocol::Control::Unordered).
    pub is_unordered: bool,
    /// The id of the latest write.
    latest: Option<(SessionId, Seq)>,
    /// The position in the latest [`Notice::Messages`].
    position: Position,
}

/// Encoded text in which long strings aren't copied.
#[derive(Default)]
struct Pieces {
    list: Vec<Bytes>,
    text: BytesMut,
}

impl Sink for Pieces {
    fn text(&mut self) -> &mut BytesMut {
        &mut self.text
    }

    fn string(&mut self, string: &Bytes) {
        match string.len() {
            ..2048 => self.text.extend_from_slice(string),
            _ => self.list.extend([self.text.split().freeze(), string.clone()]),
        }
    }
}

impl Proxied {
    /// Creates the state of a link that has presented this grant.
    pub fn new(grant: Grant) -> Proxied {
        Proxied { grant, login: None, is_unordered: false, latest: None, position: Position::default() }
    }

    /// Attaches the envelope's write id to an action. The id is ignored for requests that the
    /// server answers itself, and for reads that never enter the log.
    pub fn with_id<S: 'static>(
        &mut self,
        envelope: Envelope,
        user: Principal,
        action: Action<S>,
    ) -> Action<S> {
        let action = match action {
            Action::Request(Request::Plain(command)) if envelope.has_range => {
                Action::Request(Request::Plain(command.with_last_slot()))
            }
            action => action,
        };
        let Some((session, seq, ack)) = envelope.write else { return action };
        let after = self.latest.filter(|latest| latest.0 == session).map_or(Seq(0), |latest| latest.1);
        let sender = Credentials { user, grant: Some(self.grant) };
        let write_id = WriteId { session, seq, ack, kind: WriteKind::Ordered { after }, sender };
        let mut first = |request| match request {
            Request::Plain(command) if !command.is_read() || command.is_quick() || command.is_triable() => {
                self.latest = Some((session, seq));
                Request::WithId(write_id.into(), command)
            }
            request => request,
        };
        match action {
            Action::Request(request) => Action::Request(first(request)),
            Action::Task(mut task) => {
                let mut resume = task.resume;
                task.resume = Box::new(move |state, wakeup| match resume(state, wakeup) {
                    Progress::Submit(Request::Take(command)) => Progress::Submit(Request::WithId(
                        WriteId { kind: WriteKind::Attempt { after }, ..write_id }.into(),
                        command,
                    )),
                    progress => progress,
                });
                task.request = task.request.map(first);
                Action::Task(task)
            }
            action => action,
        }
    }

    /// Encodes a portion of a subscriber's pending messages as a notice, unless the proxy is up to
    /// date. `waker` is called when more arrive.
    ///
    /// # Errors
    ///
    /// Returns the reason to disconnect the client if it reads too slowly or has missed messages.
    pub fn encode_messages(
        &mut self,
        subscription: &Subscription,
        waker: &Waker,
        protocol: Protocol,
        portion: Portion,
        output: &mut impl Sink,
    ) -> Result<(), &'static str> {
        if let Some(deliveries) = self.take(subscription, waker, portion)? {
            let mut pieces = Pieces::default();
            encode_deliveries(&deliveries, protocol, &mut pieces);
            pieces.list.push(pieces.text.freeze());
            Notice::encode_messages(self.position, &pieces.list, output);
        }
        Ok(())
    }

    /// Like [`Proxied::encode_messages`], but returns a notice with all pending messages.
    ///
    /// # Errors
    ///
    /// Like [`Proxied::encode_messages`].
    pub fn messages(
        &mut self,
        subscription: &Subscription,
        waker: &Waker,
        protocol: Protocol,
    ) -> Result<Option<Notice>, &'static str> {
        Ok(self.take(subscription, waker, Portion::All)?.map(|deliveries| {
            let mut encoded = BytesMut::new();
            encode_deliveries(&deliveries, protocol, &mut encoded);
            Notice::Messages(self.position, encoded.freeze())
        }))
    }

    /// Takes messages and advances the position. Returns `None` if there is no news for the proxy.
    fn take(
        &mut self,
        subscription: &Subscription,
        waker: &Waker,
        portion: Portion,
    ) -> Result<Option<Vec<Arc<Delivery>>>, &'static str> {
        let (deliveries, Some(position)) = subscription.take_up_to(waker, portion)? else { return Ok(None) };
        if subscription.is_empty() || portion == Portion::Nothing {
            return Ok(None);
        }
        let is_new = std::mem::replace(&mut self.position, position) != position || !deliveries.is_empty();
        Ok(is_new.then_some(deliveries))
    }

    /// Builds the connection's [`Notice::State`]. `requests` must restore the state that only the
    /// driver knows about. For a subscriber, call this [in turn](Task::in_turn), after
    /// [`Proxied::messages`].
    pub fn state(
        &mut self,
        mut requests: Vec<Vec<Bytes>>,
        protocol: Protocol,
        tracking: &Tracking,
        transaction: &mut Transaction,
        mut subscription: Option<&mut Subscription>,
        mut slots: SlotRange,
    ) -> Notice {
        slots.last = subscription.as_mut().and_then(|own| own.last_slot.take()).unwrap_or(slots.last);
        let text = |number: &dyn ToString| Bytes::from(number.to_string());
        let (is_reset, keys) = transaction.take_new_watches();
        let watch = |(database, key, revision)| (vec![text(&database), text(&revision), key], true);
        let watched = Changes { is_reset, elements: keys.into_iter().map(watch).collect() };
        let (is_reset, names) = subscription.map_or((true, Vec::new()), Subscription::take_changes);
        let name = |(topic, name, is_in): (Topic, Bytes, bool)| (vec![text(&(topic as u8)), name], is_in);
        let subscriptions = Changes { is_reset, elements: names.into_iter().map(name).collect() };
        let transaction = transaction.queue.as_ref().map(|queue| !queue.is_broken);
        requests.extend(tracking.requests());
        let login = self.login.take();
        let has_cache = tracking.options().is_some() && protocol == Protocol::Resp3;
        Notice::State(ReportedState {
            login,
            requests,
            watched,
            subscriptions,
            transaction,
            has_cache,
            slots,
        })
    }
}

/// Handles [`Envelope::is_local`]: lets a plain read of keys skip the quorum if its database has
/// local reads. Any other action is returned unchanged, as is a read by a client that is watching
/// or tracking keys.
pub fn read_locally<S>(
    action: Action<S>,
    limits: &Limits,
    transaction: &Transaction,
    tracking: &Tracking,
) -> Action<S> {
    match action {
        Action::Request(Request::Plain(command))
            if limits.has_local_reads(command.database())
                && command.spec().is_in(Categories::READ)
                && !command.spec().has(ADMIN | BATCH | PUBSUB | USES_INDEXES)
                && transaction.watched_keys() == 0
                && tracking.options().is_none() =>
        {
            Action::Request(Request::RecentRead(command))
        }
        action => action,
    }
}

/// Lets a read on an [unordered](Proxied::is_unordered) link overtake others. Invalidations rely on
/// the order of replies, so a connection that tracks keys keeps it.
pub fn read_unordered<S>(action: Action<S>, tracking: &Tracking) -> Action<S> {
    match action {
        action if tracking.options().is_some() => action,
        Action::Request(Request::Plain(command)) if command.is_read() => {
            Action::Request(Request::UnorderedRead { command, is_recent: false })
        }
        Action::Request(Request::RecentRead(command)) => {
            Action::Request(Request::UnorderedRead { command, is_recent: true })
        }
        action => action,
    }
}

/// Checks that a new link has reached the cluster that its proxy expects.
///
/// # Errors
///
/// Returns the error reply if this server belongs to another cluster or doesn't know its cluster id
/// yet.
pub fn check_cluster(pinned: &[u8], own: Option<ClusterId>) -> Result<(), String> {
    match own {
        Some(own) if own.to_string().as_bytes() == pinned => Ok(()),
        Some(own) => Err(format!("ERR this server belongs to cluster {own}, not to the proxy's cluster")),
        None => Err("NOTREADY this server is starting and doesn't know its cluster id yet".to_string()),
    }
}

/// Checks that a new link has reached the intended shard, since an address can be reused by another
/// shard's server.
///
/// # Errors
///
/// Returns the error reply if this server belongs to another shard.
pub fn check_shard(meant: ShardId, own: SlotRange) -> Result<(), String> {
    match own.shard() == meant {
        true => Ok(()),
        false => Err(format!("ERR this server belongs to shard {}, not to {meant}", own.shard())),
    }
}

/// Returns the error reply for a proxy that uses an unsupported protocol version.
pub fn other_version(version: u32) -> String {
    let older = if version < VERSION { "proxy" } else { "servers" };
    format!(
        "NOPROTO the proxy uses protocol version {version}, but this server uses {VERSION}: upgrade the {older}"
    )
}

/// Handles [`Control::Ping`](crate::protocol::Control::Ping).
pub fn ping<S>(limits: &Limits, slots: SlotRange, is_padded: bool) -> Action<S> {
    let numbers =
        [limits.session_ttl_ms.cast_signed(), limits.session_window.into(), slots.last.number().into()];
    let padding = is_padded.then(|| Reply::Bytes(PADDING.into()));
    let requeues = limits.level.rules().requeues_non_blocking_pops;
    let requeues = requeues.then(|| Reply::Status(REQUEUES_NON_BLOCKING_POPS.into()));
    let local = (limits.local_databases != 0).then(|| Reply::Integer(limits.local_databases.into()));
    let elements =
        numbers.into_iter().map(Reply::Integer).chain(padding).chain(requeues).chain(local).collect();
    Action::Task(Task::after_reply(Command::barrier(), |_, _| vec![Reply::Array(elements)]))
}

/// Handles [`Control::Requeue`](crate::protocol::Control::Requeue).
pub fn requeue<S>(sender: Credentials, session: SessionId, seq: Seq) -> Action<S> {
    let write_id = WriteId { session, seq, ack: seq, kind: WriteKind::Requeue, sender };
    Action::Request(Request::WithId(write_id.into(), Command::barrier()))
}

/// Handles an envelope without a request by running a no-op read, which needs no permissions and
/// returns an integer.
pub fn read_nothing<S>() -> Action<S> {
    Action::Request(Request::Plain(Command::barrier()))
}

/// Resolves each `$` in a call to an entry id and replies with [`Notice::Resolved`]. If the next
/// server resolved `$` again, it would skip the entries added during the failover.
pub fn resolve_ids<S>(mut call: BlockingCall, last_ids: Command) -> Action<S> {
    Action::Task(Task::after_answer(Request::BlockedRead(last_ids), move |_, answer| match answer {
        Answer::Reply(ids @ Reply::Array(_)) => {
            call.set_last_ids(&ids);
            let command = &call.sources[0].attempt;
            Progress::Notices(vec![Notice::Resolved([&[command.name().into()], command.args()].concat())])
        }
        answer => Progress::Answer(answer),
    }))
}
