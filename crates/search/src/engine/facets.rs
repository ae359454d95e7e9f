//! Counts documents by tag from the postings.
//!
//! Documents with the same tag and [spelling](crate::posting::spelling) have the same value, so one
//! of them can stand for all. Those with several tags or none still go through the pipeline singly.

use std::collections::BTreeMap;

use super::{columns::Source, context::Context, cursor::scan, selection::Selection};
use crate::{FieldKind, Meter, Result, list, posting::NO_SPELLING};

/// Maximum number of tags whose lists are read.
const TAGS_MAX: u64 = 4096;
/// Cost of opening a list, in postings. It's overstated, so that unique tags waste little work.
const LIST_COST: u64 = 256;
/// Memory of an id and its count.
const COUNT_BYTES: usize = 96;

/// Removes documents from a selection whose value in a column equals that of an earlier document.
/// Returns the number of documents for which each earlier one now stands.
pub(super) fn merge_equal(
    context: &mut Context,
    selection: &mut Selection,
    column: &Source,
) -> Result<BTreeMap<u64, u64>> {
    let fields = &context.schema.fields;
    let mut counts = BTreeMap::new();
    let field = match column {
        Source::Row(field) => Some(*field),
        Source::Document { path, .. } => fields.iter().position(|field| field.path == path),
        _ => None,
    };
    let Some(field) = field.filter(|field| matches!(fields[*field].kind, FieldKind::Tag { .. })) else {
        return Ok(counts);
    };
    let Some(members) = selection.collect(context)? else { return Ok(counts) };
    let mut affordable = context.postings_worth(members.len());
    if affordable < context.index.statistics()?.documents + LIST_COST {
        return Ok(counts);
    }
    let prefix = list::terms(field);
    for name in context.index.list_names(&prefix, &prefix, TAGS_MAX.min(affordable / LIST_COST) as usize)? {
        let mut spellings = BTreeMap::new();
        scan(context, &name, 0..=0, |context, batch| {
            affordable = affordable.saturating_sub(batch.len() as u64);
            for posting in batch {
                if posting.value != NO_SPELLING
                    && members.contains(posting.id)
                    && !context.is_hidden(posting.id)
                {
                    let (_, count) = spellings.entry(posting.value).or_insert((posting.id, 0));
                    *count += 1;
                    if *count == 1 { context.hold(COUNT_BYTES)? } else { members.remove(posting.id) }
                }
            }
            context.spend(batch.len() as u64)
        })?;
        counts.extend(spellings.into_values());
        if affordable == 0 {
            break;
        }
    }
    Ok(counts)
}
