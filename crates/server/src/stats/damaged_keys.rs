//! The damaged keys that commands have found on this server, for its log, `INFO` and the metrics.

use parking_lot::Mutex;
use pontoon_kv::{Damage, Reader, StoreError};

use crate::net::log_throttle::LogThrottle;

/// The first few keys with a damaged value. After a restart, commands have to find them again.
#[derive(Default)]
pub(crate) struct DamagedKeys {
    keys: Mutex<Vec<Damage>>,
    throttle: LogThrottle,
}

impl DamagedKeys {
    pub(crate) fn add(&self, found: Vec<Damage>) {
        for damage in found {
            if self.throttle.allows(&damage.to_string()) {
                tracing::error!("{damage}: see docs/operations/damaged-key.md");
            }
            if damage.key.is_some() {
                damage.add_to(&mut self.keys.lock());
            }
        }
    }

    /// Forgets the keys that were removed or replaced.
    pub(crate) fn refresh(&self, state: &dyn Reader) -> Result<(), StoreError> {
        // Network threads take the lock, so it isn't held while the disk is read.
        let known = self.keys.lock().clone();
        for damage in known {
            if !damage.is_present(state)? {
                self.keys.lock().retain(|other| *other != damage);
            }
        }
        Ok(())
    }

    pub(crate) fn count(&self) -> usize {
        self.keys.lock().len()
    }
}
