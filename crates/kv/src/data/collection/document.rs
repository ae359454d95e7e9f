//! JSON document storage, as [canonical text](crate::json).
//!
//! A small document lives in its head record. A large one is *split*: it's a list-like tree with
//! one entry per child of the root, so a command reads and writes only the entries it needs. A
//! large array or object among those children is split in the same way, and its entry holds the
//! root page of its tree. All trees share the document's pages.
//!
//! Splitting below the root is optional, so the documents of level 1 are a special case.

mod build;
mod check;
mod edit;
mod names;
mod text;
mod value;

use std::{mem, ops::Range};

use bytes::Bytes;

pub(crate) use self::text::{Detail, Selection};
pub(super) use self::{
    check::verify,
    value::{copy, copy_entry, is_split},
};
use self::{
    text::{Printer, VisitText},
    value::{Form, Stored},
};
use super::{Collection, Kind, Records, page::At, pages::Pages};
use crate::{Failure, redis::json::Type};

/// How a command stores the values that it writes.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Layout {
    /// Maximum length of a text that needn't be split.
    pub(crate) text_bytes_max: usize,
    pub(crate) style: Style,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Style {
    /// Splits only the root, into small pages, and at the prices that go with them.
    Narrow,
    /// Splits only the root, which takes the least space.
    Flat,
    /// Splits at any depth, and indexes the names of members.
    Nested,
}

/// An open document, and a cursor in it. Most methods apply to the *current* value, which is the
/// root until the caller [enters](Document::enter) a child.
#[derive(Debug, Clone)]
pub(crate) struct Document {
    layout: Layout,
    pages: Pages,
    current: Stored,
    ancestors: Vec<Ancestor>,
}

/// A container around the current value, and the entry through which the cursor has left it.
#[derive(Debug, Clone)]
struct Ancestor {
    container: Stored,
    position: u64,
    key: Bytes,
    label: Bytes,
    /// The entry's value and the length of its text, before any change.
    encoded: Bytes,
    text_bytes: u64,
}

impl Document {
    pub(crate) fn open(collection: &Collection, layout: Layout) -> Result<Document, Failure> {
        let current = Stored::open(&collection.root, &collection.rest, layout.style != Style::Narrow)?;
        Ok(Document { layout, pages: collection.pages, current, ancestors: Vec::new() })
    }

    pub(crate) fn build(
        records: &mut impl Records,
        text: Bytes,
        layout: Layout,
    ) -> Result<Document, Failure> {
        let mut pages = Pages::default();
        let current = build::root(records, &mut pages, text, layout)?;
        Ok(Document { layout, pages, current, ancestors: Vec::new() })
    }

    pub(crate) fn close(self) -> Collection {
        assert!(self.ancestors.is_empty(), "a document is closed at its root");
        let (root, rest) = self.current.close();
        Collection { kind: Kind::Json, pages: self.pages, root, rest }
    }

    /// Whether the key exists. A missing key opens as a document with no text.
    pub(crate) fn exists(&self) -> bool {
        !matches!(&self.current.form, Form::Text(text) if text.is_empty())
    }

    pub(crate) fn has_pages(&self) -> bool {
        self.pages.owned().is_some()
    }

    pub(crate) fn layout(&self) -> Layout {
        self.layout
    }

    /// Number of containers around the current value.
    pub(crate) fn depth(&self) -> usize {
        self.ancestors.len()
    }

    /// The type of the current value, if it's a split array or object.
    pub(crate) fn container(&self) -> Option<Type> {
        self.current.container()
    }

    /// Number of children of a [split container](Document::container), or else 0.
    pub(crate) fn len(&self) -> usize {
        self.container().map_or(0, |_| self.current.tree.len() as usize)
    }

    /// Approximate size of a split value, in bytes.
    pub(crate) fn bytes(&self) -> u64 {
        if self.ancestors.is_empty() { self.pages.bytes() } else { self.current.text_bytes() }
    }

    /// Whether the current value is a split object without an index, so that [`Document::find`]
    /// reads the start of each earlier entry. Only a root can be.
    pub(crate) fn lacks_index(&self) -> bool {
        matches!(self.current.form, Form::Object(None))
    }

    /// Gives the root the index that it [lacks](Document::lacks_index). Rewrites no long value.
    pub(crate) fn add_index(&mut self, records: &mut impl Records) -> Result<(), Failure> {
        let indexed = build::with_index(records, &mut self.pages, &self.current)?;
        mem::replace(&mut self.current, indexed).tree.release(records, &mut self.pages)
    }

    /// Finds the position of a member by its name in quotes.
    pub(crate) fn find(&self, records: &mut impl Records, name: &[u8]) -> Result<Option<usize>, Failure> {
        Ok(names::find(records, &self.pages, &self.current, name)?.map(|position| position as usize))
    }

    /// Makes the child at a position the current value if it's split. Returns whether it is.
    pub(crate) fn enter(&mut self, records: &mut impl Records, position: usize) -> Result<bool, Failure> {
        let position = position as u64;
        let entry = self.current.tree.nth(records, &self.pages, position)?;
        let child = self.current.child(records, &self.pages, &entry.value)?;
        let Some((split, encoded)) = child.split else { return Ok(false) };
        self.ancestors.push(Ancestor {
            container: mem::replace(&mut self.current, split),
            position,
            key: entry.key,
            label: child.label,
            encoded,
            text_bytes: child.text_bytes,
        });
        Ok(true)
    }

    /// Returns to the parent of the current value, and records the value's changes there.
    pub(crate) fn leave(&mut self, records: &mut impl Records) -> Result<(), Failure> {
        let parent = self.ancestors.pop().expect("the root is never left");
        let child = mem::replace(&mut self.current, parent.container);
        let text_bytes = parent.label.len() as u64 + child.text_bytes();
        if self.ancestors.is_empty() {
            records.check_length(text_bytes)?;
        }
        self.current.resize(parent.text_bytes, text_bytes);
        let encoded = child.encode(&parent.label);
        if encoded == parent.encoded {
            return Ok(());
        }
        let at = At::Entry(parent.position);
        self.current.tree.put_wide(records, &mut self.pages, at, &parent.key, &encoded)
    }

    /// Replaces the current value, which must be unchanged, and returns to its parent.
    pub(crate) fn leave_replacing(
        &mut self,
        records: &mut impl Records,
        text: &[u8],
        layout: Layout,
    ) -> Result<(), Failure> {
        let parent = self.ancestors.pop().expect("the root is never left");
        self.current = parent.container;
        let entry = [&parent.label[..], text].concat();
        self.current.replace(records, &mut self.pages, parent.position, &entry, layout)
    }

    /// Visits the text in pieces. Of a split container, it includes only the selected children.
    /// Returns whether it has come across a container that is large enough to be split, but isn't.
    pub(crate) fn visit_text<R: Records>(
        &self,
        records: &mut R,
        selection: &Selection,
        detail: Detail,
        visit: VisitText<R>,
    ) -> Result<bool, Failure> {
        Printer::new(self.pages, self.layout, detail, visit).print(records, &self.current, selection)
    }

    /// Replaces the entries `old`, of which the first has the position `start`. An object can gain
    /// members only at its end.
    pub(crate) fn splice(
        &mut self,
        records: &mut impl Records,
        start: usize,
        old: &[&[u8]],
        new: &[&[u8]],
        layout: Layout,
    ) -> Result<(), Failure> {
        self.current.splice(records, &mut self.pages, start as u64, old, new, layout)
    }

    /// Removes the children at these positions.
    pub(crate) fn remove(
        &mut self,
        records: &mut impl Records,
        positions: Range<usize>,
    ) -> Result<(), Failure> {
        self.current.remove(
            records,
            &mut self.pages,
            positions.start as u64..positions.end as u64,
            self.layout,
        )
    }
}
