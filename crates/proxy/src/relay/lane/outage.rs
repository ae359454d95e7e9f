//! Decides how a lane's requests end when their shard doesn't respond.

use bytes::Bytes;
use pontoon_kv::{
    mutants::{Mutant, planted},
    registry::{Reach, RequestPolicy},
};
use pontoon_resp::cluster::Slot;

use super::{
    context::{Cursor, LaneContext},
    outbox::Outbox,
};
use crate::{
    Router,
    relay::{
        client::Client,
        env::Env,
        frames::{OK, UNKNOWN},
        placement::Placement,
        queue::Queue,
        request::{Kind, PendingRequest, Progress, Scope},
    },
};

/// Whether the lane has a write that may be in the log while the shard executes a long write.
/// Giving up would turn a result that is on its way into `-UNKNOWN`.
pub(super) fn awaits_long_write(outbox: &Outbox, env: &Env) -> bool {
    let queue = outbox.queue();
    env.router.shard(outbox.shard()).has_long_write(env.now)
        && (queue.in_flight().any(|request| request.kind.writes() || request.kind.is_server_local())
            || queue.iter().any(|request| request.kind.writes() && request.is_uncertain()))
}

/// Whether the first request is one such as `INFO`, which skips a shard while that is down.
pub(super) fn skips_visit(outbox: &Outbox, router: &Router) -> bool {
    router.shard(outbox.shard()).is_down()
        && outbox.queue().first().is_some_and(|first| {
            first.scope.fans_out() && matches!(first.policy, RequestPolicy::AllShards(Reach::Serving, _))
        })
        && router.shards().any(|shard| !shard.is_down())
}

/// Whether `first`, the head of the queue, can move to another shard.
pub(super) fn may_use_any_shard(first: &PendingRequest, queue: &Queue, pin: Option<Slot>) -> bool {
    let has_exec = || queue.iter().any(|request| matches!(request.kind, Kind::Exec { .. }));
    let must_stay = first.seq.is_some()
        || queue.has_subscription_change()
        || matches!(Placement::of(first, pin), Placement::Slot(_))
        || matches!(first.kind, Kind::Multi | Kind::Exec { .. }) && has_exec();
    !must_stay
}

/// Whether a later request of the client's pipeline may run. The rest of a long pipeline may outlast
/// the lane's refusal. In a sharded cluster, even one that is still on its way may go elsewhere.
pub(super) fn may_run_later_requests(client: &Client, router: &Router) -> bool {
    let has_input = !client.buffers().from_client.is_empty();
    (has_input || !router.is_unsharded()) && !planted(Mutant::RefusalInvitesResend)
}

/// Answers a request in place of its shard, and returns the reply. `error` is for a request that
/// wasn't executed. Closes the connection if the client's later requests would be unsafe.
pub(super) fn fail(
    request: &mut PendingRequest,
    error: Bytes,
    context: &mut LaneContext,
    client: &mut Client,
    router: &mut Router,
) -> Bytes {
    let has_shards = !router.is_unsharded();
    let reply = match &request.progress {
        Progress::Answered(reply) => reply.clone(),
        _ if begins_transaction(request.kind, context, router) => OK,
        _ if request.may_be_executed() => {
            router.counts.unknown_requests += 1;
            UNKNOWN
        }
        _ => {
            router.counts.refused_requests += 1;
            error
        }
    };
    // After a failed `SELECT`, later commands would do something else than intended.
    let may_change_context = request.kind == Kind::ServerLocal
        && request.policy == RequestPolicy::AnyShard
        && request.scope != Scope::Copy;
    if may_change_context || request.kind.is_server_local() && !has_shards {
        client.lifecycle_mut().close();
        if has_shards {
            client.lifecycle_mut().abort();
        }
    }
    if request.subscribes() {
        context.set_cursor(Cursor::Missed);
    }
    request.answer(reply.clone());
    reply
}

/// Whether the proxy accepts a failed request itself, as the start of a transaction. The commands
/// that follow get the errors. Without `MULTI`, they might run in another shard.
pub(super) fn begins_transaction(kind: Kind, context: &LaneContext, router: &Router) -> bool {
    kind == Kind::Multi && !router.is_unsharded() && !context.transaction().is_open()
}
