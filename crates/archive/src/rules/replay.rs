//! Applies the segments of a plan to a state machine.

use pontoon_kv::{Entry, Index, Machine, Store, StoreError};

use super::{Plan, Segment};

#[derive(Debug, thiserror::Error)]
pub enum ReplayError {
    #[error("it doesn't continue the log after entry {0}")]
    Foreign(Index),
    #[error(transparent)]
    Store(#[from] StoreError),
}

impl Plan {
    /// Applies the entries of a segment that the machine lacks, up to the plan's target.
    ///
    /// # Errors
    ///
    /// The segment isn't the next one of this machine's log, or the machine fails.
    pub fn replay<S: Store>(&self, machine: &mut Machine<S>, segment: &Segment) -> Result<(), ReplayError> {
        let is_wanted =
            |entry: &Entry| entry.index <= self.last && segment.moment(entry).unix_ms <= self.until_ms;
        let mut entries = &segment.entries[..segment.entries.partition_point(is_wanted)];
        loop {
            let applied = machine.applied();
            entries = &entries[entries.partition_point(|entry| entry.index <= applied.index)..];
            let Some(next) = entries.first() else { return Ok(()) };
            let terms_rise = next.term >= applied.term && entries.is_sorted_by_key(|entry| entry.term);
            if next.index.0 != applied.index.0 + 1 || !terms_rise {
                return Err(ReplayError::Foreign(applied.index));
            }
            // No client waits for replies.
            machine.apply_for(None, entries)?;
        }
    }
}
