//! JSON values and paths, compatible with Redis's `JSON.*` commands.
//!
//! Values are never parsed into a tree, which would take ten times the memory. They are kept as
//! *canonical text*, the form that `JSON.GET` returns: no whitespace, no duplicate names, and a
//! single spelling for each string and number. [`canonical`] validates and converts external input,
//! after which a [`Node`] can navigate by brackets and quotes alone.

mod cbor;
mod node;
mod parse;
pub(crate) mod path;

pub(crate) use self::{
    cbor::text_of_cbor,
    node::{Number, Type, depth, label_len, long_containers, value_len},
    parse::PARSE_COST,
};
pub use self::{
    node::{Node, enclose, unquote},
    parse::{canonical, quote},
};
use crate::{CommandError, FixedLimit};

/// The reply to `TYPE` for a document.
pub(super) const TYPE_NAME: &str = "ReJSON-RL";

/// Maximum nesting depth of arrays and objects.
pub(crate) const DEPTH_MAX: usize = 127;

const DEPTH_ERROR: &str = "ERR recursion limit exceeded: documents are limited to 127 levels";
/// Redis can't parse a deeper text either, but it lets a document grow deeper through a path.
const TEXT_TOO_DEEP: CommandError = CommandError::new(DEPTH_ERROR);
pub(crate) const TOO_DEEP: CommandError = FixedLimit::JsonDepth.error(DEPTH_ERROR);
