//! The `CLIENT` subcommands for client-side caching. See [`pontoon_connection::tracking`].

use std::{sync::Arc, time::Duration};

use bytes::Bytes;
use pontoon_connection::tracking::{Options, Tracking};
use pontoon_replica::Answer;
use pontoon_resp::Reply;
use tokio::time::Instant;

use super::{
    Action, Reject,
    client::{SUBCOMMANDS, on, yes},
    slots::needs_one_shard,
    words::{bulk, integer, text},
};
use crate::{
    client::{service::Service, state::ConnectionState},
    net::time::next_period,
};

/// Pause between two checks that a server with caching clients has all committed entries.
const PROBE_PAUSE: Duration = Duration::from_millis(500);

/// Invalidates all client-side caches whenever reads have been failing for a full request timeout.
///
/// A server stays in service as long as it hears from the leader, even if it receives no entries or
/// lags far behind. In that state it can't tell which keys have changed.
pub(crate) async fn expire_caches(service: Arc<Service>) {
    let trackers = service.core.trackers();
    let mut fresh_at = Instant::now();
    loop {
        next_period(PROBE_PAUSE).await;
        let asked_at = Instant::now();
        if !trackers.exist() || matches!(service.core.probe().await, Answer::Reply(_)) {
            fresh_at = asked_at;
        } else if fresh_at.elapsed() >= service.settings.request_timeout {
            trackers.invalidate_all();
            fresh_at = Instant::now();
        }
    }
}

/// Returns a client's flags for `CLIENT LIST`, and its reply to `CLIENT GETREDIR`.
pub(crate) fn summary(tracking: &Tracking) -> (&'static str, i64) {
    let Some(options) = tracking.options() else { return ("", -1) };
    let flags = match (tracking.is_redirect_broken(), options.is_broadcast) {
        (false, false) => "t",
        (false, true) => "tB",
        (true, false) => "tR",
        (true, true) => "tRB",
    };
    (flags, options.redirect.as_ref().map_or(0, |(id, _)| id.cast_signed()))
}

/// Ends the effect of `CLIENT CACHING` before a new request. As in Redis, it lasts through other
/// subcommands of `CLIENT`, and then for one command or one transaction.
pub(super) fn on_request(state: &mut ConnectionState) {
    if state.tracking.is_exception()
        && state.transaction.queue.is_none()
        && !SUBCOMMANDS.iter().any(|subcommand| subcommand.spec == *state.command)
    {
        state.tracking.set_exception(false);
    }
}

/// `CLIENT TRACKING ON|OFF [option...]`
pub(super) fn switch(
    words: &[Bytes],
    state: &mut ConnectionState,
    service: &Service,
) -> Result<Action, Reject> {
    set(words, state, service).map(|()| Action::Reply(Reply::Ok))
}

/// Handles `CLIENT TRACKING` in a transaction. By then, its reads were executed without tracking.
pub(super) fn switch_queued(
    words: &[Bytes],
    state: &mut ConnectionState,
    service: &Service,
) -> Result<Reply, Reject> {
    set(words, state, service)?;
    state.tracking.invalidate_all();
    Ok(Reply::Ok)
}

fn set(words: &[Bytes], state: &mut ConnectionState, service: &Service) -> Result<(), Reject> {
    let mut options = Options::default();
    let mut rest = words[3..].iter();
    while let Some(option) = rest.next() {
        match &*text(option) {
            "bcast" => options.is_broadcast = true,
            "optin" => options.is_opt_in = true,
            "optout" => options.is_opt_out = true,
            "noloop" => options.skips_own_writes = true,
            "prefix" => options.prefixes.push(Bytes::copy_from_slice(rest.next().ok_or(Reject::Syntax)?)),
            "redirect" => {
                let id = rest.next().ok_or(Reject::Syntax)?;
                if options.redirect.is_some() {
                    return Err(error("A client can only redirect to a single other client"));
                }
                if state.proxy.is_some() {
                    let text = "ERR not executed: with cluster-mode strict, REDIRECT doesn't work through the proxy; \
                                use RESP3 without it";
                    needs_one_shard(state.command, state.database, &state.service, text)?;
                }
                // Other servers have clients, too.
                let missing = || error("The client ID you want redirect to does not exist on this server");
                let target = service.clients.get(integer::<i64>(id)?.cast_unsigned()).ok_or_else(missing)?;
                options.redirect = Some((target.id(), target.redirected.clone()));
            }
            _ => return Err(Reject::Syntax),
        }
    }
    if on(&words[2])? {
        return state.tracking.turn_on(options).map_err(Reject::Other);
    }
    state.tracking.turn_off();
    Ok(())
}

/// `CLIENT CACHING YES|NO`
pub(super) fn caching(words: &[Bytes], state: &mut ConnectionState, _: &Service) -> Result<Action, Reject> {
    let options = state.tracking.options().ok_or_else(|| {
        error(
            "CLIENT CACHING can be called only when the client is in tracking mode with OPTIN or OPTOUT mode \
             enabled",
        )
    })?;
    let (is_valid, word, mode) = match yes(&words[2])? {
        true => (options.is_opt_in, "YES", "OPTIN"),
        false => (options.is_opt_out, "NO", "OPTOUT"),
    };
    if !is_valid {
        return Err(error(&format!(
            "CLIENT CACHING {word} is only valid when tracking is enabled in {mode} mode."
        )));
    }
    state.tracking.set_exception(true);
    Ok(Action::Reply(Reply::Ok))
}

/// `CLIENT GETREDIR`
pub(super) fn redirection(_: &[Bytes], state: &mut ConnectionState, _: &Service) -> Result<Reply, Reject> {
    Ok(Reply::Integer(summary(&state.tracking).1))
}

/// `CLIENT TRACKINGINFO`
pub(super) fn info(_: &[Bytes], state: &mut ConnectionState, _: &Service) -> Result<Reply, Reject> {
    let tracking = &state.tracking;
    let options = tracking.options().cloned().unwrap_or_default();
    let flags = [
        (true, if tracking.options().is_some() { "on" } else { "off" }),
        (options.is_broadcast, "bcast"),
        (options.is_opt_in, "optin"),
        (options.is_opt_in && tracking.is_exception(), "caching-yes"),
        (options.is_opt_out, "optout"),
        (options.is_opt_out && tracking.is_exception(), "caching-no"),
        (options.skips_own_writes, "noloop"),
        (tracking.is_redirect_broken(), "broken_redirect"),
    ];
    let flags = flags.into_iter().filter(|(is_set, _)| *is_set).map(|(_, flag)| bulk(flag));
    Ok(Reply::Map(vec![
        (bulk("flags"), Reply::Set(flags.collect())),
        (bulk("redirect"), Reply::Integer(summary(tracking).1)),
        (bulk("prefixes"), Reply::Array(options.prefixes.into_iter().map(Reply::Bytes).collect())),
    ]))
}

fn error(text: &str) -> Reject {
    Reject::Other(format!("ERR {text}"))
}
