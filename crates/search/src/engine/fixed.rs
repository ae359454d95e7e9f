//! Selects documents without the planner, for [`Strategy::Fixed`](crate::Strategy::Fixed).
//!
//! The candidates are the keys of `INKEYS`, or else the postings of the rarest condition that every
//! match must meet. Their rows decide the rest. Replicas must agree on the cost of a write, so
//! **what this module reads and charges can change only with a feature level.**

use std::ops::RangeInclusive;

use super::{
    context::Context,
    distance::{Target, document_matches},
    selection::{Keys, allows_key},
    top::Top,
    value::Ordered,
};
use crate::{Error, Meter, Node, Query, Result, list};

/// Number of postings that are read at once.
const BATCH: u64 = 256;
/// Memory of a candidate, in a vector that grows by doubling.
const ID_BYTES: usize = 16;
/// Price of sorting a candidate and checking whether it's hidden, in elements.
const ID_ELEMENTS: u64 = 3;

/// The first `count` postings of a list, from an order on.
struct Span {
    list: Vec<u8>,
    order: u64,
    count: u64,
}

/// Returns the matching ids in ascending order, or for `KNN`, the nearest first.
pub(super) fn select(context: &mut Context, query: &Query, keys: Option<&Keys>) -> Result<Vec<u64>> {
    let mut ids = match keys {
        Some(keys) => context.ids_of(keys)?,
        None => candidates(context, &query.filter)?,
    };
    ids.retain(|id| !context.is_hidden(*id));
    ids.extend(context.unindexed.keys());
    ids.sort_unstable();
    ids.dedup();
    let is_exact = keys.is_none() && has_exact_spans(&query.filter);
    let mut matches = Vec::new();
    for id in ids {
        if (is_exact && !context.unindexed.contains_key(&id))
            || (document_matches(context, &query.filter, id)? && allows_key(context, keys, id)?)
        {
            context.hold(ID_BYTES)?;
            matches.push(id);
        }
    }
    let Some(knn) = &query.knn else { return Ok(matches) };
    let target = Target::new(context, knn.field, &knn.vector)?;
    let mut nearest = Top::new(knn.count);
    for id in matches {
        if let Some(distance) = target.distance(context, id)? {
            nearest.offer(context, (Ordered(distance), id), id, 0)?;
        }
    }
    Ok(nearest.into_values().collect())
}

/// Returns the ids of at least all stored matches, in any order and with repetitions.
fn candidates(context: &mut Context, node: &Node) -> Result<Vec<u64>> {
    let mut ids = Vec::new();
    for Span { list, order, mut count } in spans(context, node)? {
        context.spend(ID_ELEMENTS * count)?;
        context.hold(ID_BYTES * count as usize)?;
        let mut from = (order, 0);
        while count > 0 {
            let batch = context.index.postings(&list, from, count.min(BATCH) as usize)?;
            let last = batch.last().ok_or(Error::Corrupt)?;
            from = (last.order, last.id + 1);
            count -= batch.len() as u64;
            ids.extend(batch.iter().map(|posting| posting.id));
        }
    }
    Ok(ids)
}

fn spans(context: &mut Context, node: &Node) -> Result<Vec<Span>> {
    context.spend(8)?;
    let postings = |spans: &Vec<Span>| spans.iter().map(|span| span.count).fold(0, u64::saturating_add);
    Ok(match node {
        Node::Nothing => Vec::new(),
        Node::Term(term) => {
            term.lists.iter().map(|name| span(context, name, 0..=u64::MAX)).collect::<Result<_>>()?
        }
        Node::Range { field, orders } => vec![span(context, &list::ordered(*field), orders.clone())?],
        Node::Geo { field, circle } => vec![span(context, &list::ordered(*field), circle.orders())?],
        Node::Or(_) => spans_of_children(context, node)?.into_iter().flatten().collect(),
        Node::And(_) | Node::Near { .. } | Node::Weighted(..) if !node.children().is_empty() => {
            spans_of_children(context, node)?.into_iter().min_by_key(postings).unwrap_or_default()
        }
        _ => vec![span(context, list::ALL, 0..=u64::MAX)?],
    })
}

fn spans_of_children(context: &mut Context, node: &Node) -> Result<Vec<Vec<Span>>> {
    node.children().iter().map(|child| spans(context, child)).collect()
}

fn span(context: &mut Context, list: &[u8], orders: RangeInclusive<u64>) -> Result<Span> {
    context.hold(128 + list.len())?;
    Ok(Span { list: list.to_vec(), order: *orders.start(), count: context.index.count(list, orders)? })
}

/// Whether every document in the [`spans`] of a node matches it.
fn has_exact_spans(node: &Node) -> bool {
    match node {
        Node::All | Node::Nothing | Node::Term(_) | Node::Range { .. } => true,
        Node::Or(children) => children.iter().all(has_exact_spans),
        _ => false,
    }
}
