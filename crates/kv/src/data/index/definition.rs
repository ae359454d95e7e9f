//! Index definitions: the names and the parsed schema of an index.

use std::{iter, sync::Arc};

use bytes::Bytes;
use pontoon_search::{Field, KeyType, Schema, printable};

use super::{IndexId, put_time, read_time};
use crate::{
    ClusterTime, CommandError, Database, DecodeError,
    codec::{Decoder, Encoding, put_bytes, put_list},
    data::slots::read_database,
    redis::json::path::Path,
};

#[derive(Debug, Clone)]
pub(crate) struct Definition {
    pub(crate) id: IndexId,
    pub(crate) database: Database,
    pub(crate) name: Bytes,
    pub(crate) aliases: Vec<Bytes>,
    /// Set for a *retired* index, which was dropped but is maintained until this time, so that an
    /// identical `FT.CREATE` can revive it. It's invisible, and doesn't count toward any size.
    pub(crate) retired_until: Option<ClusterTime>,
    pub(crate) schema: Arc<Schema>,
    /// The path of each field of a JSON index.
    pub(crate) paths: Arc<[Path]>,
    /// The size that counts toward the catalog's limit. Zero until the definition is stored.
    pub(crate) bytes: usize,
}

/// Bytes that each prefix and alias counts for, in addition to its length.
const OVERHEAD_BYTES: usize = 64;

impl Definition {
    /// Fails if a JSON path is invalid.
    pub(crate) fn new(
        id: IndexId,
        database: Database,
        name: Bytes,
        schema: Schema,
    ) -> Result<Definition, CommandError> {
        let parse = |field: &Field| {
            Path::parse(&field.path).map_err(|error| {
                if error.is_over_limit() {
                    return error;
                }
                let [path, attribute, index] = [&field.path, &field.name, &name].map(|text| printable(text));
                format!("Invalid JSONPath '{path}' in attribute '{attribute}' in index '{index}'").into()
            })
        };
        let paths = match schema.key_type {
            KeyType::Hash => Arc::default(),
            KeyType::Json => schema.fields.iter().map(parse).collect::<Result<_, _>>()?,
        };
        Ok(Definition {
            id,
            database,
            name,
            aliases: Vec::new(),
            retired_until: None,
            schema: schema.into(),
            paths,
            bytes: 0,
        })
    }

    /// The vector fields whose JSON paths may select several values, with their positions.
    pub(crate) fn multi_vector_fields(&self) -> impl Iterator<Item = (usize, &Field)> {
        let fields = self.schema.fields.iter().enumerate().zip(self.paths.iter());
        fields
            .filter(|((_, field), path)| field.vector().is_some() && !path.is_singular())
            .map(|(field, _)| field)
    }

    pub(crate) fn is_live(&self) -> bool {
        self.retired_until.is_none()
    }

    /// The names by which commands find the index.
    pub(crate) fn names(&self) -> impl Iterator<Item = &Bytes> {
        iter::once(&self.name).chain(&self.aliases).filter(|_| self.is_live())
    }
}

impl Encoding for Definition {
    const NAME: &'static str = "index definition";
    /// Also identifies the text analysis and the postings, which never change for an index.
    const VERSION: u8 = 2;

    fn write(&self, out: &mut Vec<u8>) {
        self.id.write(out);
        out.push(self.database.number());
        put_bytes(out, &self.name);
        put_list(out, &self.aliases, |out, alias| put_bytes(out, alias));
        put_time(out, self.retired_until);
        put_list(out, &self.schema.arguments(), |out, argument| put_bytes(out, argument));
    }

    fn read(from: &mut Decoder) -> Result<Definition, DecodeError> {
        const INVALID: DecodeError = DecodeError::Invalid("its schema is invalid");
        let record_bytes = from.remaining();
        let id = IndexId::read(from)?;
        let database = read_database(from)?;
        let name = from.bytes()?;
        let aliases = from.list(1, Decoder::bytes)?;
        let retired_until = read_time(from)?;
        let schema = Schema::parse(&from.list(1, Decoder::bytes)?).map_err(|_| INVALID)?;
        let bytes = record_bytes + OVERHEAD_BYTES * (schema.prefixes.len() + aliases.len());
        let definition = Definition::new(id, database, name, schema).map_err(|_| INVALID)?;
        Ok(Definition { aliases, retired_until, bytes, ..definition })
    }
}
