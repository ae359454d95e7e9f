//! Computes a compact summary of a key that is identical on any two servers holding the same data.
//!
//! `DUMP` payloads can't be compared instead, because equal sets can serialize differently even on
//! the same server.

use std::fmt::Display;

use bytes::Bytes;
use pontoon_cli_support::terminal::failure::Failure;
use pontoon_kv::{ValueType, bloom, hyperloglog_registers, json::Node};
use xxhash_rust::xxh3::{Xxh3, xxh3_128, xxh3_128_with_seed};

use crate::{
    pages::{self, Part, Step, streams::StreamId},
    reader::{Reader, ReportedType, now_ms},
};

/// Tolerance for clock skew and for estimated expiry times.
const CLOCK_TOLERANCE_MS: u64 = 2000;
/// Strings are hashed in blocks of this size, so that the size of their pages doesn't matter.
const TEXT_BLOCK_BYTES: usize = 64 << 10;

/// An order-independent hash of a multiset whose elements are tuples of strings.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
struct Digest {
    count: u64,
    sum: u128,
}

impl Digest {
    fn add(&mut self, strings: impl IntoIterator<Item = impl AsRef<[u8]>>) {
        let chain = |hash: u128, string: &[u8]| {
            xxh3_128(&hash.to_le_bytes()) ^ xxh3_128_with_seed(string, hash as u64)
        };
        let hash = strings.into_iter().fold(0, |hash, string| chain(hash, string.as_ref()));
        self.count += 1;
        self.sum = self.sum.wrapping_add(hash);
    }
}

#[derive(Default)]
pub(crate) struct Summary {
    /// The type, or `None` if the key is missing.
    kind: Option<ReportedType>,
    expiry: Option<i64>,
    is_expiry_exact: bool,
    first_field_expiry: Option<i64>,
    /// The reason why the value can't be read.
    failure: Option<String>,
    /// Length of a string. 0 for a HyperLogLog, which has several encodings.
    bytes: u64,
    elements: Digest,
    field_expiries: Digest,
    bloom_header: Option<bloom::Header>,
    /// A running hash, because servers may cut a filter into different chunks.
    bloom_bits: Option<Box<Xxh3>>,
    last_id: Option<StreamId>,
    max_deleted_id: Option<StreamId>,
    entries_added: Option<i64>,
    idempotence: Option<(i64, i64)>,
    groups: Digest,
    pending: Digest,
    /// Redis doesn't fully replicate this field or the next two, so mismatches are only remarks.
    consumers: Digest,
    deliveries: Digest,
    entries_read: Digest,
}

/// Reads the summaries of keys in the selected database.
pub(crate) fn read(reader: &mut Reader, keys: &[Bytes]) -> Result<Vec<Summary>, Failure> {
    let mut summaries = Vec::new();
    let mut steps = Vec::new();
    for (index, head) in reader.heads(keys)?.into_iter().enumerate() {
        let mut summary = Summary { is_expiry_exact: reader.has_exact_expiries, ..Summary::default() };
        if let Some(head) = head {
            steps.extend(Step::first(&head.kind).into_iter().map(|step| (index, step)));
            summary.kind = Some(head.kind);
            summary.expiry = head.expiry;
        }
        summaries.push(summary);
    }
    pages::read(reader, keys, steps, |index, part| {
        summaries[index].add(part);
        Ok(())
    })?;
    Ok(summaries)
}

impl Summary {
    fn add(&mut self, part: Part) {
        match part {
            Part::Text(offset, bytes) => match (offset == 0).then(|| hyperloglog_registers(&bytes)).flatten()
            {
                Some(registers) => self.elements.add([registers]),
                None => {
                    self.bytes += bytes.len() as u64;
                    for (block, number) in bytes.chunks(TEXT_BLOCK_BYTES).zip(offset / TEXT_BLOCK_BYTES..) {
                        self.elements.add([&number.to_le_bytes(), block]);
                    }
                }
            },
            Part::Json(start, text) => self.add_json(start, Node::new(&text)),
            Part::BloomHeader(header) => self.bloom_header = Some(header),
            Part::BloomBits(_, bytes) => self.bloom_bits.get_or_insert_default().update(&bytes),
            Part::Elements(elements) => self.add_elements(&elements),
            Part::FieldExpiries { fields, .. } => {
                self.first_field_expiry =
                    fields.iter().map(|(_, ms)| *ms).chain(self.first_field_expiry).min();
                fields
                    .iter()
                    .for_each(|(field, ms)| self.field_expiries.add([&field[..], &ms.to_le_bytes()]));
            }
            Part::Entries(entries) => {
                entries
                    .into_iter()
                    .for_each(|(id, fields)| self.elements.add([id.text()].into_iter().chain(fields)));
            }
            Part::Facts(facts) => {
                self.last_id = Some(facts.last_id);
                self.max_deleted_id = facts.max_deleted_id;
                self.entries_added = facts.entries_added;
                self.idempotence = facts.idempotence;
            }
            Part::Groups(groups) => {
                for group in groups {
                    self.groups.add([&group.name, &group.last_id.text()]);
                    self.entries_read.add([&group.name[..], &group.entries_read.unwrap_or(-1).to_le_bytes()]);
                }
            }
            Part::Consumers(group, names) => names.iter().for_each(|name| self.consumers.add([&group, name])),
            Part::Pending(group, entries) => {
                for pending in entries {
                    let id = pending.id.text();
                    self.pending.add([&group, &id, &pending.consumer]);
                    self.deliveries.add([&group[..], &id, &pending.deliveries.to_le_bytes()]);
                }
            }
            Part::MemberExpiries => self.failure = Some("its members have TTLs, which Pontoon lacks".into()),
            Part::Failed(reason) => self.failure = Some(reason),
        }
    }

    /// Hashes the root's children one by one, because servers may cut a document into different
    /// parts.
    fn add_json(&mut self, start: usize, root: Node) {
        let text = root.text();
        if start == 0 {
            self.elements.add([if root.is_container() { &text[..1] } else { text }]);
        }
        for (child, index) in root.children().zip(start..) {
            // The order of members doesn't matter.
            let index = if text.starts_with(b"[") { index } else { 0 };
            self.elements.add([&index.to_le_bytes()[..], &child.sorted()]);
        }
    }

    fn add_elements(&mut self, elements: &[Bytes]) {
        let value_type = self.value_type();
        let digest = &mut self.elements;
        match value_type {
            Some(ValueType::Hash) => elements.chunks(2).for_each(|pair| digest.add(pair)),
            Some(ValueType::List) => {
                elements.iter().for_each(|element| digest.add([&digest.count.to_le_bytes(), &element[..]]))
            }
            Some(ValueType::Set) => elements.iter().for_each(|member| digest.add([member])),
            Some(ValueType::SortedSet) => {
                for [member, score] in elements.as_chunks().0 {
                    // Servers print the same score in different ways. Adding 0 turns -0 into 0.
                    let score = str::from_utf8(score).ok().and_then(|text| text.parse::<f64>().ok());
                    digest.add([&member[..], &(score.unwrap_or(f64::NAN) + 0.0).to_le_bytes()]);
                }
            }
            Some(ValueType::String | ValueType::Stream | ValueType::Json | ValueType::Bloom) | None => {
                unreachable!("{:?} isn't read as elements", self.kind)
            }
        }
    }

    /// Returns the value's type in Pontoon, or `None` if the key is missing or its type is foreign.
    fn value_type(&self) -> Option<ValueType> {
        self.kind.as_ref()?.value_type()
    }

    /// Returns the name of the source's type if it's foreign, unless Pontoon has a value of another
    /// type under that key.
    pub(crate) fn foreign_type(&self, own: &Summary) -> Option<&str> {
        match &self.kind {
            Some(ReportedType::Foreign(name)) if own.kind.is_none() || own.kind == self.kind => Some(name),
            _ => None,
        }
    }

    /// Whether the key or a field is so close to its expiry time that the two servers may disagree.
    pub(crate) fn is_due(&self) -> bool {
        let mut expiries = self.expiry.into_iter().chain(self.first_field_expiry);
        expiries.any(|ms| ms.abs_diff(now_ms()) <= CLOCK_TOLERANCE_MS)
    }

    fn has_expiry_of(&self, other: &Summary) -> bool {
        match self.expiry.zip(other.expiry) {
            Some((one, other)) if !self.is_expiry_exact => one.abs_diff(other) <= CLOCK_TOLERANCE_MS,
            _ => self.expiry == other.expiry,
        }
    }

    /// Describes the first difference between this summary of the source and Pontoon's.
    pub(crate) fn difference(&self, own: &Summary) -> Option<String> {
        // Both sides can have such a value, if the cluster is newer than this binary.
        if let Some(name) = self.foreign_type(own) {
            return Some(format!(
                "the type {name} isn't supported, so it can't be compared: use --skip-unsupported to ignore it"
            ));
        }
        if let Some(difference) = self.type_difference(own) {
            return Some(difference);
        }
        let text = |expiry: Option<i64>| expiry.map_or("none".to_string(), |ms| ms.to_string());
        Some(match (&self.failure, &own.failure) {
            (Some(reason), _) => format!("the source can't read it: {reason}"),
            (_, Some(reason)) => format!("Pontoon can't read it: {reason}"),
            _ if !self.has_expiry_of(own) => both("the expiry time", text(self.expiry), text(own.expiry)),
            _ => {
                return self
                    .element_difference(own)
                    .or_else(|| self.field_expiries.difference(own.field_expiries, "field expiry times"))
                    .or_else(|| known("the last id", self.last_id, own.last_id))
                    .or_else(|| known("the greatest deleted id", self.max_deleted_id, own.max_deleted_id))
                    .or_else(|| known("entries-added", self.entries_added, own.entries_added))
                    .or_else(|| {
                        known(
                            "idmp-duration",
                            self.idempotence.map(|it| it.0),
                            own.idempotence.map(|it| it.0),
                        )
                    })
                    .or_else(|| {
                        known("idmp-maxsize", self.idempotence.map(|it| it.1), own.idempotence.map(|it| it.1))
                    })
                    .or_else(|| self.groups.difference(own.groups, "consumer groups"))
                    .or_else(|| self.pending.difference(own.pending, "pending entries"));
            }
        })
    }

    fn type_difference(&self, own: &Summary) -> Option<String> {
        match (&self.kind, &own.kind) {
            (None, None) => None,
            (Some(source), None) => Some(format!("the {} is missing in Pontoon", source.name())),
            (None, Some(own)) => Some(format!("the {} is only in Pontoon", own.name())),
            (Some(source), Some(own)) => {
                (source.name() != own.name()).then(|| both("the type", source.name(), own.name()))
            }
        }
    }

    /// Describes a difference in the contents of two values of the same type.
    fn element_difference(&self, own: &Summary) -> Option<String> {
        match self.value_type()? {
            ValueType::Bloom => self.filter_difference(own),
            _ if self.elements == own.elements => None,
            ValueType::String if self.bytes == own.bytes => Some("the values differ".to_string()),
            ValueType::String => {
                Some(format!("the values differ: {}", both("the length", self.bytes, own.bytes)))
            }
            ValueType::Json => Some("the documents differ".to_string()),
            ValueType::Hash | ValueType::List | ValueType::Set | ValueType::SortedSet | ValueType::Stream => {
                self.elements.difference(own.elements, "elements")
            }
        }
    }

    fn filter_difference(&self, own: &Summary) -> Option<String> {
        let (source_header, own_header) = self.bloom_header.as_ref().zip(own.bloom_header.as_ref())?;
        let bits = |summary: &Summary| summary.bloom_bits.as_ref().map(|hash| hash.digest128());
        known("the number of items", Some(source_header.count()), Some(own_header.count()))
            .or_else(|| {
                (!source_header.is_equivalent(own_header)).then(|| "the filters' parameters differ".into())
            })
            .or_else(|| (bits(self) != bits(own)).then(|| "the filters' bits differ".into()))
    }

    /// Describes a benign difference, which even a Redis replica of the source could have.
    pub(crate) fn remark(&self, own: &Summary) -> Option<String> {
        let remark = self.consumers.difference(own.consumers, "consumers");
        remark
            .or_else(|| self.deliveries.difference(own.deliveries, "delivery counts"))
            .or_else(|| self.entries_read.difference(own.entries_read, "entries-read counters"))
    }
}

impl Digest {
    fn difference(self, own: Digest, name: &str) -> Option<String> {
        match () {
            () if self.count != own.count => {
                Some(both(&format!("the number of {name}"), self.count, own.count))
            }
            () if self.sum != own.sum => Some(format!("the {name} differ")),
            () => None,
        }
    }
}

fn both(name: &str, source: impl Display, own: impl Display) -> String {
    format!("{name} is {source} in the source, and {own} in Pontoon")
}

/// Describes a mismatch in a property, provided that both servers report it.
fn known<T: Display + PartialEq>(name: &str, source: Option<T>, own: Option<T>) -> Option<String> {
    source.zip(own).filter(|(source, own)| source != own).map(|(source, own)| both(name, source, own))
}
