//! Client-side caching: a cached value that has changed is invalidated.
//!
//! At the end of a run, each cache must match the cluster's values. A lost connection empties a
//! cache, and would hide most mistakes from that check. So a client also *probes* its cache, with a
//! command that isn't tracked. If that finds a different value, the invalidation must arrive before
//! the reply to any request that is sent later. A proxy has a link to each shard, and those have no
//! common order. With several shards, the rule therefore applies only to later requests for the
//! same key.

use std::collections::BTreeMap;

use bytes::Bytes;
use pontoon_resp::Reply;

use super::{Violation, ensure};

const PROPERTY: &str = "a cache doesn't stay stale";

/// The cache of a client with `CLIENT TRACKING ON`, for the life of one connection.
#[derive(Debug, Default)]
pub(crate) struct FreshCache {
    entries: BTreeMap<Bytes, Entry>,
    replies: usize,
}

#[derive(Debug)]
struct Entry {
    value: Option<Bytes>,
    /// Set if the value is stale: the number of the last reply that may precede the invalidation.
    due: Option<usize>,
}

/// How a request affects the cache.
#[derive(Debug, Clone, Copy)]
pub(crate) enum CacheRequest {
    Read(&'static str),
    Probe(&'static str),
    /// With `NOLOOP`, the client must remove the key itself.
    Write(&'static str),
    Other,
}

impl CacheRequest {
    fn key(self) -> Option<&'static str> {
        match self {
            CacheRequest::Read(key) | CacheRequest::Probe(key) | CacheRequest::Write(key) => Some(key),
            CacheRequest::Other => None,
        }
    }
}

impl FreshCache {
    /// Handles an invalidation. Anything other than an array invalidates all keys.
    pub(crate) fn on_invalidation(&mut self, keys: &Reply) {
        let Reply::Array(keys) = keys else { return self.entries.clear() };
        self.entries.retain(|key, _| !keys.contains(&Reply::Bytes(key.clone())));
    }

    /// Handles a reply. `unanswered` counts the later requests that the client has already sent.
    /// `shards` counts the shards that the connection reaches.
    pub(crate) fn on_reply(
        &mut self,
        request: CacheRequest,
        reply: &Reply,
        unanswered: usize,
        shards: usize,
    ) -> Result<(), Violation> {
        self.replies += 1;
        let is_ordered = |key: &Bytes| shards == 1 || request.key().is_some_and(|own| key == own);
        for (key, entry) in self.entries.iter().filter(|(key, _)| is_ordered(key)) {
            ensure!(entry.due.is_none_or(|due| self.replies <= due), PROPERTY, "{key:?} stays {entry:?}");
        }
        match (request, value(reply)) {
            (CacheRequest::Read(key), Some(value)) => {
                self.entries.entry(key.into()).or_insert(Entry { value, due: None });
            }
            (CacheRequest::Probe(key), Some(value)) => {
                if let Some(entry) = self.entries.get_mut(key.as_bytes()).filter(|entry| entry.value != value)
                {
                    entry.due.get_or_insert(self.replies + unanswered);
                }
            }
            (CacheRequest::Write(key), _) => drop(self.entries.remove(key.as_bytes())),
            _ => {}
        }
        Ok(())
    }

    /// Checks a key against its value in a cluster that is at rest.
    pub(crate) fn check(&self, key: &str, value: Option<&Bytes>) -> Result<(), Violation> {
        let Some(entry) = self.entries.get(key.as_bytes()) else { return Ok(()) };
        ensure!(entry.value.as_ref() == value, PROPERTY, "{key} is {value:?}, but stays {entry:?}");
        Ok(())
    }
}

/// The value in the reply to a `GET`, or to a transaction with one. `None` means that the request
/// has failed.
fn value(reply: &Reply) -> Option<Option<Bytes>> {
    match reply {
        Reply::Nil => Some(None),
        Reply::Bytes(value) => Some(Some(value.clone())),
        Reply::Array(replies) => value(replies.first()?),
        _ => None,
    }
}

#[cfg(test)]
mod tests {
    use super::{CacheRequest::*, *};

    /// Whether this reply may precede the invalidation of a key that is known to be stale.
    fn may_overtake(request: CacheRequest, shards: usize) -> bool {
        let mut cache = FreshCache::default();
        cache.on_reply(Read("a"), &Reply::Nil, 0, shards).unwrap();
        cache.on_reply(Probe("a"), &Reply::Bytes("new".into()), 0, shards).unwrap();
        cache.on_reply(request, &Reply::Nil, 0, shards).is_ok()
    }

    #[test]
    fn only_the_reply_of_another_shard_may_overtake_an_invalidation() {
        assert!(may_overtake(Read("b"), 2));
        assert!(!may_overtake(Read("b"), 1) && !may_overtake(Other, 1));
        assert!(!may_overtake(Read("a"), 2) && !may_overtake(Probe("a"), 2));
    }
}
