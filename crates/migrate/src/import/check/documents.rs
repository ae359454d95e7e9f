//! Warns about large documents that the cluster would store, but leave out of an index.
//!
//! Each one is imported into an in-memory state machine, so the check follows the real rules.

use bytes::Bytes;
use pontoon_kv::{
    ValueType,
    registry::{self, Categories, Spec, TAKES_DUMP},
};

use super::Checker;
use crate::{
    args::Loss,
    import::{
        input::{Fault, FileInput},
        values::{self, Key, Measure},
        writer::Operation,
    },
    reader::quoted,
};

/// A smaller document has too few terms to exceed the limits, unless several fields index one text.
const DOCUMENT_BYTES_MIN: u64 = 64 << 10;
/// Trying a larger document would take too much memory.
const DOCUMENT_BYTES_MAX: u64 = 64 << 20;

impl Checker<'_> {
    /// Checks the value that has just been read from the offset `start`.
    pub(super) fn document_in_snapshot(
        &mut self,
        input: &mut FileInput,
        start: u64,
        key: &Key,
        measure: &Measure,
    ) -> Result<(), Fault> {
        if measure.value_type.is_some_and(ValueType::is_indexable)
            && self.should_try(key.database, &key.name, measure.bytes)
        {
            let mut operations = Vec::new();
            input.offset = start;
            values::operations(input, key, &mut |operation| {
                operations.push(operation);
                Ok(())
            })?;
            self.try_document(&operations);
        }
        Ok(())
    }

    /// Checks what a command would store if its key were missing.
    pub(super) fn document_in_command(&mut self, operation: Operation) {
        if let [name, key, rest @ ..] = &operation.words[..]
            && registry::find(name).is_some_and(may_store_document)
            && self.should_try(operation.database, key, rest.iter().map(|word| word.len() as u64).sum())
        {
            self.try_document(&[operation]);
        }
    }

    /// Whether a document is large, and an index covers it. Warns if it's too large to try.
    fn should_try(&mut self, database: u64, key: &Bytes, bytes: u64) -> bool {
        let is_at_risk = bytes >= DOCUMENT_BYTES_MIN
            && self.dry_run.indexes().iter().any(|index| {
                u64::from(index.database.number()) == database
                    && index.prefixes.iter().any(|prefix| key.starts_with(prefix))
            });
        if is_at_risk && bytes > DOCUMENT_BYTES_MAX {
            let advice = "exclude it with --skip, or accept the loss and check FT.INFO afterward";
            self.lose(Loss::Indexes, format_args!("{} may be too large to index: {advice}", quoted(key)));
            return false;
        }
        is_at_risk
    }

    fn try_document(&mut self, operations: &[Operation]) {
        // A command can fail here just because the rest of its document is missing.
        let Ok(mut imported) = self.dry_run.with_key(operations, self.limits) else { return };
        for index in imported.indexes() {
            if let Some((key, reason)) = index.last_failure {
                let key = quoted(&key);
                let name = quoted(&index.name);
                let effect = match index.is_blocked {
                    true => "; the index will refuse queries until you shorten or delete the document",
                    false => "",
                };
                self.lose(
                    Loss::Indexes,
                    format_args!("{key} will be stored, but left out of index {name}: {reason}{effect}"),
                );
            }
        }
    }
}

fn may_store_document(spec: &Spec) -> bool {
    spec.is_in(Categories::HASH)
        || spec.is_in(Categories::JSON)
        || spec.has(TAKES_DUMP) && !spec.is_in(Categories::BLOOM)
}
