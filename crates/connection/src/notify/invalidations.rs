//! Per-connection queues of pending cache invalidations.

use std::{
    mem,
    sync::atomic::{AtomicBool, Ordering},
    task::Waker,
};

use bytes::Bytes;
use parking_lot::{Mutex, MutexGuard};

/// Memory limit for a connection's pending invalidations, in bytes. Beyond it, they are collapsed
/// into a single [`Invalidation::All`].
const BYTES_MAX: usize = 1 << 20;
/// Memory limit for all connections together, since each may be tracking the same keys.
const TOTAL_BYTES_MAX: usize = 32 << 20;
const KEY_OVERHEAD_BYTES: usize = 64;

/// A message that tells a client to remove keys from its cache.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) enum Invalidation {
    Keys(Vec<Bytes>),
    All,
}

/// A connection's pending invalidations. Any thread may add to the mailbox.
#[derive(Debug, Default)]
pub struct Mailbox {
    state: Mutex<State>,
    /// Changes only under the lock of `state`.
    is_quiet: AtomicBool,
}

#[derive(Debug, Default)]
struct State {
    /// If the first one is [`Invalidation::All`], there are no others.
    invalidations: Vec<Invalidation>,
    bytes: usize,
    waker: Option<Waker>,
    /// Whether a client has ever redirected its invalidations here.
    is_target: bool,
    is_closed: bool,
}

impl Invalidation {
    pub(crate) fn bytes(&self) -> usize {
        match self {
            Invalidation::Keys(keys) => keys.iter().map(|key| key.len() + KEY_OVERHEAD_BYTES).sum(),
            Invalidation::All => KEY_OVERHEAD_BYTES,
        }
    }
}

impl Mailbox {
    /// Marks the connection as closed, discarding pending and future invalidations.
    pub fn close(&self) {
        *self.change() = State { is_closed: true, ..State::default() };
    }

    pub(crate) fn push(&self, invalidation: Invalidation) {
        self.push_among(1, invalidation);
    }

    /// Adds an invalidation, on a server with this many tracking clients.
    pub(crate) fn push_among(&self, clients: usize, invalidation: Invalidation) {
        let mut state = self.change();
        if state.is_closed || state.invalidations.first() == Some(&Invalidation::All) {
            return;
        }
        if state.invalidations.is_empty() {
            state.waker.iter().for_each(Waker::wake_by_ref);
        }
        state.bytes += invalidation.bytes();
        match state.bytes > (TOTAL_BYTES_MAX / clients).clamp(BYTES_MAX / 64, BYTES_MAX) {
            true => state.invalidations = vec![Invalidation::All],
            false => state.invalidations.push(invalidation),
        }
    }

    pub(crate) fn mark_as_target(&self) {
        let mut state = self.change();
        state.is_target = true;
        state.waker.iter().for_each(Waker::wake_by_ref);
    }

    pub(crate) fn is_closed(&self) -> bool {
        self.state.lock().is_closed
    }

    /// Whether [`Mailbox::take`] would have no effect. This is checked before every request, so it
    /// is lock-free.
    pub(crate) fn is_quiet(&self) -> bool {
        self.is_quiet.load(Ordering::Acquire)
    }

    /// Takes the invalidations, and returns whether the connection is the target of a `REDIRECT`.
    /// `waker` is called when more arrive.
    pub(crate) fn take(&self, waker: &Waker) -> (Vec<Invalidation>, bool) {
        let mut state = self.state.lock();
        self.is_quiet.store(!state.is_target, Ordering::Release);
        state.waker.get_or_insert_with(|| waker.clone());
        state.bytes = 0;
        (mem::take(&mut state.invalidations), state.is_target)
    }

    fn change(&self) -> MutexGuard<'_, State> {
        let state = self.state.lock();
        self.is_quiet.store(false, Ordering::Release);
        state
    }
}
