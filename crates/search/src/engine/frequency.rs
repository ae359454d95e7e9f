//! Document frequency: the number of documents that contain a term, in any of its lists.
//!
//! Queries inside writes use this module too, so **what it reads, charges and returns can change
//! only with a feature level.**

use super::context::Context;
use crate::{Meter, Result};

/// Number of postings of each list from which the overlap of lists is measured. Reading them all
/// would make a query with a narrow filter as slow as its most common word.
const SAMPLE: usize = 1024;
/// Number of postings that are searched for removed documents at once.
const BATCH: usize = 64;
/// Memory of an id, in a vector that grows by doubling.
const ID_BYTES: usize = 16;

/// Counts the remaining documents in lists with these names and lengths. The result is an estimate
/// if several lists have documents, and one of them is longer than [`SAMPLE`].
pub(super) fn document_frequency(context: &mut Context, names: &[Vec<u8>], lengths: &[u64]) -> Result<f64> {
    let lists = || names.iter().zip(lengths).filter(|(_, length)| **length > 0);
    let (mut postings, mut longest) = (0, 0);
    for (name, length) in lists() {
        let remaining = length.saturating_sub(count_removed(context, name)?);
        postings = remaining.saturating_add(postings);
        longest = remaining.max(longest);
    }
    if postings == longest {
        return Ok(postings as f64);
    }

    // The sample has all postings up to `last_id`.
    let (mut ids, mut last_id) = (Vec::new(), u64::MAX);
    for (name, length) in lists() {
        let sample = context.index.postings(name, (0, 0), SAMPLE)?;
        context.hold(ID_BYTES * sample.len())?;
        ids.extend(sample.iter().map(|posting| posting.id));
        if let Some(last) = sample.last().filter(|_| *length > SAMPLE as u64) {
            last_id = last_id.min(last.id);
        }
    }
    context.release(ID_BYTES * ids.len());
    ids.retain(|id| *id <= last_id && !context.is_removed(*id));
    let sampled = ids.len().max(1);
    // The stable sort merges the sorted runs.
    ids.sort();
    ids.dedup();
    Ok((postings as f64 * ids.len() as f64 / sampled as f64).max(longest as f64))
}

/// Counts the postings of a list that are only waiting to be purged.
fn count_removed(context: &mut Context, name: &[u8]) -> Result<u64> {
    let (mut count, mut next) = (0, context.hidden.first().copied());
    while let Some(id) = next {
        let batch = context.index.postings(name, (0, id), BATCH)?;
        context.spend(batch.len() as u64)?;
        count += batch.iter().filter(|posting| context.is_removed(posting.id)).count() as u64;
        let Some(last) = batch.get(BATCH - 1) else { break };
        next = context.hidden.get(context.hidden.partition_point(|it| *it <= last.id.max(id))).copied();
    }
    Ok(count)
}
