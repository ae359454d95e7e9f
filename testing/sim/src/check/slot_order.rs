//! Order within a slot: a client's requests for one key take effect once and in order, while its
//! pipelines use all shards. Each reply belongs to its request, and a scan finds every older key.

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
    /// The scan in progress.
    scan: Option<Scan>,
}

#[derive(Debug)]
struct Scan {
    /// `None` while a request is unanswered.
    cursor: Option<String>,
    /// The keys that existed before the scan, and that it hasn't returned yet.
    missing: Vec<String>,
}

/// A request whose reply is checked.
#[derive(Debug, Clone, Copy)]
pub(crate) enum CounterRequest {
    /// Adds 0 or 1 to a counter, and returns it.
    Add {
        key: usize,
        increment: i64,
    },
    /// Returns all counters.
    ReadAll,
    Scan,
}

impl SlotOrder {
    /// Draws a pipeline. The first one's unique `name` becomes part of the keys.
    pub(crate) fn draw(
        &mut self,
        rng: &mut Rng,
        name: &str,
        may_cross_slots: bool,
    ) -> Vec<(String, Option<CounterRequest>)> {
        let prefix = self.prefix.get_or_insert_with(|| format!("spread-{name}"));
        let name_of = |key| format!("{prefix}{key}");
        let mut requests = Vec::new();
        for _ in 0..rng.within((1, 10)) {
            let key = rng.below(KEYS as u64) as usize;
            let (incr, adding) =
                (format!("INCR {prefix}{key}"), |increment| Some(CounterRequest::Add { key, increment }));
            match rng.below(23) {
                0 => requests.push(("DBSIZE".to_string(), None)),
                1..5 => requests.extend([("MULTI".into(), None), (incr, None), ("EXEC".into(), adding(1))]),
                5..10 => requests.push((format!("GET {prefix}{key}"), adding(0))),
                10 => requests.extend([("MULTI".into(), None), (incr, None), ("DISCARD".into(), None)]),
                11 if may_cross_slots => {
                    let keys: Vec<_> = (0..KEYS).map(name_of).collect();
                    requests.push((format!("MGET {}", keys.join(" ")), Some(CounterRequest::ReadAll)));
                }
                12 => {
                    let missing = (0..KEYS).filter(|key| self.bounds[*key].0 > 0).map(name_of).collect();
                    let scan = self.scan.get_or_insert(Scan { cursor: Some("0".into()), missing });
                    if let Some(cursor) = scan.cursor.take() {
                        requests.push((
                            format!("SCAN {cursor} MATCH {prefix}* COUNT 50"),
                            Some(CounterRequest::Scan),
                        ));
                    }
                }
                _ => requests.push((incr, adding(1))),
            }
        }
        requests
    }

    pub(crate) fn on_reply(&mut self, request: CounterRequest, reply: &Reply) -> Result<(), Violation> {
        match (request, reply) {
            (CounterRequest::Add { key, increment }, _) => self.on_counter(key, increment, reply),
            (CounterRequest::ReadAll, Reply::Error(_)) => Ok(()),
            (CounterRequest::ReadAll, Reply::Array(values)) if values.len() == KEYS => {
                values.iter().enumerate().try_for_each(|(key, value)| self.on_counter(key, 0, value))
            }
            (CounterRequest::Scan, Reply::Error(_)) => {
                self.scan = None;
                Ok(())
            }
            (CounterRequest::Scan, Reply::Array(parts))
                if let [Reply::Bytes(cursor), Reply::Array(keys)] = &parts[..] =>
            {
                self.on_page(cursor, keys)
            }
            _ => Err(Violation::new("a reply belongs to its request", format!("{request:?} gets {reply:?}"))),
        }
    }

    fn on_page(&mut self, cursor: &[u8], keys: &[Reply]) -> Result<(), Violation> {
        let Scan { mut missing, .. } = self.scan.take().expect("a scan is in progress");
        missing.retain(|key| !keys.contains(&Reply::Bytes(key.clone().into())));
        if cursor == b"0" {
            ensure!(missing.is_empty(), "a scan finds every older key", "it misses {missing:?}");
        } else {
            self.scan = Some(Scan { cursor: Some(String::from_utf8_lossy(cursor).into()), missing });
        }
        Ok(())
    }

    fn on_counter(&mut self, key: usize, increment: i64, reply: &Reply) -> Result<(), Violation> {
        let (least, greatest) = self.bounds[key];
        let value = match reply {
            Reply::Error(text) => {
                self.bounds[key].1 += increment * i64::from(ErrorCode::of(text) == Some(ErrorCode::Unknown));
                return Ok(());
            }
            Reply::Array(replies) if replies.len() == 1 => {
                return self.on_counter(key, increment, &replies[0]);
            }
            Reply::Integer(value) if increment == 1 => Some(*value),
            Reply::Bytes(digits) if increment == 0 => parse_integer(digits),
            Reply::Nil if increment == 0 => Some(0),
            _ => None,
        };
        let (value, prefix) = (value.unwrap_or(-1), &self.prefix);
        ensure!(
            (least..=greatest).contains(&(value - increment)),
            "a slot's requests take effect once and in order",
            "{prefix:?}: adding {increment} to {key} gets {reply:?} after {least} to {greatest}"
        );
        // An unknown write may still follow a read, but no later write.
        self.bounds[key] = (value, if increment == 0 { greatest } else { value });
        Ok(())
    }
}
