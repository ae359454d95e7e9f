//! Serializes values in RDB format, for `DUMP` and for exports.

mod listpack;
mod streams;

use super::export::{Loss, Sink, Target};
use crate::{
    Call, CommandError, Failure, StoreError,
    data::{
        collection::{
            BloomFilter, Collection, Detail, Direction, Hash, Kind, List, Selection, SortedSet, Stream, Table,
        },
        record::{Stored, Value},
    },
    redis::rdb::{
        BLOOM_FILTER, JSON_AS_TEXT, MODULE_DOUBLE, MODULE_END, MODULE_STRING, MODULE_UNSIGNED, MODULE_VALUE,
    },
};

/// Types of values. `docs/internals/formats.md` describes their bytes.
const STRING: u8 = 0;
const LIST: u8 = 1;
const SET: u8 = 2;
const HASH: u8 = 4;
const SORTED_SET: u8 = 5;
const HASH_OF_VALKEY: u8 = 22;
const HASH_WITH_EXPIRIES: u8 = 24;

/// An export flushes to its sink once this many bytes are buffered.
const PIECE_BYTES: usize = 1 << 20;
/// The latest expiry of a field that Redis loads, in Unix ms.
const FIELD_EXPIRY_MS_MAX: u64 = (1 << 48) - 1;

/// Returns the type and the bytes of a value, in the oldest format that loses nothing.
pub(super) fn payload(call: &mut Call, value: &Value) -> Result<Vec<u8>, Failure> {
    let mut out = Output { bytes: Vec::new(), export: None, losses: Vec::new() };
    out.put_value(call, None, value)?;
    Ok(out.bytes)
}

/// Appends a string to a payload, unless the payload would be too large for the reply.
pub(super) fn append_text(call: &Call, payload: &mut Vec<u8>, text: &[u8]) -> Result<(), CommandError> {
    call.check_reply_room(payload.len() + text.len())?;
    append_length(payload, text.len() as u64);
    payload.extend_from_slice(text);
    Ok(())
}

fn append_length(payload: &mut Vec<u8>, len: u64) {
    match len {
        0..0x40 => payload.push(len as u8),
        0x40..0x4000 => payload.extend((len as u16 | 0x4000).to_be_bytes()),
        0x4000..0x1_0000_0000 => {
            payload.push(0x80);
            payload.extend((len as u32).to_be_bytes());
        }
        _ => {
            payload.push(0x81);
            payload.extend(len.to_be_bytes());
        }
    }
}

/// The output buffer: a whole `DUMP` payload, or the unflushed bytes of an export.
pub(super) struct Output<'a> {
    pub(super) bytes: Vec<u8>,
    export: Option<(Target, &'a mut dyn Sink)>,
    /// Features dropped because the target lacks them. The caller drains this after each key.
    pub(super) losses: Vec<Loss>,
}

impl<'a> Output<'a> {
    pub(super) fn of_export(target: Target, sink: &'a mut dyn Sink) -> Output<'a> {
        Output { bytes: Vec::new(), export: Some((target, sink)), losses: Vec::new() }
    }

    pub(super) fn sink(&mut self) -> &mut dyn Sink {
        self.export.as_mut().expect("only an export has a sink").1
    }

    fn target(&self) -> Option<Target> {
        self.export.as_ref().map(|(target, _)| *target)
    }

    /// Hands all bytes of an export to its sink.
    pub(super) fn flush(&mut self) -> Result<(), Failure> {
        let Some((_, sink)) = &mut self.export else { return Ok(()) };
        let is_written = sink.write(&self.bytes);
        self.bytes.clear();
        if is_written { Ok(()) } else { Err(StoreError::Abandoned.into()) }
    }

    /// Bounds the memory: a payload must fit into the reply, and an export is written in pieces.
    fn bound(&mut self, call: &Call) -> Result<(), Failure> {
        call.check_reply_room(self.bytes.len())?;
        if self.bytes.len() < PIECE_BYTES { Ok(()) } else { self.flush() }
    }

    pub(super) fn put_length(&mut self, len: u64) {
        append_length(&mut self.bytes, len);
    }

    fn put_text(&mut self, call: &Call, text: &[u8]) -> Result<(), Failure> {
        append_text(call, &mut self.bytes, text)?;
        self.bound(call)
    }

    fn lose(&mut self, loss: Loss) {
        if !self.losses.contains(&loss) {
            self.losses.push(loss);
        }
    }

    /// Appends the type of a value, then its key if the output is a file, then the value.
    pub(super) fn put_value(
        &mut self,
        call: &mut Call,
        key: Option<&[u8]>,
        value: &Value,
    ) -> Result<(), Failure> {
        let collection = match value {
            Value::String(value) => return self.put_string(call, key, value),
            Value::Collection(collection) => collection,
        };
        match collection.kind {
            Kind::Stream => self.put_stream(call, key, &Stream::open(collection)?),
            Kind::Hash => self.put_hash(call, key, collection),
            Kind::Json => self.put_document(call, key, collection),
            Kind::Bloom => self.put_bloom_filter(call, key, collection),
            Kind::List => {
                let list = List::open(collection)?;
                self.begin(call, LIST, key)?;
                self.put_length(list.len());
                list.visit(call, 0, Direction::Forward, &mut |call, element| {
                    self.put_text(call, &element).map(|()| true)
                })
            }
            Kind::SortedSet => {
                let set = SortedSet::open(collection)?;
                self.begin(call, SORTED_SET, key)?;
                self.put_length(set.len());
                set.visit(call, 0, Direction::Forward, &mut |call, member, score| {
                    self.put_text(call, &member)?;
                    self.bytes.extend(score.to_le_bytes());
                    Ok(true)
                })
            }
            Kind::Set => {
                let table = Table::open(collection)?;
                self.begin(call, SET, key)?;
                self.put_length(table.len());
                table.visit(call, &mut |call, entry| {
                    let member = table.member(call, entry)?;
                    self.put_text(call, &member).map(|()| true)
                })
            }
        }
    }

    fn begin(&mut self, call: &Call, type_of_value: u8, key: Option<&[u8]>) -> Result<(), Failure> {
        self.bytes.push(type_of_value);
        key.map_or(Ok(()), |key| self.put_text(call, key))
    }

    fn put_string(&mut self, call: &mut Call, key: Option<&[u8]>, value: &Stored) -> Result<(), Failure> {
        self.begin(call, STRING, key)?;
        if self.export.is_none() {
            let text = call.read(value, 0..value.len())?;
            return self.put_text(call, &text);
        }
        // A bitmap may have 512 MiB.
        self.put_length(value.len());
        for start in (0..value.len()).step_by(PIECE_BYTES) {
            let piece = call.read(value, start..value.len().min(start + PIECE_BYTES as u64))?;
            self.bytes.extend_from_slice(&piece);
            self.bound(call)?;
        }
        Ok(())
    }

    /// Reads the document twice, because its length comes first.
    fn put_document(
        &mut self,
        call: &mut Call,
        key: Option<&[u8]>,
        collection: &Collection,
    ) -> Result<(), Failure> {
        let document = call.open_document(collection)?;
        let all = Selection::Range(0..usize::MAX);
        let mut len = 0;
        document.visit_text(call, &all, Detail::Values, &mut |call, piece, _| {
            len += piece.len();
            Ok(call.check_reply_room(len)?)
        })?;
        self.begin(call, MODULE_VALUE, key)?;
        self.put_length(JSON_AS_TEXT);
        self.bytes.push(MODULE_STRING);
        self.put_length(len as u64);
        document.visit_text(call, &all, Detail::Values, &mut |call, piece, _| {
            self.bytes.extend_from_slice(piece);
            self.bound(call)
        })?;
        self.bytes.push(MODULE_END);
        Ok(())
    }

    fn put_bloom_filter(
        &mut self,
        call: &mut Call,
        key: Option<&[u8]>,
        collection: &Collection,
    ) -> Result<(), Failure> {
        let filter = BloomFilter::open(call, collection)?.expect("a stored filter has a header");
        let header = filter.header();
        call.check_reply_room(header.bytes() as usize)?;
        self.begin(call, MODULE_VALUE, key)?;
        self.put_length(BLOOM_FILTER);
        header.fields().into_iter().for_each(|field| self.put_module_unsigned(field));
        for (layer, range) in header.layers().iter().zip(header.ranges()) {
            self.put_module_unsigned(layer.capacity);
            self.put_module_double(layer.error_rate);
            self.put_module_unsigned(layer.hashes);
            self.put_module_double(layer.bits_per_item);
            self.put_module_unsigned(layer.bits);
            self.put_module_unsigned(0);
            self.bytes.push(MODULE_STRING);
            self.put_length(layer.bytes());
            for start in range.clone().step_by(PIECE_BYTES) {
                let piece = filter.read(call, start..range.end.min(start + PIECE_BYTES as u64))?;
                self.bytes.extend_from_slice(&piece);
                self.bound(call)?;
            }
            self.put_module_unsigned(layer.count);
        }
        self.bytes.push(MODULE_END);
        Ok(())
    }

    fn put_module_unsigned(&mut self, number: u64) {
        self.bytes.push(MODULE_UNSIGNED);
        self.put_length(number);
    }

    fn put_module_double(&mut self, number: f64) {
        self.bytes.push(MODULE_DOUBLE);
        self.bytes.extend(number.to_le_bytes());
    }

    fn put_hash(
        &mut self,
        call: &mut Call,
        key: Option<&[u8]>,
        collection: &Collection,
    ) -> Result<(), Failure> {
        let hash = Hash::open(collection)?;
        let clock = call.clock();
        let earliest = collection.field_expiries().map(|expiries| clock.unix_ms(expiries.first));
        let (type_of_value, expiry_ms_max) = match self.target() {
            _ if earliest.is_none() => (HASH, 0),
            None => (HASH_WITH_EXPIRIES, u64::MAX),
            Some(Target::Redis70) => (HASH, 0),
            Some(Target::Redis88) => (HASH_WITH_EXPIRIES, FIELD_EXPIRY_MS_MAX),
            Some(Target::Valkey9) => (HASH_OF_VALKEY, u64::MAX),
        };
        let earliest = earliest.unwrap_or_default().min(expiry_ms_max);
        self.begin(call, type_of_value, key)?;
        if type_of_value == HASH_WITH_EXPIRIES {
            self.bytes.extend(earliest.to_le_bytes());
        }
        self.put_length(hash.len(call)?);
        hash.visit(call, &mut |call, entry| {
            let expiry = entry.expiry.map(|expiry| clock.unix_ms(expiry));
            if expiry.is_some_and(|ms| ms > expiry_ms_max) {
                self.lose(Loss::FieldExpiries);
            }
            let expiry = expiry.filter(|ms| *ms <= expiry_ms_max);
            if type_of_value == HASH_WITH_EXPIRIES {
                self.put_length(expiry.map_or(0, |ms| ms.saturating_sub(earliest) + 1));
            }
            let (field, value) = hash.pair(call, entry)?;
            self.put_text(call, &field)?;
            self.put_text(call, &value)?;
            if type_of_value == HASH_OF_VALKEY {
                self.bytes.extend(expiry.map_or(-1, u64::cast_signed).to_le_bytes());
            }
            Ok(true)
        })
    }
}
