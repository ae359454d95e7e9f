//! Integrity check of a whole state.

use std::{
    collections::{BTreeMap, BTreeSet},
    ops::Range,
};

use bytes::Bytes;

use super::{session::Sessions, slow_steps::SlowSteps, system::calls::LatestCalls};
use crate::{
    Applied, Corruption, Database, Encoding, Levels, Limits, Members, ReadContext, Reader, StoreError, Topic,
    commands::functions::FunctionRecord,
    data::{
        counts::Counts,
        databases::Databases,
        import::Import,
        index::{self, Catalog},
        reaper::Orphan,
        record::{Chunked, Head, Stored, Value},
        slots::LostSlots,
        subscriptions::{SubscribingServers, load_counts},
    },
    exec::{acl::Users, call::index::verify::verify as verify_indexes},
    store::{
        layout::{
            CHUNK, EXPIRY, FUNCTION, HEAD, INDEX, LIBRARY, ORPHAN, SYSTEM, ValueId, corrupt, database_of,
            expiry_key, is_head_key, parse_chunk_key, system_key, user_key,
        },
        try_scan,
    },
};

/// Non-fatal corruption found by an integrity check.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct Findings {
    /// The keys whose values are corrupt.
    pub keys: Vec<Corruption>,
    /// The first problem in a search index. Creating that index again fixes it.
    pub index: Option<String>,
    /// The first inconsistency that affects no key, such as the pages that a corrupt value has left
    /// behind when it was removed.
    pub leftover: Option<String>,
}

/// Checks a state like [`find_corruption`], but fails on any finding.
///
/// # Errors
///
/// Returns an error if the store fails, or has any corruption. The error names the first finding.
pub fn verify(reader: &dyn Reader) -> Result<(), StoreError> {
    let Findings { keys, index, leftover } = find_corruption(reader)?;
    keys.first()
        .map(Corruption::to_string)
        .or(index)
        .or(leftover)
        .map(StoreError::Corrupt)
        .map_or(Ok(()), Err)
}

/// Checks that all records can be decoded, that each chunk belongs to exactly one value, recorded
/// reply or orphan record, and that no chunk is missing or has the wrong size. Takes a few words of
/// memory for each value in chunks.
///
/// # Errors
///
/// [`StoreError::Corrupt`] if a record that the whole cluster needs is corrupt, such as a user's.
pub fn find_corruption(reader: &dyn Reader) -> Result<Findings, StoreError> {
    let applied = Applied::load(reader)?.unwrap_or_default();
    Levels::KNOWN.check(applied.level)?;
    Members::load(reader, &applied)?;
    Users::load(reader)?;
    let databases = Databases::load(reader)?;
    SlowSteps::load(reader)?;
    LatestCalls::load(reader)?;
    Import::open_in(reader)?;
    check_functions(reader)?;
    let mut expiry_keys = BTreeSet::new();
    reader.scan(&[EXPIRY], &[EXPIRY + 1], &mut |key, _| expiry_keys.insert(key))?;
    let mut owners = Owners::default();
    for chunked in Sessions::load(reader)?.chunked_replies() {
        owners.add(chunked.id, 0..chunked.count(), Some(chunked));
    }
    check_subscriptions(reader, &mut owners)?;
    let mut by_key = BTreeMap::new();
    let mut recount = Recount::new(reader, databases)?;
    scan_heads(reader, |key, head, tail| {
        recount.add(key, &user_key(key, tail), head);
        let is_late = head
            .value
            .reaped_from()
            .is_some_and(|first| head.wake.is_none_or(|wake| wake.0 > first.0.max(applied.clock.0 + 1)));
        let is_unlisted = head.wake.is_some_and(|wake| !expiry_keys.remove(&expiry_key(wake.0, key)));
        if (is_unlisted || is_late) && databases.owns(key) {
            by_key.insert(
                Bytes::copy_from_slice(key),
                "the reaper would not find it after its expiry time".to_owned(),
            );
        }
        if let Value::String(Stored::Chunked(chunked)) = head.value {
            // The scan of all chunks checks this value, which is much quicker than looking them up.
            owners.add(chunked.id, 0..chunked.count(), Some(chunked));
            return Ok(());
        }
        if let Some((id, numbers)) = head.chunks() {
            owners.add(id, numbers, None);
        }
        match head.verify(reader) {
            Err(StoreError::Corrupt(reason)) => drop(by_key.insert(Bytes::copy_from_slice(key), reason)),
            result => result?,
        }
        Ok(())
    })?;
    try_scan(reader, &[ORPHAN], &[ORPHAN + 1], |_, record| {
        let orphan = Orphan::decode(record).map_err(|error| corrupt("an orphan record", error))?;
        owners.add(orphan.id, orphan.next..orphan.end, None);
        Ok(())
    })?;
    let index = check_indexes(reader, &applied, &databases, &mut owners)?;
    let by_value = owners.check(reader)?;
    let leftover = expiry_keys.first().map(|_| "an expiry record belongs to no key".to_owned());
    let mut findings = Findings { leftover: recount.check(reader)?.or(leftover), index, keys: Vec::new() };
    if by_key.is_empty() && by_value.is_empty() {
        return Ok(findings);
    }
    let mut unnamed = by_value.clone();
    scan_heads(reader, |key, head, tail| {
        let database = database_of(key);
        let id = head.chunks().map(|(id, _)| id);
        let Some(reason) = by_key.get(key).or_else(|| by_value.get(&id?)) else { return Ok(()) };
        id.and_then(|id| unnamed.remove(&id));
        let corruption = Corruption::of_key(database, &user_key(key, tail), Some(head), reason.clone());
        let is_over = head.end().is_some_and(|end| end <= applied.clock);
        match is_over || head.revision < databases[database].at || !databases.owns(key) {
            true => findings.leftover = Some(format!("before it was removed, {corruption}")),
            false => findings.keys.push(corruption),
        }
        Ok(())
    })?;
    Ok(Findings { leftover: unnamed.into_values().next().or(findings.leftover), ..findings })
}

/// Returns the first problem in an index.
fn check_indexes(
    reader: &dyn Reader,
    applied: &Applied,
    databases: &Databases,
    owners: &mut Owners,
) -> Result<Option<String>, StoreError> {
    reader.scan(&[INDEX], &[INDEX + 1], &mut |key, record| {
        for (id, numbers) in index::chunks_of(&key, record) {
            owners.add(id, numbers, None);
        }
        true
    })?;
    let context = ReadContext::new(&Limits::LARGEST, applied.index, applied.clock, databases);
    match verify_indexes(reader, &Catalog::load(reader)?, &context) {
        Err(StoreError::Corrupt(reason)) => Ok(Some(reason)),
        result => result.map(|()| None),
    }
}

fn check_subscriptions(reader: &dyn Reader, owners: &mut Owners) -> Result<(), StoreError> {
    for server in SubscribingServers::load(reader)?.0 {
        for topic in Topic::ALL {
            let Some(table) = load_counts(reader, server.node, topic)? else { continue };
            table.verify(reader)?;
            if let Some((id, pages)) = table.pages.owned() {
                owners.add(id, 1..pages.saturating_add(1), None);
            }
        }
    }
    Ok(())
}

pub(super) fn check_functions(reader: &dyn Reader) -> Result<(), StoreError> {
    try_scan(reader, &[SYSTEM, FUNCTION], &[SYSTEM, FUNCTION + 1], |_, record| {
        let FunctionRecord { library, .. } = FunctionRecord::load(record)?;
        match reader.get(&system_key(LIBRARY, &library))? {
            Some(_) => Ok(()),
            None => Err(corrupt("a function", "its library is missing")),
        }
    })
}

/// Visits the store key, the head and the key's tail of each head record.
fn scan_heads(
    reader: &dyn Reader,
    mut visit: impl FnMut(&Bytes, &Head, &Bytes) -> Result<(), StoreError>,
) -> Result<(), StoreError> {
    try_scan(reader, &[HEAD], &[CHUNK], |key, record| {
        if !is_head_key(&key) {
            return Err(corrupt("a head record", "its key is malformed"));
        }
        let (head, tail) = Head::of_scan(&key, record);
        visit(&key, &head, &tail)
    })
}

/// Recomputes the key counts and looks for keys that belong to other shards.
struct Recount {
    databases: Databases,
    lost: Vec<LostSlots>,
    counts: [Counts; Database::COUNT as usize],
    /// Whether the reaper would never remove some key of another shard.
    has_stray_key: bool,
}

impl Recount {
    fn new(reader: &dyn Reader, databases: Databases) -> Result<Recount, StoreError> {
        Ok(Recount {
            databases,
            lost: LostSlots::load_all(reader)?,
            counts: Default::default(),
            has_stray_key: false,
        })
    }

    fn add(&mut self, key: &[u8], user_key: &[u8], head: &Head) {
        let database = database_of(key);
        let is_own = self.databases.owns(key);
        let is_counted = is_own || self.lost.iter().any(|lost| lost.will_count(key, self.databases.own.pins));
        if is_counted && head.revision >= self.databases[database].at {
            self.counts[usize::from(database.number())].add(1, user_key, head);
        }
        self.has_stray_key |=
            !is_own && !self.lost.iter().any(|lost| lost.will_remove(key, self.databases.own.pins));
    }

    /// Returns an inconsistency, if there is one.
    fn check(self, reader: &dyn Reader) -> Result<Option<String>, StoreError> {
        for (database, mut counts) in Database::all().zip(self.counts) {
            counts.bytes = counts.bytes.saturating_add(index::bytes_in(reader, database)?);
            let stored = Counts::load(reader, database)?;
            // Keys from before level 2 may be missing from this figure.
            counts.persistent_bytes = counts.persistent_bytes.min(stored.persistent_bytes);
            if stored != counts {
                return Ok(Some(format!("the key counts of database {database} are wrong")));
            }
        }
        Ok(self.has_stray_key.then(|| format!("a key is outside of the slots {}", self.databases.own.slots)))
    }
}

/// The chunks that the state should have.
#[derive(Default)]
struct Owners {
    by_id: BTreeMap<ValueId, Owned>,
    /// The first problem found in each corrupt value.
    corrupt: BTreeMap<ValueId, String>,
}

struct Owned {
    /// Numbers of the value's chunks that the scan hasn't reached yet.
    left: Range<u32>,
    /// The string or reply that the chunks form. `None`: the chunks are pages or orphans.
    value: Option<Chunked>,
}

impl Owners {
    fn add(&mut self, id: ValueId, left: Range<u32>, value: Option<Chunked>) {
        if self.by_id.insert(id, Owned { left, value }).is_some() {
            self.corrupt.insert(id, corrupt_value(id, "it has two owners").to_string());
        }
    }

    /// Compares all chunks with their owners. Returns the corrupt values, each with a reason.
    fn check(mut self, reader: &dyn Reader) -> Result<BTreeMap<ValueId, String>, StoreError> {
        try_scan(reader, &[CHUNK], &[CHUNK + 1], |key, chunk| {
            let (id, number) =
                parse_chunk_key(&key).ok_or_else(|| corrupt("a chunk", "its key is malformed"))?;
            let result = match self.by_id.get_mut(&id).map(|owned| (owned.left.next(), owned.value)) {
                Some((Some(next), value)) if next == number => {
                    value.map_or(Ok(()), |value| value.check(number, &chunk))
                }
                Some((Some(next), _)) if next < number => {
                    Err(corrupt_value(id, &format!("chunk {next} is missing")))
                }
                _ => Err(corrupt_value(id, &format!("chunk {number} belongs to no value"))),
            };
            if let Err(error) = result {
                self.corrupt.entry(id).or_insert_with(|| error.to_string());
            }
            Ok(())
        })?;
        for (id, Owned { left, .. }) in self.by_id.into_iter().filter(|(_, owned)| !owned.left.is_empty()) {
            let missing = corrupt_value(id, &format!("chunk {} is missing", left.start));
            self.corrupt.entry(id).or_insert_with(|| missing.to_string());
        }
        Ok(self.corrupt)
    }
}

fn corrupt_value(id: ValueId, how: &str) -> StoreError {
    corrupt(format_args!("value {:#x}", id.0), how)
}
