//! Commands that wait for data, such as `BLPOP`.

use std::{
    pin::Pin,
    task::{Context, Poll},
    time::Duration,
};

use pontoon_connection::{Wakeup, blocking::wait_for_data, copies, proxy::resolve_ids};
use pontoon_kv::{Command, blocking::BlockingCall};
use pontoon_replica::Request;
use pontoon_resp::Reply;

use super::{
    Action, Reject,
    slots::{check_slots, count_slots, moved},
};
use crate::client::{reply, state::ConnectionState};

/// Starts a command that waits for data. A command that has a blocking option but doesn't use it,
/// such as `XREAD` without `BLOCK`, becomes an ordinary request.
pub(super) fn block(command: Command, waited: Duration, state: &ConnectionState) -> Result<Action, Reject> {
    let service = &state.service;
    let limits = service.limits();
    command.check(&limits)?;
    // Smaller calls count toward the memory of all clients, once they exist.
    if BlockingCall::bytes_for(&command) > service.settings.client_memory_bytes_max {
        return Err(Reject::TooManyKeys);
    }
    // Without copies, a waiting command would keep the client's whole input in memory.
    let command = Command::new(command.spec(), command.database(), &copies(command.args()))?;
    let Some(mut call) = command.blocking_call()? else {
        return Ok(Action::Request(Request::Plain(command)));
    };
    check_slots(&command, &limits, service)?;
    count_slots(command.spec(), &command, &limits, service);
    call.check(&limits)?;
    if let Some(last_ids) = call.last_ids.take_if(|_| state.proxy.is_some()) {
        return Ok(resolve_ids(call, last_ids));
    }
    let slot = command.slot_with(&service.core.pins()).filter(|_| state.proxy.is_none());
    let mut receiver = None;
    let unblocked = move |state: &mut ConnectionState, wakeup: &Wakeup<'_>| {
        let receiver = receiver.get_or_insert_with(|| state.client.on_blocked());
        match Pin::new(receiver).poll(&mut Context::from_waker(wakeup.waker)) {
            Poll::Ready(reply) => Some(reply.unwrap_or(Reply::NullArray)),
            Poll::Pending => moved(slot, state).map(reply::error),
        }
    };
    Ok(Action::Task(wait_for_data(
        call,
        waited,
        service.settings.node,
        state.client.connection(),
        service.core.blocked_clients().clone(),
        unblocked,
    )))
}
