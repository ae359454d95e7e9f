//! A connection's view of the requests that are waiting behind its current one.

use std::{collections::VecDeque, mem, sync::Arc, time::Instant};

use pontoon_kv::Command;
use pontoon_replica::{KeyHash, written_key_hashes};

use crate::{
    notify::{Place, QueuedWrites},
    transaction::Scanner,
};

/// Maximum number of a connection's keys in the table, so that it can't displace the others'.
const KEYS_MAX: usize = 1_024;

/// The connection's part of the [`QueuedWrites`], and the places at which its requests arrived.
///
/// Invariant: `arrivals`, `seen` and `reported` are in ascending order.
pub(super) struct Lookahead {
    table: Arc<QueuedWrites>,
    owner: Place,
    /// The arrival of the current request, if it has been previewed or has had to wait.
    arrival: Option<Place>,
    /// The arrivals of the previewed requests behind it.
    arrivals: VecDeque<Place>,
    /// Is positioned after the last previewed request.
    pub(super) scanner: Scanner,
    /// The keys of the writes that have arrived here.
    seen: VecDeque<Place>,
    /// The keys of the writes that a proxy is holding back.
    reported: VecDeque<(KeyHash, Place)>,
    /// The keys that leave the table once the core has the latest requests.
    ended: Vec<Place>,
    pub(super) wait: Wait,
}

/// Whether the current request is a read that waits for another connection's queued write.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Wait {
    None,
    Until(Instant),
    /// The read has waited, but isn't known to be held any longer.
    Interrupted,
}

impl Lookahead {
    pub(super) fn new(table: Arc<QueuedWrites>, scanner: Scanner) -> Lookahead {
        Lookahead {
            owner: table.new_owner(),
            table,
            arrival: None,
            arrivals: VecDeque::new(),
            scanner,
            seen: VecDeque::new(),
            reported: VecDeque::new(),
            ended: Vec::new(),
            wait: Wait::None,
        }
    }

    pub(super) fn owner(&self) -> Place {
        self.owner
    }

    /// Number of previewed requests that haven't become the current one.
    pub(super) fn previews(&self) -> usize {
        self.arrivals.len()
    }

    /// Returns the current request's place in the order of arrival. A proxy may send a read late,
    /// but it had arrived there before the writes that are still behind it.
    pub(super) fn arrival(&self) -> Place {
        let here = self.arrival.unwrap_or_else(|| self.table.end());
        self.reported.front().map_or(here, |(_, place)| here.min(*place))
    }

    pub(super) fn has_seen_writes(&self) -> bool {
        !self.seen.is_empty()
    }

    pub(super) fn has_reported_writes(&self) -> bool {
        !self.reported.is_empty()
    }

    /// Records that another request is waiting. Its writes must be added next.
    pub(super) fn on_preview(&mut self) {
        self.arrivals.push_back(self.table.end());
    }

    /// Makes the next request the current one. Returns whether it was previewed.
    pub(super) fn on_next_request(&mut self) -> bool {
        self.wait = Wait::None;
        self.arrival = self.arrivals.pop_front();
        self.arrival.is_some()
    }

    /// Fixes the current request's arrival. Returns false if it was already known.
    pub(super) fn on_delay(&mut self) -> bool {
        let is_new = self.arrival.is_none();
        self.arrival.get_or_insert_with(|| self.table.end());
        is_new
    }

    pub(super) fn add_seen(&mut self, write: &Command, now: Instant) {
        let keys = written_key_hashes(write).take(self.room());
        self.seen.extend(keys.map(|key| self.table.add(key, self.owner, now)));
    }

    pub(super) fn add_reported(&mut self, write: &Command, now: Instant) {
        let keys = written_key_hashes(write).take(self.room());
        self.reported.extend(keys.map(|key| (key, self.table.add(key, self.owner, now))));
    }

    /// Ends the writes of the current request and of all earlier ones.
    pub(super) fn on_begun(&mut self) {
        let next = self.arrivals.front();
        while let Some(place) = self.seen.pop_front_if(|place| next.is_none_or(|next| *place < *next)) {
            self.ended.push(place);
        }
    }

    /// Ends the reports of a write that has arrived, and those of the earlier writes, which failed.
    pub(super) fn on_submit(&mut self, write: &Command) {
        for key in written_key_hashes(write) {
            let count = self.reported.iter().position(|(own, _)| *own == key).map_or(0, |at| at + 1);
            self.ended.extend(self.reported.drain(..count).map(|(_, place)| place));
        }
    }

    /// Ends the reports that have preceded the current request.
    pub(super) fn on_cleared(&mut self) {
        let end = self.arrival;
        while let Some((_, place)) = self.reported.pop_front_if(|(_, own)| end.is_none_or(|end| *own < end)) {
            self.ended.push(place);
        }
    }

    /// Ends all writes, because they won't be submitted soon.
    pub(super) fn withdraw(&mut self) {
        self.ended.extend(self.seen.drain(..).chain(self.reported.drain(..).map(|(_, place)| place)));
    }

    /// Releases the reads that are waiting for the writes that have ended.
    pub(super) fn flush(&mut self) {
        if !self.ended.is_empty() {
            self.table.remove(mem::take(&mut self.ended));
        }
    }

    fn room(&self) -> usize {
        KEYS_MAX - self.seen.len() - self.reported.len()
    }
}

impl Drop for Lookahead {
    fn drop(&mut self) {
        self.withdraw();
        self.flush();
    }
}
