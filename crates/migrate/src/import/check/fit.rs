//! Predicts whether the cluster would reject a value or an operation.

use std::{
    collections::HashSet,
    hash::{BuildHasher, Hash},
};

use pontoon_kv::{
    Command, Database, LimitExceeded, Limits, ValueType,
    rdb::{Part, StreamPart},
};

use crate::import::{
    commands::entry_of,
    values::{self, Measure, PIECE_BYTES, SMALL_WEIGHT_MAX},
    writer::{Operation, shown},
};

/// Length of the longest bitmap.
const STRING_BYTES_MAX: u64 = 512 << 20;

/// Accumulates a value's size and checks its consistency, part by part.
#[derive(Default)]
pub(crate) struct Inspection {
    pub(crate) measure: Measure,
    /// Hashes of group, consumer and member names, for duplicate detection. Members are only
    /// tracked for small values, because large values are written in pieces, which tolerate
    /// duplicates.
    names: HashSet<u64>,
    last_id: u128,
    is_contradictory: bool,
}

impl Inspection {
    pub(crate) fn add(&mut self, part: &Part) {
        self.measure.add(part);
        let is_valid = match part {
            Part::Member(name) | Part::Field(name, ..) | Part::Scored(name, _) => {
                self.measure.weight > SMALL_WEIGHT_MAX || self.is_new(name)
            }
            Part::Stream(part) if !part.is_valid_after(&mut self.last_id) => false,
            Part::Stream(StreamPart::Group { name, .. }) => self.is_new(name),
            Part::Stream(StreamPart::Consumer { group, name, .. }) => self.is_new((group, name)),
            _ => true,
        };
        self.is_contradictory |= !is_valid;
    }

    /// Whether the value is a string above the highest possible limit, which is imported as a
    /// bitmap.
    pub(crate) fn is_bitmap(&self) -> bool {
        self.measure.value_type == Some(ValueType::String)
            && self.measure.longest > Limits::LARGEST.value_bytes_max.into()
    }

    /// Returns the reason why the cluster would refuse the value.
    pub(crate) fn problem(&self, limits: &Limits) -> Option<String> {
        if let Some(fault) = self.measure.refusal() {
            return Some(fault.to_string());
        }
        if self.measure.value_type == Some(ValueType::Bloom) && !limits.level.rules().bloom_filters {
            return Some("Bloom filters need feature level 3: run `pontoon upgrade`, or use --skip".into());
        }
        if self.is_contradictory {
            let reason = "the value is corrupt, because it has duplicate or inconsistent elements: exclude it \
                 with --skip";
            return Some(reason.into());
        }
        match self.measure.longest {
            ..=STRING_BYTES_MAX if self.is_bitmap() => too_long(PIECE_BYTES as u64, limits),
            longest => too_long(longest, limits),
        }
    }

    fn is_new(&mut self, name: impl Hash) -> bool {
        self.names.insert(self.names.hasher().hash_one(name))
    }
}

/// Returns why the cluster would reject an operation regardless of the stored data, if it would.
pub(crate) fn problem(operation: &Operation, limits: &Limits) -> Option<String> {
    let words = &operation.words;
    let reason = match Command::parse(Database::default(), words).map(|command| command.check(limits)) {
        // A stream entry is longer than any of its arguments.
        Ok(Ok(())) => too_long(values::entry_bytes(entry_of(words)?), limits)?,
        Ok(Err(exceeded)) => advice(exceeded),
        Err(error) => error.to_string(),
    };
    Some(format!("{}: {reason}", shown(words)))
}

/// Returns the advice for a value of this length, if it exceeds `value-bytes-max`.
pub(crate) fn too_long(bytes: u64, limits: &Limits) -> Option<String> {
    let max = limits.value_bytes_max;
    (bytes > max.into()).then(|| advice(LimitExceeded::Value { bytes: bytes as usize, max }))
}

/// Describes an exceeded limit, with the command that raises it.
pub(crate) fn advice(exceeded: LimitExceeded) -> String {
    let (name, bytes, highest) = match exceeded {
        LimitExceeded::Key { bytes, .. } => ("key-bytes-max", bytes, Limits::LARGEST.key_bytes_max),
        LimitExceeded::Value { bytes, .. } => ("value-bytes-max", bytes, Limits::LARGEST.value_bytes_max),
        _ => return exceeded.to_string(),
    };
    match bytes <= highest as usize {
        true => {
            format!("{exceeded}: run `pontoon config {name} {}MiB`, or use --skip", bytes.div_ceil(1 << 20))
        }
        false => format!("{exceeded}, and the limit can't be raised that far: exclude the key with --skip"),
    }
}
