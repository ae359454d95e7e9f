//! Subscriptions to channels and patterns. `PUBLISH` itself is a command of the state machine.

use std::{collections::BTreeSet, io};

use bytes::Bytes;
use pontoon_connection::notify::{Delivery, MAILBOX_BYTES_MAX, Subscription, Topic};
use pontoon_kv::{
    Audience, Command, Reply,
    glob::{PATTERN_BYTES_MAX, matches_within},
    registry::*,
};
use pontoon_replica::Request;
use pontoon_wire::resp::{self, Protocol, Value};

use super::{
    Action, Continuation, Handler, Reject, ServerCommand, bulk, command, container, copies, help, text,
};
use crate::client::{connection::output::Output, reply, service::Service, state::ConnectionState};

const FLAGS: Class = class(&[PUBSUB, LOADING, STALE]);
const OWN: Class = FLAGS.and(NOSCRIPT).and(FOR_SUBSCRIBERS);

/// Maximum length of a channel's name or a pattern. Long patterns would be expensive, because each
/// message is compared with all patterns.
const NAME_BYTES_MAX: usize = 4096;

pub(super) const COMMANDS: &[ServerCommand] = &[
    command("subscribe", -2, OWN, Handler::Action(subscribe))
        .on(NO_KEYS, Subscribes)
        .summary("Subscribes to channels"),
    command("psubscribe", -2, OWN, Handler::Action(psubscribe))
        .on(NO_KEYS, SubscribesToPatterns)
        .summary("Subscribes to all channels that match a pattern"),
    command("ssubscribe", -2, OWN, Handler::Action(ssubscribe))
        .on(NO_KEYS, Subscribes)
        .summary("Subscribes to shard channels"),
    command("unsubscribe", -1, OWN, Handler::Action(unsubscribe))
        .summary("Ends subscriptions to channels, or all of them"),
    command("punsubscribe", -1, OWN, Handler::Action(punsubscribe))
        .summary("Ends subscriptions to patterns, or all of them"),
    command("sunsubscribe", -1, OWN, Handler::Action(sunsubscribe))
        .summary("Ends subscriptions to shard channels, or all of them"),
    container("pubsub", SUBCOMMANDS).summary("Shows the subscriptions of all servers' clients"),
];

const SUBCOMMANDS: &[ServerCommand] = &[
    command("pubsub|channels", -2, FLAGS, Handler::All(channels, union))
        .takes("[<pattern>]")
        .summary("Returns the channels with subscribers"),
    help("pubsub|help"),
    command("pubsub|numpat", 2, FLAGS, Handler::All(patterns, count_all))
        .summary("Returns the number of patterns with subscribers"),
    command("pubsub|numsub", -2, FLAGS, Handler::All(count_subscribers, add_up))
        .takes("[<channel>...]")
        .summary("Returns the number of subscribers of channels"),
    command("pubsub|shardchannels", -2, FLAGS, Handler::All(shard_channels, union))
        .takes("[<pattern>]")
        .summary("Returns the shard channels with subscribers"),
    command("pubsub|shardnumsub", -2, FLAGS, Handler::All(count_shard_subscribers, add_up))
        .takes("[<channel>...]")
        .summary("Returns the number of subscribers of shard channels"),
];

/// Refuses most commands of a RESP2 client with subscriptions, because the client couldn't
/// distinguish the replies from messages.
pub(super) fn check(words: &[Bytes], state: &ConnectionState) -> Result<(), Reject> {
    if !is_subscriber(state) || state.protocol == Protocol::Resp3 {
        return Ok(());
    }
    if super::find_server_command(&words[0]).is_some_and(|found| found.spec.has(FOR_SUBSCRIBERS)) {
        return Ok(());
    }
    let name = text(&words[0]);
    Err(Reject::Other(format!(
        "ERR Can't execute '{name}': only (P|S)SUBSCRIBE / (P|S)UNSUBSCRIBE / PING / QUIT / RESET are allowed \
         in this context"
    )))
}

pub(super) fn is_subscriber(state: &ConnectionState) -> bool {
    state.subscription.as_ref().is_some_and(|subscription| !subscription.is_empty())
}

fn subscribe(words: &[Bytes], state: &mut ConnectionState, service: &Service) -> Result<Action, Reject> {
    catch_up(Topic::Channel, words, state, service)
}

fn psubscribe(words: &[Bytes], state: &mut ConnectionState, service: &Service) -> Result<Action, Reject> {
    catch_up(Topic::Pattern, words, state, service)
}

fn ssubscribe(words: &[Bytes], state: &mut ConnectionState, service: &Service) -> Result<Action, Reject> {
    catch_up(Topic::ShardChannel, words, state, service)
}

/// Executes a read before subscribing. So this server has applied all earlier log entries, and
/// delivers no message that was published before the subscription.
fn catch_up(
    topic: Topic,
    words: &[Bytes],
    state: &mut ConnectionState,
    service: &Service,
) -> Result<Action, Reject> {
    let names = copies(&words[1..]);
    if names.iter().any(|name| name.len() > NAME_BYTES_MAX) {
        let text = format!("ERR not executed: a channel's name may have up to {NAME_BYTES_MAX} bytes");
        return Err(Reject::Other(text));
    }
    let subscribers = service.core.subscribers();
    state.subscription.get_or_insert_with(|| Subscription::new(subscribers.clone()));
    let read = Request::Plain(Command::exists([Bytes::new()]));
    Ok(Action::Continued(read, Continuation::Subscribe(topic, names)))
}

pub(super) fn on_caught_up(
    topic: Topic,
    names: &[Bytes],
    reply: Reply,
    state: &mut ConnectionState,
    service: &Service,
) -> Vec<Value> {
    if let Reply::Error(_) = reply {
        return vec![reply::executed(reply)];
    }
    // The user's rights may have changed meanwhile.
    if let Err(denied) = state.check(state.command, names) {
        return vec![reply::error(denied)];
    }
    if topic == Topic::Pattern && !service.core.subscribers().have_room_for(names) {
        let text = "ERR not executed: the clients of this server have subscribed to too many patterns";
        return vec![reply::error(text)];
    }
    let word = match topic {
        Topic::Channel => "subscribe",
        Topic::Pattern => "psubscribe",
        Topic::ShardChannel => "ssubscribe",
    };
    let subscription = state.subscription.as_mut().expect("the request has created it");
    let mut replies = Vec::with_capacity(names.len());
    for name in names {
        subscription.add(topic, name);
        replies.push(confirmation(word, Value::Bulk(name.clone()), topic, subscription));
    }
    replies
}

/// Confirms that a subscription has begun or ended, with the client's new number of subscriptions.
fn confirmation(word: &'static str, name: Value, topic: Topic, subscription: &Subscription) -> Value {
    let [channels, patterns, shard_channels] = subscription.counts();
    let count = if topic == Topic::ShardChannel { shard_channels } else { channels + patterns } as i64;
    Value::Push(vec![bulk(word), name, Value::Integer(count)])
}

fn unsubscribe(words: &[Bytes], state: &mut ConnectionState, service: &Service) -> Result<Action, Reject> {
    end(Topic::Channel, "unsubscribe", words, state, service)
}

fn punsubscribe(words: &[Bytes], state: &mut ConnectionState, service: &Service) -> Result<Action, Reject> {
    end(Topic::Pattern, "punsubscribe", words, state, service)
}

fn sunsubscribe(words: &[Bytes], state: &mut ConnectionState, service: &Service) -> Result<Action, Reject> {
    end(Topic::ShardChannel, "sunsubscribe", words, state, service)
}

fn end(
    topic: Topic,
    word: &'static str,
    words: &[Bytes],
    state: &mut ConnectionState,
    service: &Service,
) -> Result<Action, Reject> {
    let subscribers = service.core.subscribers();
    let subscription = state.subscription.get_or_insert_with(|| Subscription::new(subscribers.clone()));
    let names = match &words[1..] {
        [] => subscription.names(topic).cloned().collect(),
        names => names.to_vec(),
    };
    if names.is_empty() {
        return Ok(Action::Reply(confirmation(word, Value::Null, topic, subscription)));
    }
    let mut replies = Vec::with_capacity(names.len());
    for name in names {
        subscription.remove(topic, &name);
        replies.push(confirmation(word, Value::Bulk(name), topic, subscription));
    }
    Ok(Action::Replies(replies))
}

/// Encodes published messages for a subscriber. Fails if the client reads its messages too slowly.
pub(crate) fn encode(
    deliveries: Vec<Delivery>,
    state: &ConnectionState,
    output: &mut Output,
) -> io::Result<()> {
    // After `UNSUBSCRIBE`, the client would take a late message for the reply to a later request.
    let is_wanted = |delivery: &Delivery| state.subscription.as_ref().is_some_and(|own| own.wants(delivery));
    for (pattern, message) in deliveries.into_iter().filter(is_wanted) {
        let word = match pattern {
            Some(_) => "pmessage",
            None if message.audience == Audience::ShardChannel => "smessage",
            None => "message",
        };
        let pattern = pattern.map(Value::Bulk);
        let parts = [bulk(word)].into_iter().chain(pattern);
        let parts = parts.chain([&message.channel, &message.text].map(|part| Value::Bulk(part.clone())));
        resp::encode(&Value::Push(parts.collect()), state.protocol, output);
        if output.len() > MAILBOX_BYTES_MAX {
            return Err(io::Error::other("the client takes its messages too slowly"));
        }
    }
    Ok(())
}

fn channels(words: &[Bytes], _: Option<&mut ConnectionState>, service: &Service) -> Result<Value, Reject> {
    list(Topic::Channel, words, service)
}

fn shard_channels(
    words: &[Bytes],
    _: Option<&mut ConnectionState>,
    service: &Service,
) -> Result<Value, Reject> {
    list(Topic::ShardChannel, words, service)
}

fn list(topic: Topic, words: &[Bytes], service: &Service) -> Result<Value, Reject> {
    let pattern = match &words[2..] {
        [] => &b"*"[..],
        [pattern] => pattern,
        _ => return Err(Reject::Syntax),
    };
    /// Maximum number of byte comparisons. Each comparison keeps a network thread busy for about a
    /// nanosecond.
    const COMPARED_MAX: u64 = 1 << 24;
    if pattern.len() > PATTERN_BYTES_MAX {
        return Err(Reject::Other("ERR not executed: a pattern has up to 4,096 bytes".to_string()));
    }
    let mut compared = 0;
    let mut channels = service.core.subscribers().channels(topic);
    channels.retain(|channel| matches_within(pattern, channel, &mut compared, COMPARED_MAX));
    if compared > COMPARED_MAX {
        return Err(Reject::Other("ERR not executed: the pattern takes too long".to_string()));
    }
    Ok(Value::Array(channels.into_iter().map(Value::Bulk).collect()))
}

fn patterns(_: &[Bytes], _: Option<&mut ConnectionState>, service: &Service) -> Result<Value, Reject> {
    let patterns = service.core.subscribers().channels(Topic::Pattern).into_iter();
    Ok(Value::Array(patterns.map(Value::Bulk).collect()))
}

/// The names in all replies, without duplicates.
fn union(replies: Vec<Value>) -> Value {
    let names = replies.into_iter().flat_map(elements).filter_map(|name| match name {
        Value::Bulk(name) => Some(name),
        _ => None,
    });
    Value::Array(names.collect::<BTreeSet<_>>().into_iter().map(Value::Bulk).collect())
}

fn count_all(replies: Vec<Value>) -> Value {
    Value::Integer(elements(union(replies)).len() as i64)
}

fn elements(reply: Value) -> Vec<Value> {
    if let Value::Array(elements) = reply { elements } else { Vec::new() }
}

fn count_subscribers(
    words: &[Bytes],
    _: Option<&mut ConnectionState>,
    service: &Service,
) -> Result<Value, Reject> {
    Ok(count(Topic::Channel, words, service))
}

fn count_shard_subscribers(
    words: &[Bytes],
    _: Option<&mut ConnectionState>,
    service: &Service,
) -> Result<Value, Reject> {
    Ok(count(Topic::ShardChannel, words, service))
}

fn count(topic: Topic, words: &[Bytes], service: &Service) -> Value {
    let subscribers = |name| Value::Integer(service.core.subscribers().count(topic, name) as i64);
    Value::Array(words[2..].iter().flat_map(|name| [Value::Bulk(name.clone()), subscribers(name)]).collect())
}

/// Adds up the numbers of subscribers. All replies list the same channels.
fn add_up(replies: Vec<Value>) -> Value {
    let mut replies = replies.into_iter().map(elements);
    let mut sums = replies.next().unwrap_or_default();
    for reply in replies {
        for pair in sums.iter_mut().zip(reply) {
            if let (Value::Integer(sum), Value::Integer(count)) = pair {
                *sum += count;
            }
        }
    }
    Value::Array(sums)
}
