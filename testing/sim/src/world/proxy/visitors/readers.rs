//! Readers: visitors whose single reads suit the shared pipelines.
//!
//! Each has its own key, whose values name their writer and version, so it recognizes a reply that
//! is stale, early or meant for another client. Some values expire, which sends their reads through
//! the log. A reader sometimes sends its next request, or leaves, while a read is in flight.

use std::collections::VecDeque;

use pontoon_resp::{Reply, parse_integer};

use super::{Event, Kind, ProxyEvent, Step, Visitor, World};
use crate::{
    check::{Violation, ensure},
    time::{MS, SECOND},
};

#[derive(Debug)]
pub(super) struct Reader {
    requests_left: u64,
    expires: bool,
    /// The latest version that was sent, and the latest that was acknowledged.
    sent: i64,
    acknowledged: i64,
    pending: VecDeque<Request>,
}

/// An unanswered request, with the latest version that had been sent by then.
#[derive(Debug, Clone, Copy)]
enum Request {
    Set(i64),
    Get(i64),
}

impl Reader {
    pub(super) fn is_served(&self) -> bool {
        self.requests_left == 0 && self.pending.is_empty()
    }
}

impl World {
    /// Lets about three more readers per second visit the proxy, until the clients stop.
    pub fn add_readers(&mut self) {
        self.schedule(2 * SECOND, Event::Proxy(ProxyEvent::Arrival(Kind::Reader)));
    }

    pub(super) fn connect_reader(&mut self, id: usize) -> Reader {
        self.use_proxy(id);
        self.schedule_step(id, 0, Step::Send);
        let (requests_left, expires) = (self.rng.within((3, 50)), self.rng.chance(0.3));
        Reader { requests_left, expires, sent: 0, acknowledged: 0, pending: VecDeque::new() }
    }

    pub(super) fn send_as_reader(&mut self, id: usize) {
        let (mut rng, is_stopped) = (self.rng.fork(), self.applications.are_stopped);
        let Some(Visitor::Reader(own)) = self.proxy().visitors.connected.get_mut(&id) else {
            unreachable!("the caller has checked")
        };
        if own.requests_left == 0 || is_stopped {
            own.requests_left = 0;
            return self.schedule_step(id, 0, Step::HalfClose);
        }
        own.requests_left -= 1;
        let request = if own.sent == 0 || rng.chance(0.1) {
            own.sent += 1;
            own.pending.push_back(Request::Set(own.sent));
            let expiry = if own.expires { " PX 50" } else { "" };
            format!("SET reader{id} {id}:{}{expiry}", own.sent)
        } else {
            own.pending.push_back(Request::Get(own.sent));
            format!("GET reader{id}")
        };
        if rng.chance(0.05) {
            self.schedule_step(id, rng.below(2 * MS), Step::Send);
        }
        self.send_as_visitor(id, &request);
        self.advance_relay(id);
    }

    pub(super) fn on_reader_reply(
        &mut self,
        id: usize,
        own: &mut Reader,
        reply: &Reply,
    ) -> Result<(), Violation> {
        let request = own.pending.pop_front();
        if own.pending.is_empty() {
            let pause_us = self.rng.below(10 * MS);
            self.schedule_step(id, pause_us, Step::Send);
        }
        // The login may have been refused too.
        if own.acknowledged == 0 && matches!(reply, Reply::Error(_)) {
            own.requests_left = 0;
        }
        let is_right = match (request, reply) {
            (Some(_), Reply::Error(_)) => return self.check_proxy_reply(id, reply),
            (Some(Request::Set(version)), Reply::Ok) => {
                own.acknowledged = version;
                true
            }
            (Some(Request::Get(_)), Reply::Nil) => own.expires || own.acknowledged == 0,
            (Some(Request::Get(sent)), Reply::Bytes(value)) => {
                let version = value.strip_prefix(format!("{id}:").as_bytes()).and_then(parse_integer);
                version.is_some_and(|version| (own.acknowledged..=sent).contains(&version))
            }
            _ => false,
        };
        ensure!(is_right, "a client gets its own replies", "a{id} gets {reply:?} for {request:?}: {own:?}");
        Ok(())
    }
}
