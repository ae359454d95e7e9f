//! The phases of a connection, from its first request to its end.
//!
//! ```text
//!  Open ◄──► Outage
//!    └────┬────┘
//!         ├──► LastRequest      the client is sent away
//!         ▼         │
//!      Refusing ◄───┘
//!         ▼
//!      Closing ──► Flushing     each phase above may skip to Closing
//!         └──► Cut ◄──┘
//! ```

use std::time::{Duration, Instant};

use pontoon_replica::{NotExecuted, Outage};

use super::Host;
use crate::protocol::Notice;

/// How long a client may stay if it connects while the server is out of service. This is enough
/// time for an operator to run a command.
/// Tested by `connection/tests/phases.rs: a_client_that_connects_during_an_outage_gets_one_second`.
const VISIT_TIME: Duration = Duration::from_secs(1);

/// Minimum duration of [`Phase::LastRequest`], if no request arrives.
const LAST_REQUEST_TIME: Duration = Duration::from_millis(100);
/// Idle connections are closed at a rate of about one per millisecond, and all within this time, so
/// that their clients don't reconnect to the other servers at the same moment.
/// Tested by `connection/tests/phases.rs: a_stopping_server_closes_idle_clients_one_by_one`.
const CLOSING_MS_MAX: u64 = 900;
/// A stopping server keeps a proxied subscriber until the proxy has had time to choose another
/// server. Otherwise, the subscriber would have no link meanwhile, and wouldn't be counted.
/// Tested by `connection/tests/phases.rs: a_stopping_server_gives_a_proxy_time_to_move_a_subscriber`.
const MOVE_TIME: Duration = Duration::from_millis(750);

#[derive(Debug)]
pub(super) enum Phase {
    /// Requests are executed.
    Open,
    /// The server is out of service. An idle client loses nothing in a short outage, so it may
    /// stay for a while.
    Outage { outage: Outage, until: Instant },
    /// An idle client must leave, but its next request may already be on the wire. Refusing that
    /// request tells the client that it wasn't executed, whereas closing would leave it in doubt.
    LastRequest { reason: NotExecuted, until: Instant },
    /// The client must find another server. The requests that have arrived are refused.
    Refusing(NotExecuted),
    /// No new requests start, but those in progress may finish.
    Closing(Close),
    /// The last reply is encoded. The connection ends when the client has taken it.
    Flushing,
    /// The connection ends now.
    Cut,
}

/// How a connection closes. Later variants override earlier ones.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Close {
    /// After the last reply. A proxy may move its client to another server.
    Movable,
    /// Like `Abrupt`, but a proxy may retry its requests.
    Evicted,
    /// After the last reply. A proxy must close its client's connection, too.
    Final,
    /// Like `Final`, but only a blocking task delays the end.
    Abrupt,
}

/// How the driver must close a connection.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum End {
    /// All replies have been sent, so the socket can be shut down normally.
    Orderly,
    /// Close immediately, sending only the replies that fit into the socket buffer.
    Abrupt,
}

impl Phase {
    pub(super) fn new(outage: Option<Outage>, now: Instant) -> Phase {
        outage.map_or(Phase::Open, |outage| Phase::Outage { outage, until: now + VISIT_TIME })
    }

    /// Enters or leaves an outage. `until` is ignored if an outage is already in progress.
    pub(super) fn on_outage(&mut self, outage: Option<Outage>, until: Instant) {
        let until = match self {
            Phase::Open => until,
            Phase::Outage { until, .. } => *until,
            _ => return,
        };
        *self = outage.map_or(Phase::Open, |outage| Phase::Outage { outage, until });
    }

    /// Ends the wait for the last request.
    pub(super) fn end_last_request(&mut self) {
        if let Phase::LastRequest { reason, .. } = self {
            *self = Phase::Refusing(reason.clone());
        }
    }

    pub(super) fn refuse(&mut self, reason: NotExecuted) {
        if !self.is_closing() {
            *self = Phase::Refusing(reason);
        }
    }

    pub(super) fn close(&mut self, close: Close) {
        match self {
            Phase::Closing(Close::Final) if close == Close::Evicted => *self = Phase::Closing(Close::Abrupt),
            Phase::Closing(earlier) => *earlier = close.max(*earlier),
            Phase::Flushing if matches!(close, Close::Evicted | Close::Abrupt) => *self = Phase::Cut,
            Phase::Flushing | Phase::Cut => {}
            _ => *self = Phase::Closing(close),
        }
    }

    /// Whether the connection is irreversibly on its way to closing.
    pub(super) fn is_ending(&self) -> bool {
        !matches!(self, Phase::Open | Phase::Outage { .. })
    }

    pub(super) fn is_closing(&self) -> bool {
        matches!(self, Phase::Closing(_) | Phase::Flushing | Phase::Cut)
    }

    pub(super) fn sends_messages(&self) -> bool {
        !matches!(self, Phase::Closing(Close::Evicted | Close::Abrupt) | Phase::Flushing | Phase::Cut)
    }

    pub(super) fn refusal(&self) -> Option<&NotExecuted> {
        match self {
            Phase::LastRequest { reason, .. } | Phase::Refusing(reason) => Some(reason),
            _ => None,
        }
    }

    /// The outage that the connection is in, or that has sent its client away.
    pub(super) fn outage(&self) -> Option<Outage> {
        match (self, self.refusal()) {
            (Phase::Outage { outage, .. }, _) | (_, Some(NotExecuted::OutOfService(outage))) => Some(*outage),
            _ => None,
        }
    }

    /// The time at which the phase ends, if nothing else ends it.
    pub(super) fn until(&self) -> Option<Instant> {
        match self {
            Phase::Outage { until, .. } | Phase::LastRequest { until, .. } => Some(*until),
            _ => None,
        }
    }

    /// Sends the client away if it can't wait for the end of an outage, or has waited long enough.
    /// `has_failed`: a request was refused or has timed out.
    pub(super) fn advance(&mut self, has_failed: bool, is_idle: bool, host: &mut impl Host, now: Instant) {
        match *self {
            Phase::Outage { outage, until } => {
                let (tracking, recipient) = host.tracking();
                // This server may miss messages, and changes of cached keys.
                if has_failed || recipient.is_subscriber || tracking.options().is_some() {
                    tracking.invalidate_all();
                    *self = Phase::Refusing(NotExecuted::OutOfService(outage));
                } else if until <= now {
                    self.send_away(is_idle, host, now);
                }
            }
            Phase::LastRequest { until, .. } if until <= now => self.end_last_request(),
            _ => {}
        }
    }

    /// Makes the client leave, because the server is out of service, or else because it's stopping.
    pub(super) fn send_away(&mut self, is_idle: bool, host: &mut impl Host, now: Instant) {
        if self.is_ending() {
            return;
        }
        let reason = self.outage().map_or(NotExecuted::Stopping, NotExecuted::OutOfService);
        *self = if is_idle {
            let mut time = LAST_REQUEST_TIME + Duration::from_millis(host.place(CLOSING_MS_MAX));
            let (_, recipient) = host.tracking();
            if recipient.is_subscriber && recipient.is_proxied {
                time = time.max(MOVE_TIME);
            }
            Phase::LastRequest { reason, until: now + time }
        } else {
            Phase::Refusing(reason)
        };
    }

    /// Leaves [`Phase::Closing`] once no request is holding it up. A proxy is told when the close
    /// is final, because it would otherwise reconnect.
    pub(super) fn finish(&mut self, is_busy: bool, is_blocked: bool, host: &mut impl Host) {
        let Phase::Closing(close) = *self else { return };
        *self = match close {
            Close::Evicted | Close::Abrupt if !is_blocked => Phase::Cut,
            Close::Movable | Close::Final if !is_busy => Phase::Flushing,
            _ => return,
        };
        if close != Close::Movable && host.is_proxied() {
            let notice = if close == Close::Evicted { Notice::Evicted } else { Notice::Killed };
            notice.encode(host.output());
        }
    }
}
