//! Begins and ends a connection's subscriptions, and encodes their messages.

use std::task::Waker;

use bytes::Bytes;
use pontoon_kv::{Audience, Command, Reply};
use pontoon_resp::{Protocol, Sink, Value};

use crate::{
    Action, Task, copies,
    notify::{Delivery, MAILBOX_BYTES_MAX, Position, Subscription, Topic},
    reply,
};

/// Maximum length of a channel's name or a pattern. Long patterns would be expensive, because each
/// message is compared with all patterns.
const NAME_BYTES_MAX: usize = 4096;

/// Returns a connection's subscriptions if the client may add these names, or else an error reply.
pub type Permit<S> = for<'a> fn(&'a mut S, Topic, &[Bytes]) -> Result<&'a mut Subscription, Value>;

/// Handles `SUBSCRIBE`, `PSUBSCRIBE` or `SSUBSCRIBE`.
///
/// A read comes first. So this server has applied all earlier log entries, and delivers no message
/// that was published before the subscription.
pub fn subscribe<S: 'static>(topic: Topic, names: &[Bytes], permit: Permit<S>) -> Action<S> {
    if names.iter().any(|name| name.len() > NAME_BYTES_MAX) {
        let text = format!("ERR not executed: a channel's name may have up to {NAME_BYTES_MAX} bytes");
        return Action::Reply(reply::error(text));
    }
    let (bytes, names) = (names.iter().map(Bytes::len).sum(), copies(names));
    let task = Task::after_reply(Command::exists([Bytes::new()]), move |state, reply| match reply {
        Reply::Error(_) => vec![reply::executed(reply)],
        _ => permit(state, topic, &names).map_or_else(|error| vec![error], |own| add(topic, names, own)),
    });
    Action::Task(task.holding(bytes))
}

/// Continues the subscriptions that a proxy's client had on another server, with the messages after
/// `position`. The reply is `OK`, or an error if the client would miss messages.
pub fn renew<S: 'static>(position: Position, names: Vec<(Topic, Bytes)>, permit: Permit<S>) -> Action<S> {
    let bytes = names.iter().map(|(_, name)| name.len()).sum();
    let renew = move |state: &mut S| {
        for (topic, name) in &names {
            permit(state, *topic, std::slice::from_ref(name))?;
        }
        let is_short = names.iter().all(|(_, name)| name.len() <= NAME_BYTES_MAX);
        match is_short && permit(state, Topic::Channel, &[])?.renew(&names, position) {
            true => Ok(Value::OK),
            false => Err(reply::error("ERR the subscriber may have missed messages")),
        }
    };
    let task = Task::after_reply(Command::exists([Bytes::new()]), move |state, reply| match reply {
        Reply::Error(_) => vec![reply::executed(reply)],
        _ => vec![renew(state).unwrap_or_else(|error| error)],
    });
    Action::Task(task.holding(bytes))
}

fn add(topic: Topic, names: Vec<Bytes>, subscription: &mut Subscription) -> Vec<Value> {
    if topic == Topic::Pattern && !subscription.has_room_for(&names) {
        let text = "ERR not executed: the clients of this server have subscribed to too many patterns";
        return vec![reply::error(text)];
    }
    let confirm = |name| {
        subscription.add(topic, &name);
        confirmation(["subscribe", "psubscribe", "ssubscribe"], Value::Bulk(name), topic, subscription)
    };
    names.into_iter().map(confirm).collect()
}

/// Handles `UNSUBSCRIBE`, `PUNSUBSCRIBE` or `SUNSUBSCRIBE`. No names stand for all.
pub fn unsubscribe<S>(topic: Topic, names: &[Bytes], subscription: &mut Subscription) -> Action<S> {
    const WORDS: [&str; 3] = ["unsubscribe", "punsubscribe", "sunsubscribe"];
    let names = if names.is_empty() { subscription.names(topic).cloned().collect() } else { names.to_vec() };
    if names.is_empty() {
        return Action::Reply(confirmation(WORDS, Value::Null, topic, subscription));
    }
    let confirm = |name| {
        subscription.remove(topic, &name);
        confirmation(WORDS, Value::Bulk(name), topic, subscription)
    };
    Action::Replies(names.into_iter().map(confirm).collect())
}

/// Confirms that a subscription has begun or ended, with the client's new number of subscriptions.
/// `words` has the first word for each kind of topic.
fn confirmation(words: [&'static str; 3], name: Value, topic: Topic, subscription: &Subscription) -> Value {
    let [channels, patterns, shard_channels] = subscription.counts();
    let count = if topic == Topic::ShardChannel { shard_channels } else { channels + patterns } as i64;
    Value::Push(vec![Value::Bulk(words[topic as usize].into()), name, Value::Integer(count)])
}

/// Encodes the messages that have arrived for a subscriber. `waker` is called when more arrive.
/// `output_bytes` counts the bytes in the output that the client hasn't taken.
///
/// # Errors
///
/// The reason for disconnecting the client: it reads too slowly, or has missed messages.
pub fn encode_messages<O: Sink>(
    subscription: &Subscription,
    waker: &Waker,
    protocol: Protocol,
    output: &mut O,
    output_bytes: fn(&O) -> usize,
) -> Result<(), &'static str> {
    encode_deliveries(subscription.take_deliveries(waker)?, subscription, protocol, output, output_bytes)
}

pub(crate) fn encode_deliveries<O: Sink>(
    deliveries: Vec<Delivery>,
    subscription: &Subscription,
    protocol: Protocol,
    output: &mut O,
    output_bytes: impl Fn(&O) -> usize,
) -> Result<(), &'static str> {
    // After `UNSUBSCRIBE`, the client would take a late message for the reply to a later request.
    for (pattern, message) in deliveries.into_iter().filter(|delivery| subscription.wants(delivery)) {
        let word = match pattern {
            Some(_) => "pmessage",
            None if message.audience == Audience::ShardChannel => "smessage",
            None => "message",
        };
        let parts =
            [word.into()].into_iter().chain(pattern).chain([message.channel.clone(), message.text.clone()]);
        pontoon_resp::encode(&Value::Push(parts.map(Value::Bulk).collect()), protocol, output);
        if output_bytes(output) > MAILBOX_BYTES_MAX {
            return Err("the client takes its messages too slowly");
        }
    }
    Ok(())
}
