//! Integrity check of the indexes.
//!
//! Each document is analyzed again. To compare documents with rows, and rows with posting lists,
//! both sides add their hashes to a checksum, which must cancel out. That takes constant memory and
//! few random reads, which are slow in a backup file.

use std::collections::BTreeMap;

use bytes::Bytes;
use pontoon_search::{Analyzed, FieldId, ListEntry, list, printable};
use xxhash_rust::xxh3::{xxh3_64, xxh3_64_with_seed};

use super::{StoredIndex, inconsistent, maintenance_command, store_error};
use crate::{
    Call, Failure, ReadContext, Reader, StoreError,
    data::{
        collection::PostingList,
        index::{
            Catalog, DICTIONARY, DOCUMENT, DUE_LIST, DocumentRecord, IndexId, LIST, OVERSIZED, REMOVED, ROW,
            RowRecord, Status, Totals, decode, name_key,
        },
        record::Head,
    },
    exec::call::Budget,
    store::{
        layout::{DROPPED_INDEX, HEAD, INDEX, corrupt, database_of, user_key},
        try_scan,
    },
};

struct Check {
    index: StoredIndex,
    totals: Totals,
    document_records: u64,
    row_checksum: u64,
    posting_checksum: u64,
    word_checksum: u64,
}

/// Compares all indexes with their documents. The store keys of all head records must be valid.
/// Returns the first inconsistency as [`StoreError::Corrupt`].
pub(crate) fn verify(
    reader: &dyn Reader,
    catalog: &Catalog,
    context: &ReadContext,
) -> Result<(), StoreError> {
    let command = maintenance_command();
    let mut budget = Budget::new(u64::MAX, true);
    let call = &mut Call::on_view(&command, context, &mut budget, reader);
    let mut checks = BTreeMap::new();
    for definition in catalog.iter() {
        let index = StoredIndex::open(call, definition.clone()).map_err(store_error)?;
        let mut check = Check {
            index,
            totals: Totals::default(),
            document_records: 0,
            row_checksum: 0,
            posting_checksum: 0,
            word_checksum: 0,
        };
        check.run(|check| check.index.check_intact())?;
        checks.insert(definition.id, check);
    }
    try_scan(reader, &[INDEX], &[INDEX + 1], |key, record| {
        let stray = || corrupt("an index record", "it belongs to no index");
        let (id, kind, name) = IndexId::parse_key(&key).ok_or_else(stray)?;
        match checks.get_mut(&id) {
            Some(check) => check.run(|check| check.record(call, kind, name, record)),
            None if reader.get(&id.system_key(DROPPED_INDEX))?.is_some_and(|next| next <= key) => Ok(()),
            None => Err(stray()),
        }
    })?;
    if checks.is_empty() {
        return Ok(());
    }
    try_scan(reader, &[HEAD], &[HEAD + 1], |store_key, record| {
        let (head, tail) = Head::of_scan(&store_key, record);
        let key = user_key(&store_key, &tail);
        catalog.covering(database_of(&store_key), &key, &mut 0).iter().try_for_each(|id| {
            let check = checks.get_mut(id).expect("each index has a check");
            check.run(|check| check.key(call, &store_key, &key, &head))
        })
    })?;
    checks.values_mut().try_for_each(|check| check.run(|check| check.finish(call)))
}

fn ensure(holds: bool, problem: &str) -> Result<(), Failure> {
    if holds { Ok(()) } else { Err(StoreError::Corrupt(problem.to_owned()).into()) }
}

impl Check {
    /// Runs a part of the check, and names the index in its finding.
    fn run(&mut self, part: impl FnOnce(&mut Check) -> Result<(), Failure>) -> Result<(), StoreError> {
        part(self).map_err(|failure| match store_error(failure) {
            StoreError::Corrupt(reason) => {
                let name = printable(&self.index.definition.name);
                let database = self.index.definition.database;
                corrupt(format_args!("index '{name}' in database {database}"), reason)
            }
            error => error,
        })
    }

    fn toggle(&mut self, list: &[u8], ListEntry { order, id, value }: ListEntry) {
        let seed = xxh3_64_with_seed([order, id].map(u64::to_le_bytes).as_flattened(), value);
        self.posting_checksum ^= xxh3_64_with_seed(list, seed);
    }

    fn record(&mut self, call: &mut Call, kind: u8, name: &[u8], record: Bytes) -> Result<(), Failure> {
        match kind {
            DOCUMENT => self.document_records += 1,
            ROW => {
                let id = u64::from_be_bytes(name.try_into().map_err(|_| inconsistent())?);
                self.row(call, id, decode(record)?)?;
            }
            LIST => {
                let list: PostingList = decode(record)?;
                list.verify(call.reader())?;
                if name == DICTIONARY {
                    return list.visit_names(call, b"", &mut |word| {
                        self.word_checksum ^= xxh3_64(word);
                        true
                    });
                } else if list::is_word(&self.index.definition.schema, name) {
                    self.word_checksum ^= xxh3_64(name);
                }
                list.visit(call, (0, 0), &mut |posting| {
                    self.toggle(name, posting);
                    true
                })?;
            }
            _ => {}
        }
        Ok(())
    }

    fn row(&mut self, call: &mut Call, id: u64, record: RowRecord) -> Result<(), Failure> {
        ensure(id <= self.index.state.last_id, "a row has an unassigned id")?;
        let next_due = self.index.postings(call, DUE_LIST, (REMOVED, id), 1)?.pop();
        let removal = next_due.filter(|due| (due.order, due.id) == (REMOVED, id));
        if let Some(removal) = removal {
            self.totals.removed += 1;
            self.toggle(DUE_LIST, removal);
        } else {
            self.row_checksum ^= stored_hash(call, id, &record)?;
        }
        let RowRecord::Indexed(row, vectors) = record else { return Ok(()) };
        self.toggle(list::ALL, ListEntry { order: 0, id, value: row.length().into() });
        for posting in row.postings().skip(removal.map_or(0, |removal| removal.value as usize)) {
            self.toggle(&posting.list, ListEntry { order: posting.order, id, value: posting.value });
        }
        for (field, vector) in vectors {
            self.toggle(&list::vectors(field), ListEntry { order: 0, id, value: vector.id.0 });
        }
        Ok(())
    }

    fn key(&mut self, call: &mut Call, store_key: &Bytes, key: &[u8], head: &Head) -> Result<(), Failure> {
        let StoredIndex { definition, state } = &self.index;
        let is_unvisited = state.is_backfilling() && state.backfill <= *store_key;
        let is_document = self.index.is_document(call, head);
        let Some(record) = self.index.document_record(call, store_key)? else {
            return ensure(
                !is_document || is_unvisited || definition.schema.skip_initial_scan,
                "a document is missing",
            );
        };
        let is_due = record.due().is_some_and(|due| due.order <= call.now().0);
        let has_all_fields = record.fields == definition.schema.fields.len() as u64;
        self.row_checksum ^= if is_due || is_unvisited && !has_all_fields {
            let row = self.index.row_record(call, record.id)?;
            stored_hash(call, record.id, &row)?
        } else if !is_document || record.status == Status::OverBudget {
            xxh3_64_with_seed(key, record.id)
        } else {
            ensure(has_all_fields, "the backfill has missed a document")?;
            self.expected_hash(call, key, head, record)?
        };
        self.totals.add(1, &record);
        if self.index.state.is_new && record.may_be_too_large() {
            self.toggle(OVERSIZED, ListEntry { order: 0, id: record.id, value: 0 });
        }
        if let Some(due) = record.due() {
            self.toggle(DUE_LIST, due);
        }
        Ok(())
    }

    /// The [`stored_hash`] that a document should have.
    fn expected_hash(
        &self,
        call: &mut Call,
        key: &[u8],
        head: &Head,
        record: DocumentRecord,
    ) -> Result<u64, Failure> {
        let analysis = self.index.analyze(call, key, head, None)?;
        ensure(
            (record.end, record.field_expiry) == (head.end(), analysis.field_expiry),
            "an expiry time is wrong",
        )?;
        let Ok(Analyzed { row, vectors }) = analysis.result else {
            return Ok(xxh3_64_with_seed(key, record.id));
        };
        ensure(record.length == u64::from(row.length()), "a document's length is wrong")?;
        let vectors = vectors
            .iter()
            .map(|(field, vector)| vector_hash(record.id, *field, vector.as_deref().unwrap_or_default()));
        Ok(vectors.fold(xxh3_64_with_seed(row.encoded(), record.id), |hash, vector| hash ^ vector))
    }

    fn finish(&self, call: &mut Call) -> Result<(), Failure> {
        let StoredIndex { definition, state } = &self.index;
        for name in definition.names() {
            let id = call.index_record(&name_key(definition.database, name))?;
            ensure(id == Some(definition.id), "one of its names is missing")?;
        }
        let keys = self.totals.documents + self.totals.failures;
        ensure(self.document_records == keys, "a document has no key")?;
        ensure(self.row_checksum == 0, "its rows don't match its documents")?;
        ensure(self.posting_checksum == 0, "its posting lists don't match its rows")?;
        ensure(self.word_checksum == 0, "its dictionary doesn't match its posting lists")?;
        ensure(self.totals == state.totals, "its totals are wrong")
    }
}

/// Hashes a row with its vectors, or the key of a failed document.
fn stored_hash(call: &Call, id: u64, record: &RowRecord) -> Result<u64, Failure> {
    let RowRecord::Indexed(row, vectors) = record else { return Ok(xxh3_64_with_seed(record.key(), id)) };
    vectors.iter().try_fold(xxh3_64_with_seed(row.encoded(), id), |hash, (field, vector)| {
        Ok(hash ^ vector_hash(id, *field, &vector.read(call.reader(), 0..vector.len)?))
    })
}

fn vector_hash(id: u64, field: FieldId, vector: &[u8]) -> u64 {
    xxh3_64_with_seed(vector, xxh3_64_with_seed(&id.to_le_bytes(), field as u64))
}
