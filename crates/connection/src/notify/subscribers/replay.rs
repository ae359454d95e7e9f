//! Gives a delayed subscription the messages that were published after the client sent it.
//!
//! A subscription begins at its read index, which an election can delay past messages that the
//! client has caused since. The server works out the cluster time of the request, and replays the
//! later entries' messages from the backlog. That time errs on the late side by the request's
//! travel time to the leader, so it admits no message that had already been acknowledged, unless
//! the cluster clock has run slow in between.

use std::{
    collections::{BTreeSet, VecDeque},
    sync::Arc,
    time::Duration,
};

use bytes::Bytes;
use pontoon_kv::{
    Audience, ClusterTime, Entry, Index, Topic,
    glob::matches_within,
    mutants::{Mutant, planted},
};
use pontoon_replica::RoundTime;

use super::{COMPARED_MIN, Delivery, Subscribers, may_get_key_events};
use crate::protocol::Position;

/// A subscription that has waited for less than this begins when its round reached the leader,
/// which doesn't depend on the speed of any clock.
pub const REPLAY_DELAY_MIN: Duration = Duration::from_millis(5);

/// Only the newest messages up to this size are replayed, because each subscriber gets a copy.
/// Tested by `client_subscription_changes.rs: a_large_replay_keeps_the_newest_messages`.
const BYTES_MAX: usize = 1 << 20;

/// A busy server remembers the entries of this many milliseconds.
const TIMES_MAX: usize = 16_384;

/// The first entry of each recent millisecond of cluster time, in ascending order.
#[derive(Debug, Default)]
pub(super) struct EntryTimes(VecDeque<(ClusterTime, Index)>);

impl Subscribers {
    /// Remembers when these entries were logged. Call this before they are applied.
    pub fn on_committed(&self, entries: &[Entry]) {
        let times = &mut self.entry_times.lock().0;
        for entry in entries {
            if times.back().is_none_or(|(last, _)| *last < entry.clock) {
                if times.len() == TIMES_MAX {
                    times.pop_front();
                }
                times.push_back((entry.clock, entry.index));
            }
        }
    }

    /// Returns the position at which a request was sent, `age` before it reached this server, or
    /// `None` if it needs no replay.
    pub(super) fn position_of_request(&self, time: RoundTime, age: Duration) -> Option<Position> {
        let delay = time.delay.saturating_add(age);
        let delay_ms = if delay < REPLAY_DELAY_MIN { 0 } else { delay.as_millis().try_into().ok()? };
        let sent_at = ClusterTime(time.clock.0.saturating_sub(delay_ms));
        if sent_at == ClusterTime(0) || planted(Mutant::ReplaySkipsMessages) {
            return None;
        }
        let times = &self.entry_times.lock().0;
        let (_, first) = times.get(times.partition_point(|(clock, _)| *clock <= sent_at))?;
        Some(Position::start_of(*first))
    }

    /// Returns the messages for these names after position `from`, up to and including `to`. If the
    /// backlog or a limit doesn't allow all of them, the oldest are left out, so there is no gap.
    pub(super) fn replay(
        &self,
        topic: Topic,
        names: &BTreeSet<Bytes>,
        from: Position,
        to: Position,
    ) -> VecDeque<Arc<Delivery>> {
        let with_key_events = names.iter().any(|name| may_get_key_events(topic, name));
        let backlog = self.backlog.lock();
        let logged = backlog
            .complete_from(with_key_events)
            .and_then(|earliest| backlog.after(from.max(earliest), with_key_events));
        let (mut replayed, mut bytes, mut compared) = (VecDeque::new(), 0, 0);
        for delivery in logged.into_iter().flatten().take_while(|delivery| delivery.position <= to) {
            let (audience, channel) = (delivery.message.audience, &delivery.message.channel);
            let before = replayed.len();
            if topic == Topic::Pattern && audience == Audience::Channel {
                for pattern in names {
                    compared += 1;
                    if matches_within(pattern, channel, &mut compared, COMPARED_MIN) {
                        replayed.push_back(delivery.for_pattern(pattern));
                    }
                }
            } else if topic == Topic::from(audience) && names.contains(channel) {
                replayed.push_back(delivery.clone());
            }
            if compared > COMPARED_MIN {
                return VecDeque::new();
            }
            bytes += replayed.range(before..).map(|new| new.bytes()).sum::<usize>();
            while bytes > BYTES_MAX
                && let Some(oldest) = replayed.pop_front()
            {
                bytes -= oldest.bytes();
            }
        }
        replayed
    }
}
