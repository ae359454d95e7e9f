//! `pontoon archive`: continuously uploads each shard's base backups and log to an archive.
//!
//! The archiver is an ordinary client, so it never delays writes. It is stateless and resumes from
//! the end of the archive after a restart. Each task can block for a long time, so each has its own
//! thread:
//!
//! ```text
//!  PONTOON LOG ────► reader ──► spool ──► uploader ──► log/, end/
//!  PONTOON BACKUP ─► bases: verify, upload, retention ──► base/
//!  PONTOON ARCHIVED ◄── reporter, announcer ◄── Progress, which all of them update
//! ```

mod announcer;
mod bases;
mod check;
mod progress;
mod reader;
mod shards;
mod split;
mod spool;
mod stream;
mod tail;

use std::{
    io::{self, Read},
    path::PathBuf,
    sync::Arc,
    thread,
    time::{Duration, Instant},
};

use crossbeam_channel::{Receiver, RecvTimeoutError, Sender, bounded};
use parking_lot::Mutex;
use pontoon_archive_rules::{Kind, Object, Recipients};
use pontoon_cli_support::{
    login::random_hex,
    remote::{
        access::Access,
        client::{Patience, ShardClient},
        connection::{ConnectionError, DEAD_AFTER},
    },
    terminal::failure::{Failure, TEMPORARY},
};
use pontoon_kv::{ArchiveRecord, ClusterId};
use pontoon_resp::cluster::ShardId;
use tracing::{Span, error_span, info, warn};

pub use self::shards::Archivers;
use self::{progress::Progress, reader::Reader};
use crate::{
    archive::{Archive, Hashing},
    args::{ArchiverArgs, now_ms},
    encryption::{PublicKey, encrypt, recipients},
    store::{Location, Scratch, Store},
};

/// Timeout for fetching the cluster id at startup, and for each progress report.
const CLUSTER_TIMEOUT: Duration = Duration::from_secs(10);
/// How long shutdown waits for the last segment to be uploaded.
const STOP_TIMEOUT: Duration = Duration::from_secs(5);
/// Interval at which a thread looks for work.
const POLL_INTERVAL: Duration = Duration::from_millis(100);
/// Pause after a failure.
const RETRY_PAUSE: Duration = Duration::from_secs(1);
/// Interval at which a persistent failure is logged again.
const WARNING_INTERVAL: Duration = Duration::from_secs(30);

/// The running archiver of one shard.
struct Archiver {
    shared: Arc<Shared>,
    /// Dropping this asks the threads to end.
    running: Sender<()>,
    uploader_ended: Receiver<()>,
}

/// The settings and the state that all threads share.
struct Shared {
    archive: Archive,
    /// The shard's server addresses, kept in sync with the shard map.
    servers: Mutex<Vec<String>>,
    access: Access,
    retention_period: Option<Duration>,
    base_interval: Duration,
    upload_interval: Duration,
    encrypt_to: Vec<PublicKey>,
    recipients: Recipients,
    spool: PathBuf,
    progress: Mutex<Progress>,
    running: Receiver<()>,
}

/// Rate-limits the warnings for a task that keeps failing.
struct Warnings {
    task: &'static str,
    last: Option<Instant>,
}

impl Archiver {
    /// Starts archiving a shard. A permanent error is sent to `fail`.
    fn start(
        args: &ArchiverArgs,
        archive: Archive,
        servers: Vec<String>,
        access: Access,
        fail: Sender<(ShardId, Failure)>,
    ) -> Result<Archiver, Failure> {
        let shard = archive.shard;
        info!(archive = %args.location.absolute(), %shard, "archiving");
        let (running, stopped) = bounded(0);
        let shared = Arc::new(Shared {
            archive,
            servers: Mutex::new(servers),
            access,
            retention_period: args.retention.map(|period| period.0),
            base_interval: args.base_interval.0,
            upload_interval: args.upload_interval.0,
            encrypt_to: args.encrypt_to.clone(),
            recipients: recipients(&args.encrypt_to),
            spool: args.spool.clone(),
            progress: Mutex::new(Progress::new(args.new_base, now_ms())),
            running: stopped,
        });
        let (jobs, spooled) = spool::new();
        let (uploads, uploader_ended) = bounded(0);
        shared.spawn("pontoon-reader", move |shared| {
            if let Err(failure) = Reader::new(shared, jobs).run() {
                let _ = fail.send((shard.id, failure));
            }
        })?;
        shared.spawn("pontoon-upload", move |shared| {
            spool::upload(shared, &spooled);
            drop::<Sender<()>>(uploads);
        })?;
        shared.spawn("pontoon-bases", bases::run)?;
        shared.spawn("pontoon-report", report)?;
        shared.spawn("pontoon-announce", announcer::run)?;
        Ok(Archiver { shared, running, uploader_ended })
    }

    /// Stops the archiver, allowing a few seconds to upload the entries already received.
    fn stop(self) {
        drop(self.running);
        let _ = self.uploader_ended.recv_timeout(STOP_TIMEOUT);
        info!(entry = self.shared.progress.lock().stored().map(|(_, index)| index.0), "stopped");
    }
}

impl Shared {
    fn spawn(
        self: &Arc<Shared>,
        name: &str,
        run: impl FnOnce(&Shared) + Send + 'static,
    ) -> Result<(), Failure> {
        let shared = self.clone();
        // Shard 0 has no span, so its log lines look the same before and after the first split.
        let shard = self.archive.shard.id;
        let span = if shard == ShardId::default() { Span::none() } else { error_span!("shard", id = %shard) };
        let spawned = thread::Builder::new().name(name.into()).spawn(move || span.in_scope(|| run(&shared)));
        spawned.map(drop).map_err(|error| Failure::new(format_args!("cannot start a thread: {error}")))
    }

    fn servers(&self) -> Vec<String> {
        self.servers.lock().clone()
    }

    /// Waits for some time. Returns false at once if the archiver is stopping.
    fn pause(&self, time: Duration) -> bool {
        self.running.recv_timeout(time) == Err(RecvTimeoutError::Timeout)
    }

    /// Retries `attempt` until it succeeds. Returns `None` if the archiver stops first.
    fn retry<T, E: std::fmt::Display>(
        &self,
        task: &'static str,
        mut attempt: impl FnMut() -> Result<T, E>,
    ) -> Option<T> {
        let mut warnings = Warnings::new(task);
        loop {
            match attempt() {
                Ok(result) => {
                    warnings.on_success();
                    return Some(result);
                }
                Err(error) => warnings.on_failure(error),
            }
            if !self.pause(RETRY_PAUSE) {
                return None;
            }
        }
    }

    /// Spools an object, encrypting it if configured, and fills in its size, checksum and
    /// recipients.
    fn prepare(&self, object: Object, contents: impl Read) -> io::Result<(Object, Scratch)> {
        let file = Scratch::new(&self.spool)?;
        let mut output = io::BufWriter::with_capacity(256 << 10, Hashing::new(&file.0));
        encrypt(&self.encrypt_to, contents, &mut output)?;
        let checksum = output.into_inner().map_err(io::IntoInnerError::into_error)?.checksum();
        Ok((
            Object { checksum, recipients: self.recipients, bytes: file.0.metadata()?.len(), ..object },
            file,
        ))
    }

    /// Uploads an object, retrying indefinitely. Returns `None` if the archiver stops first.
    fn store(&self, object: &Object, file: &Scratch) -> Option<()> {
        let name = self.archive.name(object);
        self.retry("writing to the archive", || {
            let stored = self.archive.store.put(&name, &file.0);
            if stored.is_err() && object.kind == Kind::Base {
                self.progress.lock().is_base_failing = true;
            }
            stored
        })
    }
}

impl Warnings {
    fn new(task: &'static str) -> Warnings {
        Warnings { task, last: None }
    }

    fn on_failure(&mut self, reason: impl std::fmt::Display) {
        if self.last.is_none_or(|last| last.elapsed() >= WARNING_INTERVAL) {
            warn!(%reason, "{} failed; retrying", self.task);
            self.last = Some(Instant::now());
        }
    }

    fn on_success(&mut self) {
        if self.last.take().is_some() {
            info!("{} is working again", self.task);
        }
    }
}

/// Writes and deletes a test object to detect missing permissions at startup.
fn probe(store: &dyn Store, location: &Location, empty: &Scratch) -> Result<(), Failure> {
    let name = format!("probe-{}", random_hex::<8>());
    store.put(&name, &empty.0).map_err(|error| location.unwritable(error))?;
    if let Err(reason) = store.delete(vec![name]) {
        warn!(%reason, "cannot delete objects, so the archive will keep growing");
    }
    Ok(())
}

/// Fetches the cluster id, with retries in case the servers are still starting.
fn find_cluster(servers: &[String], access: &Access) -> Result<ClusterId, Failure> {
    let mut client = ShardClient::new(servers.to_vec(), access.clone());
    let found = client.retry(2 * DEAD_AFTER, CLUSTER_TIMEOUT, |attempt| {
        attempt.connection.identity(attempt.deadline)?.cluster.ok_or(ConnectionError::NoClusterId)
    });
    found.map_err(|round| {
        if client.is_permanent(&round) || round.errors().any(stream::is_permanent) {
            return Failure::new(round);
        }
        Failure::with_code(TEMPORARY, round.summary())
    })
}

/// Reports the archiver's progress to the cluster whenever it changes.
fn report(shared: &Shared) {
    let mut servers = ShardClient::new(shared.servers(), shared.access.clone());
    let mut reported = None;
    let mut warnings = Warnings::new("reporting to the cluster");
    while shared.pause(POLL_INTERVAL) {
        let record = shared.progress.lock().record();
        if Some(record) == reported {
            continue;
        }
        let ArchiveRecord { stored, restorable, restorable_unix_ms, gap_unix_ms } = record;
        let numbers =
            [stored.0, restorable.0, restorable_unix_ms, gap_unix_ms].map(|number| number.to_string());
        let words: Vec<&str> =
            ["PONTOON", "ARCHIVED"].into_iter().chain(numbers.iter().map(String::as_str)).collect();
        match servers.call(&words, Patience::Request, Instant::now() + CLUSTER_TIMEOUT) {
            Ok(_) => {
                warnings.on_success();
                reported = Some(record);
            }
            Err(failure) => {
                warnings.on_failure(failure);
                servers = ShardClient::new(shared.servers(), shared.access.clone());
                shared.pause(RETRY_PAUSE);
            }
        }
    }
}
