//! Lists: trees of keyless entries, addressed by position.

use bytes::Bytes;

use super::{
    Collection, Kind, Records,
    page::At,
    pages::Pages,
    tree::{Builder, Direction, Tree},
};
use crate::Failure;

#[derive(Debug)]
pub(crate) struct List {
    pages: Pages,
    tree: Tree,
}

/// Creates a list from its elements, and writes each page only once.
#[derive(Debug, Default)]
pub(crate) struct ListBuilder {
    pages: Pages,
    tree: Builder,
}

impl List {
    pub(crate) fn open(collection: &Collection) -> Result<List, Failure> {
        Ok(List { pages: collection.pages, tree: Tree::open(&collection.root, true)? })
    }

    pub(crate) fn new() -> List {
        List { pages: Pages::default(), tree: Tree::empty(true) }
    }

    pub(crate) fn close(self) -> Collection {
        Collection { kind: Kind::List, pages: self.pages, root: self.tree.close(), rest: Bytes::new() }
    }

    pub(crate) fn len(&self) -> u64 {
        self.tree.len()
    }

    pub(crate) fn get(&self, records: &mut impl Records, at: u64) -> Result<Option<Bytes>, Failure> {
        self.tree.value(records, &self.pages, At::Entry(at))
    }

    /// Replaces the element at a position, which must be below the length.
    pub(crate) fn set(&mut self, records: &mut impl Records, at: u64, value: &Bytes) -> Result<(), Failure> {
        records.check_length(value.len() as u64)?;
        self.tree.put(records, &mut self.pages, At::Entry(at), &[], value).map(drop)
    }

    /// Inserts an element before position `at`, or at the end if `at` is the length.
    pub(crate) fn insert(
        &mut self,
        records: &mut impl Records,
        at: u64,
        value: &Bytes,
    ) -> Result<(), Failure> {
        records.check_length(value.len() as u64)?;
        self.tree.put(records, &mut self.pages, At::Gap(at, &[]), &[], value).map(drop)
    }

    pub(crate) fn remove(&mut self, records: &mut impl Records, at: u64) -> Result<Option<Bytes>, Failure> {
        self.tree.remove(records, &mut self.pages, At::Entry(at))
    }

    /// Tells `visit` for each element whether it equals `wanted`, until `visit` returns false.
    /// Reads no long element that has another length.
    pub(crate) fn compare(
        &self,
        records: &mut impl Records,
        wanted: &[u8],
        direction: Direction,
        visit: impl FnMut(bool) -> bool,
    ) -> Result<(), Failure> {
        self.tree.compare(records, &self.pages, wanted, direction, visit)
    }

    /// Skips the first `skip` elements in a direction, and visits the others until `visit` returns
    /// false.
    pub(crate) fn visit<R: Records>(
        &self,
        records: &mut R,
        skip: u64,
        direction: Direction,
        visit: &mut dyn FnMut(&mut R, Bytes) -> Result<bool, Failure>,
    ) -> Result<(), Failure> {
        self.tree.visit(records, &self.pages, skip, direction, &mut |records, entry| {
            let value = self.pages.read_value(records, entry.value.clone())?;
            visit(records, value)
        })
    }
}

impl ListBuilder {
    pub(crate) fn push(&mut self, records: &mut impl Records, element: &[u8]) -> Result<(), Failure> {
        records.check_length(element.len() as u64)?;
        self.tree.push(records, &mut self.pages, &[], element)
    }

    pub(crate) fn finish(mut self, records: &mut impl Records) -> Result<List, Failure> {
        let tree = self.tree.finish(records, &mut self.pages)?;
        Ok(List { pages: self.pages, tree })
    }
}
