//! The encoded replies and pushes that the proxy generates or recognizes.

use bytes::Bytes;
use pontoon_resp::cluster::ShardId;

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

/// The error for a request that wasn't executed, but precedes one that may have been.
pub(super) const NOT_READY: Bytes = Bytes::from_static(
    b"-NOTREADY not executed: the proxy got no result from the cluster; don't retry the requests after \
      this one\r\n",
);

/// The error for a request that can't be retried without breaking the connection's order.
pub(super) const OVERTAKEN: Bytes =
    Bytes::from_static(b"-NOTREADY not executed: a later write on this connection came first\r\n");

/// The push that tells a RESP3 client to empty its cache.
pub(super) const INVALIDATE_ALL: Bytes = Bytes::from_static(b">2\r\n$10\r\ninvalidate\r\n_\r\n");

/// The pub/sub message that tells the RESP2 target of a `REDIRECT` to empty its cache.
pub(super) const INVALIDATE_ALL_MESSAGE: Bytes =
    Bytes::from_static(b"*3\r\n$7\r\nmessage\r\n$20\r\n__redis__:invalidate\r\n$-1\r\n");

/// Builds the error for a request that the proxy has given up on, and that wasn't executed.
pub(super) fn unavailable(shard: ShardId, env: &Env) -> Bytes {
    let reason =
        env.router.problem_of(env.router.shard(shard), env.now).or_else(|| env.router.problem(env.now));
    let reason = reason.unwrap_or_else(|| "no server responded in time".to_string());
    Bytes::from(format!(
        "-NOREPLICAS not executed: the proxy can't serve the request ({}); try again, or run `pontoon status`\r\n",
        reason.replace(['\r', '\n'], " ")
    ))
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
