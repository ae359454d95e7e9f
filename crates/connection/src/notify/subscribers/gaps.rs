//! Disconnects the subscribers of keyspace notifications that a log entry has dropped.

use pontoon_kv::{
    Gap, Index, Topic,
    glob::matches_within,
    mutants::{Mutant, planted},
};

use super::{COMPARED_MIN, Subscribers, may_get_key_events, may_match_prefix};

const DROPPED: &str = "the client has missed keyspace notifications, because a write produced too many";

impl Subscribers {
    /// Handles the gaps of the entries up to `last`. This must precede the delivery of their
    /// messages, or a proxy could learn a position behind the gaps, and resume from there.
    pub(crate) fn on_gaps(&self, last: Index, gaps: &[Gap]) {
        if planted(Mutant::DroppedEventsIgnored) {
            return;
        }
        if !planted(Mutant::RenewalCrossesGap) {
            self.backlog.lock().on_events_dropped(last);
        }
        for ((topic, name), mailboxes) in self.mailboxes.read().iter() {
            if may_get_key_events(*topic, name) && gaps.iter().any(|gap| concerns(gap, *topic, name)) {
                mailboxes.iter().for_each(|mailbox| mailbox.fail(DROPPED));
            }
        }
    }
}

/// Whether a subscription may have matched a notification in the gap.
fn concerns(gap: &Gap, topic: Topic, name: &[u8]) -> bool {
    match (topic, gap) {
        (Topic::ShardChannel, _) => false,
        (_, Gap::Prefix(prefix)) => may_match_prefix(topic, name, prefix),
        (Topic::Channel, Gap::Channel(channel)) => channel == name,
        (Topic::Pattern, Gap::Channel(channel)) => {
            let mut compared = 0;
            matches_within(name, channel, &mut compared, COMPARED_MIN) || compared > COMPARED_MIN
        }
    }
}
