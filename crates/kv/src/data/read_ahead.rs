//! Reading ahead: a loop that has just waited for the disk loads the records of its next items
//! concurrently. See `docs/internals/design/read-ahead.md` for an overview.
//!
//! Only a lookup itself knows which records it needs, so the loop's next lookups are run on a
//! [`Probe`], which stops each at the first record that isn't in memory. Those records are fetched
//! together, and the lookups run again. They thus wait for the disk once per level of their trees,
//! instead of once per record.
//!
//! Waits differ between replicas, so reading ahead must be invisible. A probe can't change the
//! state or charge steps, and the results and errors of its lookups are dropped.

mod probe;
mod queues;

pub(crate) use self::{
    probe::{Probe, Rehearsal},
    queues::QueueWindows,
};
use super::collection::Records;
use crate::Reader;

/// Number of items that a loop reads ahead at first, if it's sure to reach them.
const WINDOW_FIRST: u32 = 128;
/// Number of requests that a thread reads ahead after a single wait.
const REQUESTS_FIRST: u32 = 32;
/// Maximum number of items that a loop reads ahead.
const WINDOW_MAX: u32 = 256;

/// Decides when a loop reads ahead, and how far.
///
/// The window of items doubles with each wait. No item is in two windows, unless the first was too
/// large, so a loop that waits for unpredictable records does little additional work.
#[derive(Debug, Clone, Copy)]
pub struct ReadAhead {
    /// The thread's [waits](Reader::waits) before the last window was read.
    waits: u32,
    /// Number of upcoming items that the last window has covered.
    covered: u32,
    window: u32,
    /// The size to which the window shrinks when an item beyond it hasn't had to wait.
    warm_window: u32,
}

/// An iterator whose items are [read ahead](ReadAhead).
pub(crate) struct Upcoming<I> {
    items: I,
    ahead: ReadAhead,
}

impl Default for ReadAhead {
    /// Starts a loop over all requests of a thread. It soon forgets a wait, because dry runs of many
    /// requests would take longer than the rare waits that they save.
    fn default() -> ReadAhead {
        ReadAhead { waits: 0, covered: 0, window: REQUESTS_FIRST, warm_window: REQUESTS_FIRST }
    }
}

impl ReadAhead {
    /// Starts a loop that will probably reach all of its items.
    #[inline]
    pub(crate) fn new(state: &dyn Reader) -> ReadAhead {
        ReadAhead { waits: state.waits(), covered: 0, window: WINDOW_FIRST, warm_window: WINDOW_MAX }
    }

    /// Starts a loop whose items are a guess. It reads only as far ahead as it has already come.
    pub(crate) fn for_guesses(state: &dyn Reader) -> ReadAhead {
        ReadAhead { window: 2, ..ReadAhead::new(state) }
    }

    /// Forgets the last window, because other items come next than those that it has covered.
    pub fn on_reordered(&mut self) {
        self.covered = 0;
    }

    /// Call this before each item. `upcoming` starts with that item, and `lookup` reads the records
    /// that an item needs.
    #[inline]
    pub(crate) fn step<T: Clone, R>(
        &mut self,
        state: &dyn Reader,
        upcoming: impl IntoIterator<Item = T>,
        lookup: impl Fn(&mut Probe, T) -> R,
    ) {
        if self.is_due(state) {
            self.read_window(state, upcoming, lookup);
        }
    }

    /// The first half of [`ReadAhead::step`], for a loop whose upcoming items take work to list.
    #[inline]
    pub(crate) fn is_due(&mut self, state: &dyn Reader) -> bool {
        if self.covered > 0 {
            self.covered -= 1;
            return false;
        }
        let has_waited = state.waits() != self.waits;
        if !has_waited {
            self.window = self.window.min(self.warm_window);
        }
        has_waited
    }

    /// The second half of [`ReadAhead::step`].
    #[cold]
    pub(crate) fn read_window<T: Clone, R>(
        &mut self,
        state: &dyn Reader,
        upcoming: impl IntoIterator<Item = T>,
        lookup: impl Fn(&mut Probe, T) -> R,
    ) {
        // If this window has to wait, the next one follows without a wait of its own.
        self.waits = state.waits();
        let items = Vec::from_iter(upcoming.into_iter().take(self.window as usize));
        if items.len() < 2 {
            return;
        }
        let len = items.len() as u32;
        match Probe::rehearse(state, items.len(), &|probe, at| drop(lookup(probe, items[at].clone()))) {
            Rehearsal::Complete => {
                self.window = WINDOW_MAX.min(2 * self.window);
                self.covered = len - 1;
            }
            Rehearsal::TooLarge => {
                self.window = (len / 4).max(2);
                self.covered = self.window - 1;
            }
        }
    }
}

impl<I: Iterator<Item: Clone> + Clone> Upcoming<I> {
    #[inline]
    pub(crate) fn new(records: &impl Records, items: impl IntoIterator<IntoIter = I>) -> Upcoming<I> {
        Upcoming { items: items.into_iter(), ahead: ReadAhead::new(records.unmetered()) }
    }

    /// Like [`Upcoming::new`], for a loop that may end at any item.
    #[inline]
    pub(crate) fn open_ended(records: &impl Records, items: impl IntoIterator<IntoIter = I>) -> Upcoming<I> {
        Upcoming { items: items.into_iter(), ahead: ReadAhead::for_guesses(records.unmetered()) }
    }

    /// Returns the next item. `lookup` reads the records that an item needs.
    #[inline]
    pub(crate) fn next<R>(
        &mut self,
        records: &impl Records,
        lookup: impl Fn(&mut Probe, I::Item) -> R,
    ) -> Option<I::Item> {
        let item = self.items.next()?;
        if self.ahead.is_due(records.unmetered()) {
            let upcoming = [item.clone()].into_iter().chain(self.items.clone());
            self.ahead.read_window(records.unmetered(), upcoming, lookup);
        }
        Some(item)
    }
}
