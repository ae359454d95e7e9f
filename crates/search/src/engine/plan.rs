//! Turns a query into a cursor over its candidates.
//!
//! The lists of words and tags are ordered by id, so they're streamed. Ranges and patterns have to
//! be collected into a bitmap first. If the rest of the query leaves so few candidates that reading
//! their rows is cheaper, the plan omits such a condition and is marked as inexact.

use super::{
    context::Context,
    cursor::{Cursor, IdSet, ListCursor, scan},
    distance::Estimator,
    ranking::LISTS_MAX,
    selection::Keys,
};
use crate::{ListEntry, Meter, Node, Pattern, Result, geo::Point, list, query::fuzzy};

/// The estimate of a cursor that may also contain ids of no document.
pub(super) const UNBOUNDED: u64 = u64::MAX;

/// Costs, relative to collecting one posting. A pattern's real cost is unknown until it's paid.
const VECTOR_COST: u64 = 4;
const PATTERN_COST: u64 = 4096;

/// Price of a distance on the Earth's surface, in elements.
const GEO_ELEMENTS: u64 = 4;
/// Memory of a list's name, apart from its bytes.
const NAME_BYTES: usize = 64;
/// Number of words that a fuzzy search reads at once, which takes about as long as finding them.
const FUZZY_BATCH: usize = 32;

pub(super) struct Plan {
    /// Contains at least every stored document that matches.
    pub(super) cursor: Cursor,
    /// Upper bound for the number of ids in the cursor.
    pub(super) estimate: u64,
    /// Whether every document in the cursor matches.
    pub(super) is_exact: bool,
}

impl Plan {
    /// Plans a node that will be intersected with at most `candidates` documents.
    pub(super) fn new(context: &mut Context, node: &Node, candidates: u64) -> Result<Plan> {
        context.spend(8)?;
        Ok(match node {
            Node::All | Node::Optional(_) => Plan::everything(),
            Node::Nothing => Plan::union(Vec::new()),
            Node::Weighted(_, child) => Plan::new(context, child, candidates)?,
            Node::Term(term) => {
                Plan::union(term.lists.iter().map(|name| Plan::list(context, name)).collect::<Result<_>>()?)
            }
            Node::Or(children) => {
                let plans = children.iter().map(|child| Plan::new(context, child, candidates));
                Plan::union(plans.collect::<Result<_>>()?)
            }
            Node::And(children) => Plan::intersection(context, children, candidates)?,
            Node::Near { children, .. } => Plan::intersection(context, children, candidates)?.inexact(),
            Node::Not(child) => match Plan::new(context, child, candidates)? {
                Plan { cursor, is_exact: true, .. } => {
                    Plan { cursor: Cursor::Complement(Box::new(cursor)), ..Plan::everything() }
                }
                _ => Plan::everything().inexact(),
            },
            Node::Pattern(_) | Node::Range { .. } | Node::Geo { .. } | Node::VectorRange(_) => {
                if candidates != UNBOUNDED
                    && startup_cost(context, node)? >= context.postings_worth(candidates)
                {
                    Plan::everything().inexact()
                } else {
                    Plan::collect(context, node)?
                }
            }
        })
    }

    /// Plans a node for which only the documents with these keys count.
    pub(super) fn within(context: &mut Context, node: &Node, keys: &Keys) -> Result<Plan> {
        let mut ids = IdSet::default();
        for id in context.ids_of(keys)? {
            ids.insert(context, id)?;
        }
        let estimate = ids.len();
        let keys = Plan { estimate, cursor: Cursor::Set(ids), is_exact: true };
        Ok(Plan::combine(vec![keys, Plan::new(context, node, estimate)?], estimate, Cursor::Intersection))
    }

    fn everything() -> Plan {
        Plan { cursor: Cursor::Intersection(Vec::new()), estimate: UNBOUNDED, is_exact: true }
    }

    fn inexact(self) -> Plan {
        Plan { is_exact: false, ..self }
    }

    fn list(context: &mut Context, name: &[u8]) -> Result<Plan> {
        let list = ListCursor::open(context, name)?;
        Ok(Plan { estimate: list.len, cursor: Cursor::List(list), is_exact: true })
    }

    fn union(mut plans: Vec<Plan>) -> Plan {
        plans.retain(|plan| plan.estimate > 0);
        let estimate = plans.iter().map(|plan| plan.estimate).fold(0, u64::saturating_add);
        Plan::combine(plans, estimate, Cursor::union)
    }

    fn intersection(context: &mut Context, children: &[Node], candidates: u64) -> Result<Plan> {
        let costs = children.iter().map(|child| Ok((startup_cost(context, child)?, child)));
        let mut costs = costs.collect::<Result<Vec<_>>>()?;
        costs.sort_by_key(|(cost, _)| *cost);
        let mut plans = Vec::new();
        let mut estimate = UNBOUNDED;
        for (_, child) in costs {
            let plan = Plan::new(context, child, candidates.min(estimate))?;
            estimate = estimate.min(plan.estimate);
            plans.push(plan);
        }
        plans.sort_by_key(|plan| plan.estimate);
        Ok(Plan::combine(plans, estimate, Cursor::Intersection))
    }

    fn combine(mut plans: Vec<Plan>, estimate: u64, cursor: fn(Vec<Cursor>) -> Cursor) -> Plan {
        if plans.len() == 1 {
            return plans.remove(0);
        }
        let is_exact = plans.iter().all(|plan| plan.is_exact);
        Plan { cursor: cursor(plans.into_iter().map(|plan| plan.cursor).collect()), estimate, is_exact }
    }

    /// Collects the ids of a range or a pattern into a bitmap.
    fn collect(context: &mut Context, node: &Node) -> Result<Plan> {
        let mut ids = IdSet::default();
        let mut is_exact = true;
        let mut insert_all = |context: &mut Context, batch: &[ListEntry]| {
            batch.iter().try_for_each(|posting| ids.insert(context, posting.id))
        };
        match node {
            Node::Range { field, orders } => {
                scan(context, &list::ordered(*field), orders.clone(), insert_all)?
            }
            Node::Geo { field, circle } => {
                scan(context, &list::ordered(*field), circle.orders(), |context, batch| {
                    context.spend(GEO_ELEMENTS * batch.len() as u64)?;
                    let mut inside = batch.iter().filter(|posting| circle.contains(Point(posting.order)));
                    inside.try_for_each(|posting| ids.insert(context, posting.id))
                })?
            }
            Node::VectorRange(range) => {
                let estimator = Estimator::new(context, range.field, &range.vector)?;
                scan(context, &list::vectors(range.field), 0..=0, |context, batch| {
                    for (posting, (least, most)) in batch.iter().zip(estimator.bounds(context, batch)?) {
                        if most <= range.radius
                            || (least <= range.radius
                                && estimator.target.stored_distance(context, *posting)? <= range.radius)
                        {
                            ids.insert(context, posting.id)?;
                        }
                    }
                    Ok(())
                })?;
            }
            Node::Pattern(pattern) => {
                let mut lists = Vec::new();
                is_exact = expand(context, pattern, |context, name| {
                    if pattern.is_text && lists.len() <= LISTS_MAX {
                        context.hold(NAME_BYTES + name.len())?;
                        lists.push(name.to_vec());
                    }
                    scan(context, name, 0..=0, &mut insert_all)
                })?;
                if pattern.is_text && is_exact && lists.len() <= LISTS_MAX {
                    context.expansions.insert(pattern, lists);
                }
            }
            _ => return Ok(Plan::everything().inexact()),
        }
        Ok(Plan { estimate: ids.len(), cursor: Cursor::Set(ids), is_exact })
    }
}

/// Visits each list that may match a pattern, and returns whether all of them certainly do.
fn expand(
    context: &mut Context,
    pattern: &Pattern,
    mut visit: impl FnMut(&mut Context, &[u8]) -> Result<()>,
) -> Result<bool> {
    let mut is_exact = true;
    for prefix in pattern.prefixes() {
        let Some((word, distance)) = pattern.fuzzy() else {
            context.for_each_list(&prefix, |context, name| {
                let is_match = pattern.matches_list(name, context)?;
                is_exact &= is_match.is_some();
                if is_match == Some(false) { Ok(()) } else { visit(context, name) }
            })?;
            continue;
        };
        // The empty word never matches.
        let mut next = vec![0];
        loop {
            let names = context.index.list_names(&prefix, &[&prefix[..], &next].concat(), FUZZY_BATCH)?;
            for (name, term) in names.iter().map(|name| (name, &name[prefix.len()..])) {
                if *term >= *next {
                    context.spend(4 + (word.len() * term.len()) as u64 / 8)?;
                    next = match fuzzy::skip(word, distance, term) {
                        Some(next) => next,
                        None => visit(context, name).map(|()| [term, &[0]].concat())?,
                    };
                }
            }
            if names.len() < FUZZY_BATCH {
                break;
            }
        }
    }
    Ok(is_exact)
}

/// Estimates the cost of the bitmaps that a node needs before it can yield its first id.
fn startup_cost(context: &mut Context, node: &Node) -> Result<u64> {
    context.spend(1)?;
    match node {
        Node::Pattern(_) => Ok(PATTERN_COST),
        Node::Range { field, orders } => context.index.count(&list::ordered(*field), orders.clone()),
        Node::Geo { field, circle } => context.index.count(&list::ordered(*field), circle.orders()),
        Node::VectorRange(range) => {
            Ok(context.list_len(&list::vectors(range.field))?.saturating_mul(VECTOR_COST))
        }
        _ => node
            .children()
            .iter()
            .try_fold(0, |sum, child| Ok(startup_cost(context, child)?.saturating_add(sum))),
    }
}
