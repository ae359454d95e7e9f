//! Evaluating a query on a single row, which defines what the query means.

use super::{Node, VectorRange};
use crate::{Error, FieldId, Meter, Result, Row, geo::Point, list, row::Entry};

/// Maximum number of word positions that a query may collect from one row. This bounds its memory.
const POSITIONS_MAX: usize = 1 << 20;
/// Elements for computing the distance between two points.
const DISTANCE_COST: u64 = 8;

/// What [`Node::matches`] needs in addition to a row, which doesn't contain vectors.
pub trait Matcher: Meter {
    /// Whether the vector of the row's document is in a range. Only called if there is one.
    fn is_in_range(&mut self, range: &VectorRange) -> Result<bool>;
}

impl Node {
    /// Whether the document of a row meets this condition. Fails if that takes too much work.
    pub fn matches(&self, row: &Row, matcher: &mut dyn Matcher) -> Result<bool> {
        Evaluation { row, matcher, positions: Vec::new() }.matches(self, false)
    }

    /// Returns the positions of the words that this condition matches, or `None` if it isn't met.
    pub(crate) fn positions(&self, row: &Row, matcher: &mut dyn Matcher) -> Result<Option<Vec<u32>>> {
        let mut evaluation = Evaluation { row, matcher, positions: Vec::new() };
        Ok(evaluation.matches(self, true)?.then_some(evaluation.positions))
    }

    /// Returns the entries of a row that this leaf matches.
    pub(crate) fn entries<'a>(&self, row: &'a Row, meter: &mut dyn Meter) -> Result<Vec<Entry<'a>>> {
        let scan = |field: FieldId, meter: &mut dyn Meter| {
            let section = row.section(field);
            meter.spend(2 + (field + section.encoded_entries.len()) as u64 / 8).map(|()| section.entries())
        };
        let mut found = Vec::new();
        match self {
            Node::Term(term) => {
                for name in &term.lists {
                    found.extend(scan(list::field(name), meter)?.find(|entry| entry.is_in(name)));
                }
            }
            Node::Pattern(pattern) => {
                for &field in &pattern.fields {
                    let header = list::Kind::Term.header(field);
                    for entry in scan(field, meter)?.filter(|entry| entry.name.starts_with(&header)) {
                        found.extend(pattern.matches_term(entry.term(), meter)?.then_some(entry));
                    }
                }
            }
            Node::Range { field, orders } => {
                let is_inside = |entry: &Entry| entry.order().is_some_and(|order| orders.contains(&order));
                found.extend(scan(*field, meter)?.filter(is_inside));
            }
            Node::Geo { field, circle } => {
                for entry in scan(*field, meter)? {
                    meter.spend(DISTANCE_COST)?;
                    found.extend(
                        entry.order().is_some_and(|order| circle.contains(Point(order))).then_some(entry),
                    );
                }
            }
            _ => {}
        }
        Ok(found)
    }
}

struct Evaluation<'a> {
    row: &'a Row,
    matcher: &'a mut dyn Matcher,
    /// A stack of the positions of matching words. As in Redis, positions continue across fields.
    positions: Vec<u32>,
}

impl Evaluation<'_> {
    /// Tests a node. If it matches and `needs_positions`, its positions remain on the stack.
    fn matches(&mut self, node: &Node, needs_positions: bool) -> Result<bool> {
        self.matcher.spend(1)?;
        let start = self.positions.len();
        let is_match = match node {
            Node::All | Node::Optional(_) => Ok(true),
            Node::Nothing => Ok(false),
            Node::Not(child) => self.matches(child, false).map(|is_match| !is_match),
            Node::And(_) | Node::Weighted(..) => self.matches_all(node.children(), needs_positions),
            Node::Or(children) => self.matches_any(children, needs_positions),
            Node::Near { children, slop, in_order } => self.matches_near(children, *slop, *in_order),
            Node::VectorRange(range) => {
                self.matcher.spend(range.field as u64 / 8)?;
                if self.row.has_value(range.field) { self.matcher.is_in_range(range) } else { Ok(false) }
            }
            Node::Term(_) | Node::Pattern(_) | Node::Range { .. } | Node::Geo { .. } => {
                self.matches_leaf(node, needs_positions)
            }
        }?;
        if !(is_match && needs_positions) {
            self.positions.truncate(start);
        }
        Ok(is_match)
    }

    fn matches_all(&mut self, children: &[Node], needs_positions: bool) -> Result<bool> {
        for child in children {
            if !self.matches(child, needs_positions)? {
                return Ok(false);
            }
        }
        Ok(true)
    }

    fn matches_any(&mut self, children: &[Node], needs_positions: bool) -> Result<bool> {
        let mut is_match = false;
        for child in children {
            is_match |= self.matches(child, needs_positions)?;
            if is_match && !needs_positions {
                break;
            }
        }
        Ok(is_match)
    }

    fn matches_near(&mut self, children: &[Node], slop: u32, in_order: bool) -> Result<bool> {
        let mut ranges = Vec::new();
        for child in children {
            let start = self.positions.len();
            if !self.matches(child, true)? {
                return Ok(false);
            }
            if start < self.positions.len() {
                self.matcher.spend((self.positions.len() - start) as u64)?;
                self.positions[start..].sort_unstable();
                ranges.push(start..self.positions.len());
            }
        }
        let lists: Vec<&[u32]> = ranges.into_iter().map(|range| &self.positions[range]).collect();
        if lists.len() < 2 { Ok(true) } else { has_window(lists, slop, in_order, self.matcher) }
    }

    fn matches_leaf(&mut self, leaf: &Node, needs_positions: bool) -> Result<bool> {
        let entries = leaf.entries(self.row, self.matcher)?;
        if needs_positions {
            for entry in &entries {
                let field = list::field(entry.name);
                self.matcher.spend(field as u64 + u64::from(entry.frequency()))?;
                let earlier = self.row.sections().take(field).map(|section| section.span);
                self.positions.extend(entry.positions(earlier.fold(0, u32::saturating_add)));
                if self.positions.len() > POSITIONS_MAX {
                    return Err(Error::OverLimit(
                        "ERR a phrase matches too many words: use fewer terms".into(),
                    ));
                }
            }
        }
        Ok(!entries.is_empty())
    }
}

/// Whether one position from each sorted list fits into a window with at most `slop` other words.
fn has_window(mut lists: Vec<&[u32]>, slop: u32, in_order: bool, meter: &mut dyn Meter) -> Result<bool> {
    let width_max = slop.saturating_add(lists.len() as u32 - 1);
    loop {
        meter.spend(1 + lists.len() as u64 / 4)?;
        let mut leftmost = (u32::MAX, 0);
        let mut end = 0;
        for (index, list) in lists.iter_mut().enumerate() {
            while in_order && list.first().is_some_and(|position| *position <= end) {
                *list = &list[1..];
            }
            let Some(&position) = list.first() else { return Ok(false) };
            leftmost = leftmost.min((position, index));
            end = end.max(position);
        }
        let (start, index) = leftmost;
        if (1..=width_max).contains(&(end - start)) {
            return Ok(true);
        }
        lists[index] = &lists[index][1..];
    }
}
