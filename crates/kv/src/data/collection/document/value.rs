//! The encoding of a document's root and of its split containers. See `docs/internals/formats.md`.

use bytes::Bytes;

use crate::{
    Failure, StoreError,
    codec::{DecodeError, Decoder, put_bytes, put_varint},
    data::{
        collection::{Collection, Kind, Records, page::Value, paged::Copier, pages::Pages, tree::Tree},
        usage::BYTES_PER_ELEMENT,
    },
    redis::json::{DEPTH_MAX, Type, label_len},
    store::layout::corrupt,
};

/// Form markers. None is valid JSON, so they can't be confused with a text.
const ARRAY: u8 = b'[';
const OBJECT: u8 = b'{';
const INDEXED_OBJECT: u8 = b':';
const SCALAR: u8 = b'"';

/// First byte of the entry of a split container.
const SPLIT: u8 = 0;
/// Work of decoding or encoding such an entry, in elements, besides copying its bytes.
pub(super) const SPLIT_ELEMENTS: u64 = 16;

/// The root of a document, or a split container inside it.
#[derive(Debug, Clone)]
pub(super) struct Stored {
    pub(super) form: Form,
    pub(super) tree: Tree,
    /// Total length of the children's texts, with their names. The root doesn't record it.
    pub(super) children_bytes: u64,
    /// Number of containers around the value. Its limit ends any cycle among corrupt pages.
    pub(super) depth: usize,
}

#[derive(Debug, Clone)]
pub(super) enum Form {
    /// A small document, whose tree is empty.
    Text(Bytes),
    /// The only entry is the whole text.
    Scalar,
    Array,
    /// An object, with the index of its [names](super::names) if it has one.
    Object(Option<Tree>),
}

/// A description of an entry, which doesn't take reading its whole text.
pub(super) struct Child {
    /// A member's name and colon. Empty for an element.
    pub(super) label: Bytes,
    /// Length of the text, including the label.
    pub(super) text_bytes: u64,
    /// The container and its encoding, if the child is split.
    pub(super) split: Option<(Stored, Bytes)>,
}

impl Stored {
    pub(super) fn new(form: Form, tree: Tree) -> Stored {
        Stored { form, tree, children_bytes: 0, depth: 0 }
    }

    pub(super) fn open(root: &Bytes, form: &Bytes, is_wide: bool) -> Result<Stored, StoreError> {
        let form = match form[..] {
            [ARRAY] => Form::Array,
            [OBJECT] => Form::Object(None),
            [INDEXED_OBJECT, ..] => Form::Object(Some(Tree::open_sorted(&form.slice(1..), false)?)),
            [SCALAR] => Form::Scalar,
            _ => Form::Text(form.clone()),
        };
        Ok(Stored::new(form, Tree::open_sorted(root, is_wide)?))
    }

    /// Returns the root page and the form.
    pub(super) fn close(self) -> (Bytes, Bytes) {
        let form = match self.form {
            Form::Text(text) => text,
            Form::Scalar => Bytes::from_static(&[SCALAR]),
            Form::Array => Bytes::from_static(&[ARRAY]),
            Form::Object(None) => Bytes::from_static(&[OBJECT]),
            Form::Object(Some(index)) => [&[INDEXED_OBJECT][..], &index.close()].concat().into(),
        };
        (self.tree.close(), form)
    }

    /// Decodes an entry that [is split](is_split). Returns its label and its container.
    pub(super) fn decode(entry: &Bytes, depth: usize) -> Result<(Bytes, Stored), StoreError> {
        let mut from = Decoder::new(entry.slice(1..));
        let mut read = || -> Result<_, DecodeError> {
            Ok((from.bytes()?, from.varint_u32()?, from.bytes()?, from.slice(from.remaining())?))
        };
        let (label, children_bytes, root, form) = read().map_err(|error| corrupt("a document", error))?;
        let stored = Stored::open(&root, &form, true)?;
        if depth >= DEPTH_MAX || !matches!(stored.form, Form::Array | Form::Object(Some(_))) {
            return Err(corrupt("a document", "a nested container is malformed"));
        }
        Ok((label, Stored { children_bytes: children_bytes.into(), depth, ..stored }))
    }

    /// Returns the entry for this container in its parent.
    pub(super) fn encode(self, label: &[u8]) -> Vec<u8> {
        let mut entry = vec![SPLIT];
        put_bytes(&mut entry, label);
        put_varint(&mut entry, self.children_bytes);
        let (root, form) = self.close();
        put_bytes(&mut entry, &root);
        entry.extend_from_slice(&form);
        entry
    }

    pub(super) fn container(&self) -> Option<Type> {
        match self.form {
            Form::Array => Some(Type::Array),
            Form::Object(_) => Some(Type::Object),
            Form::Text(_) | Form::Scalar => None,
        }
    }

    /// Length of a nested container's text, with its commas and brackets.
    pub(super) fn text_bytes(&self) -> u64 {
        self.children_bytes + self.tree.len().saturating_sub(1) + 2
    }

    pub(super) fn resize(&mut self, removed_bytes: u64, added_bytes: u64) {
        self.children_bytes = (self.children_bytes + added_bytes).saturating_sub(removed_bytes);
    }

    /// Length of the label with which the text of one of this container's entries begins.
    pub(super) fn label_len(&self, entry: &[u8]) -> usize {
        if matches!(self.form, Form::Object(_)) { label_len(entry) } else { 0 }
    }

    /// Describes one of this container's entries.
    pub(super) fn child(
        &self,
        records: &mut impl Records,
        pages: &Pages,
        value: &Value,
    ) -> Result<Child, Failure> {
        let mut start = pages.read_start(records, value, |start| !start.is_empty() && !is_split(start))?;
        if is_split(&start) {
            let (label, split) = self.split_child(records, &start)?;
            let text_bytes = label.len() as u64 + split.text_bytes();
            return Ok(Child { label, text_bytes, split: Some((split, start)) });
        }
        // The name may be longer than a page.
        if self.label_len(&start) == start.len() {
            start = pages.read_value(records, value.clone())?;
        }
        start.truncate(self.label_len(&start));
        records.spend_on_elements(1 + start.len() as u64 / BYTES_PER_ELEMENT)?;
        Ok(Child { label: start, text_bytes: value.len() as u64, split: None })
    }

    /// Like [`Stored::decode`], for one of this container's entries, and counts the work.
    pub(super) fn split_child(
        &self,
        records: &mut impl Records,
        entry: &Bytes,
    ) -> Result<(Bytes, Stored), Failure> {
        records.spend_on_elements(SPLIT_ELEMENTS + entry.len() as u64 / BYTES_PER_ELEMENT)?;
        Ok(Stored::decode(entry, self.depth + 1)?)
    }

    fn copy(mut self, records: &mut impl Records, copier: &mut Copier) -> Result<Stored, Failure> {
        self.tree = Tree::open(&copier.container(records, &self.tree.close(), self.depth)?, true)?;
        if let Form::Object(Some(index)) = self.form {
            self.form = Form::Object(Some(Tree::open(&copier.tree(records, &index.close())?, true)?));
        }
        Ok(self)
    }
}

/// Whether an entry holds a split container instead of a text.
pub(in crate::data::collection) fn is_split(entry: &[u8]) -> bool {
    matches!(entry, [SPLIT, ..])
}

/// Copies a document's pages under a new value id.
pub(in crate::data::collection) fn copy(
    records: &mut impl Records,
    document: &Collection,
) -> Result<Collection, Failure> {
    let mut copier = Copier::new(document.pages);
    let (root, rest) =
        Stored::open(&document.root, &document.rest, true)?.copy(records, &mut copier)?.close();
    Ok(Collection { kind: Kind::Json, pages: copier.finish(), root, rest })
}

/// Copies the pages of a split entry. The new entry has the same length, so it fits in its leaf.
pub(in crate::data::collection) fn copy_entry(
    records: &mut impl Records,
    copier: &mut Copier,
    entry: &Bytes,
    depth: usize,
) -> Result<Vec<u8>, Failure> {
    records.spend_on_elements(2 * SPLIT_ELEMENTS)?;
    let (label, container) = Stored::decode(entry, depth)?;
    Ok(container.copy(records, copier)?.encode(&label))
}
