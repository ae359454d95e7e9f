//! The penalty of `TFIDF` and `BM25` for a document in which the query's words are far apart.

use super::{context::Context, distance::document_positions};
use crate::{Meter, Node, Result};

/// Returns the divisor of a score: the Euclidean norm, rounded down, of the distances between the
/// consecutive operands of the query that match words. Adjacent words have the distance 1.
pub(super) fn penalty(context: &mut Context, query: &Node, id: u64) -> Result<f64> {
    let mut matches: u64 = 0;
    let mut squares: u64 = 0;
    let mut previous = Vec::new();
    for operand in bare(query).children() {
        let Some(mut positions) = document_positions(context, bare(operand), id)? else { continue };
        matches += 1;
        if positions.is_empty() {
            continue;
        }
        context.spend(4 * positions.len() as u64)?;
        positions.sort_unstable();
        let distance = least_distance(&previous, &positions).map_or(0, u64::from);
        squares = squares.saturating_add(distance * distance);
        previous = positions;
    }
    Ok(if squares > 0 { squares.isqrt() } else { matches.saturating_sub(1).max(1) } as f64)
}

/// Returns a node without the modifiers around it.
fn bare(node: &Node) -> &Node {
    match node {
        Node::Weighted(_, child) | Node::Optional(child) => bare(child),
        _ => node,
    }
}

/// Returns the least distance between a position in `sorted` and one in `others`.
fn least_distance(sorted: &[u32], others: &[u32]) -> Option<u32> {
    let to_nearest = |position: &u32| {
        let at = sorted.partition_point(|other| other < position);
        sorted[at.saturating_sub(1)..].iter().take(2).map(|other| other.abs_diff(*position)).min()
    };
    others.iter().filter_map(to_nearest).min()
}
