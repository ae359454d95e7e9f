//! Changes to the children of a split container.

use std::{iter, mem, ops::Range};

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
        page::{At, Value, WIDE_SHORT_BYTES_MAX, items, put_short},
        pages::Pages,
        tree::Patch,
    },
    redis::json::label_len,
};

impl Layout {
    /// Whether a child can be written together with its neighbors, because its text goes into their
    /// leaf as it is. The prices of level 1 are those of one change per child.
    fn may_batch(self, text: &[u8]) -> bool {
        self.style != Style::Narrow && text.len() <= self.text_bytes_max.min(WIDE_SHORT_BYTES_MAX)
    }
}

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
        let mut at = 0;
        while let Some(text) = new.get(at) {
            let position = start + at as u64;
            at += match old.get(at) {
                Some(same) if same == text => 1,
                Some(_) => self.replace_run(records, pages, position, &old[at..], &new[at..], layout)?,
                None => self.insert_run(records, pages, position, &new[at..], layout)?,
            };
        }
        Ok(())
    }

    /// Replaces the child at a position, and as many of the following ones as one change of its
    /// leaf can cover. Returns their number, including those whose text stays the same.
    fn replace_run(
        &mut self,
        records: &mut impl Records,
        pages: &mut Pages,
        position: u64,
        old: &[&[u8]],
        new: &[&[u8]],
        layout: Layout,
    ) -> Result<usize, Failure> {
        let mut count = 0;
        let mut removed_bytes = 0;
        let mut added_bytes = 0;
        let mut longest = 0;
        if old.len().min(new.len()) > 1 && layout.may_batch(new[0]) {
            let at = At::Entry(position);
            self.tree.patch(records, pages, at, &mut |leaf, page| {
                let mut patch = Patch::default();
                for (item, (old, new)) in leaf.items_from(page, at)?.zip(iter::zip(old, new)) {
                    let (item, _) = item?;
                    match item.short_value() {
                        _ if old == new => patch.items.extend_from_slice(&page[item.range.clone()]),
                        Ok(value)
                            if !is_split(value)
                                && layout.may_batch(new)
                                && patch.has_room_for(new.len().saturating_sub(value.len())) =>
                        {
                            put_short(&mut patch.items, item.key, new, None);
                            removed_bytes += value.len() as u64;
                            added_bytes += new.len() as u64;
                            longest = new.len().max(longest);
                        }
                        _ => break,
                    }
                    patch.old_bytes += item.range.len();
                    count += 1;
                }
                Ok(patch)
            })?;
        }
        if count == 0 {
            return self.replace(records, pages, position, new[0], layout).map(|()| 1);
        }
        records.check_length(longest as u64)?;
        self.resize(removed_bytes, added_bytes);
        records.spend_on_elements(count as u64).map(|()| count)
    }

    /// Inserts the first of these children, and as many more as one change of a leaf can cover.
    /// Returns their number.
    fn insert_run(
        &mut self,
        records: &mut impl Records,
        pages: &mut Pages,
        position: u64,
        new: &[&[u8]],
        layout: Layout,
    ) -> Result<usize, Failure> {
        if !matches!(new, [first, second, ..] if layout.may_batch(first) && layout.may_batch(second)) {
            return self.insert(records, pages, position, &[], new[0], layout).map(|()| 1);
        }
        let mut patch = Patch::default();
        for text in new.iter().take_while(|text| layout.may_batch(text)) {
            if !patch.has_room_for(text.len()) {
                break;
            }
            records.spend_on_elements(1)?;
            records.check_length(text.len() as u64)?;
            put_short(&mut patch.items, &[], text, None);
            patch.added += 1;
            self.resize(0, text.len() as u64);
        }
        let count = patch.added as usize;
        self.tree.patch(records, pages, At::Gap(position, &[]), &mut |_, _| Ok(mem::take(&mut patch)))?;
        Ok(count)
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
        if layout.style == Style::Narrow {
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
        if layout.style != Style::Narrow {
            let tree = self.tree.clone();
            let old_pages = *pages;
            let mut next = positions.start;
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
