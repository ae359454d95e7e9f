//! Job queues: every acknowledged job stays until a worker finishes it, and then never comes back.
//! This holds for the queues that the Redis documentation calls reliable (`LMOVE`, consumer
//! groups), and for pops that take effect exactly once.

use std::collections::BTreeMap;

use bytes::Bytes;
use pontoon_kv::Reply;

use super::{Violation, ensure};
use crate::history::Outcome;

const PROPERTY: &str = "no job is lost, or finished twice";

/// A way to hand jobs to workers.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Queue {
    /// A list. `LMOVE` puts a job into its worker's own list, where `LREM` finishes it.
    List,
    /// A stream with a consumer group. `XACK` finishes a job.
    Stream,
    /// A list. `LPOP` delivers and finishes a job at once.
    PoppedList,
    /// A sorted set. `ZPOPMIN` delivers and finishes a job at once.
    PoppedSet,
}

impl Queue {
    pub(crate) const ALL: [Queue; 4] = [Queue::List, Queue::Stream, Queue::PoppedList, Queue::PoppedSet];

    pub(crate) fn is_popped(self) -> bool {
        matches!(self, Queue::PoppedList | Queue::PoppedSet)
    }
}

#[derive(Debug)]
struct Job {
    queue: Queue,
    push: Outcome,
    is_delivered: bool,
    /// Number of the event at which a client learned that the job was finished. A pop sets this to
    /// 0, so that any second delivery is a violation.
    finished_at: Option<u64>,
    /// Whether a request to finish the job had an unknown outcome.
    may_be_finished: bool,
}

/// The jobs of a run, as far as their clients know. Each job has a unique name.
#[derive(Debug, Default)]
pub(crate) struct JobDelivery {
    jobs: BTreeMap<Bytes, Job>,
    /// Number of events so far: calls that take jobs, and ends of requests that finish a job.
    events: u64,
    /// Number of pops with an unknown outcome. Each may have taken one job.
    lost_pops: BTreeMap<Queue, u64>,
}

impl JobDelivery {
    pub(crate) fn on_push(&mut self, job: Bytes, queue: Queue) {
        let (push, is_delivered) = (Outcome::Unknown, false);
        self.jobs.insert(job, Job { queue, push, is_delivered, finished_at: None, may_be_finished: false });
    }

    pub(crate) fn on_push_end(&mut self, job: &Bytes, outcome: &Outcome) {
        self.jobs.get_mut(job).expect("its push was called").push = outcome.clone();
    }

    /// Records a call that takes jobs, and returns its number.
    pub(crate) fn on_take(&mut self) -> u64 {
        self.events += 1;
        self.events
    }

    /// Checks a job that a worker got from the call with this number.
    pub(crate) fn on_delivery(&mut self, call: u64, job: &Bytes) -> Result<(), Violation> {
        let Some(known) = self.jobs.get_mut(job) else {
            return Err(Violation::new(PROPERTY, format!("{job:?} is delivered and was never pushed")));
        };
        let is_open = known.finished_at.is_none_or(|finished| call < finished);
        ensure!(is_open, PROPERTY, "{job:?} is delivered again: {known:?}");
        known.is_delivered = true;
        if known.queue.is_popped() {
            known.finished_at = Some(0);
        }
        Ok(())
    }

    pub(crate) fn on_lost_take(&mut self, queue: Queue) {
        *self.lost_pops.entry(queue).or_default() += u64::from(queue.is_popped());
    }

    /// Checks the outcome of a request that finishes a job. Its reply is the number of finished
    /// jobs.
    pub(crate) fn on_finish_end(&mut self, job: &Bytes, outcome: &Outcome) -> Result<(), Violation> {
        self.events += 1;
        let known = self.jobs.get_mut(job).expect("only a delivered job is finished");
        known.may_be_finished |= *outcome == Outcome::Unknown;
        if matches!(outcome, Outcome::Reply(reply) if *reply != Reply::Integer(0)) {
            ensure!(known.finished_at.is_none(), PROPERTY, "{job:?} is finished twice: {known:?}");
            known.finished_at = Some(self.events);
        }
        Ok(())
    }

    /// Checks the unfinished jobs in all queues, at the end of a run.
    pub(crate) fn check(&self, unfinished: &[Bytes]) -> Result<(), Violation> {
        let mut copies: BTreeMap<&Bytes, u64> = BTreeMap::new();
        unfinished.iter().for_each(|job| *copies.entry(job).or_default() += 1);
        let mut lost_pops = self.lost_pops.clone();
        for (name, job) in &self.jobs {
            let copies = copies.remove(name).unwrap_or(0);
            let was_pushed = job.is_delivered || matches!(job.push, Outcome::Reply(_));
            let is_refused = job.push == Outcome::NotExecuted;
            ensure!(!(is_refused && was_pushed), PROPERTY, "{name:?} wasn't pushed: {job:?}");
            let copies_max = u64::from(!is_refused && job.finished_at.is_none());
            ensure!(copies <= copies_max, PROPERTY, "{copies} times {name:?} are left: {job:?}");
            if was_pushed && copies == 0 && job.finished_at.is_none() && !job.may_be_finished {
                let excuses = lost_pops.get_mut(&job.queue).filter(|left| **left > 0);
                let excuse =
                    excuses.ok_or_else(|| Violation::new(PROPERTY, format!("{name:?} is lost: {job:?}")));
                *excuse? -= 1;
            }
        }
        ensure!(copies.is_empty(), PROPERTY, "{copies:?} were never pushed");
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn pushed(queue: Queue) -> (JobDelivery, Bytes) {
        let (mut jobs, job) = (JobDelivery::default(), Bytes::from("j"));
        jobs.on_push(job.clone(), queue);
        jobs.on_push_end(&job, &Outcome::Reply(Reply::Integer(1)));
        (jobs, job)
    }

    #[test]
    fn an_acknowledged_job_is_either_still_queued_or_finished() {
        let (mut jobs, job) = pushed(Queue::List);
        assert!(jobs.check(&[]).is_err(), "it's lost");
        assert!(jobs.check(&[job.clone(), job.clone()]).is_err(), "it's there twice");
        assert_eq!(jobs.check(std::slice::from_ref(&job)), Ok(()));
        let call = jobs.on_take();
        assert_eq!(jobs.on_delivery(call, &job), Ok(()));
        assert!(jobs.check(&[]).is_err(), "its worker hasn't finished it");
        assert_eq!(jobs.on_finish_end(&job, &Outcome::Reply(Reply::Integer(1))), Ok(()));
        assert_eq!(jobs.check(&[]), Ok(()));
        assert_eq!(jobs.on_delivery(call, &job), Ok(()), "the call came before");
        let call = jobs.on_take();
        assert!(jobs.on_delivery(call, &job).is_err(), "a finished job comes back");
    }

    #[test]
    fn a_popped_job_is_delivered_once() {
        let (mut jobs, job) = pushed(Queue::PoppedList);
        let (first, second) = (jobs.on_take(), jobs.on_take());
        jobs.on_lost_take(Queue::PoppedSet);
        assert!(jobs.check(&[]).is_err(), "it's lost");
        jobs.on_lost_take(Queue::PoppedList);
        assert_eq!(jobs.check(&[]), Ok(()), "the reply with it was lost");
        assert_eq!(jobs.on_delivery(second, &job), Ok(()));
        assert!(jobs.on_delivery(first, &job).is_err());
    }
}
