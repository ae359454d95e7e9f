//! Decides which reads the core loop answers itself, and in which order other threads execute the
//! rest.

mod execution;
pub(crate) mod threads;

use std::{
    collections::{BTreeMap, HashSet},
    ops::RangeInclusive,
};

use bytes::Bytes;
use pontoon_kv::{Command, Lookups, ReadContext};
use pontoon_replica::{Answer, NotExecuted, Read, Ticket};

use crate::core::handle::connection_of;

/// Number of records that are looked up together, so that the CPU can fetch them from memory
/// in parallel.
const LOOKUPS_PER_BATCH: usize = 64;

/// Maximum memory of the reads that other threads haven't finished yet, in bytes. If the state's
/// disk is slow or hangs, this limit is reached, and the server refuses reads that need the disk.
const SUBMITTED_BYTES_MAX: usize = 64 << 20;
const READ_OVERHEAD_BYTES: usize = 128;

/// Size of the replies after which the core loop leaves further reads to another thread, which can
/// wait until clients have read the replies.
const ANSWERED_BYTES_MAX: u64 = 16 << 20;

/// Reads for another thread, in order.
pub(crate) type ReadBatch = Vec<(Ticket, Command)>;

/// Keeps track of *submitted* reads, which other threads execute, and of *waiting* reads, which are
/// behind submitted reads of the same connection.
///
/// - Reads of one connection are executed in order. So a client never gets an older value of a key
///   after a newer one.
/// - Reads of different connections don't wait for one another.
/// - A connection has waiting reads only while it has submitted ones.
#[derive(Default)]
pub(crate) struct ReadScheduler {
    /// The memory of each submitted read, in bytes. A read stays here until its thread has
    /// finished, even if its client has already got a timeout error.
    submitted: BTreeMap<Ticket, usize>,
    submitted_bytes: usize,
    /// Reads behind a submitted read of the same connection. Sorted by ticket, so each connection's
    /// reads are in order. (After 2^32 requests, a connection's numbers start again, and the order
    /// may be wrong.)
    waiting: BTreeMap<Ticket, Command>,
}

#[derive(Debug, Default)]
pub(crate) struct Scheduled {
    pub(crate) answers: Vec<(Ticket, Answer)>,
    /// The hits and misses of these answers.
    pub(crate) lookups: Lookups,
    pub(crate) submit: ReadBatch,
    /// Deadlines of the reads that have no answer yet.
    pub(crate) deadlines: Vec<(Ticket, u64)>,
}

impl ReadScheduler {
    /// Answers each read whose record is `cached`, unless its connection has an earlier read
    /// without an answer. Submits the other reads to another thread, or lets them wait.
    pub(crate) fn schedule(
        &mut self,
        reads: Vec<Read>,
        cached: impl Fn(&[Bytes]) -> Vec<Option<Option<Bytes>>>,
        mut context: ReadContext,
    ) -> Scheduled {
        let mut scheduled = Scheduled { answers: Vec::with_capacity(reads.len()), ..Scheduled::default() };
        let mut unanswered_connections = HashSet::new();
        let (mut reads, mut answered_bytes) = (reads.into_iter(), 0);
        while let Some(batch) = reads.as_slice().chunks(LOOKUPS_PER_BATCH).next() {
            // No record is ever cached for the empty key.
            let key = |read: &Read| pontoon_kv::sole_key(&read.command).unwrap_or_default();
            let records = cached(&batch.iter().map(key).collect::<Vec<_>>());
            assert_eq!(records.len(), batch.len(), "there is a result for each read");
            for (record, Read { ticket, command, deadline }) in records.into_iter().zip(&mut reads) {
                let connection = connection_of(ticket);
                if self.has_submitted(connection) {
                    self.waiting.insert(ticket, command);
                    scheduled.deadlines.push((ticket, deadline));
                    continue;
                }
                let is_next =
                    unanswered_connections.is_empty() || !unanswered_connections.contains(&connection);
                let record = if is_next && answered_bytes < ANSWERED_BYTES_MAX { record } else { None };
                context.seed = ticket.0;
                if let Some(reply) = record.and_then(|record| {
                    pontoon_kv::read_record_counting(&command, record, &context, &mut scheduled.lookups)
                }) {
                    answered_bytes += reply.bytes();
                    scheduled.answers.push((ticket, Answer::Reply(reply)));
                } else if self.submitted_bytes >= SUBMITTED_BYTES_MAX {
                    scheduled.answers.push((ticket, Answer::NotExecuted(NotExecuted::Busy)));
                } else {
                    unanswered_connections.insert(connection);
                    scheduled.submit.push((ticket, command));
                    scheduled.deadlines.push((ticket, deadline));
                }
            }
        }
        self.add_submitted(&scheduled.submit);
        scheduled
    }

    /// Forgets waiting reads that have timed out. The core has already answered these reads.
    pub(crate) fn on_answers(&mut self, answers: &[(Ticket, Answer)]) {
        if !self.waiting.is_empty() {
            answers.iter().for_each(|(ticket, _)| drop(self.waiting.remove(ticket)));
        }
    }

    /// Removes reads that another thread has finished. Returns the reads that waited for them and
    /// must be submitted now.
    pub(crate) fn on_done(&mut self, tickets: impl Iterator<Item = Ticket>) -> ReadBatch {
        let mut submit = Vec::new();
        for ticket in tickets {
            let bytes = self.submitted.remove(&ticket).expect("a submitted read is finished once");
            self.submitted_bytes -= bytes;
            let connection = connection_of(ticket);
            if !self.waiting.is_empty() && !self.has_submitted(connection) {
                submit.extend(self.waiting.extract_if(tickets_of(connection), |_, _| true));
            }
        }
        self.add_submitted(&submit);
        submit
    }

    fn add_submitted(&mut self, reads: &ReadBatch) {
        for (ticket, command) in reads {
            let bytes = READ_OVERHEAD_BYTES + command.bytes() as usize;
            self.submitted_bytes += bytes;
            self.submitted.insert(*ticket, bytes);
        }
    }

    fn has_submitted(&self, connection: u32) -> bool {
        !self.submitted.is_empty() && self.submitted.range(tickets_of(connection)).next().is_some()
    }
}

fn tickets_of(connection: u32) -> RangeInclusive<Ticket> {
    let first = u64::from(connection) << 32;
    Ticket(first)..=Ticket(first | u64::from(u32::MAX))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn ticket(connection: u64, number: u64) -> Ticket {
        Ticket(connection << 32 | number)
    }

    /// A read of one record, which may be cached.
    fn get(connection: u64, number: u64) -> Read {
        Read { ticket: ticket(connection, number), command: Command::get("k"), deadline: 100 }
    }

    /// A read that is always submitted.
    fn mget(connection: u64, number: u64) -> Read {
        Read { command: Command::mget(["k".into(), "l".into()]), ..get(connection, number) }
    }

    fn all_cached(keys: &[Bytes]) -> Vec<Option<Option<Bytes>>> {
        vec![Some(None); keys.len()]
    }

    fn none_cached(keys: &[Bytes]) -> Vec<Option<Option<Bytes>>> {
        vec![None; keys.len()]
    }

    fn answer(connection: u64, number: u64) -> (Ticket, Answer) {
        (ticket(connection, number), Answer::Done)
    }

    fn tickets<T>(of: &[(Ticket, T)]) -> Vec<Ticket> {
        of.iter().map(|(ticket, _)| *ticket).collect()
    }

    /// In an older version, a `GET k` could return an older value than the `MGET k` before it.
    #[test]
    fn no_read_overtakes_another_of_its_connection() {
        let mut scheduler = ReadScheduler::default();
        let reads = vec![get(1, 1), mget(1, 2), get(1, 3), get(2, 1)];
        let scheduled = scheduler.schedule(reads, all_cached, ReadContext::default());
        assert_eq!(tickets(&scheduled.answers), [ticket(1, 1), ticket(2, 1)]);
        assert_eq!(tickets(&scheduled.submit), [ticket(1, 2), ticket(1, 3)]);
        assert_eq!(tickets(&scheduled.deadlines), [ticket(1, 2), ticket(1, 3)]);
    }

    #[test]
    fn reads_wait_for_submitted_reads_of_their_connection_only() {
        let mut scheduler = ReadScheduler::default();
        let first = scheduler.schedule(vec![mget(1, 1), mget(1, 2)], all_cached, ReadContext::default());
        assert_eq!(first.submit.len(), 2);
        let later =
            scheduler.schedule(vec![get(1, 3), get(2, 1), mget(1, 4)], all_cached, ReadContext::default());
        assert_eq!(tickets(&later.answers), [ticket(2, 1)]);
        assert!(later.submit.is_empty());
        assert_eq!(later.deadlines.len(), 2);

        assert!(scheduler.on_done([ticket(1, 2)].into_iter()).is_empty(), "the first is still submitted");
        scheduler.on_answers(&[answer(1, 4)]);
        assert_eq!(
            tickets(&scheduler.on_done([ticket(1, 1)].into_iter())),
            [ticket(1, 3)],
            "the other timed out"
        );
        assert!(scheduler.on_done([ticket(1, 3)].into_iter()).is_empty());
        assert_eq!(scheduler.schedule(vec![get(1, 5)], all_cached, ReadContext::default()).answers.len(), 1);
    }

    /// Before there was a limit, a hanging disk could fill the memory with reads: the reads timed
    /// out, and clients sent new ones.
    #[test]
    fn reads_that_no_thread_finishes_take_bounded_memory() {
        let mut scheduler = ReadScheduler::default();
        let key = Bytes::from(vec![b'k'; 1 << 20]);
        let read = |number| Read { command: Command::get(key.clone()), ..get(number, 1) };
        for number in 0..64 {
            let scheduled = scheduler.schedule(vec![read(number)], none_cached, ReadContext::default());
            assert_eq!(scheduled.submit.len(), 1, "read {number}");
            scheduler.on_answers(&[answer(number, 1)]);
        }
        let refused = scheduler.schedule(vec![read(64)], none_cached, ReadContext::default());
        assert_eq!(refused.answers, [(ticket(64, 1), Answer::NotExecuted(NotExecuted::Busy))]);
        assert!(refused.submit.is_empty() && refused.deadlines.is_empty());

        scheduler.on_done([ticket(0, 1)].into_iter());
        assert_eq!(scheduler.schedule(vec![read(65)], none_cached, ReadContext::default()).submit.len(), 1);
    }
}
