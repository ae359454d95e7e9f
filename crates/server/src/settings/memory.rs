//! Computes a server's worst-case memory use, and warns if less memory is available.

use pontoon_kv::Limits;
use pontoon_os::usable_memory_bytes;

use super::{LOG_BYTES_DEFAULT, Settings};

/// Warns if the server could be OOM-killed. The check is repeated whenever the peak changes.
#[derive(Debug)]
pub(crate) struct MemoryCheck {
    settings: Settings,
    /// The peak at the last check, in bytes.
    checked_bytes: Option<u64>,
}

impl MemoryCheck {
    pub(crate) fn new(settings: &Settings) -> MemoryCheck {
        MemoryCheck { settings: settings.clone(), checked_bytes: None }
    }

    /// Whether these limits of the cluster give the server different peaks.
    pub(crate) fn differ(&self, old: &Limits, new: &Limits) -> bool {
        self.settings.peak_memory_bytes(old) != self.settings.peak_memory_bytes(new)
    }

    /// Checks the cluster's limits, unless they give the same peak as the last ones.
    pub(crate) fn run(&mut self, limits: &Limits) {
        let peak = self.settings.peak_memory_bytes(limits);
        if self.checked_bytes.replace(peak) == Some(peak) {
            return;
        }
        let usable = usable_memory_bytes();
        if (1..peak).contains(&usable) {
            tracing::warn!(
                "this server is limited to {} MiB of memory, so large requests could get it OOM-killed: \
                 raise the container or machine memory to {} MiB, or lower --memory-bytes or \
                 write-memory-max (docs/operations/memory.md)",
                usable >> 20,
                self.settings.needed_memory_bytes(limits, usable).div_ceil(1 << 20)
            );
        }
    }
}

impl Settings {
    /// The memory of each of `servers` servers that share this machine or container, in bytes.
    /// Together they get a quarter: the operating system needs the rest to cache their files. They
    /// get less if their peaks wouldn't fit.
    pub fn memory_bytes_default(servers: u64) -> u64 {
        memory_bytes_within(usable_memory_bytes() / servers)
    }

    /// The most memory that the server can need, whatever its clients send, in bytes. This is the
    /// formula of `docs/operations/memory.md`. `limits` are those of the cluster.
    pub(crate) fn peak_memory_bytes(&self, limits: &Limits) -> u64 {
        let memory_bytes = self.client_memory_bytes_max as u64 + self.queue_bytes + self.store_bytes;
        2 * memory_bytes + extra_memory_bytes(limits, self.snapshot_log_bytes.unwrap_or(LOG_BYTES_DEFAULT))
    }

    /// The memory of the state store, in bytes: its share, and by default the *spare memory*.
    ///
    /// The formula has a term for the log that a start reads, and one for the replies to writes.
    /// A server replays that log before it executes a write for a client, so the smaller of the two
    /// terms is spare.
    pub(crate) fn store_bytes_within(&self, usable_bytes: u64) -> u64 {
        if !self.uses_spare_memory || usable_bytes < self.peak_memory_bytes(&Limits::DEFAULT) {
            return self.store_bytes;
        }
        let log_bytes = self.snapshot_log_bytes.unwrap_or(LOG_BYTES_DEFAULT);
        self.store_bytes + (2 * log_bytes).min(4 * u64::from(Limits::DEFAULT.reply_bytes_max))
    }

    /// The limit that the server's container needs, in bytes. That's the peak, unless the peak
    /// exceeds `usable_bytes` and would grow with the limit, because the default memory does.
    pub(crate) fn needed_memory_bytes(&self, limits: &Limits, usable_bytes: u64) -> u64 {
        let peak = self.peak_memory_bytes(limits);
        if !self.has_default_memory {
            return peak;
        }
        let growth = |limit| memory_bytes_within(limit).saturating_sub(memory_bytes_within(usable_bytes));
        let mut limit = peak;
        // This ends, because the default memory is at most a quarter of a large limit.
        while peak + 2 * growth(limit) > limit {
            limit = (peak + 2 * growth(limit)).next_multiple_of(1 << 20);
        }
        limit
    }
}

/// The part of a server's peak that doesn't depend on `--memory-bytes`: the largest write, copies
/// of the largest requests and replies, the log at a start, and the process with its scripts.
fn extra_memory_bytes(limits: &Limits, log_bytes: u64) -> u64 {
    let value_bytes = u64::from(limits.value_bytes_max);
    let reply_bytes = u64::from(limits.reply_bytes_max.max(Limits::DEFAULT.reply_bytes_max));
    limits.write_memory_max * 3 / 2 + 16 * value_bytes + 4 * reply_bytes + 2 * log_bytes
}

/// The default of `--memory-bytes` for a server that may use this many bytes.
fn memory_bytes_within(usable_bytes: u64) -> u64 {
    let left = usable_bytes.saturating_sub(extra_memory_bytes(&Limits::DEFAULT, LOG_BYTES_DEFAULT));
    (usable_bytes / 4).min(left / 2).max(Settings::MEMORY_BYTES_MIN)
}

#[cfg(test)]
mod tests {
    use std::path::PathBuf;

    use pontoon_kv::NodeId;

    use super::*;

    fn peak(memory_bytes: u64) -> u64 {
        Settings::new(NodeId(1), PathBuf::new()).with_memory(memory_bytes).peak_memory_bytes(&Limits::DEFAULT)
    }

    /// The size that follows the first occurrence of this text in a file.
    fn size_after(file: &str, text: &str) -> u64 {
        let (_, rest) = file.split_once(text).unwrap_or_else(|| panic!("{text} is missing"));
        let (number, unit) = rest.split_at(rest.find(char::is_alphabetic).expect("a unit"));
        number.parse::<u64>().expect("a number") << if unit.starts_with('M') { 20 } else { 30 }
    }

    #[test]
    fn the_default_memory_fits_any_limit_of_2_gib_or_more() {
        for usable in (2048..20_000).step_by(128).map(|mib| mib << 20) {
            assert!(peak(memory_bytes_within(usable)) <= usable, "{usable}");
        }
        assert_eq!(memory_bytes_within(16 << 30), 4 << 30);
    }

    #[test]
    fn the_store_gets_the_spare_memory_only_if_the_peak_fits() {
        let default = Settings::new(NodeId(1), PathBuf::new()).divide_memory(memory_bytes_within(2 << 30));
        assert_eq!(default.store_bytes_within(2 << 30), 384 << 20);
        assert_eq!(default.store_bytes_within(1 << 30), 128 << 20);
        let short_log = Settings { snapshot_log_bytes: Some(8 << 20), ..default.clone() };
        assert_eq!(short_log.store_bytes_within(2 << 30), 144 << 20);
        assert_eq!(default.with_memory(256 << 20).store_bytes_within(2 << 30), 128 << 20);
    }

    #[test]
    fn a_server_fits_within_the_limit_that_it_recommends() {
        let fixed = Settings::new(NodeId(1), PathBuf::new()).with_memory(Settings::MEMORY_BYTES_MIN);
        let within =
            |usable| Settings::new(NodeId(1), PathBuf::new()).divide_memory(memory_bytes_within(usable));
        let with_memory = |write_memory_max| Limits { write_memory_max, ..Limits::DEFAULT };
        for limits in [64 << 20, 512 << 20, (512 << 20) + 512, 1 << 30, 4 << 30].map(with_memory) {
            for usable in (512..20_000).step_by(512).map(|mib| mib << 20) {
                let needed = within(usable).needed_memory_bytes(&limits, usable);
                assert_eq!(needed > usable, within(usable).peak_memory_bytes(&limits) > usable);
                let limit = needed.max(usable);
                assert!(within(limit).peak_memory_bytes(&limits) <= limit, "{usable}: {needed}");
            }
        }
        let needed = |settings: Settings| settings.needed_memory_bytes(&with_memory(1 << 30), 2 << 30) >> 20;
        assert_eq!([needed(within(2 << 30)), needed(fixed)], [4608, 2816]);
    }

    #[test]
    fn the_helm_and_compose_defaults_fit_their_limits() {
        let limit = size_after(include_str!("../../../../packaging/helm/values.yaml"), "limits: { memory: ");
        assert!(peak(memory_bytes_within(limit)) <= limit);
        let compose = include_str!("../../../../compose.yaml");
        let limit = size_after(compose, "PONTOON_MEMORY_LIMIT:-");
        assert!(peak(memory_bytes_within(limit)) <= limit);
    }
}
