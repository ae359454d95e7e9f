//! Messages to subscribers. They travel through the log, so all subscribers get them in the same
//! order.

use crate::{Audience, Call, Failure, Reply, exec::spec::*};

const FLAGS: Class = class(&[PUBSUB, LOADING, STALE, FAST]);

pub(crate) const SPECS: &[Spec] = &[
    spec(120, "publish", 3, FLAGS, NO_KEYS, Publishes, |call| send(call, Audience::Channel))
        .summary("Sends a message to the subscribers of a channel"),
    spec(121, "spublish", 3, FLAGS, FIRST, Publishes, |call| send(call, Audience::ShardChannel))
        .summary("Sends a message to the subscribers of a shard channel"),
];

/// Sends a message, and replies 0: all replicas must give the same reply, but each server has its
/// own subscribers. For a plain Redis client, the state machine then replaces the 0 with the number
/// of subscribers on the client's server, unless the command is part of a transaction or a script.
fn send(call: &mut Call, audience: Audience) -> Result<Reply, Failure> {
    let [channel, text] = call.args() else { return Err(call.spec().arity_error().into()) };
    call.send(audience, channel.clone(), text.clone())?;
    Ok(Reply::Integer(0))
}
