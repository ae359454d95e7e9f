//! Creating, altering and dropping indexes.

use std::sync::Arc;

use bytes::Bytes;
use pontoon_search::{Schema, printable};

use super::{NAME_BYTES_MAX, PARSE_ELEMENTS, StoredIndex, background};
use crate::{
    Call, ClusterTime, CommandError, Encoding, Failure, FixedLimit,
    data::index::{Definition, IndexId, IndexState, decode},
    redis::slot::ScanPosition,
    store::layout::position_key,
};

/// Maximum number of indexes in a shard. Even if all cover one key, removing that key fits into
/// the lowest limits of a write.
const INDEXES_MAX: usize = 512;
/// Maximum total size of a shard's definitions, which every server keeps in memory.
const DEFINITION_BYTES_MAX: usize = 512 << 10;
/// Memory of a parsed definition, for each byte of its size.
const PARSED_BYTES: u64 = 32;
/// Price of a change to the catalog, which visits all definitions and prefixes.
const CATALOG_STEPS: u64 = 256;

/// How long a dropped index can be revived. Some libraries drop and create theirs at each start.
const RETIREMENT_MS: u64 = 60_000;
/// Maximum number of retired indexes, for which writes keep paying.
const RETIRED_MAX: usize = 4;
/// A database with fewer keys retires no index, because rebuilding one is quick.
const RETIRED_KEYS_MIN: u64 = 100;

const NAME_TOO_LONG: CommandError =
    FixedLimit::IndexNameBytes.error("ERR not executed: index names and aliases are limited to 256 bytes");
const CATALOG_FULL: CommandError = FixedLimit::Indexes.error("ERR not executed: a shard is limited to 512 indexes and 512 KiB of definitions; drop some indexes or aliases");

impl StoredIndex {
    /// Creates an index under a name that is free, or revives an identical retired one.
    pub(crate) fn create(call: &mut Call, name: &Bytes, schema: Schema) -> Result<(), Failure> {
        call.spend(CATALOG_STEPS)?;
        let database = call.database();
        let is_new = call.rules().new_indexes_are_complete;
        let is_same =
            |old: &&Arc<Definition>| old.database == database && old.name == name && *old.schema == schema;
        let retired = call.log().indexes.iter().find(is_same).cloned();
        if let Some(retired) = retired {
            let state = IndexState::load(call.reader(), retired.id)?;
            let may_omit_documents = is_new && !state.is_new && state.is_backfilling();
            // Creating an index again is also the way to retry its failures.
            if !state.is_corrupt && state.totals.failures == 0 && !may_omit_documents {
                let revived = define(call, Definition { retired_until: None, ..(*retired).clone() })?;
                return Ok(call.log().resize_index(&revived, 0, state.totals.bytes)?);
            }
            call.log().define_index(retired.id, None);
        }
        let id = IndexId(call.log().entry.new_value_id().0);
        let definition = define(call, Definition::new(id, database, name.clone(), schema)?)?;
        check_vector_paths(call, &definition, 0)?;
        let mut index = StoredIndex { definition, state: IndexState { is_new, ..IndexState::default() } };
        if !index.definition.schema.skip_initial_scan {
            index.begin_backfill(call)?;
        }
        index.save_state(call)
    }

    /// Replaces the schema by one with additional fields, and restarts the backfill.
    pub(crate) fn alter(mut self, call: &mut Call, schema: Schema) -> Result<(), Failure> {
        self.check_intact()?;
        self.note_if_complete(call)?;
        let Definition { id, database, name, aliases, .. } = (*self.definition).clone();
        let altered = define(call, Definition { aliases, ..Definition::new(id, database, name, schema)? })?;
        check_vector_paths(call, &altered, self.definition.schema.fields.len())?;
        if !self.state.is_backfilling() {
            self.state.complete_fields = self.definition.schema.fields.len() as u64;
        }
        self.begin_backfill(call)?;
        self.save_state(call)
    }

    /// Adds an alias, which must be a free name.
    pub(crate) fn add_alias(self, call: &mut Call, alias: &Bytes) -> Result<(), Failure> {
        let mut definition = Arc::unwrap_or_clone(self.definition);
        definition.aliases.push(alias.clone());
        define(call, definition).map(drop)
    }

    pub(crate) fn remove_alias(self, call: &mut Call, alias: &[u8]) -> Result<(), Failure> {
        let mut definition = Arc::unwrap_or_clone(self.definition);
        definition.aliases.retain(|other| other != alias);
        define(call, definition).map(drop)
    }

    /// Drops the index and its aliases. An index that is worth reviving is retired first.
    pub(crate) fn remove(self, call: &mut Call) -> Result<(), Failure> {
        if call.counts(self.definition.database)?.keys < RETIRED_KEYS_MIN
            || self.definition.schema.skip_initial_scan
            || self.state.is_corrupt
            || call.are_disks_full()
        {
            return self.discard(call);
        }
        let state = call.log();
        state.resize_index(&self.definition, self.state.totals.bytes, 0)?;
        let mut retired: Vec<_> =
            state.indexes.iter().filter_map(|index| Some((index.retired_until?, index.id))).collect();
        retired.sort_unstable();
        if retired.len() >= RETIRED_MAX {
            state.define_index(retired[0].1, None);
        }
        let retired_until = Some(ClusterTime(call.now().0 + RETIREMENT_MS));
        let definition = Arc::unwrap_or_clone(self.definition);
        define(call, Definition { aliases: Vec::new(), retired_until, ..definition }).map(drop)
    }

    /// Drops the index and its aliases for good.
    pub(crate) fn discard(self, call: &mut Call) -> Result<(), Failure> {
        call.log().resize_index(&self.definition, self.state.totals.bytes, 0)?;
        call.log().define_index(self.id(), None);
        call.spend(CATALOG_STEPS)
    }

    /// Starts a backfill. Its first part follows the request at once, but outside of its budget, so
    /// that no document can make the command fail.
    fn begin_backfill(&mut self, call: &mut Call) -> Result<(), Failure> {
        if call.counts(self.definition.database)?.keys > 0 {
            self.state.backfill = position_key(self.definition.database, ScanPosition(0));
            self.state.visited = 0;
            let weight = background::share(u64::MAX, true, call.limits);
            call.log().indexes.debts.insert(self.id(), weight);
        }
        Ok(())
    }
}

/// Refuses the fields from position `first` on if an index couldn't hold all of their vectors.
fn check_vector_paths(call: &Call, definition: &Definition, first: usize) -> Result<(), CommandError> {
    match definition.multi_vector_fields().find(|(position, _)| *position >= first) {
        Some((_, field)) if call.rules().enforces_index_limits => Err(CommandError::from(format!(
            "ERR not executed: several vectors per field are not supported by Pontoon, and the path '{}' \
             may select several; use a path to one array, and store each vector in a document of its own",
            printable(&field.path)
        ))),
        _ => Ok(()),
    }
}

/// Stores a definition, unless it exceeds a limit.
fn define(call: &mut Call, definition: Definition) -> Result<Arc<Definition>, Failure> {
    if definition.names().any(|name| name.len() > NAME_BYTES_MAX) {
        return Err(NAME_TOO_LONG.into());
    }
    // The catalog gets exactly what a restarted server would load, and no slices of the request.
    let definition: Arc<Definition> = Arc::new(decode(definition.encode())?);
    let state = call.log();
    state.define_index(definition.id, Some(definition.clone()));
    state.usage.kept_bytes += PARSED_BYTES * definition.bytes as u64;
    state.usage.add_elements(PARSE_ELEMENTS * definition.bytes as u64);
    call.spend(CATALOG_STEPS)?;
    let sizes: Vec<usize> =
        call.log().indexes.iter().filter(|index| index.is_live()).map(|index| index.bytes).collect();
    if sizes.len() > INDEXES_MAX || sizes.iter().sum::<usize>() > DEFINITION_BYTES_MAX {
        return Err(CATALOG_FULL.into());
    }
    Ok(definition)
}
