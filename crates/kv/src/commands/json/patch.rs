//! Applies a merge patch to a split container, reading only the members that the patch names.

use super::rewrite::put_merged;
use crate::{
    Failure,
    data::collection::{Detail, Document, Selection},
    exec::{
        call::{OpenKey, Origin},
        json::{
            excerpt::{read, replace, save},
            meter::Meter,
        },
    },
    redis::json::{DEPTH_MAX, Node, TOO_DEEP, Type, depth},
};

/// Looking up the members of a patch costs as much as rewriting about this many times their bytes.
const LOOKUP_COST: u64 = 16;
/// A patch of this length is cheap either way.
const SHORT_BYTES_MAX: usize = 1024;

/// Whether [`apply`] is cheaper than rewriting the text of the document's current value.
pub(super) fn is_worthwhile(document: &Document, patch: &[u8]) -> bool {
    !document.lacks_index()
        && (patch.len() <= SHORT_BYTES_MAX || patch.len() as u64 * LOOKUP_COST < document.bytes())
}

/// Patches the document's current value, and saves the document.
pub(super) fn apply(
    meter: &mut Meter,
    opened: OpenKey,
    mut document: Document,
    patch: Node,
) -> Result<(), Failure> {
    if document.depth() + depth(patch.text()) > DEPTH_MAX {
        return Err(TOO_DEEP.into());
    }
    if document.container() == Some(Type::Object) && patch.kind() == Type::Object {
        patch_members(meter, &mut document, patch)?;
        return save(meter.call, opened, document);
    }
    let mut text = Vec::new();
    put_merged(meter, &mut text, Node::new(b"null"), patch)?;
    replace(meter.call, opened, document, text, Origin::Usual)
}

fn patch_members(meter: &mut Meter, document: &mut Document, patch: Node) -> Result<(), Failure> {
    meter.work(patch.text().len())?;
    for change in patch.children() {
        match (document.find(meter.call, change.name())?, change.kind()) {
            (None, Type::Null) => {}
            (Some(at), Type::Null) => document.remove(meter.call, at..at + 1)?,
            (Some(at), Type::Object) => patch_child(meter, document, at, change)?,
            (at, _) => rewrite_member(meter, document, at, Detail::Names, change)?,
        }
    }
    Ok(())
}

/// Merges an object into the member at a position.
fn patch_child(meter: &mut Meter, document: &mut Document, at: usize, change: Node) -> Result<(), Failure> {
    if !document.enter(meter.call, at)? {
        return rewrite_member(meter, document, Some(at), Detail::Values, change);
    }
    if document.container() == Some(Type::Object) {
        patch_members(meter, document, change)?;
        return document.leave(meter.call);
    }
    let mut text = Vec::new();
    put_merged(meter, &mut text, Node::new(b"null"), change)?;
    meter
        .call
        .store_json(text.len(), Origin::Usual, |call, layout| document.leave_replacing(call, &text, layout))
}

/// Patches the text of the member at a position, or appends a member.
fn rewrite_member(
    meter: &mut Meter,
    document: &mut Document,
    at: Option<usize>,
    detail: Detail,
    change: Node,
) -> Result<(), Failure> {
    let start = at.unwrap_or(document.len());
    let selection = Selection::Range(start..start + usize::from(at.is_some()));
    let (text, origin) = read(meter, document, &selection, detail)?;
    let old = Node::new(&text).children().next();
    let mut new = [change.name(), b":"].concat();
    put_merged(meter, &mut new, old.unwrap_or(Node::new(b"null")), change)?;
    meter.call.store_json(new.len(), origin, |call, layout| {
        document.splice(call, start, old.map(|old| old.entry).as_slice(), &[&new], layout)
    })
}
