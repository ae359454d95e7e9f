//! A subscriber's queue of pending messages.

use std::task::Waker;

use parking_lot::Mutex;

use super::{Delivery, MAILBOX_BYTES_MAX, MESSAGE_OVERHEAD_BYTES};

/// Messages that a connection hasn't taken yet.
#[derive(Debug, Default)]
pub(super) struct Mailbox {
    pub(super) state: Mutex<MailboxState>,
    /// Whether to accept messages from other shards. Proxies don't need them, because they
    /// subscribe in every shard.
    pub(super) is_for_all_shards: bool,
}

#[derive(Debug, Default)]
pub(super) struct MailboxState {
    pub(super) deliveries: Vec<Delivery>,
    bytes: usize,
    /// Reason for disconnecting the subscriber.
    failure: Option<&'static str>,
    /// Whether a shard channel of the subscriber has moved to another shard.
    pub(super) has_lost_channel: bool,
    /// Called at the next change.
    pub(super) waker: Option<Waker>,
}

impl Mailbox {
    pub(super) fn push(&self, delivery: Delivery) {
        let mut state = self.state.lock();
        state.bytes += delivery.1.text.len() + MESSAGE_OVERHEAD_BYTES;
        if state.bytes <= MAILBOX_BYTES_MAX {
            state.deliveries.push(delivery);
        } else {
            state.deliveries = Vec::new();
            state.failure = Some("the client is reading its messages too slowly");
        }
        state.waker.take().into_iter().for_each(Waker::wake);
    }

    pub(super) fn has_failed(&self) -> bool {
        self.state.lock().failure.is_some()
    }

    pub(super) fn fail(&self, reason: &'static str) {
        let mut state = self.state.lock();
        state.failure = Some(reason);
        state.waker.take().into_iter().for_each(Waker::wake);
    }

    /// Takes the messages, or returns the failure. `waker` is called at the next change.
    pub(super) fn take(&self, waker: &Waker) -> Result<Vec<Delivery>, &'static str> {
        let mut state = self.state.lock();
        if let Some(failure) = state.failure {
            return Err(failure);
        }
        state.waker.get_or_insert_with(|| waker.clone());
        state.bytes = 0;
        Ok(std::mem::take(&mut state.deliveries))
    }
}
