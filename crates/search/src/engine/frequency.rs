//! Document frequency: the number of documents that contain a term, in any of its lists.
//!
//! Queries inside writes use this module too, so **what it reads, charges and returns can change
//! only with a feature level.**

use super::{context::Context, selection::Keys};
use crate::{Meter, Node, Result, list};

/// Number of postings of each list from which the overlap of lists is measured, per document that
/// the query may match. A fixed number would dominate the cost of a query with a narrow filter.
const SAMPLE_PER_MATCH: u64 = 4;
const SAMPLE_MIN: u64 = 64;
const SAMPLE_MAX: u64 = 1024;
/// Number of places that a sample is spread over, because old and new documents may differ.
const WINDOWS_MIN: u64 = 2;
const WINDOWS_MAX: u64 = 8;
/// A sample gets another window for this many postings. Finding one costs as much as reading them.
const POSTINGS_PER_WINDOW: u64 = 64;
/// Number of postings that are searched for removed documents at once.
const BATCH: usize = 64;
/// Memory of an id, in a vector that grows by doubling.
const ID_BYTES: usize = 16;

/// The size of a query's samples. It depends only on the query and on the lengths of lists, so all
/// plans and all pages get the same scores.
pub(super) struct SampleSize<'q> {
    query: &'q Node,
    matches_max: u64,
    /// Computed on first use, because most queries need no sample.
    postings: Option<u64>,
}

impl<'q> SampleSize<'q> {
    pub(super) fn new(query: &'q Node, keys: Option<&Keys>) -> Self {
        let matches_max = keys.map_or(u64::MAX, |keys| keys.len() as u64).min(SAMPLE_MAX / SAMPLE_PER_MATCH);
        SampleSize { query, matches_max, postings: None }
    }

    /// Returns the number of postings to read of each list, if the longest has this many.
    fn postings(&mut self, context: &mut Context, longest: u64) -> Result<u64> {
        if longest <= SAMPLE_MIN {
            return Ok(SAMPLE_MIN);
        }
        if let Some(postings) = self.postings {
            return Ok(postings);
        }
        let matches = bound_matches(context, self.query, self.matches_max)?;
        Ok(*self.postings.insert((matches * SAMPLE_PER_MATCH).max(SAMPLE_MIN)))
    }
}

/// Returns an upper bound of a node's stored matches, or `limit` if that is lower.
fn bound_matches(context: &mut Context, node: &Node, limit: u64) -> Result<u64> {
    context.spend(2)?;
    match node {
        Node::Nothing => Ok(0),
        Node::Term(term) => sum_up_to(limit, &term.lists, |name, _| context.list_len(name)),
        Node::Range { field, orders } => {
            Ok(context.index.count(&list::ordered(*field), orders.clone())?.min(limit))
        }
        Node::Geo { field, circle } => {
            Ok(context.index.count(&list::ordered(*field), circle.orders())?.min(limit))
        }
        Node::Or(children) => sum_up_to(limit, children, |child, rest| bound_matches(context, child, rest)),
        Node::And(_) | Node::Near { .. } | Node::Weighted(..) => {
            node.children().iter().try_fold(limit, |limit, child| bound_matches(context, child, limit))
        }
        _ => Ok(limit),
    }
}

/// Adds up the counts of parts until they reach `limit`. `count` also gets the rest of the limit.
fn sum_up_to<T>(limit: u64, parts: &[T], mut count: impl FnMut(&T, u64) -> Result<u64>) -> Result<u64> {
    let mut rest = limit;
    for part in parts {
        if rest == 0 {
            break;
        }
        rest = rest.saturating_sub(count(part, rest)?);
    }
    Ok(limit - rest)
}

/// Counts the remaining documents in lists with these names and lengths. The result is an estimate
/// if several lists have documents, and one of them is longer than the sample.
pub(super) fn document_frequency(
    context: &mut Context,
    size: &mut SampleSize,
    names: &[Vec<u8>],
    lengths: &[u64],
) -> Result<f64> {
    let lists = || names.iter().zip(lengths).filter(|(_, length)| **length > 0);
    let mut postings = 0;
    let mut longest = 0;
    for (name, length) in lists() {
        let remaining = length.saturating_sub(count_removed(context, name)?);
        postings = remaining.saturating_add(postings);
        longest = remaining.max(longest);
    }
    if postings == longest {
        return Ok(postings as f64);
    }

    let length_max = lengths.iter().copied().fold(0, u64::max);
    let size = size.postings(context, length_max)?;
    if length_max <= size {
        let sample = sample(context, names, lengths, 0, size as usize + 1)?;
        return Ok(sample.documents as f64);
    }

    // Each window stands for an equal part of all postings, and starts later in its part than the
    // previous one. Otherwise, lists of equal length could all be sampled at the same documents.
    let windows = (size / POSTINGS_PER_WINDOW).clamp(WINDOWS_MIN, WINDOWS_MAX);
    let part = lengths.iter().fold(0, |sum: u64, length| sum.saturating_add(*length)) / windows;
    let shift = part / (windows + 1);
    let mut position = shift;
    let mut ratios = Vec::new();
    for (name, length) in lists() {
        while position < *length {
            let first =
                context.index.postings_at(name, position..position + 1)?.first().map_or(0, |it| it.id);
            let sample = sample(context, names, lengths, first, (size / windows) as usize)?;
            ratios.extend((sample.postings > 0).then(|| sample.documents as f64 / sample.postings as f64));
            position = position.saturating_add(part + shift);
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
    let mut ids = Vec::new();
    let mut last_id = u64::MAX;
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
    let mut count = 0;
    let mut next = context.hidden.first().copied();
    while let Some(id) = next {
        let batch = context.index.postings(name, (0, id), BATCH)?;
        context.spend(batch.len() as u64)?;
        count += batch.iter().filter(|posting| context.is_removed(posting.id)).count() as u64;
        let Some(last) = batch.get(BATCH - 1) else { break };
        next = context.hidden.get(context.hidden.partition_point(|it| *it <= last.id.max(id))).copied();
    }
    Ok(count)
}
