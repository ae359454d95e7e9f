//! Propagates changes to the cluster metadata (users, functions and settings) to all shards.

use std::{mem, time::Duration};

use pontoon_kv::{Command, registry::Categories};
use pontoon_replica::{Answer, Request};

use super::Action;
use crate::{client::state::ConnectionState, peer::await_shards};

/// How long to wait for other shards on behalf of a proxy or Clerk. Both quickly give up on a
/// silent server, so the error that lists the missing shards must arrive first.
const SHORT_PATIENCE: Duration = Duration::from_millis(1400);

/// Routes a [metadata change](Request::changes_metadata) through shard 0 and waits for the other
/// shards. This applies even to an unsharded cluster, which may split before the answer arrives.
#[cold]
pub(super) fn extend(action: &mut Action, state: &ConnectionState) {
    let request = action.request().expect("the caller has seen it").clone();
    let service = state.service.clone();
    let own = mem::replace(action, Action::Queued);
    *action = if can_forward(&request) && !service.core.members().owns_metadata() {
        // A server without a quorum may not know that the client has lost its permissions.
        own.with_answer_hook(Request::Plain(Command::barrier()), async move |probed| match probed {
            Answer::Reply(_) => service.forward(request).await,
            refusal => refusal,
        })
    } else {
        let patience = (state.proxy.is_some() || request.is_once()).then_some(SHORT_PATIENCE);
        own.with_answer_hook(request, async move |answer| await_shards(&service.core, answer, patience).await)
    };
}

/// Whether a request can be forwarded to shard 0. Sessions, transactions and imports can't, because
/// they are local to a shard.
fn can_forward(request: &Request) -> bool {
    match request {
        Request::Plain(command) => command.spec().is_in(Categories::SCRIPTING),
        request => matches!(request, Request::Change(_)),
    }
}
