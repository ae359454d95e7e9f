//! Bystanders: well-behaved visitors that alternate between writing and reading a key of their own.
//!
//! Their connections are new, so they meet every barrier. Some values are too large for a session
//! to store, so those reads are deferred, and must still see exactly the preceding write.

use pontoon_resp::Reply;

use super::{Step, World};
use crate::{
    check::{Violation, ensure},
    time::SECOND,
};

/// Just above the limit for the reply to a numbered read.
const LARGE_BYTES: usize = 33 << 10;

/// Time limit for the whole visit in a calm run.
const SERVED_WITHIN_US: u64 = SECOND;

/// In each round, a bystander sets its value's last byte to the round's number, and gets the value.
#[derive(Debug)]
pub(super) struct Bystander {
    rounds: u8,
    replies: u8,
    /// The latest round whose write was acknowledged, counting from 1.
    written: u8,
}

impl Bystander {
    pub(super) fn is_served(&self) -> bool {
        self.replies > 2 * self.rounds
    }
}

impl World {
    pub(super) fn connect_bystander(&mut self, id: usize) -> Bystander {
        let (rounds, offset) = (self.rng.within((1, 3)) as u8, *self.rng.pick(&[0, 0, LARGE_BYTES]));
        self.use_proxy(id);
        for round in 1..=rounds {
            self.send_as_visitor(id, &format!("SETRANGE visit{id} {offset} {round}"));
            self.send_as_visitor(id, &format!("GET visit{id}"));
        }
        self.send_as_visitor(id, &format!("DEL visit{id}"));
        if self.is_calm() {
            self.schedule_step(id, SERVED_WITHIN_US, Step::Deadline);
        }
        Bystander { rounds, replies: 0, written: 0 }
    }

    pub(super) fn on_bystander_reply(
        &mut self,
        id: usize,
        own: &mut Bystander,
        reply: &Reply,
    ) -> Result<(), Violation> {
        let (round, is_read) = (own.replies / 2 + 1, own.replies % 2 == 1);
        own.replies += 1;
        if own.is_served() {
            self.schedule_step(id, 0, Step::Close);
        }
        let seen = match (reply, is_read) {
            (Reply::Error(_), _) => return self.check_proxy_reply(id, reply),
            (Reply::Integer(_), false) => {
                own.written = round;
                return Ok(());
            }
            (Reply::Nil, true) => Some(0),
            (Reply::Bytes(value), true) => {
                self.counts.add("large reads between writes", u64::from(value.len() > LARGE_BYTES));
                value.last().and_then(|digit| digit.checked_sub(b'0'))
            }
            _ => None,
        };
        ensure!(
            seen.is_some_and(|seen| (own.written..=round).contains(&seen)),
            "a read between writes keeps its place",
            "a{id} sees {seen:?} in round {round}: {own:?}"
        );
        Ok(())
    }
}
