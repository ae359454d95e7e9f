//! Log file sizing and raft-engine configuration.

use std::path::Path;

use raft_engine::{Config, ReadableSize, RecoveryMode};

/// Sizes of the log's files, in bytes.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct LogOptions {
    /// The size at which the log rotates to a new file. Only whole files are purged and recycled.
    pub file_bytes: u64,
    /// The total log size above which [`Log::purge`](super::Log::purge) takes effect. Purged files
    /// are recycled up to a total of 1.5 times this size, so a steady workload creates no new
    /// files.
    pub purge_bytes: u64,
}

impl LogOptions {
    /// Returns options for a log that is trimmed when it exceeds `trim_bytes` (`maxraftstate` in
    /// the MIT lab). Pass `None` if the log is never trimmed.
    ///
    /// The files take about twice `trim_bytes`, or more while a leader keeps entries for its
    /// followers, and always a few megabytes.
    pub fn for_trim_bytes(trim_bytes: Option<u64>) -> LogOptions {
        let Some(trim_bytes) = trim_bytes else {
            return LogOptions { file_bytes: FILE_BYTES_MAX, purge_bytes: u64::MAX >> 1 };
        };
        let file_bytes = (trim_bytes / 8).clamp(FILE_BYTES_MIN, FILE_BYTES_MAX);
        LogOptions { file_bytes, purge_bytes: trim_bytes.max(4 * file_bytes) }
    }

    pub(super) fn engine_config(&self, directory: &Path) -> Config {
        Config {
            dir: directory.to_string_lossy().into_owned(),
            recovery_mode: RecoveryMode::AbsoluteConsistency,
            // A parallel recovery has its own rules for merging partial states. A trimmed log is so
            // short that one thread is enough.
            recovery_threads: 1,
            batch_compression_threshold: ReadableSize(COMPRESSED_BYTES_MIN),
            target_file_size: ReadableSize(self.file_bytes),
            purge_threshold: ReadableSize(self.purge_bytes.max(self.file_bytes)),
            enable_log_recycle: true,
            // The engine would fill all files at startup. `PreallocatedFiles` fills only the next
            // one.
            prefill_for_recycle: false,
            ..Config::default()
        }
    }
}

/// Compression threshold for a batch. The disk writes whole pages, so smaller batches would gain
/// little.
pub(super) const COMPRESSED_BYTES_MIN: u64 = 8 << 10;
/// Minimum size of a file. With smaller files, the log would spend noticeable time on creating
/// them.
const FILE_BYTES_MIN: u64 = 1 << 20;
/// Maximum size of a file. With larger files, the server would read too much at once when it
/// starts.
const FILE_BYTES_MAX: u64 = 32 << 20;
