//! Misbehaving visitors. Each draws its own mix: it fails to log in, floods, names other users'
//! sessions, stops in the middle of a request, stops reading, and half-closes.

use pontoon_proxy::{Relay, RelayId};
use pontoon_resp::Reply;

use super::{Step, World};
use crate::{
    check::{Violation, ensure},
    time::{MS, SECOND},
    world::intruder::STRANGER,
};

/// The proxy's limits for a client's unread replies, before and after its login.
const UNAUTHENTICATED_BYTES_MAX: usize = 64 << 10;
const REPLY_BYTES_MAX: usize = 16 << 20;

/// More requests than a relay takes at once.
const FLOOD_REQUESTS: u64 = 1_200;

#[derive(Debug)]
pub(super) struct Misbehaving {
    /// Whether the client needs to log in but hasn't.
    is_locked_out: bool,
}

impl Misbehaving {
    pub(super) fn on_reply(&self, id: usize, reply: &Reply) -> Result<(), Violation> {
        let is_error = matches!(reply, Reply::Error(_));
        ensure!(is_error || !self.is_locked_out, "a client needs its login", "a{id} gets {reply:?}");
        // Only the requests in others' sessions would succeed with this reply.
        ensure!(*reply != Reply::Ok, "a session belongs to its owner", "a{id} gets {reply:?}");
        Ok(())
    }
}

impl World {
    pub(super) fn connect_misbehaving(&mut self, id: usize) -> Misbehaving {
        self.counts.add("misbehaving clients", 1);
        self.proxy().relays.insert(id, (Relay::new(RelayId(id as u64)), 0));
        let logs_in = self.rng.chance(0.5);
        if logs_in {
            let (socket, relay) = self.socket_of(id);
            socket.log_in(relay, STRANGER.0);
        } else {
            for _ in 0..self.rng.below(3) {
                self.send_as_visitor(id, "AUTH 1 wrong");
            }
        }
        let is_locked_out = !logs_in && self.needs_login();
        self.counts.add("clients without a login", u64::from(is_locked_out));
        // Otherwise the client is `default`, who owns the sessions.
        if (logs_in || is_locked_out) && self.rng.chance(0.3) {
            self.name_foreign_session(id);
        }
        self.flood(id, is_locked_out);
        if self.rng.chance(0.1) {
            let input = &mut self.socket_of(id).0.input;
            input.extend_from_slice(b"*3\r\n$3\r\nSET\r\n$5\r\nflood\r\n$1000000\r\n");
            input.resize(input.len() + UNAUTHENTICATED_BYTES_MAX, b'x');
        }
        let leaves_after_us = *self.rng.pick(&[0, 2 * MS, 15 * MS, 100 * MS]);
        if self.rng.chance(0.3) {
            let after_us = self.rng.below(leaves_after_us.min(10 * MS) + 1);
            self.schedule_step(id, after_us, Step::StopReading);
        }
        if self.rng.chance(0.7) {
            self.schedule_step(id, leaves_after_us, Step::HalfClose);
        }
        let lingers_us = *self.rng.pick(&[0, 300 * MS, 2 * SECOND]);
        self.schedule_step(id, leaves_after_us + lingers_us, Step::Close);
        Misbehaving { is_locked_out }
    }

    /// Fills the client's output almost or entirely up to its limit.
    pub(super) fn stop_reading(&mut self, id: usize) {
        self.counts.add("stalled readers", 1);
        let room = *self.rng.pick(&[0, 0, 10, 100]);
        let (socket, relay) = self.socket_of(id);
        let limit = if relay.is_authenticated() { REPLY_BYTES_MAX } else { UNAUTHENTICATED_BYTES_MAX };
        socket.stall(relay, limit - room);
    }

    fn flood(&mut self, id: usize, is_locked_out: bool) {
        // With the tiny queues of other runs, the cluster would be busy long after the faults.
        let is_large = (self.is_calm() || is_locked_out) && self.rng.chance(0.1);
        let count = if is_large { FLOOD_REQUESTS } else { *self.rng.pick(&[1, 3, 30]) };
        let mixes: [&[&str]; 4] = [
            &["GET flood"],
            &["INCR flood"],
            &["INCR flood", "GET flood", "INCR other-flood"],
            &["INCR flood", "GET flood", "BLPOP nothing 0"],
        ];
        let mix = *self.rng.pick(&mixes);
        for _ in 0..count {
            let request = *self.rng.pick(mix);
            self.send_as_visitor(id, request);
        }
    }

    /// Attacks a session on a server's port, and through the proxy, whose link has the right grant.
    fn name_foreign_session(&mut self, id: usize) {
        let Some((session, seq)) = self.intrude_as_stranger() else { return };
        let requests = [
            format!("SESSION CLOSE {session}"),
            format!("PROXY WRITE {session} {seq} {seq} SET left stolen"),
        ];
        let request = self.rng.pick(&requests);
        self.send_as_visitor(id, request);
    }
}
