//! Finds the exact nearest neighbors, but reads only the vectors that sketches can't rule out.

use std::mem;

use super::{context::Context, distance::Estimator, top::Top, value::Ordered};
use crate::{Knn, ListEntry, Meter, Result};

/// Number of candidates at which they are measured, even though later ones might rule them out.
const CANDIDATES_MAX: usize = 4096;
/// Number of sketches that are requested at once. This exceeds the limit of a short read, so a
/// server moves a large search to its long-read thread before it has compared any of them.
const SKETCH_BATCH: usize = 2560;
/// Memory of a candidate, in a vector that grows by doubling.
const CANDIDATE_BYTES: usize = 80;

/// A distance, and the id that breaks ties.
type Place = (Ordered, u64);

pub(super) struct Nearest {
    estimator: Estimator,
    /// Postings whose sketches haven't been compared yet.
    batch: Vec<ListEntry>,
    /// The best of the worst possible places. No neighbor comes after all of them.
    worst_cases: Top<Place, ()>,
    /// Postings that haven't been measured yet, with their best possible places.
    candidates: Vec<(Place, ListEntry)>,
    measured: Top<Place, u64>,
}

impl Nearest {
    pub(super) fn new(context: &mut Context, knn: &Knn) -> Result<Nearest> {
        let estimator = Estimator::new(context, knn.field, &knn.vector)?;
        Ok(Nearest {
            estimator,
            batch: Vec::new(),
            worst_cases: Top::new(knn.count),
            candidates: Vec::new(),
            measured: Top::new(knn.count),
        })
    }

    /// Considers postings from the field's list, unless they are hidden.
    pub(super) fn add_stored(&mut self, context: &mut Context, postings: &[ListEntry]) -> Result<()> {
        self.batch.extend_from_slice(postings);
        if self.batch.len() >= SKETCH_BATCH { self.estimate(context) } else { Ok(()) }
    }

    pub(super) fn add_unindexed(&mut self, context: &mut Context, id: u64) -> Result<()> {
        let Some(distance) = self.estimator.target.distance(context, id)? else { return Ok(()) };
        self.measured.offer(context, (Ordered(distance), id), id, 0)
    }

    /// Returns the ids of the neighbors, nearest first.
    pub(super) fn finish(mut self, context: &mut Context) -> Result<Vec<u64>> {
        self.estimate(context)?;
        self.measure(context)?;
        Ok(self.measured.into_values().collect())
    }

    fn estimate(&mut self, context: &mut Context) -> Result<()> {
        let mut limit = self.worst_cases.limit().copied();
        for (posting, (least, most)) in self.batch.iter().zip(self.estimator.bounds(context, &self.batch)?) {
            let best_case = (Ordered(least), posting.id);
            if limit.is_none_or(|limit| best_case < limit) && !context.is_hidden(posting.id) {
                context.hold(CANDIDATE_BYTES)?;
                self.candidates.push((best_case, *posting));
                self.worst_cases.offer(context, (Ordered(most), posting.id), (), 0)?;
                limit = self.worst_cases.limit().copied();
            }
        }
        self.batch.clear();
        if self.candidates.len() >= CANDIDATES_MAX { self.measure(context) } else { Ok(()) }
    }

    fn measure(&mut self, context: &mut Context) -> Result<()> {
        context.release(CANDIDATE_BYTES * self.candidates.len());
        self.candidates.sort_unstable();
        for (best_case, posting) in mem::take(&mut self.candidates) {
            if self.measured.limit().is_some_and(|limit| best_case > *limit) {
                break;
            }
            let distance = self.estimator.target.stored_distance(context, posting)?;
            self.measured.offer(context, (Ordered(distance), posting.id), posting.id, 0)?;
        }
        Ok(())
    }
}
