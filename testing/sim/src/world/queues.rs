//! Job queues: clients push jobs, and workers take and finish them.
//!
//! Workers poll. Now and then, a worker forgets its jobs as if it had crashed, and asks the servers
//! for them. Sometimes, a worker takes over the jobs of another one. Each queue has its own slot.

use std::collections::{BTreeMap, BTreeSet};

use bytes::Bytes;
use pontoon_kv::Reply;

use super::{World, clients::SimClient};
use crate::{
    check::{Queue, Violation, ensure},
    cluster::{ClientId, Cluster, outcome},
    command::{CREATE_GROUP, words},
    deadline::Deadline,
    history::{Op, Outcome},
    time::{MS, SECOND},
};

/// Time limit for a server to return all jobs after the faults, in microseconds.
const READ_WITHIN_US: u64 = 10 * SECOND;

#[derive(Debug, Default)]
pub(crate) struct Worker {
    pub(super) requests: BTreeMap<Op, QueueRequest>,
    /// Jobs that the worker has taken and not finished yet.
    held: Vec<HeldJob>,
}

#[derive(Debug)]
pub(crate) enum QueueRequest {
    Push(Bytes),
    /// Takes jobs. The number identifies the call.
    Take(Queue, u64),
    Finish(Bytes),
    /// Puts a worker's job back into its queue, or creates the consumer group.
    Other,
}

#[derive(Debug)]
struct HeldJob {
    name: Bytes,
    /// Id of the job's entry, if it's from a stream.
    entry: Option<Bytes>,
}

impl World {
    pub(super) fn push_job(&mut self, id: ClientId, job: Bytes) {
        let rng = &mut self.clients[id].rng;
        let queue = *rng.pick(&Queue::ALL);
        let mut words = words(&match queue {
            Queue::List => "RPUSH jobs-list".to_string(),
            Queue::Stream => "XADD jobs-stream * job".to_string(),
            Queue::PoppedList => "RPUSH jobs-popped".to_string(),
            Queue::PoppedSet => format!("ZADD jobs-ranked {}", rng.below(10)),
        });
        words.push(job.clone());
        self.jobs.on_push(job.clone(), queue);
        self.start_queue_request(id, QueueRequest::Push(job), words);
    }

    /// Has a client take jobs from one of the queues, or finish a job.
    pub(super) fn work(&mut self, id: ClientId) {
        let clients = self.clients.len() as u64;
        let has_group = self.knows_script(CREATE_GROUP, b"jobs-stream");
        let SimClient { rng, client, worker, .. } = &mut self.clients[id];
        // Without a session, each lost reply to a pop would lose a job.
        let queues = if client.has_session() { &Queue::ALL[..] } else { &[Queue::List, Queue::Stream] };
        let (queue, choice, other) = (*rng.pick(queues), rng.below(10), rng.below(clients));
        if queue == Queue::Stream && !has_group {
            let words = self.script(CREATE_GROUP, &"jobs-stream".into(), []);
            return self.start_queue_request(id, QueueRequest::Other, words);
        }
        let command = match (choice, queue) {
            (_, Queue::PoppedList) => "LPOP jobs-popped".to_string(),
            (_, Queue::PoppedSet) => "ZPOPMIN jobs-ranked".to_string(),
            (0..4, Queue::List) => format!("LMOVE jobs-list {{jobs-list}}of-{id} LEFT RIGHT"),
            (0..4, Queue::Stream) => {
                format!("XREADGROUP GROUP workers {id} COUNT 3 STREAMS jobs-stream >")
            }
            (4..8, _) if !worker.held.is_empty() => return self.finish_job_of(id),
            (8, Queue::List) => {
                let command = format!("LMOVE {{jobs-list}}of-{other} jobs-list LEFT LEFT");
                return self.start_queue_request(id, QueueRequest::Other, words(&command));
            }
            (8, Queue::Stream) => {
                let idle_ms = rng.pick(&[0, 100, 1_000]);
                format!("XAUTOCLAIM jobs-stream workers {id} {idle_ms} 0-0 COUNT 3")
            }
            (_, queue) => {
                worker.held.clear();
                match queue {
                    Queue::Stream => format!("XREADGROUP GROUP workers {id} COUNT 5 STREAMS jobs-stream 0"),
                    _ => format!("LRANGE {{jobs-list}}of-{id} 0 4"),
                }
            }
        };
        let call = self.jobs.on_take();
        self.start_queue_request(id, QueueRequest::Take(queue, call), words(&command));
    }

    fn finish_job_of(&mut self, id: ClientId) {
        let SimClient { rng, worker, .. } = &mut self.clients[id];
        let HeldJob { name, entry } = worker.held.swap_remove(rng.below(worker.held.len() as u64) as usize);
        let command = match entry {
            Some(entry) => ["XACK".into(), "jobs-stream".into(), "workers".into(), entry],
            None => ["LREM".into(), format!("{{jobs-list}}of-{id}").into(), "1".into(), name.clone()],
        };
        self.start_queue_request(id, QueueRequest::Finish(name), command.into());
    }

    fn start_queue_request(&mut self, client: ClientId, request: QueueRequest, words: Vec<Bytes>) {
        let op = self.history.call_unchecked();
        self.clients[client].worker.requests.insert(op, request);
        self.start_request(client, op, words);
    }

    pub(super) fn end_queue_request(&mut self, client: ClientId, request: QueueRequest, outcome: &Outcome) {
        let result = match (request, outcome) {
            (QueueRequest::Push(job), outcome) => {
                self.jobs.on_push_end(&job, outcome);
                Ok(())
            }
            (QueueRequest::Finish(job), outcome) => self.jobs.on_finish_end(&job, outcome),
            (QueueRequest::Take(queue, call), Outcome::Reply(reply)) => {
                let taken = jobs(queue, reply);
                self.counts.add("jobs delivered", taken.len() as u64);
                let result = taken.iter().try_for_each(|job| self.jobs.on_delivery(call, &job.name));
                if !queue.is_popped() {
                    self.clients[client].worker.held.extend(taken);
                }
                result
            }
            (QueueRequest::Take(queue, _), Outcome::Unknown) => {
                self.jobs.on_lost_take(queue);
                Ok(())
            }
            (QueueRequest::Take(..) | QueueRequest::Other, _) => Ok(()),
        };
        self.record(result);
    }

    /// Checks that no job is lost, after the faults.
    ///
    /// # Errors
    ///
    /// A job is lost or duplicated, or the server doesn't return the jobs.
    pub fn check_jobs(&mut self) -> Result<(), Violation> {
        if self.setup.idioms.queues == 0 {
            return Ok(());
        }
        let workers = 0..self.clients.len();
        // One transaction reads all keys of a queue, because a late request may still move a job.
        let mut lists = vec!["LRANGE jobs-list 0 -1".to_string()];
        lists.extend(workers.clone().map(|worker| format!("LRANGE {{jobs-list}}of-{worker} 0 -1")));
        let mut jobs = self.read_all("jobs-list", &lists)?.concat();
        for (command, key) in [("LRANGE", "jobs-popped"), ("ZRANGE", "jobs-ranked")] {
            jobs.extend(self.read_all(key, &[format!("{command} {key} 0 -1")])?.concat());
        }
        let pending = "XPENDING jobs-stream workers - + 1000000";
        let mut stream =
            ["XRANGE jobs-stream - +", "XINFO GROUPS jobs-stream", pending].map(String::from).to_vec();
        stream.extend(workers.map(|worker| format!("{pending} {worker}")));
        jobs.extend(unfinished_in_stream(&self.read_all("jobs-stream", &stream)?)?);
        self.jobs.check(&jobs)
    }

    /// Executes commands on the slot of a key in one transaction, and returns the strings in each
    /// reply. Creates the consumer group if it's missing in that shard.
    pub(super) fn read_all(&mut self, key: &str, reads: &[String]) -> Result<Vec<Vec<Bytes>>, Violation> {
        let parts = reads.iter().map(|read| format!(" {} {read}", read.split(' ').count()));
        let batch = format!("BATCH {}{}", reads.len(), parts.collect::<String>());
        let server = self.server_for(key);
        let mut deadline = Deadline::new(self, READ_WITHIN_US);
        loop {
            outcome(self, server, "XGROUP CREATE jobs-stream workers 0 MKSTREAM")?;
            let found = outcome(self, server, &batch)?;
            if let Outcome::Reply(Reply::Array(replies)) = found {
                return Ok(replies.iter().map(texts).collect());
            }
            let in_time = !deadline.has_passed(self);
            ensure!(in_time, "jobs can be read after the faults", "server {server}: {found:?}");
            self.run_for(100 * MS)?;
        }
    }
}

/// Returns the jobs of the stream that are pending, or that no worker has received yet. `texts` has
/// the replies about the stream's entries, the group, the group's pending entries, and each
/// consumer's pending entries.
fn unfinished_in_stream(texts: &[Vec<Bytes>]) -> Result<Vec<Bytes>, Violation> {
    let [entries, group, pending, by_consumer @ ..] = texts else { panic!("each read has a reply") };
    // A pending entry has two strings: its id and its consumer.
    let ids = |texts: &[Bytes]| -> BTreeSet<Bytes> { texts.iter().step_by(2).cloned().collect() };
    let by_consumer = by_consumer.concat();
    let are_equal = by_consumer.len() == pending.len() && ids(&by_consumer) == ids(pending);
    ensure!(are_equal, "a pending entry has one consumer", "{pending:?} are pending, not {by_consumer:?}");
    let last = group.iter().skip_while(|text| *text != "last-delivered-id").nth(1);
    let (last, pending) = (entry_id(last.expect("a group has a last id")), ids(pending));
    let unfinished = entries_in(entries).filter(|(id, _)| entry_id(id) > last || pending.contains(id));
    Ok(unfinished.map(|(_, job)| job).collect())
}

/// The jobs in a reply to a worker.
fn jobs(queue: Queue, reply: &Reply) -> Vec<HeldJob> {
    let texts = texts(reply);
    if queue == Queue::Stream {
        return entries_in(&texts).map(|(id, name)| HeldJob { name, entry: Some(id) }).collect();
    }
    // `ZPOPMIN` also returns a score. Job names end with `;`, as all written values do.
    let names = texts.into_iter().filter(|text| text.ends_with(b";"));
    names.map(|name| HeldJob { name, entry: None }).collect()
}

/// Ids and jobs of the stream entries in a reply.
fn entries_in(texts: &[Bytes]) -> impl Iterator<Item = (Bytes, Bytes)> {
    let entries = texts.windows(3).filter(|texts| texts[1] == "job");
    entries.map(|texts| (texts[0].clone(), texts[2].clone()))
}

fn texts(reply: &Reply) -> Vec<Bytes> {
    match reply {
        Reply::Bytes(text) => vec![text.clone()],
        Reply::Array(replies) => replies.iter().flat_map(texts).collect(),
        Reply::Map(pairs) | Reply::Pairs(pairs) | Reply::Streams(pairs) => {
            pairs.iter().flat_map(|(key, value)| [texts(key), texts(value)].concat()).collect()
        }
        _ => Vec::new(),
    }
}

fn entry_id(text: &Bytes) -> (u64, u64) {
    let text = String::from_utf8_lossy(text);
    let (ms, number) = text.split_once('-').expect("an id has two parts");
    (ms.parse().expect("a number"), number.parse().expect("a number"))
}
