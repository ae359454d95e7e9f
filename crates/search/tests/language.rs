//! Schemas, analysis, rows and the query grammar, without an index.

mod analysis;
mod queries;
mod rows;
mod schemas;

use bytes::Bytes;
use pontoon_search::{Error, Matcher, Meter, Result, Row, Schema, Unmetered, Value, VectorRange};

fn arguments(line: &str) -> Vec<Bytes> {
    line.split_whitespace().map(|word| word.to_owned().into()).collect()
}

fn schema(definition: &str) -> Schema {
    Schema::parse(&arguments(definition)).unwrap()
}

fn string(text: &str) -> Value<'_> {
    Value::String(text.as_bytes().into())
}

fn build(schema: &Schema, values: &[Value]) -> Result<Row> {
    Ok(Row::build(schema, b"key", values, None, &mut Unmetered)?.row)
}

/// The remaining elements. Memory counts as one element per byte.
struct Budget(u64);

impl Meter for Budget {
    fn spend(&mut self, elements: u64) -> Result<()> {
        self.0 = self.0.checked_sub(elements).ok_or(Error::Interrupted)?;
        Ok(())
    }

    fn hold(&mut self, bytes: usize) -> Result<()> {
        self.spend(bytes as u64)
    }
}

impl Matcher for Budget {
    fn is_in_range(&mut self, _: &VectorRange) -> Result<bool> {
        unreachable!("these tests match no vectors")
    }
}
