//! Lists, downloads and verifies the objects in one shard's archive.

mod listing;
mod users;

use std::{
    collections::BTreeSet,
    fmt::Display,
    io::{self, BufReader, ErrorKind, Read, Write},
    sync::Arc,
    thread,
};

use crossbeam_channel::bounded;
use pontoon_archive_rules::{
    Kind, Moment, Object, Origin, Protection, Refusal, Segment, SegmentError, Shard, Target, Timeline,
};
use pontoon_cli_support::terminal::{
    failure::Failure,
    progress::{Progress, Unit},
};
use pontoon_kv::{ClockState, ClusterId, ClusterRecord, GroupId, MemStore};
use pontoon_resp::cluster::ShardId;
use pontoon_storage::backup::{self, BackupReader};
use xxhash_rust::xxh3::Xxh3Default;

pub(crate) use self::listing::Listing;
use crate::{
    args::{InShard, ReadArgs},
    compression::decompress,
    encryption::{NO_KEY, PrivateKeys},
    store::{COLD, Location, Store},
};

/// Maximum number of concurrent segment downloads. Most segments are small, so throughput is bound
/// by the store's latency.
const READERS_MAX: u64 = 64;
/// Approximate memory budget for read-ahead, which reduces the concurrency for large segments.
const READ_AHEAD_BYTES: u64 = 128 << 20;

/// The archive of one shard.
#[derive(Clone)]
pub struct Archive {
    pub(crate) location: Location,
    pub(crate) store: Arc<dyn Store>,
    pub(crate) shard: Shard,
    pub(crate) group: GroupId,
    keys: Arc<PrivateKeys>,
    /// Restricts listings to one timeline, if set.
    timeline: Option<Timeline>,
    /// The shard id to show in messages, or `None` in an unsharded cluster.
    pub(crate) label: Option<ShardId>,
}

/// The reason why an object wasn't read.
pub(crate) enum ReadError {
    /// The object is missing or corrupt, but another object may cover the same data.
    Corrupt(Failure),
    /// No private key fits the object's recipients.
    NoKey(Failure),
    /// The object is in a storage class that can't be read directly.
    Cold(Failure),
    /// The store or this machine has failed, or this binary doesn't support the object's format.
    Other(Failure),
}

impl From<ReadError> for Failure {
    fn from(error: ReadError) -> Failure {
        let (ReadError::Corrupt(failure)
        | ReadError::NoKey(failure)
        | ReadError::Cold(failure)
        | ReadError::Other(failure)) = error;
        failure
    }
}

/// Passes bytes through, and computes their checksum.
pub(crate) struct Hashing<T> {
    inner: T,
    hasher: Box<Xxh3Default>,
}

/// Reads an object, and fails at its end if the checksum is wrong.
struct Checked<'a> {
    input: Hashing<Box<dyn Read + 'a>>,
    checksum: u64,
}

/// Returns the ids of the clusters archived in `store`, in ascending order.
///
/// # Errors
///
/// Fails if the store can't be listed.
pub fn clusters(store: &dyn Store) -> io::Result<Vec<ClusterId>> {
    let mut clusters: Vec<ClusterId> =
        store.directories("")?.iter().filter_map(|name| name.parse().ok()).collect();
    clusters.sort();
    Ok(clusters)
}

impl Archive {
    pub(crate) fn new(location: &Location, store: Arc<dyn Store>, shard: Shard, group: GroupId) -> Archive {
        Archive {
            location: location.clone(),
            store,
            shard,
            group,
            keys: Arc::default(),
            timeline: None,
            label: None,
        }
    }

    /// Opens the archive of every shard in a cluster, starting with shard 0. If the location holds
    /// several clusters, `args` must select one.
    ///
    /// # Errors
    ///
    /// Fails if the store or identity file is unreadable, or if the cluster or a requested timeline
    /// is missing or ambiguous.
    pub fn open(location: &Location, args: &ReadArgs, group: GroupId) -> Result<Vec<Archive>, Failure> {
        let keys = args.identity_file.as_deref().map(PrivateKeys::read).transpose()?.unwrap_or_default();
        let store = location.open()?;
        let mut clusters = clusters(&*store).map_err(|error| location.unusable(error))?;
        let of =
            |cluster| Archive::new(location, store.clone(), Shard { cluster, id: ShardId::default() }, group);
        if clusters.len() > 1 && args.cluster_id.is_none() {
            // Some stores still list the directory of a deleted cluster.
            clusters.retain(|cluster| {
                !of(*cluster).list(Target::Newest, |_| true).is_ok_and(|found| found.is_empty())
            });
        }
        let cluster = match (&clusters[..], args.cluster_id) {
            ([], _) => {
                return Err(
                    location.unusable("no archive found: use the URL you passed to `pontoon archive`")
                );
            }
            ([only], None) => *only,
            (_, Some(chosen)) if clusters.contains(&chosen) => chosen,
            _ => {
                let mut text = "choose one of the archived clusters with --cluster-id:".to_string();
                for cluster in clusters {
                    text += &format!("\n  {cluster}  {}", of(cluster).summary());
                }
                return Err(location.unusable(text));
            }
        };
        let first = Archive { keys: Arc::new(keys), ..of(cluster) };
        let shards = first.shards()?;
        let open = |id: &ShardId| Archive { label: (shards.len() > 1).then_some(*id), ..first.sibling(*id) };
        let mut archives: Vec<Archive> = shards.iter().map(open).collect();
        for name in &args.timeline {
            let at = find(&archives, name, "timeline")?;
            archives[at].timeline = Some(Timeline(name.number));
            if archives[at].oldest()?.is_none() && archives[at].list(Target::Newest, |_| true)?.is_empty() {
                let timeline = archives[at].qualify(name.number);
                return Err(location
                    .unusable(format_args!("it has no timeline {timeline}: `pontoon history` lists them")));
            }
        }
        Ok(archives)
    }

    /// The archive of another shard of this cluster.
    pub(crate) fn sibling(&self, id: ShardId) -> Archive {
        Archive { shard: Shard { id, ..self.shard }, timeline: None, label: Some(id), ..self.clone() }
    }

    /// Whether [`Archive::open`] would find this archive.
    pub(crate) fn is_listed(&self) -> Result<bool, Failure> {
        let clusters = clusters(&*self.store).map_err(|error| self.location.unusable(error))?;
        Ok(clusters.contains(&self.shard.cluster) && self.shards()?.contains(&self.shard.id))
    }

    pub(crate) fn shards(&self) -> Result<BTreeSet<ShardId>, Failure> {
        let directories = self.store.directories(&self.shard.cluster.to_string());
        let directories = directories.map_err(|error| self.location.unusable(error))?;
        Ok(directories.iter().filter_map(|name| name.parse().ok()).chain([ShardId::default()]).collect())
    }

    fn summary(&self) -> String {
        match self.list(Target::Newest, |_| true) {
            Ok(listing) => match (listing.oldest, listing.timelines(|_| true).spans().last()) {
                (Some(oldest), Some((_, newest))) => format!("from {} to {}", oldest.last, newest.last),
                _ => "no base backup".to_string(),
            },
            Err(failure) => failure.to_string(),
        }
    }

    /// Prefixes a message with the shard id, if the cluster is sharded.
    pub(crate) fn about(&self, message: impl Display) -> String {
        self.label.map_or_else(|| message.to_string(), |shard| format!("shard {shard}: {message}"))
    }

    /// Formats an entry or timeline number in command-line syntax: `N` or `SHARD:N`.
    pub(crate) fn qualify(&self, number: impl Display) -> String {
        self.label.map_or_else(|| number.to_string(), |shard| format!("{shard}:{number}"))
    }

    pub(crate) fn refusal(&self, refusal: &Refusal) -> Failure {
        self.location.unusable(refusal.describe(self.label))
    }

    /// The name of an object in the store.
    pub(crate) fn name(&self, object: &Object) -> String {
        format!("{}/{object}", self.shard)
    }

    /// Builds the error for an invalid object, with advice on how to restore without it.
    pub(crate) fn refuse(&self, object: &Object, reason: impl Display) -> Failure {
        let location = &self.location;
        let name = self.name(object);
        let advice = match object.kind {
            Kind::Log => {
                format!("a restore with --before-entry {} doesn't need it", self.qualify(object.first.index))
            }
            Kind::Base | Kind::End => "an earlier base backup and its log can replace it".to_string(),
        };
        Failure::new(format_args!("cannot use the object {location}/{name}: {reason}; {advice}"))
    }

    pub(crate) fn cannot_read(&self, object: &Object, reason: impl Display) -> Failure {
        Failure::new(format_args!("cannot read the object {}/{}: {reason}", self.location, self.name(object)))
    }

    /// Classifies a read error. A missing key or a network failure doesn't imply a corrupt object.
    fn unreadable(&self, object: &Object, error: io::Error) -> ReadError {
        let failure = self.cannot_read(object, &error);
        match error.kind() {
            ErrorKind::InvalidData | ErrorKind::UnexpectedEof => {
                ReadError::Corrupt(self.refuse(object, error))
            }
            ErrorKind::NotFound => ReadError::Corrupt(self.refuse(object, "it's listed, but doesn't exist")),
            NO_KEY => ReadError::NoKey(failure),
            COLD => ReadError::Cold(failure),
            _ => ReadError::Other(failure),
        }
    }

    /// Checks the stored bytes of an object. This needs no key.
    pub(crate) fn check_bytes(&self, object: &Object) -> Result<(), ReadError> {
        let read = self.stored(object).and_then(|mut input| io::copy(&mut input, &mut io::sink()));
        read.map(drop).map_err(|error| self.unreadable(object, error))
    }

    /// Opens a base backup for streaming.
    pub(crate) fn base<'a>(
        &'a self,
        object: &Object,
        progress: &Progress,
    ) -> Result<BackupReader<impl Read + use<'a>>, ReadError> {
        let input = self.plain(object).map_err(|error| self.unreadable(object, error))?;
        let input = BufReader::with_capacity(1 << 20, progress.reader(input));
        BackupReader::new(input, self.group).map_err(|error| self.refuse_base(object, error))
    }

    /// Reads a whole base backup, checks that it matches its name, and returns its state hash.
    pub(crate) fn check_base(&self, object: &Object) -> Result<u128, Failure> {
        let progress = Progress::new("checking", Some(object.bytes), Unit::Bytes);
        let mut base = self.base(object, &progress)?;
        let found = identify(&mut base).map_err(|error| self.refuse_base(object, error))?;
        self.check_identity(object, found)?;
        Ok(base.state_hash())
    }

    /// Checks that a loaded base backup has the expected cluster id and log position.
    pub(crate) fn check_identity(
        &self,
        base: &Object,
        (cluster, moment): (Option<ClusterId>, Moment),
    ) -> Result<(), ReadError> {
        if (cluster, moment) == (Some(self.shard.cluster), base.last) {
            return Ok(());
        }
        let cluster = cluster.map_or("without an id".to_string(), |cluster| cluster.to_string());
        let reason = format!("it contains the state of cluster {cluster} at {moment}");
        Err(ReadError::Corrupt(self.refuse(base, reason)))
    }

    pub(crate) fn refuse_base(&self, object: &Object, error: backup::Error) -> ReadError {
        match error {
            backup::Error::Io(error) => self.unreadable(object, error),
            backup::Error::Unsupported(reason) => ReadError::Other(self.cannot_read(object, reason)),
            error => ReadError::Corrupt(self.refuse(object, error)),
        }
    }

    /// Reads and checks segments, several at a time, and visits them in order.
    pub(crate) fn for_each_segment(
        &self,
        phase: &str,
        objects: &[Object],
        mut visit: impl FnMut(&Object, Result<(Origin, Segment), ReadError>, &Progress) -> Result<(), Failure>,
    ) -> Result<(), Failure> {
        let sizes = || objects.iter().map(|object| object.bytes);
        let count = (READ_AHEAD_BYTES / sizes().fold(1, u64::max)).clamp(2, READERS_MAX) as usize;
        let progress = Progress::new(phase, Some(sizes().sum()), Unit::Bytes);
        thread::scope(|scope| {
            let spawn_reader = |first: usize| {
                let (sender, receiver) = bounded(0);
                let mut own = objects.iter().skip(first).step_by(count);
                scope.spawn(move || own.all(|object| sender.send(self.download(object)).is_ok()));
                receiver
            };
            let readers: Vec<_> = (0..count.min(objects.len())).map(spawn_reader).collect();
            for (object, reader) in objects.iter().zip(readers.iter().cycle()) {
                let frame = reader.recv().expect("a reader sends each of its segments");
                visit(object, frame.and_then(|frame| self.decode(object, &frame)), &progress)?;
                progress.advance(object.bytes);
            }
            Ok(())
        })
    }

    fn download(&self, object: &Object) -> Result<Vec<u8>, ReadError> {
        let mut frame = Vec::with_capacity(object.bytes.min(16 << 20) as usize);
        let read = self.plain(object).and_then(|mut input| input.read_to_end(&mut frame));
        read.map(|_| frame).map_err(|error| self.unreadable(object, error))
    }

    fn decode(&self, object: &Object, frame: &[u8]) -> Result<(Origin, Segment), ReadError> {
        let corrupt = |reason: &dyn Display| ReadError::Corrupt(self.refuse(object, reason));
        let bytes = decompress(frame).map_err(|error| corrupt(&error))?;
        let (origin, segment) = Segment::decode(bytes.into()).map_err(|error| match error {
            SegmentError::Version(_) => ReadError::Other(self.cannot_read(object, error)),
            error => corrupt(&error),
        })?;
        if (origin.shard, segment.first(), segment.last()) != (self.shard, object.first, object.last) {
            let shard = origin.shard;
            let first = segment.first();
            let last = segment.last();
            return Err(corrupt(&format_args!("it contains the log of {shard} from {first} to {last}")));
        }
        Ok((origin, segment))
    }

    fn plain(&self, object: &Object) -> io::Result<Box<dyn Read + '_>> {
        let stored = self.stored(object)?;
        if object.recipients.protection > Protection::Plain {
            self.keys.decrypt(stored)
        } else {
            Ok(Box::new(stored))
        }
    }

    fn stored(&self, object: &Object) -> io::Result<Checked<'_>> {
        let input = Hashing::new(self.store.get(&self.name(object), object.bytes)?);
        Ok(Checked { input, checksum: object.checksum })
    }
}

/// Reads a backup to its end, and returns its cluster and its moment.
pub(crate) fn identify(
    base: &mut BackupReader<impl Read>,
) -> Result<(Option<ClusterId>, Moment), backup::Error> {
    /// Key length of the cluster record and the clock record.
    const KEY_BYTES: usize = 2;
    let mut records = Vec::new();
    while let Some(pairs) = base.next_pairs()? {
        records.extend(pairs.into_iter().filter(|(key, _)| key.len() == KEY_BYTES));
    }
    let records = MemStore::from_pairs(records)?;
    let applied = base.applied();
    let moment =
        Moment::new(applied.index, applied.term, applied.clock, ClockState::load(&records)?.offset_ms);
    Ok((ClusterRecord::load(&records)?.id, moment))
}

/// Returns the index of the archive that an entry or timeline argument refers to.
pub(crate) fn find(archives: &[Archive], name: &InShard<impl Display>, noun: &str) -> Result<usize, Failure> {
    match name.shard {
        None if archives.len() == 1 => Ok(0),
        None => Err(archives[0].location.unusable(format_args!(
            "it has several shards, so prefix the {noun} with its shard, as `pontoon history` does: \
             SHARD:{}",
            name.number
        ))),
        Some(shard) => archives
            .iter()
            .position(|archive| archive.shard.id == shard)
            .ok_or_else(|| no_shard(&archives[0], shard)),
    }
}

pub(crate) fn no_shard(archive: &Archive, shard: ShardId) -> Failure {
    archive.location.unusable(format_args!("it has no shard {shard}: `pontoon history` lists them"))
}

/// Prints a line on stderr.
pub(crate) fn warn(text: impl Display) {
    // An error doesn't matter: stderr may be closed.
    let _ = writeln!(io::stderr(), "warning: {text}");
}

impl<T> Hashing<T> {
    pub(crate) fn new(inner: T) -> Hashing<T> {
        Hashing { inner, hasher: Box::default() }
    }

    pub(crate) fn checksum(&self) -> u64 {
        self.hasher.digest()
    }
}

impl<T: Write> Write for Hashing<T> {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        let count = self.inner.write(bytes)?;
        self.hasher.update(&bytes[..count]);
        Ok(count)
    }

    fn flush(&mut self) -> io::Result<()> {
        self.inner.flush()
    }
}

impl Read for Checked<'_> {
    fn read(&mut self, out: &mut [u8]) -> io::Result<usize> {
        let count = self.input.inner.read(out)?;
        self.input.hasher.update(&out[..count]);
        if count == 0 && !out.is_empty() && self.input.checksum() != self.checksum {
            let reason = "it is truncated or modified: its checksum doesn't match its name";
            return Err(io::Error::new(ErrorKind::InvalidData, reason));
        }
        Ok(count)
    }
}
