//! Bounds the memory of a fan-out.
//!
//! Encoding copies a short message for each subscriber, so a connection takes only a small batch,
//! and only once it has sent the previous one. The rest waits in the mailbox as shared references.
//! A long message is never copied.

use std::{
    cmp::Reverse,
    sync::{Arc, atomic::Ordering},
    task::Waker,
};

use super::{Delivery, MAILBOX_BYTES_MAX, Mailboxes, Subscribers, Subscription, TOO_SLOW};
use crate::{notify::backlog, protocol::Position};

/// The total size of the batches, if all subscribers are sending one.
const BATCHES_BYTES: usize = 16 << 20;
const BATCH_BYTES_MIN: usize = 1 << 10;
const BATCH_BYTES_MAX: usize = 64 << 10;

/// How many of its pending messages a connection encodes now.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Portion {
    /// None, because the client hasn't taken the earlier output yet.
    Nothing,
    /// A batch. Ask again when the output is empty, because the waker isn't called for the rest.
    Batch,
    /// All of them, because the subscriptions are about to change or end.
    All,
}

impl Subscribers {
    /// Sets the memory for unread messages in bytes, in addition to the backlog and one mailbox.
    pub fn set_share(&self, bytes: usize) {
        self.share_bytes.store(bytes, Ordering::Relaxed);
    }

    /// Disconnects the subscribers that are furthest behind until the unread messages fit.
    pub(super) fn limit_memory(&self, mailboxes: &Mailboxes) {
        let mut bytes_max =
            self.share_bytes.load(Ordering::Relaxed) + 2 * backlog::BYTES_MAX + MAILBOX_BYTES_MAX;
        if self.ledger.bytes() <= bytes_max {
            return;
        }
        let mut behind = Vec::new();
        for mailbox in mailboxes.values().flatten() {
            let state = mailbox.state.lock();
            behind.push((state.bytes + state.batch_bytes, state.batch_bytes, mailbox));
        }
        behind.sort_unstable_by_key(|(bytes, _, mailbox)| (Reverse(*bytes), Arc::as_ptr(mailbox)));
        behind.dedup_by_key(|(.., mailbox)| Arc::as_ptr(mailbox));
        // A subscriber that is merely sending its latest batch isn't the cause.
        for (_, batch_bytes, mailbox) in
            behind.into_iter().take_while(|(bytes, ..)| *bytes > self.batch_bytes())
        {
            if self.ledger.bytes() <= bytes_max {
                break;
            }
            mailbox.fail(TOO_SLOW);
            // The connection frees its batch only when it next runs.
            bytes_max += batch_bytes;
        }
    }

    /// Changes rarely, because a transport sends equal batches only once.
    fn batch_bytes(&self) -> usize {
        let clients = self.clients.load(Ordering::Relaxed).next_power_of_two();
        (BATCHES_BYTES / clients).clamp(BATCH_BYTES_MIN, BATCH_BYTES_MAX)
    }
}

impl Subscription {
    /// Whether the client's next request may start, because all messages that were pending at the
    /// first call have been encoded. Later messages don't count, or a flood would starve requests.
    pub fn admits_request(&self) -> bool {
        let mut state = self.mailbox.state.lock();
        let ahead = state.ahead_of_request.unwrap_or(state.deliveries.len());
        state.ahead_of_request = (ahead > 0).then_some(ahead);
        ahead == 0
    }

    /// The size of the latest batch in bytes, which isn't part of the client's own memory.
    pub fn batch_bytes(&self) -> usize {
        self.mailbox.state.lock().batch_bytes
    }

    /// Whether messages are ready to be sent to the client.
    pub fn has_messages(&self) -> bool {
        self.mailbox.state.lock().has_any_of_first(self.due_deliveries())
    }

    /// Number of deliveries that needn't wait for a confirmation, including those already taken.
    fn due_deliveries(&self) -> u64 {
        self.next_cut().map_or(u64::MAX, |cut| cut.deliveries)
    }

    /// Takes the messages that precede the next confirmation. `waker` is called when an empty
    /// mailbox gets more. An error is the reason for disconnecting the client.
    pub(crate) fn take(&self, waker: &Waker, portion: Portion) -> Result<Vec<Arc<Delivery>>, &'static str> {
        let bytes_max = match portion {
            Portion::Nothing => 0,
            Portion::Batch => self.subscribers.batch_bytes(),
            Portion::All => usize::MAX,
        };
        let mut state = self.mailbox.state.lock();
        // After `UNSUBSCRIBE`, the client would take a late message for the reply to a request.
        let taken = state.take(waker, bytes_max, self.due_deliveries(), |delivery| self.wants(delivery))?;
        if portion == Portion::Batch {
            state.batch_bytes = taken.iter().map(|delivery| delivery.bytes()).sum();
        }
        Ok(taken)
    }

    /// Like [`take`](Self::take), but also returns the position that the client has caught up to,
    /// unless that is unchanged.
    pub(crate) fn take_up_to(
        &self,
        waker: &Waker,
        portion: Portion,
    ) -> Result<(Vec<Arc<Delivery>>, Option<Position>), &'static str> {
        let backlog = self.subscribers.backlog.lock();
        let taken = self.take(waker, portion)?;
        let state = self.mailbox.state.lock();
        let is_complete = !state.has_any_of_first(self.due_deliveries()) && state.failure.is_none();
        let end = self.next_cut().map_or(backlog.end, |cut| cut.position);
        let position = if is_complete { Some(end) } else { taken.last().map(|last| last.position) };
        Ok((taken, position))
    }
}
