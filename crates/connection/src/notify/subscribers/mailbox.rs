//! A subscriber's queue of pending messages, which are shared with all other subscribers.

use std::{
    collections::VecDeque,
    mem,
    sync::{
        Arc,
        atomic::{AtomicUsize, Ordering},
    },
    task::Waker,
};

use bytes::Bytes;
use parking_lot::Mutex;
use pontoon_kv::Message;

use super::{MAILBOX_BYTES_MAX, MESSAGE_OVERHEAD_BYTES};
use crate::protocol::Position;

pub(crate) const TOO_SLOW: &str = "the client is reading its messages too slowly";

/// An empty mailbox keeps room for this many messages.
const IDLE_SLOTS_MAX: usize = 16;

/// A message for the subscribers of one channel or pattern.
#[derive(Debug)]
pub(crate) struct Delivery {
    /// The pattern that matched, or `None` for a subscription to the channel itself.
    pub(crate) pattern: Option<Bytes>,
    pub(crate) message: Arc<Message>,
    /// The default for a message of another shard.
    pub(crate) position: Position,
    charge: Charge,
}

/// The memory of all of a server's messages and mailboxes, in bytes. Each message counts once.
#[derive(Debug, Clone, Default)]
pub(crate) struct Ledger(Arc<AtomicUsize>);

/// Counts bytes in a [`Ledger`] until it's dropped.
#[derive(Debug)]
struct Charge(Ledger, usize);

/// A message's channel and text, which count for as long as a connection's output refers to them.
struct Contents {
    bytes: Vec<u8>,
    _charge: Charge,
}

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
    pub(super) deliveries: VecDeque<Arc<Delivery>>,
    /// Number of deliveries that have left the mailbox.
    pub(super) taken: u64,
    /// The capacity of `deliveries`.
    slots: Option<Charge>,
    pub(super) bytes: usize,
    /// The size of the batch that the connection is sending.
    pub(super) batch_bytes: usize,
    /// The number of deliveries that the client's next request is waiting for.
    pub(super) ahead_of_request: Option<usize>,
    /// Reason for disconnecting the subscriber.
    pub(super) failure: Option<&'static str>,
    /// Whether a shard channel of the subscriber has moved to another shard.
    pub(super) has_lost_channel: bool,
    /// Called when the mailbox fails, or stops being empty.
    pub(super) waker: Option<Waker>,
}

impl Delivery {
    /// Copies a message, which would otherwise keep its whole log entry in memory.
    pub(crate) fn new(message: &Message, position: Position, ledger: &Ledger) -> Arc<Delivery> {
        let bytes = [&message.channel[..], &message.text].concat();
        let mut text = Bytes::from_owner(Contents {
            _charge: ledger.charge(bytes.len() + MESSAGE_OVERHEAD_BYTES),
            bytes,
        });
        let message = Arc::new(Message { channel: text.split_to(message.channel.len()), text, ..*message });
        Arc::new(Delivery { pattern: None, message, position, charge: ledger.charge(size_of::<Delivery>()) })
    }

    pub(super) fn for_pattern(&self, pattern: &Bytes) -> Arc<Delivery> {
        Arc::new(Delivery {
            pattern: Some(pattern.clone()),
            message: self.message.clone(),
            position: self.position,
            charge: self.charge.0.charge(size_of::<Delivery>()),
        })
    }

    /// An upper bound on the encoded size.
    pub(crate) fn bytes(&self) -> usize {
        let Message { channel, text, .. } = &*self.message;
        self.pattern.as_ref().map_or(0, Bytes::len) + channel.len() + text.len() + MESSAGE_OVERHEAD_BYTES
    }
}

impl Ledger {
    pub(super) fn bytes(&self) -> usize {
        self.0.load(Ordering::Relaxed)
    }

    fn charge(&self, bytes: usize) -> Charge {
        self.0.fetch_add(bytes, Ordering::Relaxed);
        Charge(self.clone(), bytes)
    }
}

impl Drop for Charge {
    fn drop(&mut self) {
        self.0.0.fetch_sub(self.1, Ordering::Relaxed);
    }
}

impl AsRef<[u8]> for Contents {
    fn as_ref(&self) -> &[u8] {
        &self.bytes
    }
}

impl Mailbox {
    pub(super) fn push(&self, delivery: &Arc<Delivery>) {
        let mut state = self.state.lock();
        if state.failure.is_some() {
            return;
        }
        state.bytes += delivery.bytes();
        if state.bytes + state.batch_bytes > MAILBOX_BYTES_MAX {
            return state.fail(TOO_SLOW);
        }
        let len = state.deliveries.len();
        if len == state.deliveries.capacity() {
            state.deliveries.reserve_exact((len / 4).max(4));
            state.slots = Some(delivery.charge.0.charge(state.deliveries.capacity() * size_of_val(delivery)));
        }
        state.deliveries.push_back(delivery.clone());
        if len == 0
            && let Some(waker) = state.waker.take()
        {
            waker.wake();
        }
    }

    pub(super) fn has_failed(&self) -> bool {
        self.state.lock().failure.is_some()
    }

    pub(super) fn fail(&self, reason: &'static str) {
        self.state.lock().fail(reason);
    }
}

impl MailboxState {
    /// Whether the mailbox still has one of the first `count` deliveries that it has received.
    pub(super) fn has_any_of_first(&self, count: u64) -> bool {
        self.taken < count && !self.deliveries.is_empty()
    }

    /// Takes the oldest wanted messages until they have `bytes_max` or `taken` reaches `taken_max`,
    /// or returns the failure. The deliveries of one message stay together, because a proxy can't
    /// resume between them.
    pub(super) fn take(
        &mut self,
        waker: &Waker,
        bytes_max: usize,
        taken_max: u64,
        is_wanted: impl Fn(&Delivery) -> bool,
    ) -> Result<Vec<Arc<Delivery>>, &'static str> {
        if let Some(failure) = self.failure {
            return Err(failure);
        }
        self.waker.get_or_insert_with(|| waker.clone());
        let mut taken = Vec::<Arc<Delivery>>::new();
        let mut bytes = 0;
        while self.taken < taken_max
            && let Some(next) = self.deliveries.pop_front_if(|next| {
                bytes < bytes_max
                    || taken.last().is_some_and(|last| Arc::ptr_eq(&last.message, &next.message))
            })
        {
            self.taken += 1;
            self.bytes -= next.bytes();
            self.ahead_of_request = self.ahead_of_request.map(|count| count.saturating_sub(1));
            if is_wanted(&next) {
                bytes += next.bytes();
                taken.push(next);
            }
        }
        if self.deliveries.is_empty() && self.deliveries.capacity() > IDLE_SLOTS_MAX {
            self.deliveries = VecDeque::new();
            self.slots = None;
        }
        Ok(taken)
    }

    fn fail(&mut self, reason: &'static str) {
        let failed =
            MailboxState { failure: Some(reason), batch_bytes: self.batch_bytes, ..MailboxState::default() };
        if let Some(waker) = mem::replace(self, failed).waker {
            waker.wake();
        }
    }
}
