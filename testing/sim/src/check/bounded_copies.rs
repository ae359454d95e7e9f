//! Bounded copies: a server proposes a write again whenever it may have been lost, but the log
//! must not grow with the square of the pending writes.

use std::collections::BTreeSet;

use pontoon_kv::{Entry, Index, Proposal, Proposals, Seq, SessionId};

use super::{Violation, ensure};

/// Maximum average number of times that the log contains a write.
const COPIES_PER_WRITE_MAX: u64 = 4;

/// Room for faults in a run with few writes, each of which any fault may repeat.
const SPARE_COPIES: u64 = 1_000;

#[derive(Debug, Default)]
pub(crate) struct BoundedCopies {
    counted: Index,
    writes: BTreeSet<(SessionId, Seq)>,
    copies: u64,
}

impl BoundedCopies {
    pub(crate) fn writes(&self) -> u64 {
        self.writes.len() as u64
    }

    /// Number of logged proposals of writes, including the first of each.
    pub(crate) fn copies(&self) -> u64 {
        self.copies
    }

    pub(super) fn on_apply(&mut self, entry: &Entry) -> Result<(), Violation> {
        if entry.index <= self.counted {
            return Ok(());
        }
        self.counted = entry.index;
        for proposal in Proposals::decode(entry.data.clone()).into_iter().flatten() {
            if let Proposal::Server { session, seq, .. } = proposal {
                self.writes.insert((session, seq));
                self.copies += 1;
            }
        }
        let (copies, writes) = (self.copies, self.writes());
        ensure!(
            copies <= COPIES_PER_WRITE_MAX * writes + SPARE_COPIES,
            "the log has a few copies of each write",
            "{copies} copies of {writes} writes, up to entry {}",
            entry.index
        );
        Ok(())
    }
}
