//! The queue of unanswered requests, and the rules for when a link may send them.

use std::{
    collections::{VecDeque, vec_deque},
    time::Duration,
};

use bytes::Bytes;
use pontoon_connection::LOOKAHEAD_REQUESTS;
use pontoon_kv::Seq;

use super::{
    request::{Kind, PendingRequest, Progress, Scope},
    words,
};

/// Requests in the order of their arrival.
///
/// Invariants:
///
/// - The present link has sent the first `sent` requests, except for those that need no server.
/// - `reads` counts those among them that [delay writes](PendingRequest::delays_writes).
/// - `bytes` is the memory of all requests.
#[derive(Debug, Default)]
pub(super) struct Queue {
    requests: VecDeque<PendingRequest>,
    sent: usize,
    reads: usize,
    bytes: usize,
}

/// The way in which a request is sent.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Dispatch {
    Plain,
    /// With a number in the relay's session.
    Numbered,
}

/// Which in-flight requests may have run, at the point where the lane stops waiting for them.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum InFlight {
    MayHaveRun,
    /// The server has refused the first request. The others may have run.
    FirstRefused,
    /// The server has refused the first request, and the session refuses all numbered ones.
    FirstAndNumberedRefused,
}

impl Queue {
    pub(super) fn is_empty(&self) -> bool {
        self.requests.is_empty()
    }

    pub(super) fn bytes(&self) -> usize {
        self.bytes
    }

    pub(super) fn first(&self) -> Option<&PendingRequest> {
        self.requests.front()
    }

    /// The request that the link's next reply belongs to.
    pub(super) fn awaited(&self) -> Option<&PendingRequest> {
        if self.sent > 0 { self.first() } else { None }
    }

    /// Number of requests that the link has sent, and the position of the next one.
    pub(super) fn sent(&self) -> usize {
        self.sent
    }

    pub(super) fn iter(&self) -> vec_deque::Iter<'_, PendingRequest> {
        self.requests.iter()
    }

    pub(super) fn in_flight(&self) -> impl Iterator<Item = &PendingRequest> {
        self.requests.range(..self.sent)
    }

    pub(super) fn has_unsent(&self) -> bool {
        self.sent < self.requests.len()
    }

    /// Whether a request in flight [delays writes](PendingRequest::delays_writes).
    pub(super) fn has_reads_in_flight(&self) -> bool {
        self.reads > 0
    }

    pub(super) fn has_subscription_change(&self) -> bool {
        self.requests.iter().any(|request| request.scope == Scope::Copy)
    }

    /// Puts a request in front of all others, while no link has them.
    pub(super) fn push_first(&mut self, request: PendingRequest) {
        assert_eq!(self.sent, 0, "a link has requests");
        self.bytes += words::bytes(&request.words);
        self.requests.push_front(request);
    }

    /// Lends the first request, whose words must not change.
    pub(super) fn first_mut(&mut self) -> Option<&mut PendingRequest> {
        self.requests.front_mut()
    }

    /// Moves all requests to the front of another queue, while no link has them.
    pub(super) fn move_to(&mut self, to: &mut Queue) {
        assert_eq!(self.sent, 0, "a link has requests");
        for request in self.requests.drain(..).rev() {
            self.bytes -= words::bytes(&request.words);
            to.push_first(request);
        }
    }

    /// Replaces the words of the next unsent request.
    pub(super) fn reword_next(&mut self, words: Vec<Bytes>) {
        let next = &mut self.requests[self.sent];
        self.bytes = self.bytes + words::bytes(&words) - words::bytes(&next.words);
        next.words = words;
    }

    pub(super) fn push(&mut self, request: PendingRequest) {
        self.bytes += words::bytes(&request.words);
        self.requests.push_back(request);
    }

    pub(super) fn pop(&mut self) -> PendingRequest {
        let request = self.requests.pop_front().expect("a reply has a request");
        self.bytes -= words::bytes(&request.words);
        if self.sent > 0 {
            self.sent -= 1;
            self.reads -= usize::from(request.delays_writes());
        }
        request
    }

    /// Returns the next request, unless it must wait for replies. `has_writes_in_flight` says
    /// whether the session has unanswered numbers, and `may_number` whether a read may get one.
    /// `may_lead` says whether it may get one even if no write precedes it.
    pub(super) fn next(
        &self,
        has_writes_in_flight: bool,
        may_lead: impl FnOnce() -> bool,
        may_number: impl FnOnce(&PendingRequest) -> bool,
    ) -> Option<(&PendingRequest, Dispatch)> {
        let request = self.requests.get(self.sent)?;
        // Behind another request, a blocking command would share that request's deadline.
        if self.sent > 0 && (request.kind.blocks() || self.requests[0].kind.blocks()) {
            return None;
        }
        // The requests behind a deferred read are sent again.
        let is_trial = |earlier: &PendingRequest| !earlier.kind.writes() && earlier.seq.is_some();
        if request.kind == Kind::ServerLocal
            && has_writes_in_flight
            && !request.is_retryable()
            && self.in_flight().any(is_trial)
        {
            return None;
        }
        let is_new_write = |later: &PendingRequest| later.kind.writes() && later.seq.is_none();
        let is_before_write = request.may_be_logged()
            && self.reads == 0
            && match has_writes_in_flight {
                true => self.upcoming().any(is_new_write),
                false => self.leads_write() && may_lead(),
            }
            && may_number(request);
        if !(request.kind.writes() || request.seq.is_some() || is_before_write) {
            return Some((request, Dispatch::Plain));
        }
        (self.reads == 0).then_some((request, Dispatch::Numbered))
    }

    /// The nearest requests behind the next one.
    fn upcoming(&self) -> impl Iterator<Item = &PendingRequest> {
        self.requests.range(self.sent + 1..).take(LOOKAHEAD_REQUESTS)
    }

    /// Whether a write is near, and would wait for nothing if the reads before it had numbers.
    fn leads_write(&self) -> bool {
        let is_passed = |later: &&PendingRequest| {
            later.may_be_logged() || matches!(later.kind, Kind::Multi | Kind::Proxy)
        };
        self.upcoming().find(|later| !is_passed(later)).is_some_and(|later| {
            matches!(later.kind, Kind::Write | Kind::NonBlockingPop) && !later.scope.fans_out()
        })
    }

    /// Marks the next request as sent with sequence number `seq`. `began_at` is recorded only for
    /// the first attempt.
    pub(super) fn send(&mut self, seq: Option<Seq>, began_at: Duration) -> &PendingRequest {
        let request = &mut self.requests[self.sent];
        request.seq = seq;
        if request.progress == Progress::New {
            request.progress = Progress::Tried(began_at);
        }
        self.sent += 1;
        self.reads += usize::from(request.delays_writes());
        request
    }

    /// Marks all requests as unsent, so that they are sent again.
    pub(super) fn rewind(&mut self, in_flight: InFlight) {
        for (at, request) in self.requests.iter_mut().enumerate().take(self.sent) {
            let may_have_run = match in_flight {
                InFlight::MayHaveRun => true,
                InFlight::FirstRefused => at > 0,
                InFlight::FirstAndNumberedRefused => at > 0 && request.seq.is_none(),
            };
            if may_have_run {
                request.mark_uncertain();
            }
        }
        self.sent = 0;
        self.reads = 0;
    }

    /// Marks the first request as unsent and returns its old sequence number. The request must have
    /// had no effect, and no later request may be in flight.
    pub(super) fn restart_first(&mut self) -> Option<Seq> {
        self.sent = 0;
        self.reads = 0;
        let first = &mut self.requests[0];
        if let Progress::Uncertain(at) = first.progress {
            first.progress = Progress::Tried(at);
        }
        first.seq.take()
    }

    /// Lends all requests while no link has them. Their words must not change.
    pub(super) fn unsent(&mut self) -> &mut [PendingRequest] {
        assert_eq!(self.sent, 0, "a link has requests");
        self.requests.make_contiguous()
    }

    /// Drops the requests at position `end` and later. No request may be in flight.
    pub(super) fn truncate(&mut self, end: u64) {
        self.requests.retain(|request| request.position < end);
        self.bytes = self.unsent().iter().map(|request| words::bytes(&request.words)).sum();
    }
}
