//! Lets the checks see the messages that a state machine publishes.

use std::sync::mpsc::Sender;

use pontoon_connection::notify::Notifier;
use pontoon_kv::{Gap, Index, Message, Observer, Touch, WriteBatch};
use pontoon_resp::cluster::SlotRange;

/// A server's real notifier, and a channel that gets a copy of each message.
#[derive(Debug)]
pub(super) struct Tap(pub(super) Notifier, pub(super) Sender<Message>);

impl Observer for Tap {
    fn on_entries(&self, last: Index, changes: &WriteBatch, messages: Vec<Message>) {
        messages
            .iter()
            .for_each(|message| self.1.send(message.clone()).expect("the process has the receiver"));
        self.0.on_entries(last, changes, messages);
    }

    fn on_gaps(&self, last: Index, gaps: Vec<Gap>) {
        self.0.on_gaps(last, gaps);
    }

    fn wants_touches(&self) -> bool {
        self.0.wants_touches()
    }

    fn on_touches(&self, touches: Vec<Touch>) {
        self.0.on_touches(touches);
    }

    fn on_split_off(&self, index: Index) {
        self.0.on_split_off(index);
    }

    fn on_slots_lost(&self, kept: SlotRange) {
        self.0.on_slots_lost(kept);
    }

    fn on_snapshot(&self) {
        self.0.on_snapshot();
    }
}
