//! Scores documents from their postings.
//!
//! A word's posting has its frequency and a lower bound of the document's length, which gives an
//! upper bound of the score. Only a document that may reach the page needs its exact length.

use std::{cmp::Reverse, collections::BinaryHeap, ops::Range, ptr};

use super::{
    context::Context,
    cursor::{END, ListCursor},
    distance::document_matches,
    formula::{self, bm25, half_frequency},
    frequency::{SampleSize, document_frequency},
};
use crate::{Error, FieldKind, Meter, Node, Result, Statistics, list, posting::split_word_value};

/// A query with more lists is scored from rows, because each list buffers some postings.
pub(super) const LISTS_MAX: usize = 1024;
/// Memory of a [`Formula`].
const FORMULA_BYTES: usize = 64;

pub(super) struct Ranker<'q> {
    formula: Formula<'q>,
    statistics: Statistics,
    lists: Vec<List>,
    /// The next id in each list, and the list's position.
    next_ids: BinaryHeap<Reverse<(u64, usize)>>,
    /// The ascending positions of the current document's lists, each with its weighted frequency.
    hits: Vec<(usize, f64)>,
    lengths: ListCursor,
}

struct List {
    cursor: ListCursor,
    /// The field's weight. `None` for a tag, which counts once.
    weight: Option<f64>,
    idf: f64,
}

/// A node of the query, with the positions of its own lists and those of its descendants.
struct Formula<'q> {
    node: &'q Node,
    lists: Range<usize>,
    children: Vec<Formula<'q>>,
}

/// What postings say about whether a document matches a node.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum Evidence {
    No,
    Unknown,
    Yes,
}

impl<'q> Ranker<'q> {
    /// Returns `None` if the query has to be scored from rows.
    pub(super) fn open(
        context: &mut Context,
        query: &'q Node,
        statistics: Statistics,
        sample_size: &mut SampleSize,
    ) -> Result<Option<Self>> {
        if context.postings_worth(1) == 0 || list_count(context, query).is_none_or(|count| count > LISTS_MAX)
        {
            return Ok(None);
        }
        let mut lists = Vec::new();
        let formula = Formula::new(context, query, statistics, sample_size, &mut lists)?;
        let first_ids = lists.iter().map(|list| list.cursor.current().map_or(END, |posting| posting.id));
        let next_ids = first_ids.zip(0..).map(Reverse).collect();
        let lengths = ListCursor::open(context, list::ALL)?;
        Ok(Some(Ranker { formula, statistics, lists, next_ids, hits: Vec::new(), lengths }))
    }

    /// Returns the first id in any list that hasn't been scored and isn't hidden.
    pub(super) fn next_id(&mut self, context: &mut Context) -> Result<Option<u64>> {
        while let Some(&Reverse((id, _))) = self.next_ids.peek()
            && id != END
        {
            if !context.is_hidden(id) {
                return Ok(Some(id));
            }
            self.find_hits(context, id)?;
        }
        Ok(None)
    }

    /// Implements [`Scorer::score_next`](super::score::Scorer::score_next) for a stored document.
    pub(super) fn score(&mut self, context: &mut Context, id: u64, floor: Option<f64>) -> Result<f64> {
        let length_min = self.find_hits(context, id)?;
        if let Some(floor) = floor {
            // No weight is negative, so a longer document can't score more, even with rounding.
            let bound = self.score_with_length(context, id, length_min)?;
            if bound <= floor {
                return Ok(bound);
            }
        }
        self.lengths.seek(context, id)?;
        let length = self.lengths.current().filter(|posting| posting.id == id).ok_or(Error::Corrupt)?.value;
        self.score_with_length(context, id, length)
    }

    /// Moves all lists past a document, and returns a lower bound of its length.
    fn find_hits(&mut self, context: &mut Context, id: u64) -> Result<u64> {
        let mut length_min = 0;
        self.hits.clear();
        while let Some(mut lowest) = self.next_ids.peek_mut()
            && let Reverse((next_id, position)) = *lowest
            && next_id <= id
        {
            context.spend(2)?;
            let List { cursor, weight, .. } = &mut self.lists[position];
            if next_id < id {
                cursor.seek(context, id)?;
            }
            match (cursor.current().filter(|posting| posting.id == id), weight) {
                (None, _) => {}
                (Some(_), None) => self.hits.push((position, 1.0)),
                (Some(posting), Some(weight)) => {
                    let (frequency, length) = split_word_value(posting.value);
                    self.hits.push((position, *weight * frequency as f64));
                    length_min = length;
                }
            }
            *lowest = Reverse((cursor.seek(context, id + 1)?, position));
        }
        self.hits.sort_unstable_by_key(|(position, _)| *position);
        Ok(length_min)
    }

    fn score_with_length(&self, context: &mut Context, id: u64, length: u64) -> Result<f64> {
        Ok(context.schema.score
            * self.evaluate(context, &self.formula, id, half_frequency(self.statistics, length))?)
    }

    /// Scores a node that the document matches.
    fn evaluate(&self, context: &mut Context, formula: &Formula, id: u64, half: f64) -> Result<f64> {
        let mut score = 0.0;
        match (formula.node, self.hits_of(formula)) {
            (Node::Term(_), hits @ [(first, _), ..]) => {
                let frequency = hits.iter().map(|(_, frequency)| frequency).sum();
                score = bm25(self.lists[*first].idf, frequency, half);
            }
            (Node::Pattern(_), hits) => {
                for (position, frequency) in hits {
                    score += bm25(self.lists[*position].idf, *frequency, half);
                }
            }
            (Node::Weighted(weight, _), _) => {
                score = weight * self.evaluate(context, &formula.children[0], id, half)?
            }
            (node, mut rest) => {
                context.spend(formula.children.len() as u64)?;
                while let [(first, _), ..] = rest {
                    let child =
                        &formula.children[formula.children.partition_point(|it| it.lists.end <= *first)];
                    rest = &rest[self.hits_of(child).len()..];
                    let is_required = matches!(node, Node::And(_) | Node::Near { .. });
                    let evidence = if is_required { Evidence::Yes } else { self.evidence(child) };
                    if evidence == Evidence::Yes
                        || (evidence == Evidence::Unknown && document_matches(context, child.node, id)?)
                    {
                        score += self.evaluate(context, child, id, half)?;
                    }
                }
            }
        }
        Ok(score)
    }

    fn evidence(&self, formula: &Formula) -> Evidence {
        let children = formula.children.iter().map(|child| self.evidence(child));
        match formula.node {
            Node::Term(_) | Node::Pattern(_) if self.hits_of(formula).is_empty() => Evidence::No,
            Node::Term(_) | Node::Pattern(_) | Node::All | Node::Optional(_) => Evidence::Yes,
            Node::Or(_) | Node::Nothing => children.fold(Evidence::No, Evidence::max),
            Node::And(_) | Node::Weighted(..) => children.fold(Evidence::Yes, Evidence::min),
            _ => children.fold(Evidence::Unknown, Evidence::min),
        }
    }

    #[inline]
    fn hits_of(&self, formula: &Formula) -> &[(usize, f64)] {
        let before = |end| self.hits.partition_point(|(position, _)| *position < end);
        &self.hits[before(formula.lists.start)..before(formula.lists.end)]
    }
}

impl<'q> Formula<'q> {
    /// Opens the lists of a node, and appends them to `lists`.
    fn new(
        context: &mut Context,
        node: &'q Node,
        statistics: Statistics,
        sample_size: &mut SampleSize,
        lists: &mut Vec<List>,
    ) -> Result<Self> {
        context.hold(FORMULA_BYTES)?;
        let start = lists.len();
        let names = own_lists(context, node).unwrap_or_default().to_vec();
        // A term's lists count together, whereas each list of a pattern is a term of its own.
        for term in names.chunk_by(|_, _| matches!(node, Node::Term(_))) {
            let cursors =
                term.iter().map(|name| ListCursor::open(context, name)).collect::<Result<Vec<_>>>()?;
            let lengths = Vec::from_iter(cursors.iter().map(|cursor| cursor.len));
            let containing = document_frequency(context, sample_size, term, &lengths)?;
            let idf = formula::Formula::Bm25.idf(statistics, containing);
            for (name, cursor) in term.iter().zip(cursors) {
                let weight = match context.schema.fields[list::field(name)].kind {
                    FieldKind::Text { weight, .. } => Some(weight),
                    _ => None,
                };
                lists.push(List { cursor, weight, idf });
            }
        }
        let children = scored_children(node)
            .iter()
            .map(|child| Formula::new(context, child, statistics, sample_size, lists));
        Ok(Formula { node, children: children.collect::<Result<_>>()?, lists: start..lists.len() })
    }
}

/// Counts the lists that contribute to a node's score, if they are all known.
fn list_count(context: &Context, node: &Node) -> Option<usize> {
    let own = own_lists(context, node)?.len();
    scored_children(node).iter().try_fold(own, |sum, child| Some(sum + list_count(context, child)?))
}

fn own_lists<'a>(context: &'a Context, node: &'a Node) -> Option<&'a [Vec<u8>]> {
    match node {
        Node::Term(term) => Some(&term.lists),
        Node::Pattern(pattern) => context.expansions.get(&ptr::from_ref(pattern)).map(Vec::as_slice),
        _ => Some(&[]),
    }
}

fn scored_children(node: &Node) -> &[Node] {
    if let Node::Not(_) = node { &[] } else { node.children() }
}
