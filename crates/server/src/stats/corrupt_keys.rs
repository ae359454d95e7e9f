//! The corrupt keys that commands have found on this server, for its log, `INFO` and the metrics.

use parking_lot::Mutex;
use pontoon_kv::{Corruption, Reader, StoreError};
use pontoon_net::LogThrottle;

/// The first few keys with a corrupt value. After a restart, commands have to find them again.
#[derive(Default)]
pub(crate) struct CorruptKeys {
    keys: Mutex<Vec<Corruption>>,
    throttle: LogThrottle,
}

impl CorruptKeys {
    pub(crate) fn add(&self, found: Vec<Corruption>) {
        for corruption in found {
            if self.throttle.allows(&corruption.to_string()) {
                tracing::error!("{corruption}: see docs/operations/corrupt-key.md");
            }
            if corruption.key.is_some() {
                corruption.add_to(&mut self.keys.lock());
            }
        }
    }

    /// Forgets the keys that were removed or replaced.
    pub(crate) fn refresh(&self, state: &dyn Reader) -> Result<(), StoreError> {
        // Network threads take the lock, so it isn't held while the disk is read.
        let known = self.keys.lock().clone();
        for corruption in known {
            if !corruption.is_present(state)? {
                self.keys.lock().retain(|other| *other != corruption);
            }
        }
        Ok(())
    }

    pub(crate) fn count(&self) -> usize {
        self.keys.lock().len()
    }
}
