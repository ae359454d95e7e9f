//! The scripts that a client has sent with `EVAL` to some of several shards.
//!
//! After one `EVAL`, libraries such as ioredis use `EVALSHA`, also in transactions, where they
//! can't recover from `NOSCRIPT`. So the relay sends the text once to each shard.

use std::collections::{BTreeMap, BTreeSet};

use bytes::Bytes;
use pontoon_lua::sha1_hex;
use pontoon_resp::cluster::ShardId;

use super::{merge::is_error, place::is_word};

/// Maximum memory of a client's scripts. Above that, the relay forgets them all.
const BYTES_MAX: usize = 1 << 20;
const SCRIPT_OVERHEAD_BYTES: usize = 256;

#[derive(Debug, Default)]
pub(super) struct Scripts {
    /// The text of each script, and the shards that have it, by its SHA-1.
    known: BTreeMap<Vec<u8>, (Bytes, BTreeSet<ShardId>)>,
    bytes: usize,
}

impl Scripts {
    pub(super) fn bytes(&self) -> usize {
        self.bytes
    }

    /// Records a shard's reply to any request.
    pub(super) fn on_reply(&mut self, words: &[Bytes], reply: &[u8], shard: ShardId) {
        if is_word(words, 0, "script") && is_word(words, 1, "flush") || self.bytes > BYTES_MAX {
            *self = Scripts::default();
        }
        let Some(text) = words.get(1).filter(|_| is_word(words, 0, "eval")) else { return };
        let (_, shards) = self.known.entry(sha1_hex(text).into_bytes()).or_insert_with(|| {
            self.bytes += text.len() + SCRIPT_OVERHEAD_BYTES;
            (Bytes::copy_from_slice(text), BTreeSet::new())
        });
        if !is_error(reply) {
            shards.insert(shard);
        }
    }

    /// Returns the request with the script's text, if it names one that the shard may lack.
    pub(super) fn with_text(&self, words: &[Bytes], shard: ShardId) -> Option<Vec<Bytes>> {
        let names = [("evalsha", "EVAL"), ("evalsha_ro", "EVAL_RO")];
        let (_, name) = names.into_iter().find(|(by_name, _)| is_word(words, 0, by_name))?;
        let (text, shards) = self.known.get(&words.get(1)?.to_ascii_lowercase())?;
        (!shards.contains(&shard)).then(|| [&[name.into(), text.clone()], &words[2..]].concat())
    }
}
