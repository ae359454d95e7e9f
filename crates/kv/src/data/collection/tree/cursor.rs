//! Searches for ascending keys, which descend from the root only when they leave a leaf.

use bytes::Bytes;

use super::Tree;
use crate::{
    Failure,
    data::collection::{
        Records,
        page::{At, Item, compare, item_at},
        pages::Pages,
    },
};

/// Number of items that a cursor skips for the price of one element.
const SKIPS_PER_ELEMENT: u64 = 4;

/// The place at which the last search in a tree has ended. Any change to the tree invalidates it.
#[derive(Debug, Clone, Default)]
pub(crate) struct Cursor {
    leaf: Bytes,
    offset: usize,
    position: u64,
}

impl Tree {
    /// Advances a cursor to a key, which must not be below the previous one. Returns the key's
    /// [rank](Tree::rank), and the item at that position. If the key is missing, that item may be
    /// in another leaf, and is then omitted. The tree must be sorted.
    pub(in crate::data::collection) fn seek<'c>(
        &self,
        records: &mut impl Records,
        pages: &Pages,
        cursor: &'c mut Cursor,
        key: &[u8],
    ) -> Result<(u64, Option<Item<'c>>), Failure> {
        let start = cursor.position;
        while cursor.offset < cursor.leaf.len() {
            let item = item_at(&cursor.leaf, cursor.offset)?;
            if compare(item.key, key).is_ge() {
                break;
            }
            cursor.offset = item.range.end;
            cursor.position += 1;
        }
        records.spend_on_elements(1 + (cursor.position - start) / SKIPS_PER_ELEMENT)?;
        if cursor.offset == cursor.leaf.len() {
            let node = self.leaf_of(records, pages, At::Key(key))?;
            let leaf = Bytes::from(self.read(records, pages, node)?);
            let (position, found) = node.find(&leaf, At::Key(key), true)?;
            let offset = found.map_or_else(|gap| gap, |item| item.range.start);
            node.check_rest(&leaf, offset, position)?;
            *cursor = Cursor { leaf, offset, position };
        }
        let item = (cursor.offset < cursor.leaf.len()).then(|| item_at(&cursor.leaf, cursor.offset));
        Ok((cursor.position, item.transpose()?))
    }
}
