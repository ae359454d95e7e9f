//! Distances between a query's vector and those of documents.

use super::context::Context;
use crate::{
    Error, FieldId, ListEntry, Matcher, Meter, Node, Result, VectorField, VectorRange, list,
    sketch::Probe,
    vector::{Measure, Metric, VectorFormat, measure},
};

/// Number of components that can be compared for the price of an element.
const COMPONENTS_PER_ELEMENT: usize = 16;

/// A query's vector, prepared for comparison with the vectors of a field.
pub(super) struct Target {
    field: FieldId,
    measure: Measure,
    format: VectorFormat,
    metric: Metric,
    /// Price of one distance, in elements.
    price: u64,
}

impl Target {
    pub(super) fn new(context: &mut Context, field: FieldId, vector: &[u8]) -> Result<Target> {
        let &VectorField { component, dimensions, metric, .. } =
            context.schema.fields[field].vector().ok_or(Error::Corrupt)?;
        let price = 1 + (dimensions / COMPONENTS_PER_ELEMENT) as u64;
        context.spend(4 + price)?;
        let measure = measure(component, metric, vector);
        Ok(Target { field, measure, format: VectorFormat { component, dimensions }, metric, price })
    }

    /// Returns the distance for a posting from the field's list.
    pub(super) fn stored_distance(&self, context: &mut Context, posting: ListEntry) -> Result<f64> {
        context.spend(self.price)?;
        Ok((self.measure)(&context.index.vector(posting, self.format)?))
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
        postings.pop().map(|posting| self.stored_distance(context, posting)).transpose()
    }
}

/// A [`Target`] that can also bound distances without reading the vectors.
pub(super) struct Estimator {
    pub(super) target: Target,
    probe: Probe,
}

impl Estimator {
    pub(super) fn new(context: &mut Context, field: FieldId, vector: &[u8]) -> Result<Estimator> {
        let target = Target::new(context, field, vector)?;
        Ok(Estimator { probe: Probe::new(target.format, target.metric, vector), target })
    }

    /// Returns the [bounds](Probe::bounds) for each posting from the field's list.
    pub(super) fn bounds(&self, context: &mut Context, postings: &[ListEntry]) -> Result<Vec<(f64, f64)>> {
        context.spend(self.target.price.div_ceil(4) * postings.len() as u64)?;
        let mut bounds = Vec::with_capacity(postings.len());
        context
            .index
            .sketches(postings, self.target.format, &mut |sketch| bounds.push(self.probe.bounds(sketch)))?;
        Ok(bounds)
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

/// Like [`document_matches`], but returns the positions of the matching words.
pub(super) fn document_positions(context: &mut Context, node: &Node, id: u64) -> Result<Option<Vec<u32>>> {
    let row = context.row(id)?;
    node.positions(&row, &mut Document { context, id })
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
