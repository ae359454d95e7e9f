//! Impatient workers: visitors that wait for the applications' jobs, and close or half-close early.
//!
//! Disconnecting doesn't excuse a lost job, which must either reach its worker or go back to its
//! list. The proxy sees a close at once, because it couldn't save a reply that crosses the close on
//! the network.
//!
//! Some push a job, and poll for one without blocking. They close only after a real timeout.

use bytes::Bytes;
use pontoon_resp::Reply;

use super::{Step, World};
use crate::{
    check::{Queue, Violation, ensure},
    history::Outcome,
    time::{MS, SECOND},
};

#[derive(Debug)]
pub(super) struct ImpatientWorker {
    /// The pop's number in the job-delivery check.
    call: u64,
    /// Number of outstanding replies. The last one is the pop's.
    unanswered: usize,
    /// The job that a polling worker pushes before its pop.
    pushed: Option<Bytes>,
    pub(super) has_closed: bool,
}

impl World {
    pub(super) fn connect_impatient_worker(&mut self, id: usize) -> ImpatientWorker {
        self.use_proxy(id);
        // The old feature levels can't requeue a non-blocking pop.
        if !self.setup.upgrades && self.rng.chance(0.4) {
            return self.start_polling(id);
        }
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
        ImpatientWorker {
            call: self.applications.jobs.on_take(),
            unanswered,
            pushed: None,
            has_closed: false,
        }
    }

    fn start_polling(&mut self, id: usize) -> ImpatientWorker {
        let job = format!("visit-{id};");
        self.applications.jobs.on_push(job.clone().into(), Queue::PoppedList);
        self.send_as_visitor(id, &format!("RPUSH {{awaited}}polled {job}"));
        let pops = ["LPOP {awaited}polled", "RPOP {awaited}polled 1", "LMPOP 1 {awaited}polled LEFT"];
        let pop = *self.rng.pick(&pops);
        self.send_as_visitor(id, pop);
        let step = *self.rng.pick(&[Step::Close, Step::Close, Step::HalfClose]);
        let patience_us = self.rng.within((50 * MS, 300 * MS));
        self.schedule_step(id, patience_us, step);
        let call = self.applications.jobs.on_take();
        ImpatientWorker { call, unanswered: 2, pushed: Some(job.into()), has_closed: false }
    }

    pub(super) fn on_impatient_reply(
        &mut self,
        id: usize,
        own: &mut ImpatientWorker,
        reply: &Reply,
    ) -> Result<(), Violation> {
        own.unanswered -= 1;
        match reply {
            Reply::Integer(_) if let Some(job) = &own.pushed => {
                self.applications.jobs.on_push_end(job, &Outcome::Reply(Reply::Ok));
            }
            _ if own.unanswered == 0
                && let Some(job) = job_in(reply) =>
            {
                ensure!(!own.has_closed, "no job goes to a client that has left", "a{id} gets {job:?}");
                self.counts.add("jobs for impatient workers", 1);
                self.applications.jobs.on_delivery(own.call, job)?;
            }
            // As for a patient worker, the pop's session has ended. Only polling has a deadline.
            Reply::Error(error) if own.unanswered == 0 && error.starts_with("UNKNOWN") => {
                let is_excused = self.may_lose_sessions() || own.pushed.is_some();
                ensure!(is_excused, "the proxy settles each pop", "a{id} gets {error}");
                self.applications.on_lost_pop();
            }
            _ => {}
        }
        Ok(())
    }
}

/// Every pop's reply ends with its element.
fn job_in(reply: &Reply) -> Option<&Bytes> {
    match reply {
        Reply::Bytes(job) => Some(job),
        Reply::Array(parts) => job_in(parts.last()?),
        _ => None,
    }
}
