//! A server's health, as observed through the heartbeats on one connection.

use std::time::Duration;

use pontoon_clerk::{Reply, machine::Endpoint};
use pontoon_connection::protocol::{ApplyState, Condition, CredentialStatus, Role, Status};
use pontoon_kv::mutants::{Mutant, planted};
use pontoon_resp::ErrorCode;

use super::latency::Latency;
use crate::timing::{HEARTBEAT_STALLED_AFTER, STEADY_AFTER, SUSPECT_AFTER, TICK};

/// One in this many heartbeats is padded. Subscribers and blocked clients send no requests that
/// would reveal the loss of large packets.
const PADDED_ONE_IN: u64 = 16;

/// Number of heartbeats that it takes to measure a distance well below a millisecond.
const SURVEY_HEARTBEATS: u64 = 40;

#[derive(Debug, Default)]
pub(super) struct Probe {
    pub(super) endpoint: Endpoint,
    heartbeat: Heartbeat,
    /// Number of heartbeats so far.
    heartbeats: u64,
    /// The time of the heartbeat that the next status answers, if that's certain.
    timed_from: Option<Duration>,
    /// The time from which the server is steady, unless another heartbeat fails or stalls.
    steady_at: Duration,
    /// Time from a heartbeat to its first status, which involves no other server.
    pub(super) round_trips: Latency,
    /// The times from a heartbeat to its reply.
    pub(super) reads: Latency,
    /// The server's latest status, and the time of its arrival.
    pub(super) status: Option<(Status, Duration)>,
    pub(super) served: Option<Served>,
    /// The status that the proxy last reported on this connection.
    pub(super) credentials: CredentialStatus,
    /// Whether the proxy has reported on this connection that it lacks a journal.
    pub(super) is_journal_missing: bool,
    /// Whether the proxy has reported its id on this connection.
    pub(super) has_reported_id: bool,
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
        let is_due = self.next_heartbeat_at(interval).is_some_and(|at| at <= now);
        if is_due {
            self.heartbeat = Heartbeat::InFlight(now);
            self.heartbeats += 1;
            self.timed_from = (self.calls == 0).then_some(now);
        }
        is_due
    }

    /// Returns when the next heartbeat is due, or `None` while one is in flight.
    pub(super) fn next_heartbeat_at(&self, interval: Duration) -> Option<Duration> {
        match self.heartbeat {
            Heartbeat::None => Some(Duration::ZERO),
            Heartbeat::InFlight(_) => None,
            Heartbeat::Answered(sent_at) => Some(sent_at + interval),
        }
    }

    /// Whether there are too few samples yet to tell which zone the server is in.
    pub(super) fn is_new(&self) -> bool {
        self.heartbeats < SURVEY_HEARTBEATS
    }

    /// Returns how much earlier to send a standby heartbeat. At a fixed interval, heartbeats could
    /// always coincide with a server's CPU throttling, which would look like distance.
    pub(super) fn jitter(&self) -> Duration {
        TICK * (self.heartbeats % 4) as u32
    }

    /// Whether the latest heartbeat is padded. The first never is, so that a proxy can start even
    /// if large packets are being lost.
    pub(super) fn is_padded(&self) -> bool {
        self.heartbeats % PADDED_ONE_IN == 2
    }

    pub(super) fn on_status(&mut self, status: Status, now: Duration) {
        self.status = Some((status, now));
        if let Some(sent_at) = self.timed_from.take() {
            self.round_trips.record(sent_at, now);
        }
    }

    pub(super) fn on_served(&mut self, now: Duration) {
        if self.is_stalled(now) {
            self.steady_at = now + STEADY_AFTER;
        }
        let sent_at = self.end_heartbeat();
        self.reads.record(sent_at, now);
        self.served = Some(Served { sent_at, answered_at: now });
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
            _ => "malformed heartbeat reply".to_string(),
        };
        // A server that sends its clients away refuses at once, without a status.
        if ErrorCode::of(&error) == Some(ErrorCode::ReadOnly) {
            self.status = Some((
                Status {
                    role: Role::Leaving,
                    condition: Condition::Healthy,
                    apply_state: ApplyState::Current,
                    connections: 0,
                    connections_max: 0,
                },
                now,
            ));
        }
        self.error = Some(error);
    }

    /// Whether the latest heartbeat failed or is overdue.
    pub(super) fn is_late(&self, now: Duration) -> bool {
        self.error.is_some() || matches!(self.heartbeat, Heartbeat::InFlight(at) if at + SUSPECT_AFTER <= now)
    }

    /// Whether the latest heartbeat has failed, or takes longer than any distance explains.
    pub(super) fn is_stalled(&self, now: Duration) -> bool {
        self.error.is_some()
            || matches!(self.heartbeat, Heartbeat::InFlight(at) if at + HEARTBEAT_STALLED_AFTER <= now)
    }

    /// Whether the server has served its recent heartbeats, and knows of no fault.
    pub(super) fn is_steady(&self, now: Duration) -> bool {
        self.served.is_some()
            && self.steady_at <= now
            && !self.is_stalled(now)
            && matches!(self.role(), Some(Role::Leader | Role::Follower))
            && self.condition() != Condition::Faulty
            && !planted(Mutant::ProxyIgnoresRequests)
    }

    pub(super) fn role(&self) -> Option<Role> {
        self.status.map(|(status, _)| status.role)
    }

    /// The server's self-reported health. A server that hasn't reported yet counts as faulty.
    pub(super) fn condition(&self) -> Condition {
        self.status.map_or(Condition::Faulty, |(status, _)| status.condition)
    }

    /// Whether half of the server's connections are in use.
    pub(super) fn is_half_full(&self) -> bool {
        self.status.is_none_or(|(status, _)| status.connections >= status.connections_max / 2)
    }

    fn end_heartbeat(&mut self) -> Duration {
        self.timed_from = None;
        let Heartbeat::InFlight(sent_at) = self.heartbeat else { unreachable!("a reply has a request") };
        self.heartbeat = Heartbeat::Answered(sent_at);
        sent_at
    }
}
