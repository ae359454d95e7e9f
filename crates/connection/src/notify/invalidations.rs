//! Invalidations on their way to a connection.

use std::{mem, task::Waker};

use bytes::Bytes;
use parking_lot::Mutex;

/// Maximum memory of the invalidations that a connection hasn't taken, in bytes. Above that, they
/// become one [`Invalidation::All`].
const BYTES_MAX: usize = 1 << 20;
const KEY_OVERHEAD_BYTES: usize = 64;

/// A message that tells a client to remove keys from its cache.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) enum Invalidation {
    Keys(Vec<Bytes>),
    All,
}

/// The invalidations that a connection hasn't taken yet. Any thread may add some.
#[derive(Debug, Default)]
pub struct Mailbox(Mutex<State>);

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
    /// Reports that the connection has ended.
    pub fn close(&self) {
        *self.0.lock() = State { is_closed: true, ..State::default() };
    }

    pub(crate) fn push(&self, invalidation: Invalidation) {
        let mut state = self.0.lock();
        if state.is_closed || state.invalidations.first() == Some(&Invalidation::All) {
            return;
        }
        if state.invalidations.is_empty() {
            state.waker.iter().for_each(Waker::wake_by_ref);
        }
        state.bytes += invalidation.bytes();
        match state.bytes > BYTES_MAX {
            true => state.invalidations = vec![Invalidation::All],
            false => state.invalidations.push(invalidation),
        }
    }

    pub(crate) fn mark_as_target(&self) {
        let mut state = self.0.lock();
        state.is_target = true;
        state.waker.iter().for_each(Waker::wake_by_ref);
    }

    pub(crate) fn is_closed(&self) -> bool {
        self.0.lock().is_closed
    }

    /// Takes the invalidations, and returns whether the connection is the target of a `REDIRECT`.
    /// `waker` is called when more arrive.
    pub(crate) fn take(&self, waker: &Waker) -> (Vec<Invalidation>, bool) {
        let mut state = self.0.lock();
        state.waker.get_or_insert_with(|| waker.clone());
        state.bytes = 0;
        (mem::take(&mut state.invalidations), state.is_target)
    }
}
