//! Requests that a client sends on its own.

use bytes::Bytes;
use pontoon_swarm::Rng;

use crate::{cluster::ClientId, linearizability::Action};

/// A client's mix of requests. Keys are named `<prefix><number>`.
#[derive(Debug, Clone)]
pub struct Workload {
    pub prefix: String,
    /// Number of keys that all clients share. `None` gives each client a key of its own.
    pub shared_keys: Option<u64>,
    pub in_flight: usize,
    /// Range of the pause between two requests in the simulator, in microseconds.
    pub pause_us: (u64, u64),
    /// Percentage of appends. Requests other than appends, puts and deletes are reads.
    pub appends: u64,
    pub puts: u64,
    pub deletes: u64,
    /// Some values are padded by up to this many bytes.
    pub padding_bytes_max: u64,
}

impl Workload {
    /// Only appends, to a single key.
    pub fn appends(prefix: &str) -> Workload {
        Workload {
            prefix: prefix.to_string(),
            shared_keys: Some(1),
            in_flight: 2,
            pause_us: (5_000, 25_000),
            appends: 100,
            puts: 0,
            deletes: 0,
            padding_bytes_max: 0,
        }
    }

    /// Draws a client's next request. `number` makes its value unique for this client.
    pub fn draw(&self, client: ClientId, number: u64, rng: &mut Rng) -> (Bytes, Action) {
        let key = self.shared_keys.map_or(client as u64, |keys| rng.below(keys));
        let padding = if rng.chance(0.1) { rng.below(self.padding_bytes_max + 1) as usize } else { 0 };
        let value = |kind: char| Bytes::from(format!("{kind}{client}.{number}{:-<padding$};", ""));
        let puts_end = self.appends + self.puts;
        let action = match rng.below(100) {
            drawn if drawn < self.appends => Action::Append(value('a')),
            drawn if drawn < puts_end => Action::Put(value('p')),
            drawn if drawn < puts_end + self.deletes => Action::Delete,
            _ => Action::Get,
        };
        (Bytes::from(format!("{}{key}", self.prefix)), action)
    }
}
