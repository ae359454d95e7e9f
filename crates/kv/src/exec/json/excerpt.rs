//! Excerpts: the part of a document that a command needs, as one text.

use std::{iter, ops::Range};

use super::meter::Meter;
use crate::{
    Failure,
    data::collection::Document,
    exec::call::OpenKey,
    redis::json::{
        Node,
        path::{Path, Step, position, positions},
    },
};

/// Changing an entry costs as much as building about this many.
const CHANGE_COST: usize = 16;

/// Maps the root's child count to the range of children that a command needs.
pub(crate) type Window<'w> = &'w dyn Fn(usize) -> Range<usize>;

pub(crate) const ALL_CHILDREN: Window = &|len| 0..len;
/// The empty window after the last child, used for appending.
pub(crate) const END: Window = &|len| len..len;

/// A document's text, possibly omitting leading and trailing children of the root.
pub(crate) struct Excerpt {
    pub(crate) text: Vec<u8>,
    omitted: (usize, usize),
}

impl Excerpt {
    /// Loads everything that a path can reach. `of_root` is the window for the root path.
    pub(crate) fn load(
        meter: &mut Meter,
        document: &Document,
        path: &Path,
        of_root: Window,
    ) -> Result<Excerpt, Failure> {
        let len = document.entries().unwrap_or(0);
        let only = |at: Option<usize>| at.filter(|at| *at < len).map_or(len..len, |at| at..at + 1);
        let window = match path.steps.first() {
            _ if len == 0 || path.root_operands > 0 => 0..len,
            None => of_root(len),
            Some(Step::Names(names)) if names.len() == 1 => only(document.find(meter.call, &names[0])?),
            Some(Step::Indexes(indexes)) if indexes.len() == 1 => only(position(indexes[0], len)),
            Some(Step::Slice(range, _)) => positions(range, len),
            Some(_) => 0..len,
        };
        let (omitted, mut text) = ((window.start, len - window.end), Vec::new());
        document.visit_text(meter.call, window, &mut |call, piece| {
            let mut inner = Meter::new(call);
            inner.held_bytes = meter.held_bytes + text.capacity();
            inner.extend(&mut text, piece)
        })?;
        meter.held_bytes += text.capacity();
        Ok(Excerpt { text, omitted })
    }

    pub(crate) fn root(&self) -> Node<'_> {
        let mut root = Node::new(&self.text);
        root.omitted = self.omitted;
        root
    }

    pub(crate) fn is_whole(&self) -> bool {
        self.omitted == (0, 0)
    }

    /// Saves the document with a new text in place of the excerpt.
    pub(crate) fn save(
        &self,
        meter: &mut Meter,
        opened: OpenKey,
        mut document: Document,
        text: Vec<u8>,
    ) -> Result<(), Failure> {
        if document.entries().is_none() || text.first() != self.text.first() {
            return replace(meter, opened, &document, text);
        }
        let (old, new) = (entries(meter, &self.text)?, entries(meter, &text)?);
        let start = iter::zip(&old, &new).take_while(|(old, new)| old == new).count();
        let from_end = iter::zip(old[start..].iter().rev(), new[start..].iter().rev());
        let kept = from_end.take_while(|(old, new)| old == new).count();
        let [removed, added] = [&old, &new].map(|all| &all[start..all.len() - kept]);
        if self.is_whole() && added.len() * CHANGE_COST >= new.len() {
            return replace(meter, opened, &document, text);
        }
        document.splice(meter.call, (self.omitted.0 + start) as u64, removed, added)?;
        meter.call.save(opened, document.close())
    }
}

/// Replaces a whole document, and keeps the key's expiry.
pub(crate) fn replace(
    meter: &mut Meter,
    opened: OpenKey,
    old: &Document,
    text: Vec<u8>,
) -> Result<(), Failure> {
    let (new, expiry) = (Document::build(meter.call, text.into())?.close(), opened.expiry());
    if old.has_pages() { meter.call.replace_until(opened, new, expiry) } else { meter.call.save(opened, new) }
}

fn entries<'t>(meter: &mut Meter, text: &'t [u8]) -> Result<Vec<&'t [u8]>, Failure> {
    meter.work(text.len())?;
    let mut entries = Vec::new();
    Node::new(text).children().try_for_each(|child| meter.extend(&mut entries, &[child.entry]))?;
    Ok(entries)
}
