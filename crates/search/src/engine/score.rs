//! Relevance scores. This module applies a [`Formula`] to rows, and for Okapi BM25, [`Ranker`]
//! computes the same bits from postings.

use std::collections::BTreeMap;

use super::{
    context::Context,
    distance::document_matches,
    formula::{Formula, word_frequencies},
    frequency::{SampleSize, document_frequency},
    ranking::Ranker,
    request::Request,
    selection::{Keys, Selection},
    slop,
};
use crate::{Meter, Needs, Node, Query, Result, Statistics, list, row::Entry};

pub(super) struct Scorer<'q> {
    query: &'q Node,
    formula: Formula,
    /// Whether a formula's [penalty](slop) applies. RediSearch measures the distances between a
    /// query's top-level operands, and the whole filter of a `KNN` query is a single one.
    penalizes_slop: bool,
    /// What [`Scorer::rescale`] divides by.
    divisor: f64,
    statistics: Statistics,
    sample_size: SampleSize<'q>,
    /// The inverse document frequency of each term so far, by its lists.
    idfs: BTreeMap<Vec<Vec<u8>>, f64>,
    pub(super) ranker: Option<Ranker<'q>>,
}

impl<'q> Scorer<'q> {
    /// Returns `None` for a query that only filters. All of its documents score 0, so their rows
    /// needn't be read.
    pub(super) fn new(
        context: &mut Context,
        request: &Request,
        Query { filter: query, knn, .. }: &'q Query,
        keys: Option<&Keys>,
    ) -> Result<Option<Self>> {
        let formula = request.formula;
        if !is_ranked(query) && formula != Formula::DocScore {
            return Ok(None);
        }
        Ok(Some(Scorer {
            query,
            formula,
            penalizes_slop: knn.is_none(),
            divisor: if formula == Formula::Bm25Tanh { request.tanh_factor as f64 } else { 1.0 },
            statistics: context.index.statistics()?,
            sample_size: SampleSize::new(query, keys),
            idfs: BTreeMap::new(),
            ranker: None,
        }))
    }

    /// Lets [`Scorer::score_next`] avoid rows, if the query's finished plan allows that.
    pub(super) fn use_postings(&mut self, context: &mut Context) -> Result<()> {
        if self.formula.is_bm25() {
            self.ranker = Ranker::open(context, self.query, self.statistics, &mut self.sample_size)?;
        }
        Ok(())
    }

    /// Prepares [`Scorer::rescale`]. If that needs the highest score, this consumes a selection
    /// that hasn't started, and replaces it with a list of the same documents.
    pub(super) fn calibrate(&mut self, context: &mut Context, selection: &mut Selection) -> Result<()> {
        if self.formula != Formula::Bm25Norm {
            return Ok(());
        }
        let mut ids = Vec::new();
        let mut highest = 0.0;
        while let Some(id) = selection.next(context)? {
            context.index.read_ahead(&mut selection.upcoming(id), &Needs::Row);
            context.hold(2 * size_of::<u64>())?;
            ids.push(id);
            highest = self.score(context, id)?.max(highest);
        }
        self.divisor = highest;
        *selection = Selection::Listed(ids.into_iter());
        Ok(())
    }

    /// Turns a score by which documents are ranked into the one that the client sees.
    pub(super) fn rescale(&self, score: f64) -> f64 {
        match self.formula {
            Formula::Bm25Norm => defined(score / self.divisor),
            Formula::Bm25Tanh => libm::tanh(score / self.divisor),
            _ => score,
        }
    }

    /// Like [`Scorer::score`], for ascending ids. If the score is at most `floor`, the result may
    /// be any number up to `floor`.
    pub(super) fn score_next(&mut self, context: &mut Context, id: u64, floor: Option<f64>) -> Result<f64> {
        match &mut self.ranker {
            Some(ranker) if !context.unindexed.contains_key(&id) => {
                ranker.score(context, id, floor).map(defined)
            }
            _ => self.score(context, id),
        }
    }

    pub(super) fn score(&mut self, context: &mut Context, id: u64) -> Result<f64> {
        if self.formula == Formula::DocScore {
            return Ok(context.schema.score);
        }
        let row = context.row(id)?;
        let sum = self.score_node(context, self.query, id, row.length())?;
        let norm: f64 = match self.formula {
            Formula::DisMax => return Ok(defined(sum)),
            Formula::TfIdf => word_frequencies(context, &row)?.into_iter().fold(0.0, f64::max),
            Formula::TfIdfDocNorm => word_frequencies(context, &row)?.into_iter().sum(),
            Formula::LegacyBm25 => 1.0,
            _ => return Ok(defined(context.schema.score * sum)),
        };
        if norm == 0.0 {
            return Ok(0.0);
        }
        let penalty = if self.penalizes_slop { slop::penalty(context, self.query, id)? } else { 1.0 };
        Ok(defined(context.schema.score * sum / norm / penalty))
    }

    fn score_node(&mut self, context: &mut Context, node: &Node, id: u64, length: u32) -> Result<f64> {
        context.spend(2)?;
        let row = context.row(id)?;
        let takes_highest = self.formula == Formula::DisMax && matches!(node, Node::Or(_) | Node::Pattern(_));
        let combine = |score: f64, part: f64| if takes_highest { score.max(part) } else { score + part };
        let mut score = 0.0;
        match node {
            Node::Not(_) => {}
            Node::Weighted(weight, child) => score = weight * self.score_node(context, child, id, length)?,
            Node::Term(term) => {
                let entries = node.entries(&row, context)?;
                score = self.score_term(context, &term.lists, &entries, length)?;
            }
            Node::Pattern(_) => {
                for entry in node.entries(&row, context)? {
                    score =
                        combine(score, self.score_term(context, &[entry.list().into()], &[entry], length)?);
                }
            }
            _ => {
                let all_match = matches!(node, Node::And(_) | Node::Near { .. });
                for child in node.children() {
                    // A leaf that doesn't match scores 0 anyway.
                    if all_match || child.children().is_empty() || document_matches(context, child, id)? {
                        score = combine(score, self.score_node(context, child, id, length)?);
                    }
                }
            }
        }
        Ok(score)
    }

    /// Scores a term that has these lists, for a document with these entries and `length` words.
    fn score_term(
        &mut self,
        context: &mut Context,
        lists: &[Vec<u8>],
        entries: &[Entry],
        length: u32,
    ) -> Result<f64> {
        let weight = |entry: &Entry| context.schema.fields[list::field(entry.name)].weight();
        let frequency: f64 = entries.iter().map(|entry| weight(entry) * f64::from(entry.frequency())).sum();
        if frequency == 0.0 {
            return Ok(0.0);
        }
        context.spend(4 * lists.len() as u64)?;
        if !self.idfs.contains_key(lists) {
            context.hold(lists.iter().map(|name| 96 + name.len()).sum())?;
            let lengths = lists.iter().map(|name| context.list_len(name)).collect::<Result<Vec<_>>>()?;
            let containing = document_frequency(context, &mut self.sample_size, lists, &lengths)?;
            self.idfs.insert(lists.to_vec(), self.formula.idf(self.statistics, containing));
        }
        Ok(self.formula.term_score(self.statistics, self.idfs[lists], frequency, length))
    }
}

/// Huge weights can produce a NaN, whose bits vary by CPU and must not reach a reply.
fn defined(score: f64) -> f64 {
    if score.is_nan() { 0.0 } else { score }
}

fn is_ranked(node: &Node) -> bool {
    match node {
        Node::Term(term) => term.is_text,
        Node::Pattern(pattern) => pattern.is_text,
        Node::Optional(_) | Node::Weighted(..) => true,
        Node::Not(_) => false,
        _ => node.children().iter().any(is_ranked),
    }
}
