//! `FT.TAGVALS`.

use std::{collections::BTreeSet, mem};

use bytes::Bytes;
use pontoon_resp::Reply;

use super::context::Context;
use crate::{Error, FieldKind, Index, Meter, Result, Schema, list};

/// Returns the distinct tags of a field as a [`Reply::Set`], in byte order.
///
/// # Errors
///
/// [`Error::Invalid`] unless the field is a `TAG` field, and any error of the index.
pub fn tag_values(index: &mut dyn Index, schema: &Schema, field: &[u8]) -> Result<Reply> {
    let field = schema.field(field).ok_or_else(|| Error::invalid("No such field"))?;
    if !matches!(schema.fields[field].kind, FieldKind::Tag { .. }) {
        return Err(Error::invalid("Not a tag field"));
    }
    let context = &mut Context::new(index, schema);
    context.correct(Some(field))?;
    let prefix = list::terms(field);
    let mut tags = BTreeSet::new();
    let mut add = |context: &mut Context, tag: Option<&[u8]>| {
        let tag = tag.ok_or(Error::Corrupt)?;
        let bytes = Reply::PART_BYTES as usize + tag.len();
        if tags.insert(Bytes::copy_from_slice(tag)) {
            context.hold(bytes)
        } else {
            context.spend_on_bytes(bytes)
        }
    };
    context.for_each_list(&prefix, |context, name| {
        match (first_visible(context, name)?, list::term(name)) {
            (None, _) => Ok(()),
            (Some(_), tag @ Some(_)) => add(context, tag),
            (Some(id), None) => context.row(id).and_then(|row| add(context, row.term(name))),
        }
    })?;
    for document in mem::take(&mut context.unindexed).into_values() {
        for posting in document.row.postings().filter(|posting| posting.list.starts_with(&prefix)) {
            if let tag @ Some(_) = list::term(&posting.list) {
                add(context, tag)?;
            } else {
                context.spend_on_bytes(document.row.encoded().len())?;
                add(context, document.row.term(&posting.list))?;
            }
        }
    }
    Ok(Reply::Set(tags.into_iter().map(Reply::Bytes).collect()))
}

/// Returns the first id in a list that isn't hidden.
fn first_visible(context: &mut Context, list: &[u8]) -> Result<Option<u64>> {
    let mut from = 0;
    while let Some(posting) = context.index.postings(list, (0, from), 1)?.pop() {
        if !context.is_hidden(posting.id) {
            return Ok(Some(posting.id));
        }
        from = posting.id.checked_add(1).ok_or(Error::Corrupt)?;
    }
    Ok(None)
}
