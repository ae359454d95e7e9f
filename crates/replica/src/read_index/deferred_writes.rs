//! The keys of this member's writes that the log has deferred along with a large trial read.
//!
//! Such a write has ended without effect, and its connection submits it again after that read. It
//! still arrived before the reads that were waiting for it, so they keep waiting.

use std::collections::BTreeMap;

use pontoon_kv::Command;

use super::{
    held_reads::WAIT_US_MAX,
    pending_writes::{Horizon, KEYS_MAX, KeyHash, key_hashes, written_key_hashes},
};
use crate::io::Read;

#[derive(Default)]
pub(super) struct DeferredWrites(BTreeMap<KeyHash, Deferred>);

struct Deferred {
    connection: u32,
    /// The number under which the connection has submitted the write again.
    number: Option<u64>,
    /// The uptime at which the write is forgotten, because its client may have left.
    until_us: u64,
}

impl DeferredWrites {
    pub(super) fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    pub(super) fn add(&mut self, connection: u32, command: &Command, uptime_us: u64) {
        for key in written_key_hashes(command).take(KEYS_MAX.saturating_sub(self.0.len())) {
            self.0.insert(key, Deferred { connection, number: None, until_us: uptime_us + WAIT_US_MAX });
        }
    }

    /// Takes note of a command that has been queued for the log under this number.
    pub(super) fn on_submitted(&mut self, connection: u32, number: u64, command: &Command) {
        for key in written_key_hashes(command) {
            if let Some(write) = self.0.get_mut(&key).filter(|write| write.connection == connection) {
                write.number = Some(number);
            }
        }
    }

    /// Forgets the writes that have ended again, or that take too long.
    pub(super) fn on_progress(&mut self, reached: Horizon, uptime_us: u64) {
        self.0.retain(|_, write| {
            uptime_us < write.until_us && write.number.is_none_or(|number| reached.own_writes <= number)
        });
    }

    /// Whether a read must wait. None does if a deferred write may be waiting for it.
    pub(super) fn blocks(&self, read: &Read) -> bool {
        !self.is_empty()
            && read.follows_writes
            && key_hashes(&read.command).any(|key| self.0.contains_key(&key))
            && self.0.values().all(|write| write.connection != read.connection)
    }
}
