//! The formulas that `SCORER` selects, as RediSearch defines them.

use std::collections::BTreeMap;

use super::context::Context;
use crate::{Error, Meter, Result, Row, Statistics, list, printable};

/// How slowly repeated occurrences of a term lose their effect.
const K1: f64 = 1.2;
/// How much a long document is penalized.
const B: f64 = 0.75;

#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub(super) enum Formula {
    /// Okapi BM25.
    #[default]
    Bm25,
    /// BM25, divided by the highest score among the matches.
    Bm25Norm,
    /// The hyperbolic tangent of BM25 divided by a factor.
    Bm25Tanh,
    /// The predecessor of `BM25STD`, which ignores a document's own length.
    LegacyBm25,
    /// TF-IDF, relative to the document's most frequent word.
    TfIdf,
    /// TF-IDF, relative to the document's length.
    TfIdfDocNorm,
    /// The sum of the term frequencies, of which a union counts only the highest.
    DisMax,
    /// The index's `SCORE`.
    DocScore,
}

/// The names of the scorers. `HAMMING` compares payloads, which no index has.
const NAMES: [(&str, Option<Formula>); 9] = [
    ("BM25STD", Some(Formula::Bm25)),
    ("BM25STD.NORM", Some(Formula::Bm25Norm)),
    ("BM25STD.TANH", Some(Formula::Bm25Tanh)),
    ("BM25", Some(Formula::LegacyBm25)),
    ("TFIDF", Some(Formula::TfIdf)),
    ("TFIDF.DOCNORM", Some(Formula::TfIdfDocNorm)),
    ("DISMAX", Some(Formula::DisMax)),
    ("DOCSCORE", Some(Formula::DocScore)),
    ("HAMMING", None),
];

impl Formula {
    pub(super) fn parse(context: &Context, name: &[u8]) -> Result<Formula> {
        match NAMES.iter().find(|(known, _)| known.as_bytes().eq_ignore_ascii_case(name)) {
            None => Err(Error::invalid(format!("No such scorer {}", printable(name)))),
            Some(_) if !context.index.has_scorers() => Ok(Formula::Bm25),
            Some((name, formula)) => formula.ok_or_else(|| Error::unsupported(format_args!("SCORER {name}"))),
        }
    }

    /// Whether the formula ranks by Okapi BM25, and at most rescales the result.
    pub(super) fn is_bm25(self) -> bool {
        matches!(self, Formula::Bm25 | Formula::Bm25Norm | Formula::Bm25Tanh)
    }

    /// Returns the inverse document frequency of a term that this many documents contain.
    pub(super) fn idf(self, statistics: Statistics, containing: f64) -> f64 {
        let documents = statistics.documents as f64;
        let containing = documents.min(containing);
        if self.is_bm25() {
            libm::log(1.0 + (documents - containing + 0.5) / (containing + 0.5))
        } else {
            libm::ilogb(1.0 + (documents + 1.0) / containing.max(1.0)).into()
        }
    }

    /// Scores a term that has a positive, weighted frequency in a document of `length` words.
    pub(super) fn term_score(self, statistics: Statistics, idf: f64, frequency: f64, length: u32) -> f64 {
        match self {
            Formula::Bm25 | Formula::Bm25Norm | Formula::Bm25Tanh => {
                bm25(idf, frequency, half_frequency(statistics, length.into()))
            }
            Formula::LegacyBm25 => {
                let average_length = statistics.length as f64 / statistics.documents.max(1) as f64;
                // RediSearch's constant has single precision.
                idf * frequency / (frequency + f64::from(K1 as f32) * (0.5 + 0.5 * average_length))
            }
            Formula::TfIdf | Formula::TfIdfDocNorm => idf * frequency,
            Formula::DisMax | Formula::DocScore => frequency,
        }
    }
}

/// Returns the frequency at which a term gets half its highest score, in a document of this length.
pub(super) fn half_frequency(statistics: Statistics, length: u64) -> f64 {
    let relative_length = length as f64 * statistics.documents as f64 / statistics.length.max(1) as f64;
    K1 * (1.0 - B + B * relative_length)
}

/// Scores one term by Okapi BM25.
pub(super) fn bm25(idf: f64, frequency: f64, half_frequency: f64) -> f64 {
    if frequency == 0.0 { 0.0 } else { idf * frequency * (K1 + 1.0) / (frequency + half_frequency) }
}

/// Returns the weighted frequency of each distinct word of a document.
pub(super) fn word_frequencies(context: &mut Context, row: &Row) -> Result<Vec<f64>> {
    let schema = context.schema;
    let mut frequencies = BTreeMap::<&[u8], f64>::new();
    for (field, section) in schema.fields.iter().zip(row.sections()) {
        context.spend(2 + section.encoded_entries.len() as u64)?;
        for entry in section.entries().filter(|entry| list::is_word(schema, entry.name)) {
            *frequencies.entry(entry.term()).or_default() += field.weight() * f64::from(entry.frequency());
        }
    }
    Ok(frequencies.into_values().collect())
}
