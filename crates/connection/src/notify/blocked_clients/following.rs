//! Decides which blocked client follows a [push](super::pushes) into the log.
//!
//! A client is *served* while its attempt is in flight and has every reason to succeed. Later
//! attempts come after it in the log, so they needn't leave it an element. Pushes go to the unserved
//! clients in order of arrival.

use std::{task::Waker, time::Instant};

use pontoon_kv::{
    Command,
    blocking::{Miss, Source},
};

use super::{BlockedClient, BlockedClients, Client, QueueKey, State, pushes::Hint};

/// Only this many clients at the head of a queue may follow, which limits the cost of a push.
const FOLLOWERS_MAX: usize = 128;

/// Maximum number of a command's keys that are examined.
const PUSHES_PER_COMMAND_MAX: usize = 64;

/// An idle client that should follow a push. Wake it once that push is on its way to the core.
#[derive(Debug)]
pub struct Follower {
    /// The number of the client's connection, as given to
    /// [`wait_for_data`](crate::blocking::wait_for_data).
    pub connection: u32,
    /// Resumes the client's blocking command.
    pub waker: Waker,
}

/// A client's attempt while it's in flight.
#[derive(Debug)]
pub(super) struct Attempt {
    since: Instant,
    /// Whether the client counts as served.
    serves: bool,
    /// The push that the attempt follows.
    push: Option<(QueueKey, Hint)>,
}

/// Why a client makes an attempt, if not to follow a push.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Reason {
    /// A count has found an element for it.
    Counted,
    /// A consumer has just arrived. It isn't blocked yet, so it has no place to lose.
    Arrival,
    /// A blocked consumer tries again without a count.
    Retry,
}

impl BlockedClients {
    /// Records the pushes among commands that are about to be submitted, and returns the clients
    /// that should follow them.
    pub fn on_submit<'a>(&self, commands: impl IntoIterator<Item = &'a Command>) -> Vec<Follower> {
        let mut followers = Vec::new();
        for command in commands {
            for push in command.pushes().take(PUSHES_PER_COMMAND_MAX) {
                let State { pushes, queues, clients, looking, .. } = &mut *self.state.lock();
                pushes.add(&push, |queue, earlier| {
                    let Some(queue) = queues.get(queue).filter(|own| earlier < own.clients.len()) else {
                        return;
                    };
                    let heads = queue.clients.iter().take(FOLLOWERS_MAX);
                    let next = heads.filter(|number| !clients[*number].is_served()).nth(earlier);
                    // A client that is looking finds the push when it's done.
                    if let Some(number) = next.filter(|number| !looking.contains(*number)) {
                        let Client { connection, waker, .. } = &clients[number];
                        followers.push(Follower { connection: *connection, waker: waker.clone() });
                    }
                });
            }
        }
        followers
    }
}

impl Client {
    pub(super) fn is_served(&self) -> bool {
        self.attempt.as_ref().is_some_and(|attempt| attempt.serves)
    }
}

impl BlockedClient {
    /// Whether the client should follow a push to its first source. If so, it must make an attempt
    /// now, and that attempt needn't leave elements for this server's other clients.
    pub(crate) fn follow(&self, source: &Source, now: Instant) -> bool {
        let mut state = self.blocked.state.lock();
        let Some(queue) = queues_of(source).find(|queue| state.pushes.has_any(queue)) else { return false };
        let mut reserved = 0_usize;
        for (at, number) in state.ahead(self.number, source).enumerate() {
            let other = &state.clients[&number];
            let is_stuck = |own: &Attempt| now > own.since + state.pushes.limits.attempt_age_max;
            if at + 1 >= FOLLOWERS_MAX || other.attempt.as_ref().is_some_and(is_stuck) {
                return false;
            }
            if !other.is_served() {
                // A client that can't follow would be overtaken.
                if other.first_queue != source.queue {
                    return false;
                }
                reserved = reserved.saturating_add(other.takes);
            }
        }
        let Some(hint) = state.pushes.take(&queue, reserved) else { return false };
        state.set_idle(self.number, false);
        state.client(self.number).attempt =
            Some(Attempt { since: now, serves: hint.is_certain, push: Some((queue, hint)) });
        true
    }

    /// Records an attempt that doesn't follow a push.
    pub(crate) fn begin_attempt(&self, source: &Source, reason: Reason, now: Instant) {
        let mut state = self.blocked.state.lock();
        if reason == Reason::Counted {
            // Nobody else must expect the element that this attempt takes.
            queues_of(source).find_map(|queue| state.pushes.take(&queue, 0));
        }
        state.client(self.number).attempt =
            Some(Attempt { since: now, serves: reason != Reason::Retry, push: None });
    }

    /// Records the result of the client's attempt. Returns whether it had followed a push.
    pub(crate) fn end_attempt(&self, miss: Option<&Miss>) -> bool {
        let mut state = self.blocked.state.lock();
        let attempt = state.client(self.number).attempt.take();
        let Some((queue, hint)) = attempt.and_then(|attempt| attempt.push) else { return false };
        match miss {
            Some(miss) => state.pushes.on_miss(&queue, hint, miss),
            None => state.pushes.on_hit(hint),
        }
        true
    }
}

/// The queues in which a source's clients compete for elements.
pub(super) fn queues_of(source: &Source) -> impl Iterator<Item = QueueKey> {
    source.queue.iter().flat_map(|name| source.store_keys.iter().map(|key| (key.clone(), name.clone())))
}
