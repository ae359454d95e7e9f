//! Carries `CLIENT TRACKING ... REDIRECT` through a failover, if both ends use this proxy.
//!
//! A server delivers the invalidations of a **source** to one particular link of its **target**. So
//! the target fails over first, and each source then opens a link to the same server. A source
//! gives up its link whenever the target loses its own. Each of these steps may lose invalidations,
//! so the target tells its application to empty the cache.
//!
//! Any other end of a redirect is disconnected when it loses its link.

use std::mem;

use crate::{
    RelayId,
    relay::context::Context,
    router::{ClientIds, LinkLocation, RouteId, Shard},
};

/// A client's part in a `REDIRECT`. The router's [`ClientIds`] connect it with the other end.
#[derive(Debug, Default)]
pub(crate) struct Redirect {
    source: Option<Source>,
    /// Whether the cache may have missed an invalidation.
    is_stale: bool,
}

/// The state of a source whose target uses this proxy.
#[derive(Debug, Clone, Copy)]
struct Source {
    target: RelayId,
    /// The target's link, to which the source's own link is tied. Without one, the source waits.
    link: Option<LinkLocation>,
}

impl Redirect {
    /// Returns the route for the client's next link. A source must use its target's route.
    pub(crate) fn route(&self, shard: &Shard) -> Option<RouteId> {
        match self.source {
            Some(source) => source.link.map(|link| link.route),
            None => shard.route().map(|route| route.id),
        }
    }

    /// Whether the client can stay connected after losing its link.
    pub(crate) fn survives_failover(&self, context: &Context, ids: &ClientIds) -> bool {
        let is_target = ids.is_target(context.relay());
        // Clients that are both source and target could end up waiting for each other.
        match self.source {
            Some(source) => ids.is_target(source.target) && !is_target,
            None => is_target && context.tracking().is_none(),
        }
    }

    /// Registers a source with the target that its context names. Returns whether the source must
    /// drop its link, because the target's link has changed.
    pub(super) fn follow_target(&mut self, context: &Context, ids: &mut ClientIds) -> bool {
        let wanted = context.redirect_id().and_then(|id| ids.relay_of(id));
        if let Some(old) = self.source.take_if(|old| Some(old.target) != wanted) {
            ids.remove_source(context.relay(), old.target);
        }
        let Some(target) = wanted else { return false };
        let source = self.source.get_or_insert_with(|| {
            ids.add_source(context.relay(), target);
            Source { target, link: ids.link_of(target) }
        });
        let link = ids.link_of(target);
        ids.is_target(target) && mem::replace(&mut source.link, link) != link
    }

    /// Records that this end may have missed an invalidation.
    pub(super) fn mark_stale(&mut self) {
        self.is_stale = true;
    }

    /// Tells the target if this source may have missed an invalidation. Returns whether this client
    /// is itself a target that must empty its cache.
    pub(super) fn propagate_flush(&mut self, own: RelayId, ids: &mut ClientIds) -> bool {
        let is_stale = mem::take(&mut self.is_stale);
        if is_stale && let Some(source) = self.source {
            ids.flush(source.target);
        }
        ids.take_flush(own) || is_stale && ids.is_target(own)
    }

    /// Unregisters a source from its target.
    pub(super) fn end(&mut self, own: RelayId, ids: &mut ClientIds) {
        if let Some(source) = self.source.take() {
            ids.remove_source(own, source.target);
        }
    }
}
