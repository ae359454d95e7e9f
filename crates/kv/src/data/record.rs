//! Head records and value chunks. The format is described under "Keys of the state store" in
//! `docs/internals/formats.md`.
//!
//! A partial read or write needs only the head record and the chunks that it overlaps, and an
//! append changes only the last chunk.
//!
//! A missing or wrongly sized chunk is reported as a [`StoreError`], never returned as data.

use std::ops::Range;

use bytes::{BufMut, Bytes};

use super::collection::{Bitmap, Collection, FieldExpiries, Kind, Pages};
use crate::{
    ClusterTime, CommandError, Database, Index, LongString, Reader, StoreError, ValueType,
    codec::{DecodeError, Decoder, put_bytes, put_varint, varint_len},
    store::{
        arena::Arena,
        layout::{CHUNK_BYTES, ValueId, chunk_key, corrupt, has_tail, head_key, key_tail},
        try_scan,
    },
};

const FORM_INLINE: u8 = 1;
const FORM_CHUNKED: u8 = 2;
const FORM_SPARSE: u8 = 8;
const FORM_EXPIRY: u8 = 0x20;
/// Flag of a key that has an expiry record only for the expiries of its fields.
const FORM_WAKE: u8 = 0x40;
const FORM_LONG_KEY: u8 = 0x80;

/// A read of up to this many chunks loads them into the record cache. A longer one scans those that
/// aren't cached, which is faster and evicts no records.
const LOOKUPS_MAX: u32 = 32;

/// A unique, increasing number for each command that changes keys.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Default)]
pub(crate) struct Revision(pub(crate) u64);

impl Revision {
    /// Number of bits for a command's number within its log entry. The entry is full before its
    /// commands have written 2^21 records.
    pub(crate) const COMMAND_BITS: u32 = 21;
    /// Placeholder for an unreadable revision in a corrupt head record. It is later than any
    /// `FLUSHDB`, so the key doesn't silently vanish.
    pub(crate) const UNKNOWN: Revision = Revision(u64::MAX);

    /// Revision of a command. `command` is its number among the entry's commands that change keys.
    pub(crate) fn new(index: Index, command: u32) -> Revision {
        assert!(command < 1 << Revision::COMMAND_BITS, "entry {index} has more than 2^21 commands");
        Revision(index.0 << Revision::COMMAND_BITS | u64::from(command))
    }

    /// The highest revision that a log entry can have.
    pub(crate) fn last_of(index: Index) -> Revision {
        Revision::new(index, (1 << Revision::COMMAND_BITS) - 1)
    }
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct Head {
    /// The command that last changed the key.
    pub(crate) revision: Revision,
    /// Cluster time at which the key expires.
    pub(crate) expiry: Option<ClusterTime>,
    /// Time of the key's expiry record, if it or a field has an expiry, or if it has leftovers.
    /// It's never after the key's expiry.
    pub(crate) wake: Option<ClusterTime>,
    pub(crate) value: Value,
    /// Whether the record is malformed. If so, `value` is an empty string that no command may see.
    /// The key can still be listed, expire, and be removed. Its chunks then stay in the store.
    pub(crate) is_corrupt: bool,
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) enum Value {
    String(Stored),
    Collection(Collection),
}

impl Value {
    pub(crate) fn value_type(&self) -> ValueType {
        match self {
            Value::String(_) => ValueType::String,
            Value::Collection(collection) => collection.kind.value_type(),
        }
    }

    pub(crate) fn field_expiries(&self) -> Option<FieldExpiries> {
        match self {
            Value::String(_) => None,
            Value::Collection(collection) => collection.field_expiries(),
        }
    }

    /// Time from which the value has parts for the reaper: expired fields, or a stream's leftovers.
    pub(crate) fn reaped_from(&self) -> Option<ClusterTime> {
        match self {
            Value::Collection(collection) if collection.has_leftovers() => Some(ClusterTime(0)),
            _ => self.field_expiries().map(|expiries| expiries.first),
        }
    }
}

/// The bytes of a string, or their location.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) enum Stored {
    /// The bytes are in the head record itself.
    Inline(Bytes),
    Chunked(Chunked),
    Sparse(Bitmap),
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct Chunked {
    pub(crate) id: ValueId,
    /// Length in bytes.
    pub(crate) len: u64,
    /// Revision of the head record, once [`Head::into_string`] has taken the value out of it.
    revision: Option<Revision>,
}

impl Head {
    /// The corruption reason reported when [`Head::is_corrupt`] is set.
    pub(crate) const CORRUPT: &str = "its head record is malformed";

    pub(crate) fn load(
        reader: &dyn Reader,
        database: Database,
        user_key: &[u8],
    ) -> Result<Option<Head>, StoreError> {
        Head::load_at(reader, &head_key(database, user_key), user_key)
    }

    /// Looks up the head record of a user key whose store key is known.
    pub(crate) fn load_at(
        reader: &dyn Reader,
        store_key: &[u8],
        user_key: &[u8],
    ) -> Result<Option<Head>, StoreError> {
        Ok(reader.get(store_key)?.map(|record| Head::of_key(record, user_key)))
    }

    /// Decodes the head record of a user key. A record of another key counts as corrupt.
    pub(crate) fn of_key(record: Bytes, user_key: &[u8]) -> Head {
        let (head, tail) = Head::decode(record);
        if tail == key_tail(user_key) { head } else { Head::corrupt(head.revision, head.expiry, head.wake) }
    }

    /// Decodes a head record that was found without its user key. Also returns the key's tail.
    pub(crate) fn of_scan(store_key: &[u8], record: Bytes) -> (Head, Bytes) {
        let (head, tail) = Head::decode(record);
        match tail.is_empty() == has_tail(store_key) {
            true => (Head::corrupt(head.revision, head.expiry, head.wake), Bytes::new()),
            false => (head, tail),
        }
    }

    fn corrupt(revision: Revision, expiry: Option<ClusterTime>, wake: Option<ClusterTime>) -> Head {
        let value = Value::String(Stored::Inline(Bytes::new()));
        Head { revision, expiry, wake, value, is_corrupt: true }
    }

    /// The cluster time at which the key disappears, because either it or its last field expires.
    pub(crate) fn end(&self) -> Option<ClusterTime> {
        let of_fields = self.value.field_expiries().and_then(|expiries| expiries.end);
        self.expiry.into_iter().chain(of_fields).min()
    }

    /// Whether the value has expired fields that the reaper hasn't removed yet.
    pub(crate) fn has_expired_fields(&self, now: ClusterTime) -> bool {
        self.value.field_expiries().is_some_and(|expiries| expiries.first <= now)
    }

    /// Id and numbers of the value's chunks or pages. `None`: the record has the whole value.
    pub(crate) fn chunks(&self) -> Option<(ValueId, Range<u32>)> {
        let numbers = |pages: Pages| pages.owned().map(|(id, pages)| (id, 1..pages.saturating_add(1)));
        match &self.value {
            Value::String(Stored::Inline(_)) => None,
            Value::String(Stored::Chunked(chunked)) => Some((chunked.id, 0..chunked.count())),
            Value::String(Stored::Sparse(bitmap)) => numbers(bitmap.pages),
            Value::Collection(collection) => numbers(collection.pages),
        }
    }

    /// Reads the whole value, and checks that its records fit together.
    pub(crate) fn verify(&self, reader: &dyn Reader) -> Result<(), StoreError> {
        match &self.value {
            _ if self.is_corrupt => Err(StoreError::Corrupt(Head::CORRUPT.to_owned())),
            Value::String(Stored::Inline(_)) => Ok(()),
            Value::String(Stored::Chunked(chunked)) => {
                (0..chunked.count()).try_for_each(|number| chunked.chunk(reader, number).map(drop))
            }
            Value::String(Stored::Sparse(bitmap)) => bitmap.verify(reader),
            Value::Collection(collection) => collection.verify(reader),
        }
    }

    /// The value, or an error if it isn't a string.
    pub(crate) fn into_string(self) -> Result<Stored, CommandError> {
        match self.value {
            Value::String(Stored::Chunked(chunked)) => {
                Ok(Stored::Chunked(Chunked { revision: Some(self.revision), ..chunked }))
            }
            Value::String(value) => Ok(value),
            Value::Collection(_) => Err(CommandError::WRONG_TYPE),
        }
    }

    pub(crate) fn encode(&self, user_key: &[u8], arena: &mut Arena) -> Bytes {
        let tail = key_tail(user_key);
        let long = if tail.is_empty() { 0 } else { FORM_LONG_KEY };
        let (time_flag, times) = match (self.expiry, self.wake) {
            (Some(expiry), Some(wake)) => (FORM_EXPIRY, [Some(expiry.0), Some(expiry.0 - wake.0)]),
            (None, Some(wake)) => (FORM_WAKE, [Some(wake.0), None]),
            (_, None) => (0, [None, None]),
        };
        let tail_bytes = if tail.is_empty() { 0 } else { varint_len(tail.len() as u64) + tail.len() };
        let (id, encoded);
        let (form, len, value): (_, _, &[u8]) = match &self.value {
            Value::String(Stored::Inline(bytes)) => (FORM_INLINE, Some(bytes.len() as u64), bytes),
            Value::String(Stored::Chunked(chunked)) => {
                id = chunked.id.0.to_be_bytes();
                (FORM_CHUNKED, Some(chunked.len), &id)
            }
            Value::String(Stored::Sparse(bitmap)) => {
                encoded = bitmap.encode();
                (FORM_SPARSE, None, &encoded)
            }
            Value::Collection(collection) => (collection.kind as u8, None, &[]),
        };
        let collection =
            if let Value::Collection(collection) = &self.value { Some(collection) } else { None };
        let expiry_bytes: usize = times.into_iter().flatten().map(varint_len).sum();
        let value_bytes =
            len.map_or(0, varint_len) + collection.map_or(value.len(), Collection::encoded_bytes);
        let record_bytes = 1 + varint_len(self.revision.0) + expiry_bytes + tail_bytes + value_bytes;
        arena.make(record_bytes, |out| {
            out.put_u8(form | time_flag | long);
            put_varint(out, self.revision.0);
            times.into_iter().flatten().for_each(|time| put_varint(out, time));
            if !tail.is_empty() {
                put_bytes(out, tail);
            }
            if let Some(len) = len {
                put_varint(out, len);
            }
            match collection {
                Some(collection) => collection.write(out),
                None => out.put_slice(value),
            }
        })
    }

    /// Decodes a head record. Also returns the key's tail, which is empty unless the key is long.
    #[inline(always)] // Moving a head costs as much as decoding it.
    pub(crate) fn decode(record: Bytes) -> (Head, Bytes) {
        let mut from = Decoder::new(record);
        let Ok((form, head, tail)) = Head::read_prefix(&mut from) else {
            return (Head::corrupt(Revision::UNKNOWN, None, None), Bytes::new());
        };
        if tail.len() > CHUNK_BYTES {
            // As a slice, a short value in a reply would keep the long tail in memory.
            let value = from.slice(from.remaining()).unwrap_or_default();
            from = Decoder::new(Bytes::copy_from_slice(&value));
        }
        match Head::read_value(form, from) {
            Ok(value) => (Head { value, is_corrupt: false, ..head }, tail),
            Err(_) => (head, tail),
        }
    }

    /// Reads the form, the head without its value, and the key's tail.
    #[inline(always)]
    fn read_prefix(from: &mut Decoder) -> Result<(u8, Head, Bytes), DecodeError> {
        let form = from.byte()?;
        let revision = Revision(from.varint()?);
        let mut head = Head::corrupt(revision, None, None);
        if form & FORM_EXPIRY != 0 {
            let expiry = from.varint()?;
            let wake = expiry.checked_sub(from.varint()?).ok_or(DecodeError::Number)?;
            head.expiry = Some(ClusterTime(expiry));
            head.wake = Some(ClusterTime(wake));
        } else if form & FORM_WAKE != 0 {
            head.wake = Some(ClusterTime(from.varint()?));
        }
        let tail = if form & FORM_LONG_KEY == 0 { Bytes::new() } else { from.bytes()? };
        if form & FORM_LONG_KEY != 0 && tail.is_empty() {
            return Err(DecodeError::Invalid("a long key has no tail"));
        }
        Ok((form, head, tail))
    }

    #[inline(always)]
    fn read_value(form: u8, mut from: Decoder) -> Result<Value, DecodeError> {
        // A form with both flags is unknown.
        let time_flag = if form & FORM_EXPIRY != 0 { FORM_EXPIRY } else { FORM_WAKE };
        let value = match form & !(FORM_LONG_KEY | time_flag) {
            FORM_INLINE => Value::String(Stored::read_inline(&mut from)?),
            FORM_CHUNKED => Value::String(Stored::read_chunked(&mut from)?),
            FORM_SPARSE => Value::String(Stored::Sparse(Bitmap::read(&mut from)?)),
            other => match Kind::ALL.into_iter().find(|kind| *kind as u8 == other) {
                Some(kind) => Value::Collection(Collection::read(kind, &mut from)?),
                None => return Err(DecodeError::Tag { what: "head record", tag: form }),
            },
        };
        from.finish()?;
        Ok(value)
    }
}

const WRONG_LENGTH: DecodeError = DecodeError::Invalid("the value's length does not fit its form");

impl Stored {
    fn read_inline(from: &mut Decoder) -> Result<Stored, DecodeError> {
        let len = from.varint()?;
        if len > CHUNK_BYTES as u64 {
            return Err(WRONG_LENGTH);
        }
        Ok(Stored::Inline(from.slice(len as usize)?))
    }

    fn read_chunked(from: &mut Decoder) -> Result<Stored, DecodeError> {
        let len = from.varint()?;
        if len <= CHUNK_BYTES as u64 || len > u64::from(u32::MAX) {
            return Err(WRONG_LENGTH);
        }
        Ok(Stored::Chunked(Chunked::new(ValueId(u64::from_be_bytes(from.array()?)), len)))
    }

    pub(crate) fn len(&self) -> u64 {
        match self {
            Stored::Inline(bytes) => bytes.len() as u64,
            Stored::Chunked(chunked) => chunked.len,
            Stored::Sparse(bitmap) => bitmap.len,
        }
    }
}

impl Chunked {
    pub(crate) fn new(id: ValueId, len: u64) -> Chunked {
        Chunked { id, len, revision: None }
    }

    /// The version under which a store may cache this value, if any.
    pub(crate) fn long_string(&self) -> Option<LongString> {
        let string = LongString { id: self.id, revision: self.revision?.0, bytes: self.len as usize };
        (string.bytes <= LongString::BYTES_MAX).then_some(string)
    }

    pub(crate) fn count(&self) -> u32 {
        // No length is above 2^40 bytes (strings: 2^32, recorded replies: LEN_MAX in
        // session::record), so the count fits.
        self.len.div_ceil(CHUNK_BYTES as u64) as u32
    }

    pub(crate) fn read(&self, reader: &dyn Reader, part: Range<u64>) -> Result<Bytes, StoreError> {
        assert!(part.start <= part.end && part.end <= self.len, "the part {part:?} lies outside of {self:?}");
        if part.is_empty() {
            return Ok(Bytes::new());
        }
        let first = (part.start / CHUNK_BYTES as u64) as u32;
        let last = ((part.end - 1) / CHUNK_BYTES as u64) as u32;
        let base = u64::from(first) * CHUNK_BYTES as u64;
        let within = (part.start - base) as usize..(part.end - base) as usize;
        if first == last {
            return Ok(self.chunk(reader, first)?.slice(within));
        }
        Ok(self.chunks(reader, first, last)?.slice(within))
    }

    pub(crate) fn chunk(&self, reader: &dyn Reader, number: u32) -> Result<Bytes, StoreError> {
        let key = chunk_key(self.id, number);
        let chunk = reader.get(&key)?.ok_or_else(|| self.missing(number))?;
        self.check(number, &chunk)?;
        Ok(chunk)
    }

    /// Joins the chunks `first` to `last`. Neither the bytes nor an error depend on what's cached.
    fn chunks(&self, reader: &dyn Reader, first: u32, last: u32) -> Result<Bytes, StoreError> {
        let mut next = first;
        let mut out = Vec::new();
        let mut append = |number: u32, chunk: &[u8]| {
            self.check(number, chunk)?;
            if number == first {
                // Memory is reserved only after the first chunk was found, because the length may
                // be corrupt.
                out.reserve_exact((last - first + 1) as usize * CHUNK_BYTES);
            }
            out.extend_from_slice(chunk);
            Ok::<_, StoreError>(number + 1)
        };
        while next <= last {
            next = match reader.get_cached(&chunk_key(self.id, next))? {
                Some(chunk) => append(next, &chunk)?,
                None if last - first < LOOKUPS_MAX => append(next, &self.chunk(reader, next)?)?,
                None => break,
            };
        }
        if next <= last {
            try_scan(reader, &chunk_key(self.id, next), &chunk_key(self.id, last + 1), |key, chunk| {
                if *key == chunk_key(self.id, next) {
                    next = append(next, &chunk)?;
                }
                Ok(())
            })?;
        }
        if next <= last { Err(self.missing(next)) } else { Ok(out.into()) }
    }

    /// Refuses a chunk of the wrong size.
    pub(crate) fn check(&self, number: u32, chunk: &[u8]) -> Result<(), StoreError> {
        let start = u64::from(number) * CHUNK_BYTES as u64;
        let expected = (self.len - start).min(CHUNK_BYTES as u64);
        if chunk.len() as u64 == expected {
            return Ok(());
        }
        let how = format!("chunk {number} has {} bytes instead of {expected}", chunk.len());
        Err(corrupt(format_args!("value {:#x}", self.id.0), how))
    }

    fn missing(&self, number: u32) -> StoreError {
        corrupt(format_args!("value {:#x}", self.id.0), format_args!("chunk {number} is missing"))
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{MemStore, store::layout::USER_KEY_PREFIX_BYTES};

    const DATABASE: Database = Database::FIRST;

    #[test]
    fn head_record_encoding_is_canonical() {
        let long = vec![b'k'; USER_KEY_PREFIX_BYTES + 3];
        let inline = Stored::Inline(Bytes::from_static(b"value"));
        let chunked = Stored::Chunked(Chunked::new(ValueId(7 << 20), 5000));
        for (user_key, value) in [(&b"k"[..], &inline), (b"k", &chunked), (&long, &inline), (&long, &chunked)]
        {
            let expiry = (user_key.len() > 1).then_some(ClusterTime(1 << 41));
            let head = Head {
                revision: Revision(300),
                expiry,
                wake: expiry.map(|expiry| ClusterTime(expiry.0 - 200)),
                value: Value::String(value.clone()),
                is_corrupt: false,
            };
            let record = head.encode(user_key, &mut Arena::default());
            assert_eq!(Head::decode(record.clone()), (head, Bytes::copy_from_slice(key_tail(user_key))));
            for at in 0..record.len() {
                assert!(Head::decode(record.slice(..at)).0.is_corrupt, "cut to {at} bytes");
                for byte in 0..=u8::MAX {
                    let mut corrupt = record.to_vec();
                    corrupt[at] = byte;
                    let (head, tail) = Head::decode(corrupt.clone().into());
                    if !head.is_corrupt && tail == key_tail(user_key) {
                        assert_eq!(head.encode(user_key, &mut Arena::default()), corrupt);
                    }
                }
            }
        }
    }

    #[test]
    fn the_record_of_a_short_key_has_exactly_one_encoding() {
        assert!(!Head::decode(Bytes::from_static(&[FORM_INLINE, 2, 0])).0.is_corrupt);
        assert!(Head::decode(Bytes::from_static(&[FORM_INLINE | FORM_LONG_KEY, 2, 0, 0])).0.is_corrupt);
    }

    #[test]
    fn a_head_record_of_another_long_key_is_not_served() {
        let [mine, other] =
            ["mine", "other"].map(|tail| [&vec![b'k'; USER_KEY_PREFIX_BYTES], tail.as_bytes()].concat());
        let value = Value::String(Stored::Inline("value".into()));
        let head = Head { revision: Revision(1), expiry: None, wake: None, value, is_corrupt: false };
        let record = head.encode(&other, &mut Arena::default());
        let store = MemStore::from_pairs([(head_key(DATABASE, &mine), record)]).unwrap();
        assert!(Head::load(&store, DATABASE, &mine).unwrap().unwrap().is_corrupt);
        assert_eq!(Head::load(&store, DATABASE, &other).unwrap(), None);
    }
}
