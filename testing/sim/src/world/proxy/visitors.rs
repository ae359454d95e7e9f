//! Visitors: clients that connect to the proxy, send a few pipelines at most, and leave.

mod bystanders;
mod cache_users;
mod impatient_workers;
mod misbehaving;
mod readers;
mod writers;

use std::collections::BTreeMap;

use bytes::BytesMut;
use pontoon_proxy::Relay;
use pontoon_resp::{ReplyParser, encode_request};

pub(in crate::world) use self::cache_users::OTHER_HOST;
use self::{
    bystanders::Bystander,
    cache_users::{CacheUser, Counters},
    impatient_workers::ImpatientWorker,
    misbehaving::Misbehaving,
    readers::Reader,
    writers::Writer,
};
use super::{Event, Proxy, ProxyEvent, World, random_runs::ISOLATION, sockets::Socket};
use crate::{
    check::{Violation, ensure},
    command::words,
    time::MS,
    trace::trace,
};

/// The application number of the first visitor.
const FIRST: usize = 1 << 20;

/// No visitor arrives while this many are connected, so that they don't pile up in an outage.
const CONNECTED_MAX: usize = 16;

#[derive(Debug, Default)]
pub(super) struct Visitors {
    connected: BTreeMap<usize, Visitor>,
    arrivals: usize,
    counters: Counters,
}

#[derive(Debug, Clone, Copy)]
pub(crate) enum Kind {
    Bystander,
    CacheUser,
    ImpatientWorker,
    Misbehaving,
    Reader,
    Writer,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Step {
    /// A cache user, a reader or a writer sends its next pipeline.
    Send,
    StopReading,
    HalfClose,
    Close,
    /// The visitor must have been served by now.
    Deadline,
}

#[derive(Debug)]
enum Visitor {
    Bystander(Bystander),
    CacheUser(CacheUser),
    ImpatientWorker(ImpatientWorker),
    Misbehaving(Misbehaving),
    Reader(Reader),
    Writer(Writer),
}

impl Visitors {
    pub(super) fn contains(&self, id: usize) -> bool {
        self.connected.contains_key(&id)
    }
}

impl World {
    pub(super) fn on_arrival(&mut self, kind: Kind) {
        if self.applications.are_stopped {
            return;
        }
        let pause_us = self.rng.below(if let Kind::ImpatientWorker = kind { 200 * MS } else { 600 * MS });
        self.schedule(pause_us, Event::Proxy(ProxyEvent::Arrival(kind)));
        let id = FIRST + self.proxy().visitors.arrivals;
        // Readers and writers are counted separately, because they would crowd out the others.
        let competes = |other: &&Visitor| match other {
            Visitor::Reader(_) => matches!(kind, Kind::Reader),
            Visitor::Writer(_) => matches!(kind, Kind::Writer),
            _ => !matches!(kind, Kind::Reader | Kind::Writer),
        };
        if self.awaits_next_proxy(id)
            || self.proxy().visitors.connected.values().filter(competes).count() >= CONNECTED_MAX
        {
            return;
        }
        let visitor = match kind {
            Kind::Bystander => Visitor::Bystander(self.connect_bystander(id)),
            Kind::CacheUser => Visitor::CacheUser(self.connect_cache_user(id)),
            Kind::ImpatientWorker => Visitor::ImpatientWorker(self.connect_impatient_worker(id)),
            Kind::Reader => Visitor::Reader(self.connect_reader(id)),
            Kind::Writer => Visitor::Writer(self.connect_writer(id)),
            Kind::Misbehaving => Visitor::Misbehaving(self.connect_misbehaving(id)),
        };
        trace!(self, "a{id} arrives: {visitor:?}");
        self.proxy().visitors.arrivals += 1;
        self.proxy().visitors.connected.insert(id, visitor);
        self.advance_relay(id);
    }

    pub(super) fn step_visitor(&mut self, id: usize, step: Step) {
        trace!(self, "a{id} is due for {step:?}");
        let stays = self.applications.are_stopped && !self.is_calm();
        match (self.proxy().visitors.connected.get_mut(&id), step) {
            (None, _) => return,
            (Some(Visitor::Reader(_)), Step::Send) => return self.send_as_reader(id),
            (Some(Visitor::Writer(_)), Step::Send) => return self.send_as_writer(id),
            (_, Step::Send) => return self.send_as_cache_user(id),
            (_, Step::StopReading) => return self.stop_reading(id),
            (Some(visitor), Step::Deadline) => {
                let details = format!("a{id} is still waiting: {visitor:?}");
                return self.record(Err(Violation::new(ISOLATION, details)));
            }
            // The checks after the faults must pass while the last ones are still connected.
            (Some(Visitor::Misbehaving(_)), Step::Close) if stays => return,
            (Some(Visitor::ImpatientWorker(worker)), Step::Close) => worker.has_closed = true,
            _ => {}
        }
        let (socket, _) = self.socket_of(id);
        socket.is_shut_down = true;
        // The driver discards the replies of a client that is gone.
        socket.is_stalled &= step != Step::Close;
        self.advance_relay(id);
    }

    pub(super) fn on_visitor_replies(
        &mut self,
        id: usize,
        mut replies: BytesMut,
        is_closed: bool,
    ) -> Result<(), Violation> {
        let mut visitor = self.proxy().visitors.connected.remove(&id).expect("the caller has checked");
        while let Some(reply) = ReplyParser::default().parse(&mut replies).expect("replies are RESP") {
            match &mut visitor {
                Visitor::Bystander(own) => self.on_bystander_reply(id, own, &reply),
                Visitor::CacheUser(own) => self.on_cache_user_reply(id, own, &reply),
                Visitor::ImpatientWorker(own) => self.on_impatient_reply(id, own, &reply),
                Visitor::Reader(own) => self.on_reader_reply(id, own, &reply),
                Visitor::Writer(own) => self.on_writer_reply(id, own, &reply),
                Visitor::Misbehaving(own) => own.on_reply(id, &reply),
            }?;
        }
        match visitor {
            _ if !is_closed => drop(self.proxy().visitors.connected.insert(id, visitor)),
            Visitor::Bystander(own) if !own.is_served() => self.check_proxy_close(id)?,
            Visitor::Reader(own) if !own.is_served() => self.check_proxy_close(id)?,
            Visitor::Writer(own) if !own.is_served() => self.check_proxy_close(id)?,
            Visitor::CacheUser(own) if !own.is_served() => self.check_proxy_close(id)?,
            _ => {}
        }
        Ok(())
    }

    /// Checks that only misbehaving visitors are left after the faults.
    pub(super) fn check_visitors(&mut self) -> Result<(), Violation> {
        for (id, visitor) in &self.proxy().visitors.connected {
            let may_stay = matches!(visitor, Visitor::Misbehaving(_));
            ensure!(may_stay, "the proxy answers each request", "a{id} is left: {visitor:?}");
        }
        Ok(())
    }

    fn socket_of(&mut self, id: usize) -> (&mut Socket, &mut Relay) {
        let Proxy { sockets, relays, .. } = self.proxy();
        (sockets.entry(id).or_default(), &mut relays.get_mut(&id).expect("a visitor has a relay").0)
    }

    fn send_as_visitor(&mut self, id: usize, request: &str) {
        trace!(self, "a{id} sends {request}");
        encode_request(&words(request), &mut self.socket_of(id).0.input);
    }

    fn schedule_step(&mut self, id: usize, after_us: u64, step: Step) {
        self.schedule(after_us, Event::Proxy(ProxyEvent::Visitor(id, step)));
    }
}
