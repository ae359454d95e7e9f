//! The **ledger**: the affected keys and their old values, in a temporary store on disk.
//!
//! ```text
//! k NAME          a Record. NAME is the database and the key, or its beginning and its hash
//! g GROUP NAME    the key belongs to this group
//! s GROUP         the number of keys that have joined a group, if there are several
//! i IMAGE NUMBER  one command of an old value
//! w LIST NUMBER   the NAME of a key that a flush would make a conflict
//! ```

use std::{collections::BTreeMap, fmt::Display, mem, sync::Arc};

use bytes::Bytes;
use pontoon_cli_support::terminal::failure::Failure;
use pontoon_kv::{Database, Encoding, GroupId, Index, Reader, Reply, Slot, Store};
use pontoon_migrate::copy::Words;
use pontoon_resp::cluster::SlotRange;
use pontoon_storage::{StateOptions, StateStore};
use sha2::{Digest, Sha256};

use super::record::Record;
use crate::restore::{TemporaryDirectory, temporary_directory};

const MEMORY_BYTES: u64 = 32 << 20;
/// Changes are written to the store in batches of about this size.
const BUFFER_BYTES: usize = 256 << 10;
/// A longer key is shortened in the store's keys.
const NAME_BYTES_MAX: usize = 200;
/// Maximum number of records in a [`Page`].
pub(super) const PAGE_RECORDS_MAX: usize = 1000;

const RECORD: u8 = b'k';
const MEMBER: u8 = b'g';
const SIZE: u8 = b's';
const COMMAND: u8 = b'i';
const WATCHED: u8 = b'w';

pub(super) struct Ledger {
    store: StateStore,
    buffer: BTreeMap<Bytes, Option<Bytes>>,
    buffer_bytes: usize,
    batches: u64,
    last_id: u64,
    /// The length of each watchlist.
    watched: BTreeMap<Watchlist, u64>,
    /// How much of each watchlist has been swept for a range of slots.
    swept: BTreeMap<(Watchlist, Slot, Slot), u64>,
    /// Number of records.
    pub(super) len: u64,
    _directory: TemporaryDirectory,
}

/// A list of keys in one database, which [`Ledger::sweep`] visits once each.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct Watchlist {
    pub(super) database: Database,
    /// Whether the keys pass the filters. The others were only changed together with such keys.
    pub(super) is_matching: bool,
}

/// The remaining part of a range of the store.
pub(super) struct Cursor {
    from: Vec<u8>,
    to: Vec<u8>,
}

/// Records in the order of their groups.
pub(super) struct Page {
    /// Whole groups, or a part of one group that is too large for a page.
    pub(super) records: Vec<Record>,
    /// Whether the next page continues the group.
    pub(super) is_continued: bool,
}

impl Cursor {
    /// All records, for [`Ledger::page`].
    pub(super) fn all() -> Cursor {
        Cursor { from: vec![MEMBER], to: vec![MEMBER + 1] }
    }

    /// The records of one group, for [`Ledger::page`].
    pub(super) fn group(group: u64) -> Cursor {
        Cursor { from: key(MEMBER, group, &[]).into(), to: key(MEMBER, group + 1, &[]).into() }
    }

    /// Moves on to the groups after this one.
    pub(super) fn pass_group(&mut self, group: u64) {
        self.from = key(MEMBER, group + 1, &[]).into();
    }

    fn pass(&mut self, key: &[u8]) {
        self.from = [key, &[0]].concat();
    }
}

impl Watchlist {
    fn key(self, number: u64) -> Bytes {
        [&[WATCHED, self.database.number(), self.is_matching.into()][..], &number.to_be_bytes()]
            .concat()
            .into()
    }
}

impl Ledger {
    pub(super) fn create(group: GroupId) -> Result<Ledger, Failure> {
        let directory = temporary_directory()?;
        let options = StateOptions::for_memory(MEMORY_BYTES);
        let store = StateStore::open(&directory.path().join("ledger"), group, options, Arc::new(|_| {}));
        Ok(Ledger {
            store: store.map_err(unusable)?,
            buffer: BTreeMap::new(),
            buffer_bytes: 0,
            batches: 0,
            last_id: 0,
            watched: BTreeMap::new(),
            swept: BTreeMap::new(),
            len: 0,
            _directory: directory,
        })
    }

    /// Returns an id for a group or an image.
    pub(super) fn new_id(&mut self) -> u64 {
        self.last_id += 1;
        self.last_id
    }

    pub(super) fn get(&self, database: Database, key: &[u8]) -> Result<Option<Record>, Failure> {
        self.read(&record_key(&name(database, key)))?.map(decode).transpose()
    }

    /// Adds a record in its own new group. It replaces the key's `old` record.
    pub(super) fn insert(&mut self, record: &Record, old: Option<&Record>) -> Result<(), Failure> {
        let name = name(record.database, &record.key);
        match old {
            Some(old) => self.write(key(MEMBER, old.group, &name), None)?,
            None => self.len += 1,
        }
        self.write(key(MEMBER, record.group, &name), Some(Bytes::new()))?;
        self.update(record)
    }

    /// Stores a record whose group hasn't changed.
    pub(super) fn update(&mut self, record: &Record) -> Result<(), Failure> {
        self.write(record_key(&name(record.database, &record.key)), Some(record.encode()))
    }

    /// Joins the group of a key with `group`, and returns the joint group. The smaller group moves,
    /// so no key moves more than a logarithmic number of times.
    pub(super) fn join(&mut self, group: u64, record: Record) -> Result<u64, Failure> {
        if record.group == group {
            return Ok(group);
        }
        let mut both = [(self.size(group)?, group), (self.size(record.group)?, record.group)];
        if both[0].0 < both[1].0 {
            both.reverse();
        }
        let [(large_size, large), (small_size, small)] = both;
        self.write(key(SIZE, large, &[]), Some((large_size + small_size).to_be_bytes().to_vec().into()))?;
        if small == record.group && small_size == 1 {
            self.move_to(large, record)?;
            return Ok(large);
        }
        let mut cursor = Cursor::group(small);
        while let Some(page) = self.page(&mut cursor)? {
            page.records.into_iter().try_for_each(|record| self.move_to(large, record))?;
        }
        Ok(large)
    }

    /// Stores a record in a group of its own.
    pub(super) fn detach(&mut self, record: &mut Record) -> Result<(), Failure> {
        if self.size(record.group)? == 1 {
            return self.update(record);
        }
        let old = record.clone();
        record.group = self.new_id();
        self.insert(record, Some(&old))
    }

    /// Has the next [sweep](Ledger::sweep) of a list visit a key.
    pub(super) fn watch(&mut self, list: Watchlist, key: &[u8]) -> Result<(), Failure> {
        let len = self.watched.entry(list).or_default();
        let store_key = list.key(*len);
        *len += 1;
        self.write(store_key, Some(name(list.database, key).into()))
    }

    /// Visits the records in these slots that have been added to a list since its last sweep, so
    /// that repeated flushes don't read the same records again.
    pub(super) fn sweep(
        &mut self,
        list: Watchlist,
        slots: SlotRange,
        mut visit: impl FnMut(&mut Ledger, Record) -> Result<(), Failure>,
    ) -> Result<(), Failure> {
        let len = self.watched.get(&list).copied().unwrap_or_default();
        let first = self.swept.insert((list, slots.first, slots.last), len).unwrap_or_default();
        for number in first..len {
            let name = self.read(&list.key(number))?.unwrap_or_default();
            let record = decode(self.read(&record_key(&name))?.unwrap_or_default())?;
            if slots.contains(Slot::of(&record.key)) {
                visit(self, record)?;
            }
        }
        Ok(())
    }

    /// Returns the next records, or `None` at the end.
    pub(super) fn page(&mut self, cursor: &mut Cursor) -> Result<Option<Page>, Failure> {
        const NAME_START: usize = 1 + size_of::<u64>();
        if cursor.from >= cursor.to {
            return Ok(None);
        }
        let mut members = self.scan(cursor, PAGE_RECORDS_MAX + 1)?;
        let mut is_continued = false;
        if members.len() > PAGE_RECORDS_MAX {
            let (next, _) = members.pop().expect("there are members");
            match members.partition_point(|(member, _)| member[..NAME_START] < next[..NAME_START]) {
                0 => is_continued = true,
                whole => members.truncate(whole),
            }
        }
        let Some((last, _)) = members.last() else { return Ok(None) };
        cursor.pass(last);
        let record = |(member, _): &(Bytes, Bytes)| {
            decode(self.read(&record_key(&member[NAME_START..]))?.unwrap_or_default())
        };
        Ok(Some(Page { records: members.iter().map(record).collect::<Result<_, _>>()?, is_continued }))
    }

    pub(super) fn put_command(&mut self, image: u64, number: u64, words: Words) -> Result<(), Failure> {
        let words = Reply::Array(words.into_iter().map(Reply::Bytes).collect());
        self.write(key(COMMAND, image, &number.to_be_bytes()), Some(words.encode()))
    }

    /// Returns a command of an image, or `None` after its last one.
    pub(super) fn command(&self, image: u64, number: u64) -> Result<Option<Words>, Failure> {
        let Some(encoded) = self.read(&key(COMMAND, image, &number.to_be_bytes()))? else { return Ok(None) };
        let Ok(Reply::Array(words)) = Reply::decode(encoded) else {
            return Err(unusable("a value is corrupt"));
        };
        Ok(words
            .into_iter()
            .map(|word| if let Reply::Bytes(word) = word { Some(word) } else { None })
            .collect())
    }

    /// The number of keys that have joined a group, including any that have left it since.
    pub(super) fn size(&self, group: u64) -> Result<u64, Failure> {
        let size = self.read(&key(SIZE, group, &[]))?;
        Ok(size.and_then(|size| size.first_chunk().copied()).map_or(1, u64::from_be_bytes))
    }

    fn move_to(&mut self, group: u64, record: Record) -> Result<(), Failure> {
        self.insert(&Record { group, ..record.clone() }, Some(&record))
    }

    fn read(&self, key: &[u8]) -> Result<Option<Bytes>, Failure> {
        self.buffer.get(key).map_or_else(|| self.store.get(key).map_err(unusable), |value| Ok(value.clone()))
    }

    fn scan(&mut self, cursor: &Cursor, count: usize) -> Result<Vec<(Bytes, Bytes)>, Failure> {
        self.flush()?;
        let mut pairs = Vec::new();
        let mut visit = |key, value| {
            pairs.push((key, value));
            pairs.len() < count
        };
        self.store.scan(&cursor.from, &cursor.to, &mut visit).map_err(unusable)?;
        Ok(pairs)
    }

    fn write(&mut self, key: Bytes, value: Option<Bytes>) -> Result<(), Failure> {
        self.buffer_bytes += key.len() + value.as_ref().map_or(0, Bytes::len);
        self.buffer.insert(key, value);
        if self.buffer_bytes < BUFFER_BYTES { Ok(()) } else { self.flush() }
    }

    fn flush(&mut self) -> Result<(), Failure> {
        if self.buffer.is_empty() {
            return Ok(());
        }
        self.batches += 1;
        self.buffer_bytes = 0;
        let batch = mem::take(&mut self.buffer).into_iter().collect();
        self.store.write(Index(self.batches), batch).map_err(unusable)
    }
}

fn name(database: Database, key: &[u8]) -> Vec<u8> {
    match key.split_at_checked(NAME_BYTES_MAX) {
        Some((start, rest)) => [&[database.number()], start, &Sha256::digest(rest)[..]].concat(),
        None => [&[database.number()], key].concat(),
    }
}

fn record_key(name: &[u8]) -> Bytes {
    [&[RECORD], name].concat().into()
}

fn key(kind: u8, id: u64, rest: &[u8]) -> Bytes {
    [&[kind][..], &id.to_be_bytes(), rest].concat().into()
}

fn decode(encoded: Bytes) -> Result<Record, Failure> {
    Record::decode(encoded).ok_or_else(|| unusable("a record is corrupt"))
}

fn unusable(error: impl Display) -> Failure {
    Failure::new(format_args!("cannot keep the list of keys in TMPDIR: {error}"))
}
