//! Keeps the order of arrival across connections: publishes this connection's
//! [queued writes](crate::notify::QueuedWrites), and holds its reads for those of others.

use std::time::Instant;

use bytes::Bytes;
use pontoon_kv::Command;
use pontoon_replica::{Request, key_hashes};

use super::{
    ConnectionMachine, Host,
    lookahead::{Lookahead, Wait},
};
use crate::{
    notify::Reader,
    protocol::{Control, Envelope, QueueReport},
};

/// Maximum number of previewed requests.
const PREVIEWS_MAX: usize = 1_024;

// The driver's interface.
impl<S> ConnectionMachine<S> {
    /// While the machine accepts no request because it's waiting for reads, returns the position of
    /// the next request to [preview](Self::preview), among those that the driver is holding back.
    pub fn next_preview(&self) -> Option<usize> {
        let previews = self.lookahead.as_ref()?.previews();
        (previews < PREVIEWS_MAX && self.awaits_reads()).then_some(previews)
    }

    /// Shows the machine a request that has to wait, so that other connections' reads can see its
    /// writes. Returns false if the machine can't look past this request for now.
    pub fn preview(&mut self, words: &[Bytes], host: &impl Host, now: Instant) -> bool {
        let Some(lookahead) = &mut self.lookahead else { return false };
        if lookahead.previews() == 0 {
            lookahead.scanner = host.scanner();
        }
        let writes = if !host.is_proxied() {
            lookahead.scanner.scan(words)
        } else if let Some(report) = QueueReport::parse(words) {
            lookahead.on_preview();
            if let QueueReport::Queued(write) = report
                && host.may_execute(&write)
            {
                lookahead.add_reported(&write, now);
            }
            return true;
        } else if Control::parse(words) == Some(Control::State) {
            Some(Vec::new())
        } else {
            let mut words = words.to_vec();
            Envelope::open(&mut words);
            lookahead.scanner.scan(&words)
        };
        let Some(writes) = writes else { return false };
        lookahead.on_preview();
        for write in writes.iter().filter(|write| host.may_execute(write)) {
            lookahead.add_seen(write, now);
        }
        true
    }

    /// Call this before interpreting each request. Returns false if the request is a
    /// [`QueueReport`], which needs nothing more.
    #[inline]
    pub fn on_next_request(&mut self, words: &[Bytes], host: &impl Host, now: Instant) -> bool {
        let was_previewed = self.lookahead.as_mut().is_some_and(|lookahead| lookahead.on_next_request());
        let report = if host.is_proxied() { QueueReport::parse(words) } else { None };
        let Some(report) = report else { return true };
        match (report, self.look_ahead(host)) {
            (QueueReport::Queued(write), Some(lookahead)) if !was_previewed && host.may_execute(&write) => {
                lookahead.add_reported(&write, now);
            }
            (QueueReport::Cleared, Some(lookahead)) => lookahead.on_cleared(),
            _ => {}
        }
        false
    }

    /// Call this once the core has all requests that the machine has [submitted](Host::submit).
    #[inline]
    pub fn on_submitted(&mut self) {
        if let Some(lookahead) = &mut self.lookahead {
            lookahead.flush();
        }
    }
}

// The steps of `advance`.
impl<S> ConnectionMachine<S> {
    /// The time at which the current request stops waiting for another connection's write.
    pub(super) fn held_until(&self) -> Option<Instant> {
        if let Wait::Until(at) = self.lookahead.as_ref()?.wait { Some(at) } else { None }
    }

    /// Forgets that the current request is being held, until it's considered again.
    #[inline]
    pub(super) fn interrupt_wait(&mut self) {
        if let Some(lookahead) = &mut self.lookahead
            && lookahead.wait != Wait::None
        {
            lookahead.wait = Wait::Interrupted;
        }
    }

    /// Whether the current request is a read that must wait for another connection's queued write.
    #[inline]
    pub(super) fn holds(&mut self, request: &Request, host: &impl Host, now: Instant) -> bool {
        (self.lookahead.is_some() || host.queued_writes().is_some_and(|table| !table.is_empty()))
            && self.review_wait(request, host, now)
    }

    /// Whether the current request is a quick read that has waited for another connection's write,
    /// while this connection's writes were waiting for it.
    ///
    /// If each of many connections reads a key and then writes it, they would take turns, with a
    /// commit for each. So this one read goes through the log, even if its write fits no chain.
    #[inline]
    pub(super) fn is_contended(&self, request: &Request) -> bool {
        self.lookahead.as_ref().is_some_and(|own| own.wait != Wait::None && own.has_seen_writes())
            && !self.pipeline.has_reads()
            && matches!(request, Request::Plain(read) if read.is_read() && read.is_quick())
    }

    /// Records that the current request goes to the core.
    #[inline]
    pub(super) fn on_submit(&mut self, request: &Request) {
        if let Some(lookahead) = &mut self.lookahead
            && lookahead.has_reported_writes()
            && let Some(command) = request.command()
        {
            lookahead.on_submit(command);
        }
    }

    /// Publishes the current request if it's a queued write, and ends the writes that aren't queued
    /// any more.
    pub(super) fn review_queued_writes(&mut self, is_ready: bool, host: &impl Host, now: Instant) {
        let is_queueing = !is_ready && self.awaits_reads();
        if is_queueing {
            self.look_ahead(host);
        }
        // Unread replies may keep the connection waiting indefinitely.
        let awaits_client = !is_ready && !is_queueing && !self.is_waiting();
        let Some(lookahead) = &mut self.lookahead else { return };
        let unstarted = self.task.as_ref().filter(|running| !running.has_begun);
        if awaits_client {
            lookahead.withdraw();
        } else if self.unsent.is_none() && unstarted.is_none() {
            lookahead.on_begun();
        } else if is_queueing && lookahead.on_delay() {
            let first = unstarted.and_then(|running| running.task.request.as_ref());
            let request = self.unsent.as_ref().map(|(request, _)| request).or(first);
            if let Some(command) = request.and_then(Request::command) {
                lookahead.add_seen(command, now);
            }
        }
    }

    /// Whether later requests are waiting for reads, and for nothing that may take indefinitely.
    fn awaits_reads(&self) -> bool {
        let is_waiting = self.held_until().is_some()
            || self.running().is_some_and(|running| running.awaited.is_some())
            || self.pipeline.is_waiting() && (self.pipeline.has_reads() || !self.is_idle());
        is_waiting
            && !self.has_blocking_task()
            && !self.is_pipelining()
            && !self.is_closing()
            && self.refusal().is_none()
    }

    fn look_ahead(&mut self, host: &impl Host) -> Option<&mut Lookahead> {
        let table = host.queued_writes()?;
        Some(self.lookahead.get_or_insert_with(|| Box::new(Lookahead::new(table.clone(), host.scanner()))))
    }

    fn review_wait(&mut self, request: &Request, host: &impl Host, now: Instant) -> bool {
        if let Some(until) = self.find_awaited_write(request, host, now)
            && let Some(lookahead) = self.look_ahead(host)
        {
            lookahead.wait = Wait::Until(until);
            return true;
        }
        false
    }

    /// Returns when a queued write that the request must see stops counting, if there is one.
    fn find_awaited_write(&self, request: &Request, host: &impl Host, now: Instant) -> Option<Instant> {
        let table = host.queued_writes().filter(|table| !table.is_empty())?;
        let (Request::Plain(read)
        | Request::LoggedRead(read)
        | Request::WithId(_, read)
        | Request::UnorderedRead { command: read, is_recent: false }) = request
        else {
            return None;
        };
        if !read.is_read() {
            return None;
        }
        let reader = Reader {
            owner: self.lookahead.as_deref().map(Lookahead::owner),
            arrival: self.lookahead.as_deref().map_or_else(|| table.end(), Lookahead::arrival),
            waker: &self.waker,
        };
        // A barrier names a key, but a heartbeat must not wait for anyone.
        table.hold(key_hashes(read), &reader, now).filter(|_| *read != Command::barrier())
    }
}
