//! Joins the entries of a split value into a text again.

use std::ops::Range;

use bytes::Bytes;

use super::{
    Layout, Style,
    value::{Form, Stored, is_split},
};
use crate::{
    Failure,
    data::collection::{
        Direction, Records,
        page::{At, Value},
        pages::Pages,
    },
    redis::json::Node,
};

/// Stands for a value that wasn't read. It differs from every text that could replace it.
const PLACEHOLDER: &[u8] = b"?";

/// Callback for each piece of a text. It also gets a number of bytes that are known to follow.
pub(super) type VisitText<'v, R> = &'v mut dyn FnMut(&mut R, &[u8], usize) -> Result<(), Failure>;

/// Some children of a container, by position.
#[derive(Debug)]
pub(crate) enum Selection {
    Range(Range<usize>),
    /// Distinct positions in ascending order.
    Scattered(Vec<usize>),
}

/// How much of each selected child is read.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Detail {
    Values,
    /// Only the names of members. Each value becomes a placeholder.
    Names,
}

pub(super) struct Printer<'v, R> {
    pages: Pages,
    layout: Layout,
    detail: Detail,
    visit: VisitText<'v, R>,
    has_unsplit: bool,
}

impl Selection {
    pub(crate) fn len(&self) -> usize {
        match self {
            Selection::Range(range) => range.len(),
            Selection::Scattered(positions) => positions.len(),
        }
    }
}

impl<'v, R: Records> Printer<'v, R> {
    pub(super) fn new(pages: Pages, layout: Layout, detail: Detail, visit: VisitText<'v, R>) -> Self {
        Printer { pages, layout, detail, visit, has_unsplit: false }
    }

    /// See [`Document::visit_text`](super::Document::visit_text).
    pub(super) fn print(
        mut self,
        records: &mut R,
        value: &Stored,
        selection: &Selection,
    ) -> Result<bool, Failure> {
        self.value(records, value, selection).map(|()| self.has_unsplit)
    }

    fn value(&mut self, records: &mut R, value: &Stored, selection: &Selection) -> Result<(), Failure> {
        let (open, close) = match &value.form {
            Form::Array => (b"[", b"]"),
            Form::Object(_) => (b"{", b"}"),
            Form::Scalar => {
                let entry = value.tree.nth(records, &self.pages, 0)?;
                return self.pages.read_value(records, entry.value).and_then(|text| self.put(records, &text));
            }
            Form::Text(text) => return self.put(records, text),
        };
        let is_complete = self.detail == Detail::Values && selection.len() as u64 == value.tree.len();
        let bytes_ahead = if is_complete && value.depth > 0 { value.text_bytes() - 1 } else { 0 };
        // A corrupt length must not cause a huge allocation.
        (self.visit)(records, open, bytes_ahead.min(self.pages.bytes()) as usize)?;
        match selection {
            Selection::Range(range) => self.children(records, value, range.start as u64..range.end as u64)?,
            Selection::Scattered(positions) => {
                for (number, at) in positions.iter().enumerate() {
                    if number > 0 {
                        self.put(records, b",")?;
                    }
                    self.children(records, value, *at as u64..*at as u64 + 1)?;
                }
            }
        }
        self.put(records, close)
    }

    fn children(&mut self, records: &mut R, parent: &Stored, range: Range<u64>) -> Result<(), Failure> {
        if range.is_empty() {
            return Ok(());
        }
        if self.detail == Detail::Values && self.layout.style != Style::Narrow {
            return self.leaves(records, parent, range);
        }
        let pages = self.pages;
        let mut at = range.start;
        parent.tree.visit(records, &pages, at, Direction::Forward, &mut |records, entry| {
            if at > range.start {
                self.put(records, b",")?;
            }
            at += 1;
            self.child(records, parent, entry.value.clone()).map(|()| at < range.end)
        })
    }

    /// Joins the short texts of each leaf into one piece, which is much faster for tiny children.
    fn leaves(&mut self, records: &mut R, parent: &Stored, range: Range<u64>) -> Result<(), Failure> {
        let pages = self.pages;
        let text_bytes_max = self.layout.text_bytes_max;
        let mut piece = Vec::new();
        parent.tree.visit_leaves(records, &pages, &range, &mut |records, leaf, page| {
            let count = leaf.end().min(range.end).saturating_sub(leaf.start.max(range.start));
            records.spend_on_elements(leaf.len / 8 + count / 4)?;
            piece.clear();
            piece.reserve(page.len());
            for item in leaf.items_from(page, At::Entry(range.start))?.take(count as usize) {
                let (item, at) = item?;
                if at > range.start {
                    piece.push(b',');
                }
                match item.short_value() {
                    Ok(text) if !is_split(text) && text.len() <= text_bytes_max => {
                        piece.extend_from_slice(text)
                    }
                    _ => {
                        self.put(records, &piece)?;
                        piece.clear();
                        self.child(records, parent, item.contents(Bytes::copy_from_slice)?.value)?;
                    }
                }
            }
            self.put(records, &piece)
        })
    }

    fn child(&mut self, records: &mut R, parent: &Stored, value: Value) -> Result<(), Failure> {
        if self.detail == Detail::Names {
            let label = parent.child(records, &self.pages, &value)?.label;
            self.put(records, &label)?;
            return self.put(records, PLACEHOLDER);
        }
        let entry = self.pages.read_value(records, value)?;
        if is_split(&entry) {
            let (label, child) = parent.split_child(records, &entry)?;
            self.put(records, &label)?;
            return self.value(records, &child, &Selection::Range(0..child.tree.len() as usize));
        }
        let text = &entry[parent.label_len(&entry)..];
        self.has_unsplit |= text.len() > self.layout.text_bytes_max && Node::new(text).is_container();
        self.put(records, &entry)
    }

    fn put(&mut self, records: &mut R, piece: &[u8]) -> Result<(), Failure> {
        (self.visit)(records, piece, 0)
    }
}
