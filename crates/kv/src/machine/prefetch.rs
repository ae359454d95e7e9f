//! Prefetching warms the store's cache with the records that commands will need. Commands execute
//! one at a time, but prefetches can wait for the disk concurrently.
//!
//! A prefetch changes nothing and ignores errors, so results never depend on it and each replica is
//! free to decide whether to prefetch.

use std::{
    cell::Cell,
    sync::atomic::{AtomicUsize, Ordering},
};

use bytes::Bytes;

use super::applying::Applying;
use crate::{
    Command, Entry, Index, Limits, LongString, Proposal, Proposals, ReadContext, Reader, Reply, StoreError,
    data::overlay::Overlay,
    exec::call::{Budget, Call},
    store::{arena::Arena, layout::head_key},
};

/// Maximum number of keys that are prefetched for one command.
const KEYS_MAX: usize = 256;
/// Maximum number of records that a dry run reads. That's enough to change an element of any
/// collection, which reads each changed page twice.
const DRY_RUN_RECORDS_MAX: usize = 48;
/// Maximum size of the arguments, of a written value, and of the reply of a dry run.
const DRY_RUN_BYTES_MAX: u32 = 16 << 10;
/// Maximum size of the reply of a dry run that may load a long string.
const STRING_REPLY_BYTES_MAX: u64 = LongString::BYTES_MAX as u64 + Reply::PART_BYTES;

/// A unit of prefetching, for one thread.
#[derive(Debug)]
pub struct Prefetch {
    kind: Kind,
    /// The log entry with the command, and the position of its proposal. `None`: a read.
    origin: Option<(Entry, usize)>,
}

#[derive(Debug)]
enum Kind {
    /// Reads the head record with this store key.
    Head(Bytes),
    /// Executes a command and discards its changes. Only the command knows which pages of a
    /// collection it needs.
    DryRun(Command),
}

impl Prefetch {
    /// Returns the prefetches for a read. They may run while the state changes.
    pub fn of_read(command: &Command) -> Vec<Prefetch> {
        assert!(command.is_read(), "a write came in as a read");
        Prefetch::of_command(command, None)
    }

    /// Returns the prefetches for the commands of a log entry.
    pub(crate) fn of_entry(entry: &Entry) -> impl Iterator<Item = Prefetch> {
        let proposals = Proposals::decode(entry.data.clone()).unwrap_or_default();
        proposals.into_iter().enumerate().flat_map(move |(position, proposal)| match proposal {
            Proposal::Server { command, .. } => Prefetch::of_command(&command, Some((entry, position))),
            _ => Vec::new(),
        })
    }

    fn of_command(command: &Command, origin: Option<(&Entry, usize)>) -> Vec<Prefetch> {
        let of_part = |part: &Command| {
            if part.only_key().is_some() && part.bytes() <= DRY_RUN_BYTES_MAX.into() {
                return vec![Kind::DryRun(part.clone())];
            }
            let keys = part.spec().named_keys(part.args()).take(KEYS_MAX);
            keys.map(|key| Kind::Head(head_key(part.database(), key))).collect()
        };
        let parts = command.parts().iter();
        let origin = || origin.map(|(entry, position)| (entry.clone(), position));
        parts.flat_map(of_part).take(KEYS_MAX).map(|kind| Prefetch { kind, origin: origin() }).collect()
    }

    /// Reads the records from `store`.
    pub fn run(&self, store: &dyn Reader, context: &ReadContext) {
        self.run_up_to(DRY_RUN_RECORDS_MAX, store, context);
    }

    /// Like [`Prefetch::run`], but a read outside the log also caches its long string if it fits in
    /// `bytes_left`, which is decremented. Commands in the log don't use cached strings.
    pub fn run_with_strings(&self, store: &dyn Reader, context: &ReadContext, bytes_left: &AtomicUsize) {
        let (Kind::DryRun(command), None) = (&self.kind, &self.origin) else {
            return self.run(store, context);
        };
        let store = FewRecords { store, left: Cell::new(DRY_RUN_RECORDS_MAX), string_bytes_left: bytes_left };
        drop(Call::on_view(command, context, &mut Budget::new(STRING_REPLY_BYTES_MAX, true), &store).run());
    }

    /// Like [`Prefetch::run`], but reads at most `records_max` records.
    pub fn run_up_to(&self, records_max: usize, store: &dyn Reader, context: &ReadContext) {
        let store =
            FewRecords { store, left: Cell::new(records_max), string_bytes_left: &AtomicUsize::new(0) };
        let mut budget = Budget::new(DRY_RUN_BYTES_MAX.into(), true);
        // A command that panics does so in its dry run first.
        let _applying = self.origin.as_ref().map(|(entry, position)| Applying::begin(entry, Some(*position)));
        match &self.kind {
            Kind::Head(key) => drop(store.get(key)),
            Kind::DryRun(command) if command.is_read() => {
                drop(Call::on_view(command, context, &mut budget, &store).run());
            }
            Kind::DryRun(command) => {
                let limits = Limits { value_bytes_max: DRY_RUN_BYTES_MAX, ..context.limits };
                let mut arena = Arena::default();
                let mut state = Overlay::new(&store, context.index, context.databases, &mut arena);
                state.begin(Index(context.index.0 + 1), context.applied);
                drop(Call::in_log(command, &limits, &mut budget, &mut state).run());
            }
        }
    }
}

/// A reader that ends a dry run with an error after some records, or when it reads a range.
struct FewRecords<'a> {
    store: &'a dyn Reader,
    left: Cell<usize>,
    string_bytes_left: &'a AtomicUsize,
}

impl Reader for FewRecords<'_> {
    fn get(&self, key: &[u8]) -> Result<Option<Bytes>, StoreError> {
        self.left.set(self.left.get().checked_sub(1).ok_or(StoreError::Abandoned)?);
        self.store.get(key)
    }

    fn get_cached(&self, _: &[u8]) -> Result<Option<Bytes>, StoreError> {
        Err(StoreError::Abandoned)
    }

    fn long_string(&self, string: LongString) -> Result<Option<Bytes>, StoreError> {
        let take = |left: usize| left.checked_sub(string.bytes());
        match self.string_bytes_left.fetch_update(Ordering::Relaxed, Ordering::Relaxed, take) {
            Ok(_) => self.store.long_string(string),
            Err(_) => Err(StoreError::Abandoned),
        }
    }

    fn scan(&self, _: &[u8], _: &[u8], _: &mut dyn FnMut(Bytes, Bytes) -> bool) -> Result<(), StoreError> {
        Err(StoreError::Abandoned)
    }
}
