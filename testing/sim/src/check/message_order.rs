//! Subscriptions: a subscriber gets the messages of a channel in the order of the log, without gaps
//! or copies. It gets none whose publisher had its reply before the subscriber asked.

use std::collections::BTreeMap;

use bytes::Bytes;

use super::{Violation, ensure};

const PROPERTY: &str = "a subscriber gets each new message once, in order";

/// The messages of one channel. Each has a unique text.
#[derive(Debug, Default)]
pub(crate) struct MessageOrder {
    /// The position of each message in the channel, if its publisher has learned it.
    positions: BTreeMap<Bytes, i64>,
    latest: i64,
    /// For each subscription: the latest known position at its request, and its messages.
    subscriptions: Vec<(i64, Vec<Bytes>)>,
}

impl MessageOrder {
    pub(crate) fn on_published(&mut self, text: Bytes, position: i64) {
        self.positions.insert(text, position);
        self.latest = self.latest.max(position);
    }

    /// Records the request for a subscription, and returns the subscription's number.
    pub(crate) fn on_subscribe(&mut self) -> usize {
        self.subscriptions.push((self.latest, Vec::new()));
        self.subscriptions.len() - 1
    }

    pub(crate) fn on_message(&mut self, subscription: usize, text: Bytes) {
        self.subscriptions[subscription].1.push(text);
    }

    /// Checks all subscriptions, at the end of a run.
    pub(crate) fn check(&self) -> Result<(), Violation> {
        for (latest, texts) in &self.subscriptions {
            // Each known message tells the position of the subscription's first one.
            let mut first = None;
            for (count, text) in (0..).zip(texts) {
                let Some(position) = self.positions.get(text) else { continue };
                let first = *first.get_or_insert(position - count);
                ensure!(first > *latest, PROPERTY, "message {first} comes for a request after {latest}");
                ensure!(
                    *position == first + count,
                    PROPERTY,
                    "{text:?} is {position}, not {}",
                    first + count
                );
            }
        }
        Ok(())
    }
}
