//! Excerpts: the part of a document that a command needs, as one text.

use std::iter;

use super::{
    meter::Meter,
    place::{Need, Place},
    search::search,
};
use crate::{
    Call, Failure,
    data::collection::{Detail, Document, Selection, Style},
    exec::call::{OpenKey, Origin},
    redis::json::{
        Node, Type,
        path::{Path, Step, position},
    },
    store::layout::corrupt,
};

/// Changing an entry costs as much as building about this many.
const CHANGE_COST: usize = 16;

/// The text of a [`Place`], which omits the children that a command doesn't need.
pub(crate) struct Excerpt {
    pub(crate) text: Vec<u8>,
    place: Place,
    origin: Origin,
}

impl Excerpt {
    /// Loads everything that a path can reach.
    pub(crate) fn load(
        meter: &mut Meter,
        document: Document,
        path: &Path,
        need: Need,
    ) -> Result<Excerpt, Failure> {
        let place = Place::find(meter, document, path, need)?;
        Excerpt::at(meter, place)
    }

    pub(crate) fn at(meter: &mut Meter, place: Place) -> Result<Excerpt, Failure> {
        let (text, origin) = read(meter, &place.document, &place.selection, place.detail)?;
        Ok(Excerpt { text, place, origin })
    }

    /// The outermost value of the text.
    pub(crate) fn root(&self) -> Node<'_> {
        let Place { document, selection, .. } = &self.place;
        let before = if let Selection::Range(range) = selection { range.start } else { 0 };
        let mut root = Node::new(&self.text);
        root.depth = document.depth();
        root.omitted = (before, document.len() - before - selection.len());
        root
    }

    /// Whether the excerpt has all children of the document's root.
    pub(crate) fn is_whole(&self) -> bool {
        self.place.document.depth() == 0 && self.has_all_children()
    }

    /// Returns the matches of the path for which the excerpt was loaded, or of any path if it's
    /// whole. The steps start at the document's root.
    pub(crate) fn search<'t>(
        &'t self,
        meter: &mut Meter,
        steps: &'t [Step],
    ) -> Result<Vec<Node<'t>>, Failure> {
        let root = self.root();
        let steps = &steps[self.place.document.depth()..];
        let (Selection::Scattered(positions), [Step::Indexes(indexes), rest @ ..]) =
            (&self.place.selection, steps)
        else {
            return search(meter, root, steps);
        };
        meter.work(self.text.len())?;
        let elements = Vec::from_iter(root.children());
        let mut found = Vec::new();
        for at in indexes.iter().filter_map(|index| position(*index, self.place.document.len())) {
            if let Some(element) = positions.binary_search(&at).ok().and_then(|number| elements.get(number)) {
                let matches = search(meter, *element, rest)?;
                meter.extend(&mut found, &matches)?;
            }
        }
        Ok(found)
    }

    /// Saves the document with a new text in place of the excerpt.
    pub(crate) fn save(self, meter: &mut Meter, opened: OpenKey, text: Vec<u8>) -> Result<(), Failure> {
        if self.place.document.container().is_none() || text.first() != self.text.first() {
            return self.replace(meter, opened, text);
        }
        let (old, new) = (entries(meter, &self.text)?, entries(meter, &text)?);
        if old.len() != self.place.selection.len() {
            return Err(corrupt("a document", "its text is malformed").into());
        }
        let start = iter::zip(&old, &new).take_while(|(old, new)| old == new).count();
        let from_end = iter::zip(old[start..].iter().rev(), new[start..].iter().rev());
        let kept = from_end.take_while(|(old, new)| old == new).count();
        let [removed, added] = [&old, &new].map(|all| &all[start..all.len() - kept]);
        if self.has_all_children() && self.is_worth_rebuilding(removed, added, new.len(), text.len()) {
            return self.replace(meter, opened, text);
        }
        let Place { mut document, selection, .. } = self.place;
        let text_bytes = added.iter().map(|entry| entry.len()).sum();
        meter.call.store_json(text_bytes, self.origin, |call, layout| match selection {
            Selection::Range(range) => document.splice(call, range.start + start, removed, added, layout),
            // A command removes either all children that its path lists, or none.
            Selection::Scattered(positions) => {
                positions.iter().enumerate().rev().try_for_each(|(number, at)| {
                    document.splice(call, *at, &[old[number]], new.get(number).copied().as_slice(), layout)
                })
            }
        })?;
        save(meter.call, opened, document)
    }

    /// Saves the document with a new text in place of the excerpt and the children that it omits.
    pub(crate) fn replace(self, meter: &mut Meter, opened: OpenKey, text: Vec<u8>) -> Result<(), Failure> {
        let origin = if self.place.document.lacks_index() { Origin::Unsplit } else { self.origin };
        replace(meter.call, opened, self.place.document, text, origin)
    }

    fn has_all_children(&self) -> bool {
        self.place.selection.len() == self.place.document.len()
    }

    /// Whether to build the container anew instead of splicing it, given its new size.
    fn is_worth_rebuilding(&self, removed: &[&[u8]], added: &[&[u8]], len: usize, text_bytes: usize) -> bool {
        let layout = self.place.document.layout();
        if layout.style == Style::Narrow {
            return added.len() * CHANGE_COST >= len;
        }
        // An array loses a range of elements at once, but an index loses its names one by one.
        let touched =
            if self.root().kind() == Type::Object { added.len().max(removed.len()) } else { added.len() };
        let changed = touched - iter::zip(removed, added).filter(|(old, new)| old == new).count();
        text_bytes <= layout.text_bytes_max || changed > CHANGE_COST.max(len / CHANGE_COST)
    }
}

/// Returns the text of a document's current value, with only the selected children if it's split.
pub(crate) fn read(
    meter: &mut Meter,
    document: &Document,
    selection: &Selection,
    detail: Detail,
) -> Result<(Vec<u8>, Origin), Failure> {
    let mut text = Vec::new();
    let has_unsplit =
        document.visit_text(meter.call, selection, detail, &mut |call, piece, bytes_ahead| {
            let mut inner = Meter::new(call);
            inner.held_bytes = meter.held_bytes + text.capacity();
            inner.reserve(&mut text, piece.len() + bytes_ahead).map(|()| text.extend_from_slice(piece))
        })?;
    meter.held_bytes += text.capacity();
    Ok((text, if has_unsplit { Origin::Unsplit } else { Origin::Usual }))
}

/// Saves a changed document.
pub(crate) fn save(call: &mut Call, opened: OpenKey, document: Document) -> Result<(), Failure> {
    let collection = call.close_document(document)?;
    call.save(opened, collection)
}

/// Saves a document with a text in place of its current value, and keeps the key's expiry.
pub(crate) fn replace(
    call: &mut Call,
    opened: OpenKey,
    mut document: Document,
    text: Vec<u8>,
    origin: Origin,
) -> Result<(), Failure> {
    if document.depth() > 0 {
        call.store_json(text.len(), origin, |call, layout| document.leave_replacing(call, &text, layout))?;
        return save(call, opened, document);
    }
    let new = call.build_document(text.into(), origin)?;
    let expiry = opened.expiry();
    if document.has_pages() { call.replace_until(opened, new, expiry) } else { call.save(opened, new) }
}

fn entries<'t>(meter: &mut Meter, text: &'t [u8]) -> Result<Vec<&'t [u8]>, Failure> {
    meter.work(text.len())?;
    let mut entries = Vec::new();
    Node::new(text).children().try_for_each(|child| meter.extend(&mut entries, &[child.entry]))?;
    Ok(entries)
}
