//! The subscribe and unsubscribe commands, and the encoding of pub/sub messages.
//!
//! A change takes effect when it arrives, because many libraries don't wait for its confirmation.
//! The server [reports](crate::notify::Reporter) the change before confirming it, so that any later
//! `PUBLISH` returns the correct subscriber count. Changes are pipelined, and share their reports.

use std::{sync::Arc, task::Waker, time::Duration};

use bytes::Bytes;
use pontoon_kv::{
    Audience, Command,
    registry::{PING, RequestPolicy, ResponsePolicy},
};
use pontoon_replica::{Answer, Request};
use pontoon_resp::{Protocol, Reply, Sink, cluster::Slot};

use crate::{
    Action, Progress, REQUEST_TIMEOUT_DEFAULT, Task, copies,
    notify::{Delivery, Direction, Portion, Readiness, Subscription, Topic},
    protocol::{Control, Envelope, Position},
    reply,
};

/// Maximum length of a channel's name or a pattern. Long patterns would be expensive, because each
/// message is compared with all patterns.
const NAME_BYTES_MAX: usize = 4096;

/// A permission check that returns the connection's subscriptions if the client may subscribe to
/// the given names, and an error reply otherwise.
pub type Permit<S> = for<'a> fn(&'a mut S, Topic, &[Bytes]) -> Result<&'a mut Subscription, Reply>;

/// Whether a request may be pipelined behind an unconfirmed change: another change, `PING`, or
/// `PROXY STATE`. Such a request must result in an immediate reply or a pipelined task.
pub fn may_follow_change(words: &[Bytes]) -> bool {
    if let Some(control) = Control::parse(words) {
        return control == Control::State;
    }
    let words = Envelope::strip_age(words).1;
    let policy = RequestPolicy::of_server(&words[0], words.get(1));
    words[0].eq_ignore_ascii_case(PING.name.as_bytes())
        || policy.and_then(|policy| policy.response_policy()) == Some(ResponsePolicy::Subscription)
}

/// Handles `SUBSCRIBE`, `PSUBSCRIBE` or `SSUBSCRIBE`.
///
/// This server may be lagging, so the command asks for a read index, and skips the messages up to
/// there. They may have been acknowledged before the client subscribed. If the command was delayed,
/// here or for `age` in a proxy, the messages since it was sent follow its confirmations.
pub fn subscribe<S: 'static>(topic: Topic, names: &[Bytes], age: Duration, permit: Permit<S>) -> Action<S> {
    subscribe_in(None, topic, names, age, permit)
}

/// Handles `SSUBSCRIBE` from a direct client in cluster mode, which is redirected if another shard
/// owns the slot of the first channel. The caller must check that the others have the same slot.
pub fn subscribe_in_slot<S: 'static>(names: &[Bytes], permit: Permit<S>) -> Action<S> {
    subscribe_in(Some(Slot::of(&names[0])), Topic::ShardChannel, names, Duration::ZERO, permit)
}

fn subscribe_in<S: 'static>(
    slot: Option<Slot>,
    topic: Topic,
    names: &[Bytes],
    age: Duration,
    permit: Permit<S>,
) -> Action<S> {
    if names.iter().any(|name| name.len() > NAME_BYTES_MAX) {
        let text = format!("ERR not executed: channel names are limited to {NAME_BYTES_MAX} bytes");
        return Action::Reply(reply::error(text));
    }
    let names: Arc<[Bytes]> = copies(names).into();
    let own_names = names.clone();
    let mut round = None;
    let task = Task::new(move |state, wakeup| {
        let subscription = own(state, permit);
        match wakeup.answer {
            Some(Answer::ReadIndex { slots, .. })
                if let Some(slot) = slot.filter(|slot| !slots.contains(*slot)) =>
            {
                subscription.cancel_change();
                return Progress::Answer(Answer::moved(slot));
            }
            Some(Answer::ReadIndex { index, time, slots }) => {
                subscription.on_read_index(index);
                round = Some((time, slots.last));
            }
            Some(failure) => {
                subscription.cancel_change();
                return Progress::Answer(failure);
            }
            None => {}
        }
        let Some((time, last_slot)) = round else { return Progress::Wait(None) };
        let permitted = match subscription.poll_change(wakeup.waker, wakeup.now, wakeup.is_closing) {
            Readiness::Wait(until) => return Progress::Wait(until),
            Readiness::TooManyPatterns => Err(reply::error(
                "ERR not executed: this server's clients are subscribed to too many patterns",
            )),
            // The permissions may have changed while this server caught up.
            Readiness::Ready => permit(state, topic, &own_names),
        };
        Progress::Replies(match permitted {
            Ok(subscription) => {
                subscription.last_slot = Some(last_slot);
                // As replies, these reach a proxy's client together with the confirmation, or not
                // at all, so a second failover can neither lose nor repeat them.
                let missed = subscription.missed_messages(time, age);
                let mut replies = confirm(Direction::Subscribe, topic, &own_names, subscription);
                replies.extend(missed.iter().map(|delivery| push_of(delivery)));
                replies
            }
            Err(error) => {
                own(state, permit).cancel_change();
                vec![error]
            }
        })
    });
    begin_on_arrival(task, Direction::Subscribe, topic, names, permit)
}

/// Handles `UNSUBSCRIBE`, `PUNSUBSCRIBE` or `SUNSUBSCRIBE`. An empty list unsubscribes from
/// everything of that kind.
///
/// The client still gets the messages up to the command's read index, which may have been
/// acknowledged before it unsubscribed. Without a read index, it's unsubscribed nevertheless.
pub fn unsubscribe<S: 'static>(topic: Topic, names: &[Bytes], permit: Permit<S>) -> Action<S> {
    let names: Arc<[Bytes]> = copies(names).into();
    let own_names = names.clone();
    let mut is_answered = false;
    let task = Task::new(move |state, wakeup| {
        let subscription = own(state, permit);
        if let Some(Answer::ReadIndex { index, .. }) = wakeup.answer {
            subscription.on_read_index(index);
        }
        is_answered |= wakeup.answer.is_some();
        if !is_answered && !wakeup.is_closing {
            return Progress::Wait(None);
        }
        if let Readiness::Wait(until) = subscription.poll_change(wakeup.waker, wakeup.now, wakeup.is_closing)
        {
            return Progress::Wait(until);
        }
        let names = match &own_names[..] {
            [] => subscription.names(topic).cloned().collect(),
            names => names.to_vec(),
        };
        Progress::Replies(confirm(Direction::Unsubscribe, topic, &names, subscription))
    });
    begin_on_arrival(task, Direction::Unsubscribe, topic, names, permit)
}

/// Lets a change take effect on arrival, and asks for its read index. `task` must end the change
/// when its turn has come.
fn begin_on_arrival<S: 'static>(
    task: Task<S>,
    direction: Direction,
    topic: Topic,
    names: Arc<[Bytes]>,
    permit: Permit<S>,
) -> Action<S> {
    let task =
        Task { request: Some(Request::ReadIndex), ..task.with_bytes(names.iter().map(Bytes::len).sum()) };
    Action::Task(task.pipelined(move |state, now| {
        own(state, permit).begin_change(direction, topic, &names, now + REQUEST_TIMEOUT_DEFAULT);
    }))
}

/// Ends the oldest change, and returns its confirmations.
fn confirm(
    direction: Direction,
    topic: Topic,
    names: &[Bytes],
    subscription: &mut Subscription,
) -> Vec<Reply> {
    let counts = subscription.confirm_change(names);
    if names.is_empty() {
        return vec![confirmation(direction, topic, Reply::Nil, subscription.counts())];
    }
    let confirm =
        |(name, counts): (&Bytes, _)| confirmation(direction, topic, Reply::Bytes(name.clone()), counts);
    names.iter().zip(counts).map(confirm).collect()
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

/// Confirms that a subscription has begun or ended, with the client's new
/// [counts](Subscription::counts).
fn confirmation(direction: Direction, topic: Topic, name: Reply, counts: [usize; 3]) -> Reply {
    let words = match direction {
        Direction::Subscribe => ["subscribe", "psubscribe", "ssubscribe"],
        Direction::Unsubscribe => ["unsubscribe", "punsubscribe", "sunsubscribe"],
    };
    let [channels, patterns, shard_channels] = counts;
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
    for name in lost {
        subscription.remove(Topic::ShardChannel, &name);
        let counts = subscription.counts();
        let push = confirmation(Direction::Unsubscribe, Topic::ShardChannel, Reply::Bytes(name), counts);
        pontoon_resp::encode(&push, protocol, output);
    }
    Ok(())
}

pub(crate) fn encode_deliveries(deliveries: &[Arc<Delivery>], protocol: Protocol, output: &mut impl Sink) {
    for delivery in deliveries {
        pontoon_resp::encode(&push_of(delivery), protocol, output);
    }
}

fn push_of(Delivery { pattern, message, .. }: &Delivery) -> Reply {
    let word = match pattern {
        Some(_) => "pmessage",
        None if message.audience == Audience::ShardChannel => "smessage",
        None => "message",
    };
    let parts = [word.into()]
        .into_iter()
        .chain(pattern.clone())
        .chain([message.channel.clone(), message.text.clone()]);
    Reply::Push(parts.map(Reply::Bytes).collect())
}
