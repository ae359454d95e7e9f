//! The keys of the [writes that the log has deferred](pontoon_kv::Machine::deferred_writes).
//!
//! Such a write has ended without effect, and its connection submits it again after a large read.
//! The write still arrived before the reads that were waiting for it, so they keep waiting.

use std::collections::{BTreeMap, BTreeSet};

use pontoon_kv::Command;

use super::{
    held_reads::WAIT_US_MAX,
    pending_writes::{KeyHash, key_hashes, written_key_hashes},
};
use crate::io::Read;

#[derive(Default)]
pub(super) struct DeferredWrites {
    keys: BTreeSet<KeyHash>,
    /// The uptime at which `keys` are forgotten. An idle state machine reports no changes.
    until_us: u64,
    /// This member's connections that have had a request deferred, each until this uptime. A
    /// deferred write may be waiting for their reads, so those never wait for one.
    repeating: BTreeMap<u32, u64>,
}

impl DeferredWrites {
    pub(super) fn is_empty(&self) -> bool {
        self.keys.is_empty()
    }

    pub(super) fn replace(&mut self, writes: &[Command], uptime_us: u64) {
        self.keys = writes.iter().flat_map(written_key_hashes).collect();
        self.until_us = uptime_us + WAIT_US_MAX;
    }

    pub(super) fn exempt(&mut self, connection: u32, uptime_us: u64) {
        self.repeating.insert(connection, uptime_us + WAIT_US_MAX);
    }

    #[inline]
    pub(super) fn on_clock(&mut self, uptime_us: u64) {
        if !self.is_empty() && self.until_us <= uptime_us {
            self.keys.clear();
        }
        if !self.repeating.is_empty() {
            self.repeating.retain(|_, until_us| uptime_us < *until_us);
        }
    }

    pub(super) fn blocks(&self, read: &Read) -> bool {
        !self.is_empty()
            && read.follows_writes
            && !self.repeating.contains_key(&read.connection)
            && key_hashes(&read.command).any(|key| self.keys.contains(&key))
    }
}
