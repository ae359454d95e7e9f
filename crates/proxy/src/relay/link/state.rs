//! The states of a relay's connection to a server.

use std::{sync::Arc, time::Duration};

use bytes::Bytes;
use pontoon_clerk::machine::Endpoint;
use pontoon_connection::protocol::{Position, ReportedState};
use pontoon_kv::NodeId;
use pontoon_resp::FrameParser;

use crate::{
    router::{ReplyCount, Route, RouteId},
    timing::OPEN_TIMEOUT,
};

/// Bounds on the backoff before reconnecting on the same route, which doubles with each failure.
const PAUSE_MIN: Duration = Duration::from_millis(5);
const PAUSE_MAX: Duration = Duration::from_millis(250);

#[derive(Debug)]
pub(in crate::relay) enum State {
    /// There is no connection. A backoff from the previous connection may apply.
    Down(Option<Pause>),
    /// The server hasn't accepted the link yet. `requests` counts the queued requests that restore
    /// the context.
    Opening {
        stream: Stream,
        timeout_at: Duration,
        requests: usize,
    },
    /// The link is waiting for `requests` replies to finish restoring the context. Client requests
    /// wait, so that they can't run as the wrong user or in the wrong database.
    Restoring {
        stream: Stream,
        requests: usize,
    },
    Ready {
        stream: Stream,
        deferred: Deferred,
    },
}

/// A connection to a server, open or not.
#[derive(Debug)]
pub(in crate::relay) struct Stream {
    pub(in crate::relay) id: u64,
    pub(in crate::relay) route: RouteId,
    pub(in crate::relay) server: Endpoint,
    pub(in crate::relay) frames: FrameParser,
    /// Number of links that have failed since the relay's last reply from a server.
    pub(in crate::relay) failures: u32,
    /// Whether the link has ever been ready. Later context updates don't reset this.
    pub(in crate::relay) is_restored: bool,
    /// Whether the link needed a login when it was opened.
    pub(in crate::relay) is_anonymous: bool,
    /// The server that has accepted the link, if it has named itself.
    pub(in crate::relay) member: Option<NodeId>,
    /// Number of answers to skip, because their requests have been sent again.
    pub(in crate::relay) ignored: usize,
    /// The link won't switch to a better route before this time.
    pub(in crate::relay) stays_until: Duration,
    /// See [`Route::links`].
    pub(in crate::relay) replies: Arc<ReplyCount>,
}

/// The backoff before another link may be opened on the same route.
#[derive(Debug, Clone, Copy)]
pub(in crate::relay) struct Pause {
    route: RouteId,
    until: Duration,
    failures: u32,
}

/// Replies to the first request, and messages behind them, that wait for the server's report of the
/// connection's state.
#[derive(Debug, Default)]
pub(in crate::relay) struct Deferred {
    pub(in crate::relay) replies: Vec<Bytes>,
    pub(in crate::relay) messages: Vec<Bytes>,
    pub(in crate::relay) invalidations: Vec<Bytes>,
    /// The position of a subscriber after these messages.
    pub(in crate::relay) position: Option<Position>,
    /// The report, while other lanes have yet to confirm the same subscription change.
    pub(in crate::relay) state: Option<Box<ReportedState>>,
}

impl State {
    pub(in crate::relay) fn stream(&self) -> Option<&Stream> {
        match self {
            State::Down(_) => None,
            State::Opening { stream, .. } | State::Restoring { stream, .. } | State::Ready { stream, .. } => {
                Some(stream)
            }
        }
    }

    pub(in crate::relay) fn stream_mut(&mut self) -> Option<&mut Stream> {
        match self {
            State::Down(_) => None,
            State::Opening { stream, .. } | State::Restoring { stream, .. } | State::Ready { stream, .. } => {
                Some(stream)
            }
        }
    }

    /// The route of this link, or of the one that has ended.
    pub(in crate::relay) fn route(&self) -> Option<RouteId> {
        match self {
            State::Down(pause) => pause.map(|pause| pause.route),
            _ => self.stream().map(|stream| stream.route),
        }
    }

    /// See [`Stream::failures`].
    pub(in crate::relay) fn failures(&self) -> u32 {
        match self {
            State::Down(pause) => pause.map_or(0, |pause| pause.failures),
            _ => self.stream().map_or(0, |stream| stream.failures),
        }
    }

    /// Prevents the link from switching to a better route before `until`.
    pub(in crate::relay) fn stay_until(&mut self, until: Duration) {
        if let Some(stream) = self.stream_mut() {
            stream.stays_until = stream.stays_until.max(until);
        }
    }

    pub(in crate::relay) fn is_ready(&self) -> bool {
        matches!(self, State::Ready { .. })
    }

    /// Whether the link may send a request while this many are in flight. After two failed links,
    /// it sends only one until that is answered. Otherwise the copies of whole pipelines could keep
    /// an overloaded shard so far behind that each attempt times out.
    pub(in crate::relay) fn takes_request(&self, in_flight: usize) -> bool {
        matches!(self, State::Ready { stream, .. } if stream.failures < 2 || in_flight == 0)
    }

    /// Whether the link is down, and may be opened on this route now.
    pub(in crate::relay) fn may_open(&self, route: RouteId, now: Duration) -> bool {
        matches!(self, State::Down(pause) if pause.is_none_or(|pause| pause.route != route || pause.until <= now))
    }

    pub(in crate::relay) fn open(&mut self, id: u64, route: &Route, now: Duration) {
        let stream = Stream {
            id,
            route: route.id,
            server: route.endpoint.clone(),
            frames: FrameParser::default(),
            failures: self.failures(),
            is_restored: false,
            is_anonymous: false,
            member: None,
            ignored: 0,
            stays_until: now,
            replies: route.links.clone(),
        };
        *self = State::Opening { stream, timeout_at: now + OPEN_TIMEOUT, requests: 0 };
    }

    /// Counts a further request that restores the context. No request of the client is in flight.
    pub(in crate::relay) fn on_restoring(&mut self) {
        *self = match std::mem::replace(self, State::Down(None)) {
            State::Opening { stream, timeout_at, requests } => {
                State::Opening { stream, timeout_at, requests: requests + 1 }
            }
            State::Restoring { stream, requests } => State::Restoring { stream, requests: requests + 1 },
            State::Ready { stream, .. } => State::Restoring { stream, requests: 1 },
            down @ State::Down(_) => down,
        };
    }

    /// Counts a successful reply while the link isn't ready. Returns whether it's ready for the
    /// first time.
    pub(in crate::relay) fn on_restored(&mut self) -> bool {
        *self = match std::mem::replace(self, State::Down(None)) {
            State::Opening { stream, requests: 0, .. } | State::Restoring { stream, requests: 1 } => {
                State::Ready { stream, deferred: Deferred::default() }
            }
            State::Opening { stream, requests, .. } => State::Restoring { stream, requests },
            State::Restoring { stream, requests } => State::Restoring { stream, requests: requests - 1 },
            State::Down(_) | State::Ready { .. } => unreachable!("the link restores nothing"),
        };
        let State::Ready { stream, .. } = self else { return false };
        !std::mem::replace(&mut stream.is_restored, true)
    }

    pub(in crate::relay) fn close(&mut self, now: Duration) {
        if let Some(&Stream { route, failures, .. }) = self.stream() {
            let until = now + PAUSE_MAX.min(PAUSE_MIN * (1 << failures.min(10)));
            *self = State::Down(Some(Pause { route, until, failures: failures.saturating_add(1) }));
        }
    }

    /// The end of the pause, or of the time for opening.
    pub(in crate::relay) fn wake_at(&self) -> Option<Duration> {
        match self {
            State::Down(pause) => pause.map(|pause| pause.until),
            State::Opening { timeout_at, .. } => Some(*timeout_at),
            State::Restoring { .. } | State::Ready { .. } => None,
        }
    }

    /// The memory of the frames that are held.
    pub(in crate::relay) fn bytes(&self) -> usize {
        let State::Ready { deferred, .. } = self else { return 0 };
        deferred.replies.iter().chain(&deferred.messages).chain(&deferred.invalidations).map(Bytes::len).sum()
    }
}
