//! Subscriptions to channels and patterns. `PUBLISH` itself is a command of the state machine.

use std::collections::BTreeSet;

use bytes::Bytes;
use pontoon_connection::{
    notify::{Subscription, Topic},
    pubsub,
};
use pontoon_kv::{
    glob::{PATTERN_BYTES_MAX, matches_within},
    registry::*,
};
use pontoon_wire::resp::{Protocol, Value};

use super::{Action, Handler, Reject, ServerCommand, command, container, help, text};
use crate::client::{reply, service::Service, state::ConnectionState};

const FLAGS: Class = class(&[PUBSUB, LOADING, STALE]);
const OWN: Class = FLAGS.and(NOSCRIPT).and(FOR_SUBSCRIBERS);

/// The first three commands are in the order of [`Topic::ALL`].
pub(super) const COMMANDS: &[ServerCommand] = &[
    command("subscribe", -2, OWN, Handler::Action(subscribe))
        .on(NO_KEYS, Subscribes)
        .summary("Subscribes to channels"),
    command("psubscribe", -2, OWN, Handler::Action(psubscribe))
        .on(NO_KEYS, SubscribesToPatterns)
        .summary("Subscribes to all channels that match a pattern"),
    command("ssubscribe", -2, OWN, Handler::Action(ssubscribe))
        .on(ALL, Subscribes)
        .summary("Subscribes to shard channels"),
    command("unsubscribe", -1, OWN, Handler::Action(unsubscribe))
        .summary("Ends subscriptions to channels, or all of them"),
    command("punsubscribe", -1, OWN, Handler::Action(punsubscribe))
        .summary("Ends subscriptions to patterns, or all of them"),
    command("sunsubscribe", -1, OWN, Handler::Action(sunsubscribe))
        .on(ALL, Inspects)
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

pub(crate) fn is_subscriber(state: &ConnectionState) -> bool {
    state.subscription.as_ref().is_some_and(|subscription| !subscription.is_empty())
}

fn subscribe(words: &[Bytes], _: &mut ConnectionState, _: &Service) -> Result<Action, Reject> {
    Ok(pubsub::subscribe(Topic::Channel, &words[1..], permit))
}

fn psubscribe(words: &[Bytes], _: &mut ConnectionState, _: &Service) -> Result<Action, Reject> {
    Ok(pubsub::subscribe(Topic::Pattern, &words[1..], permit))
}

fn ssubscribe(words: &[Bytes], _: &mut ConnectionState, _: &Service) -> Result<Action, Reject> {
    Ok(pubsub::subscribe(Topic::ShardChannel, &words[1..], permit))
}

/// Checks the user's rights again, which may have changed while this server caught up.
pub(super) fn permit<'a>(
    state: &'a mut ConnectionState,
    topic: Topic,
    names: &[Bytes],
) -> Result<&'a mut Subscription, Value> {
    if !names.is_empty() {
        state.check(&COMMANDS[topic as usize].spec, names).map_err(reply::error)?;
    }
    Ok(state.subscription())
}

fn unsubscribe(words: &[Bytes], state: &mut ConnectionState, _: &Service) -> Result<Action, Reject> {
    Ok(pubsub::unsubscribe(Topic::Channel, &words[1..], state.subscription()))
}

fn punsubscribe(words: &[Bytes], state: &mut ConnectionState, _: &Service) -> Result<Action, Reject> {
    Ok(pubsub::unsubscribe(Topic::Pattern, &words[1..], state.subscription()))
}

fn sunsubscribe(words: &[Bytes], state: &mut ConnectionState, _: &Service) -> Result<Action, Reject> {
    Ok(pubsub::unsubscribe(Topic::ShardChannel, &words[1..], state.subscription()))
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
