//! Decides which reads may bypass their client's relay, and travel in a pipeline that many clients
//! share. See "Auto-pipelining" in `docs/design/proxy.md`.

use std::time::Duration;

use bytes::{Bytes, BytesMut};
use pontoon_resp::{Parsed, RequestLimits, RequestParser, cluster::ShardId};

use super::{
    Relay,
    abandoned_writes::Arrival,
    client::Client,
    merge::is_error,
    request::{Kind, PendingRequest},
};
use crate::{Router, router::RouteId};

/// Larger requests and replies would hold up the other clients' reads.
pub(super) const SHARED_BYTES_MAX: usize = 4 << 10;

/// Parses `input` if it's exactly one short request that reads a single key at a low cost.
pub(super) fn shareable_read(input: &[u8]) -> Option<Vec<Bytes>> {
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

impl Client {
    /// A read that succeeds on the client's own link proves that the server accepts its login. Any
    /// request that might change the connection's state cancels that proof.
    #[inline]
    pub(super) fn review_sharing(&mut self, request: &PendingRequest, reply: &Bytes, now: Duration) {
        self.proved_at = match request.kind {
            Kind::QuickRead if request.wants_reply && reply.len() < SHARED_BYTES_MAX && !is_error(reply) => {
                Some(now)
            }
            Kind::Write | Kind::TrialRead => self.proved_at,
            _ => None,
        };
    }
}

impl Relay {
    /// Whether the relay is waiting for a single read, which a pipeline might have carried.
    pub(super) fn awaits_lone_read(&self) -> bool {
        let queue = &self.lanes.active().queue;
        queue.sent() == 1 && queue.first().is_some_and(|first| first.kind == Kind::QuickRead)
    }

    /// Returns the route on which the client's next reads may be shared. This holds only until the
    /// relay gets another event.
    pub(super) fn shareable_route(&self, now: Duration, router: &Router) -> Option<RouteId> {
        let (client, lane) = (&self.client, self.lanes.active());
        let route = lane.link.state.route()?;
        let may_share = self.is_settled()
            && client.buffers.to_client.is_empty()
            && client.lifecycle.ending().is_none()
            && client.context.tracking().is_none()
            && matches!(self.arrival, Arrival::Clear)
            && lane.link.state.is_ready()
            && lane.link.to_server.is_empty()
            && lane.transaction.is_empty()
            && lane.refusal.is_none()
            && allows_sharing(route, now, router);
        may_share.then_some(route)
    }
}

/// Whether a route serves all keys, and its links aren't about to move to a better one.
pub(super) fn allows_sharing(route: RouteId, now: Duration, router: &Router) -> bool {
    router.is_unsharded() && router.shard(ShardId::default()).destination(route, None, now).is_none()
}
