//! Impatient workers: visitors that wait for the applications' jobs, and close or half-close early.
//!
//! Disconnecting doesn't excuse a lost job, which must either reach its worker or go back to its
//! list. The proxy sees a close at once, because it couldn't save a reply that crosses the close on
//! the network.

use pontoon_resp::Reply;

use super::{Step, World};
use crate::{
    check::{Violation, ensure},
    time::{MS, SECOND},
};

#[derive(Debug)]
pub(super) struct ImpatientWorker {
    /// The pop's number in the job-delivery check.
    call: u64,
    /// Number of outstanding replies. The last one is the pop's.
    unanswered: usize,
    pub(super) has_closed: bool,
}

impl World {
    pub(super) fn connect_impatient_worker(&mut self, id: usize) -> ImpatientWorker {
        self.use_proxy(id);
        let first = *self.rng.pick(&[None, None, Some("INCR {awaited}visits"), Some("GET {awaited}visits")]);
        if let Some(request) = first {
            self.send_as_visitor(id, request);
        }
        let timeout = *self.rng.pick(&["0", "0", "0.02"]);
        self.send_as_visitor(id, &format!("BLPOP {{awaited}}0 {{awaited}}1 {timeout}"));
        let step = *self.rng.pick(&[Step::Close, Step::HalfClose]);
        if step == Step::Close && self.rng.chance(0.2) {
            let (socket, relay) = self.socket_of(id);
            socket.stall(relay, 1);
        }
        let patience_us_max = *self.rng.pick(&[10 * MS, 40 * MS, 200 * MS, SECOND]);
        let patience_us = self.rng.below(patience_us_max);
        self.schedule_step(id, patience_us, step);
        let unanswered = 1 + usize::from(first.is_some());
        ImpatientWorker { call: self.applications.jobs.on_take(), unanswered, has_closed: false }
    }

    pub(super) fn on_impatient_reply(
        &mut self,
        id: usize,
        own: &mut ImpatientWorker,
        reply: &Reply,
    ) -> Result<(), Violation> {
        own.unanswered -= 1;
        match reply {
            Reply::Array(parts) if let [_, Reply::Bytes(job)] = &parts[..] => {
                ensure!(!own.has_closed, "no job goes to a client that has left", "a{id} gets {job:?}");
                self.counts.add("jobs for impatient workers", 1);
                self.applications.jobs.on_delivery(own.call, job)?;
            }
            // As for a patient worker, the pop's session has ended.
            Reply::Error(error) if own.unanswered == 0 && error.starts_with("UNKNOWN") => {
                ensure!(self.may_lose_sessions(), "the proxy settles each pop", "a{id} gets {error}");
                self.applications.on_lost_pop();
            }
            _ => {}
        }
        Ok(())
    }
}
