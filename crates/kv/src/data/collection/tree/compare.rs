//! The linear search for a value, in which `LREM`, `LPOS` and `LINSERT` spend their time.

use bytes::Bytes;

use super::{Direction, SEARCH_ELEMENTS, Tree};
use crate::{
    Failure,
    data::collection::{
        Records,
        page::{HEIGHT_BYTES, Item, Node, compare, item_at},
        pages::Pages,
        walk_ahead::WalkAhead,
    },
};

/// The price of comparing a single value, in addition to one element for visiting it.
const COMPARE_ELEMENTS: u64 = 3;
/// Number of values in a whole leaf that are compared for the price of one element.
const VALUES_PER_ELEMENT: u64 = 2;

/// Unlike [`Tree::visit`], this walk borrows short values and makes no call for them.
struct Comparison<'a, V> {
    tree: &'a Tree,
    pages: &'a Pages,
    wanted: &'a [u8],
    direction: Direction,
    /// Whether each value is charged, rather than each leaf.
    charges_values: bool,
    ahead: WalkAhead,
    visit: V,
}

impl Tree {
    /// Tells `visit` for each value whether it equals `wanted`, until `visit` returns false.
    pub(in crate::data::collection) fn compare(
        &self,
        records: &mut impl Records,
        pages: &Pages,
        wanted: &[u8],
        direction: Direction,
        visit: impl FnMut(bool) -> bool,
    ) -> Result<(), Failure> {
        records.spend_on_elements(SEARCH_ELEMENTS)?;
        let charges_values = !records.prices().compares_whole_leaves;
        let ahead = WalkAhead::new(records, pages, direction);
        Comparison { tree: self, pages, wanted, direction, charges_values, ahead, visit }
            .page(records, self.root())
            .map(drop)
    }
}

impl<V: FnMut(bool) -> bool> Comparison<'_, V> {
    /// Compares the values at or below a page. Returns false if `visit` has stopped.
    fn page(&mut self, records: &mut impl Records, node: Node) -> Result<bool, Failure> {
        let page = Bytes::from(self.tree.read(records, self.pages, node)?);
        let page = &page[..];
        if node.height == 0 && !self.charges_values {
            // A corrupt parent may claim any length.
            records.spend_on_elements(node.len.min(page.len() as u64) / VALUES_PER_ELEMENT)?;
        }
        if node.height == 0 && self.direction == Direction::Forward {
            node.check_len(page)?;
            let mut offset = HEIGHT_BYTES;
            while offset < page.len() {
                let item = item_at(page, offset)?;
                offset = item.range.end;
                if !self.entry(records, item)? {
                    return Ok(false);
                }
            }
            return Ok(true);
        }
        let mut items = node.items(page)?;
        if self.direction == Direction::Backward {
            items.reverse();
        }
        for (item, position) in items {
            let goes_on = match node.height {
                0 => self.entry(records, item.clone())?,
                _ => self.page(records, node.child(&item, position)?)?,
            };
            if !goes_on {
                return Ok(false);
            }
            if node.height > 0 {
                self.ahead.after_child(records, node, page, node.child(&item, position)?);
            }
        }
        Ok(true)
    }

    #[inline(always)]
    fn entry(&mut self, records: &mut impl Records, item: Item) -> Result<bool, Failure> {
        if self.charges_values {
            records.spend_on_elements(1)?;
            // A malformed item fails before the second charge.
            item.value_len()?;
            records.spend_on_elements(COMPARE_ELEMENTS)?;
        }
        let is_equal = if let Ok(value) = item.short_value() {
            value.len() == self.wanted.len() && compare(value, self.wanted).is_eq()
        } else {
            let value = item.contents(Bytes::copy_from_slice)?.value;
            value.len() == self.wanted.len() && self.pages.read_value(records, value)? == self.wanted
        };
        Ok((self.visit)(is_equal))
    }
}
