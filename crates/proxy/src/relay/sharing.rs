//! Decides which reads may bypass their client's relay, and travel in a pipeline that many clients
//! share. See "Auto-pipelining" in `docs/internals/design/proxy.md`.

use std::time::Duration;

use bytes::{Bytes, BytesMut};
use pontoon_resp::{Parsed, RequestLimits, RequestParser, cluster::ShardId};

use super::{
    frames::is_error,
    request::{Kind, PendingRequest},
};
use crate::{Router, router::RouteId};

/// Larger requests and replies would hold up the other clients' reads.
pub(crate) const SHARED_BYTES_MAX: usize = 4 << 10;

/// Tracks when a client last qualified for sharing its reads.
///
/// A read that succeeds on the client's own link shows that the server accepts its login. Any
/// request that might change the connection's state disqualifies the client again.
#[derive(Debug, Default)]
pub(super) struct Eligibility {
    verified_at: Option<Duration>,
}

impl Eligibility {
    /// Returns the time of the qualifying read, or `None` if the client isn't eligible.
    pub(super) fn verified_at(&self) -> Option<Duration> {
        self.verified_at
    }

    /// Records the reply to a request that the client's own relay has handled.
    #[inline]
    pub(super) fn on_reply(&mut self, request: &PendingRequest, reply: &Bytes, now: Duration) {
        self.verified_at = match request.kind {
            Kind::QuickRead if request.wants_reply && reply.len() < SHARED_BYTES_MAX && !is_error(reply) => {
                Some(now)
            }
            Kind::Write | Kind::NonBlockingPop | Kind::TrialRead => self.verified_at,
            _ => None,
        };
    }
}

/// Parses `input` if it's exactly one short request that reads a single key at a low cost.
pub(crate) fn shareable_read(input: &[u8]) -> Option<Vec<Bytes>> {
    if input.len() >= SHARED_BYTES_MAX {
        return None;
    }
    let mut rest = BytesMut::from(input);
    match RequestParser::new(RequestLimits::default()).parse(&mut rest) {
        Ok(Some(Parsed::Request(words))) if rest.is_empty() && Kind::of(&words).0 == Kind::QuickRead => {
            Some(words)
        }
        _ => None,
    }
}

/// Whether a route serves all keys, and its links aren't about to move to a better one.
pub(crate) fn allows_sharing(route: RouteId, now: Duration, router: &Router) -> bool {
    router.is_unsharded() && router.shard(ShardId::default()).destination(route, None, now).is_none()
}
