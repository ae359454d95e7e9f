//! Query execution on an [`Index`](crate::Index).
//!
//! A query is a stream of document ids, so its memory doesn't grow with the number of documents
//! that it only counts or skips:
//!
//! ```text
//! plan ─► cursor ─► selection ─► columns ─┬─► search: a page of documents
//!         posting   exact ids,   values   └─► aggregate: a pipeline of steps
//!         lists     or nearest   of an id
//! ```
//!
//! Inside a write, [`fixed`] replaces the plan and the cursors.

mod aggregate;
mod columns;
mod context;
mod cursor;
mod distance;
mod expression;
mod facets;
mod fixed;
mod formula;
mod frequency;
mod functions;
mod group;
mod members;
mod nearest;
mod order;
mod pipeline;
mod plan;
mod ranking;
mod request;
mod score;
mod search;
mod selection;
mod slop;
mod tags;
mod top;
mod value;

pub use aggregate::aggregate;
pub use search::search;
pub use tags::tag_values;
