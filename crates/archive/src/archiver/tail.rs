//! Decides when the log since the last base backup has become too slow to replay.

use pontoon_archive_rules::Object;

/// The replay time that triggers a base backup, if the log is large enough to justify one.
const REPLAY_MS_MIN: u64 = 30_000;
/// The replay time that triggers a base backup, however small the log is.
const SMALL_LOG_REPLAY_MS_MIN: u64 = 300_000;
/// A log justifies a base backup of up to this many times its size. Without this limit, steady small
/// writes could multiply the size of an archive, which by default is never cleaned up.
const BASE_BYTES_PER_LOG_BYTE: u64 = 4;
/// Approximate load rate of a base backup. A new one saves little until the replay takes as long.
const BASE_BYTES_PER_MS: u64 = 20_000;

/// The segments that follow a base backup.
#[derive(Debug, Clone, Copy, Default)]
pub(super) struct Tail {
    /// Their estimated replay time.
    replay_ms: u64,
    /// Their size in the archive.
    bytes: u64,
}

impl Tail {
    pub(super) fn with(self, segment: &Object) -> Tail {
        Tail { replay_ms: self.replay_ms + u64::from(segment.replay_ms), bytes: self.bytes + segment.bytes }
    }

    /// Whether a new base backup should spare readers the replay from `base`.
    pub(super) fn is_slow(self, base: &Object) -> bool {
        let is_small = self.bytes < base.bytes / BASE_BYTES_PER_LOG_BYTE;
        let replay_ms_min = if is_small { SMALL_LOG_REPLAY_MS_MIN } else { REPLAY_MS_MIN };
        self.replay_ms >= replay_ms_min.max(base.bytes / BASE_BYTES_PER_MS)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use pontoon_archive_rules::{Kind, Moment, Timeline};

    #[test]
    fn a_slow_replay_triggers_a_base_backup_only_if_that_pays_off() {
        let is_slow = |base_mb: u64, log_mb: u64, replay_seconds: u32| {
            let empty = Object::empty(Kind::Log, Timeline::FIRST, Moment::default(), Moment::default());
            let segment = Object { bytes: log_mb * 1_000_000, replay_ms: replay_seconds * 1000, ..empty };
            Tail::default().with(&segment).is_slow(&Object { bytes: base_mb * 1_000_000, ..empty })
        };
        assert!(is_slow(400, 100, 30) && !is_slow(400, 100, 29));
        assert!(is_slow(400, 99, 300) && !is_slow(400, 99, 299), "the log is small");
        assert!(is_slow(12_000, 3_000, 600) && !is_slow(12_000, 3_000, 599), "the base takes longer to load");
    }
}
