//! Keeps a client's `EVALSHA` working on shards that may lack the script. See [`crate::scripts`].

use std::collections::BTreeSet;

use bytes::Bytes;
use pontoon_resp::cluster::ShardId;

use crate::{
    Router,
    relay::{
        request::{Kind, PendingRequest},
        words::is_word,
    },
    scripts::Scripts,
};

/// The scripts that one client has sent with `EVAL`. A script is recorded before any server has
/// checked it, so other clients must not see it. The router has the scripts of `SCRIPT LOAD`.
#[derive(Debug, Default)]
pub(crate) struct ClientScripts(Scripts);

impl ClientScripts {
    /// Rewrites an `EVALSHA` as an `EVAL` if the shard may not have the script.
    pub(crate) fn expand(&self, words: &[Bytes], shard: ShardId, router: &Router) -> Option<Vec<Bytes>> {
        let names = [("evalsha", "EVAL"), ("evalsha_ro", "EVAL_RO")];
        let (_, name) = names.into_iter().find(|(by_name, _)| is_word(words, 0, by_name))?;
        let sha1 = words.get(1)?;
        let text = self.0.missing(sha1, shard).or_else(|| router.scripts.missing(sha1, shard))?;
        Some([&[name.into(), text.clone()], &words[2..]].concat())
    }

    /// Records that a request, which may be a script, is on its way to its shard.
    pub(super) fn on_assigned(&mut self, request: &PendingRequest) {
        if request.kind == Kind::Write && is_word(&request.words, 0, "eval") {
            self.0.insert(&request.words[1], [request.shard].into());
        }
    }

    /// Records that a shard has executed a request, which may be a script.
    pub(super) fn on_executed(&mut self, request: &PendingRequest, router: &mut Router) {
        let PendingRequest { words, shard, .. } = request;
        if is_word(words, 0, "evalsha") {
            self.0.on_executed(&words[1], *shard);
            router.scripts.on_executed(&words[1], *shard);
        } else if is_word(words, 0, "eval") {
            // The request may have come before the proxy knew of any split.
            self.0.insert(&words[1], [*shard].into());
        }
    }

    /// Records the success of a request for all shards, which may be `SCRIPT LOAD` or `FLUSH`. If
    /// it skipped any shards, `reached_only` lists the others.
    pub(super) fn on_broadcast(
        &mut self,
        words: &[Bytes],
        reached_only: Option<BTreeSet<ShardId>>,
        router: &mut Router,
    ) {
        let is = |name| is_word(words, 0, "script") && is_word(words, 1, name);
        if is("flush") {
            self.0 = Scripts::default();
            router.scripts = Scripts::default();
        } else if is("load") {
            match reached_only {
                Some(shards) => router.scripts.insert(&words[2], shards),
                None if !router.is_unsharded() => router.scripts.remove(&words[2]),
                None => {}
            }
        }
    }

    pub(super) fn bytes(&self) -> usize {
        self.0.bytes()
    }
}
