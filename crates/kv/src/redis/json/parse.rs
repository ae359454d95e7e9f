//! Streaming conversion of JSON to canonical text, using `serde_json` as the parser.

use std::{collections::BTreeMap, fmt};

use serde::de::{DeserializeSeed, Deserializer, MapAccess, SeqAccess, Visitor};
use xxhash_rust::xxh3::xxh3_64;

use super::{DEPTH_MAX, Number, TEXT_TOO_DEEP, depth, enclose, node::string_len};
use crate::CommandError;

/// Work and memory of [`canonical`] for each byte of its input, in copied bytes.
pub(crate) const PARSE_COST: usize = 8;

/// Error replies are replicated state, so this omits the parser's own message and position.
const INVALID: CommandError = CommandError::new(
    "ERR invalid JSON: send exactly one value in UTF-8, with strings in double quotes and finite numbers",
);

/// Converts a JSON value to canonical text. A duplicated member keeps the position of its first
/// occurrence and the value of its last.
///
/// # Errors
///
/// Returns an error if the bytes aren't exactly one value, or it has more than 127 levels.
pub fn canonical(input: &[u8]) -> Result<Vec<u8>, CommandError> {
    let mut parser = serde_json::Deserializer::from_str(str::from_utf8(input).map_err(|_| INVALID)?);
    let mut printer = Printer { out: Vec::with_capacity(input.len()), members: Vec::new() };
    // The parser's own limit on the depth is the same.
    match printer.deserialize(&mut parser).and_then(|()| parser.end()) {
        Ok(()) => Ok(printer.out),
        Err(_) if depth(input) > DEPTH_MAX => Err(TEXT_TOO_DEEP),
        Err(_) => Err(INVALID),
    }
}

/// Returns the canonical text of a string.
pub fn quote(text: &str) -> Vec<u8> {
    serde_json::to_vec(text).expect("each string has a text")
}

struct Printer {
    out: Vec<u8>,
    /// For the members of all open objects: the hash of the name, and the offset in `out`.
    members: Vec<(u64, usize)>,
}

impl Printer {
    fn put<E>(&mut self, text: &str) -> Result<(), E> {
        self.out.extend_from_slice(text.as_bytes());
        Ok(())
    }

    fn close(&mut self, bracket: u8) {
        self.out.pop_if(|last| *last == b',');
        self.out.push(bracket);
    }

    /// Rewrites the object that ends the text, and whose members are those from `first` on.
    fn remove_repeated_names(&mut self, first: usize) {
        let members = &mut self.members[first..];
        members.sort_unstable_by_key(|(_, start)| *start);
        let ends = members[1..].iter().map(|(_, start)| *start).chain([self.out.len()]);
        let mut places = BTreeMap::new();
        let mut entries = Vec::new();
        for ((_, start), end) in members.iter().zip(ends) {
            let entry = &self.out[*start..end - 1];
            let place = *places.entry(&entry[..string_len(entry)]).or_insert(entries.len());
            if place == entries.len() { entries.push(entry) } else { entries[place] = entry }
        }
        let object = enclose(b'{', entries);
        self.out.truncate(members[0].1 - 1);
        self.out.extend_from_slice(&object);
    }
}

impl<'de> DeserializeSeed<'de> for &mut Printer {
    type Value = ();

    fn deserialize<D: Deserializer<'de>>(self, parser: D) -> Result<(), D::Error> {
        parser.deserialize_any(self)
    }
}

impl<'de> Visitor<'de> for &mut Printer {
    type Value = ();

    fn expecting(&self, f: &mut fmt::Formatter) -> fmt::Result {
        f.write_str("any value")
    }

    fn visit_unit<E>(self) -> Result<(), E> {
        self.put("null")
    }

    fn visit_bool<E>(self, truth: bool) -> Result<(), E> {
        self.put(if truth { "true" } else { "false" })
    }

    fn visit_i64<E>(self, number: i64) -> Result<(), E> {
        self.put(itoa::Buffer::new().format(number))
    }

    fn visit_u64<E>(self, number: u64) -> Result<(), E> {
        self.put(itoa::Buffer::new().format(number))
    }

    fn visit_f64<E>(self, number: f64) -> Result<(), E> {
        Number::Float(number).write(&mut self.out);
        Ok(())
    }

    /// A slice of the input had no escapes, so it needs none.
    fn visit_borrowed_str<E>(self, text: &'de str) -> Result<(), E> {
        self.out.push(b'"');
        self.out.extend_from_slice(text.as_bytes());
        self.out.push(b'"');
        Ok(())
    }

    fn visit_str<E>(self, text: &str) -> Result<(), E> {
        self.out.extend(quote(text));
        Ok(())
    }

    fn visit_seq<A: SeqAccess<'de>>(self, mut elements: A) -> Result<(), A::Error> {
        self.out.push(b'[');
        while elements.next_element_seed(&mut *self)?.is_some() {
            self.out.push(b',');
        }
        self.close(b']');
        Ok(())
    }

    fn visit_map<A: MapAccess<'de>>(self, mut members: A) -> Result<(), A::Error> {
        self.out.push(b'{');
        let first = self.members.len();
        let mut start = self.out.len();
        while members.next_key_seed(&mut *self)?.is_some() {
            self.members.push((xxh3_64(&self.out[start..]), start));
            self.out.push(b':');
            members.next_value_seed(&mut *self)?;
            self.out.push(b',');
            start = self.out.len();
        }
        self.close(b'}');
        self.members[first..].sort_unstable_by_key(|(hash, _)| *hash);
        if self.members[first..].windows(2).any(|pair| pair[0].0 == pair[1].0) {
            self.remove_repeated_names(first);
        }
        self.members.truncate(first);
        Ok(())
    }
}
