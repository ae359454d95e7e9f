//! Relevance scores, by Okapi BM25. This module defines them on rows, and [`Ranker`] computes the
//! same bits from postings.

use std::collections::BTreeMap;

use super::{
    context::Context,
    distance::document_matches,
    frequency::{SampleSize, document_frequency},
    ranking::Ranker,
    selection::Keys,
};
use crate::{Meter, Node, Result, Statistics, list, row::Entry};

/// How slowly repeated occurrences of a term lose their effect.
const K1: f64 = 1.2;
/// How much a long document is penalized.
const B: f64 = 0.75;

pub(super) struct Scorer<'q> {
    query: &'q Node,
    statistics: Statistics,
    sample_size: SampleSize<'q>,
    /// The [`idf`] of each term so far, by its lists.
    idfs: BTreeMap<Vec<Vec<u8>>, f64>,
    pub(super) ranker: Option<Ranker<'q>>,
}

impl<'q> Scorer<'q> {
    /// Returns `None` for a query that only filters. All of its documents score 0, so their rows
    /// needn't be read.
    pub(super) fn new(context: &mut Context, query: &'q Node, keys: Option<&Keys>) -> Result<Option<Self>> {
        if !is_ranked(query) {
            return Ok(None);
        }
        Ok(Some(Scorer {
            query,
            statistics: context.index.statistics()?,
            sample_size: SampleSize::new(query, keys),
            idfs: BTreeMap::new(),
            ranker: None,
        }))
    }

    /// Lets [`Scorer::score_next`] avoid rows, if the query's finished plan allows that.
    pub(super) fn use_postings(&mut self, context: &mut Context) -> Result<()> {
        self.ranker = Ranker::open(context, self.query, self.statistics, &mut self.sample_size)?;
        Ok(())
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
        let length = context.row(id)?.length();
        Ok(defined(context.schema.score * self.score_node(context, self.query, id, length)?))
    }

    fn score_node(&mut self, context: &mut Context, node: &Node, id: u64, length: u32) -> Result<f64> {
        context.spend(2)?;
        let row = context.row(id)?;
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
                    score += self.score_term(context, &[entry.list().into()], &[entry], length)?;
                }
            }
            _ => {
                let all_match = matches!(node, Node::And(_) | Node::Near { .. });
                for child in node.children() {
                    // A leaf that doesn't match scores 0 anyway.
                    if all_match || child.children().is_empty() || document_matches(context, child, id)? {
                        score += self.score_node(context, child, id, length)?;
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
            let idf = idf(context, self.statistics, &mut self.sample_size, lists, &lengths)?;
            self.idfs.insert(lists.to_vec(), idf);
        }
        let half_frequency = half_frequency(self.statistics, length.into());
        Ok(term_score(self.idfs[lists], frequency, half_frequency))
    }
}

/// Returns the inverse document frequency of a term whose lists have these names and lengths.
pub(super) fn idf(
    context: &mut Context,
    statistics: Statistics,
    sample_size: &mut SampleSize,
    lists: &[Vec<u8>],
    lengths: &[u64],
) -> Result<f64> {
    let documents = statistics.documents as f64;
    let containing = documents.min(document_frequency(context, sample_size, lists, lengths)?);
    Ok(libm::log(1.0 + (documents - containing + 0.5) / (containing + 0.5)))
}

/// Returns the frequency at which a term gets half its highest score, in a document of this length.
pub(super) fn half_frequency(statistics: Statistics, length: u64) -> f64 {
    let relative_length = length as f64 * statistics.documents as f64 / statistics.length.max(1) as f64;
    K1 * (1.0 - B + B * relative_length)
}

pub(super) fn term_score(idf: f64, frequency: f64, half_frequency: f64) -> f64 {
    if frequency == 0.0 { 0.0 } else { idf * frequency * (K1 + 1.0) / (frequency + half_frequency) }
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
