//! The deadline for an unanswered request.

use std::time::Duration;

use crate::timing::GRACE;

/// A request fails once its link has moved no data for this many timeouts, even if the server is
/// answering heartbeats.
const SILENT_TIMEOUTS_MAX: u32 = 3;

/// The timestamps that determine when a lane's first request times out.
#[derive(Debug, Default)]
pub(super) struct Deadline {
    /// When the last reply arrived, or when the client was last behind on reading its replies.
    pub(super) progress_at: Duration,
    was_client_slow: bool,
    /// When the request was first found to be overdue and not being served.
    doubt_at: Option<Duration>,
    /// The lengths of the link's buffers, and when they last changed.
    buffers: ([usize; 2], Duration),
    /// The time at which a part of a reply last arrived.
    pub(super) receiving_at: Duration,
}

impl Deadline {
    pub(super) fn on_reply(&mut self, now: Duration) {
        self.progress_at = now;
        self.doubt_at = None;
    }

    /// Records whether the client leaves its replies unread, and the lengths of the link's buffers.
    pub(super) fn observe(&mut self, is_client_slow: bool, buffers: [usize; 2], now: Duration) {
        if std::mem::replace(&mut self.was_client_slow, is_client_slow) || is_client_slow {
            self.on_reply(now);
        }
        if self.buffers.0 != buffers {
            if buffers[0] > self.buffers.0[0] {
                self.receiving_at = now;
            }
            self.buffers = (buffers, now);
        }
    }

    /// Returns when the first request reached the head of the queue.
    pub(super) fn began_at(&self, received_at: Duration) -> Duration {
        received_at.max(self.progress_at)
    }

    pub(super) fn is_overdue(&self, (received_at, timeout): (Duration, Duration), now: Duration) -> bool {
        self.overdue_at(received_at, timeout) <= now
    }

    /// Whether the overdue first request must fail. The request keeps waiting while its server is
    /// available, because the server enforces its own timeout.
    pub(super) fn has_passed(
        &mut self,
        (received_at, timeout): (Duration, Duration),
        is_served: bool,
        now: Duration,
    ) -> bool {
        let overdue_at = self.overdue_at(received_at, timeout);
        let is_silent = now >= overdue_at.max(self.buffers.1) + timeout * (SILENT_TIMEOUTS_MAX - 1);
        (is_silent || !is_served) && now >= *self.doubt_at.get_or_insert(now) + GRACE
    }

    /// The time of the next call of [`has_passed`](Self::has_passed).
    pub(super) fn wake_at(&self, (received_at, timeout): (Duration, Duration), now: Duration) -> Duration {
        let times = [Some(self.overdue_at(received_at, timeout)), self.doubt_at.map(|at| at + GRACE)];
        times.into_iter().flatten().filter(|at| *at > now).min().unwrap_or(now + GRACE)
    }

    fn overdue_at(&self, received_at: Duration, timeout: Duration) -> Duration {
        self.began_at(received_at) + timeout.saturating_sub(GRACE)
    }
}
