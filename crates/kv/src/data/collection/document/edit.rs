//! Changes to the children of a split container.

use std::ops::Range;

use bytes::Bytes;

use super::{
    Layout, Style, build,
    names::{index_key, put_serial, serial_of},
    value::{Form, Stored, is_split},
};
use crate::{
    Failure,
    data::collection::{
        Direction, Records,
        page::{At, Value, items},
        pages::Pages,
    },
    redis::json::label_len,
};

impl Stored {
    /// See [`Document::splice`](super::Document::splice).
    pub(super) fn splice(
        &mut self,
        records: &mut impl Records,
        pages: &mut Pages,
        start: u64,
        old: &[&[u8]],
        new: &[&[u8]],
        layout: Layout,
    ) -> Result<(), Failure> {
        if matches!(self.form, Form::Object(Some(_))) {
            return self.splice_members(records, pages, start, old, new, layout);
        }
        self.remove(records, pages, start + new.len() as u64..start + old.len() as u64, layout)?;
        for (at, text) in new.iter().enumerate().filter(|(at, text)| old.get(*at) != Some(text)) {
            match at < old.len() {
                true => self.replace(records, pages, start + at as u64, text, layout)?,
                false => self.insert(records, pages, start + at as u64, &[], text, layout)?,
            }
        }
        Ok(())
    }

    /// Replaces the child at a position. A member of an indexed object must keep its name.
    pub(super) fn replace(
        &mut self,
        records: &mut impl Records,
        pages: &mut Pages,
        position: u64,
        text: &[u8],
        layout: Layout,
    ) -> Result<(), Failure> {
        let at = At::Entry(position);
        if layout.style == Style::Level1 {
            records.check_length(text.len() as u64)?;
            return self.tree.put(records, pages, at, &[], text).map(drop);
        }
        let old = self.tree.nth(records, pages, position)?;
        let child = self.child(records, pages, &old.value)?;
        if let Some((split, _)) = child.split {
            split.release(records, pages)?;
        }
        self.resize(child.text_bytes, text.len() as u64);
        let value = build::entry(records, pages, text, self.label_len(text), layout)?;
        match (layout.style, old.value) {
            // Moving the value into its leaf could split that leaf, and so take more space.
            (Style::Flat, Value::Long { .. }) => {
                self.tree.put(records, pages, at, &old.key, &value).map(drop)
            }
            _ => self.tree.put_wide(records, pages, at, &old.key, &value),
        }
    }

    /// Removes the children at these positions, and frees the pages of all values inside them.
    pub(super) fn remove(
        &mut self,
        records: &mut impl Records,
        pages: &mut Pages,
        positions: Range<u64>,
        layout: Layout,
    ) -> Result<(), Failure> {
        if positions.is_empty() {
            return Ok(());
        }
        if layout.style != Style::Level1 {
            let (tree, old_pages, mut next) = (self.tree.clone(), *pages, positions.start);
            tree.visit(records, &old_pages, next, Direction::Forward, &mut |records, entry| {
                let child = self.child(records, pages, &entry.value)?;
                if let Some((split, _)) = child.split {
                    split.release(records, pages)?;
                }
                if let Form::Object(Some(index)) = &mut self.form {
                    index.remove(records, pages, At::Key(&index_key(&child.label, &entry.key)))?;
                }
                self.resize(child.text_bytes, 0);
                next += 1;
                Ok(next < positions.end)
            })?;
        }
        self.tree.cut(records, pages, positions)
    }

    /// Pairs the members by name, because an entry's key ties it to its name in the index.
    fn splice_members(
        &mut self,
        records: &mut impl Records,
        pages: &mut Pages,
        mut position: u64,
        old: &[&[u8]],
        mut new: &[&[u8]],
        layout: Layout,
    ) -> Result<(), Failure> {
        for old in old {
            match new {
                [text, rest @ ..] if text.starts_with(&old[..label_len(old)]) => {
                    if text != old {
                        self.replace(records, pages, position, text, layout)?;
                    }
                    position += 1;
                    new = rest;
                }
                _ => self.remove(records, pages, position..position + 1, layout)?,
            }
        }
        let mut serial = match self.tree.len().checked_sub(1) {
            Some(last) if !new.is_empty() => serial_of(&self.tree.nth(records, pages, last)?.key),
            _ => 0,
        };
        for text in new {
            let mut key = Vec::new();
            serial = serial.saturating_add(1);
            put_serial(&mut key, serial);
            self.insert(records, pages, self.tree.len(), &key, text, layout)?;
        }
        Ok(())
    }

    fn insert(
        &mut self,
        records: &mut impl Records,
        pages: &mut Pages,
        position: u64,
        key: &[u8],
        text: &[u8],
        layout: Layout,
    ) -> Result<(), Failure> {
        let label = &text[..self.label_len(text)];
        let value = build::entry(records, pages, text, label.len(), layout)?;
        if let Form::Object(Some(index)) = &mut self.form {
            let key = index_key(label, key);
            index.put(records, pages, At::Key(&key), &key, &[])?;
        }
        self.resize(0, text.len() as u64);
        self.tree.put_wide(records, pages, At::Gap(position, key), key, &value)
    }

    /// Frees all pages of a nested container.
    fn release(self, records: &mut impl Records, pages: &mut Pages) -> Result<(), Failure> {
        let old_pages = *pages;
        self.tree.visit_leaves(records, &old_pages, &(0..self.tree.len()), &mut |records, leaf, page| {
            records.spend_on_elements(leaf.len / 4)?;
            for item in items(page) {
                let item = item?;
                if item.short_value().is_ok_and(|value| !is_split(value)) {
                    continue;
                }
                let value = pages.take_value(records, item.contents(Bytes::copy_from_slice)?.value)?;
                if is_split(&value) {
                    self.split_child(records, &value)?.1.release(records, pages)?;
                }
            }
            Ok(())
        })?;
        if let Form::Object(Some(index)) = self.form {
            index.release(records, pages)?;
        }
        self.tree.release(records, pages)
    }
}
