//! Finds the values that a path matches.

use std::{
    cmp::Ordering,
    collections::{BTreeMap, btree_map::Entry},
    rc::Rc,
};

use super::{
    meter::{Meter, Priced},
    pattern::Pattern,
};
use crate::{
    Failure,
    redis::json::{
        Node, Number, Type, depth,
        path::{Filter, Operand, Operator, Step, position, positions},
        unquote,
    },
};

/// Work and memory of sorting the members of a value, for each of its bytes.
const SORT_COST: usize = 16;

/// Returns the matches in the order of Redis. A value may occur several times, or inside another.
pub(crate) fn search<'t>(
    meter: &mut Meter,
    root: Node<'t>,
    steps: &'t [Step],
) -> Result<Vec<Node<'t>>, Failure> {
    let mut search = Search { root, found: Vec::new(), of_root: BTreeMap::new(), patterns: BTreeMap::new() };
    search.follow(meter, root, steps)?;
    Ok(search.found)
}

/// Whether two values differ at most in the order of their members. `2` isn't `2.0`.
pub(crate) fn are_same(meter: &mut Meter, one: Node, other: Node) -> Result<bool, Failure> {
    let (text, other_text) = (one.text(), other.text());
    meter.work(text.len())?;
    if text == other_text || !one.is_container() || text.len() != other_text.len() {
        return Ok(text == other_text || matches!([text, other_text], [b"0.0", b"-0.0"] | [b"-0.0", b"0.0"]));
    }
    meter.work(text.len() * (depth(text) + depth(other_text)))?;
    meter.hold(text.len() * SORT_COST)?;
    meter.held_bytes -= text.len() * SORT_COST;
    Ok(Node::new(text).sorted() == Node::new(other_text).sorted())
}

struct Search<'t> {
    root: Node<'t>,
    /// The matches so far, temporarily followed by those of the filter operand being evaluated.
    found: Vec<Node<'t>>,
    /// The values of the operands that begin with `$`, which are the same for each candidate.
    of_root: BTreeMap<usize, Rc<[Node<'t>]>>,
    patterns: BTreeMap<&'t [u8], Pattern>,
}

impl<'t> Search<'t> {
    fn follow(&mut self, meter: &mut Meter, node: Node<'t>, steps: &'t [Step]) -> Result<(), Failure> {
        let Some((step, rest)) = steps.split_first() else {
            meter.work(0)?;
            return meter.extend(&mut self.found, &[node]);
        };
        meter.work(node.text().len())?;
        match (step, node.kind()) {
            (Step::Names(names), Type::Object) => {
                for name in names {
                    let member = node.children().find(|member| member.name() == name);
                    self.follow_child(meter, node, member, rest)?;
                }
            }
            (Step::Indexes(indexes), Type::Array) => {
                // Counting the elements takes a pass over all of them.
                let len = if indexes.iter().any(|index| *index < 0) { node.len() } else { 0 };
                for index in indexes {
                    let at = position(*index, len).and_then(|at| at.checked_sub(node.omitted.0));
                    self.follow_child(meter, node, at.and_then(|at| node.children().nth(at)), rest)?;
                }
            }
            (Step::Slice(range, stride), Type::Array) => {
                let range = positions(range, node.len());
                let elements = node.children().skip(range.start.saturating_sub(node.omitted.0));
                for element in elements.take(range.len()).step_by(*stride) {
                    self.follow(meter, element, rest)?;
                }
            }
            (Step::Names(_) | Step::Indexes(_) | Step::Slice(..), _) => {}
            (Step::Children, _) => node.children().try_for_each(|child| self.follow(meter, child, rest))?,
            (Step::Descendants, _) => {
                self.follow(meter, node, rest)?;
                for child in node.children() {
                    self.follow(meter, child, steps)?;
                }
            }
            (Step::Filter(filter), _) => {
                for candidate in node.children() {
                    if self.passes(meter, candidate, filter)? {
                        self.follow(meter, candidate, rest)?;
                    }
                }
            }
        }
        Ok(())
    }

    /// Counts the search for a child, and goes on if it was found.
    fn follow_child(
        &mut self,
        meter: &mut Meter,
        parent: Node,
        child: Option<Node<'t>>,
        steps: &'t [Step],
    ) -> Result<(), Failure> {
        meter.work(child.map_or(parent.end(), Node::end) - parent.start())?;
        child.map_or(Ok(()), |child| self.follow(meter, child, steps))
    }

    fn passes(&mut self, meter: &mut Meter, node: Node<'t>, filter: &'t Filter) -> Result<bool, Failure> {
        meter.work(0)?;
        match filter {
            Filter::Any(filters) => any(filters, |filter| self.passes(meter, node, filter)),
            Filter::All(filters) => Ok(!any(filters, |filter| Ok(!self.passes(meter, node, filter)?))?),
            Filter::Exists(operand) => Ok(!self.values(meter, node, operand)?.is_empty()),
            Filter::Compare(left, operator, right) => {
                let (left, right) = (self.values(meter, node, left)?, self.values(meter, node, right)?);
                let holds = !right.is_empty()
                    && any(&left, |left| any(&right, |right| self.compare(meter, *left, *operator, *right)))?;
                Ok(holds != (*operator == Operator::Unequal))
            }
        }
    }

    fn values(
        &mut self,
        meter: &mut Meter,
        current: Node<'t>,
        operand: &'t Operand,
    ) -> Result<Rc<[Node<'t>]>, Failure> {
        let first = self.found.len();
        match operand {
            Operand::Literal(text) => Ok([Node::new(text)].into()),
            Operand::Current(steps) => {
                self.follow(meter, current, steps)?;
                Ok(self.found.drain(first..).collect())
            }
            Operand::Root(number, steps) => {
                if !self.of_root.contains_key(number) {
                    self.follow(meter, self.root, steps)?;
                    meter.hold((self.found.len() - first) * Node::BYTES)?;
                    self.of_root.insert(*number, self.found.drain(first..).collect());
                }
                Ok(self.of_root[number].clone())
            }
        }
    }

    /// Compares one pair. `!=` holds if no pair is equal, so it's the same as `==` here.
    fn compare(
        &mut self,
        meter: &mut Meter,
        left: Node<'t>,
        operator: Operator,
        right: Node<'t>,
    ) -> Result<bool, Failure> {
        meter.work(left.text().len() + right.text().len())?;
        let holds = match operator {
            _ if left.kind() != right.kind() => return Ok(false),
            Operator::Matches if left.kind() != Type::String => return Ok(false),
            Operator::Matches => {
                let pattern = match self.patterns.entry(right.text()) {
                    Entry::Occupied(known) => known.into_mut(),
                    Entry::Vacant(new) => new.insert(Pattern::compile(meter, &unquote(right.text()))?),
                };
                return pattern.matches(meter, &unquote(left.text()));
            }
            Operator::Equal | Operator::Unequal if left.is_container() => {
                return are_same(meter, left, right);
            }
            Operator::Equal | Operator::Unequal => Ordering::is_eq,
            Operator::AtMost => Ordering::is_le,
            Operator::AtLeast => Ordering::is_ge,
            Operator::Less => Ordering::is_lt,
            Operator::Greater => Ordering::is_gt,
        };
        Ok(order(left, right).is_some_and(holds))
    }
}

/// Compares two values of one type. Arrays and objects have no order.
fn order(left: Node, right: Node) -> Option<Ordering> {
    match left.kind() {
        Type::Null | Type::Boolean => Some(left.text().cmp(right.text())),
        Type::String => Some(unquote(left.text()).cmp(&unquote(right.text()))),
        Type::Number => match (left.number()?, right.number()?) {
            (Number::Integer(left), Number::Integer(right)) => Some(left.cmp(&right)),
            (left, right) => left.to_f64().partial_cmp(&right.to_f64()),
        },
        Type::Array | Type::Object => None,
    }
}

fn any<'i, T>(items: &'i [T], mut test: impl FnMut(&'i T) -> Result<bool, Failure>) -> Result<bool, Failure> {
    for item in items {
        if test(item)? {
            return Ok(true);
        }
    }
    Ok(false)
}
