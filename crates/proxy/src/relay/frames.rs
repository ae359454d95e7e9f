//! The encoded replies and pushes that the proxy generates or recognizes.

use bytes::Bytes;
use pontoon_resp::{ErrorCode, cluster::ShardId};

use super::env::Env;

/// The reply to a request that the proxy accepts by itself, such as `QUIT`.
pub(super) const OK: Bytes = Bytes::from_static(b"+OK\r\n");

/// A server's reply to a command inside a transaction.
pub(super) const QUEUED: &[u8] = b"+QUEUED\r\n";

/// The error for a request that needs a login.
pub(super) const NO_AUTH: Bytes = Bytes::from_static(b"-NOAUTH Authentication required.\r\n");

/// The error for a failed request that may have been executed.
pub(super) const UNKNOWN: Bytes = Bytes::from_static(
    b"-UNKNOWN the proxy got no result from the cluster: the request may have been executed, or may \
     still be; check the data before retrying\r\n",
);

/// The error for a request that can't be retried without breaking the connection's order.
pub(super) const OVERTAKEN: Bytes =
    Bytes::from_static(b"-NOTREADY not executed: a later write on this connection came first\r\n");

/// The push that tells a RESP3 client to empty its cache.
pub(super) const INVALIDATE_ALL: Bytes = Bytes::from_static(b">2\r\n$10\r\ninvalidate\r\n_\r\n");

/// The pub/sub message that tells the RESP2 target of a `REDIRECT` to empty its cache.
pub(super) const INVALIDATE_ALL_MESSAGE: Bytes =
    Bytes::from_static(b"*3\r\n$7\r\nmessage\r\n$20\r\n__redis__:invalidate\r\n$-1\r\n");

/// The errors for the requests that the proxy has given up on, and that weren't executed.
#[derive(Debug, Clone)]
pub(super) struct Unavailable {
    /// Makes some libraries resend the whole pipeline.
    pub(super) for_pipeline: Bytes,
    /// The error to use if a later request of the connection may run.
    pub(super) for_request: Bytes,
}

impl Unavailable {
    pub(super) fn new(shard: ShardId, env: &Env) -> Unavailable {
        let reason =
            env.router.problem_of(env.router.shard(shard), env.now).or_else(|| env.router.problem(env.now));
        let reason = reason.unwrap_or_else(|| "no server responded in time".to_string());
        let error = |code: ErrorCode, advice: &str| {
            let text = format!(
                "{code} not executed: the proxy can't serve the request ({reason}); {advice}, or run `pontoon status`"
            );
            error_frame(text.as_bytes())
        };
        Unavailable {
            for_pipeline: error(ErrorCode::NoReplicas, "try again"),
            for_request: error(ErrorCode::NotReady, "retry only this request"),
        }
    }
}

/// Encodes the text of an error as a reply.
pub(super) fn error_frame(error: &[u8]) -> Bytes {
    let text = error.iter().map(|byte| if matches!(byte, b'\r' | b'\n') { b' ' } else { *byte });
    b"-".iter().copied().chain(text).chain(*b"\r\n").collect()
}

/// Whether an encoded reply is an error.
pub(crate) fn is_error(reply: &[u8]) -> bool {
    reply[0] == b'-'
}

/// Concatenates the replies to one request.
pub(super) fn joined(replies: &[Bytes]) -> Bytes {
    if let [only] = replies { only.clone() } else { replies.concat().into() }
}
