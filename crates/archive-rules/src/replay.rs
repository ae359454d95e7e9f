//! Joins a plan's segments into one log and checks that they belong to the same history.

use std::{collections::VecDeque, iter};

use pontoon_kv::{Entry, Index};

use super::{Moment, Plan, Segment};

/// Validates and deduplicates the segments that follow a plan's base backup.
#[derive(Debug)]
pub struct Chain<'a> {
    plan: &'a Plan,
    /// Recent entries that a later segment might overlap. Always consecutive and never empty.
    known: VecDeque<Moment>,
}

/// Why a segment doesn't continue a [`Chain`].
#[derive(Debug, PartialEq, Eq, thiserror::Error)]
pub enum ChainError {
    /// Entries are missing between this index and the start of the segment.
    #[error("the log has a gap between entry {0} and this segment")]
    Hole(Index),
    /// The segment disagrees with earlier objects about the entry at this index.
    #[error("it belongs to a different history: log entry {0} doesn't match the preceding objects")]
    Foreign(Index),
}

impl Chain<'_> {
    /// Starts a chain at the plan's base backup.
    pub fn new(plan: &Plan) -> Chain<'_> {
        Chain { plan, known: VecDeque::from([plan.base.last]) }
    }

    /// Adds the next readable segment and returns its new entries, up to the target.
    ///
    /// # Errors
    ///
    /// Fails if the segment leaves a gap or contradicts entries already seen.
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
