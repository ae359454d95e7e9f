//! Predicts when a blocked client's attempt will find an element, without counting first.
//!
//! A client that *follows* a push submits its attempt right behind that push, so that both share a
//! commit. This table only holds hints: the log decides who gets what, and a client that doesn't
//! follow is woken when the push is applied. A wrong hint costs a failed attempt in the log, so the
//! writes that cause those are ignored for exponentially growing stretches.

use std::{collections::BTreeMap, time::Duration};

use bytes::Bytes;
use pontoon_kv::blocking::{Miss, Push};

use super::QueueKey;

/// Number of [`Backoff`]s. Origins that collide share one, which keeps the table's size fixed.
const BACKOFFS: usize = 1024;

/// Number of queues without clients that the table has room for. Their workers are probably busy
/// with a job, and will be back.
const VACANT_QUEUES: usize = 1024;

/// Maximum number of a key's queues, such as its consumer groups, that learn of a push.
const QUEUES_PER_KEY_MAX: usize = 64;

/// Limits on following pushes into the log. No guarantee depends on them.
#[derive(Debug, Clone, Copy)]
pub struct FollowLimits {
    /// Maximum number of similar writes that are ignored after a failed attempt.
    pub skips_max: u32,
    /// Nobody follows while an earlier client's attempt is older than this. An attempt can't be
    /// withdrawn, so a server that has lost its quorum would otherwise tie up a client per push.
    pub attempt_age_max: Duration,
}

/// The submitted pushes for which no client has made an attempt yet.
#[derive(Debug)]
pub(super) struct Pushes {
    queues: BTreeMap<QueueKey, Expected>,
    backoffs: Vec<Backoff>,
    pub(super) limits: FollowLimits,
}

/// What a follower needs to remember about its push.
#[derive(Debug, Clone, Copy)]
pub(super) struct Hint {
    /// See [`Push::is_certain`].
    pub(super) is_certain: bool,
    /// Position of the [`Backoff`] for the push's [origin](Push::origin).
    backoff: usize,
}

/// The pushes to one queue.
#[derive(Debug, Default)]
struct Expected {
    /// The number of certain pushes, and the hint for the latest one.
    certain: Option<(usize, Hint)>,
    /// The latest uncertain push. Those don't add up, because most of them may add nothing.
    uncertain: Option<Hint>,
}

#[derive(Debug, Clone, Copy, Default)]
struct Backoff {
    /// Number of pushes to ignore after a miss. A miss quadruples it and a hit halves it, so it
    /// stays low only while at least two thirds of the attempts succeed.
    penalty: u32,
    /// Number of pushes that are still to be ignored.
    skips: u32,
}

impl Default for FollowLimits {
    fn default() -> FollowLimits {
        FollowLimits { skips_max: 255, attempt_age_max: Duration::from_millis(100) }
    }
}

impl Default for Pushes {
    fn default() -> Pushes {
        Pushes {
            queues: BTreeMap::new(),
            backoffs: vec![Backoff::default(); BACKOFFS],
            limits: FollowLimits::default(),
        }
    }
}

impl Pushes {
    /// Starts to record the pushes to a queue. Occasionally forgets the queues that aren't among the
    /// `occupied` ones.
    pub(super) fn watch<T>(&mut self, queue: QueueKey, occupied: &BTreeMap<QueueKey, T>) {
        if self.queues.len() > 2 * occupied.len() + VACANT_QUEUES {
            self.queues.retain(|queue, _| occupied.contains_key(queue));
        }
        self.queues.entry(queue).or_default();
    }

    /// Records a push. For each queue that expects it, calls `on_expected` with the number of
    /// unserved clients that come before the one who should follow it.
    pub(super) fn add(&mut self, push: &Push<'_>, mut on_expected: impl FnMut(&QueueKey, usize)) {
        let from_key = self.queues.range_mut((push.store_key.clone(), Bytes::new())..);
        let of_key = from_key.take_while(|((key, _), _)| *key == push.store_key);
        for (queue, expected) in of_key.take(QUEUES_PER_KEY_MAX) {
            let hint =
                Hint { is_certain: push.is_certain, backoff: push.origin(&queue.1) as usize % BACKOFFS };
            let backoff = &mut self.backoffs[hint.backoff];
            if backoff.skips > 0 {
                backoff.skips -= 1;
            } else if hint.is_certain {
                let earlier = expected.certain.map_or(0, |(count, _)| count);
                expected.certain = Some((earlier + 1, hint));
                on_expected(queue, earlier);
            } else {
                expected.uncertain = Some(hint);
                on_expected(queue, 0);
            }
        }
    }

    /// Whether any push to this queue is expected.
    pub(super) fn has_any(&self, queue: &QueueKey) -> bool {
        self.queues.get(queue).is_some_and(|own| own.certain.is_some() || own.uncertain.is_some())
    }

    /// Removes a push for an attempt, unless that would leave fewer than `reserved` elements.
    pub(super) fn take(&mut self, queue: &QueueKey, reserved: usize) -> Option<Hint> {
        let expected = self.queues.get_mut(queue)?;
        match expected.certain {
            Some((count, hint)) if count > reserved => {
                expected.certain = (count > 1).then_some((count - 1, hint));
                Some(hint)
            }
            _ => expected.uncertain.take_if(|_| reserved == 0),
        }
    }

    /// Records that an attempt has followed this hint successfully.
    pub(super) fn on_hit(&mut self, hint: Hint) {
        self.backoffs[hint.backoff].penalty /= 2;
    }

    /// Records that an attempt has followed this hint in vain.
    pub(super) fn on_miss(&mut self, queue: &QueueKey, hint: Hint, miss: &Miss) {
        if let Some(expected) = self.queues.get_mut(queue) {
            *expected = Expected::default();
        }
        let backoff = &mut self.backoffs[hint.backoff];
        backoff.penalty = match miss {
            // Another server's clients are waiting, too. They can't compete with a follower, and
            // would get only the few elements that they claim.
            Miss::LeftForOthers => self.limits.skips_max,
            Miss::Empty | Miss::SourceFailed(_) => {
                backoff.penalty.saturating_mul(4).saturating_add(3).min(self.limits.skips_max)
            }
        };
        backoff.skips = backoff.penalty;
    }
}
