//! The query language. Parsing resolves fields, parameters, stop words and stems, so the leaves of
//! the resulting tree refer directly to posting lists.

mod attributes;
pub(crate) mod fuzzy;
mod lexer;
mod matcher;
mod parser;
mod pattern;
mod ranges;
mod terms;

use std::ops::RangeInclusive;

use bytes::Bytes;

pub use self::{matcher::Matcher, pattern::Pattern};
use crate::{FieldId, Language, geo::Circle, list};

/// The options of a command that affect the meaning of its query.
#[derive(Debug, Clone, Default)]
pub struct QueryOptions<'a> {
    /// `DIALECT`. Zero means dialect 1. All later dialects share one grammar.
    pub dialect: u8,
    /// `PARAMS`, as alternating names and values.
    pub params: &'a [Bytes],
    /// `VERBATIM`: words aren't stemmed.
    pub verbatim: bool,
    /// `NOSTOPWORDS`: stop words stay in the query.
    pub no_stop_words: bool,
    /// `LANGUAGE`, which overrides that of the index.
    pub language: Option<Language>,
    /// `INFIELDS`: the `TEXT` fields to search. An empty list selects all of them.
    pub in_fields: &'a [Bytes],
    /// `SLOP`: the maximum number of other words between the words of an intersection.
    pub slop: Option<u32>,
    /// `INORDER`: the words of an intersection must appear in the query's order.
    pub in_order: bool,
}

/// A parsed query.
#[derive(Debug, Clone, PartialEq)]
pub struct Query {
    /// The condition that documents must meet. Its depth is bounded, so recursion is safe.
    pub filter: Node,
    /// If set, only the nearest of those documents match.
    pub knn: Option<Knn>,
}

/// A nearest-neighbor clause.
#[derive(Debug, Clone, PartialEq)]
pub struct Knn {
    /// A `VECTOR` field.
    pub field: FieldId,
    /// Number of neighbors.
    pub count: u64,
    /// A vector of the field's size.
    pub vector: Bytes,
    /// The name of the distance in results.
    pub alias: Bytes,
}

/// A `VECTOR_RANGE` condition.
#[derive(Debug, Clone, PartialEq)]
pub struct VectorRange {
    /// A `VECTOR` field.
    pub field: FieldId,
    /// The greatest matching distance.
    pub radius: f64,
    /// A vector of the field's size.
    pub vector: Bytes,
    /// The name of the distance in results, if they include it.
    pub alias: Option<Bytes>,
}

/// A word, a tag or `ismissing`, which matches exactly the documents in any of its lists.
#[derive(Debug, Clone, PartialEq)]
pub struct Term {
    /// The names of the lists.
    pub lists: Vec<Vec<u8>>,
    /// Whether the lists belong to `TEXT` fields.
    pub is_text: bool,
}

/// A condition on a document.
#[derive(Debug, Clone, PartialEq)]
pub enum Node {
    /// Matches every document.
    All,
    /// Matches no document.
    Nothing,
    /// A union of known lists.
    Term(Term),
    /// A union of the lists whose terms match.
    Pattern(Pattern),
    /// A range of numbers.
    Range {
        /// A `NUMERIC` field.
        field: FieldId,
        /// The matching orders in the field's list. Never empty.
        orders: RangeInclusive<u64>,
    },
    /// A radius around a point.
    Geo {
        /// A `GEO` field.
        field: FieldId,
        /// The area that must contain one of the field's points.
        circle: Circle,
    },
    /// A radius around a vector.
    VectorRange(VectorRange),
    /// An intersection.
    And(Vec<Node>),
    /// A union.
    Or(Vec<Node>),
    /// A complement.
    Not(Box<Node>),
    /// An intersection that also constrains positions, which only [`Node::matches`] can check.
    Near {
        /// The conditions. Those that match no word may be anywhere.
        children: Vec<Node>,
        /// Maximum total number of other words between the matches.
        slop: u32,
        /// Whether the matches must be in the order of the children.
        in_order: bool,
    },
    /// Matches every document, and raises the scores of those that match the child.
    Optional(Box<Node>),
    /// Multiplies the child's score.
    Weighted(f64, Box<Node>),
}

impl Node {
    /// Returns the last field of the schema on which the condition depends.
    pub(crate) fn last_field(&self) -> Option<FieldId> {
        match self {
            Node::Term(term) => term.lists.iter().map(|name| list::field(name)).max(),
            Node::Pattern(pattern) => pattern.fields.iter().copied().max(),
            Node::Range { field, .. } | Node::Geo { field, .. } => Some(*field),
            Node::VectorRange(range) => Some(range.field),
            _ => self.children().iter().filter_map(Node::last_field).max(),
        }
    }

    /// Returns the direct operands. A leaf has none.
    pub fn children(&self) -> &[Node] {
        match self {
            Node::And(children) | Node::Or(children) | Node::Near { children, .. } => children,
            Node::Not(child) | Node::Optional(child) | Node::Weighted(_, child) => {
                std::slice::from_ref(child)
            }
            _ => &[],
        }
    }
}
