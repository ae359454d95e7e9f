//! Finds the search indexes that can be imported, and warns about the others.

use super::{Checker, definitions, fit};
use crate::{
    args::Loss,
    import::{
        input::FileInput,
        writer::{Operation, shown},
    },
    reader::Words,
};

/// The module type of RediSearch's index definitions in an RDB file.
pub(crate) const INDEX_DEFINITIONS: &str = "ft_index0";

impl Checker<'_> {
    /// Reads the current record again as index definitions, and returns the commands that recreate
    /// the supported indexes. RediSearch has indexes only in database 0.
    pub(super) fn indexes(&mut self, input: &mut FileInput) -> Vec<Words> {
        if self.filter.skips_database(0) {
            return Vec::new();
        }
        let database = self.filter.target(0);
        let end = std::mem::replace(&mut input.offset, self.place.offset + 1);
        let indexes = definitions::read(input).unwrap_or_else(|| {
            self.lose(
                Loss::Indexes,
                "search indexes in an unknown encoding are skipped: recreate them, or use --scan",
            );
            Vec::new()
        });
        input.offset = end;
        let mut supported = Vec::new();
        for commands in indexes {
            // Every shard of a Redis Cluster has the same indexes.
            if self.checked.sections.iter().any(|section| section.indexes.contains(&commands[0])) {
                continue;
            }
            let create = Operation::new(database, commands[0].clone());
            if !self.try_index_operation(&create) {
                continue;
            }
            if let Some(problem) = fit::problem(&create, self.limits) {
                self.refuse(problem);
            }
            self.checked.indexes += 1;
            supported.push(create.words);
            let others = commands.into_iter().skip(1);
            supported.extend(
                others.filter(|words| self.try_index_operation(&Operation::new(database, words.clone()))),
            );
        }
        supported
    }

    /// Returns whether the cluster can execute an operation on an index, and warns if it can't.
    pub(super) fn try_index_operation(&mut self, operation: &Operation) -> bool {
        let is_spread = self.pins.is_some_and(|pins| pins.get(operation.database as u8).is_none());
        let reason = match self.dry_run.execute(operation.database, &operation.words) {
            Err(_) if !operation.is_on_index() => "Pontoon doesn't support this command".to_string(),
            Err(error) => error.to_string(),
            Ok(()) if is_spread => "in a sharded cluster, indexes need a pinned database".to_string(),
            Ok(()) => return true,
        };
        let loss = if operation.words[0] == "FT.SYNUPDATE" { Loss::Synonyms } else { Loss::Indexes };
        self.lose(loss, format_args!("{} is skipped: {reason}", shown(&operation.words)));
        false
    }
}
