//! Follows a path through the split containers of a document, without reading their texts.

use std::ops::Range;

use super::meter::Meter;
use crate::{
    Failure,
    data::collection::{Detail, Document, Selection, Style},
    redis::json::{
        Type,
        path::{Path, Step, position, positions},
    },
};

/// What a command needs to know about the values that its path matches. It may get more.
#[derive(Clone, Copy)]
pub(crate) enum Need<'w> {
    /// A range of children, which depends on their number.
    Children(&'w dyn Fn(usize) -> Range<usize>),
    /// The names of all members.
    Names,
    /// Nothing, because the command replaces or removes either all matches or none.
    Nothing,
}

pub(crate) const ALL_CHILDREN: Need = Need::Children(&|len| 0..len);
/// The empty range after the last child, used for appending.
pub(crate) const END: Need = Need::Children(&|len| len..len);

/// The innermost split container that holds everything a path can reach, or else the root.
pub(crate) struct Place {
    /// The document, with that container as its current value.
    pub(crate) document: Document,
    /// The children that the command needs.
    pub(crate) selection: Selection,
    pub(crate) detail: Detail,
}

impl Place {
    pub(crate) fn find(
        meter: &mut Meter,
        mut document: Document,
        path: &Path,
        need: Need,
    ) -> Result<Place, Failure> {
        let is_nested = document.layout().style != Style::Narrow;
        let (selection, detail) = loop {
            let all = Selection::Range(0..document.len());
            if document.len() == 0 || path.root_operands > 0 {
                break (all, Detail::Values);
            }
            let [step, rest @ ..] = &path.steps[document.depth()..] else {
                break match need {
                    Need::Children(range) => (Selection::Range(range(document.len())), Detail::Values),
                    Need::Names if is_nested => (all, Detail::Names),
                    Need::Names | Need::Nothing => (all, Detail::Values),
                };
            };
            let Some(selection) = select(meter, &document, step)? else { break (all, Detail::Values) };
            let skips_children = matches!(step, Step::Slice(_, 2..));
            if is_nested && rest.is_empty() && matches!(need, Need::Nothing) && !skips_children {
                break (selection, Detail::Names);
            }
            let has_entered = match &selection {
                Selection::Range(only) if is_nested && step.is_singular() && only.len() == 1 => {
                    document.enter(meter.call, only.start)?
                }
                _ => false,
            };
            if !has_entered {
                break (selection, Detail::Values);
            }
        };
        Ok(Place { document, selection, detail })
    }

    /// The type of the path's only match, if that is the split container itself. A command can then
    /// change it without an excerpt, except at level 1, whose prices include the excerpt.
    pub(crate) fn target(&self, path: &Path) -> Option<Type> {
        let is_target =
            self.document.depth() == path.steps.len() && self.document.layout().style != Style::Narrow;
        if is_target { self.document.container() } else { None }
    }
}

/// Returns the children that a step selects, including those that a slice's stride skips. `None`:
/// that takes reading all of them.
fn select(meter: &mut Meter, document: &Document, step: &Step) -> Result<Option<Selection>, Failure> {
    let len = document.len();
    let is_nested = document.layout().style != Style::Narrow;
    let mut found: Vec<usize> = Vec::new();
    match step {
        Step::Indexes(_) | Step::Slice(..) if is_nested && document.container() == Some(Type::Object) => {}
        Step::Names(names) if names.len() == 1 || is_nested && !document.lacks_index() => {
            for name in names {
                found.extend(document.find(meter.call, name)?);
            }
        }
        Step::Indexes(indexes) if indexes.len() == 1 || is_nested => {
            found.extend(indexes.iter().filter_map(|index| position(*index, len)).filter(|at| *at < len));
        }
        Step::Slice(range, _) => return Ok(Some(Selection::Range(positions(range, len)))),
        Step::Children => return Ok(Some(Selection::Range(0..len))),
        _ => return Ok(None),
    }
    found.sort_unstable();
    found.dedup();
    Ok(Some(match found[..] {
        [] => Selection::Range(len..len),
        [only] => Selection::Range(only..only + 1),
        [first, .., last] if last - first < found.len() => Selection::Range(first..last + 1),
        _ => Selection::Scattered(found),
    }))
}
