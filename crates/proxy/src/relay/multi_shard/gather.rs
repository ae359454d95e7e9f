//! Collects the replies to a request that spans several shards or slots.
//!
//! A request for all shards visits them one at a time. Each shard returns its last slot along with
//! its reply, and the request continues at the next slot. It therefore never skips a shard, even
//! with a stale shard map, and never visits a new shard that has already inherited its effect.

use std::{collections::BTreeMap, time::Duration};

use bytes::Bytes;
use pontoon_connection::protocol::ReportedState;
use pontoon_kv::registry::{Reach, RequestPolicy, ResponsePolicy};
use pontoon_resp::cluster::{ShardId, Slot};

use super::MultiShard;
use crate::{
    Router,
    relay::{
        Env,
        client::Client,
        merge::{self, Piece, is_error},
        place::{Scope, is_word},
        request::{Kind, PendingRequest},
    },
    scripts::Scripts,
};

/// The replies so far to a request for all shards.
#[derive(Debug, Default)]
pub(super) struct Gather {
    pieces: Vec<Piece>,
    /// Errors from unavailable shards that the request may skip.
    skipped: Vec<Piece>,
    /// The connection state reported by the latest shard, applied once all shards have replied.
    state: Option<ReportedState>,
}

/// The replies so far to a command that is split by slots.
#[derive(Debug)]
pub(super) struct Parts {
    policy: ResponsePolicy,
    count: usize,
    /// The positions of [`merge::split`].
    positions: Vec<usize>,
    writes: bool,
    pieces: BTreeMap<u16, Piece>,
}

impl MultiShard {
    /// Records that a request for all shards has been assigned to a lane.
    pub(in crate::relay) fn begin_visit(&mut self) {
        self.gather.get_or_insert_default();
    }

    /// Whether a request for all shards is in progress.
    pub(in crate::relay) fn is_gathering(&self) -> bool {
        self.gather.is_some()
    }

    /// Whether a request for all shards is past its first shard.
    pub(in crate::relay) fn has_visited(&self) -> bool {
        self.gather.as_ref().is_some_and(|gather| gather.has_begun())
    }

    /// Keeps a shard's report of the connection state until all shards have replied.
    pub(in crate::relay) fn hold_state(&mut self, state: ReportedState) {
        self.gather.as_mut().expect("a request is visiting the shards").state = Some(state);
    }
}

impl Gather {
    fn has_begun(&self) -> bool {
        !self.pieces.is_empty() || !self.skipped.is_empty()
    }

    fn reply(&self, policy: ResponsePolicy, words: &[Bytes], now: Duration) -> Bytes {
        let reply = match &self.pieces[..] {
            [] => return self.skipped[0].reply.clone(),
            [only] => only.reply.clone(),
            pieces => merge::combine(policy, pieces, words, now.subsec_micros() as usize),
        };
        match self.skipped.first() {
            Some(skipped) if policy == ResponsePolicy::Info && merge::has_keyspace(&reply) => {
                // Libraries need the plain `INFO` to connect.
                match (1..words.len()).any(|at| is_word(words, at, "keyspace")) {
                    true => skipped.reply.clone(),
                    false => merge::name_missing_shards(&reply, &self.skipped),
                }
            }
            // A shard that is only cut off from this proxy still has its clients.
            Some(_) if policy == ResponsePolicy::Killed && reply[0] == b':' => {
                let (count, shards) =
                    (reply[1..].trim_ascii_end().escape_ascii(), merge::shard_names(&self.skipped));
                Bytes::from(format!(
                    "-INCOMPLETE executed, but not by shard {shards}: {count} connections were closed; retry the \
                     command once `pontoon status` shows that all shards are available\r\n"
                ))
            }
            _ => reply,
        }
    }
}

impl Client {
    /// Replaces the inbox's first request by one for each of its slots.
    pub(in crate::relay) fn split_first(&mut self, policy: ResponsePolicy) {
        let PendingRequest { position, words, kind, received_at, wants_reply, .. } = self.inbox.pop();
        let (parts, positions) = merge::split(&words);
        let (count, writes) = (parts.len(), kind.writes());
        self.multi_shard
            .parts
            .insert(position, Parts { policy, count, positions, writes, pieces: BTreeMap::new() });
        for (index, words) in parts.into_iter().enumerate().rev() {
            let (scope, part) = (Scope::Part(index as u16), PendingRequest::new(words, kind, received_at));
            self.inbox.push_first(PendingRequest { position, scope, wants_reply, ..part });
        }
    }

    /// Takes the reply to a part of a split command.
    pub(in crate::relay) fn on_part(&mut self, request: &PendingRequest, index: u16, reply: Bytes) {
        let mut parts =
            self.multi_shard.parts.remove(&request.position).expect("a part belongs to a command");
        parts.pieces.insert(index, self.piece(request, request.shard, reply));
        if parts.pieces.len() < parts.count {
            self.multi_shard.parts.insert(request.position, parts);
            return;
        }
        let pieces: Vec<Piece> = parts.pieces.into_values().collect();
        self.reorder.bytes -= pieces.iter().map(|piece| piece.reply.len()).sum::<usize>();
        self.reply(request, &[merge::join(parts.policy, &pieces, &parts.positions, parts.writes)]);
    }

    /// Takes one shard's reply to a request for all shards, and goes on to the next shard.
    pub(in crate::relay) fn on_visit(
        &mut self,
        mut request: PendingRequest,
        policy: ResponsePolicy,
        reply: Bytes,
        env: &mut Env,
    ) {
        let (slot, is_own) = (request.slot.unwrap_or_default(), request.kind == Kind::Own);
        let (mut reply, last) = if request.has_range() { merge::open_range(&reply) } else { (reply, None) };
        if let Some(last) = last {
            env.router.on_last_slot(request.shard, last);
        }
        let mut gather = self.multi_shard.gather.take().unwrap_or_default();
        let owner = env.router.owner(slot).map(|id| env.router.shard(id));
        let is_skipped = is_own
            && matches!(request.policy, RequestPolicy::AllShards(Reach::Serving, _))
            && owner.is_some_and(|owner| owner.id() == request.shard && owner.is_down());
        // A server's own command has no range. It reaches all shards known after its reply.
        let mut next = last.unwrap_or(env.router.shard(request.shard).slots.last).next();
        match policy {
            _ if is_skipped => {}
            _ if is_own => next = None,
            // After an error, a change goes on, so that its retry reaches the shards that lack it.
            ResponsePolicy::AllSucceeded | ResponsePolicy::OneSucceeded | ResponsePolicy::Killed => {}
            _ if is_error(&reply) => next = None,
            ResponsePolicy::Info if !merge::has_keyspace(&reply) => next = None,
            ResponsePolicy::Cursor if let Some(first) = next => {
                reply = merge::continue_scan(reply, first);
                next = (first <= slot).then_some(slot);
            }
            _ => {}
        }
        let piece = self.piece(&request, owner.map_or(ShardId(slot), |owner| owner.id()), reply);
        if is_skipped { &mut gather.skipped } else { &mut gather.pieces }.push(piece);
        let Some(next) = next else { return self.end_gather(*gather, &request, policy, env) };
        self.multi_shard.gather = Some(gather);
        (request.kind, _) = Kind::of(&request.words);
        self.inbox.push_first(request.for_slot(next));
    }

    /// Handles a redirect which reveals that the request's database is pinned to another shard.
    pub(in crate::relay) fn on_visit_moved(
        &mut self,
        mut request: PendingRequest,
        policy: ResponsePolicy,
        pin: Slot,
        env: &mut Env,
    ) {
        match self.multi_shard.gather.take().filter(|gather| gather.has_begun()) {
            // Only the database's shard can have answered.
            Some(gather) => self.end_gather(*gather, &request, policy, env),
            None => {
                request.narrow();
                self.inbox.push_first(request.for_slot(pin));
            }
        }
    }

    fn piece(&mut self, request: &PendingRequest, shard: ShardId, reply: Bytes) -> Piece {
        self.reorder.on_early(request.position);
        self.reorder.bytes += reply.len();
        Piece { shard, reply, is_own: request.kind == Kind::Own }
    }

    fn end_gather(
        &mut self,
        gather: Gather,
        request: &PendingRequest,
        policy: ResponsePolicy,
        env: &mut Env,
    ) {
        let reply = gather.reply(policy, &request.words, env.now);
        let pieces = gather.pieces.iter().chain(&gather.skipped);
        self.reorder.bytes -= pieces.map(|piece| piece.reply.len()).sum::<usize>();
        self.reply(request, std::slice::from_ref(&reply));
        if !is_error(&reply) {
            self.note_scripts(&request.words, &gather, env.router);
        }
        if let Some(state) = gather.state {
            self.context.on_state(state);
        }
    }

    fn note_scripts(&mut self, words: &[Bytes], gather: &Gather, router: &mut Router) {
        let is = |name| is_word(words, 0, "script") && is_word(words, 1, name);
        if is("flush") {
            self.scripts = Scripts::default();
            router.scripts = Scripts::default();
        } else if is("load") && !gather.skipped.is_empty() {
            router.scripts.insert(&words[2], gather.pieces.iter().map(|piece| piece.shard).collect());
        } else if is("load") && !router.is_unsharded() {
            router.scripts.remove(&words[2]);
        }
    }
}
