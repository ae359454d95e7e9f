//! The end of a request that gets no reply.

use std::time::Duration;

use super::Relay;
use crate::Monitor;

/// Time between the first sign that a request must end, and its end. If the proxy itself has
/// stalled, the replies and a heartbeat arrive meanwhile.
const GRACE: Duration = Duration::from_millis(250);

/// A request ends after this many timeouts in which its link has moved no byte, even if the server
/// answers heartbeats.
const SILENT_TIMEOUTS_MAX: u32 = 3;

/// The times that count for the relay's first request.
#[derive(Debug, Default)]
pub(super) struct Deadline {
    /// The time of the last reply, or the last at which the client didn't take its replies.
    progress_at: Duration,
    was_client_slow: bool,
    /// The time at which the request was first overdue, and not served.
    doubt_at: Option<Duration>,
    /// The lengths of the link's buffers, and the time since which they have these lengths.
    buffers: ([usize; 2], Duration),
}

impl Deadline {
    pub(super) fn on_reply(&mut self, now: Duration) {
        (self.progress_at, self.doubt_at) = (now, None);
    }
}

impl Relay {
    /// The time of the next call of [`advance`](Relay::advance), unless an event comes first.
    pub fn wake_at(&self, now: Duration) -> Option<Duration> {
        let overdue = self.overdue_at().map(|at| if at > now { at } else { now + GRACE });
        let doubt = self.deadline.doubt_at.map(|at| at + GRACE);
        let pause = self.pause.as_ref().map(|(_, until)| *until);
        [overdue, doubt, pause].into_iter().flatten().filter(|at| *at > now).min()
    }

    /// Whether the requests must end with errors. An overdue request goes on while its server
    /// serves, because that server has a timeout of its own.
    pub(super) fn is_late(&mut self, now: Duration, monitor: &Monitor) -> bool {
        let is_client_slow = !self.takes_replies();
        if std::mem::replace(&mut self.deadline.was_client_slow, is_client_slow) || is_client_slow {
            self.deadline.on_reply(now);
        }
        let buffers = [self.from_server.len(), self.to_server.len()];
        if self.deadline.buffers.0 != buffers {
            self.deadline.buffers = (buffers, now);
        }
        let Some(overdue_at) = self.overdue_at().filter(|at| *at <= now) else { return false };
        let is_ready = self.link.as_ref().is_some_and(|link| link.restoring == 0) && !self.lacks_session;
        let is_silent =
            now >= overdue_at.max(self.deadline.buffers.1) + self.timeout * (SILENT_TIMEOUTS_MAX - 1);
        let is_served = is_ready && monitor.is_serving(now) && !is_silent;
        !is_served && now >= *self.deadline.doubt_at.get_or_insert(now) + GRACE
    }

    /// A blocking command is never overdue, because the data that it may have taken would be lost.
    /// Only the lack of a session ends it.
    fn overdue_at(&self) -> Option<Duration> {
        let first = self.requests.front().filter(|first| !first.class.blocks || self.lacks_session)?;
        Some(first.received_at.max(self.deadline.progress_at) + self.timeout.saturating_sub(GRACE))
    }
}
