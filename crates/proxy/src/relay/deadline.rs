//! The deadline of a request that gets no reply.

use std::time::Duration;

use crate::timing::GRACE;

/// A request ends after this many timeouts in which its link has moved no byte, even if the server
/// answers heartbeats.
const SILENT_TIMEOUTS_MAX: u32 = 3;

/// The times that count for a lane's first request.
#[derive(Debug, Default)]
pub(super) struct Deadline {
    /// The time of the last reply, or the last at which the client didn't take its replies.
    pub(super) progress_at: Duration,
    was_client_slow: bool,
    /// The time at which the request was first overdue, and not served.
    doubt_at: Option<Duration>,
    /// The lengths of the link's buffers, and the time since which they have these lengths.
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

    /// The time since which the first request has had its turn.
    pub(super) fn began_at(&self, received_at: Duration) -> Duration {
        received_at.max(self.progress_at)
    }

    pub(super) fn is_overdue(&self, (received_at, timeout): (Duration, Duration), now: Duration) -> bool {
        self.overdue_at(received_at, timeout) <= now
    }

    /// Whether the first request, which is overdue, must end. It goes on while its server serves,
    /// because that server has a timeout of its own.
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
