//! Reads the committed log from any server, and puts segments into the spool.

use std::time::{Duration, Instant};

use pontoon_cli_support::{
    login::random_hex,
    remote::{
        client::{Attempt, Prefer, ShardClient},
        connection::ConnectionError,
        info::ask_all,
    },
    terminal::failure::Failure,
};
use pontoon_kv::ClusterTime;
use tracing::{error, info};

use super::{
    Shared, Warnings, resume,
    spool::{Job, Spool},
    stream::{Event, Stream, is_dead, is_permanent, is_trimmed},
};
use crate::{
    compression::compress,
    rules::{Cutter, Kind, Moment, Object, Origin, Segment},
};

/// A segment ends after this time, or at this size.
const SEGMENT_TIME: Duration = Duration::from_secs(1);
const SEGMENT_BYTES: usize = 8 << 20;

/// The end of an idle cluster's archive moves after a pause that doubles up to this time.
const END_INTERVAL_MAX: Duration = Duration::from_secs(60);

/// Time after which a silent server is given up. It doubles while no server works, because a large
/// entry may need longer.
const SILENCE: Duration = Duration::from_secs(3);
const SILENCE_MAX: Duration = Duration::from_secs(96);

/// Pause after all servers have failed.
const ROUND_PAUSE: Duration = Duration::from_millis(300);
/// The next entry counts as lost after this many rounds in which a server has trimmed it and none
/// has sent it. A server that has the entry may be busy with an election.
const TRIMMED_ROUNDS: u32 = 5;
/// The archiver ends after this many rounds in which a server has refused it, and the others were
/// refusing or dead. A restored cluster begins with one server, and the others may never come back.
const REFUSED_ROUNDS: u32 = 10;

pub(super) struct Reader<'a> {
    shared: &'a Shared,
    spool: Spool,
    origin: Origin,
    /// `None`: the log begins anew, at the last entry of the next server.
    cutter: Option<Cutter>,
    /// The time of the last job, and the pause between it and the next end.
    last_job: Instant,
    end_interval: Duration,
    silence: Duration,
    trimmed_rounds: u32,
    refused_rounds: u32,
    warnings: Warnings,
}

impl Reader<'_> {
    pub(super) fn new(shared: &Shared, spool: Spool) -> Reader<'_> {
        let archiver = u64::from_str_radix(&random_hex::<8>(), 16).expect("these are 16 digits");
        Reader {
            shared,
            spool,
            origin: Origin { shard: shared.archive.shard, archiver, program: String::new() },
            cutter: shared.progress.lock().stored().map(|last| Cutter::new(last, SEGMENT_BYTES)),
            last_job: Instant::now(),
            end_interval: SEGMENT_TIME,
            silence: SILENCE,
            trimmed_rounds: 0,
            refused_rounds: 0,
            warnings: Warnings::new("reading the log"),
        }
    }

    /// Reads until the archiver stops.
    ///
    /// # Errors
    ///
    /// All servers that run refuse the archiver, or belong to another cluster.
    pub(super) fn run(mut self) -> Result<(), Failure> {
        loop {
            let rows = ask_all(self.shared.servers(), &self.shared.access);
            let mut client = ShardClient::preferring(Prefer::Follower, &rows, self.shared.access.clone());
            let followed = client.try_each(self.silence, |attempt| {
                let result = self.follow(attempt);
                // The cluster may be gone for good.
                if self.cutter.as_ref().is_some_and(Cutter::has_writes) {
                    self.cut();
                }
                result
            });
            let Err(round) = followed else { return Ok(()) };
            let answers: Vec<_> = round.errors().filter(|error| !is_dead(error)).collect();
            let is_refused = !answers.is_empty() && answers.iter().copied().all(is_permanent);
            self.refused_rounds = if is_refused { self.refused_rounds + 1 } else { 0 };
            if is_refused && (answers.len() == round.0.len() || self.refused_rounds >= REFUSED_ROUNDS) {
                return Err(Failure::new(format_args!("cannot read the log: {round}")));
            }
            self.warnings.on_failure(&round);
            self.silence = SILENCE_MAX.min(2 * self.silence);
            self.trimmed_rounds += u32::from(round.errors().any(is_trimmed));
            if self.trimmed_rounds >= TRIMMED_ROUNDS {
                self.skip_trimmed();
            }
            if !self.shared.pause(ROUND_PAUSE) {
                return Ok(());
            }
        }
    }

    /// Continues at the archive's end if that's further, and otherwise after a gap. The servers
    /// keep their logs only for the archiver that is furthest ahead.
    fn skip_trimmed(&mut self) {
        self.cut();
        self.trimmed_rounds = 0;
        let after = self.cutter.take().map(|cutter| cutter.last().index);
        // If the archive can't be listed, a needless base is better than more lost entries.
        let ahead = resume(&self.shared.archive).unwrap_or_default();
        match ahead.stored().filter(|last| Some(last.index) > after) {
            Some(last) => {
                info!(entry = last.index.0, "continuing after the entries of another archiver");
                self.cutter = Some(Cutter::new(last, SEGMENT_BYTES));
                self.spool.add(Job::Skip(Box::new(ahead)));
            }
            None => error!(
                after = after.map(|index| index.0),
                "the archive has a gap: the servers have trimmed the next entries. Making a new base"
            ),
        }
    }

    /// Reads from one server, until that fails or the archiver stops.
    fn follow(&mut self, Attempt { server, connection, .. }: Attempt) -> Result<(), ConnectionError> {
        let last = self.cutter.as_ref().map(|cutter| cutter.last().index);
        let mut stream = Stream::open(connection, last, self.silence)?;
        let mut event = stream.next()?;
        if self.cutter.is_none() {
            self.cutter = Some(Cutter::new(stream.applied, SEGMENT_BYTES));
            self.spool.add(Job::Start(stream.applied));
        }
        self.origin.program.clone_from(&stream.program);
        self.warnings.on_success();
        self.silence = SILENCE;
        self.trimmed_rounds = 0;
        self.refused_rounds = 0;
        info!(server, "reading the log");
        loop {
            self.on_event(event);
            if !self.shared.pause(Duration::ZERO) {
                return Ok(());
            }
            event = stream.next()?;
        }
    }

    fn on_event(&mut self, event: Event) {
        let mut caught_up = None;
        match event {
            Event::Entries(entries) => {
                for entry in entries {
                    let full = self.cutter().push(entry);
                    self.add(full);
                }
            }
            Event::CaughtUp { clock, level } => {
                self.shared.progress.lock().on_cluster(clock, level);
                caught_up = Some(clock);
            }
        }
        // While the archive is slow or down, segments grow. So few requests empty the spool.
        if !self.spool.is_empty() {
            return;
        }
        let (awaited, elapsed) = (self.shared.progress.lock().awaited, self.last_job.elapsed());
        let cutter = self.cutter();
        let is_awaited = cutter.last_cut() < awaited && awaited <= cutter.last().index;
        let has_writes = cutter.has_writes();
        if is_awaited || has_writes && elapsed >= SEGMENT_TIME {
            self.cut();
        } else if let Some(clock) = caught_up.filter(|_| !has_writes && elapsed >= self.end_interval) {
            self.move_end(clock);
        }
    }

    /// Records that the archive still had all writes at this time.
    fn move_end(&mut self, clock: ClusterTime) {
        let cutter = self.cutter();
        let end = Moment::new(cutter.last_cut(), clock, cutter.last().offset_ms);
        self.spool.add(Job::End(end));
        self.last_job = Instant::now();
        self.end_interval = END_INTERVAL_MAX.min(2 * self.end_interval);
    }

    fn cutter(&mut self) -> &mut Cutter {
        self.cutter.as_mut().expect("a stream has begun")
    }

    fn cut(&mut self) {
        let pending = self.cutter.as_mut().and_then(Cutter::cut);
        self.add(pending);
    }

    fn add(&mut self, segment: Option<Segment>) {
        let Some(segment) = segment else { return };
        let object = Object::empty(Kind::Log, segment.first(), segment.last());
        let bytes = compress(&segment.encode(&self.origin));
        match self.shared.insist("writing to --spool", || self.shared.prepare(object, &bytes[..])) {
            Some((object, file)) => self.spool.add(Job::Segment(object, file)),
            // A later segment would leave a hole.
            None => self.spool.close(),
        }
        self.last_job = Instant::now();
        self.end_interval = SEGMENT_TIME;
    }
}
