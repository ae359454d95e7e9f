//! Batched page prefetching. All searches descend together, so they wait for the disk once per
//! level instead of once per entry.

use bytes::Bytes;

use super::Tree;
use crate::{
    Reader,
    data::collection::{
        page::{At, Node, Value},
        pages::Pages,
    },
    store::layout::chunk_key,
};

impl Tree {
    /// Prefetches the leaves of these keys, and the first page of each long value. Returns the
    /// position in `keys` and the value of each entry that it has found in a leaf below the root. A
    /// search ends silently at any error.
    pub(in crate::data::collection) fn prefetch(
        &self,
        state: &dyn Reader,
        pages: &Pages,
        keys: &[impl AsRef<[u8]>],
    ) -> Vec<(usize, Value)> {
        let (Some((id, _)), false) = (pages.owned(), self.is_single()) else { return Vec::new() };
        let store_key = |number| Bytes::copy_from_slice(&chunk_key(id, number));
        let at = |search: usize| At::Key(keys[search].as_ref());
        let root = Bytes::copy_from_slice(&self.root);
        let mut searches: Vec<_> =
            (0..keys.len()).map(|search| (search, self.root(), root.clone())).collect();
        for _ in 0..self.root().height {
            let descend = |(search, node, page): (usize, Node, Bytes)| {
                Some((search, node.descend(&page, at(search)).ok()?.0))
            };
            let children: Vec<_> = searches.into_iter().filter_map(descend).collect();
            state.prefetch(children.iter().map(|(_, child)| store_key(child.number)).collect());
            let read = |(search, child): (usize, Node)| {
                let page = state.get(&chunk_key(id, child.number)).ok()??;
                child.check_height(&page).ok().map(|()| (search, child, page))
            };
            searches = children.into_iter().filter_map(read).collect();
        }
        let find = |(search, leaf, page): (usize, Node, Bytes)| {
            let item = leaf.find(&page, at(search), true).ok()?.1.ok()?;
            Some((search, item.contents(|part| page.slice_ref(part)).ok()?.value))
        };
        let values: Vec<_> = searches.into_iter().filter_map(find).collect();
        let first_page = |(_, value): &(usize, Value)| match value {
            Value::Short(_) => None,
            Value::Long { page, .. } => Some(store_key(*page)),
        };
        state.prefetch(values.iter().filter_map(first_page).collect());
        values
    }
}
