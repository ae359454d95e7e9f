//! Per-server Redis settings that `CONFIG SET` can change. They are reset by a restart.

use std::{collections::BTreeMap, ops::RangeInclusive};

use parking_lot::Mutex;

use crate::client::{
    command::words::integer,
    service::{Service, TRACKED_KEYS_DEFAULT},
};

const ANY: RangeInclusive<i64> = i64::MIN..=i64::MAX;

const ACCESS_LOG_LEN_MAX: &str = "acllog-max-len";
const SLOW_LOG_THRESHOLD: &str = "slowlog-log-slower-than";
const SLOW_LOG_LEN_MAX: &str = "slowlog-max-len";
const TRACKED_KEYS_MAX: &str = "tracking-table-max-keys";
const LATENCY_TRACKING: &str = "latency-tracking";
const PERCENTILES: &str = "latency-tracking-info-percentiles";

/// Numeric settings, with their defaults and ranges. Settings with the range [`ANY`] tune Redis's
/// memory layout and have no effect here.
const NUMBERS: [(&str, i64, RangeInclusive<i64>); 16] = [
    // Each refusal searches the whole log.
    (ACCESS_LOG_LEN_MAX, 128, 0..=10_000),
    (SLOW_LOG_THRESHOLD, 10_000, -1..=i64::MAX),
    (SLOW_LOG_LEN_MAX, 128, 0..=i64::MAX),
    (TRACKED_KEYS_MAX, TRACKED_KEYS_DEFAULT, 0..=i64::MAX),
    ("hash-max-listpack-entries", 512, ANY),
    ("hash-max-listpack-value", 64, ANY),
    ("hll-sparse-max-bytes", 3000, ANY),
    ("list-compress-depth", 0, ANY),
    ("list-max-listpack-size", -2, ANY),
    ("set-max-intset-entries", 512, ANY),
    ("set-max-listpack-entries", 128, ANY),
    ("set-max-listpack-value", 64, ANY),
    ("stream-node-max-bytes", 4096, ANY),
    ("stream-node-max-entries", 100, ANY),
    ("zset-max-listpack-entries", 128, ANY),
    ("zset-max-listpack-value", 64, ANY),
];

/// Maximum number of percentiles, each of which `INFO` computes for each command.
const PERCENTILES_MAX: usize = 32;

/// Current values of the settings.
#[derive(Default)]
pub(crate) struct Adjustable(pub(super) Mutex<Values>);

#[derive(Clone)]
pub(super) struct Values {
    numbers: BTreeMap<&'static str, i64>,
    shows_latencies: bool,
    percentiles: Vec<f64>,
}

impl Adjustable {
    /// Maximum number of entries in `ACL LOG`.
    pub(crate) fn access_log_len_max(&self) -> usize {
        self.0.lock().numbers[ACCESS_LOG_LEN_MAX] as usize
    }

    /// The percentiles of `INFO latencystats`, from 0 to 100. `None`: the section is empty.
    pub(crate) fn percentiles(&self) -> Option<Vec<f64>> {
        let values = self.0.lock();
        values.shows_latencies.then(|| values.percentiles.clone())
    }
}

impl Default for Values {
    fn default() -> Values {
        let numbers = NUMBERS.into_iter().map(|(name, default, _)| (name, default)).collect();
        Values { numbers, shows_latencies: true, percentiles: vec![50.0, 99.0, 99.9] }
    }
}

impl Values {
    /// Changes a setting, or returns `Ok(false)` if it isn't adjustable. An error explains why the
    /// value is invalid.
    pub(super) fn set(&mut self, name: &str, value: &[u8]) -> Result<bool, String> {
        match &*main_name(name) {
            LATENCY_TRACKING if value.eq_ignore_ascii_case(b"yes") => self.shows_latencies = true,
            LATENCY_TRACKING if value.eq_ignore_ascii_case(b"no") => self.shows_latencies = false,
            LATENCY_TRACKING => return Err("argument must be 'yes' or 'no'".into()),
            PERCENTILES => self.percentiles = parse_percentiles(value)?,
            name => {
                let Some((name, _, range)) = NUMBERS.into_iter().find(|(own, ..)| *own == name) else {
                    return Ok(false);
                };
                let number = integer(value).map_err(|_| "argument couldn't be parsed into an integer")?;
                if !range.contains(&number) {
                    return Err(format!(
                        "argument must be between {} and {} inclusive",
                        range.start(),
                        range.end()
                    ));
                }
                self.numbers.insert(name, number);
            }
        }
        Ok(true)
    }

    pub(super) fn configure(&self, service: &Service) {
        service.limit_tracked_keys(self.numbers[TRACKED_KEYS_MAX]);
        service.slow_log.configure(self.numbers[SLOW_LOG_THRESHOLD], self.numbers[SLOW_LOG_LEN_MAX]);
    }

    /// All names and values, for `CONFIG GET`.
    pub(super) fn list(&self) -> Vec<(String, String)> {
        let percentiles: Vec<String> = self.percentiles.iter().map(f64::to_string).collect();
        let mut all = vec![
            (LATENCY_TRACKING.into(), if self.shows_latencies { "yes" } else { "no" }.into()),
            (PERCENTILES.into(), percentiles.join(" ")),
        ];
        for (name, value) in &self.numbers {
            all.push((name.to_string(), value.to_string()));
            if name.contains("listpack") && !name.starts_with("set-") {
                all.push((name.replace("listpack", "ziplist"), value.to_string()));
            }
        }
        all
    }
}

/// The canonical name of a setting. Older Redis versions use `ziplist` for `listpack`.
pub(super) fn main_name(name: &str) -> String {
    name.replace("ziplist", "listpack")
}

fn parse_percentiles(value: &[u8]) -> Result<Vec<f64>, String> {
    let text = String::from_utf8_lossy(value);
    let parse = |word: &str| word.parse().ok().filter(|percent: &f64| (0.0..=100.0).contains(percent));
    let all: Option<Vec<f64>> = text.split_ascii_whitespace().take(PERCENTILES_MAX + 1).map(parse).collect();
    all.filter(|all| all.len() <= PERCENTILES_MAX)
        .ok_or_else(|| format!("it must be up to {PERCENTILES_MAX} numbers from 0 to 100"))
}
