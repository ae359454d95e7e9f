//! JSON document storage, as [canonical text](crate::json).
//!
//! A small document lives in its head record. A large one is a list-like tree with one entry per
//! child of the root, so a command reads and writes only the entries it needs.

use std::ops::Range;

use bytes::Bytes;

use super::{
    Collection, Kind, Records,
    page::At,
    pages::Pages,
    tree::{Builder, Direction, Tree},
};
use crate::{
    Failure,
    redis::json::{Node, canonical, enclose},
    store::layout::CHUNK_BYTES,
};

/// Maximum length of a text in the head record.
const SMALL_BYTES_MAX: usize = CHUNK_BYTES;

/// Form markers for large documents. None is valid JSON, so they can't be confused with a text.
const ARRAY: &[u8] = b"[";
const OBJECT: &[u8] = b"{";
/// The only entry is the whole text.
const SCALAR: &[u8] = b"\"";

/// Callback for each piece of a text.
type VisitText<'v, R> = &'v mut dyn FnMut(&mut R, &[u8]) -> Result<(), Failure>;

#[derive(Debug)]
pub(crate) struct Document {
    /// The text of a small document, or one of the forms above.
    form: Bytes,
    pages: Pages,
    tree: Tree,
}

impl Document {
    pub(crate) fn open(collection: &Collection) -> Result<Document, Failure> {
        let tree = Tree::open(&collection.root, true)?;
        Ok(Document { form: collection.rest.clone(), pages: collection.pages, tree })
    }

    pub(crate) fn build(records: &mut impl Records, text: Bytes) -> Result<Document, Failure> {
        let mut pages = Pages::default();
        if text.len() <= SMALL_BYTES_MAX && records.check_length(text.len() as u64).is_ok() {
            return Ok(Document { form: text, pages, tree: Tree::empty(true) });
        }
        let (root, mut builder) = (Node::new(&text), Builder::default());
        let form = [ARRAY, OBJECT].into_iter().find(|form| text.starts_with(form)).unwrap_or(SCALAR);
        for node in root.children().chain((form == SCALAR).then_some(root)) {
            records.spend_on_elements(1)?;
            records.check_length(node.entry.len() as u64)?;
            builder.push(records, &mut pages, &[], node.entry)?;
        }
        let tree = builder.finish(records, &mut pages)?;
        Ok(Document { form: form.into(), pages, tree })
    }

    pub(crate) fn close(self) -> Collection {
        Collection { kind: Kind::Json, pages: self.pages, root: self.tree.close(), rest: self.form }
    }

    /// Whether the key exists. A missing key opens as a document with no text.
    pub(crate) fn exists(&self) -> bool {
        !self.form.is_empty()
    }

    pub(crate) fn has_pages(&self) -> bool {
        self.pages.owned().is_some()
    }

    /// Number of the root's children, if each is an entry.
    pub(crate) fn entries(&self) -> Option<usize> {
        matches!(&self.form[..], ARRAY | OBJECT).then_some(self.tree.len() as usize)
    }

    /// Finds the entry of a member by its name in quotes. Reads the start of each earlier entry.
    pub(crate) fn find(&self, records: &mut impl Records, name: &[u8]) -> Result<Option<usize>, Failure> {
        if self.form != OBJECT {
            return Ok(None);
        }
        let mut before = 0;
        self.tree.visit(records, &self.pages, 0, Direction::Forward, &mut |records, entry| {
            let start = self.pages.read_start(records, &entry.value, |start| start.len() >= name.len())?;
            let is_other = !start.starts_with(name);
            before += u64::from(is_other);
            Ok(is_other)
        })?;
        Ok((before < self.tree.len()).then_some(before as usize))
    }

    /// Visits the text in pieces. If the root is stored as [entries](Document::entries), only the
    /// entries in the window are included.
    pub(crate) fn visit_text<R: Records>(
        &self,
        records: &mut R,
        window: Range<usize>,
        visit: VisitText<R>,
    ) -> Result<(), Failure> {
        let close = match &self.form[..] {
            ARRAY => b"]",
            OBJECT => b"}",
            SCALAR => {
                let entry = self.tree.nth(records, &self.pages, 0)?;
                return self.pages.read_value(records, entry.value).and_then(|text| visit(records, &text));
            }
            text => return visit(records, text),
        };
        visit(records, &self.form)?;
        let mut at = window.start;
        if !window.is_empty() {
            self.tree.visit(records, &self.pages, at as u64, Direction::Forward, &mut |records, entry| {
                if at > window.start {
                    visit(records, b",")?;
                }
                let text = self.pages.read_value(records, entry.value.clone())?;
                at += 1;
                visit(records, &text).map(|()| at < window.end)
            })?;
        }
        visit(records, close)
    }

    /// Replaces the entries `old`, of which the first has the position `start`.
    pub(crate) fn splice(
        &mut self,
        records: &mut impl Records,
        start: u64,
        old: &[&[u8]],
        new: &[&[u8]],
    ) -> Result<(), Failure> {
        if new.len() < old.len() {
            self.tree.cut(records, &mut self.pages, start + new.len() as u64..start + old.len() as u64)?;
        }
        for (at, entry) in new.iter().enumerate().filter(|(at, entry)| old.get(*at) != Some(entry)) {
            records.check_length(entry.len() as u64)?;
            let position = start + at as u64;
            let place = if at < old.len() { At::Entry(position) } else { At::Gap(position, &[]) };
            self.tree.put(records, &mut self.pages, place, &[], entry)?;
        }
        Ok(())
    }
}

/// Whether a form fits a tree with this many entries.
pub(super) fn is_valid_form(form: &[u8], entries: u64) -> bool {
    match form {
        ARRAY | OBJECT => true,
        SCALAR => entries == 1,
        text => entries == 0 && is_canonical(text),
    }
}

/// Returns the test for the entries of a document with this form.
pub(super) fn entry_test(form: &[u8]) -> fn(&[u8]) -> bool {
    if form == OBJECT { |member| is_canonical(&enclose(b'{', [member])) } else { is_canonical }
}

fn is_canonical(text: &[u8]) -> bool {
    canonical(text).is_ok_and(|canonical| canonical == text)
}
