//! The router's knowledge of a server, from the heartbeats on one connection.

use std::time::Duration;

use pontoon_clerk::Reply;
use pontoon_connection::protocol::{Role, Status};
use pontoon_resp::ErrorCode;

use super::DOUBT_AFTER;

#[derive(Debug, Default)]
pub(super) struct Probe {
    heartbeat: Heartbeat,
    /// The server's latest status, and the time of its arrival.
    pub(super) status: Option<(Status, Duration)>,
    pub(super) served: Option<Served>,
    /// The error of the latest heartbeat.
    pub(super) error: Option<String>,
    /// Number of unanswered calls about sessions.
    pub(super) calls: usize,
    /// Number of those calls that open a session.
    pub(super) opening: usize,
}

/// The latest heartbeat, with the time at which it was sent.
#[derive(Debug, Default, Clone, Copy)]
enum Heartbeat {
    #[default]
    None,
    InFlight(Duration),
    Answered(Duration),
}

/// The latest heartbeat that the server has executed.
#[derive(Debug, Clone, Copy)]
pub(super) struct Served {
    /// The server has applied all writes that were acknowledged before this time.
    pub(super) sent_at: Duration,
    pub(super) answered_at: Duration,
}

impl Probe {
    /// Returns whether a heartbeat is due, and counts it as sent.
    pub(super) fn begin_heartbeat(&mut self, now: Duration, interval: Duration) -> bool {
        let is_due = match self.heartbeat {
            Heartbeat::None => true,
            Heartbeat::InFlight(_) => false,
            Heartbeat::Answered(sent_at) => sent_at + interval <= now,
        };
        if is_due {
            self.heartbeat = Heartbeat::InFlight(now);
        }
        is_due
    }

    pub(super) fn on_served(&mut self, now: Duration) {
        self.served = Some(Served { sent_at: self.end_heartbeat(), answered_at: now });
        self.error = None;
        // The status is older than the reply.
        if let Some((Status { role: role @ Role::Leaderless, .. }, _)) = &mut self.status {
            *role = Role::Follower;
        }
    }

    pub(super) fn on_refused(&mut self, reply: Reply, now: Duration) {
        self.end_heartbeat();
        let error = match reply {
            Reply::Error(error) => error.into_owned(),
            _ => "its reply to a heartbeat is malformed".to_string(),
        };
        // A server that sends its clients away refuses at once, without a status.
        if ErrorCode::of(&error) == Some(ErrorCode::ReadOnly) {
            self.status = Some((
                Status { role: Role::Leaving, is_busy: false, connections: 0, connections_max: 0 },
                now,
            ));
        }
        self.error = Some(error);
    }

    /// Whether the latest heartbeat has failed, or takes long.
    pub(super) fn is_late(&self, now: Duration) -> bool {
        self.error.is_some() || matches!(self.heartbeat, Heartbeat::InFlight(at) if at + DOUBT_AFTER <= now)
    }

    fn end_heartbeat(&mut self) -> Duration {
        let Heartbeat::InFlight(sent_at) = self.heartbeat else { unreachable!("a reply has a request") };
        self.heartbeat = Heartbeat::Answered(sent_at);
        sent_at
    }
}
