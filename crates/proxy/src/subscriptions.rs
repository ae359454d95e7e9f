//! The subscriptions that clients have sent, and that no server has confirmed yet.
//!
//! To await a result, Celery 5.7 subscribes to the channel that has its key's name, and at once
//! reads the key on another connection. Redis executes these in order, but here each subscription
//! change takes a commit, so a burst falls behind, and a result can fall between the read and the
//! subscription. A read of a result therefore waits for its own login's earlier subscription.
//!
//! Other keys never wait, because a busy channel would slow down all readers of its name.

use std::{
    collections::{BTreeMap, VecDeque},
    sync::{Arc, Weak},
    time::Duration,
};

use bytes::Bytes;

use crate::logins::LoginDigest;

/// A part of each result's name, which may follow a configured prefix.
const RESULT: &[u8] = b"celery-task-meta-";
/// Further or longer names delay no reads.
const NAMES_MAX: usize = 4096;
const NAME_BYTES_MAX: usize = 256;
/// The longest delay of a read, which must stay well below a client's timeout.
const WAIT_MAX: Duration = Duration::from_secs(2);
/// An older subscription delays no more reads, because its connection may be stuck.
const AGE_MAX: Duration = Duration::from_secs(10);

#[derive(Debug, Default)]
pub(crate) struct PendingSubscriptions {
    by_name: BTreeMap<(Bytes, Option<LoginDigest>), Wait>,
}

/// A relay's part in the ordering of reads and subscriptions. Requests are identified by position.
#[derive(Debug, Default)]
pub(crate) struct Precedence {
    /// Unanswered subscriptions. Dropping one releases its reads.
    pub(crate) subscriptions: VecDeque<(u64, Arc<()>)>,
    /// The latest read that had to wait.
    pub(crate) read: Option<(u64, Wait)>,
}

impl Precedence {
    /// Forgets the requests before `position`, and returns whether none is left.
    pub(crate) fn on_answered(&mut self, position: u64) -> bool {
        while self.subscriptions.pop_front_if(|(own, _)| *own < position).is_some() {}
        self.read.take_if(|(own, _)| *own < position);
        self.subscriptions.is_empty() && self.read.is_none()
    }
}

#[derive(Debug)]
pub(crate) struct Wait {
    subscription: Weak<()>,
    until: Duration,
}

impl Wait {
    pub(crate) fn is_over(&self, now: Duration) -> bool {
        self.subscription.strong_count() == 0 || self.until <= now
    }
}

impl PendingSubscriptions {
    /// Records a request that subscribes to these names, until the result is dropped.
    pub(crate) fn add(&mut self, names: &[Bytes], login: Option<LoginDigest>, now: Duration) -> Arc<()> {
        let alive = Arc::new(());
        let room = NAMES_MAX - self.by_name.len();
        for name in names.iter().filter(|name| is_result(name)).take(room) {
            let wait = Wait { subscription: Arc::downgrade(&alive), until: now + AGE_MAX };
            // The name is a slice of the client's input.
            self.by_name.insert((Bytes::copy_from_slice(name), login), wait);
        }
        alive
    }

    /// Whether a read with these words might have to wait.
    pub(crate) fn may_delay(&self, read: &[Bytes]) -> bool {
        !self.by_name.is_empty() && matches!(read, [_, key] if is_result(key))
    }

    /// Returns the wait of a read that has just arrived, if any.
    pub(crate) fn delay(&self, read: &[Bytes], login: Option<LoginDigest>, now: Duration) -> Option<Wait> {
        let wait = self.by_name.get(&(read.get(1)?.clone(), login)).filter(|wait| !wait.is_over(now))?;
        Some(Wait { subscription: wait.subscription.clone(), until: now + WAIT_MAX })
    }

    pub(crate) fn forget_ended(&mut self, now: Duration) {
        self.by_name.retain(|_, wait| !wait.is_over(now));
    }
}

fn is_result(name: &[u8]) -> bool {
    name.len() <= NAME_BYTES_MAX && name.windows(RESULT.len()).any(|part| part == RESULT)
}
