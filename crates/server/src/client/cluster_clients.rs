//! Recognizes Redis Cluster clients, which are the only ones that can follow `-MOVED`.
//!
//! With `cluster-mode yes`, standalone and Sentinel clients use the same port, and a connection
//! doesn't reveal its kind: phpredis, for example, asks any server for the slot map, and then sends
//! nothing but data commands on another connection. The servers therefore remember the [`Origin`]
//! of each request for the map, and take connections of the same origin for cluster clients.
//!
//! The members exchange their origins when one is new, and before one of them stops. An origin
//! thus outlives the server that has seen it, even in a rolling restart.

use std::{
    cmp::Reverse,
    collections::BTreeMap,
    sync::Arc,
    time::{Duration, UNIX_EPOCH},
};

use bytes::Bytes;
use parking_lot::Mutex;
use pontoon_kv::Database;
use pontoon_resp::Reply;
use sha2::{Digest, Sha256};
use tokio::{sync::Notify, time::sleep};

use super::clients::ClientInfo;
use crate::core::member_queries::MemberQueries;

/// Beyond this number, the origins that haven't asked for the map for the longest time are
/// forgotten. Their clients are then disconnected like standalone ones.
const ORIGINS_MAX: usize = 8192;
/// The minimum time between two exchanges about new origins.
const EXCHANGE_PAUSE: Duration = Duration::from_secs(1);

/// The question of an exchange. See `docs/internals/formats.md` for its argument and answer.
const EXCHANGE: Bytes = Bytes::from_static(b"?origins");

/// A hash of what one application's connections have in common: the host, the user, the library
/// and the database.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct Origin([u8; 8]);

/// The origins that have asked any member for the slot map.
#[derive(Debug, Default)]
pub(crate) struct ClusterClients {
    /// The Unix time of each origin's last request, in seconds.
    origins: Mutex<BTreeMap<Origin, u64>>,
    has_news: Notify,
}

impl Origin {
    pub(crate) fn of(client: &ClientInfo, database: Database) -> Origin {
        let host = client.address.ip().to_canonical().to_string();
        let labels = client.labels();
        let mut hash = Sha256::new();
        for part in [host.as_bytes(), &labels.user[..], &labels.library[..], &[database.number()]] {
            hash.update((part.len() as u64).to_be_bytes());
            hash.update(part);
        }
        Origin(*hash.finalize().first_chunk().expect("SHA-256 has 32 bytes"))
    }
}

impl ClusterClients {
    /// Records a request for the slot map.
    pub(crate) fn add(&self, origin: Origin) {
        let now_s = UNIX_EPOCH.elapsed().map_or(0, |time| time.as_secs());
        if !self.contains(origin) {
            self.has_news.notify_one();
        }
        self.merge([(origin, now_s)]);
    }

    pub(crate) fn contains(&self, origin: Origin) -> bool {
        self.origins.lock().contains_key(&origin)
    }

    /// Tells the other members about new origins, as long as the server runs.
    pub(crate) async fn share(self: Arc<Self>, members: Arc<MemberQueries>) {
        loop {
            self.has_news.notified().await;
            self.exchange(&members).await;
            sleep(EXCHANGE_PAUSE).await;
        }
    }

    /// Sends all origins to the other members, and adds theirs.
    pub(crate) async fn exchange(&self, members: &MemberQueries) {
        for answer in members.ask(vec![EXCHANGE, self.encode()]).await {
            if let Reply::Bytes(origins) = answer {
                self.merge(decode(&origins));
            }
        }
    }

    /// Answers another member's exchange. Returns `None` for any other question.
    pub(crate) fn answer(&self, words: &[Bytes]) -> Option<Reply> {
        match words {
            [question, origins] if *question == EXCHANGE => {
                self.merge(decode(origins));
                Some(Reply::Bytes(self.encode()))
            }
            _ => None,
        }
    }

    fn merge(&self, others: impl IntoIterator<Item = (Origin, u64)>) {
        let mut origins = self.origins.lock();
        for (origin, time_s) in others {
            let known_s = origins.entry(origin).or_default();
            *known_s = time_s.max(*known_s);
        }
        if origins.len() > ORIGINS_MAX {
            let mut newest: Vec<_> = std::mem::take(&mut *origins).into_iter().collect();
            newest.sort_unstable_by_key(|(_, time_s)| Reverse(*time_s));
            // Leave some room, so that not every new origin costs a sort.
            *origins = newest.into_iter().take(ORIGINS_MAX / 8 * 7).collect();
        }
    }

    fn encode(&self) -> Bytes {
        self.origins
            .lock()
            .iter()
            .flat_map(|(origin, time_s)| [origin.0, time_s.to_be_bytes()])
            .flatten()
            .collect()
    }
}

fn decode(bytes: &[u8]) -> impl Iterator<Item = (Origin, u64)> {
    let (pairs, _) = bytes.as_chunks::<8>().0.as_chunks::<2>();
    pairs.iter().map(|[origin, time_s]| (Origin(*origin), u64::from_be_bytes(*time_s)))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_exchange_keeps_the_most_recent_origins() {
        let origin = |number: u64| Origin(number.to_be_bytes());
        let [asking, asked] = [(); 2].map(|()| ClusterClients::default());
        let count = ORIGINS_MAX as u64;
        asking.merge((0..count).map(|number| (origin(number), number)));
        asked.add(origin(0));
        asked.add(origin(count));
        let Some(Reply::Bytes(answer)) = asked.answer(&[EXCHANGE, asking.encode()]) else {
            panic!("no answer")
        };
        assert!(decode(&answer).count() <= ORIGINS_MAX);
        assert_eq!(
            [0, 1, count - 1, count].map(|number| asked.contains(origin(number))),
            [true, false, true, true]
        );
    }
}
