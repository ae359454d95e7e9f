//! Reads a JSON document that is too large for one reply, by the children of its root.
//!
//! `value-bytes-max` applies to each of those children, so one of them always fits into a reply.

use std::sync::Arc;

use bytes::Bytes;
use pontoon_kv::json::{self, Node};
use pontoon_resp::Reply;

use super::Part;
use crate::reader::{Words, array, on_key, text, texts};

/// Maximum length of a path, which leaves some room below Pontoon's limit.
pub(crate) const PATH_BYTES_MAX: usize = 60 << 10;

/// A request for a part of a document.
#[derive(Debug, Clone)]
pub(crate) enum Step {
    Whole,
    /// Finds out whether the root is an array or an object.
    Length,
    Elements {
        start: usize,
        len: usize,
    },
    Names,
    Members {
        start: usize,
        names: Arc<[Bytes]>,
    },
}

impl Step {
    pub(super) fn request(&self, key: &Bytes, count: usize) -> Words {
        match self {
            Step::Whole => on_key("JSON.GET", key, &[]),
            Step::Length => on_key("JSON.ARRLEN", key, &[b"$"]),
            Step::Elements { start, .. } => {
                on_key("JSON.GET", key, &[format!("$[{start}:{}]", start + count).as_bytes()])
            }
            Step::Names => on_key("JSON.OBJKEYS", key, &[b"."]),
            Step::Members { start, names } => {
                let path = [&b"$["[..], &selectors(&names[*start..], count).join(&b','), b"]"].concat();
                on_key("JSON.GET", key, &[&path])
            }
        }
    }

    /// Parses the reply to a request for `count` children. Returns the part and the next step.
    pub(super) fn on_reply(&self, reply: Reply, count: usize) -> Option<(Option<Part>, Option<Step>)> {
        Some(match self {
            Step::Whole => {
                let part = match json::canonical(&text(reply)?) {
                    Ok(text) => Part::Json(0, text),
                    Err(error) => Part::Failed(error.to_string()),
                };
                (Some(part), None)
            }
            Step::Length => match array(reply)?[..] {
                [Reply::Integer(len)] => (None, Some(Step::Elements { start: 0, len: len.try_into().ok()? })),
                _ => (None, Some(Step::Names)),
            },
            &Step::Elements { start, len } => {
                let elements = json::canonical(&text(reply)?).ok()?;
                let end = len.min(start + count);
                if start + Node::new(&elements).children().count() != end {
                    return None;
                }
                (Some(Part::Json(start, elements)), (end < len).then_some(Step::Elements { start: end, len }))
            }
            Step::Names => (None, Some(Step::Members { start: 0, names: texts(reply)?.into() })),
            Step::Members { start, names } => {
                let values = json::canonical(&text(reply)?).ok()?;
                let end = start + selectors(&names[*start..], count).len();
                if start + Node::new(&values).children().count() != end {
                    return None;
                }
                let members =
                    names[*start..].iter().zip(Node::new(&values).children()).map(|(name, value)| {
                        [&json::quote(&String::from_utf8_lossy(name))[..], b":", value.text()].concat()
                    });
                let next = (end < names.len()).then(|| Step::Members { start: end, names: names.clone() });
                (Some(Part::Json(*start, json::enclose(b'{', members))), next)
            }
        })
    }
}

/// Returns the text that selects a member, between the brackets of a path.
pub(crate) fn selector(name: &[u8]) -> Vec<u8> {
    let mut selector = vec![b'"'];
    for byte in name {
        if matches!(byte, b'"' | b'\\') {
            selector.push(b'\\');
        }
        selector.push(*byte);
    }
    selector.push(b'"');
    selector
}

/// Returns the selectors of up to `count` of the first names, as far as they fit into a path.
fn selectors(names: &[Bytes], count: usize) -> Vec<Vec<u8>> {
    let mut selectors = Vec::new();
    let mut bytes = 0;
    for name in names.iter().take(count) {
        let selector = selector(name);
        bytes += selector.len() + 1;
        if bytes > PATH_BYTES_MAX && !selectors.is_empty() {
            break;
        }
        selectors.push(selector);
    }
    selectors
}
