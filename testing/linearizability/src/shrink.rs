//! Reduces a violation to a few operations that contradict one another.
//!
//! Dropping a write would turn each read of it into a violation. So operations aren't dropped but
//! made optional ([`Level::Optional`]): a read is ignored, and a write may take effect at any time,
//! or never. That only permits more orders, so the remaining operations contradict one another,
//! whatever the others did.
//!
//! The reduction is delta debugging (Zeller and Hildebrandt, "Simplifying and isolating
//! failure-inducing input", 2002) with a limited effort.

use crate::{
    Decision, Evidence, NEIGHBOURS, STEPS_NEIGHBOURS, decide,
    history::{Operation, Outcome},
    neighbours_in_conflict,
    problem::Level,
};

const CHECKS_MAX: u32 = 400;
/// Step limit for each check, relative to the search that found the violation.
const STEPS_FACTOR: u64 = 2;
const STEPS_MIN: u64 = 5_000;
const STEPS_MAX: u64 = 100_000;

pub(super) struct Shrunk {
    /// For each operation: the lowest level found at which the history is still a violation.
    pub(super) levels: Vec<Level>,
    pub(super) evidence: Evidence,
}

/// Makes operations optional as long as the rest is still a violation.
pub(super) fn shrink(operations: &[&Operation], mut evidence: Evidence) -> Shrunk {
    if evidence.culprits.is_empty()
        && operations.len() > NEIGHBOURS
        && let Some(local) = neighbours_in_conflict(operations, STEPS_NEIGHBOURS)
    {
        evidence = local;
    }
    let steps_max = evidence.steps.saturating_mul(STEPS_FACTOR).clamp(STEPS_MIN, STEPS_MAX);
    let levels = vec![Level::Full; operations.len()];
    let mut shrinker =
        Shrinker { operations, best: Shrunk { levels, evidence }, checks_left: CHECKS_MAX, steps_max };
    shrinker.keep_culprits();
    shrinker.ignore_responses();
    shrinker.cut_off_end();
    shrinker.keep_latest();
    shrinker.drop_chunks();
    shrinker.best
}

struct Shrinker<'a> {
    operations: &'a [&'a Operation],
    /// The smallest violation so far.
    best: Shrunk,
    checks_left: u32,
    steps_max: u64,
}

impl Shrinker<'_> {
    /// Replaces the best violation if the operations still contradict one another at these levels.
    /// Returns whether they do.
    fn attempt(&mut self, levels: Vec<Level>) -> bool {
        if self.checks_left == 0 {
            return false;
        }
        self.checks_left -= 1;
        let Decision::Illegal(evidence) = decide(self.operations, &levels, self.steps_max) else {
            return false;
        };
        self.best = Shrunk { levels, evidence };
        true
    }

    fn keep_culprits(&mut self) {
        let culprits = self.best.evidence.culprits.clone();
        for level in [Level::TimesOnly, Level::Full] {
            let mut levels = vec![Level::Optional; self.operations.len()];
            for &culprit in &culprits {
                levels[culprit] = level;
            }
            if culprits.is_empty() || self.attempt(levels) {
                return;
            }
        }
    }

    /// Tries to ignore the responses of writes. If that works, later checks are quicker, because no
    /// response depends on unseen writes.
    fn ignore_responses(&mut self) {
        let times_only = |level: &Level| if *level == Level::Full { Level::TimesOnly } else { *level };
        let levels = self.best.levels.iter().map(times_only).collect();
        self.attempt(levels);
    }

    /// Finds the first return up to which the history is a violation, and ignores later returns.
    fn cut_off_end(&mut self) {
        let mut ends: Vec<u64> = self.required_by_return().into_iter().map(|(at, _)| at).collect();
        ends.dedup();
        // Binary search: a violation up to one return is also a violation up to every later return.
        while ends.len() > 1 {
            let middle = (ends.len() - 1) / 2;
            let end = ends[middle];
            let level = |(operation, level): (&&Operation, &Level)| match operation.outcome {
                Outcome::Returned { at, .. } if level.is_required() && at <= end => *level,
                _ if *level == Level::Optional => Level::Optional,
                _ => Level::CallOnly,
            };
            let levels = self.operations.iter().zip(&self.best.levels).map(level).collect();
            if self.attempt(levels) {
                ends.truncate(middle + 1);
            } else {
                ends.drain(..=middle);
            }
        }
    }

    /// Tries to keep only the 4, 16, 64, ... operations with the latest returns, because the
    /// operations of a violation are usually close together in time.
    fn keep_latest(&mut self) {
        let required = self.required_by_return();
        let mut count = 4;
        while count < required.len() {
            for call_only in [Level::Optional, Level::CallOnly] {
                let mut levels = self.best.levels.clone();
                for level in levels.iter_mut().filter(|level| **level == Level::CallOnly) {
                    *level = call_only;
                }
                for &(_, index) in &required[..required.len() - count] {
                    levels[index] = Level::Optional;
                }
                if self.attempt(levels) {
                    return;
                }
            }
            count *= 4;
        }
    }

    /// Makes chunks of operations optional: half of the remaining ones at first, single ones in the
    /// end.
    fn drop_chunks(&mut self) {
        let mut chunk_len = self.remaining().len().div_ceil(2).max(1);
        loop {
            let mut changed = false;
            for chunk in self.remaining().chunks(chunk_len) {
                let mut levels = self.best.levels.clone();
                for &index in chunk {
                    levels[index] = Level::Optional;
                }
                changed |= self.attempt(levels);
            }
            if self.checks_left == 0 || (chunk_len == 1 && !changed) {
                return;
            }
            chunk_len = chunk_len.div_ceil(2);
        }
    }

    /// Times of the returns of all required operations, with their indexes. Sorted.
    fn required_by_return(&self) -> Vec<(u64, usize)> {
        let mut required: Vec<(u64, usize)> = Vec::new();
        for (index, operation) in self.operations.iter().enumerate() {
            if let Outcome::Returned { at, .. } = operation.outcome
                && self.best.levels[index].is_required()
            {
                required.push((at, index));
            }
        }
        required.sort_unstable();
        required
    }

    fn remaining(&self) -> Vec<usize> {
        let levels = self.best.levels.iter().enumerate();
        levels.filter(|(_, level)| **level != Level::Optional).map(|(index, _)| index).collect()
    }
}
