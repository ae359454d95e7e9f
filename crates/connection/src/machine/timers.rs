//! Connection timers that span several phases.

use std::time::{Duration, Instant};

use super::Host;
use crate::protocol::{Notice, POSITION_INTERVAL, STATUS_INTERVAL};

/// The connection is closed after being blocked this long solely by a client that isn't reading its
/// replies.
const STALL_TIMEOUT: Duration = Duration::from_secs(60);

/// Minimum delay between a client asking for `MOVING` notifications and receiving one. Client
/// libraries can't move a connection in the middle of its handshake.
const HANDSHAKE_TIME: Duration = Duration::from_millis(200);

#[derive(Debug, Default)]
pub(super) struct Timers {
    /// Set while the connection waits only for the client to read.
    stall_at: Option<Instant>,
    /// When to next send a subscriber's position to its proxy, even if there are no messages.
    position_at: Option<Instant>,
    /// The time at which a router that waits for replies gets the next status.
    status_at: Option<Instant>,
    moving: Moving,
}

/// The push that names this server's successor.
#[derive(Debug, Default, PartialEq, Eq)]
enum Moving {
    /// There's no successor, or the client knows it.
    #[default]
    Nothing,
    /// There's a successor, but the client can't move now.
    Unwanted,
    Due(Instant),
}

impl Timers {
    pub(super) fn on_successor(&mut self) {
        self.moving = Moving::Unwanted;
    }

    /// Names the successor if that is due.
    pub(super) fn advance_moving(&mut self, is_closing: bool, host: &mut impl Host, now: Instant) {
        if self.moving == Moving::Nothing {
            return;
        }
        self.moving = match host.movable_since() {
            None => Moving::Unwanted,
            Some(_) if is_closing => Moving::Nothing,
            Some(since) if now < since + HANDSHAKE_TIME => Moving::Due(since + HANDSHAKE_TIME),
            Some(_) => {
                host.push_successor();
                Moving::Nothing
            }
        };
    }

    /// Schedules the next position update, which is sent along with the messages.
    pub(super) fn advance_position(&mut self, host: &mut impl Host, now: Instant) {
        let (_, recipient) = host.tracking();
        self.position_at = match self.position_at {
            _ if !recipient.is_proxied || !recipient.is_subscriber => None,
            Some(at) if now < at => Some(at),
            _ => Some(host.next_multiple(POSITION_INTERVAL, now)),
        };
    }

    /// Tells a proxy's router that this server is alive, while it owes replies.
    pub(super) fn advance_status(&mut self, is_waiting: bool, host: &mut impl Host, now: Instant) {
        if !is_waiting {
            self.status_at = None;
        } else if self.status_at.is_none_or(|at| at <= now)
            && let Some(status) = host.status()
        {
            Notice::Status(status).encode(host.output());
            self.status_at = Some(now + STATUS_INTERVAL);
        }
    }

    /// Returns whether the client has stalled the connection for too long.
    pub(super) fn advance_stall(&mut self, awaits_client: bool, host: &mut impl Host, now: Instant) -> bool {
        let since = if awaits_client { host.stalled_since() } else { None };
        self.stall_at = since.map(|since| since + STALL_TIMEOUT);
        self.stall_at.take_if(|at| *at <= now).is_some()
    }

    pub(super) fn is_stalled(&self) -> bool {
        self.stall_at.is_some()
    }

    pub(super) fn wake_at(&self) -> Option<Instant> {
        let moving_at = if let Moving::Due(at) = self.moving { Some(at) } else { None };
        [self.stall_at, self.position_at, self.status_at, moving_at].into_iter().flatten().min()
    }
}
