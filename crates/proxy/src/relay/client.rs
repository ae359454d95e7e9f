//! The client-facing state of a relay, shared by all of its lanes.

use std::time::Duration;

use bytes::{Bytes, BytesMut};
use pontoon_resp::cluster::ShardId;

use super::{
    Env,
    context::{Context, QUEUED},
    intake::Intake,
    lifecycle::Lifecycle,
    login::{Login, UNAUTHENTICATED_BYTES_MAX},
    merge::{advise_split, is_error},
    multi_shard::MultiShard,
    place::{Scope, is_word},
    queue::Queue,
    redirect::Redirect,
    reorder::{INVALIDATE_ALL, Reorder, joined},
    request::PendingRequest,
    subscriptions::Changes,
};
use crate::{RelayId, Router, scripts::Scripts};

/// The relay stops reading from servers once this many reply bytes are unread or waiting to be
/// reordered.
pub(super) const REPLY_BYTES_MAX: usize = 16 << 20;

pub(super) const UNKNOWN: Bytes = Bytes::from_static(
    b"-UNKNOWN the proxy got no result from the cluster: the request may have been executed, or may \
     still be; check the data before retrying\r\n",
);

/// The buffers between a relay and its client's socket.
#[derive(Debug, Default)]
pub struct Buffers {
    /// Input from the client that hasn't been parsed yet.
    pub from_client: BytesMut,
    /// Output that hasn't been written to the client yet.
    pub to_client: BytesMut,
}

#[derive(Debug)]
pub(super) struct Client {
    pub(super) buffers: Buffers,
    pub(super) intake: Intake,
    /// Requests that haven't been assigned to a lane.
    pub(super) inbox: Queue,
    pub(super) reorder: Reorder,
    pub(super) context: Context,
    pub(super) multi_shard: MultiShard,
    pub(super) changes: Changes,
    /// The scripts that this client sent with `EVAL`. A script is recorded before any server has
    /// checked it, so other clients must not see it.
    pub(super) scripts: Scripts,
    pub(super) lifecycle: Lifecycle,
    pub(super) login: Login,
    /// The user in the latest refused login, until the driver has logged it.
    pub(super) refused_user: Option<Box<str>>,
    pub(super) redirect: Option<Redirect>,
    /// Whether a cache behind a `REDIRECT` may have missed an invalidation.
    pub(super) is_redirect_stale: bool,
    /// When the client last proved that its reads may be [shared](super::sharing).
    pub(super) proved_at: Option<Duration>,
    /// See [`Relay::set_paused`](super::Relay::set_paused).
    pub(super) is_paused: bool,
}

impl Client {
    pub(super) fn new(id: RelayId) -> Client {
        Client {
            buffers: Buffers::default(),
            intake: Intake::new(),
            inbox: Queue::default(),
            reorder: Reorder::default(),
            context: Context::new(id),
            multi_shard: MultiShard::new(),
            changes: Changes::default(),
            scripts: Scripts::default(),
            lifecycle: Lifecycle::OPEN,
            login: Login::Missing,
            refused_user: None,
            redirect: None,
            is_redirect_stale: false,
            proved_at: None,
            is_paused: false,
        }
    }

    pub(super) fn takes_replies(&self) -> bool {
        !self.is_paused && self.fits(self.buffers.to_client.len(), REPLY_BYTES_MAX)
    }

    /// Whether `bytes` is below `bytes_max`, or below the lower limit for an unauthenticated
    /// client.
    #[inline]
    pub(super) fn fits(&self, bytes: usize, bytes_max: usize) -> bool {
        bytes < UNAUTHENTICATED_BYTES_MAX || bytes < bytes_max && self.login == Login::Done
    }

    pub(super) fn bytes(&self) -> usize {
        let requests = self.buffers.from_client.len() + self.intake.bytes() + self.inbox.bytes();
        requests
            + self.buffers.to_client.len()
            + self.reorder.bytes
            + self.context.bytes()
            + self.scripts.bytes()
    }

    /// Takes one shard's replies to a request.
    #[inline]
    pub(super) fn finish(&mut self, request: &mut PendingRequest, replies: &[Bytes], env: &mut Env) {
        let may_be_recorded = request.may_be_recorded();
        self.review_sharing(request, &replies[0], env.now);
        if !env.router.is_unsharded() && !is_error(&replies[0]) && replies[0] != QUEUED {
            self.note_script(request, env.router);
        }
        match request.scope {
            Scope::Every(policy) => self.on_visit(request.take(), policy, joined(replies), env),
            Scope::Part(index) => self.on_part(request, index, replies[0].clone()),
            Scope::Copy => self.changes.on_copy_ended(request, &replies[0], env.router),
            _ if is_error(&replies[0])
                && let Some(advised) = advise_split(&replies[0], &request.words) =>
            {
                self.reply(request, &[advised]);
            }
            Scope::One | Scope::Slots(_) => self.reply(request, replies),
        }
        // The session may have recorded this reply before the present link tracked any key.
        if may_be_recorded {
            self.invalidate_cache();
        }
    }

    #[inline]
    pub(super) fn reply(&mut self, request: &PendingRequest, replies: &[Bytes]) {
        let wanted = &replies[usize::from(!request.wants_reply)..];
        self.reorder.pass(request.position, wanted, &mut self.buffers.to_client);
    }

    pub(super) fn pass_invalidation(&mut self, push: Bytes) {
        self.reorder.invalidate(push, &mut self.buffers.to_client);
    }

    /// Tells a client that caches keys to forget them all.
    pub(super) fn invalidate_cache(&mut self) {
        self.is_redirect_stale |= self.context.has_redirect;
        if self.context.has_cache {
            self.pass_invalidation(INVALIDATE_ALL);
        }
    }

    /// Records that a shard has executed a request, which may be a script.
    fn note_script(&mut self, PendingRequest { words, shard, .. }: &PendingRequest, router: &mut Router) {
        if is_word(words, 0, "evalsha") {
            self.scripts.on_executed(&words[1], *shard);
            router.scripts.on_executed(&words[1], *shard);
        } else if is_word(words, 0, "eval") {
            // The request may have come before the proxy knew of any split.
            self.scripts.insert(&words[1], [*shard].into());
        }
    }

    /// Rewrites an `EVALSHA` as an `EVAL` if the shard may not have the script.
    pub(super) fn with_script(&self, words: &[Bytes], shard: ShardId, router: &Router) -> Option<Vec<Bytes>> {
        let names = [("evalsha", "EVAL"), ("evalsha_ro", "EVAL_RO")];
        let (_, name) = names.into_iter().find(|(by_name, _)| is_word(words, 0, by_name))?;
        let sha1 = words.get(1)?;
        let text = self.scripts.missing(sha1, shard).or_else(|| router.scripts.missing(sha1, shard))?;
        Some([&[name.into(), text.clone()], &words[2..]].concat())
    }
}
