//! Holds back the errors of throttled writes, so that a client can't repeat them in a tight loop.

use std::collections::BTreeMap;

use super::Answers;
use crate::io::{Answer, Ticket};

/// Maximum total size of the writes whose errors are delayed. An unanswered write keeps its share
/// of the driver's admission budget, which other clients need.
const BYTES_MAX: u64 = 4 << 20;

#[derive(Default)]
pub(crate) struct DelayedErrors {
    /// The delays of the writes whose outcomes come next.
    expected: BTreeMap<Ticket, Delay>,
    held: Vec<(Delay, Ticket, Answer)>,
    bytes: u64,
}

struct Delay {
    until: u64,
    bytes: u64,
}

impl DelayedErrors {
    pub(crate) fn len(&self) -> usize {
        self.held.len()
    }

    /// Announces that the answer to a write of this size must wait until a tick.
    pub(crate) fn expect(&mut self, ticket: Ticket, bytes: u64, until: u64) {
        self.expected.insert(ticket, Delay { until, bytes });
    }

    /// Takes the expected answers out of those for a batch of entries.
    pub(crate) fn hold(&mut self, answers: &mut Answers) {
        if self.expected.is_empty() {
            return;
        }
        for (ticket, answer) in std::mem::take(answers) {
            match self.expected.remove(&ticket) {
                Some(delay) if self.bytes + delay.bytes <= BYTES_MAX => {
                    self.bytes += delay.bytes;
                    self.held.push((delay, ticket, answer));
                }
                _ => answers.push((ticket, answer)),
            }
        }
        self.expected.clear();
    }

    /// Delivers the answers whose ticks are due.
    pub(crate) fn release(&mut self, is_due: impl Fn(u64) -> bool, answers: &mut Answers) {
        for (delay, ticket, answer) in self.held.extract_if(.., |(delay, ..)| is_due(delay.until)) {
            self.bytes -= delay.bytes;
            answers.push((ticket, answer));
        }
    }
}
