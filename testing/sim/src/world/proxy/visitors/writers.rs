//! Writers: visitors whose single writes suit the shared pipelines.
//!
//! Each write replaces the version in the writer's own key and returns the previous one, which
//! exposes a write that is repeated, lost, late or answered with another client's reply. A writer
//! sometimes sends its next write, or leaves, while one is in flight.

use pontoon_resp::{Reply, parse_integer};

use super::{Event, Kind, ProxyEvent, Step, Visitor, World};
use crate::{
    check::{Violation, ensure},
    time::{MS, SECOND},
};

#[derive(Debug)]
pub(super) struct Writer {
    writes_left: u64,
    /// The latest version that was sent, and the latest that was answered.
    sent: i64,
    answered: i64,
    /// The versions that the key may have after the answered writes, with 0 for none.
    possible: Vec<i64>,
}

impl Writer {
    pub(super) fn is_served(&self) -> bool {
        self.writes_left == 0 && self.answered == self.sent
    }
}

impl World {
    /// Lets about three more writers per second visit the proxy, until the clients stop.
    pub fn add_writers(&mut self) {
        self.schedule(2 * SECOND, Event::Proxy(ProxyEvent::Arrival(Kind::Writer)));
    }

    pub(super) fn connect_writer(&mut self, id: usize) -> Writer {
        self.use_proxy(id);
        self.schedule_step(id, 0, Step::Send);
        Writer { writes_left: self.rng.within((3, 30)), sent: 0, answered: 0, possible: vec![0] }
    }

    pub(super) fn send_as_writer(&mut self, id: usize) {
        let is_stopped = self.applications.are_stopped;
        let Some(Visitor::Writer(own)) = self.proxy().visitors.connected.get_mut(&id) else {
            unreachable!("the caller has checked")
        };
        if own.writes_left == 0 || is_stopped {
            own.writes_left = 0;
            return self.schedule_step(id, 0, Step::HalfClose);
        }
        own.writes_left -= 1;
        own.sent += 1;
        let request = format!("SET writer{id} {id}:{} GET", own.sent);
        if self.rng.chance(0.05) {
            let after_us = self.rng.below(5 * MS);
            self.schedule_step(id, after_us, Step::Send);
        }
        self.send_as_visitor(id, &request);
        self.advance_relay(id);
    }

    pub(super) fn on_writer_reply(
        &mut self,
        id: usize,
        own: &mut Writer,
        reply: &Reply,
    ) -> Result<(), Violation> {
        own.answered += 1;
        if own.answered == own.sent {
            let pause_us = self.rng.below(10 * MS);
            self.schedule_step(id, pause_us, Step::Send);
        }
        let previous = match reply {
            Reply::Error(error) => {
                // The login may have been refused too.
                if own.answered == 1 {
                    own.writes_left = 0;
                }
                if !error.contains("not executed") {
                    own.possible.push(own.answered);
                }
                return self.check_proxy_reply(id, reply);
            }
            Reply::Nil => Some(0),
            Reply::Bytes(value) => value.strip_prefix(format!("{id}:").as_bytes()).and_then(parse_integer),
            _ => None,
        };
        ensure!(
            previous.is_some_and(|version| own.possible.contains(&version)),
            "a client's writes run once and in order",
            "a{id} gets {reply:?}: {own:?}"
        );
        own.possible = vec![own.answered];
        Ok(())
    }
}
