//! Subscriptions to channels and patterns. `PUBLISH` and `PUBSUB` belong to the state machine.

use std::{
    future::poll_fn,
    task::Poll,
    time::{Duration, Instant, UNIX_EPOCH},
};

use bytes::Bytes;
use pontoon_connection::{
    notify::{Reporter, Subscription, Topic},
    pubsub,
};
use pontoon_kv::registry::{self, *};
use pontoon_resp::{Protocol, Reply};
use tokio::time::{sleep_until, timeout};

use super::{
    Action, Reject,
    slots::check_channels,
    table::{Handler, ServerCommand, command, resolve},
};
use crate::{
    client::{reply, service::Service, state::ConnectionState},
    net::future::wait,
    peer::Following,
};

const OWN: Class = class(&[PUBSUB, LOADING, STALE, NOSCRIPT, FOR_SUBSCRIBERS]);

/// How long cross-shard feeds stay open after the last subscriber leaves, in case another arrives.
const FEEDS_LINGER: Duration = Duration::from_secs(10);

/// How long a stopping server waits for the withdrawal of its counts, if a quorum seems to be up.
/// Tested by `server/tests/client_subscribers.rs: a_stopping_server_withdraws_its_subscribers`.
const WITHDRAWAL_TIMEOUT: Duration = Duration::from_millis(250);

/// The first three commands are in the order of [`Topic::ALL`].
pub(super) const COMMANDS: &[ServerCommand] = &[
    command("subscribe", -2, OWN, Handler::Action(subscribe))
        .on(NO_KEYS, Subscribes)
        .takes("<channel>...")
        .summary("Subscribes to channels"),
    command("psubscribe", -2, OWN, Handler::Action(psubscribe))
        .on(NO_KEYS, SubscribesToPatterns)
        .takes("<pattern>...")
        .summary("Subscribes to all channels that match a pattern"),
    command("ssubscribe", -2, OWN, Handler::Action(ssubscribe))
        .on(ALL, Subscribes)
        .takes("<channel>...")
        .summary("Subscribes to shard channels"),
    command("unsubscribe", -1, OWN, Handler::Action(unsubscribe))
        .takes("[<channel>...]")
        .summary("Unsubscribes from the given channels, or from all"),
    command("punsubscribe", -1, OWN, Handler::Action(punsubscribe))
        .takes("[<pattern>...]")
        .summary("Unsubscribes from the given patterns, or from all"),
    command("sunsubscribe", -1, OWN, Handler::Action(sunsubscribe))
        .on(ALL, Inspects)
        .takes("[<channel>...]")
        .summary("Unsubscribes from the given shard channels, or from all"),
];

/// Creates the reporter of this process's subscriptions.
pub(crate) fn new_reporter(service: &Service) -> Reporter {
    let process = UNIX_EPOCH.elapsed().map_or(0, |time| time.as_micros() as u64);
    Reporter::new(service.core.subscribers().clone(), service.settings.node, process)
}

/// Keeps the cluster informed of this server's subscriptions. Runs until the server stops.
///
/// A subscription is confirmed only after it has been reported, so this is also where it waits for
/// the feeds from other shards.
pub(crate) async fn report_subscriptions(service: &Service, reporter: &mut Reporter) {
    let now = || -> Instant { tokio::time::Instant::now().into_std() };
    let mut handle = None;
    // The feeds, and the time at which they end if they have no subscribers.
    let mut feeds: Option<(Following, Instant)> = None;
    let wants_feeds = || service.core.subscribers().want_other_shards();
    loop {
        let due = wait(reporter.wake_at().map(|at| sleep_until(at.into())));
        let feeds_end = feeds.as_ref().filter(|_| !wants_feeds()).map(|(_, end)| *end);
        let next = poll_fn(|context| {
            reporter.next_request(now(), context.waker()).map_or(Poll::Pending, Poll::Ready)
        });
        let request = tokio::select! {
            request = next => request,
            () = due => continue,
            () = wait(feeds_end.map(|at| sleep_until(at.into()))) => {
                feeds.take_if(|_| !wants_feeds());
                continue;
            }
        };
        let needs_feeds = wants_feeds();
        if needs_feeds && let Some(peers) = service.peers.get() {
            let following =
                feeds.take().map_or_else(|| peers.follow_shards(service.core.clone()), |(it, _)| it);
            feeds = Some((following, now() + FEEDS_LINGER));
        }
        let answer = handle.get_or_insert_with(|| service.core.connect()).ask(request).await;
        if needs_feeds && let Some((following, _)) = &mut feeds {
            following.await_feeds().await;
        }
        reporter.on_answer(&answer, now());
    }
}

/// Removes this server's subscribers from the counts. If that fails, their lease ends later.
pub(crate) async fn withdraw_subscriptions(service: &Service, reporter: Reporter) {
    let status = service.core.status();
    let is_reachable = |node| node == service.settings.node || status.connected.contains(&node);
    if status.replica.membership.is_quorum(is_reachable)
        && let Some(report) = reporter.withdraw()
    {
        let _ = timeout(WITHDRAWAL_TIMEOUT, service.core.connect().ask(report)).await;
    }
}

/// Refuses most commands of a RESP2 client with subscriptions, because the client couldn't
/// distinguish the replies from messages.
pub(super) fn check(words: &[Bytes], state: &ConnectionState) -> Result<(), Reject> {
    if !is_subscriber(state) || state.protocol == Protocol::Resp3 {
        return Ok(());
    }
    // As in Redis, an unknown command or a wrong number of arguments is reported first.
    let spec = match registry::find(&words[0]) {
        Some(spec) => spec.resolve(&words[1..])?,
        None => &resolve(words)?.spec,
    };
    if spec.has(FOR_SUBSCRIBERS) {
        return Ok(());
    }
    let name = spec.name;
    Err(Reject::Other(format!(
        "ERR Can't execute '{name}': only (P|S)SUBSCRIBE / (P|S)UNSUBSCRIBE / PING / QUIT / RESET are allowed \
         in this context"
    )))
}

pub(crate) fn is_subscriber(state: &ConnectionState) -> bool {
    state.subscription.as_ref().is_some_and(|subscription| !subscription.is_empty())
}

/// Whether the client is waiting for the confirmation of a subscription change.
pub(super) fn is_changing(state: &ConnectionState) -> bool {
    state.subscription.as_ref().is_some_and(Subscription::is_changing)
}

fn subscribe(words: &[Bytes], state: &mut ConnectionState, _: &Service) -> Result<Action, Reject> {
    Ok(pubsub::subscribe(Topic::Channel, &words[1..], state.replay_time, permit))
}

fn psubscribe(words: &[Bytes], state: &mut ConnectionState, _: &Service) -> Result<Action, Reject> {
    Ok(pubsub::subscribe(Topic::Pattern, &words[1..], state.replay_time, permit))
}

/// Handles `SSUBSCRIBE`. Slots aren't checked for a proxy, which subscribes on every shard.
fn ssubscribe(words: &[Bytes], state: &mut ConnectionState, service: &Service) -> Result<Action, Reject> {
    if state.sees_cluster() {
        check_channels(&words[1..], state, service)?;
        return Ok(pubsub::subscribe_in_slot(&words[1..], permit));
    }
    Ok(pubsub::subscribe(Topic::ShardChannel, &words[1..], state.replay_time, permit))
}

/// Checks the user's permissions again, which may have changed while this server caught up.
pub(super) fn permit<'a>(
    state: &'a mut ConnectionState,
    topic: Topic,
    names: &[Bytes],
) -> Result<&'a mut Subscription, Reply> {
    if !names.is_empty() {
        state.check(&COMMANDS[topic as usize].spec, names).map_err(reply::error)?;
    }
    Ok(state.subscription())
}

fn unsubscribe(words: &[Bytes], _: &mut ConnectionState, _: &Service) -> Result<Action, Reject> {
    Ok(pubsub::unsubscribe(Topic::Channel, &words[1..], permit))
}

fn punsubscribe(words: &[Bytes], _: &mut ConnectionState, _: &Service) -> Result<Action, Reject> {
    Ok(pubsub::unsubscribe(Topic::Pattern, &words[1..], permit))
}

fn sunsubscribe(words: &[Bytes], _: &mut ConnectionState, _: &Service) -> Result<Action, Reject> {
    Ok(pubsub::unsubscribe(Topic::ShardChannel, &words[1..], permit))
}
