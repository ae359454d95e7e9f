//! The subscribe and unsubscribe commands, and the encoding of pub/sub messages.
//!
//! The server [reports](crate::notify::Reporter) a change before confirming it, so that any later
//! `PUBLISH` returns the correct subscriber count.

use std::{mem, sync::Arc, task::Waker};

use bytes::Bytes;
use pontoon_kv::{Audience, Command};
use pontoon_replica::{Answer, Request};
use pontoon_resp::{Protocol, Reply, Sink, cluster::Slot};

use crate::{
    Action, Progress, REQUEST_TIMEOUT_DEFAULT, Task, copies,
    notify::{Delivery, Portion, Subscription, Topic},
    protocol::Position,
    reply,
};

/// Maximum length of a channel's name or a pattern. Long patterns would be expensive, because each
/// message is compared with all patterns.
const NAME_BYTES_MAX: usize = 4096;

/// A permission check that returns the connection's subscriptions if the client may subscribe to
/// the given names, and an error reply otherwise.
pub type Permit<S> = for<'a> fn(&'a mut S, Topic, &[Bytes]) -> Result<&'a mut Subscription, Reply>;

/// Handles `SUBSCRIBE`, `PSUBSCRIBE` or `SSUBSCRIBE`.
///
/// The command starts with a linearizable read, which ensures that this server has applied all
/// earlier log entries and won't deliver messages published before the subscription.
pub fn subscribe<S: 'static>(topic: Topic, names: &[Bytes], permit: Permit<S>) -> Action<S> {
    subscribe_after(Command::last_slot(), topic, names, permit)
}

/// Handles `SSUBSCRIBE` from a direct client in cluster mode, where channels are subject to the
/// same slot rules as keys.
pub fn subscribe_in_slot<S: 'static>(names: &[Bytes], permit: Permit<S>) -> Action<S> {
    subscribe_after(Command::check_channels(&copies(names)), Topic::ShardChannel, names, permit)
}

fn subscribe_after<S: 'static>(read: Command, topic: Topic, names: &[Bytes], permit: Permit<S>) -> Action<S> {
    if names.iter().any(|name| name.len() > NAME_BYTES_MAX) {
        let text = format!("ERR not executed: channel names are limited to {NAME_BYTES_MAX} bytes");
        return Action::Reply(reply::error(text));
    }
    let (bytes, names) = (names.iter().map(Bytes::len).sum(), copies(names));
    let names_slot = read == Command::last_slot();
    let task = change(Some(Request::Plain(read)), permit, move |state, answer| {
        let own = match permit(state, topic, &names) {
            Ok(own) => own,
            Err(error) => return vec![error],
        };
        let replies = add(topic, names, own);
        if names_slot && !own.is_empty() {
            own.last_slot = answer.and_then(Slot::new);
        }
        replies
    });
    Action::Task(task.with_bytes(bytes))
}

/// Creates a task that changes subscriptions after an optional read. `apply` gets the read's reply.
/// The task ends with its replies once the change is reported, or else after a request timeout.
fn change<S: 'static>(
    read: Option<Request>,
    permit: Permit<S>,
    apply: impl FnOnce(&mut S, Option<i64>) -> Vec<Reply> + Send + 'static,
) -> Task<S> {
    let (reads, mut has_yielded) = (read.is_some(), false);
    let (mut apply, mut replies, mut end) = (Some(apply), Vec::new(), None);
    let task = Task::new(move |state, wakeup| {
        let answer = match wakeup.answer {
            Some(Answer::Reply(Reply::Integer(number))) => Some(number),
            Some(failure) => return Progress::Answer(failure),
            None if apply.is_none() || has_yielded => None,
            None if reads => return Progress::Wait(None),
            // The driver must first send the messages of the client's earlier requests.
            None => {
                has_yielded = true;
                wakeup.waker.wake_by_ref();
                return Progress::Wait(None);
            }
        };
        if let Some(apply) = apply.take() {
            replies = apply(state, answer);
        }
        let end = *end.get_or_insert(wakeup.now + REQUEST_TIMEOUT_DEFAULT);
        match own(state, permit).settle(wakeup.waker, wakeup.is_closing || end <= wakeup.now) {
            true => Progress::Replies(mem::take(&mut replies)),
            false => Progress::Wait(Some(end)),
        }
    });
    Task { request: read, ..task }
}

fn own<S>(state: &mut S, permit: Permit<S>) -> &mut Subscription {
    permit(state, Topic::Channel, &[]).expect("an empty list needs no permissions")
}

/// Resumes the subscriptions that a proxied client had on another server, starting after
/// `position`. The reply is `OK`, or an error if the client would miss messages.
pub fn renew<S: 'static>(position: Position, names: Vec<(Topic, Bytes)>, permit: Permit<S>) -> Action<S> {
    let bytes = names.iter().map(|(_, name)| name.len()).sum();
    let renew = move |state: &mut S| {
        for (topic, name) in &names {
            permit(state, *topic, std::slice::from_ref(name))?;
        }
        let is_short = names.iter().all(|(_, name)| name.len() <= NAME_BYTES_MAX);
        match is_short && own(state, permit).renew(&names, position) {
            true => Ok(Reply::Ok),
            false => Err(reply::error("ERR the subscriber may have missed messages")),
        }
    };
    let task = Task::after_reply(Command::barrier(), move |state, reply| match reply {
        Reply::Error(_) => vec![reply],
        _ => vec![renew(state).unwrap_or_else(|error| error)],
    });
    Action::Task(task.with_bytes(bytes))
}

fn add(topic: Topic, names: Vec<Bytes>, subscription: &mut Subscription) -> Vec<Reply> {
    const WORDS: [&str; 3] = ["subscribe", "psubscribe", "ssubscribe"];
    let patterns = if topic == Topic::Pattern { &names[..] } else { &[] };
    let confirmations = subscription.with_room_for(patterns, |own| {
        let confirm = |name: &Bytes| {
            own.add(topic, name);
            confirmation(WORDS, Reply::Bytes(name.clone()), topic, own)
        };
        names.iter().map(confirm).collect()
    });
    let text = "ERR not executed: this server's clients are subscribed to too many patterns";
    confirmations.unwrap_or_else(|| vec![reply::error(text)])
}

/// Handles `UNSUBSCRIBE`, `PUNSUBSCRIBE` or `SUNSUBSCRIBE`. An empty list unsubscribes from
/// everything of that kind.
pub fn unsubscribe<S: 'static>(topic: Topic, names: &[Bytes], permit: Permit<S>) -> Action<S> {
    let (bytes, names) = (names.iter().map(Bytes::len).sum(), copies(names));
    Action::Task(
        change(None, permit, move |state, _| remove(topic, names, own(state, permit))).with_bytes(bytes),
    )
}

fn remove(topic: Topic, names: Vec<Bytes>, subscription: &mut Subscription) -> Vec<Reply> {
    const WORDS: [&str; 3] = ["unsubscribe", "punsubscribe", "sunsubscribe"];
    let names = if names.is_empty() { subscription.names(topic).cloned().collect() } else { names };
    if names.is_empty() {
        return vec![confirmation(WORDS, Reply::Nil, topic, subscription)];
    }
    let confirm = |name| {
        subscription.remove(topic, &name);
        confirmation(WORDS, Reply::Bytes(name), topic, subscription)
    };
    names.into_iter().map(confirm).collect()
}

/// Confirms that a subscription has begun or ended, with the client's new number of subscriptions.
/// `words` has the first word for each kind of topic.
fn confirmation(words: [&'static str; 3], name: Reply, topic: Topic, subscription: &Subscription) -> Reply {
    let [channels, patterns, shard_channels] = subscription.counts();
    let count = if topic == Topic::ShardChannel { shard_channels } else { channels + patterns } as i64;
    Reply::Push(vec![Reply::Bytes(words[topic as usize].into()), name, Reply::Integer(count)])
}

/// Encodes a direct subscriber's pending messages, and unsubscribes it from shard channels that
/// have moved to another shard. `waker` is called when more messages arrive.
///
/// # Errors
///
/// Returns the reason to disconnect the client if it reads too slowly or has missed messages.
pub fn encode_messages(
    subscription: &mut Subscription,
    waker: &Waker,
    protocol: Protocol,
    portion: Portion,
    output: &mut impl Sink,
) -> Result<(), &'static str> {
    let lost = subscription.take_lost_channels(waker);
    let portion = if lost.is_empty() { portion } else { Portion::All };
    encode_deliveries(&subscription.take(waker, portion)?, protocol, output);
    if !lost.is_empty() {
        for confirmation in remove(Topic::ShardChannel, lost, subscription) {
            pontoon_resp::encode(&confirmation, protocol, output);
        }
    }
    Ok(())
}

pub(crate) fn encode_deliveries(deliveries: &[Arc<Delivery>], protocol: Protocol, output: &mut impl Sink) {
    for Delivery { pattern, message, .. } in deliveries.iter().map(Arc::as_ref) {
        let word = match pattern {
            Some(_) => "pmessage",
            None if message.audience == Audience::ShardChannel => "smessage",
            None => "message",
        };
        let parts = [word.into()]
            .into_iter()
            .chain(pattern.clone())
            .chain([message.channel.clone(), message.text.clone()]);
        pontoon_resp::encode(&Reply::Push(parts.map(Reply::Bytes).collect()), protocol, output);
    }
}
