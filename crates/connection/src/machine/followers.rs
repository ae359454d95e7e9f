//! The requests that are queued behind a running [pipelined](crate::Task::pipelined) task.

use std::collections::VecDeque;

use pontoon_resp::{Protocol, Reply};

use super::running::Running;
use crate::{Action, pipeline::REQUEST_BYTES_MAX};

/// Maximum number of followers. A proxy has up to 1,024 requests in flight, and sends `PROXY STATE`
/// after each. Tested by
/// `client_subscription_changes.rs: unconfirmed_changes_are_bounded_and_share_read_indexes`.
const FOLLOWERS_MAX: usize = 2048;

/// A request that has been accepted, and whose replies must wait for earlier ones.
pub(super) enum Follower<S> {
    Task(Box<Running<S>>),
    /// An immediate reply, such as an error, and its protocol if the client wants the reply.
    Reply(Reply, Option<Protocol>),
}

/// Invariant: `bytes` is the memory of all followers.
pub(super) struct Followers<S> {
    queue: VecDeque<Follower<S>>,
    bytes: usize,
}

impl<S> Follower<S> {
    /// Whether an action can become a follower.
    pub(super) fn can_be(action: &Action<S>) -> bool {
        match action {
            Action::Reply(_) | Action::Replies(_) => true,
            Action::Task(task) => task.is_pipelined(),
            Action::Notices(_) | Action::Queued | Action::Request(_) => false,
        }
    }

    fn bytes(&self) -> usize {
        match self {
            Follower::Task(running) => size_of::<Running<S>>() + running.task.bytes,
            Follower::Reply(reply, _) => size_of::<Self>() + reply.bytes() as usize,
        }
    }
}

impl<S> Default for Followers<S> {
    fn default() -> Followers<S> {
        Followers { queue: VecDeque::new(), bytes: 0 }
    }
}

impl<S> Followers<S> {
    pub(super) fn has_room(&self) -> bool {
        self.queue.len() < FOLLOWERS_MAX && self.bytes < REQUEST_BYTES_MAX as usize
    }

    pub(super) fn bytes(&self) -> usize {
        self.bytes
    }

    pub(super) fn push(&mut self, follower: Follower<S>) {
        self.bytes += follower.bytes();
        self.queue.push_back(follower);
    }

    pub(super) fn pop(&mut self) -> Option<Follower<S>> {
        let follower = self.queue.pop_front()?;
        self.bytes -= follower.bytes();
        if self.queue.is_empty() {
            // An idle subscriber shouldn't keep the memory of its largest burst.
            self.queue.shrink_to_fit();
        }
        Some(follower)
    }

    /// Removes the last follower, if it's a task that hasn't begun.
    pub(super) fn take_unstarted(&mut self) -> Option<Box<Running<S>>> {
        let is_unstarted =
            |last: &mut Follower<S>| matches!(last, Follower::Task(running) if !running.has_begun);
        let last = self.queue.pop_back_if(is_unstarted)?;
        self.bytes -= last.bytes();
        if let Follower::Task(running) = last { Some(running) } else { None }
    }

    pub(super) fn tasks_mut(&mut self) -> impl Iterator<Item = &mut Box<Running<S>>> {
        self.queue.iter_mut().filter_map(|follower| match follower {
            Follower::Task(running) => Some(running),
            Follower::Reply(..) => None,
        })
    }
}
