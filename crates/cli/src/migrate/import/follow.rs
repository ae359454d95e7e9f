//! Imports a running server: loads its snapshot, and follows its writes until the cutover.

use std::{
    sync::atomic::Ordering::SeqCst,
    thread,
    time::{Duration, Instant},
};

use crossbeam_channel::{Receiver, bounded};
use indicatif::HumanBytes;

use super::{
    Filter, NOT_INCLUDED, check,
    cluster::{Cluster, is_another, refusal},
    commands::{CommandReader, Translator},
    cutover,
    input::Fault,
    link::{Link, Shared, parse_cursor, source_cursor},
    load,
    position::Position,
    report_check,
    spool::{Cursor, Spool, SpoolReader, SpoolWriter},
    writer::Writer,
};
use crate::{
    migrate::source::Source,
    remote::import::{State, Status},
    terminal::{
        failure::Failure,
        output::print_line,
        progress::{Progress, Unit},
    },
};

/// Time between two looks at the import's state.
const ROUND: Duration = Duration::from_millis(100);
/// At the cutover, the source must take no write for this long.
const QUIET: Duration = Duration::from_millis(500);
/// Commands that a source also sends if no client writes: for expired keys and fields, for example.
const SENT_WHILE_QUIET: [&[u8]; 8] =
    [b"ping", b"replconf", b"select", b"del", b"unlink", b"hdel", b"publish", b"spublish"];

/// Imports the source. `open` is the import that this one continues.
pub fn run(
    cluster: &mut Cluster,
    source: &Source,
    spool: Spool,
    filter: &Filter,
    open: Option<Status>,
    only_checks: bool,
) -> Result<(), Failure> {
    let prefix = format!("link {:016x} ", filter.fingerprint());
    let limits = cluster.limits(only_checks)?;
    let (link, start, end, is_loaded) = match &open {
        Some(open) => {
            let start = open.id.strip_prefix(&prefix).and_then(|rest| rest.split_once(' '));
            let start = start.and_then(|(id, offset)| parse_cursor(id, offset));
            let (start, at) = start.zip(Position::parse(&open.position)).ok_or_else(|| is_another(open))?;
            (None, start, recover(&spool, start, at)?, at.section == Position::STREAM)
        }
        None => {
            spool.clear()?;
            let (link, start) = Link::full_sync(source, &spool).inspect_err(|_| drop(spool.remove()))?;
            (Some(link), start, start, false)
        }
    };
    let id = format!("{prefix}{} {}", String::from_utf8_lossy(&start.id), start.offset);
    let (shared, (sender, news)) = (&Shared::default(), bounded(1));
    shared.received.store(end.offset, SeqCst);
    let (spool_writer, mut has_begun) = (SpoolWriter::new(&spool, end)?, open.is_some());
    let result = thread::scope(|scope| {
        scope.spawn(move || Link::follow(link, source, spool_writer, shared, sender));
        let import = || {
            let snapshot = [vec![spool.path(Spool::SNAPSHOT)]];
            let checked = (!is_loaded).then(|| check::run(&snapshot, filter, &limits)).transpose()?;
            if let (Some(checked), true) = (&checked, only_checks) {
                return report_check(checked);
            }
            let mut writer = Writer::begin(cluster, &id, &source.to_string())?;
            has_begun = true;
            if let Some(checked) = checked.filter(|_| writer.position().section != Position::STREAM) {
                load::run(&checked, filter, &mut writer, &|| check_link(shared))?;
                let (section, database) = (Position::STREAM, checked.stream_database);
                writer.end_record(Position {
                    section,
                    offset: start.offset,
                    database,
                    done: 0,
                    replication_id: start.id,
                });
                writer.flush()?;
                print_line(format_args!("loaded {checked}"));
            }
            spool.delete(Spool::SNAPSHOT)?;
            Follower::new(source, &spool, filter, writer, shared, news)?.run()
        };
        let result = { import }();
        shared.must_stop.store(true, SeqCst);
        result
    });
    // Only an open import needs the spool.
    cluster.patience = Duration::from_secs(2);
    if result.is_ok()
        || !has_begun
        || cluster.status().is_ok_and(|last| !last.is_some_and(|last| last.is_open()))
    {
        spool.remove()?;
    }
    result
}

/// Returns the place from which the source must send its stream, for an import that has begun at
/// `start`, and has got as far as `at`.
fn recover(spool: &Spool, start: Cursor, at: Position) -> Result<Cursor, Failure> {
    let Some(offset) = at.replication_offset() else {
        let snapshot = spool.path(Spool::SNAPSHOT);
        return spool.recover(start)?.filter(|_| snapshot.exists()).ok_or_else(|| {
            Failure::new(format_args!(
                "{} isn't the snapshot of the open import: name its --spool, or use --restart",
                snapshot.display()
            ))
        });
    };
    let cursor = Cursor { id: at.replication_id, offset };
    spool.recover(cursor)?.map_or_else(|| spool.clear().map(|()| cursor), Ok)
}

fn check_link(shared: &Shared) -> Result<(), Failure> {
    shared.failure.get().map_or(Ok(()), |reason| Err(Failure::new(reason)))
}

/// Applies the stream in the spool.
struct Follower<'a> {
    source: &'a Source,
    spool: &'a Spool,
    filter: &'a Filter,
    writer: Writer<'a>,
    shared: &'a Shared,
    news: Receiver<()>,
    stream: SpoolReader<'a>,
    commands: CommandReader,
    /// Offset after the last write of a client.
    last_write: u64,
    progress: Progress,
}

impl<'a> Follower<'a> {
    fn new(
        source: &'a Source,
        spool: &'a Spool,
        filter: &'a Filter,
        writer: Writer<'a>,
        shared: &'a Shared,
        news: Receiver<()>,
    ) -> Result<Follower<'a>, Failure> {
        print_line(format_args!(
            "following {source}. To cut over, stop all writes to it, and run: pontoon import --finish"
        ));
        let offset = writer.position().offset;
        let (stream, commands) = (SpoolReader::new(spool, offset)?, CommandReader::new(offset));
        let progress = Progress::new("following", None, Unit::Share);
        Ok(Follower {
            source,
            spool,
            filter,
            writer,
            shared,
            news,
            stream,
            commands,
            last_write: 0,
            progress,
        })
    }

    fn run(mut self) -> Result<(), Failure> {
        loop {
            let status = self.round()?;
            if status.state != State::Cutover {
                continue;
            }
            let epoch = status.epoch;
            match self.catch_up()? {
                Ok(()) if cutover::try_finish(self.writer.cluster, epoch)? => break,
                Ok(()) => {}
                Err(reason) => {
                    self.progress.println(&format!("no cutover: {reason}"));
                    cutover::request(self.writer.cluster, epoch, false)?;
                }
            }
        }
        drop(self.progress);
        print_line(format_args!("finished: the cluster has all writes of {}\n{NOT_INCLUDED}", self.source));
        Ok(())
    }

    /// Applies the writes that arrive within a [`ROUND`]. Returns the import's status, which is
    /// still this importer's.
    fn round(&mut self) -> Result<Status, Failure> {
        let end = Instant::now() + ROUND;
        while Instant::now() < end {
            // The link has written its last bytes before it reports a failure.
            let link = check_link(self.shared);
            if !self.apply_chunk()? {
                self.commit()?;
                link?;
                let _ = self.news.recv_deadline(end);
            }
        }
        let offset = self.commit()?;
        self.spool.trim(offset)?;
        let behind = HumanBytes(self.shared.received.load(SeqCst).saturating_sub(offset));
        self.progress.note(match self.shared.id().is_some() {
            true => format!("{behind} behind"),
            false => format!("{} doesn't answer; trying again", self.source),
        });
        let status = self.writer.cluster.status()?;
        status.filter(|status| status.epoch == self.writer.epoch()).ok_or_else(|| refusal("FENCED"))
    }

    /// Waits until the cluster has all whole records so far, and returns the offset after them.
    fn commit(&mut self) -> Result<u64, Failure> {
        self.writer.flush()?;
        self.shared.committed.store(self.writer.position().offset, SeqCst);
        Ok(self.writer.position().offset)
    }

    /// Hands the next bytes of the spool to the writer. Returns false if there are none.
    fn apply_chunk(&mut self) -> Result<bool, Failure> {
        let Some(chunk) = self.stream.read(self.shared.received.load(SeqCst))? else { return Ok(false) };
        self.commands.push(&chunk.data);
        loop {
            let at = self.writer.position();
            let mut translator =
                Translator { filter: self.filter, database: at.database, arrival_ms: chunk.arrival_ms };
            let mut apply_record = || {
                let Some(record) = self.commands.next_record()? else { return Ok(false) };
                for words in record {
                    if !SENT_WHILE_QUIET.iter().any(|name| words[0].eq_ignore_ascii_case(name)) {
                        self.last_write = self.commands.offset();
                    }
                    translator.translate(words, &mut |operation| self.writer.push(operation))?;
                }
                Ok::<_, Fault>(true)
            };
            match apply_record() {
                Ok(true) => {}
                Ok(false) => return Ok(true),
                Err(Fault::Stopped(failure)) => return Err(failure),
                Err(fault) => {
                    self.writer.flush()?;
                    let place =
                        format!("{}, offset {}, database {}", self.source, at.offset, translator.database);
                    return Err(Failure::new(format_args!(
                        "{place}: {fault}. To change options, use --restart"
                    )));
                }
            }
            let (offset, database) = (self.commands.offset(), translator.database);
            self.writer.end_record(Position { offset, database, done: 0, replication_id: chunk.id, ..at });
        }
    }

    /// Applies all writes of the source. The inner error is the reason against a cutover.
    ///
    /// The source's offset never stands still, because pings and expired keys move it. So this
    /// reads it twice, and looks for a client's write in between.
    fn catch_up(&mut self) -> Result<Result<(), String>, Failure> {
        let cursors = source_cursor(self.source).and_then(|first| {
            thread::sleep(QUIET);
            Ok((first, source_cursor(self.source)?))
        });
        let (first, last) = match cursors {
            Ok(cursors) => cursors,
            Err(failure) => return Ok(Err(failure.to_string())),
        };
        loop {
            if self.round()?.state != State::Cutover {
                return Ok(Err("--finish has stopped waiting".into()));
            }
            if self.last_write > first.offset {
                let advice =
                    "stop them, for example with `CLIENT PAUSE 600000 WRITE`, and run --finish again";
                return Ok(Err(format!("{} still takes writes: {advice}", self.source)));
            }
            // A source that has restarted meanwhile counts its offsets in another stream.
            if self.writer.position().offset >= last.offset && self.shared.id() == Some(last.id) {
                return Ok(Ok(()));
            }
        }
    }
}
