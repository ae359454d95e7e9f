//! Pub/sub commands, and updates to the [subscriber counts](crate::data::subscriptions). Messages
//! go through the log, so all subscribers receive them in the same order.

use std::collections::BTreeSet;

use bytes::Bytes;

use super::subcommands::{bad_option, help};
use crate::{
    Audience, Call, ClusterTime, Command, CommandError, Database, Failure, FixedLimit, NodeId, Reply, Topic,
    data::{
        collection::Table,
        subscriptions::{SUBSCRIPTION_LEASE_MS, SubscribingServer},
    },
    exec::spec::*,
    redis::{
        glob::{PATTERN_BYTES_MAX, matches_within},
        numbers::parse_unsigned,
    },
};

const FLAGS: Class = class(&[PUBSUB, LOADING, STALE, FAST]);
const SHOWS: Class = class(&[READONLY, PUBSUB, LOADING, STALE]);

pub(crate) const SPECS: &[Spec] = &[
    spec(120, "publish", 3, FLAGS, NO_KEYS, Publishes, |call| send(call, Audience::Channel))
        .takes("<channel> <message>")
        .summary("Sends a message to the subscribers of a channel"),
    spec(121, "spublish", 3, FLAGS, FIRST, Publishes, |call| send(call, Audience::ShardChannel))
        .takes("<channel> <message>")
        .summary("Sends a message to the subscribers of a shard channel"),
    container(122, "pubsub", class(&[]), SUBCOMMANDS).summary("Inspects subscriptions across all servers"),
    REPORT,
    CHECK_CHANNELS,
];

const SUBCOMMANDS: &[Spec] = &[
    spec(122, "pubsub|channels", -2, SHOWS, NO_KEYS, Inspects, |call| list(call, Topic::Channel))
        .takes("[<pattern>]")
        .summary("Returns the channels with subscribers"),
    help(122, "pubsub|help", class(&[LOADING, STALE])),
    spec(122, "pubsub|numpat", 2, SHOWS, NO_KEYS, Inspects, count_patterns)
        .summary("Returns the number of patterns with subscribers"),
    spec(122, "pubsub|numsub", -2, SHOWS, NO_KEYS, Inspects, |call| count_each(call, Topic::Channel))
        .takes("[<channel>...]")
        .summary("Returns the number of subscribers of channels"),
    spec(122, "pubsub|shardchannels", -2, SHOWS, NO_KEYS, Inspects, |call| list(call, Topic::ShardChannel))
        .takes("[<pattern>]")
        .summary("Returns the shard channels with subscribers"),
    spec(122, "pubsub|shardnumsub", -2, SHOWS, NO_KEYS, Inspects, |call| {
        count_each(call, Topic::ShardChannel)
    })
    .takes("[<channel>...]")
    .summary("Returns the number of subscribers of shard channels"),
];

const REPORT: Spec =
    spec(123, "subscriptions", -4, class(&[WRITE, INTERNAL]), NO_KEYS, Writes(BY_FUNCTION), report)
        .summary("Reports the subscribers of a server");

const CHECK_CHANNELS: Spec =
    spec(124, "check-channels", -2, SHOWS.and(INTERNAL).and(FAST), ALL, Inspects, |_| Ok(Reply::Integer(0)))
        .summary("Returns 0 if this shard has these shard channels");

/// How long a server's tables are retained after its lease ends, in milliseconds. Without this, the
/// first report after an outage would force all other servers to resend their counts.
const KEPT_MS: u64 = 60_000;

/// Maximum number of servers with tables. That's twice the number of members that a cluster can
/// have, so only former members have to make room.
const SERVERS_MAX: usize = 64;

/// Budget for matching a channel against one server's patterns, in byte comparisons: a base amount,
/// and an extra amount per byte of the channel name. The server disconnects subscribers beyond this
/// budget, so their patterns aren't counted.
const COMPARED_MAX: (u64, u64) = (1 << 20, 16);

/// Maximum number of byte comparisons of a `PUBSUB CHANNELS`.
const LIST_COMPARED_MAX: u64 = 1 << 24;

impl Command {
    /// Creates a read that checks the slots of shard channels the way `SPUBLISH` does. Panics if
    /// `names` is empty.
    pub fn check_channels(names: &[Bytes]) -> Command {
        Command::new(&CHECK_CHANNELS, Database::FIRST, names).expect("there's a channel")
    }

    /// Creates a report that updates a server's subscriber counts and renews its lease. A report
    /// marked as first replaces all earlier counts. The reply is 1, or 0 if the state now has no
    /// counts for this process, in which case the next report must be marked as first.
    pub fn report_subscriptions(
        node: NodeId,
        process: u64,
        is_first: bool,
        counts: &[(Topic, Bytes, u64)],
    ) -> Command {
        let mut args = Vec::from([node.0, process, is_first.into()].map(decimal));
        for (topic, name, count) in counts {
            args.extend([decimal(*topic as u64), name.clone(), decimal(*count)]);
        }
        Command::new(&REPORT, Database::FIRST, &args).expect("there are enough arguments")
    }

    /// Whether this is a server's [report](Command::report_subscriptions) of its subscribers.
    pub fn is_subscription_report(&self) -> bool {
        self.spec().number == REPORT.number
    }
}

/// `SUBSCRIPTIONS node process first {topic name count}...`
fn report(call: &mut Call) -> Result<Reply, Failure> {
    let args = call.args();
    let now = call.now();
    let node = NodeId(number(&args[0])?);
    let process = number(&args[1])?;
    let is_first = number(&args[2])? == 1;
    let mut servers = call.subscribing_servers()?;
    if !is_first && !servers.0.iter().any(|server| (server.node, server.process) == (node, process)) {
        return Ok(Reply::Integer(0));
    }
    servers.0.retain(|server| server.node != node);
    // The list is in the order of the latest reports.
    let is_gone = |(at, server): &(usize, &SubscribingServer)| {
        server.lease_end.0.saturating_add(KEPT_MS) < now.0 || at + SERVERS_MAX <= servers.0.len()
    };
    let gone = servers.0.iter().enumerate().filter(is_gone).map(|(_, server)| server.node);
    let gone: Vec<_> = gone.chain(is_first.then_some(node)).collect();
    call.save_subscribing_servers(&mut servers, &gone)?;
    let mut has_counts = false;
    for topic in Topic::ALL {
        let mut table = call.subscriber_counts(node, topic)?;
        let own = decimal(topic as u64);
        let changes = || args[3..].as_chunks::<3>().0.iter().filter(|[of, ..]| *of == own);
        for [_, name, count] in changes() {
            match number(count)? {
                0 => table.remove(call, name)?,
                _ => table.put(call, name, count)?,
            };
        }
        has_counts |= table.len() > 0;
        if changes().next().is_some() {
            call.save_subscriber_counts(node, topic, table)?;
        }
    }
    if has_counts {
        let lease_end = ClusterTime(now.0.saturating_add(SUBSCRIPTION_LEASE_MS));
        servers.0.push(SubscribingServer { node, process, lease_end });
        call.save_subscribing_servers(&mut servers, &[])?;
    }
    Ok(Reply::Integer(has_counts.into()))
}

/// Sends a message, and replies with the number of subscriptions that match it.
fn send(call: &mut Call, audience: Audience) -> Result<Reply, Failure> {
    let [channel, text] = call.args() else { return Err(call.spec().arity_error().into()) };
    call.send(audience, channel.clone(), text.clone())?;
    let mut receivers = 0_u64;
    for node in live_servers(call)? {
        let table = call.subscriber_counts(node, audience.into())?;
        receivers = receivers.saturating_add(count(call, &table, channel)?);
        if audience == Audience::Channel {
            receivers = receivers.saturating_add(count_by_patterns(call, node, channel)?);
        }
    }
    Ok(Reply::length(receivers))
}

fn count_by_patterns(call: &mut Call, node: NodeId, channel: &[u8]) -> Result<u64, Failure> {
    let compared_max = COMPARED_MAX.0 + COMPARED_MAX.1 * channel.len() as u64;
    let table = call.subscriber_counts(node, Topic::Pattern)?;
    let mut compared = 0;
    let mut receivers = 0_u64;
    table.visit(call, &mut |call, entry| {
        let (pattern, count) = table.pair(call, entry)?;
        if matches_within(&pattern, channel, &mut compared, compared_max) {
            receivers = receivers.saturating_add(number(&count)?);
        }
        Ok(compared <= compared_max)
    })?;
    call.spend_on_elements(4 * table.len() + compared / 8)?;
    Ok(receivers)
}

/// `PUBSUB NUMSUB [channel ...]`
fn count_each(call: &mut Call, topic: Topic) -> Result<Reply, Failure> {
    let tables = tables(call, topic)?;
    let mut replies = Vec::new();
    for name in &call.args()[1..] {
        let mut sum = 0_u64;
        for table in &tables {
            sum = sum.saturating_add(count(call, table, name)?);
        }
        replies.extend([call.text(name.clone())?, Reply::length(sum)]);
    }
    Ok(Reply::Array(replies))
}

fn count_patterns(call: &mut Call) -> Result<Reply, Failure> {
    Ok(Reply::length(names(call, Topic::Pattern, b"*")?.len() as u64))
}

/// `PUBSUB CHANNELS [pattern]`
fn list(call: &mut Call, topic: Topic) -> Result<Reply, Failure> {
    let pattern = match &call.args()[1..] {
        [] => &b"*"[..],
        [pattern] if pattern.len() <= PATTERN_BYTES_MAX => pattern,
        [_] => {
            return Err(FixedLimit::PatternBytes
                .error("ERR not executed: patterns are limited to 4,096 bytes")
                .into());
        }
        _ => return Err(bad_option(call).into()),
    };
    let names = names(call, topic, pattern)?;
    names.into_iter().map(|name| call.text(name)).collect::<Result<_, _>>().map(Reply::Array)
}

/// The matching names to which a client of any server has subscribed.
fn names(call: &mut Call, topic: Topic, pattern: &[u8]) -> Result<BTreeSet<Bytes>, Failure> {
    let mut names = BTreeSet::new();
    let mut compared = 0;
    let mut bytes = 0;
    for table in tables(call, topic)? {
        table.visit(call, &mut |call, entry| {
            let name = table.member(call, entry)?;
            let before = compared;
            if pattern == b"*" || matches_within(pattern, &name, &mut compared, LIST_COMPARED_MAX) {
                bytes += name.len();
                names.insert(name);
            }
            call.spend_on_elements(4 + (compared - before) / 8)?;
            call.check_memory(bytes)?;
            match compared <= LIST_COMPARED_MAX {
                true => Ok(true),
                false => {
                    Err(FixedLimit::PatternWork.error("ERR not executed: the pattern takes too long").into())
                }
            }
        })?;
    }
    Ok(names)
}

/// The servers whose subscribers count.
fn live_servers(call: &mut Call) -> Result<Vec<NodeId>, Failure> {
    let servers = call.subscribing_servers()?.0.into_iter();
    Ok(servers.filter(|server| server.lease_end > call.now()).map(|server| server.node).collect())
}

fn tables(call: &mut Call, topic: Topic) -> Result<Vec<Table>, Failure> {
    live_servers(call)?.into_iter().map(|node| call.subscriber_counts(node, topic)).collect()
}

fn count(call: &mut Call, table: &Table, name: &[u8]) -> Result<u64, Failure> {
    let Some(entry) = table.find(call, name)? else { return Ok(0) };
    Ok(number(&table.pair(call, &entry)?.1)?)
}

fn decimal(number: u64) -> Bytes {
    number.to_string().into()
}

fn number(digits: &[u8]) -> Result<u64, CommandError> {
    parse_unsigned(digits).ok_or(CommandError::NOT_AN_INTEGER)
}
