//! The `MONITOR` command, and the rules for which requests it shows.

use std::mem;

use bytes::Bytes;
use pontoon_connection::{copies, reply::Outcome};
use pontoon_kv::registry::*;
use pontoon_resp::Reply;

use super::{
    Action, Reject, admin,
    table::{Handler, ServerCommand, command},
};
use crate::client::{
    service::Service,
    state::{ConnectionState, NO_COMMAND},
};

pub(super) const COMMANDS: &[ServerCommand] =
    &[command("monitor", 1, class(&[ADMIN, NOSCRIPT, LOADING, STALE]), Handler::Action(monitor))
        .audited()
        .summary("Shows the requests of this server's clients")];

fn monitor(_: &[Bytes], state: &mut ConnectionState, service: &Service) -> Result<Action, Reject> {
    state.check_direct("connect to each server")?;
    if state.monitor.is_some() {
        // Redis ignores the request, too.
        return Ok(Action::Replies(Vec::new()));
    }
    state.monitor = Some(service.monitors.add());
    Ok(Action::Reply(Reply::Ok))
}

/// Shows a request to all monitors. As in Redis, admin commands and rejected commands are hidden,
/// and a transaction's commands appear at `EXEC`.
pub(super) fn show(
    words: &[Bytes],
    action: &Result<Action, Reject>,
    state: &mut ConnectionState,
    service: &Service,
) {
    let has_ended = state.transaction.queue.as_ref().is_none_or(|queue| queue.is_broken);
    let queued = if has_ended { mem::take(&mut state.monitored) } else { Vec::new() };
    if !service.monitors.exist() || state.command.has(ADMIN) || *state.command == NO_COMMAND {
        return;
    }
    if *state.command == admin::STATUS {
        return;
    }
    match action {
        Ok(Action::Queued) if has_ended => return,
        Ok(Action::Queued) => return state.monitored.push(copies(words)),
        Ok(Action::Request(_) | Action::Task(_)) => {
            queued.iter().for_each(|words| service.monitors.show(words, state))
        }
        Err(reject) if reject.outcome() == Outcome::Rejected => return,
        _ => {}
    }
    service.monitors.show(words, state);
}
