//! The replies on a link that carries the reads of many clients.

use std::{collections::VecDeque, mem};

use pontoon_resp::{Sink, encode};

use super::{Slot, State};
use crate::protocol::Notice;

/// Encodes each reply as soon as it's known. Replies usually stay in order, and need no label.
/// Otherwise a [`Notice::Seek`] precedes them.
#[derive(Debug)]
pub(super) struct Unordered {
    /// The number of the request whose reply the proxy expects next.
    expected: u32,
    /// The numbers of the requests that have been answered since the last encoding.
    done: Vec<u32>,
}

impl Unordered {
    /// Takes over a pipeline whose `slots` begin with request number `first`.
    pub(super) fn new(first: u32, slots: &VecDeque<Slot>) -> Unordered {
        let done = (0..).zip(slots).filter(|(_, slot)| matches!(slot.state, State::Done(_)));
        Unordered { expected: first, done: done.map(|(at, _)| first.wrapping_add(at)).collect() }
    }

    pub(super) fn on_done(&mut self, number: u32) {
        self.done.push(number);
    }

    /// Records that an empty pipeline has used up a number, which the proxy doesn't count.
    pub(super) fn on_skip(&mut self) {
        self.expected = self.expected.wrapping_add(1);
    }

    /// Returns the number of reply bytes that the slots no longer hold.
    pub(super) fn encode(&mut self, first: u32, slots: &mut VecDeque<Slot>, out: &mut impl Sink) -> usize {
        let mut freed = 0;
        for number in self.done.drain(..) {
            let slot = &mut slots[number.wrapping_sub(first) as usize];
            let (State::Done(reply), Some(protocol)) = (&slot.state, slot.protocol) else { continue };
            if number != self.expected {
                Notice::Seek(number.wrapping_sub(self.expected).cast_signed().into()).encode(out);
            }
            self.expected = number.wrapping_add(1);
            encode(reply, protocol, out);
            freed += mem::replace(&mut slot.state, State::Sent).reply_bytes() - State::Sent.reply_bytes();
        }
        freed
    }
}
