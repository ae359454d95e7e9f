//! Extracts the indexed values of a hash or a JSON document, and builds its row.

use std::borrow::Cow;

use pontoon_search::{Analyzed, Error, KeyType, Row, Value};

use super::{StoredIndex, search_failure};
use crate::{
    Call, ClusterTime, Corruption, Failure, StoreError,
    data::{
        collection::{Collection, Hash, Kind},
        record::{self, Head},
    },
    exec::json::{excerpt::Excerpt, meter::Meter, place::ALL_CHILDREN},
    redis::json::{Node, Type, unquote},
};

/// Levels of nested arrays that a field can index.
const ARRAY_DEPTH_MAX: usize = 2;
/// Memory of a [`Value`]. Prices can't use `size_of`, which depends on the compiler.
const VALUE_BYTES: usize = 32;

pub(super) struct Analysis {
    /// The row and its changed vectors, or the reason why the document can't be indexed.
    pub(super) result: Result<Analyzed, Error>,
    /// The first expiry among the indexed fields.
    pub(super) field_expiry: Option<ClusterTime>,
}

/// Charges the work of the search crate to a call, and keeps the cause of an interruption.
struct RowMeter<'c, 'a, 's> {
    call: &'c mut Call<'a, 's>,
    failure: Option<Failure>,
}

impl StoredIndex {
    /// Whether a key exists and has the type that the index covers.
    pub(super) fn is_document(&self, call: &Call, head: &Head) -> bool {
        let kind = match self.definition.schema.key_type {
            KeyType::Hash => Kind::Hash,
            KeyType::Json => Kind::Json,
        };
        matches!(&head.value, record::Value::Collection(collection) if collection.kind == kind)
            && call.exists(self.definition.database, head).unwrap_or(true)
    }

    /// Looks up the head record of a key, if it [is a document](StoredIndex::is_document).
    pub(super) fn document(
        &self,
        call: &mut Call,
        store_key: &[u8],
        key: &[u8],
    ) -> Result<Option<Head>, Failure> {
        call.spend_on_hash(key)?;
        call.spend(1)?;
        Ok(Head::load_at(call.reader(), store_key, key)?.filter(|head| self.is_document(call, head)))
    }

    /// Analyzes a document. Fields that are the same as in the `old` row aren't tokenized again.
    pub(super) fn analyze(
        &self,
        call: &mut Call,
        key: &[u8],
        head: &Head,
        old: Option<&Row>,
    ) -> Result<Analysis, Failure> {
        let record::Value::Collection(collection) = &head.value else {
            unreachable!("documents are collections")
        };
        call.with_temporary_memory(|call| {
            let mut field_expiry = None;
            let values = match self.definition.schema.key_type {
                KeyType::Hash => self.hash_values(call, collection, &mut field_expiry),
                KeyType::Json => self.json_values(call, collection),
            };
            let result = match values {
                Ok(values) => {
                    let mut meter = RowMeter { call, failure: None };
                    match Row::build(&self.definition.schema, key, &values, old, &mut meter) {
                        Ok(analyzed) => Ok(analyzed),
                        Err(Error::Unindexable(reason)) if self.has_several_vectors(&values) => {
                            Err(Error::TooLarge(reason))
                        }
                        Err(reason @ (Error::Unindexable(_) | Error::TooLarge(_))) => Err(reason),
                        Err(error) => return Err(meter.failure.unwrap_or_else(|| search_failure(error))),
                    }
                }
                // A path's filter can't be evaluated on this document.
                Err(Failure::Command(error)) if error.limit().is_none() => {
                    call.check_budget()?;
                    Err(Error::Unindexable(error.to_string()))
                }
                Err(Failure::Store(StoreError::Corrupt(reason))) => {
                    let database = self.definition.database;
                    call.reader().on_corruption(Corruption::of_key(
                        database,
                        key,
                        Some(head),
                        reason.clone(),
                    ));
                    Err(Error::Unindexable(reason))
                }
                Err(failure) => return Err(failure),
            };
            Ok(Analysis { result, field_expiry })
        })
    }

    /// Whether a path has selected several vectors, which Redis would index. Only an index from
    /// before feature level 4 can have such a path.
    fn has_several_vectors(&self, values: &[Value]) -> bool {
        let is_array = |value: &Value| matches!(value, Value::Array(_));
        self.definition.multi_vector_fields().any(
            |(position, _)| matches!(&values[position], Value::Array(items) if items.iter().any(is_array)),
        )
    }

    fn hash_values(
        &self,
        call: &mut Call,
        collection: &Collection,
        first_expiry: &mut Option<ClusterTime>,
    ) -> Result<Vec<Value<'static>>, Failure> {
        let hash = Hash::open(collection)?;
        let fields = &self.definition.schema.fields;
        let mut values = Vec::with_capacity(fields.len());
        let mut bytes = 0;
        for field in fields {
            let Some(entry) = hash.find(call, &field.path)? else {
                values.push(Value::Missing);
                continue;
            };
            *first_expiry = entry.expiry.into_iter().chain(*first_expiry).min();
            let value = hash.value(call, &entry)?;
            bytes += value.len();
            if !call.is_in_log() {
                call.check_memory(bytes)?;
            }
            call.hold(VALUE_BYTES + value.len())?;
            values.push(Value::String(Cow::Owned(value.into())));
        }
        Ok(values)
    }

    fn json_values(&self, call: &mut Call, collection: &Collection) -> Result<Vec<Value<'static>>, Failure> {
        let document = call.open_document(collection)?;
        let meter = &mut Meter::new(call);
        let mut values = Vec::new();
        let mut previous = None::<Excerpt>;
        for path in self.definition.paths.iter() {
            let excerpt = match previous {
                Some(whole) => whole,
                None => Excerpt::load(meter, document.clone(), path, ALL_CHILDREN)?,
            };
            values.push(match excerpt.search(meter, &path.steps)?[..] {
                [] => Value::Missing,
                [only] => convert(meter, only, 0)?,
                ref all => {
                    Value::Array(all.iter().map(|node| convert(meter, *node, 1)).collect::<Result<_, _>>()?)
                }
            });
            if !excerpt.is_whole() {
                meter.held_bytes -= excerpt.text.capacity();
                meter.call.budget.working_bytes -= excerpt.text.capacity() as u64;
            }
            previous = Some(excerpt).filter(Excerpt::is_whole);
        }
        Ok(values)
    }
}

/// Converts a JSON value that is inside `depth` arrays.
fn convert(meter: &mut Meter, node: Node, depth: usize) -> Result<Value<'static>, Failure> {
    meter.work(node.text().len())?;
    meter.hold(2 * VALUE_BYTES)?;
    Ok(match node.kind() {
        Type::Null => Value::Null,
        Type::Boolean => Value::Bool(node.text() == b"true"),
        Type::Number => node.number().map_or(Value::Object, |number| Value::Number(number.to_f64())),
        Type::String => {
            meter.hold(node.text().len())?;
            Value::String(Cow::Owned(unquote(node.text()).into_owned()))
        }
        Type::Array if depth < ARRAY_DEPTH_MAX => Value::Array(
            node.children().map(|child| convert(meter, child, depth + 1)).collect::<Result<_, _>>()?,
        ),
        Type::Array | Type::Object => Value::Object,
    })
}

impl RowMeter<'_, '_, '_> {
    fn interrupt(&mut self, failure: Failure) -> Error {
        self.failure = Some(failure);
        Error::Interrupted
    }
}

impl pontoon_search::Meter for RowMeter<'_, '_, '_> {
    fn spend(&mut self, elements: u64) -> Result<(), Error> {
        self.call.spend_on_elements(elements).map_err(|failure| self.interrupt(failure))
    }

    fn hold(&mut self, bytes: usize) -> Result<(), Error> {
        self.call.hold(bytes).map_err(|failure| self.interrupt(failure))
    }
}
