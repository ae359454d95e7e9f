//! The objects that an archive no longer needs.

use std::mem;

use pontoon_kv::ClusterTime;

use super::{Kind, Object};

/// Allows the deletion of everything before a base.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Retention {
    /// The oldest base that stays. Check its bytes before you delete anything.
    pub base: Object,
}

impl Retention {
    /// Chooses the newest base that is at least `keep_ms` old, if there is one. All later moments
    /// can be restored without earlier objects.
    ///
    /// A base must be that old by the cluster's clock and by the archiver's. So one wrong clock
    /// deletes nothing. Both may be the same clock, so later bases must also show that the time has
    /// passed: the archiver makes one each `interval_ms`. A pause of more than twice that counts as
    /// one interval, and the newest such pause not at all.
    pub fn new(
        bases: &[Object],
        keep_ms: u64,
        interval_ms: u64,
        cluster_now: ClusterTime,
        own_unix_ms: u64,
    ) -> Option<Retention> {
        let is_old = |base: &&Object| {
            cluster_now.0.saturating_sub(base.last.clock().0) >= keep_ms
                && own_unix_ms.abs_diff(base.last.unix_ms) >= keep_ms
        };
        let old = bases.iter().take_while(is_old).count();
        let (mut later, mut age_ms, mut long_pause_ms) = (cluster_now, 0, 0);
        for (at, base) in bases.iter().enumerate().rev() {
            let pause_ms = later.0.saturating_sub(base.last.clock().0);
            age_ms += match pause_ms > interval_ms.saturating_mul(2) {
                true => mem::replace(&mut long_pause_ms, interval_ms),
                false => pause_ms,
            };
            if age_ms >= keep_ms && at < old {
                return Some(Retention { base: *base });
            }
            later = base.last.clock();
        }
        None
    }

    pub fn deletes(&self, object: &Object) -> bool {
        match object.kind {
            Kind::Log => object.position() <= self.base.position(),
            Kind::Base | Kind::End => object.position() < self.base.position(),
        }
    }
}
