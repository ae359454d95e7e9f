//! The central check of key and record sizes, which no command can bypass.
//!
//! A command that stores a key under a name of its own choosing may check the limits earlier, to
//! save work. Level 1 has only those checks, and some commands lack them.

use crate::{
    CommandError, Limits,
    store::layout::{RECORD_BYTES_MAX, STORE_KEY_BYTES_MAX},
};

/// The largest keys and records that the running command has written.
#[derive(Debug, Default)]
pub(crate) struct Sizes {
    /// Only new keys count, so that a key from before a limit was lowered can still get an expiry.
    pub(crate) new_key_bytes: usize,
    has_oversized_record: bool,
}

impl Sizes {
    /// Notes a record. `bytes` includes its store key.
    #[inline]
    pub(super) fn add_record(&mut self, store_key: &[u8], bytes: usize) {
        if bytes > STORE_KEY_BYTES_MAX {
            self.has_oversized_record |= bytes > RECORD_BYTES_MAX || store_key.len() > STORE_KEY_BYTES_MAX;
        }
    }

    /// Returns the error with which the command must be undone, if there is one.
    #[inline]
    pub(crate) fn violation(self, limits: &Limits) -> Option<CommandError> {
        let error = if self.new_key_bytes > limits.key_bytes_max as usize {
            CommandError::KEY_TOO_LARGE
        } else if self.has_oversized_record {
            CommandError::RECORD_TOO_LARGE
        } else {
            return None;
        };
        limits.level.rules().checks_stored_sizes.then_some(error)
    }
}
