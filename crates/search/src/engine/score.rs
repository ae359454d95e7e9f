//! Relevance scores, by Okapi BM25.

use std::collections::BTreeMap;

use super::{context::Context, distance::document_matches};
use crate::{Meter, Node, Posting, Result, Statistics, list};

/// How slowly repeated occurrences of a term lose their effect.
const K1: f64 = 1.2;
/// How much a long document is penalized.
const B: f64 = 0.75;

pub(super) struct Scorer<'q> {
    query: &'q Node,
    statistics: Statistics,
    list_lengths: BTreeMap<Vec<u8>, u64>,
}

impl<'q> Scorer<'q> {
    /// Returns `None` for a query that only filters. All of its documents score 0, so their rows
    /// needn't be read.
    pub(super) fn new(context: &mut Context, query: &'q Node) -> Result<Option<Self>> {
        if !is_ranked(query) {
            return Ok(None);
        }
        Ok(Some(Scorer { query, statistics: context.index.statistics()?, list_lengths: BTreeMap::new() }))
    }

    pub(super) fn score(&mut self, context: &mut Context, id: u64) -> Result<f64> {
        let length = context.row(id)?.length();
        // Huge weights can produce a NaN, whose bits vary by CPU and must not reach a reply.
        let score = context.schema.score * self.score_node(context, self.query, id, length)?;
        Ok(if score.is_nan() { 0.0 } else { score })
    }

    fn score_node(&mut self, context: &mut Context, node: &Node, id: u64, length: u32) -> Result<f64> {
        context.spend(2)?;
        let row = context.row(id)?;
        let mut score = 0.0;
        match node {
            Node::Not(_) => {}
            Node::Weighted(weight, child) => score = weight * self.score_node(context, child, id, length)?,
            Node::Term(term) => {
                let postings = node.frequencies(&row, context)?;
                score = self.score_term(context, &term.lists, &postings, length)?;
            }
            Node::Pattern(_) => {
                for posting in node.frequencies(&row, context)? {
                    score += self.score_term(context, &[posting.list.to_vec()], &[posting], length)?;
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

    /// Scores a term that has these lists, for a document with these postings and `length` words.
    fn score_term(
        &mut self,
        context: &mut Context,
        lists: &[Vec<u8>],
        postings: &[Posting],
        length: u32,
    ) -> Result<f64> {
        let weight = |posting: &Posting| context.schema.fields[list::field(&posting.list)].weight();
        let frequency: f64 =
            postings.iter().map(|posting| weight(posting) * f64::from(posting.frequency)).sum();
        if frequency == 0.0 {
            return Ok(0.0);
        }
        let mut containing = 0.0;
        for name in lists {
            context.spend(4)?;
            if !self.list_lengths.contains_key(name) {
                context.hold(96 + name.len())?;
                self.list_lengths.insert(name.clone(), context.list_len(name)?);
            }
            containing += self.list_lengths[name] as f64;
        }
        let documents = self.statistics.documents as f64;
        // A document that has the term in several fields was counted for each.
        let containing = documents.min(containing);
        let rarity = libm::log(1.0 + (documents - containing + 0.5) / (containing + 0.5));
        let relative_length = f64::from(length) * documents / self.statistics.length.max(1) as f64;
        Ok(rarity * frequency * (K1 + 1.0) / (frequency + K1 * (1.0 - B + B * relative_length)))
    }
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
