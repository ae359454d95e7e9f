//! Subscription changes that have taken effect, but haven't been confirmed yet.
//!
//! Each change **cuts** the client's messages in two. Those before the cut precede the change's
//! confirmation and are filtered by the old subscriptions, and the others wait for it.
//!
//! ```text
//!            SUBSCRIBE b         UNSUBSCRIBE a
//!  mailbox:  a1 (b1) a2     |    b2 a3 b3     |    (a4) b4        (dropped)
//! ```
//!
//! A cut starts at the change's arrival. If this server was lagging, the cut then moves forward to
//! the change's read index, behind the messages that had already been acknowledged. Later cuts
//! move with it, so the subscriptions are well defined at every position, and a proxy can resume
//! them anywhere. That's why a mailbox keeps receiving a channel's messages until an `UNSUBSCRIBE`
//! is confirmed, although the subscriber stops being counted immediately.

use std::{
    collections::{BTreeMap, BTreeSet, VecDeque},
    sync::Arc,
    task::Waker,
    time::{Duration, Instant},
};

use bytes::Bytes;
use pontoon_kv::{
    Index, Topic,
    mutants::{Mutant, planted},
};
use pontoon_replica::RoundTime;

use super::{Delivery, MESSAGE_OVERHEAD_BYTES, Name, Subscription};
use crate::protocol::Position;

/// Whether a change begins or ends subscriptions.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Direction {
    Subscribe,
    Unsubscribe,
}

/// Whether the oldest change may be confirmed.
pub(crate) enum Readiness {
    Ready,
    /// Ask again when the waker is called, or at this time, if any.
    Wait(Option<Instant>),
    /// The server had no room for the change's patterns, so nothing has changed.
    TooManyPatterns,
}

/// A client's unconfirmed changes.
#[derive(Debug, Default)]
pub(super) struct Pending {
    changes: VecDeque<Change>,
    /// The names that occur in `changes`.
    claims: BTreeMap<Name, Claim>,
    /// No change cuts earlier than this.
    earliest: Cut,
    bytes: usize,
}

#[derive(Debug)]
struct Change {
    direction: Direction,
    topic: Topic,
    /// The claimed names, or `None` if there was no room for them.
    names: Option<Vec<Bytes>>,
    /// The names of a subscription that were neither confirmed nor part of an earlier change. Only
    /// for these can a [replay](super::replay) be sure to repeat no message.
    new_names: BTreeSet<Bytes>,
    cut: Cut,
    /// The server's report must include its changes up to this number before the confirmation.
    number: u64,
    /// The change is confirmed without a report from this time on.
    deadline: Instant,
}

#[derive(Debug)]
struct Claim {
    /// How often the name occurs in the pending changes.
    occurrences: usize,
    /// Whether the latest of those changes subscribes to the name.
    is_counted: bool,
}

/// A point in a client's messages.
#[derive(Debug, Clone, Copy, Default)]
pub(super) struct Cut {
    /// Number of deliveries before the cut. A position isn't enough, because the messages of other
    /// shards have none.
    pub(super) deliveries: u64,
    pub(super) position: Position,
}

impl Pending {
    pub(super) fn bytes(&self) -> usize {
        self.bytes
    }

    fn oldest(&self) -> &Change {
        self.changes.front().expect("a change is pending")
    }
}

impl Subscription {
    /// Whether a change has yet to be confirmed.
    pub fn is_changing(&self) -> bool {
        !self.pending.changes.is_empty()
    }

    /// Lets a change take effect. Unsubscribing from an empty list covers the whole topic.
    pub(crate) fn begin_change(
        &mut self,
        direction: Direction,
        topic: Topic,
        names: &[Bytes],
        deadline: Instant,
    ) {
        let subscribes = direction == Direction::Subscribe;
        let names = if names.is_empty() { self.counted(topic) } else { names.to_vec() };
        let patterns = if subscribes && topic == Topic::Pattern { &names[..] } else { &[] };
        let is_new = |name: &&Bytes| {
            let name = (topic, (*name).clone());
            let is_known = self.names.contains(&name) || self.pending.claims.contains_key(&name);
            subscribes && (!is_known || planted(Mutant::ReplayRepeatsMessages))
        };
        let new_names = names.iter().filter(is_new).cloned().collect();
        let claimed = self.with_room_for(patterns, |own| {
            for name in &names {
                own.claim(&(topic, name.clone()), subscribes);
            }
        });
        let names = claimed.map(|()| names);
        let (cut, number) = (self.present(), self.last_change);
        self.pending.changes.push_back(Change { direction, topic, names, new_names, cut, number, deadline });
    }

    /// Moves the oldest change's cut past the messages up to its read index, which must be applied.
    pub(crate) fn on_read_index(&mut self, index: Index) {
        self.postpone_changes(Position::start_of(Index(index.0 + 1)));
    }

    /// Returns whether the oldest change has been reported, and all messages before its cut have
    /// been taken. The report isn't awaited if the connection `is_closing`.
    pub(crate) fn poll_change(&mut self, waker: &Waker, now: Instant, is_closing: bool) -> Readiness {
        let Change { names: Some(_), number, deadline, .. } = *self.pending.oldest() else {
            return Readiness::TooManyPatterns;
        };
        if !is_closing && now < deadline && !self.subscribers.changes.lock().is_reported(number, waker) {
            return Readiness::Wait(Some(deadline));
        }
        // A proxy that has heard of a split subscribes separately in the new shard. A subscription
        // from before the split would then lack that shard's first messages.
        let slots_lost_at = self.subscribers.backlog.lock().slots_lost_at;
        self.postpone_changes(slots_lost_at);
        if self.has_messages() {
            waker.wake_by_ref();
            return Readiness::Wait(None);
        }
        Readiness::Ready
    }

    /// Returns the messages that the oldest change has missed because it was delayed, either here
    /// or for `age` in a proxy. The change must be [ready](Readiness::Ready).
    pub(crate) fn missed_messages(&self, time: RoundTime, age: Duration) -> VecDeque<Arc<Delivery>> {
        let Change { topic, new_names, .. } = self.pending.oldest();
        let cut = self.next_cut().expect("a change is pending").position;
        match self.subscribers.position_of_request(time, age) {
            Some(sent_at) => self.subscribers.replay(*topic, new_names, sent_at, cut),
            None => VecDeque::new(),
        }
    }

    /// Ends the oldest change, and applies it to the confirmed subscriptions one name at a time.
    /// Returns the client's [counts](Self::counts) after each of `names`.
    pub(crate) fn confirm_change(&mut self, names: &[Bytes]) -> Vec<[usize; 3]> {
        let Change { direction, topic, .. } = *self.pending.oldest();
        let confirm = |name: &Bytes| {
            self.set_confirmed(&(topic, name.clone()), direction == Direction::Subscribe);
            self.counts
        };
        let counts = names.iter().map(confirm).collect();
        self.cancel_change();
        counts
    }

    /// Ends the oldest change, and undoes its effect unless it was confirmed. Later changes stay.
    pub(crate) fn cancel_change(&mut self) {
        let Change { topic, names, .. } = self.pending.changes.pop_front().expect("a change is pending");
        for name in names.into_iter().flatten() {
            self.release(&(topic, name));
        }
        if !self.is_changing() {
            self.pending = Pending::default();
        }
    }

    /// The cut of the oldest change, up to which the client may have its messages.
    pub(super) fn next_cut(&self) -> Option<Cut> {
        let own = self.pending.changes.front()?.cut;
        let earliest = self.pending.earliest;
        Some(Cut {
            deliveries: own.deliveries.max(earliest.deliveries),
            position: own.position.max(earliest.position),
        })
    }

    /// Keeps a name registered until it's [released](Self::release), and sets whether it's counted.
    pub(super) fn claim(&mut self, name: &Name, is_counted: bool) {
        let is_confirmed = self.names.contains(name);
        let claim = self.pending.claims.entry(name.clone()).or_insert_with(|| {
            if !is_confirmed {
                self.subscribers.register(name, &self.mailbox);
            }
            Claim { occurrences: 0, is_counted: is_confirmed }
        });
        claim.occurrences += 1;
        if claim.is_counted != is_counted {
            claim.is_counted = is_counted;
            self.last_change = self.subscribers.changes.lock().add(name, is_counted);
        }
        self.pending.bytes += MESSAGE_OVERHEAD_BYTES;
    }

    /// Ends a claim. After the last one, a name is registered and counted only if it's confirmed.
    pub(super) fn release(&mut self, name: &Name) {
        self.pending.bytes -= MESSAGE_OVERHEAD_BYTES;
        let claim = self.pending.claims.get_mut(name).expect("the name is claimed");
        claim.occurrences -= 1;
        if claim.occurrences > 0 {
            return;
        }
        let is_confirmed = self.names.contains(name);
        if claim.is_counted != is_confirmed {
            self.last_change = self.subscribers.changes.lock().add(name, is_confirmed);
        }
        if !is_confirmed {
            self.subscribers.unregister(name, &self.mailbox);
        }
        self.pending.claims.remove(name);
    }

    /// The names of this topic that the client will have after all pending changes.
    fn counted(&self, topic: Topic) -> Vec<Bytes> {
        let claims = &self.pending.claims;
        let unchanged = self.names(topic).filter(|name| !claims.contains_key(&(topic, (*name).clone())));
        let claimed = claims.iter().filter(|((of, _), claim)| *of == topic && claim.is_counted);
        unchanged.chain(claimed.map(|((_, name), _)| name)).cloned().collect()
    }

    /// The cut behind the latest message.
    fn present(&self) -> Cut {
        // This lock keeps the cut from falling between the deliveries of one message.
        let backlog = self.subscribers.backlog.lock();
        let state = self.mailbox.state.lock();
        Cut { deliveries: state.taken + state.deliveries.len() as u64, position: backlog.end }
    }

    /// Moves the cuts of all pending changes to `position`, unless they are already later.
    fn postpone_changes(&mut self, position: Position) {
        if self.next_cut().is_some_and(|cut| position <= cut.position) {
            return;
        }
        let state = self.mailbox.state.lock();
        let positions = state.deliveries.iter().map(|delivery| delivery.position);
        let earlier = (1..).zip(positions).take_while(|(_, own)| *own <= position);
        let last_local = earlier.filter(|(_, own)| *own != Position::default()).last();
        let deliveries = state.taken + last_local.map_or(0, |(count, _)| count);
        self.pending.earliest = Cut { deliveries, position };
    }
}
