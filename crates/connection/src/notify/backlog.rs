//! A backlog of recently published messages, which lets a proxy move a subscriber to this server
//! without losing any. Every server takes the same messages from the log, so a position is valid on
//! all of them.
//!
//! Keyspace notifications are queued separately. Every write can produce one, so they would
//! otherwise crowd out ordinary messages.

mod saved;

use std::{collections::VecDeque, iter, sync::Arc};

use pontoon_kv::{Index, Message};

use super::subscribers::{Delivery, Ledger, is_key_event};
use crate::protocol::Position;

/// Maximum memory of each queue, in bytes.
pub(super) const BYTES_MAX: usize = 8 << 20;

#[derive(Debug, Default)]
pub(super) struct Backlog {
    published: Queue,
    key_events: Queue,
    /// Every message after this position was added to the queues. `None` if no entry has been
    /// applied since startup or the last snapshot.
    start: Option<Position>,
    /// The position at which this shard was split off, if this process has seen that.
    origin: Option<Position>,
    /// All messages up to this position are delivered.
    pub(super) end: Position,
    /// The position after the latest split that took slots from this shard.
    pub(super) slots_lost_at: Position,
}

#[derive(Debug, Default)]
struct Queue {
    messages: VecDeque<Arc<Delivery>>,
    bytes: usize,
    /// The queue has every message after this position.
    dropped: Position,
}

impl Backlog {
    pub(super) fn push(&mut self, message: &Message, ledger: &Ledger) -> Arc<Delivery> {
        self.end = Position(self.end.max(Position::start_of(message.index)).0 + 1);
        let queue = if is_key_event(&message.channel) { &mut self.key_events } else { &mut self.published };
        let delivery = Delivery::new(message, self.end, ledger);
        queue.push(delivery.clone());
        delivery
    }

    /// Records that all messages up to this entry are delivered.
    pub(super) fn on_applied(&mut self, last: Index) {
        self.end = Position::start_of(Index(last.0 + 1));
        self.start.get_or_insert(self.end);
    }

    /// Records that this entry has split the shard off. The earlier messages are its parent's. The
    /// entry itself removes the keys that have expired during the split, and may report them.
    pub(super) fn on_split_off(&mut self, index: Index) {
        let origin = *self.origin.insert(Position::start_of(index));
        self.start.get_or_insert(origin);
    }

    /// Records that one of the entries so far has given slots to another shard.
    pub(super) fn on_slots_lost(&mut self) {
        self.slots_lost_at = self.end;
    }

    /// Records that the entries up to this one lack some of their keyspace notifications.
    pub(super) fn on_events_dropped(&mut self, last: Index) {
        self.key_events.dropped = Position::start_of(Index(last.0 + 1));
    }

    /// Records that a snapshot has replaced entries, with their messages.
    pub(super) fn on_gap(&mut self) {
        self.start = None;
    }

    /// Returns the earliest position after which this shard's messages are complete, and no split
    /// has moved any of them to another shard.
    pub(super) fn complete_from(&self, with_key_events: bool) -> Option<Position> {
        let events = with_key_events.then_some(self.key_events.dropped);
        let limits = [self.start?, self.slots_lost_at, self.published.dropped];
        limits.into_iter().chain(self.origin).chain(events).max()
    }

    /// Returns the messages after `position`, or `None` if any of them are missing.
    pub(super) fn after(
        &self,
        position: Position,
        with_key_events: bool,
    ) -> Option<impl Iterator<Item = &Arc<Delivery>>> {
        let is_present = position == Position::PRESENT;
        let position = match position {
            Position::ORIGIN => self.origin?,
            Position::PRESENT => self.end,
            position => position,
        };
        if !is_present && !(self.start?..=self.end).contains(&position) {
            return None;
        }
        let mut published = self.published.after(position)?.peekable();
        let events = if with_key_events { Some(self.key_events.after(position)?) } else { None };
        let mut events = events.into_iter().flatten().peekable();
        Some(iter::from_fn(move || {
            let event =
                events.next_if(|own| published.peek().is_none_or(|other| own.position < other.position));
            event.or_else(|| published.next())
        }))
    }
}

impl Queue {
    fn push(&mut self, delivery: Arc<Delivery>) {
        self.bytes += delivery.bytes();
        self.messages.push_back(delivery);
        while self.bytes > BYTES_MAX
            && let Some(oldest) = self.messages.pop_front()
        {
            self.bytes -= oldest.bytes();
            self.dropped = self.dropped.max(oldest.position);
        }
    }

    fn after(&self, position: Position) -> Option<impl Iterator<Item = &Arc<Delivery>>> {
        let first = self.messages.partition_point(|own| own.position <= position);
        (self.dropped <= position).then(|| self.messages.range(first..))
    }
}

#[cfg(test)]
mod tests {
    use pontoon_kv::Audience;

    use super::*;

    fn publish(backlog: &mut Backlog, index: u64, bytes: usize) -> Position {
        send(backlog, "c", index, bytes)
    }

    fn send(backlog: &mut Backlog, channel: &'static str, index: u64, bytes: usize) -> Position {
        let channel = channel.into();
        let text = vec![0; bytes].into();
        backlog.push(
            &Message { index: Index(index), audience: Audience::Channel, channel, text },
            &Ledger::default(),
        );
        backlog.end
    }

    #[test]
    fn key_events_keep_their_order_and_displace_no_message() {
        const EVENT: &str = "__keyevent@0__:set";
        let mut backlog = Backlog::default();
        backlog.on_applied(Index(4));
        let start = backlog.end;
        let lengths = |backlog: &Backlog, with_key_events| {
            Some(
                backlog
                    .after(start, with_key_events)?
                    .map(|found| found.message.text.len())
                    .collect::<Vec<_>>(),
            )
        };
        for (bytes, channel) in ["c", EVENT, EVENT, "c", EVENT].into_iter().enumerate() {
            send(&mut backlog, channel, 5, bytes);
        }
        assert_eq!(lengths(&backlog, true), Some(vec![0, 1, 2, 3, 4]));
        send(&mut backlog, EVENT, 6, BYTES_MAX);
        assert_eq!([true, false].map(|with| lengths(&backlog, with)), [None, Some(vec![0, 3])]);
    }

    #[test]
    fn a_new_shard_has_none_of_its_parents_messages() {
        let mut backlog = Backlog::default();
        let count = |backlog: &Backlog| backlog.after(Position::ORIGIN, true).map(Iterator::count);
        backlog.on_applied(Index(4));
        assert_eq!(count(&backlog), None);
        backlog.on_split_off(Index(6));
        for index in [5, 6, 7] {
            publish(&mut backlog, index, 1);
        }
        assert_eq!(count(&backlog), Some(2));
        publish(&mut backlog, 8, BYTES_MAX);
        assert_eq!(count(&backlog), None);
    }

    #[test]
    fn a_backlog_with_a_gap_returns_no_messages() {
        let mut backlog = Backlog::default();
        let count = |backlog: &Backlog, position| backlog.after(position, true).map(Iterator::count);
        let before_start = publish(&mut backlog, 5, 1);
        backlog.on_applied(Index(5));
        let [first, second] = [1, BYTES_MAX / 2].map(|bytes| publish(&mut backlog, 6, bytes));
        assert_eq!([before_start, first, second].map(|at| count(&backlog, at)), [None, Some(1), Some(0)]);
        publish(&mut backlog, 7, BYTES_MAX / 2);
        assert_eq!([first, second].map(|at| count(&backlog, at)), [None, Some(1)]);
        backlog.on_gap();
        backlog.on_applied(Index(20));
        assert_eq!(count(&backlog, second), None);
    }
}
