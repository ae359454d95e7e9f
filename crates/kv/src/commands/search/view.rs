//! Presents a stored index and its documents to the `search` crate.

use std::ops::{Range, RangeInclusive};

use bytes::Bytes;
use pontoon_search::{
    Content, Corrections, Error, FieldId, Index, KeyType, ListEntry, Matches, Needs, Row, Schema, Statistics,
    Strategy,
};

use crate::{
    Call, Failure, ReadAhead, VectorFormat, VisitSketch,
    data::{
        collection::{Collection, Hash, Kind, Records},
        read_ahead::Probe,
        record::Value,
    },
    exec::{
        call::index::{StoredIndex, search_failure},
        json::{excerpt::Excerpt, meter::Meter, place::ALL_CHILDREN},
    },
    mutants::{Mutant, planted},
    redis::json::{Node, Number, Type, enclose, path::Path, unquote},
};

/// Memory of a string, in addition to its bytes.
const STRING_BYTES: usize = 48;
/// Price of parsing a path, in elements per byte.
const PATH_ELEMENTS: u64 = 4;
/// Number of postings that take as long to read as one row.
const ROW_COST: u64 = 32;

struct View<'c, 'a, 's> {
    call: &'c mut Call<'a, 's>,
    index: &'c StoredIndex,
    /// The cause of [`Error::Interrupted`].
    failure: Option<Failure>,
    ahead: ReadAhead,
}

/// Runs a query on an index, and charges its work to the call.
pub(super) fn run<T>(
    call: &mut Call,
    index: &StoredIndex,
    query: impl FnOnce(&mut dyn Index, &Schema) -> Result<T, Error>,
) -> Result<T, Failure> {
    let ahead = ReadAhead::new(call.unmetered());
    let mut view = View { call, index, failure: None, ahead };
    let result = query(&mut view, &index.definition.schema);
    match view.failure {
        Some(failure) => Err(failure),
        None => result.map_err(search_failure),
    }
}

impl View<'_, '_, '_> {
    /// Runs an operation on the store, and keeps the cause if it fails.
    fn attempt<T>(
        &mut self,
        operation: impl FnOnce(&mut Call, &StoredIndex) -> Result<T, Failure>,
    ) -> Result<T, Error> {
        operation(self.call, self.index).map_err(|failure| {
            self.failure.get_or_insert(failure);
            Error::Interrupted
        })
    }

    /// Reads from a document that the index lists. The query accounts for whatever it keeps.
    fn read_document<T>(
        &mut self,
        key: &[u8],
        kind: Kind,
        read: impl FnOnce(&mut Meter, &Collection) -> Result<T, Failure>,
    ) -> Result<T, Error> {
        let head = self.attempt(|call, _| call.peek(key))?.ok_or(Error::Corrupt)?;
        match &head.value {
            Value::Collection(document) if document.kind == kind => self
                .attempt(|call, _| call.with_temporary_memory(|call| read(&mut Meter::new(call), document))),
            _ => Err(Error::Corrupt),
        }
    }
}

impl pontoon_search::Meter for View<'_, '_, '_> {
    fn spend(&mut self, elements: u64) -> Result<(), Error> {
        self.attempt(|call, _| call.spend_on_elements(elements))
    }

    fn hold(&mut self, bytes: usize) -> Result<(), Error> {
        self.attempt(|call, _| call.hold(bytes))
    }
}

impl Index for View<'_, '_, '_> {
    fn strategy(&self) -> Strategy {
        // In the log, every replica must charge the same for a query.
        if self.call.is_in_log() { Strategy::Fixed } else { Strategy::Planned { row_cost: ROW_COST } }
    }

    fn has_scorers(&self) -> bool {
        self.call.rules().scorers && !planted(Mutant::ScorerIgnored)
    }

    fn check_memory(&mut self, bytes: usize) -> Result<(), Error> {
        self.attempt(|call, _| Ok(call.check_memory(bytes)?))
    }

    fn statistics(&mut self) -> Result<Statistics, Error> {
        Ok(self.index.statistics())
    }

    fn corrections(&mut self, last_field: Option<FieldId>) -> Result<Corrections, Error> {
        self.attempt(|call, index| index.corrections(call, last_field))
    }

    fn count(&mut self, list: &[u8], orders: RangeInclusive<u64>) -> Result<u64, Error> {
        self.attempt(|call, index| index.count(call, list, orders))
    }

    fn postings(&mut self, list: &[u8], from: (u64, u64), count: usize) -> Result<Vec<ListEntry>, Error> {
        self.attempt(|call, index| index.postings(call, list, from, count))
    }

    fn postings_at(&mut self, list: &[u8], positions: Range<u64>) -> Result<Vec<ListEntry>, Error> {
        self.attempt(|call, index| index.postings_at(call, list, positions))
    }

    fn list_names(&mut self, prefix: &[u8], from: &[u8], count: usize) -> Result<Vec<Bytes>, Error> {
        self.attempt(|call, index| index.list_names(call, prefix, from, count))
    }

    fn id_of(&mut self, key: &[u8]) -> Result<Option<u64>, Error> {
        self.attempt(|call, index| index.id_of(call, key))
    }

    fn row(&mut self, id: u64) -> Result<Row, Error> {
        self.attempt(|call, index| index.row(call, id))
    }

    fn read_ahead(&mut self, upcoming: &mut dyn Iterator<Item = u64>, needs: &Needs) {
        let index = self.index;
        self.ahead.step(self.call.unmetered(), upcoming, |probe, id| probe_document(probe, index, id, needs));
    }

    fn vector(&mut self, posting: ListEntry, format: VectorFormat) -> Result<Box<[u8]>, Error> {
        self.attempt(|call, _| call.vector(posting, format))
    }

    fn sketches(
        &mut self,
        postings: &[ListEntry],
        format: VectorFormat,
        visit: VisitSketch,
    ) -> Result<(), Error> {
        self.attempt(|call, _| call.sketches(postings, format, visit))
    }

    fn load(&mut self, key: &[u8], paths: &[Bytes], matches: Matches) -> Result<Vec<Option<Content>>, Error> {
        let schema = &*self.index.definition.schema;
        match schema.key_type {
            KeyType::Hash => {
                self.read_document(key, Kind::Hash, |meter, hash| load_fields(meter, hash, paths))
            }
            KeyType::Json => self.read_document(key, Kind::Json, |meter, json| {
                load_paths(meter, schema, json, paths, matches)
            }),
        }
    }

    fn load_hash(&mut self, key: &[u8]) -> Result<Vec<(Bytes, Bytes)>, Error> {
        self.read_document(key, Kind::Hash, |meter, collection| {
            let hash = Hash::open(collection)?;
            let mut pairs = Vec::new();
            let mut total_bytes = 0;
            hash.visit(meter.call, &mut |call, entry| {
                let (field, value) = hash.pair(call, entry)?;
                let bytes = 2 * STRING_BYTES + field.len() + value.len();
                total_bytes += bytes;
                call.check_memory(total_bytes)?;
                call.hold(bytes)?;
                pairs.push((field, value));
                Ok(true)
            })?;
            Ok(pairs)
        })
    }
}

/// Reads the row of a document ahead, and the parts of the document that a query needs.
fn probe_document(probe: &mut Probe, index: &StoredIndex, id: u64, needs: &Needs) {
    let Some(row) = index.probe_row(probe, id) else { return };
    if *needs == Needs::Row {
        return;
    }
    let Ok(Some(head)) = probe.head(index.definition.database, row.key()) else { return };
    match (&head.value, needs) {
        (Value::Collection(hash), Needs::Paths(fields)) if hash.kind == Kind::Hash => {
            let Ok(hash) = Hash::open(hash) else { return };
            fields.iter().for_each(|field| drop(hash.get(probe, field)));
        }
        _ => probe.small_value(&head),
    }
}

fn load_fields(
    meter: &mut Meter,
    collection: &Collection,
    fields: &[Bytes],
) -> Result<Vec<Option<Content>>, Failure> {
    let hash = Hash::open(collection)?;
    let mut contents = Vec::new();
    for field in fields {
        let value = hash.get(meter.call, field)?;
        meter.hold(STRING_BYTES + value.as_ref().map_or(0, Bytes::len))?;
        // A slice could keep the whole record in memory.
        contents.push(value.map(|value| Content::Text(Bytes::copy_from_slice(&value))));
    }
    Ok(contents)
}

fn load_paths(
    meter: &mut Meter,
    schema: &Schema,
    collection: &Collection,
    paths: &[Bytes],
    matches: Matches,
) -> Result<Vec<Option<Content>>, Failure> {
    let document = meter.call.open_document(collection)?;
    let mut contents = Vec::new();
    let mut whole = None;
    for path in paths {
        let Some(path) = parse_path(meter.call, schema, path)? else {
            contents.push(None);
            continue;
        };
        let excerpt = match whole {
            Some(excerpt) => excerpt,
            None => Excerpt::load(meter, document.clone(), &path, ALL_CHILDREN)?,
        };
        let mut found = excerpt.search(meter, &path.steps)?;
        if matches == Matches::First {
            found.truncate(1);
        }
        meter.hold(found.iter().map(|node| STRING_BYTES + node.text().len()).sum())?;
        contents.push(found.first().map(|first| match matches {
            Matches::First => content_of(*first),
            Matches::All => Content::Text(enclose(b'[', found.iter().map(|node| node.text())).into()),
        }));
        whole = excerpt.is_whole().then_some(excerpt);
    }
    Ok(contents)
}

/// Returns `None` for an invalid path. A name without `$` is a path only if the schema says so.
fn parse_path(call: &mut Call, schema: &Schema, text: &Bytes) -> Result<Option<Path>, Failure> {
    call.spend_on_elements(1 + PATH_ELEMENTS * text.len() as u64)?;
    if Path::is_legacy(text) {
        call.spend_on_elements(schema.fields.len() as u64)?;
        if schema.fields.iter().all(|field| field.path != text) {
            return Ok(None);
        }
    }
    Ok(Path::parse(text).ok())
}

fn content_of(node: Node) -> Content {
    match (node.kind(), node.number()) {
        (Type::Null, _) => Content::Null,
        (Type::Boolean, _) => Content::Integer((node.text() == b"true").into()),
        (Type::String, _) => Content::Text(unquote(node.text()).into_owned().into()),
        (_, Some(Number::Float(number))) => Content::Float(number),
        (_, Some(number)) if let Some(integer) = number.to_i64() => Content::Integer(integer),
        _ => Content::Text(Bytes::copy_from_slice(node.text())),
    }
}
