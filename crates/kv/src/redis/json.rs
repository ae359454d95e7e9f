//! JSON values and paths, as Redis's `JSON.*` commands know them.
//!
//! A value is never a tree in memory, which would take ten times its size. It stays *canonical
//! text*, the reply to `JSON.GET`: without spaces, without repeated names, and with one spelling
//! for each string and number. [`canonical`] checks and converts all text from outside. A [`Node`]
//! then finds the parts of a value by its brackets and quotes alone.

mod cbor;
mod node;
mod parse;
pub(crate) mod path;

pub(crate) use self::{
    cbor::text_of_cbor,
    node::{Number, Type, depth, unquote, value_len},
    parse::{PARSE_COST, quote},
};
pub use self::{
    node::{Node, enclose},
    parse::canonical,
};
use crate::CommandError;

/// The reply to `TYPE` for a document.
pub const TYPE_NAME: &str = "ReJSON-RL";

/// Maximum number of arrays and objects inside one another.
pub(crate) const DEPTH_MAX: usize = 127;

pub(crate) const TOO_DEEP: CommandError =
    CommandError::new("ERR recursion limit exceeded: documents are limited to 127 levels");
