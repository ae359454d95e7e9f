//! Document frequency: the number of documents that contain a term, in any of its lists.
//!
//! Queries inside writes use this module too, so **what it reads, charges and returns can change
//! only with a feature level.**

use super::context::Context;
use crate::{Meter, Result};

/// Number of postings of each list from which the overlap of lists is measured. Reading them all
/// would make a query with a narrow filter as slow as its most common word.
const SAMPLE: usize = 1024;
/// Number of places that a sample is spread over, because old and new documents may differ.
const WINDOWS: usize = 8;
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

    if lengths.iter().all(|length| *length <= SAMPLE as u64) {
        let sample = sample(context, names, lengths, 0, SAMPLE + 1)?;
        return Ok(sample.documents as f64);
    }

    // Each window stands for an equal part of all postings, and starts in the middle of it.
    let part = lengths.iter().fold(0, |sum: u64, length| sum.saturating_add(*length)) / WINDOWS as u64;
    let (mut position, mut ratios) = (part / 2, Vec::new());
    for (name, length) in lists() {
        while position < *length {
            let first =
                context.index.postings_at(name, position..position + 1)?.first().map_or(0, |it| it.id);
            let sample = sample(context, names, lengths, first, SAMPLE / WINDOWS)?;
            ratios.extend((sample.postings > 0).then(|| sample.documents as f64 / sample.postings as f64));
            position = position.saturating_add(part);
        }
        position -= length;
    }
    let ratio = ratios.iter().sum::<f64>() / ratios.len().max(1) as f64;
    Ok((postings as f64 * ratio).max(longest as f64))
}

/// The remaining documents in a range of ids, and their postings.
struct Sample {
    documents: usize,
    postings: usize,
}

/// Reads up to `count` postings of each list from `first_id` on, and counts those in the range of
/// ids that is complete in all lists.
fn sample(
    context: &mut Context,
    names: &[Vec<u8>],
    lengths: &[u64],
    first_id: u64,
    count: usize,
) -> Result<Sample> {
    let (mut ids, mut last_id) = (Vec::new(), u64::MAX);
    for (name, _) in names.iter().zip(lengths).filter(|(_, length)| **length > 0) {
        let batch = context.index.postings(name, (0, first_id), count)?;
        context.hold(ID_BYTES * batch.len())?;
        ids.extend(batch.iter().map(|posting| posting.id));
        if let Some(last) = batch.get(count - 1) {
            last_id = last_id.min(last.id);
        }
    }
    context.release(ID_BYTES * ids.len());
    ids.retain(|id| *id <= last_id && !context.is_removed(*id));
    let postings = ids.len();
    // The stable sort merges the sorted runs.
    ids.sort();
    ids.dedup();
    Ok(Sample { documents: ids.len(), postings })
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
