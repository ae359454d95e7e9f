//! A held request: the next request of a connection, which makes later requests wait.

use std::future::pending;

use pontoon_kv::Command;
use pontoon_replica::Request;
use pontoon_wire::resp::Value;

use super::{order::Access, timer::RequestTimer};
use crate::{
    client::command::{Continuation, Deferred, DeferredReply, NoReply},
    core::admission::{Permit, PermitFuture},
};

/// A parsed request that hasn't been submitted, or whose result later requests depend on.
pub(crate) enum HeldRequest {
    /// A request that may have to wait for earlier requests.
    Pending(Pending),
    /// A large write that waits for its permit.
    LargeWrite(Pending, Access, PermitFuture),
    /// A request in the core that has a continuation, with its number in the pipeline.
    Running(u32, Continuation),
    /// A request that waits for the replies to all earlier requests.
    Deferred(Deferred, RequestTimer),
    /// A deferred request in progress, with its number in the pipeline.
    RunningDeferred(u32, DeferredReply),
    /// A command that waits for data, with its number in the pipeline and its memory in bytes.
    Blocked(u32, DeferredReply, usize),
}

pub(crate) struct Pending {
    pub(crate) request: Request,
    /// Work that is left after the core has answered. Later requests wait until this is done.
    pub(crate) continuation: Option<Continuation>,
    pub(crate) timer: RequestTimer,
}

pub(crate) enum Ready {
    /// A large write and its permit, or `None` if it got no permit in time.
    LargeWrite(Pending, Access, Option<Permit>),
    /// The result of the deferred request with this number.
    Deferred(u32, Result<Value, NoReply>),
}

impl HeldRequest {
    /// Waits for the held request's permit or deferred result, then takes the request out of
    /// `held`. Never returns if the request waits for neither. This function is cancel safe.
    pub(crate) async fn ready(held: &mut Option<HeldRequest>) -> Ready {
        match held {
            Some(HeldRequest::LargeWrite(.., permit)) => {
                let permit = permit.await;
                let Some(HeldRequest::LargeWrite(request, access, _)) = held.take() else {
                    unreachable!("it was a large write before");
                };
                Ready::LargeWrite(request, access, permit)
            }
            Some(HeldRequest::RunningDeferred(number, result) | HeldRequest::Blocked(number, result, _)) => {
                let ready = Ready::Deferred(*number, result.await);
                *held = None;
                ready
            }
            Some(HeldRequest::Pending(_) | HeldRequest::Running(..) | HeldRequest::Deferred(..)) | None => {
                pending().await
            }
        }
    }

    /// The timer of a request that hasn't begun. Once a request has begun, the pipeline has its
    /// timer.
    pub(crate) fn timer(&self) -> Option<&RequestTimer> {
        match self {
            HeldRequest::Pending(pending) | HeldRequest::LargeWrite(pending, ..) => Some(&pending.timer),
            HeldRequest::Deferred(_, timer) => Some(timer),
            HeldRequest::Running(..) | HeldRequest::RunningDeferred(..) | HeldRequest::Blocked(..) => None,
        }
    }

    /// Whether this command waits for data, as `BLPOP` does, even if it hasn't begun yet.
    pub(crate) fn waits_for_data(&self) -> bool {
        matches!(self, HeldRequest::Blocked(..) | HeldRequest::Deferred(Deferred::WaitForData(_), _))
    }

    pub(crate) fn bytes(&self) -> usize {
        match self {
            HeldRequest::Pending(pending) | HeldRequest::LargeWrite(pending, ..) => {
                pending.request.command().map_or(0, Command::bytes) as usize
            }
            HeldRequest::Running(_, continuation) => continuation.bytes(),
            HeldRequest::Deferred(Deferred::WaitForData(call), _) => call.bytes(),
            HeldRequest::Blocked(_, _, bytes) => *bytes,
            HeldRequest::Deferred(..) | HeldRequest::RunningDeferred(..) => 0,
        }
    }
}
