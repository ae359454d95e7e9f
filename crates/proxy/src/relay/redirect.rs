//! Carries `CLIENT TRACKING ... REDIRECT` through a failover, if both ends use this proxy.
//!
//! A server delivers the invalidations of a **source** to one particular link of its **target**. So
//! the target fails over first, and each source then opens a link to the same server. A source
//! gives up its link whenever the target loses its own. Each of these steps may lose invalidations,
//! so the target tells its application to empty the cache.
//!
//! Any other end of a redirect is disconnected when it loses its link.

use std::mem;

use bytes::Bytes;

use super::{Env, Relay, queue::InFlight, reorder::INVALIDATE_ALL};
use crate::{RelayId, Router, router::LinkPlace};

const FLUSH_MESSAGE: Bytes =
    Bytes::from_static(b"*3\r\n$7\r\nmessage\r\n$20\r\n__redis__:invalidate\r\n$-1\r\n");

/// The state of a source.
#[derive(Debug, Clone, Copy)]
pub(super) struct Redirect {
    target: RelayId,
    /// The target's link, to which the source's own link is tied. Without one, the source waits.
    pub(super) link: Option<LinkPlace>,
}

impl Relay {
    #[cold]
    pub(super) fn review_redirect(&mut self, env: &mut Env) {
        self.client.context.has_redirect = true;
        self.follow_target(env);
        let (own, ids) = (self.client.context.relay, &mut env.router.client_ids);
        let stream = self.lanes.active().link.state.stream();
        ids.set_down(own, !stream.is_some_and(|stream| stream.is_restored));

        let is_stale = mem::take(&mut self.client.is_redirect_stale);
        if is_stale && let Some(redirect) = self.client.redirect {
            ids.flush(redirect.target);
        }
        if ids.take_flush(own) || is_stale && ids.is_target(own) {
            if self.client.context.is_resp3() {
                self.client.pass_invalidation(INVALIDATE_ALL);
            } else if self.client.context.is_subscriber() {
                self.client.pass_invalidation(FLUSH_MESSAGE);
            }
        }
        // Clients that are both source and target could end up waiting for each other.
        let survives = match self.client.redirect {
            Some(redirect) => ids.is_target(redirect.target) && !ids.is_target(own),
            None => ids.is_target(own) && self.client.context.tracking().is_none(),
        };
        if stream.is_none() && !survives {
            self.disconnect(env);
        }
    }

    fn follow_target(&mut self, env: &mut Env) {
        let (context, ids) = (&self.client.context, &mut env.router.client_ids);
        let (named, own) = (context.redirect_id(), context.relay);
        let wanted = named.and_then(|id| ids.relay_of(id));
        if let Some(old) = self.client.redirect.take_if(|old| Some(old.target) != wanted) {
            ids.remove_source(own, old.target);
            // A server of version 0.1.0 doesn't report the target, so the redirect may still exist.
            if named.is_none() && context.tracking().is_some() {
                ids.remove_target(old.target);
            }
        }
        let Some(target) = wanted else { return };
        let redirect = self.client.redirect.get_or_insert_with(|| {
            ids.add_source(own, target);
            Redirect { target, link: ids.link_of(target) }
        });
        let link = ids.link_of(target);
        if ids.is_target(target) && mem::replace(&mut redirect.link, link) != link {
            self.lanes.active_mut().drop_link(&mut self.client, env.now, InFlight::MayHaveRun);
        }
    }

    pub(super) fn end_redirect(&mut self, router: &mut Router) {
        if let Some(Redirect { target, .. }) = self.client.redirect.take() {
            router.client_ids.remove_source(self.client.context.relay, target);
        }
    }
}
