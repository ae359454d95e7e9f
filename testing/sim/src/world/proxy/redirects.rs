//! An application that uses `CLIENT TRACKING ... REDIRECT` through the proxy.
//!
//! Its **source** connection reads a new key, changes it, and goes on to the next key. So its
//! **target** connection must get the invalidations in that order, unless a flush replaces them.

use std::collections::VecDeque;

use bytes::Bytes;
use pontoon_resp::{Reply, ReplyParser};

use super::{Event, ProxyEvent, World};
use crate::{
    check::{Violation, ensure},
    command::words,
    time::MS,
    trace::trace,
};

/// The application number of the first target.
const FIRST: usize = 1 << 19;

/// A target and its source. After an error or a disconnect, a new pair replaces them.
#[derive(Debug, Clone, Default)]
pub(crate) struct Pair {
    number: usize,
    /// The unanswered request, or `None` before the pair has connected.
    awaited: Option<Request>,
    /// The keys that the source has asked for, and that aren't invalidated yet, oldest first.
    cached: VecDeque<Bytes>,
}

#[derive(Debug, Clone)]
enum Request {
    Hello,
    Id,
    Tracking,
    Read(String),
    Write,
}

impl Pair {
    /// The application numbers of the target and the source.
    fn ids(&self) -> [usize; 2] {
        [0, 1].map(|end| FIRST + 2 * self.number + end)
    }

    fn on_invalidation(&mut self, keys: &Reply) -> Result<(), Violation> {
        let Reply::Array(keys) = keys else {
            self.cached.clear();
            return Ok(());
        };
        for key in keys {
            if let Some(at) = self.cached.iter().position(|own| *key == Reply::Bytes(own.clone())) {
                ensure!(at == 0, "a redirect loses no invalidation", "{key:?} comes first in {self:?}");
                self.cached.pop_front();
            }
        }
        Ok(())
    }
}

impl World {
    /// Lets a pair connect, or handle its replies. This repeats until the applications stop.
    pub(super) fn step_pair(&mut self, mut pair: Box<Pair>) {
        let (ids, are_stopped) = (pair.ids(), self.applications.are_stopped);
        if are_stopped || pair.awaited.is_some() && !self.read_as_pair(&mut pair) {
            ids.into_iter().for_each(|id| self.close_at_proxy(id));
            *pair = Pair { number: pair.number + 1, ..Pair::default() };
        } else if pair.awaited.is_none() && !self.awaits_next_proxy(ids[0]) {
            for id in ids {
                self.proxy().manual_clients.entry(id).or_default();
                self.use_proxy(id);
            }
            self.send_to_proxy(ids[0], &words("HELLO 3"));
            pair.awaited = Some(Request::Hello);
        }
        if !are_stopped {
            let pause_us = self.rng.below(50 * MS);
            self.schedule(pause_us, Event::Proxy(ProxyEvent::Redirect(pair)));
        }
    }

    /// Handles the replies on both connections. Returns whether the pair can go on.
    fn read_as_pair(&mut self, pair: &mut Pair) -> bool {
        for id in pair.ids() {
            if !self.proxy().relays.contains_key(&id) {
                self.record(self.check_proxy_close(id));
                return false;
            }
            let mut replies = self.proxy().manual_clients.entry(id).or_default().split();
            while let Some(reply) = ReplyParser::default().parse(&mut replies).expect("replies are RESP") {
                trace!(self, "a{id} gets {reply:?}");
                self.record(self.check_proxy_reply(id, &reply));
                match reply {
                    Reply::Error(_) => return false,
                    Reply::Push(push) => {
                        self.counts.add("redirected invalidations", 1);
                        self.record(pair.on_invalidation(&push[1]));
                    }
                    _ => self.send_as_pair(pair, &reply),
                }
                // This sometimes breaks the link.
                self.use_proxy(id);
            }
        }
        true
    }

    /// Sends the request that follows this reply.
    fn send_as_pair(&mut self, pair: &mut Pair, reply: &Reply) {
        let [target, source] = pair.ids();
        let (id, text, request) = match (pair.awaited.take(), reply) {
            (Some(Request::Hello), _) => (target, "CLIENT ID".to_string(), Request::Id),
            (Some(Request::Id), Reply::Integer(id)) => {
                (source, format!("CLIENT TRACKING ON REDIRECT {id}"), Request::Tracking)
            }
            (Some(Request::Tracking | Request::Write), Reply::Ok) => {
                let key = format!("redirected-{}", self.now);
                pair.cached.push_back(key.clone().into());
                (source, format!("GET {key}"), Request::Read(key))
            }
            (Some(Request::Read(key)), Reply::Nil) => (source, format!("PSETEX {key} 100 x"), Request::Write),
            (awaited, _) => panic!("a pair gets {reply:?} for {awaited:?}"),
        };
        trace!(self, "a{id} sends {text}");
        self.send_to_proxy(id, &words(&text));
        pair.awaited = Some(request);
    }
}
