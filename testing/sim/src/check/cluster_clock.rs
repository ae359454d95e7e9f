//! The cluster clock: after each entry, it shows the same time on all replicas. It never goes back,
//! not even after an election or a restart. Its Unix time is never ahead of the fastest server's
//! clock, so no session expires early (Raft thesis, section 6.3).

use std::collections::BTreeMap;

use pontoon_kv::{ClusterTime, Index};

use super::{Violation, ensure};

const PROPERTY: &str = "cluster clock";

#[derive(Debug, Default)]
pub(super) struct ClusterClock {
    /// Cluster time after each applied batch.
    seen: BTreeMap<Index, ClusterTime>,
}

impl ClusterClock {
    pub(super) fn until(&self, last: Index) -> ClusterClock {
        ClusterClock { seen: self.seen.range(..=last).map(|(at, clock)| (*at, *clock)).collect() }
    }

    pub(super) fn on_applied(
        &mut self,
        index: Index,
        clock: ClusterTime,
        limit_ms: u64,
    ) -> Result<(), Violation> {
        let known = *self.seen.entry(index).or_insert(clock);
        ensure!(known == clock, PROPERTY, "{known} on one replica, {clock} on another, at entry {index}");
        if let Some((before, earlier)) = self.seen.range(..index).next_back() {
            ensure!(*earlier <= clock, PROPERTY, "{earlier} at entry {before}, {clock} at entry {index}");
        }
        if let Some((after, later)) = self.seen.range(Index(index.0 + 1)..).next() {
            ensure!(clock <= *later, PROPERTY, "{clock} at entry {index}, {later} at entry {after}");
        }
        ensure!(clock.0 <= limit_ms, PROPERTY, "{clock} ms, but no server's clock is past {limit_ms}");
        Ok(())
    }
}
