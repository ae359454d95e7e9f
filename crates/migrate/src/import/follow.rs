//! Live import: loads a running server's snapshot, then replicates its writes until the cutover.

use std::{
    ops::Range,
    sync::atomic::Ordering::SeqCst,
    thread,
    time::{Duration, Instant},
};

use crossbeam_channel::{Receiver, bounded};
use indicatif::HumanBytes;
use pontoon_cli_support::{
    remote::import::{ImportState, Status},
    terminal::{
        failure::Failure,
        output::print_line,
        progress::{Progress, Unit},
    },
};
use pontoon_kv::Limits;

use super::{
    Filter, NOT_INCLUDED, bloom, capacity, check, clock,
    cluster::{ImportClient, is_another, refusal},
    commands::{CommandReader, Translator},
    cutover,
    doubts::Doubts,
    fence::Fence,
    id::{ImportId, LinkId},
    input::Fault,
    libraries,
    link::{Link, Shared, SourceState},
    load, pause,
    position::Position,
    report_check, require_accepted,
    settings::Settings,
    spool::{Cursor, Spool, SpoolReader, SpoolWriter},
    writer::{OnFailure, Skipped, Writer},
};
use crate::{
    args::{ImportArgs, Loss, Losses},
    filter::Unsupported,
    source::Source,
};

/// Interval for polling the import's status.
const ROUND: Duration = Duration::from_millis(100);
/// How long the source must be free of client writes before the cutover.
const QUIET: Duration = Duration::from_millis(500);
/// Replicated commands that can come either from a client or from key and field expiry.
const REMOVALS: [&[u8]; 3] = [b"del", b"unlink", b"hdel"];

/// The way in which the importer has stopped following one stream.
enum End {
    Done,
    /// The position has been moved back to where a new master's stream branches off.
    Rewound,
}

/// Imports from the source, resuming `open` if given.
pub(crate) fn run(
    cluster: &mut ImportClient,
    args: &ImportArgs,
    source: &Source,
    spool: &Spool,
    filter: &Filter,
    mut open: Option<Status>,
) -> Result<(), Failure> {
    while let End::Rewound = follow_stream(cluster, args, source, spool, filter, open)? {
        open = Some(cluster.status()?.filter(Status::is_open).ok_or_else(|| refusal("FENCED"))?);
    }
    Ok(())
}

fn follow_stream(
    cluster: &mut ImportClient,
    args: &ImportArgs,
    source: &Source,
    spool: &Spool,
    filter: &Filter,
    open: Option<Status>,
) -> Result<End, Failure> {
    let filter_fingerprint = filter.fingerprint();
    let limits = cluster.limits()?;
    let mut databases = filter.sources();
    let (link, start, end, loaded_fingerprint) = match &open {
        Some(open) => {
            let (id, at) = match (ImportId::parse(&open.id), Position::parse(&open.position)) {
                (Some(ImportId::Link(id)), Some(at)) if id.filter_fingerprint == filter_fingerprint => {
                    (id, at)
                }
                _ => return Err(is_another(open)),
            };
            let loaded = at.replication_offset().map(|_| id.snapshot_fingerprint);
            databases = id.databases;
            (None, id.start, recover(spool, id.start, at)?, loaded)
        }
        None => {
            print_line(format_args!("waiting for a snapshot of {source}. Redis may delay it by 5 s"));
            Link::full_sync(source, spool).map(|(link, start)| (Some(link), start, start, None))?
        }
    };
    let shared = &Shared::default();
    let (sender, news) = bounded(1);
    shared.received.store(end.offset, SeqCst);
    let spool_writer = SpoolWriter::new(spool, end)?;
    thread::scope(|scope| {
        scope.spawn(move || Link::follow(link, source, spool_writer, shared, sender));
        if source.has_sentinels() {
            scope.spawn(move || Link::watch_sentinel(source, shared));
        }
        let import = || {
            let snapshot = [vec![spool.path(Spool::SNAPSHOT)]];
            let checked = loaded_fingerprint
                .is_none()
                .then(|| {
                    check::run(
                        &snapshot,
                        filter,
                        &limits,
                        Limits::LARGEST.value_bytes_max,
                        OnFailure::Stop,
                        None,
                    )
                    .inspect(|_| filter.warn_of_unused_patterns())
                })
                .transpose()?;
            if let Some(checked) = &checked {
                libraries::check(cluster, &checked.final_libraries)?;
                // An open import has passed this check, and can resume while its source is down.
                if open.is_none() {
                    let settings = Settings::read(Some(source), cluster, args, None)?;
                    let mut losses = settings.losses(filter, checked);
                    losses.extend(capacity::losses(&checked.sizes, 1, &limits));
                    require_accepted(losses, checked, args)?;
                    if !args.check {
                        settings.copy(cluster)?;
                    }
                }
            }
            let snapshot_fingerprint = match &checked {
                Some(checked) if args.check => {
                    report_check(cluster, checked);
                    report_cutover(source, filter);
                    return Ok(End::Done);
                }
                Some(checked) => checked.fingerprint,
                None => loaded_fingerprint.unwrap_or_default(),
            };
            let id = ImportId::Link(LinkId { filter_fingerprint, start, snapshot_fingerprint, databases });
            let mut writer = Writer::begin(cluster, id, &source.to_string(), args.restart && open.is_none())?;
            if let Some(checked) = checked.filter(|_| writer.position().section != Position::STREAM) {
                load::run(&checked, filter, &mut writer, &|| check_link(shared))?;
                let database = checked.stream_database;
                writer.end_record(Position {
                    section: Position::STREAM,
                    offset: start.offset,
                    database,
                    done: 0,
                    replication_id: start.id,
                });
                writer.flush()?;
                print_line(format_args!("loaded {checked}"));
            }
            spool.delete(Spool::SNAPSHOT)?;
            writer.skips_indexes = args.accept_loss.contains(&Loss::Indexes);
            Follower::new(source, spool, filter, &args.accept_loss, writer, shared, news)?.run()
        };
        let result = { import }();
        shared.must_stop.store(true, SeqCst);
        result
    })
}

/// Says which kind of cutover will work.
fn report_cutover(source: &Source, filter: &Filter) {
    print_line(match Fence::inspect(source, &[]) {
        Ok(_) => format!("Cut over with --finish {}", fence_options(filter)),
        Err(reason) => {
            format!("--finish --fence would be refused: {reason}. --writers-stopped needs no fence")
        }
    });
}

/// Returns the options for a fence that stops only the writers of the imported data.
fn fence_options(filter: &Filter) -> String {
    match filter.mappings() {
        [] if filter.has_patterns() || filter.skips_unsupported => {
            "--fence-users USER,... (or --fence-all, which stops writes to the skipped keys too)".to_string()
        }
        [] => "--fence".to_string(),
        mappings => {
            let mappings: Vec<_> = mappings.iter().map(ToString::to_string).collect();
            format!("--databases {} --fence-users USER,...", mappings.join(","))
        }
    }
}

/// Returns the cursor at which to resume replication, for an import that began at `start` and has
/// reached `at`.
fn recover(spool: &Spool, start: Cursor, at: Position) -> Result<Cursor, Failure> {
    let Some(offset) = at.replication_offset() else {
        let snapshot = spool.path(Spool::SNAPSHOT);
        return spool.recover(start)?.filter(|_| snapshot.exists()).ok_or_else(|| {
            Failure::new(format_args!(
                "{} isn't the snapshot of the open import: pass the original --spool, or use --restart",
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
    accepted: &'a [Loss],
    writer: Writer<'a>,
    shared: &'a Shared,
    news: Receiver<()>,
    stream: SpoolReader<'a>,
    commands: CommandReader,
    /// The offset after the last write other than a deletion.
    last_write: u64,
    /// The offset after the last record that may have changed the cluster.
    last_change: u64,
    /// The stream offsets of the last quiet period. `removals` counts the deletions within it.
    quiet: Range<u64>,
    removals: u64,
    /// `None` until the source answers, because an import can resume while its source is down.
    bloom_defaults: Option<bloom::Defaults>,
    unsupported: Unsupported,
    doubts: Doubts,
    progress: Progress,
}

impl<'a> Follower<'a> {
    fn new(
        source: &'a Source,
        spool: &'a Spool,
        filter: &'a Filter,
        accepted: &'a [Loss],
        writer: Writer<'a>,
        shared: &'a Shared,
        news: Receiver<()>,
    ) -> Result<Follower<'a>, Failure> {
        let bloom_defaults = bloom::Defaults::of(source);
        let fence = fence_options(filter);
        print_line(format_args!("following {source}. To cut over, run: pontoon import --finish {fence}"));
        let offset = writer.position().offset;
        let stream = SpoolReader::new(spool, offset)?;
        let commands = CommandReader::new(offset);
        let progress = Progress::new("following", None, Unit::Share);
        Ok(Follower {
            source,
            spool,
            filter,
            accepted,
            writer,
            shared,
            news,
            stream,
            commands,
            last_write: 0,
            last_change: offset,
            quiet: 0..0,
            removals: 0,
            bloom_defaults,
            unsupported: Unsupported::default(),
            doubts: Doubts::default(),
            progress,
        })
    }

    fn run(mut self) -> Result<End, Failure> {
        let Err(failure) = self.follow() else { return Ok(self.report()) };
        // A replaced master still sends pings, Sentinel's messages and other teams' writes.
        // Only the link's own failure leaves the writer in a state that can be continued.
        let is_of_link = self.shared.failure.get() == Some(&failure.to_string());
        let at = self.writer.position();
        match self.shared.fork.get() {
            Some(fork)
                if is_of_link && at.done == 0 && (self.last_change..=at.offset).contains(&fork.offset) =>
            {
                self.writer.end_record(Position { offset: fork.offset, replication_id: fork.id, ..at });
                self.writer.flush().map(|()| End::Rewound)
            }
            _ => Err(failure),
        }
    }

    /// Applies the stream until the import has finished.
    fn follow(&mut self) -> Result<(), Failure> {
        loop {
            let status = self.round()?;
            if status.state != ImportState::Cutover {
                continue;
            }
            let epoch = status.epoch;
            match self.catch_up()? {
                Ok(()) if cutover::try_finish(self.writer.cluster, epoch)? => return Ok(()),
                Ok(()) => {}
                Err(reason) => {
                    self.progress.println(&format!("cannot cut over: {reason}"));
                    cutover::request(self.writer.cluster, epoch, false)?;
                }
            }
        }
    }

    fn report(self) -> End {
        drop(self.progress);
        if !self.unsupported.is_empty() {
            print_line(&self.unsupported);
        }
        print_line(format_args!(
            "finished: the cluster has every write made to {} so far{}\n{NOT_INCLUDED}",
            self.source, self.doubts
        ));
        End::Done
    }

    /// Applies incoming writes for one [`ROUND`] and returns the import's status. Fails if another
    /// importer has taken over.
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
            false => format!("{} is not responding; retrying", self.source),
        });
        let status = self.writer.cluster.status()?;
        status.filter(|status| status.epoch == self.writer.epoch()).ok_or_else(|| refusal("FENCED"))
    }

    /// Waits until the cluster has all whole records so far, and returns the offset after them.
    fn commit(&mut self) -> Result<u64, Failure> {
        self.writer.flush()?;
        for Skipped { text, .. } in self.writer.skipped.drain(..) {
            self.progress.println(&format!("warning: {}, {text}. The command was skipped", self.source));
        }
        Ok(self.writer.position().offset)
    }

    /// Hands the next bytes of the spool to the writer. Returns false if there are none.
    fn apply_chunk(&mut self) -> Result<bool, Failure> {
        let Some(chunk) = self.stream.read(self.shared.received.load(SeqCst))? else { return Ok(false) };
        self.commands.push(&chunk.data);
        if self.bloom_defaults.is_none() && self.shared.id().is_some() {
            self.bloom_defaults = bloom::Defaults::of(self.source);
        }
        loop {
            let at = self.writer.position();
            let mut translator = Translator {
                filter: self.filter,
                database: at.database,
                arrival_ms: chunk.arrival_ms,
                bloom_defaults: self.bloom_defaults.unwrap_or(bloom::Defaults::STANDARD),
            };
            let mut apply_record = || {
                let Some(record) = self.commands.next_record()? else { return Ok(false) };
                let mut emptied = None;
                for words in record {
                    let is_among =
                        |names: &[&[u8]]| names.iter().any(|name| words[0].eq_ignore_ascii_case(name));
                    let is_removal = is_among(&REMOVALS);
                    // When a hash's last field expires, Valkey deletes both, but counts only the field.
                    let is_cleanup =
                        !is_among(&[b"hdel"]) && emptied.is_some() && words[1..] == *emptied.as_slice();
                    emptied = words.get(1).filter(|_| is_among(&[b"hdel"])).cloned();
                    // Pings and writes to excluded data have no operations.
                    let mut is_imported = false;
                    let skipped = translator.translate(words, &mut |operation| {
                        is_imported = true;
                        if let Some(warning) = self.doubts.add(&operation) {
                            self.progress.println(warning);
                            let found: Losses = self.doubts.losses().collect();
                            Loss::check(&found, self.accepted, "the import has stopped before this command")?;
                        }
                        self.writer.push(operation)
                    })?;
                    if is_imported {
                        self.last_change = self.commands.offset();
                    }
                    if is_imported && is_removal {
                        self.removals += u64::from(self.quiet.contains(&at.offset) && !is_cleanup);
                    } else if is_imported {
                        self.last_write = self.commands.offset();
                    }
                    if let Some(description) = skipped
                        && self.unsupported.add(&description)
                    {
                        self.progress
                            .println(&format!("warning: skipping {description}, and all others like it"));
                    }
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
            let offset = self.commands.offset();
            let database = translator.database;
            self.writer.end_record(Position { offset, database, done: 0, replication_id: chunk.id, ..at });
        }
    }

    fn check_clock(&mut self) -> Result<(), String> {
        if self.accepted.contains(&Loss::Clock) {
            return Ok(());
        }
        match clock::difference(self.source, self.writer.cluster).map_err(|failure| failure.to_string())? {
            Some(difference) => Err(format!("{difference}, or rerun the importer with --accept-loss clock")),
            None => Ok(()),
        }
    }

    /// Applies the source's remaining writes. The inner error explains why the cutover can't
    /// proceed.
    ///
    /// Pings and expiring keys keep advancing the source's offset, so instead of waiting for it to
    /// settle, this samples it twice and checks for client writes in between.
    fn catch_up(&mut self) -> Result<Result<(), String>, Failure> {
        let obstacle = pause::check(self.source).and_then(|()| self.check_clock()).and_then(|()| {
            capacity::check_loaded(self.writer.cluster, self.accepted).map_err(|failure| failure.to_string())
        });
        if obstacle.is_err() {
            return Ok(obstacle);
        }
        let states = SourceState::of_master(self.source).and_then(|first| {
            thread::sleep(QUIET);
            Ok((first, SourceState::of_master(self.source)?))
        });
        let (first, last) = match states {
            Ok(states) => states,
            Err(failure) => return Ok(Err(failure.to_string())),
        };
        self.quiet = first.end.offset..last.end.offset;
        self.removals = 0;
        loop {
            if self.round()?.state != ImportState::Cutover {
                return Ok(Err("--finish has stopped waiting".into()));
            }
            if self.last_write > first.end.offset
                || self.removals > last.expired.saturating_sub(first.expired)
            {
                let advice = "stop or fence every writer of the imported data, and run --finish again";
                return Ok(Err(format!("{} is still receiving writes: {advice}", self.source)));
            }
            // A source that has restarted meanwhile counts its offsets in another stream.
            if self.writer.position().offset >= last.end.offset && self.shared.id() == Some(last.end.id) {
                return Ok(Ok(()));
            }
        }
    }
}
