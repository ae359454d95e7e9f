//! Extends a change of users, functions or settings to all shards.

use std::{mem, time::Duration};

use pontoon_kv::{Command, registry::Categories};
use pontoon_replica::{Answer, Request};

use super::Action;
use crate::{client::state::ConnectionState, peer::await_shards};

/// A proxy or a Clerk soon takes a silent server for dead. It must get the names of the missing
/// shards before that.
const SHORT_PATIENCE: Duration = Duration::from_millis(1400);

/// Makes an action whose request [defines](Request::defines) something go through shard 0, and
/// wait for the other shards. Even a single shard may have split by the time of the answer.
#[cold]
pub(super) fn extend(action: &mut Action, state: &ConnectionState) {
    let request = action.request().expect("the caller has seen it").clone();
    let (service, own) = (state.service.clone(), mem::replace(action, Action::Queued));
    *action = if can_forward(&request) && !service.core.members().owns_metadata() {
        // A server without a majority may not know that the client has lost its permissions.
        own.with_detour(Request::Plain(Command::barrier()), async move |probed| match probed {
            Answer::Reply(_) => service.forward(request).await,
            refusal => refusal,
        })
    } else {
        let patience = (state.proxy.is_some() || request.is_once()).then_some(SHORT_PATIENCE);
        own.with_detour(request, async move |answer| await_shards(&service.core, answer, patience).await)
    };
}

/// Sessions, transactions and imports belong to one shard.
fn can_forward(request: &Request) -> bool {
    match request {
        Request::Plain(command) => command.spec().is_in(Categories::SCRIPTING),
        request => matches!(request, Request::Change(_)),
    }
}
