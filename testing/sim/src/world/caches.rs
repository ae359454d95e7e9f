//! The requests of [applications](super::applications) that cache keys.

use pontoon_kv::Reply;
use pontoon_swarm::Rng;

use super::World;
use crate::{
    check::{
        CacheRequest::{self, Other, Probe, Read, Write},
        Violation,
    },
    cluster::{Cluster, Server, outcome},
    history::Outcome,
    time::SECOND,
};

/// Ticks change the first key. All caching clients increment the second one, with equal requests.
/// The third one expires.
const KEYS: [&str; 3] = ["left", "shared", "brief"];

/// Draws the first requests of a connection.
pub(super) fn handshake(rng: &mut Rng) -> Vec<(String, CacheRequest)> {
    let options = rng.pick(&["", "", " NOLOOP", " BCAST", " BCAST NOLOOP"]);
    vec![("HELLO 3".to_string(), Other), (format!("CLIENT TRACKING ON{options}"), Other)]
}

/// Draws a pipeline. `name` is a new value.
pub(super) fn draw(rng: &mut Rng, name: &str) -> Vec<(String, CacheRequest)> {
    let mut requests = Vec::new();
    for _ in 0..rng.within((1, 3)) {
        let key = *rng.pick(&KEYS);
        let get = format!("GET {key}");
        requests.extend(match rng.below(10) {
            0 | 1 => vec![(get, Read(key))],
            2 => vec![("MULTI".to_string(), Other), (get, Other), ("EXEC".to_string(), Read(key))],
            3 => {
                let command = rng.pick(&["EVAL", "EVAL_RO"]);
                vec![(format!("{command} return(redis.call('GET',ARGV[1])) 0 {key}"), Read(key))]
            }
            4 => vec![("INCR shared".to_string(), Write("shared"))],
            5 => vec![(format!("SET brief {name} PX {}", rng.within((1, 200))), Write("brief"))],
            _ => vec![(format!("GETEX {key}"), Probe(key))],
        });
    }
    requests
}

impl World {
    /// Checks that the caches match the cluster's values, once the last key has expired.
    pub(super) fn check_caches(&mut self, members: &[Server]) -> Result<(), Violation> {
        self.run_for(3 * SECOND)?;
        for key in KEYS {
            let server = self.server_for(key);
            let value = match outcome(self, server, &format!("GET {key}"))? {
                Outcome::Reply(Reply::Bytes(value)) => Some(value),
                Outcome::Reply(Reply::Nil) => None,
                other => {
                    return Err(Violation::new("keys can be read after the faults", format!("{other:?}")));
                }
            };
            self.caches(members).try_for_each(|cache| cache.check(key, value.as_ref()))?;
        }
        Ok(())
    }
}
