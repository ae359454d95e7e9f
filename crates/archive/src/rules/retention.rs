//! The objects that an archive no longer needs.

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
    /// deletes nothing.
    pub fn new(
        bases: &[Object],
        keep_ms: u64,
        cluster_now: ClusterTime,
        own_unix_ms: u64,
    ) -> Option<Retention> {
        let is_old = |base: &&Object| {
            cluster_now.0.saturating_sub(base.last.clock().0) >= keep_ms
                && own_unix_ms.abs_diff(base.last.unix_ms) >= keep_ms
        };
        bases.iter().take_while(is_old).last().map(|base| Retention { base: *base })
    }

    pub fn deletes(&self, object: &Object) -> bool {
        match object.kind {
            Kind::Log => object.last.index <= self.base.last.index,
            Kind::Base | Kind::End => object.last.index < self.base.last.index,
        }
    }
}
