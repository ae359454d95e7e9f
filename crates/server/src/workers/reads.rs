//! Decides which reads the core loop answers itself, and in which order other threads execute the
//! rest.

mod execution;
pub(crate) mod threads;

use std::{
    collections::{BTreeMap, HashSet},
    ops::RangeInclusive,
    time::{Duration, Instant},
};

use bytes::Bytes;
use pontoon_kv::{CachedStrings, Command, Lookups, ReadContext, Reply};
use pontoon_replica::{Answer, NotExecuted, Overload, Read, Ticket};

use crate::core::{
    handle::connection_of,
    turns::{Turn, Turns},
};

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

/// The reply to a long read at its deadline. The code isn't one that clients retry, because the
/// server is healthy, and the read would be just as slow on any other.
const SLOW_READ: &str = "ERR not executed: this read, or a slow read ahead of it, took longer than \
    --request-timeout; read less at once, or raise the timeout. `pontoon slow` lists slow requests";

/// Reads for another thread, in order.
pub(crate) type ReadBatch = Vec<(Ticket, Command)>;

/// Keeps track of *submitted* reads, which other threads execute, and of *waiting* reads, which are
/// behind submitted reads of the same connection, or need a [`Turn`] on a long-read thread.
///
/// - Reads of one connection are executed in order. So a client never gets an older value of a key
///   after a newer one. Only a cached read that [may overtake](Read::may_overtake) is exempt.
/// - Short reads of different connections don't wait for one another.
/// - A connection has waiting reads only while it has submitted ones, or is in `turns`.
pub(crate) struct ReadScheduler {
    /// A read stays here until its thread has finished it or handed it back, even if its client has
    /// already got a timeout error.
    submitted: BTreeMap<Ticket, Submitted>,
    submitted_bytes: usize,
    /// Sorted by ticket, so each connection's reads are in order. (After 2^32 requests, a
    /// connection's numbers start again, and the order may be wrong.)
    waiting: BTreeMap<Ticket, Command>,
    turns: Turns,
    /// At this disk latency, timeouts are blamed on the disk, so that clients try another server.
    disk_delay_max: Duration,
}

struct Submitted {
    bytes: usize,
    has_timed_out: bool,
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
    pub(crate) fn new(request_timeout: Duration) -> ReadScheduler {
        ReadScheduler {
            submitted: BTreeMap::new(),
            submitted_bytes: 0,
            waiting: BTreeMap::new(),
            turns: Turns::new(request_timeout),
            disk_delay_max: request_timeout / 4,
        }
    }

    /// Answers each read whose record is `cached`, unless its connection has an earlier read
    /// without an answer. Submits the other reads to another thread, or lets them wait.
    pub(crate) fn schedule(
        &mut self,
        reads: Vec<Read>,
        cached: impl Fn(&[Bytes]) -> Vec<Option<Option<Bytes>>>,
        strings: CachedStrings<'_>,
        mut context: ReadContext,
    ) -> Scheduled {
        let mut scheduled = Scheduled { answers: Vec::with_capacity(reads.len()), ..Scheduled::default() };
        let mut unanswered_connections = HashSet::new();
        let mut reads = reads.into_iter();
        let mut answered_bytes = 0;
        while let Some(batch) = reads.as_slice().chunks(LOOKUPS_PER_BATCH).next() {
            // No record is ever cached for the empty key.
            let key = |read: &Read| pontoon_kv::sole_key(&read.command).unwrap_or_default();
            let records = cached(&batch.iter().map(key).collect::<Vec<_>>());
            assert_eq!(records.len(), batch.len(), "there is a result for each read");
            for (record, Read { ticket, command, deadline, may_overtake, .. }) in
                records.into_iter().zip(&mut reads)
            {
                let connection = connection_of(ticket);
                let must_wait = self.must_wait(connection);
                let is_next = may_overtake
                    || !must_wait
                        && (unanswered_connections.is_empty()
                            || !unanswered_connections.contains(&connection));
                let record = if is_next && answered_bytes < ANSWERED_BYTES_MAX { record } else { None };
                context.seed = ticket.0;
                if let Some(reply) = record.and_then(|record| {
                    pontoon_kv::read_record_counting(
                        &command,
                        record,
                        strings,
                        &context,
                        &mut scheduled.lookups,
                    )
                }) {
                    answered_bytes += reply.bytes();
                    scheduled.answers.push((ticket, Answer::Reply(reply)));
                } else if must_wait {
                    self.waiting.insert(ticket, command);
                    scheduled.deadlines.push((ticket, deadline));
                } else if self.submitted_bytes >= SUBMITTED_BYTES_MAX {
                    scheduled
                        .answers
                        .push((ticket, Answer::NotExecuted(NotExecuted::Busy(Overload::PendingReads))));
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

    /// Cancels the reads that the replica has answered at their deadline. The replica can't tell
    /// why a read is late, so this replaces its answer if long reads are the cause. In that case,
    /// returns the time since which the read has needed a long-read thread.
    pub(crate) fn on_answers(
        &mut self,
        answers: &mut [(Ticket, Answer)],
        disk_delay: impl Fn() -> Duration,
    ) -> Option<Instant> {
        if self.waiting.is_empty() && self.submitted.is_empty() {
            return None;
        }
        let mut slow_since = None;
        for (ticket, answer) in answers {
            let connection = connection_of(*ticket);
            if let Some(submitted) = self.submitted.get_mut(ticket) {
                submitted.has_timed_out = true;
                self.turns.on_timeout(connection);
            } else if self.waiting.remove(ticket).is_none() {
                continue;
            }
            if !self.turns.contains(connection) {
                continue;
            }
            self.turns.on_read_dropped(connection);
            if *answer == Answer::NotExecuted(NotExecuted::TimedOut) && disk_delay() < self.disk_delay_max {
                *answer = Answer::Reply(Reply::Error(SLOW_READ.into()));
                slow_since = self.turns.joined_at(connection);
            }
            if self.waiting.range(tickets_of(connection)).next().is_none() {
                self.turns.leave(connection);
            }
        }
        slow_since
    }

    /// Removes reads that another thread has finished. Returns the reads that waited for them and
    /// must be submitted now.
    pub(crate) fn on_done(&mut self, tickets: impl Iterator<Item = Ticket>) -> ReadBatch {
        let mut submit = Vec::new();
        for ticket in tickets {
            self.remove_submitted(ticket);
            submit.extend(self.release(connection_of(ticket)));
        }
        submit
    }

    /// Takes back reads that a thread hasn't finished, and lets them wait for a turn. Returns the
    /// reads to submit now, because all reads ahead of them have timed out.
    pub(crate) fn on_left(&mut self, reads: ReadBatch, since: Instant) -> ReadBatch {
        let mut submit = Vec::new();
        for (ticket, command) in reads {
            if self.remove_submitted(ticket).has_timed_out {
                submit.extend(self.release(connection_of(ticket)));
            } else {
                self.waiting.insert(ticket, command);
                self.turns.join(connection_of(ticket), since);
            }
        }
        submit
    }

    /// Begins the next turn on a long-read thread, with all waiting reads of one connection.
    pub(crate) fn begin_turn(&mut self, now: Instant) -> Option<(Turn, ReadBatch)> {
        let turn = self.turns.begin(now)?;
        let reads = self.submit_waiting(turn.connection);
        Some((turn, reads))
    }

    /// Ends a turn. If none of its reads remains, the connection's later reads count as short
    /// again, and are returned for submission.
    pub(crate) fn end_turn(&mut self, turn: &Turn, left: ReadBatch, now: Instant) -> ReadBatch {
        let connection = turn.connection;
        self.turns.end(turn, now);
        if left.iter().all(|(ticket, _)| self.submitted[ticket].has_timed_out) {
            self.turns.leave(connection);
        }
        if left.is_empty() { self.release(connection) } else { self.on_left(left, now) }
    }

    /// Submits a connection's waiting reads if nothing is ahead of them any more.
    fn release(&mut self, connection: u32) -> ReadBatch {
        if self.waiting.is_empty() || self.must_wait(connection) {
            return Vec::new();
        }
        self.submit_waiting(connection)
    }

    fn submit_waiting(&mut self, connection: u32) -> ReadBatch {
        let reads = self.waiting.extract_if(tickets_of(connection), |_, _| true).collect();
        self.add_submitted(&reads);
        reads
    }

    fn add_submitted(&mut self, reads: &ReadBatch) {
        for (ticket, command) in reads {
            let bytes = READ_OVERHEAD_BYTES + command.bytes() as usize;
            self.submitted_bytes += bytes;
            self.submitted.insert(*ticket, Submitted { bytes, has_timed_out: false });
        }
    }

    fn remove_submitted(&mut self, ticket: Ticket) -> Submitted {
        let submitted = self.submitted.remove(&ticket).expect("a submitted read comes back once");
        self.submitted_bytes -= submitted.bytes;
        submitted
    }

    /// Whether a connection has earlier reads that a new one must not overtake.
    fn must_wait(&self, connection: u32) -> bool {
        self.turns.contains(connection)
            || !self.submitted.is_empty() && self.submitted.range(tickets_of(connection)).next().is_some()
    }
}

fn tickets_of(connection: u32) -> RangeInclusive<Ticket> {
    let first = u64::from(connection) << 32;
    Ticket(first)..=Ticket(first | u64::from(u32::MAX))
}

#[cfg(test)]
mod tests {
    use std::sync::atomic::Ordering;

    use super::*;

    const TIMEOUT: Duration = Duration::from_secs(4);
    const NO_STRINGS: CachedStrings<'static> = &|_| None;

    fn ticket(connection: u64, number: u64) -> Ticket {
        Ticket(connection << 32 | number)
    }

    /// A read of one record, which may be cached.
    fn get(connection: u64, number: u64) -> Read {
        Read::new(ticket(connection, number), Command::get("k"), 100)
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
        (ticket(connection, number), Answer::NotExecuted(NotExecuted::TimedOut))
    }

    fn tickets<T>(of: &[(Ticket, T)]) -> Vec<Ticket> {
        of.iter().map(|(ticket, _)| *ticket).collect()
    }

    /// In an older version, a `GET k` could return an older value than the `MGET k` before it.
    #[test]
    fn reads_on_one_connection_never_overtake_each_other() {
        let mut scheduler = ReadScheduler::new(TIMEOUT);
        let reads = vec![get(1, 1), mget(1, 2), get(1, 3), get(2, 1)];
        let scheduled = scheduler.schedule(reads, all_cached, NO_STRINGS, ReadContext::default());
        assert_eq!(tickets(&scheduled.answers), [ticket(1, 1), ticket(2, 1)]);
        assert_eq!(tickets(&scheduled.submit), [ticket(1, 2), ticket(1, 3)]);
        assert_eq!(tickets(&scheduled.deadlines), [ticket(1, 2), ticket(1, 3)]);
    }

    #[test]
    fn reads_wait_for_submitted_reads_of_their_connection_only() {
        let mut scheduler = ReadScheduler::new(TIMEOUT);
        let first =
            scheduler.schedule(vec![mget(1, 1), mget(1, 2)], all_cached, NO_STRINGS, ReadContext::default());
        assert_eq!(first.submit.len(), 2);
        let later = scheduler.schedule(
            vec![get(1, 3), get(2, 1), mget(1, 4)],
            all_cached,
            NO_STRINGS,
            ReadContext::default(),
        );
        assert_eq!(tickets(&later.answers), [ticket(2, 1)]);
        assert!(later.submit.is_empty());
        assert_eq!(later.deadlines.len(), 2);

        assert!(scheduler.on_done([ticket(1, 2)].into_iter()).is_empty(), "the first is still submitted");
        scheduler.on_answers(&mut [answer(1, 4)], Duration::default);
        assert_eq!(
            tickets(&scheduler.on_done([ticket(1, 1)].into_iter())),
            [ticket(1, 3)],
            "the other timed out"
        );
        assert!(scheduler.on_done([ticket(1, 3)].into_iter()).is_empty());
        assert_eq!(
            scheduler.schedule(vec![get(1, 5)], all_cached, NO_STRINGS, ReadContext::default()).answers.len(),
            1
        );
    }

    #[test]
    fn a_cached_unordered_read_overtakes_disk_reads() {
        let mut scheduler = ReadScheduler::new(TIMEOUT);
        for first in [1, 3] {
            let reads = [mget(1, first), get(1, first + 1)].map(|read| Read { may_overtake: true, ..read });
            let scheduled = scheduler.schedule(reads.into(), all_cached, NO_STRINGS, ReadContext::default());
            assert_eq!(tickets(&scheduled.answers), [ticket(1, first + 1)]);
        }
        assert_eq!(tickets(&scheduler.on_done([ticket(1, 1)].into_iter())), [ticket(1, 3)]);
    }

    fn with_long_reads(reads: Vec<Read>, now: Instant) -> ReadScheduler {
        let mut scheduler = ReadScheduler::new(TIMEOUT);
        let submitted = scheduler.schedule(reads, all_cached, NO_STRINGS, ReadContext::default()).submit;
        assert!(scheduler.on_left(submitted, now).is_empty());
        scheduler
    }

    #[test]
    fn connections_take_turns_and_keep_their_order() {
        let now = Instant::now();
        let mut scheduler = with_long_reads(vec![mget(1, 1), mget(1, 2), mget(2, 1)], now);
        assert!(
            scheduler
                .schedule(vec![get(2, 2)], all_cached, NO_STRINGS, ReadContext::default())
                .answers
                .is_empty()
        );
        for expected in [(ticket(1, 1), 0), (ticket(2, 1), 0), (ticket(1, 2), 10), (ticket(2, 2), 10)] {
            let (mut turn, mut reads) = scheduler.begin_turn(now).expect("a read is waiting");
            assert_eq!((reads.remove(0).0, turn.account.reply_bytes), expected);
            assert!(scheduler.on_done([expected.0].into_iter()).is_empty());
            turn.account.reply_bytes += 10;
            assert!(scheduler.end_turn(&turn, reads, now).is_empty());
        }
        assert!(scheduler.begin_turn(now).is_none());
    }

    #[test]
    fn a_long_read_gets_no_more_time_after_its_deadline() {
        let now = Instant::now();
        let mut scheduler = with_long_reads(vec![mget(1, 1), mget(2, 1)], now);
        let (turn, reads) = scheduler.begin_turn(now).expect("a read is waiting");
        scheduler.on_answers(&mut [answer(1, 1), answer(2, 1)], Duration::default);
        assert!(turn.interrupt.load(Ordering::Relaxed));
        let later =
            scheduler.schedule(vec![get(1, 2), get(2, 2)], all_cached, NO_STRINGS, ReadContext::default());
        assert_eq!(tickets(&later.answers), [ticket(2, 2)]);
        assert_eq!(tickets(&scheduler.end_turn(&turn, reads, now)), [ticket(1, 2)]);
        assert!(scheduler.begin_turn(now).is_none());
    }

    #[test]
    fn a_timeout_names_the_slow_read_unless_the_disk_is_slow() {
        let slow_read = (ticket(1, 1), Answer::Reply(Reply::Error(SLOW_READ.into())));
        for (disk_delay, expected) in [(Duration::ZERO, slow_read), (TIMEOUT, answer(1, 1))] {
            let mut scheduler = with_long_reads(vec![mget(1, 1)], Instant::now());
            let mut answers = [answer(1, 2), answer(1, 1)];
            scheduler.on_answers(&mut answers, || disk_delay);
            assert_eq!(answers, [answer(1, 2), expected]);
        }
    }

    /// Before there was a limit, a hanging disk could fill the memory with reads: the reads timed
    /// out, and clients sent new ones.
    #[test]
    fn unfinished_reads_use_bounded_memory() {
        let mut scheduler = ReadScheduler::new(TIMEOUT);
        let key = Bytes::from(vec![b'k'; 1 << 20]);
        let read = |number| Read { command: Command::get(key.clone()), ..get(number, 1) };
        for number in 0..64 {
            let scheduled =
                scheduler.schedule(vec![read(number)], none_cached, NO_STRINGS, ReadContext::default());
            assert_eq!(scheduled.submit.len(), 1, "read {number}");
            scheduler.on_answers(&mut [answer(number, 1)], Duration::default);
        }
        let refused = scheduler.schedule(vec![read(64)], none_cached, NO_STRINGS, ReadContext::default());
        assert_eq!(
            refused.answers,
            [(ticket(64, 1), Answer::NotExecuted(NotExecuted::Busy(Overload::PendingReads)))]
        );
        assert!(refused.submit.is_empty() && refused.deadlines.is_empty());

        scheduler.on_done([ticket(0, 1)].into_iter());
        assert_eq!(
            scheduler.schedule(vec![read(65)], none_cached, NO_STRINGS, ReadContext::default()).submit.len(),
            1
        );
    }
}
