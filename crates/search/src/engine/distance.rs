//! Distances between a query's vector and those of documents.

use super::context::Context;
use crate::{
    Error, FieldId, ListEntry, Matcher, Meter, Node, Result, VectorRange, list,
    vector::{Measure, measure},
};

/// Number of components that can be compared for the price of an element.
const COMPONENTS_PER_ELEMENT: usize = 16;

/// A query's vector, prepared for comparison with the vectors of a field.
pub(super) struct Target {
    field: FieldId,
    measure: Measure,
    vector_bytes: usize,
    /// Price of one distance, in elements.
    price: u64,
}

impl Target {
    pub(super) fn new(context: &mut Context, field: FieldId, vector: &[u8]) -> Result<Target> {
        let format = context.schema.fields[field].vector().ok_or(Error::Corrupt)?;
        let price = 1 + (format.dimensions / COMPONENTS_PER_ELEMENT) as u64;
        context.spend(4 + price)?;
        let measure = measure(format.component, format.metric, vector);
        Ok(Target { field, measure, vector_bytes: vector.len(), price })
    }

    /// Returns the distance for each posting from the field's list.
    pub(super) fn distances(&self, context: &mut Context, postings: &[ListEntry]) -> Result<Vec<f64>> {
        context.spend(self.price * postings.len() as u64)?;
        let mut distances = Vec::with_capacity(postings.len());
        let mut visit = |vector: &[u8]| distances.push((self.measure)(vector));
        context.index.vectors(postings, self.vector_bytes, &mut visit)?;
        Ok(distances)
    }

    /// Returns the distance of one document, or `None` if it has no vector.
    pub(super) fn distance(&self, context: &mut Context, id: u64) -> Result<Option<f64>> {
        if let Some(document) = context.unindexed.get(&id) {
            context.index.spend(self.price + document.vectors.len() as u64)?;
            let found = document.vectors.iter().find(|(field, _)| *field == self.field);
            return Ok(found.and_then(|(_, vector)| vector.as_deref()).map(&self.measure));
        }
        let mut postings = context.index.postings(&list::vectors(self.field), (0, id), 1)?;
        postings.retain(|posting| posting.id == id);
        Ok(self.distances(context, &postings)?.pop())
    }
}

/// Returns a document's distance if it's within a range.
pub(super) fn distance_within(context: &mut Context, range: &VectorRange, id: u64) -> Result<Option<f64>> {
    let distance = Target::new(context, range.field, &range.vector)?.distance(context, id)?;
    Ok(distance.filter(|distance| *distance <= range.radius))
}

/// Tests a document's row, and its vectors if necessary, against a query.
pub(super) fn document_matches(context: &mut Context, node: &Node, id: u64) -> Result<bool> {
    let row = context.row(id)?;
    node.matches(&row, &mut Document { context, id })
}

struct Document<'c, 'a> {
    context: &'c mut Context<'a>,
    id: u64,
}

impl Meter for Document<'_, '_> {
    fn spend(&mut self, elements: u64) -> Result<()> {
        self.context.spend(elements)
    }

    fn hold(&mut self, bytes: usize) -> Result<()> {
        self.context.hold(bytes)
    }
}

impl Matcher for Document<'_, '_> {
    fn is_in_range(&mut self, range: &VectorRange) -> Result<bool> {
        Ok(distance_within(self.context, range, self.id)?.is_some())
    }
}
