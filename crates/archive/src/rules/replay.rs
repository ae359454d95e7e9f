//! Joins the segments of a plan to one log, and checks that they are of one history.

use std::{collections::VecDeque, iter};

use pontoon_kv::{Entry, Index, Machine, Store, StoreError};

use super::{Moment, Plan, Segment};

/// The log from a plan's base on.
#[derive(Debug)]
pub struct Chain<'a> {
    plan: &'a Plan,
    /// The newest entries, as far as a later segment may overlap them. Consecutive, and not empty.
    known: VecDeque<Moment>,
}

#[derive(Debug, PartialEq, Eq, thiserror::Error)]
pub enum ChainError {
    #[error("the entry after {0} is missing before it")]
    Hole(Index),
    #[error("it's of another history than the objects before it, which have another log entry {0}")]
    Foreign(Index),
}

impl Chain<'_> {
    pub fn new(plan: &Plan) -> Chain<'_> {
        Chain { plan, known: VecDeque::from([plan.base.last]) }
    }

    /// Adds the plan's next segment that can be read. Returns its new entries, up to the target.
    ///
    /// # Errors
    ///
    /// The segment doesn't continue the log, or differs where it overlaps it.
    pub fn add<'s>(&mut self, segment: &'s Segment) -> Result<&'s [Entry], ChainError> {
        let before = self.last().index;
        if segment.previous.index > before {
            return Err(ChainError::Hole(before));
        }
        self.known.retain(|moment| moment.index >= segment.previous.index);
        let first = self.known[0].index;
        let moments =
            iter::once(segment.previous).chain(segment.entries.iter().map(|entry| segment.moment(entry)));
        for moment in moments.filter(|moment| moment.index >= first) {
            match self.known.get((moment.index.0 - first.0) as usize) {
                None => self.known.push_back(moment),
                Some(known) if *known == moment => {}
                Some(_) => return Err(ChainError::Foreign(moment.index)),
            }
        }
        let new = &segment.entries[segment.entries.partition_point(|entry| entry.index <= before)..];
        Ok(&new[..new.partition_point(|entry| self.plan.includes(segment.moment(entry)))])
    }

    /// Whether the log has reached the plan's target.
    pub fn is_complete(&self) -> bool {
        self.last().index >= self.plan.last || !self.plan.includes(self.last())
    }

    /// The last entry of any segment so far.
    pub fn last(&self) -> Moment {
        self.known[self.known.len() - 1]
    }
}

/// Applies the next entries of a machine's log.
///
/// # Errors
///
/// The machine fails.
pub fn apply<S: Store>(machine: &mut Machine<S>, mut entries: &[Entry]) -> Result<(), StoreError> {
    while !entries.is_empty() {
        // No client waits for replies.
        machine.apply_for(None, entries)?;
        entries = &entries[entries.partition_point(|entry| entry.index <= machine.applied().index)..];
    }
    Ok(())
}
