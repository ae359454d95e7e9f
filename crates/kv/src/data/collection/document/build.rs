//! Splits a text into trees, in linear time at any depth.

use std::{borrow::Cow, ops::Range};

use bytes::Bytes;

use super::{
    Layout, Style,
    names::put_serial,
    value::{Form, SPLIT_ELEMENTS, Stored},
};
use crate::{
    Failure,
    data::{
        collection::{
            Direction, Records,
            pages::Pages,
            tree::{Builder, SORT_ELEMENTS, Tree},
        },
        usage::BYTES_PER_ELEMENT,
    },
    redis::{
        json::{Node, label_len, long_containers, value_len},
        rdb::member_hash,
    },
};

/// Memory of a member while its object's index is being built, in a list that grows by doubling.
const INDEXING_BYTES: usize = 16;

/// Stores a whole document.
pub(super) fn root(
    records: &mut impl Records,
    pages: &mut Pages,
    text: Bytes,
    layout: Layout,
) -> Result<Stored, Failure> {
    if text.len() <= layout.text_bytes_max && records.check_length(text.len() as u64).is_ok() {
        return Ok(Stored::new(Form::Text(text), Tree::empty(true)));
    }
    if Node::new(&text).is_container() {
        let mut splitter = Splitter::new(records, &text, layout)?;
        splitter.long.pop_if(|long| long.start == 0);
        return splitter.split(records, pages, 0..text.len());
    }
    records.spend_on_elements(1)?;
    records.check_length(text.len() as u64)?;
    let mut builder = Builder::default();
    builder.push(records, pages, &[], &text)?;
    Ok(Stored::new(Form::Scalar, builder.finish(records, pages)?))
}

/// Returns the value of a child's entry: its text, unless the layout splits it.
pub(super) fn entry<'t>(
    records: &mut impl Records,
    pages: &mut Pages,
    text: &'t [u8],
    label_len: usize,
    layout: Layout,
) -> Result<Cow<'t, [u8]>, Failure> {
    records.check_length(text.len() as u64)?;
    let (label, value) = text.split_at(label_len);
    let mut splitter = Splitter::new(records, value, layout)?;
    Ok(match splitter.long.pop() {
        Some(long) => splitter.split(records, pages, long)?.encode(label).into(),
        None => text.into(),
    })
}

/// Returns an indexed object that takes over the values of an unindexed one.
pub(super) fn with_index(
    records: &mut impl Records,
    pages: &mut Pages,
    object: &Stored,
) -> Result<Stored, Failure> {
    let mut entries = Builder::new(true);
    let mut index = IndexBuilder::default();
    let old_pages = *pages;
    object.tree.visit(records, &old_pages, 0, Direction::Forward, &mut |records, entry| {
        let label = object.child(records, pages, &entry.value)?.label;
        let key = index.push(records, &label)?;
        entries.push_stored(records, pages, key, &entry.value).map(|()| true)
    })?;
    Ok(Stored::new(Form::Object(Some(index.finish(records, pages)?)), entries.finish(records, pages)?))
}

struct Splitter<'t> {
    text: &'t [u8],
    style: Style,
    /// The containers that are still to be split. The next one is last.
    long: Vec<Range<usize>>,
}

impl<'t> Splitter<'t> {
    fn new(records: &mut impl Records, text: &'t [u8], layout: Layout) -> Result<Splitter<'t>, Failure> {
        let mut long = Vec::new();
        if layout.style == Style::Nested
            && text.len() > layout.text_bytes_max
            && Node::new(text).is_container()
        {
            records.spend_on_elements(text.len() as u64 / BYTES_PER_ELEMENT)?;
            long = long_containers(text, layout.text_bytes_max);
            long.reverse();
        }
        Ok(Splitter { text, style: layout.style, long })
    }

    /// Stores the container that takes up this range of the text.
    fn split(
        &mut self,
        records: &mut impl Records,
        pages: &mut Pages,
        range: Range<usize>,
    ) -> Result<Stored, Failure> {
        let is_object = self.text[range.start] == b'{';
        let text = &self.text[..range.end - 1];
        let mut entries = Builder::new(self.style != Style::Narrow);
        let mut index = (is_object && self.style == Style::Nested).then(IndexBuilder::default);
        let mut at = range.start + 1;
        let mut children_bytes = 0;
        while at < text.len() {
            let start = if is_object { at + label_len(&text[at..]) } else { at };
            let long = self.long.pop_if(|long| long.start == start);
            let end = long.as_ref().map_or_else(|| start + value_len(&text[start..]), |long| long.end);
            records.spend_on_elements(1)?;
            records.check_length((end - at) as u64)?;
            let key = match &mut index {
                Some(index) => index.push(records, &text[at..start])?,
                None => &[],
            };
            if let Some(long) = long {
                records.spend_on_elements(2 * SPLIT_ELEMENTS)?;
                let entry = self.split(records, pages, long)?.encode(&text[at..start]);
                entries.push(records, pages, key, &entry)?;
            } else {
                entries.push(records, pages, key, &text[at..end])?;
            }
            children_bytes += (end - at) as u64;
            at = end + 1;
        }
        let index = index.map(|index| index.finish(records, pages)).transpose()?;
        let form = if is_object { Form::Object(index) } else { Form::Array };
        Ok(Stored { children_bytes, ..Stored::new(form, entries.finish(records, pages)?) })
    }
}

#[derive(Default)]
struct IndexBuilder {
    /// For each member, the hash of its label in the upper half, and its serial number.
    members: Vec<u64>,
    key: Vec<u8>,
}

impl IndexBuilder {
    /// Adds the next member, and returns the key of its entry.
    fn push(&mut self, records: &mut impl Records, label: &[u8]) -> Result<&[u8], Failure> {
        records.hold(INDEXING_BYTES)?;
        let serial = self.members.len() as u64;
        self.members.push(u64::from(member_hash(label)) << 32 | serial);
        self.key.clear();
        put_serial(&mut self.key, serial);
        Ok(&self.key)
    }

    fn finish(mut self, records: &mut impl Records, pages: &mut Pages) -> Result<Tree, Failure> {
        records.spend_on_elements(self.members.len() as u64 * SORT_ELEMENTS)?;
        self.members.sort_unstable();
        let mut index = Builder::default();
        for member in self.members {
            self.key.clear();
            self.key.extend_from_slice(&((member >> 32) as u32).to_be_bytes());
            put_serial(&mut self.key, (member as u32).into());
            index.push(records, pages, &self.key, &[])?;
        }
        index.finish(records, pages)
    }
}
