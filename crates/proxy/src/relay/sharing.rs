//! Decides which reads may bypass their client's relay, and travel in a pipeline that many clients
//! share. See "Auto-pipelining" in `docs/design/proxy.md`.

use std::time::Duration;

use bytes::{Bytes, BytesMut};
use pontoon_resp::{Parsed, RequestLimits, RequestParser};

use super::{
    Relay,
    abandoned_writes::Arrival,
    client::Client,
    context::{Context, Identity},
    login::Login,
    merge::is_error,
    request::{Kind, PendingRequest},
};
use crate::{RelayId, Router};

/// Larger requests and replies would hold up the other clients' reads.
pub(crate) const SHARED_BYTES_MAX: usize = 4 << 10;

/// How often a client reads through its own link, which keeps it current in `CLIENT LIST`.
const PROOF_TTL: Duration = Duration::from_secs(1);

/// Whether `input` is exactly one short request that reads a single key at a low cost.
pub(crate) fn is_shareable(input: &[u8]) -> bool {
    input.len() < SHARED_BYTES_MAX && {
        let mut rest = BytesMut::from(input);
        let parsed = RequestParser::new(RequestLimits::default()).parse(&mut rest);
        rest.is_empty()
            && matches!(parsed, Ok(Some(Parsed::Request(words))) if Kind::of(&words).0 == Kind::QuickRead)
    }
}

impl Client {
    /// A read that succeeds on the client's own link proves that the server accepts its login. Any
    /// request that might change the connection's state cancels that proof.
    #[inline]
    pub(super) fn review_sharing(&mut self, request: &PendingRequest, reply: &Bytes, now: Duration) {
        self.shares_until = match request.kind {
            Kind::QuickRead if request.wants_reply && reply.len() < SHARED_BYTES_MAX && !is_error(reply) => {
                now + PROOF_TTL
            }
            Kind::Write | Kind::TrialRead => self.shares_until,
            _ => Duration::ZERO,
        };
    }
}

impl Relay {
    /// Creates the relay of a shared pipeline. It ends if a server refuses the identity.
    pub(crate) fn shared(id: RelayId, identity: Identity) -> Relay {
        let mut relay = Relay { arrival: Arrival::Clear, ..Relay::new(id) };
        relay.client.context = Context::with_identity(id, identity);
        relay.client.login = Login::Done;
        relay
    }

    /// Whether the relay is waiting for a single read, which a pipeline might have carried.
    pub(crate) fn awaits_lone_read(&self) -> bool {
        let queue = &self.lanes.active().queue;
        queue.sent() == 1 && queue.first().is_some_and(|first| first.kind == Kind::QuickRead)
    }

    /// Returns under which identity, and until when, the client's next reads may be shared. This
    /// holds only until the relay gets another event.
    pub(crate) fn may_share(&self, now: Duration, router: &Router) -> Option<(Identity, Duration)> {
        let (client, lane) = (&self.client, self.lanes.active());
        let may_share = now < client.shares_until
            && self.is_settled()
            && client.buffers.to_client.is_empty()
            && client.lifecycle.ending().is_none()
            && client.context.tracking().is_none()
            && matches!(self.arrival, Arrival::Clear)
            && lane.link.state.is_ready()
            && lane.link.to_server.is_empty()
            && lane.transaction.is_empty()
            && lane.refusal.is_none()
            // A shard that is down would hold up the reads of the others.
            && router.is_unsharded();
        may_share.then(|| (client.context.identity(), client.shares_until))
    }

    /// Records the time of the latest shared read, so that a drain doesn't take the client as idle.
    pub(crate) fn on_shared_read(&mut self, at: Duration) {
        self.client.intake.received_at = at;
    }
}
