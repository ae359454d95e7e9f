//! Checks for waste that no reply shows: pages that are read or kept unnecessarily.

use std::{cell::Cell, collections::BTreeMap};

use bytes::Bytes;
use pontoon_kv::{Command, Machine, MemStore, Reader, Reply, StoreError, read};

/// First byte of the store keys of pages, and the length of the part that names their value.
const PAGES: u8 = 3;
const VALUE_BYTES: usize = 9;
/// First bytes of a page with a part of a long value, and of a free page.
const LONG: u8 = 0x80;
const FREE: u8 = 0x81;
/// A value of up to this many bytes has no pages of its own.
const SHORT_BYTES_MAX: u64 = 256;

/// Checks that no small collection consists mostly of free pages. The reaper must have no work.
pub(crate) fn check_free_pages(store: &MemStore) {
    let mut values = BTreeMap::<Bytes, [u64; 2]>::new();
    let mut count = |key: Bytes, page: Bytes| {
        let is_free = matches!(*page, [FREE, _, _, _, _]);
        values.entry(key.slice(..VALUE_BYTES)).or_default()[usize::from(is_free)] += 1;
        true
    };
    store.scan(&[PAGES], &[PAGES + 1], &mut count).unwrap();
    for [in_use, free] in values.into_values() {
        assert!(in_use > 1_024 || free <= 16 + 8 * in_use, "{free} pages are free, and {in_use} in use");
    }
}

/// Checks that a read of a hash or stream returns the long values that it reads. All fields must be
/// short.
pub(crate) fn check_read_pages(machine: &Machine<MemStore>, command: &Command) {
    let reader = CountingReader { store: machine.store(), long_pages: Cell::new(0) };
    let reply = read(&reader, command, &machine.read_context()).unwrap().expect("the log decides");
    let (pages, bytes) = (reader.long_pages.get(), reply.bytes());
    assert!(
        matches!(reply, Reply::Error(_)) || pages <= bytes / SHORT_BYTES_MAX,
        "{pages} pages of long values were read for a reply of {bytes} bytes"
    );
}

struct CountingReader<'a> {
    store: &'a MemStore,
    long_pages: Cell<u64>,
}

impl Reader for CountingReader<'_> {
    fn get(&self, key: &[u8]) -> Result<Option<Bytes>, StoreError> {
        let record = self.store.get(key)?;
        let is_long = key[0] == PAGES && record.as_ref().is_some_and(|page| page.first() == Some(&LONG));
        self.long_pages.set(self.long_pages.get() + u64::from(is_long));
        Ok(record)
    }

    fn scan(
        &self,
        from: &[u8],
        to: &[u8],
        visit: &mut dyn FnMut(Bytes, Bytes) -> bool,
    ) -> Result<(), StoreError> {
        self.store.scan(from, to, visit)
    }
}
