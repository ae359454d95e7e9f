//! Deferred commands, which can't be answered immediately.

use std::{pin::Pin, time::Duration};

use bytes::Bytes;
use pontoon_kv::blocking::BlockingCall;
use pontoon_wire::resp::Value;
use tokio::time::{sleep, timeout};

use super::{
    Combine,
    blocking::{Disconnect, wait_for_data},
    info, verbatim,
};
use crate::client::{clients::ClientInfo, reply, service::Service};

/// Time limit for counting the keys for `INFO`.
const COUNT_TIMEOUT: Duration = Duration::from_secs(1);

/// Pause before a refused login is tried again.
const WRONG_PASSWORD_PAUSE: Duration = Duration::from_millis(500);

/// Future reply to a deferred command.
pub(crate) type DeferredReply = Pin<Box<dyn Future<Output = Result<Value, NoReply>> + Send>>;

/// Next step after a deferred command that has ended without a reply.
pub(crate) enum NoReply {
    Disconnect(Disconnect),
    /// Try this `AUTH` or `HELLO` again.
    RetryLogin(Vec<Bytes>),
}

/// Command that can't be answered immediately. It starts once all earlier requests are answered.
pub(crate) enum Deferred {
    /// `DEBUG DIGEST`
    Digest,
    /// `DEBUG SLEEP`
    Sleep(Duration),
    /// `AUTH` or `HELLO` with a wrong name or password. It's tried again after a pause, which slows
    /// down attackers, and lets this server learn of a new user.
    RefusedLogin { words: Vec<Bytes>, name: Bytes },
    /// `INFO` with the section `keyspace`. The text contains the other sections.
    Keyspace(String),
    /// `BLPOP` and the like.
    WaitForData(BlockingCall),
    /// `SHUTDOWN`: there's no reply. The connection closes when the server has stopped.
    Shutdown,
    /// A command that all servers execute, this server's own reply, and the function that combines
    /// the replies.
    Members(Vec<Bytes>, Value, Combine),
}

impl Deferred {
    pub(crate) fn start(self, client: &ClientInfo, service: &Service) -> DeferredReply {
        match self {
            Deferred::Digest => {
                let digest = service.digests.clone().next();
                Box::pin(async move {
                    Ok(match digest.await {
                        Ok(text) => Value::Simple(text.into()),
                        Err(reason) => reply::error(format_args!("ERR {reason}")),
                    })
                })
            }
            Deferred::Sleep(time) => Box::pin(async move {
                sleep(time).await;
                Ok(Value::OK)
            }),
            Deferred::RefusedLogin { words, .. } => Box::pin(async {
                sleep(WRONG_PASSWORD_PAUSE).await;
                Err(NoReply::RetryLogin(words))
            }),
            Deferred::Keyspace(text) => {
                let counted = service.keyspaces.clone().next();
                Box::pin(async move {
                    // If the state's disk hangs, the client still gets the other sections.
                    let counted = timeout(COUNT_TIMEOUT, counted).await;
                    Ok(verbatim(match counted {
                        Ok(Ok(keyspaces)) => info::with_keyspace(text, &keyspaces),
                        _ => text,
                    }))
                })
            }
            Deferred::Shutdown => {
                service.core.request_stop();
                Box::pin(std::future::pending())
            }
            Deferred::Members(words, own, combine) => {
                let members = service.members.clone();
                Box::pin(async move {
                    let others = members.ask(words).await;
                    Ok(combine([own].into_iter().chain(others).collect()))
                })
            }
            Deferred::WaitForData(call) => {
                let waits = wait_for_data(call, client.on_blocked(), service.core.clone());
                Box::pin(async { waits.await.map_err(NoReply::Disconnect) })
            }
        }
    }
}
