//! Decides which requests may bypass their client's relay, and travel in a pipeline that many
//! clients share. See "Auto-pipelining" in `docs/internals/design/proxy.md`.

use std::time::Duration;

use bytes::{Bytes, BytesMut};
use pontoon_kv::registry::{self, ADMIN, BATCH, CHEAP, PUBSUB, RETURNS_VALUES, RequestPolicy};
use pontoon_resp::{Parsed, RequestLimits, RequestParser, cluster::ShardId};

use super::{
    env::Env,
    frames::is_error,
    request::{Kind, PendingRequest, Scope},
};
use crate::{Router, router::RouteId};

/// Larger requests and replies would hold up the other clients' requests.
const SHARED_BYTES_MAX: usize = 4 << 10;

/// The requests that a pipeline carries. Reads have their own, so that they keep working while
/// writes are waiting for a disk.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Access {
    Read,
    Write,
}

/// Tracks whether a client may share its requests.
///
/// A request that succeeds on the client's own link shows that the server accepts its login. Any
/// request that might change the connection's state disqualifies the client again.
#[derive(Debug, Default)]
pub(super) struct Eligibility {
    verified: Option<(Duration, Access)>,
    unsuited_at: Option<Duration>,
}

impl Access {
    pub(crate) const ALL: [Access; 2] = [Access::Read, Access::Write];

    /// Returns `None` for the kinds of request that are never shared, such as pops.
    pub(super) fn of(kind: Kind) -> Option<Access> {
        match kind {
            Kind::QuickRead => Some(Access::Read),
            Kind::Write => Some(Access::Write),
            _ => None,
        }
    }
}

impl Eligibility {
    /// Returns the time and access of the qualifying request, if the client is eligible.
    pub(super) fn verified(&self) -> Option<(Duration, Access)> {
        self.verified
    }

    /// Returns when the client last showed that its writes are better off on its own link.
    pub(super) fn unsuited_at(&self) -> Option<Duration> {
        self.unsuited_at
    }

    /// Records a request that has arrived while an earlier one was in flight. Behind a shared
    /// write, it would have had to wait for a whole commit.
    pub(super) fn on_overlap(&mut self, now: Duration) {
        self.unsuited_at = Some(now);
    }

    /// Records the reply to a write, on any link. Servers throttle the connections whose writes
    /// keep failing, and that must not be a shared one.
    pub(super) fn on_write_reply(&mut self, reply: &[u8], now: Duration) {
        if !is_shareable_reply(reply) {
            self.unsuited_at = Some(now);
        }
    }

    /// Records the reply to a request that the client's own relay has handled.
    #[inline]
    pub(super) fn on_reply(&mut self, request: &PendingRequest, reply: &Bytes, env: &Env) {
        let qualifies = request.wants_reply && is_shareable_reply(reply);
        self.verified = match request.kind {
            Kind::QuickRead if qualifies => Some((env.now, Access::Read)),
            Kind::Write => {
                self.on_write_reply(reply, env.now);
                // A late shared write is sent twice, which would add to an overload.
                let is_prompt = env.now < request.received_at + env.router.slow_after / 2;
                (qualifies && is_prompt).then_some((env.now, Access::Write))
            }
            Kind::NonBlockingPop | Kind::Pop { .. } | Kind::TrialRead => self.verified,
            _ => None,
        };
    }
}

/// Parses `input` if it's exactly one short request, which either reads a single key at a low cost,
/// or is an ordinary write to a single slot.
pub(crate) fn shareable_request(input: &[u8]) -> Option<(Access, Vec<Bytes>)> {
    if input.len() >= SHARED_BYTES_MAX {
        return None;
    }
    let mut rest = BytesMut::from(input);
    let Ok(Some(Parsed::Request(words))) = RequestParser::new(RequestLimits::default()).parse(&mut rest)
    else {
        return None;
    };
    let (kind, policy) = Kind::of(&words);
    let access = Access::of(kind)?;
    (rest.is_empty() && (access == Access::Read || is_ordinary_write(&words, policy)))
        .then_some((access, words))
}

/// Whether a client may go on sharing its requests after this reply.
pub(crate) fn is_shareable_reply(reply: &[u8]) -> bool {
    reply.len() < SHARED_BYTES_MAX && !is_error(reply)
}

/// Whether a route serves all keys, and its links aren't about to move to a better one.
pub(crate) fn allows_sharing(route: RouteId, now: Duration, router: &Router) -> bool {
    router.is_unsharded() && router.shard(ShardId::default()).destination(route, None, now).is_none()
}

/// A write that may return many values isn't ordinary, because a server starts no later request of
/// its link until it's answered.
fn is_ordinary_write(words: &[Bytes], policy: RequestPolicy) -> bool {
    matches!(policy, RequestPolicy::Key | RequestPolicy::MultiShard(_))
        && !Scope::of(policy, words, true).fans_out()
        && registry::find(&words[0]).is_some_and(|spec| {
            !spec.has(ADMIN | BATCH | PUBSUB) && (spec.has(CHEAP) || !spec.has(RETURNS_VALUES))
        })
}
