//! Executes reads up to a limit of work, and leaves the rest to another thread.

use std::{
    cell::{Cell, OnceCell, RefCell},
    collections::HashMap,
    sync::atomic::{AtomicBool, Ordering},
    time::{Duration, Instant},
};

use bytes::Bytes;
use pontoon_kv::{
    Command, Corruption, Database, Limit, LongString, Lookups, ReadContext, Reader, StoreError, Unanswered,
    VectorFormat, VisitSketch, Wanted,
    layout::{CHUNK_BYTES, ValueId},
};
use pontoon_replica::{Answer, Input, NotExecuted, Ticket};

use super::ReadBatch;
use crate::{
    core::{CoreHandle, Event, handle::connection_of},
    settings::Settings,
};

/// Limits on the memory of replies, in bytes.
#[derive(Clone, Copy)]
pub(crate) struct ReplyBounds {
    /// Maximum size of one reply, in addition to the longest value. A read with a larger one fails
    /// before it has taken that memory.
    one_bytes_max: u64,
    /// Size of the replies at which a job ends early. The remaining reads of a connection with a
    /// reply are postponed until the client has received some replies. (A connection limits its
    /// reads in flight by the expected size of their values. This limit is for values that are
    /// larger than expected, and for many connections.)
    pub(super) job_bytes_max: u64,
    /// Whether a read that hits a limit is left for a thread with more memory.
    is_reduced: bool,
}

impl ReplyBounds {
    pub(crate) fn of(settings: &Settings) -> ReplyBounds {
        ReplyBounds {
            one_bytes_max: settings.client_memory_bytes_max as u64,
            job_bytes_max: settings.queue_bytes_max(),
            is_reduced: false,
        }
    }

    pub(super) fn reduced(self, divisor: u32) -> ReplyBounds {
        ReplyBounds { one_bytes_max: self.one_bytes_max / u64::from(divisor), is_reduced: true, ..self }
    }
}

pub(crate) struct Executed {
    pub(crate) answers: Vec<(Ticket, Answer)>,
    /// Memory of the replies in `answers`, in bytes.
    pub(crate) reply_bytes: u64,
    /// Reads for another thread.
    pub(crate) left: ReadBatch,
    /// Reads for this thread, once there's room for more replies.
    pub(crate) rest: ReadBatch,
    /// Reads of keys that expire at about this time. The replica has them repeated after a new
    /// log entry, which has an exact time.
    pub(crate) undecided: ReadBatch,
    /// Corrupt values that the reads have found.
    corruption: Vec<Corruption>,
    /// Reports of [`Reader::on_cross_slot`].
    cross_slot: Vec<(&'static str, Database)>,
    lookups: Lookups,
    refusals: Vec<Limit>,
    /// The time spent for each connection, including reads that were given up.
    times: Vec<(u32, (Database, Duration))>,
}

impl Executed {
    /// Reports answers and undecided reads to the core. Returns `left` and `rest`.
    pub(crate) fn report(self, core: &CoreHandle) -> (ReadBatch, ReadBatch) {
        core.corrupt_keys().add(self.corruption);
        self.cross_slot
            .into_iter()
            .for_each(|(name, database)| core.metrics().cross_slot.add(name, database));
        for limit in self.refusals {
            core.metrics().limit_refusals.add(limit);
        }
        *core.metrics().lookups.lock() += self.lookups;
        core.charge_reads(&self.times);
        if !self.answers.is_empty() {
            core.blocking_submit(Event::ReadsDone(
                self.answers,
                core.memory().send(self.reply_bytes as usize),
            ));
        }
        if !self.undecided.is_empty() {
            core.blocking_submit(Input::ReadsUndecided(self.undecided));
        }
        (self.left, self.rest)
    }
}

/// Number of records between two reports of progress to the reader.
const RECORDS_PER_PROGRESS: usize = 1024;
/// Number of vectors between two checks of the bounds. Each of them may need a disk access.
const VECTORS_PER_CHECK: usize = 64;
/// Number of prefetched records between two checks of the bounds. They take a few disk accesses.
const PREFETCHES_PER_CHECK: usize = 128;

/// Limits for the reads in one job.
#[derive(Clone, Copy)]
pub(crate) struct ReadBounds<'a> {
    /// Maximum number of records that one connection's reads may look at. The first read that needs
    /// more is left for another thread, and so are the later reads of its connection.
    pub(crate) records_max: usize,
    /// After this time, reads of several keys are left for another thread. Otherwise a few hundred
    /// `LCS` commands could stop all reads for seconds. A read of one key is left if it takes this
    /// long by itself, as many records on a slow disk do, or if the earlier reads of its
    /// connection have taken this long together.
    pub(crate) time_max: Duration,
    /// Deadline of the reads. A read that has more work to do after this time fails.
    pub(crate) until: Option<Instant>,
    /// When set, the running read is abandoned and handed back to the scheduler.
    pub(crate) interrupt: Option<&'a AtomicBool>,
}

impl ReadBounds<'_> {
    fn is_over(&self, now: Instant) -> bool {
        self.until.is_some_and(|until| now > until)
    }
}

/// Callback that gets a bounded view, each read and the later ones, and returns whether it has read
/// ahead.
type BeforeRead<'a> = &'a mut dyn FnMut(&dyn Reader, &Command, &[(Ticket, Command)]) -> bool;

/// Executes reads on a view within these bounds, and returns the other reads, too.
pub(crate) fn execute(
    view: &impl Reader,
    context: ReadContext,
    reads: ReadBatch,
    bounds: &ReadBounds,
    replies: ReplyBounds,
    read_ahead: BeforeRead,
) -> Result<Executed, StoreError> {
    let mut started = Instant::now();
    let mut reply_bytes = 0;
    let mut context = context.with_reply_memory(replies.one_bytes_max);
    let mut answers = Vec::with_capacity(reads.len());
    let mut left = Vec::new();
    let mut rest = Vec::new();
    let mut undecided = Vec::new();
    let mut corruption = Vec::new();
    let mut cross_slot = Vec::new();
    let mut lookups = Lookups::default();
    let mut refusals = Vec::new();
    let mut connections: HashMap<u32, Usage> = HashMap::new();
    let mut times: Vec<(u32, (Database, Duration))> = Vec::new();
    let mut elapsed = Duration::ZERO;
    let mut reads = reads.into_iter();
    while let Some((ticket, command)) = reads.next() {
        let usage = connections.entry(connection_of(ticket)).or_default();
        if !usage.is_left && reply_bytes > replies.job_bytes_max {
            match usage.has_reply {
                true => answers.push((ticket, Answer::NotExecuted(NotExecuted::Postponed))),
                false => rest.push((ticket, command)),
            }
            continue;
        }
        usage.is_left |= if command.only_key().is_some() { usage.time } else { elapsed } > bounds.time_max;
        if usage.is_left {
            left.push((ticket, command));
            continue;
        }
        let time_before = usage.time;
        if read_ahead(&Bounded::new(view, 0, bounds), &command, reads.as_slice()) {
            // That time counts only for this connection, so that it alone loses its turn.
            let time = started.elapsed() - elapsed;
            usage.time += time;
            started += time;
        }
        let bounded = Bounded::new(view, usage.records, bounds);
        context.seed = ticket.0;
        let result = pontoon_kv::read(&bounded, &command, &context);
        view.on_progress()?;
        let before = std::mem::replace(&mut elapsed, started.elapsed());
        usage.time += elapsed - before;
        let (connection, time) = (connection_of(ticket), usage.time - time_before);
        match (times.last_mut(), command.first_database()) {
            (Some((id, (known, sum))), database) if (*id, *known) == (connection, database) => *sum += time,
            (_, database) => times.push((connection, (database, time))),
        }
        usage.records = bounded.records.get();
        bounded.corruption.take().into_iter().for_each(|found| found.add_to(&mut corruption));
        if replies.is_reduced && bounded.refusal.get().is_some() && result.is_ok() {
            usage.is_left = true;
            left.push((ticket, command));
            continue;
        }
        cross_slot.extend(bounded.cross_slot.get());
        lookups += bounded.lookups.get();
        // A read's reply is limited by its server's memory, which no cluster setting raises.
        refusals.extend(bounded.refusal.get().filter(|limit| *limit != Limit::ReplyBytes));
        match result {
            Ok(Ok(reply)) => {
                usage.has_reply = true;
                reply_bytes += reply.bytes();
                answers.push((ticket, Answer::Reply(reply)));
            }
            Ok(Err(Unanswered::Moved(slot))) => answers.push((ticket, Answer::moved(slot))),
            Ok(Err(Unanswered::Undecided)) => undecided.push((ticket, command)),
            Err(StoreError::Abandoned) if bounds.is_over(Instant::now()) => {
                answers.push((ticket, Answer::NotExecuted(NotExecuted::TimedOut)));
            }
            Err(StoreError::Abandoned) => {
                usage.is_left = true;
                left.push((ticket, command));
            }
            Err(error) => return Err(error),
        }
    }
    Ok(Executed {
        answers,
        reply_bytes,
        left,
        rest,
        undecided,
        corruption,
        cross_slot,
        lookups,
        refusals,
        times,
    })
}

/// The amount of work that one connection's reads have used in a job.
#[derive(Default)]
struct Usage {
    records: usize,
    time: Duration,
    has_reply: bool,
    /// Whether the connection's remaining reads are left for another thread.
    is_left: bool,
}

/// A reader for one read, which fails when the read exceeds its bounds.
struct Bounded<'a, R> {
    reader: &'a R,
    bounds: &'a ReadBounds<'a>,
    /// Number of records that the connection's reads have looked at.
    records: Cell<usize>,
    /// Time at which the bounds were first checked.
    started: OnceCell<Instant>,
    corruption: RefCell<Vec<Corruption>>,
    cross_slot: Cell<Option<(&'static str, Database)>>,
    lookups: Cell<Lookups>,
    refusal: Cell<Option<Limit>>,
}

impl<'a, R: Reader> Bounded<'a, R> {
    fn new(reader: &'a R, records: usize, bounds: &'a ReadBounds) -> Bounded<'a, R> {
        let (started, corruption, cross_slot, lookups, refusal) = Default::default();
        Bounded {
            reader,
            bounds,
            records: Cell::new(records),
            started,
            corruption,
            cross_slot,
            lookups,
            refusal,
        }
    }

    /// Counts a record, and checks the bounds.
    fn count(&self) -> Result<(), StoreError> {
        self.records.set(self.records.get() + 1);
        if self.records.get().is_multiple_of(RECORDS_PER_PROGRESS) {
            self.on_progress()
        } else {
            self.check()
        }
    }

    fn check(&self) -> Result<(), StoreError> {
        let now = Instant::now();
        let is_slow = self.started.get().is_some_and(|started| now - *started >= self.bounds.time_max);
        self.started.get_or_init(|| now);
        let is_long = self.records.get() > self.bounds.records_max || is_slow;
        let is_interrupted = self.bounds.interrupt.is_some_and(|flag| flag.load(Ordering::Relaxed));
        if is_long || is_interrupted || self.bounds.is_over(now) {
            Err(StoreError::Abandoned)
        } else {
            Ok(())
        }
    }
}

impl<R: Reader> Reader for Bounded<'_, R> {
    fn get(&self, key: &[u8]) -> Result<Option<Bytes>, StoreError> {
        self.count()?;
        self.reader.get(key)
    }

    fn scan(
        &self,
        from: &[u8],
        to: &[u8],
        visit: &mut dyn FnMut(Bytes, Bytes) -> bool,
    ) -> Result<(), StoreError> {
        // A scan that finds no record costs as much as one record.
        self.count()?;
        let mut counted = Ok(());
        self.reader.scan(from, to, &mut |key, value| {
            counted = self.count();
            counted.is_ok() && visit(key, value)
        })?;
        counted
    }

    fn get_cached(&self, key: &[u8]) -> Result<Option<Bytes>, StoreError> {
        let record = self.reader.get_cached(key)?;
        if record.is_some() {
            self.count()?;
        }
        Ok(record)
    }

    fn waits(&self) -> u32 {
        self.reader.waits()
    }

    fn peek(&self, key: &[u8]) -> Option<Option<Bytes>> {
        self.reader.peek(key)
    }

    fn prefetch(&self, wanted: &[Wanted], mut bytes_max: usize) -> Vec<Result<Option<Bytes>, StoreError>> {
        let mut results = Vec::with_capacity(wanted.len());
        for part in wanted.chunks(PREFETCHES_PER_CHECK).take_while(|_| self.check().is_ok()) {
            let read = self.reader.prefetch(part, bytes_max);
            bytes_max = bytes_max.saturating_sub(read.iter().flatten().flatten().map(Bytes::len).sum());
            results.extend(read);
        }
        results.resize(wanted.len(), Err(StoreError::Abandoned));
        results
    }

    fn cached_estimate(&self, string: LongString) -> Option<u64> {
        self.reader.cached_estimate(string)
    }

    fn cache_estimate(&self, string: LongString, estimate: u64) {
        self.reader.cache_estimate(string, estimate);
    }

    fn long_string(&self, string: LongString) -> Result<Option<Bytes>, StoreError> {
        self.check()?;
        let bytes = self.reader.long_string(string)?;
        if bytes.is_some() {
            self.records.set(self.records.get() + string.chunks());
        }
        Ok(bytes)
    }

    fn sketches(
        &self,
        ids: &[ValueId],
        format: VectorFormat,
        visit: VisitSketch<'_>,
    ) -> Result<(), StoreError> {
        // Cached vectors count too, so a long search is restarted after about a millisecond.
        self.records.set(self.records.get() + ids.len() * format.bytes().div_ceil(CHUNK_BYTES));
        for part in ids.chunks(VECTORS_PER_CHECK) {
            self.check()?;
            self.reader.sketches(part, format, visit)?;
        }
        Ok(())
    }

    fn on_progress(&self) -> Result<(), StoreError> {
        self.reader.on_progress()?;
        self.check()
    }

    fn on_corruption(&self, corruption: Corruption) {
        corruption.add_to(&mut self.corruption.borrow_mut());
    }

    fn on_cross_slot(&self, name: &'static str, database: Database) {
        self.cross_slot.set(Some((name, database)));
    }

    fn on_refusal(&self, limit: Limit) {
        self.refusal.set(Some(limit));
    }

    fn on_lookups(&self, lookups: Lookups) {
        self.lookups.set(lookups);
    }
}

#[cfg(test)]
mod tests {
    use pontoon_kv::MemStore;

    use super::*;
    use crate::core::number_of;

    fn records(records_max: usize) -> ReadBounds<'static> {
        ReadBounds { records_max, time_max: Duration::MAX, until: None, interrupt: None }
    }

    fn execute(state: &MemStore, reads: ReadBatch, bounds: &ReadBounds) -> Executed {
        let replies = ReplyBounds { one_bytes_max: 1 << 20, job_bytes_max: 100_000, is_reduced: false };
        super::execute(state, ReadContext::default(), reads, bounds, replies, &mut |_, _, _| false)
            .expect("the store works")
    }

    /// A read whose reply has this many strings of this length.
    fn read_of(strings: usize, bytes: usize) -> Command {
        let text = format!(
            "local s, all = ('x'):rep({bytes}), {{}} for i = 1, {strings} do all[i] = s end return all"
        );
        Command::parse(Database::default(), &["EVAL_RO".into(), text.into(), "0".into()]).expect("a read")
    }

    #[test]
    fn a_job_ends_early_when_its_replies_are_large() {
        let reads = [1 << 32, 1 << 32 | 1, 1 << 32 | 2, 2 << 32, 2 << 32 | 1]
            .map(|id| (Ticket(id), read_of(1, 60_000)));
        let Executed { answers, rest, .. } = execute(&MemStore::new(), reads.into(), &records(10));
        let postponed =
            answers.iter().map(|(_, answer)| *answer == Answer::NotExecuted(NotExecuted::Postponed));
        assert_eq!(postponed.collect::<Vec<_>>(), [false, false, true]);
        assert_eq!(rest.iter().map(|(ticket, _)| ticket.0).collect::<Vec<_>>(), [2 << 32, 2 << 32 | 1]);
    }

    #[test]
    fn a_reply_must_fit_in_the_client_memory_budget() {
        let reads = vec![(Ticket(1 << 32), read_of(18, 1 << 20)), (Ticket(2 << 32), read_of(16, 1 << 20))];
        let Executed { answers, .. } = execute(&MemStore::new(), reads, &records(10));
        let too_large = Answer::Reply(pontoon_kv::Reply::from(pontoon_kv::CommandError::REPLY_TOO_LARGE));
        assert_eq!(answers.iter().map(|(_, answer)| *answer == too_large).collect::<Vec<_>>(), [true, false]);
    }

    #[test]
    fn a_read_whose_reply_exceeds_reduced_bounds_is_handed_off() {
        let replies = ReplyBounds { one_bytes_max: 16 << 20, job_bytes_max: u64::MAX, is_reduced: false };
        let large = read_of(18, 1 << 20);
        for (read, left) in [(read_of(16, 1 << 20), 0), (large.clone(), 1), (Command::batch(vec![large]), 1)]
        {
            let reads = vec![(Ticket(1), read)];
            let context = ReadContext::default();
            let executed = super::execute(
                &MemStore::new(),
                context,
                reads,
                &records(10),
                replies.reduced(16),
                &mut |_, _, _| false,
            );
            assert_eq!(executed.expect("the store works").left.len(), left);
        }
    }

    /// Executes `MGET`s, each given as (connection, number of keys), with a limit of 10 records per
    /// connection. Returns the positions of the `MGET`s that were answered, and of those that are
    /// left for another thread.
    fn execute_mgets(mgets: &[(u64, usize)]) -> (Vec<u64>, Vec<u64>) {
        let reads = mgets.iter().zip(0..).map(|(&(connection, keys), position)| {
            (Ticket(connection << 32 | position), Command::mget(vec!["k".into(); keys]))
        });
        let Executed { answers, left, .. } = execute(&MemStore::new(), reads.collect(), &records(10));
        let position = |ticket| u64::from(number_of(ticket));
        let answered = answers.into_iter().map(|(ticket, _)| position(ticket));
        (answered.collect(), left.into_iter().map(|(ticket, _)| position(ticket)).collect())
    }

    #[test]
    fn a_long_read_and_those_behind_it_are_handed_off() {
        assert_eq!(execute_mgets(&[(1, 6), (1, 5), (2, 10), (1, 1)]), (vec![0, 2], vec![1, 3]));
    }

    /// Before reads had a deadline, a script that called `KEYS` in a loop could keep the thread
    /// busy forever.
    #[test]
    fn a_read_past_its_deadline_is_abandoned() {
        let script = ["EVAL_RO", "while true do redis.call('KEYS', 'k') end", "0"].map(Bytes::from);
        let script = Command::parse(Database::default(), &script).expect("a read");
        let reads = vec![(Ticket(1), script), (Ticket(2), Command::get("k"))];
        let bounds = ReadBounds { until: Some(Instant::now()), ..records(usize::MAX) };
        let Executed { answers, left, .. } = execute(&MemStore::new(), reads, &bounds);
        let not_ready = |ticket| (ticket, Answer::NotExecuted(NotExecuted::TimedOut));
        assert_eq!(answers, [not_ready(Ticket(1)), not_ready(Ticket(2))]);
        assert!(left.is_empty());
    }

    /// A transaction of such scripts used to run for minutes, which the server mistook for a hung
    /// disk.
    #[test]
    fn a_read_that_needs_no_records_has_a_deadline_too() {
        let script = ["EVAL_RO", "return 1", "0"].map(Bytes::from);
        let script = Command::parse(Database::default(), &script).expect("a read");
        let reads = vec![(Ticket(1), Command::batch(vec![script; 2]))];
        let bounds = ReadBounds { until: Some(Instant::now()), ..records(usize::MAX) };
        let Executed { answers, .. } = execute(&MemStore::new(), reads, &bounds);
        assert_eq!(answers, [(Ticket(1), Answer::NotExecuted(NotExecuted::TimedOut))]);
    }

    #[test]
    fn multi_key_reads_are_handed_off_after_a_time_limit() {
        let reads = vec![
            (Ticket(1 << 32), Command::get("k")),
            (Ticket(1 << 32 | 1), Command::mget(["k", "l"].map(Bytes::from))),
            (Ticket(1 << 32 | 2), Command::get("k")),
            (Ticket(2 << 32), Command::get("k")),
        ];
        let bounds = ReadBounds { time_max: Duration::ZERO, ..records(10) };
        let Executed { answers, left, .. } = execute(&MemStore::new(), reads, &bounds);
        assert_eq!(answers.iter().map(|(ticket, _)| ticket.0).collect::<Vec<_>>(), [1 << 32, 2 << 32]);
        assert_eq!(left.len(), 2);
    }

    #[test]
    fn reads_on_one_connection_share_its_time_budget() {
        let reads = [1 << 32, 1 << 32 | 1, 2 << 32].map(|id| (Ticket(id), Command::get("k")));
        let bounds = ReadBounds { time_max: Duration::ZERO, ..records(10) };
        assert_eq!(execute(&MemStore::new(), reads.to_vec(), &bounds).left, reads[1..2]);
    }

    #[test]
    fn a_long_vector_search_is_handed_off_before_it_reads_a_vector() {
        let store = MemStore::new();
        let bounds = records(10);
        let read = |count| {
            let format = VectorFormat::of_bytes(2 * CHUNK_BYTES);
            Bounded::new(&store, 0, &bounds).sketches(&vec![ValueId(1); count], format, &mut |_| {})
        };
        assert!(matches!([read(5), read(6)], [Err(StoreError::Corrupt(_)), Err(StoreError::Abandoned)]));
    }

    #[test]
    fn only_the_connection_that_reads_ahead_loses_its_turn() {
        let reads = [1 << 32, 1 << 32 | 1, 2 << 32].map(|id| (Ticket(id), Command::get("k")));
        let time_max = Duration::from_millis(10);
        let bounds = ReadBounds { time_max, ..records(10) };
        let replies = ReplyBounds { one_bytes_max: 1 << 20, job_bytes_max: u64::MAX, is_reduced: false };
        let read_ahead: BeforeRead = &mut |_, _, _| {
            std::thread::sleep(2 * time_max);
            true
        };
        let executed = super::execute(
            &MemStore::new(),
            ReadContext::default(),
            reads.to_vec(),
            &bounds,
            replies,
            read_ahead,
        );
        assert_eq!(executed.expect("the store works").left, reads[1..2]);
    }

    #[test]
    fn a_read_that_is_out_of_time_stops_reading_ahead() {
        let wanted = vec![Wanted::Record("k".into()); 3 * PREFETCHES_PER_CHECK];
        let replies = ReplyBounds { one_bytes_max: 1 << 20, job_bytes_max: u64::MAX, is_reduced: false };
        let prefetched = |time_max| {
            let mut count = 0;
            let read_ahead: BeforeRead = &mut |view, _, _| {
                count = view.prefetch(&wanted, usize::MAX).iter().flatten().count();
                true
            };
            let reads = vec![(Ticket(1), Command::get("k"))];
            let bounds = ReadBounds { time_max, ..records(10) };
            super::execute(&MemStore::new(), ReadContext::default(), reads, &bounds, replies, read_ahead)
                .expect("the store works");
            count
        };
        assert_eq!([Duration::MAX, Duration::ZERO].map(prefetched), [wanted.len(), PREFETCHES_PER_CHECK]);
    }

    #[test]
    fn corruption_found_by_a_read_is_reported() {
        let reads = vec![(Ticket(1), Command::get("k"))];
        let Executed { answers, corruption, .. } = execute(&head_without_chunks(), reads, &records(10));
        assert!(matches!(answers[..], [(_, Answer::Reply(pontoon_kv::Reply::Error(_)))]), "{answers:?}");
        assert_eq!(
            corruption.into_iter().map(|corruption| corruption.key).collect::<Vec<_>>(),
            [Some("k".into())]
        );
    }

    #[test]
    fn a_slow_single_key_read_is_handed_off_before_its_next_record() {
        let reads = vec![(Ticket(1), Command::get("k"))];
        let bounds = ReadBounds { time_max: Duration::ZERO, ..records(10) };
        assert_eq!(execute(&head_without_chunks(), reads, &bounds).left.len(), 1);
    }

    /// A store with only the head record of `k`, whose value has 10,000 bytes in chunks.
    fn head_without_chunks() -> MemStore {
        let head = Bytes::from_static(&[2, 1, 0x90, 0x4e, 0, 0, 0, 0, 0, 0, 0, 1]);
        let key = pontoon_kv::sole_key(&Command::get("k")).expect("the key of its head");
        MemStore::from_pairs([(key, head)]).expect("a valid store")
    }
}
