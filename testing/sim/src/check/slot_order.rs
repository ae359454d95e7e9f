//! Order within a slot: a client's requests for one key take effect once and in order, while its
//! pipelines use all shards. Each reply belongs to its request.

use pontoon_resp::{ErrorCode, Reply, parse_integer};
use pontoon_swarm::Rng;

use super::{Violation, ensure};

const KEYS: usize = 6;

/// The counters that only one connection changes.
#[derive(Debug, Default)]
pub(crate) struct SlotOrder {
    prefix: Option<String>,
    /// The minimum and maximum possible value of each counter.
    bounds: [(i64, i64); KEYS],
}

/// A request that adds 0 or 1 to a counter, and returns it.
#[derive(Debug, Clone, Copy)]
pub(crate) struct CounterRequest {
    key: usize,
    increment: i64,
}

impl SlotOrder {
    /// Draws a pipeline. The first one's unique `name` becomes part of the keys.
    pub(crate) fn draw(&mut self, rng: &mut Rng, name: &str) -> Vec<(String, Option<CounterRequest>)> {
        let prefix = self.prefix.get_or_insert_with(|| format!("spread-{name}"));
        let mut requests = Vec::new();
        for _ in 0..rng.within((1, 10)) {
            let key = rng.below(KEYS as u64) as usize;
            let (incr, adding) =
                (format!("INCR {prefix}{key}"), |increment| Some(CounterRequest { key, increment }));
            match rng.below(20) {
                0 => requests.push(("DBSIZE".to_string(), None)),
                1..5 => requests.extend([("MULTI".into(), None), (incr, None), ("EXEC".into(), adding(1))]),
                5..10 => requests.push((format!("GET {prefix}{key}"), adding(0))),
                _ => requests.push((incr, adding(1))),
            }
        }
        requests
    }

    pub(crate) fn on_reply(&mut self, request: CounterRequest, reply: &Reply) -> Result<(), Violation> {
        let CounterRequest { key, increment } = request;
        let (least, greatest) = self.bounds[key];
        let value = match reply {
            Reply::Error(text) => {
                self.bounds[key].1 += increment * i64::from(ErrorCode::of(text) == Some(ErrorCode::Unknown));
                return Ok(());
            }
            Reply::Array(replies) if replies.len() == 1 => return self.on_reply(request, &replies[0]),
            Reply::Integer(value) if increment == 1 => Some(*value),
            Reply::Bytes(digits) if increment == 0 => parse_integer(digits),
            Reply::Nil if increment == 0 => Some(0),
            _ => None,
        };
        let (value, prefix) = (value.unwrap_or(-1), &self.prefix);
        ensure!(
            (least..=greatest).contains(&(value - increment)),
            "a slot's requests take effect once and in order",
            "{prefix:?}: {request:?} gets {reply:?} after {least} to {greatest}"
        );
        // An unknown write may still follow a read, but no later write.
        self.bounds[key] = (value, if increment == 0 { greatest } else { value });
        Ok(())
    }
}
