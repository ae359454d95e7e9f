//! Lists, reads and checks the objects of one shard.

use std::{
    collections::BTreeSet,
    fmt::Display,
    io::{self, BufReader, ErrorKind, Read, Write},
    sync::Arc,
    thread,
};

use crossbeam_channel::bounded;
use pontoon_cli_support::terminal::{
    failure::Failure,
    progress::{Progress, Unit},
};
use pontoon_kv::{ClockState, ClusterId, ClusterRecord, GroupId, Index, MemStore};
use pontoon_resp::cluster::ShardId;
use pontoon_storage::backup::{self, BackupReader};
use xxhash_rust::xxh3::Xxh3Default;

use crate::{
    args::ReadArgs,
    compression::decompress,
    encryption::PrivateKeys,
    rules::{Catalog, Kind, Moment, Object, Origin, Segment, Shard},
    store::{Location, Store},
};

/// Number of segments that are read at the same time. Most of them are small, so the latency of the
/// store decides.
const READERS: usize = 16;

/// The archive of one shard.
pub struct Archive {
    pub(crate) location: Location,
    pub(crate) store: Arc<dyn Store>,
    pub(crate) shard: Shard,
    pub(crate) group: GroupId,
    pub(crate) keys: PrivateKeys,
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

/// The clusters that have an archive at a location.
pub fn clusters(store: &dyn Store) -> io::Result<Vec<ClusterId>> {
    let mut clusters: Vec<ClusterId> =
        store.folders("")?.iter().filter_map(|name| name.parse().ok()).collect();
    clusters.sort();
    Ok(clusters)
}

impl Archive {
    /// Opens the archives of all shards of the only cluster at a location, or of the one that
    /// `args` name. Shard 0 comes first.
    pub fn open(location: &Location, args: &ReadArgs, group: GroupId) -> Result<Vec<Archive>, Failure> {
        let store = location.open()?;
        let clusters = clusters(&*store).map_err(|error| location.unusable(error))?;
        let of = |cluster| Archive {
            location: location.clone(),
            store: store.clone(),
            shard: Shard { cluster, id: ShardId::default() },
            group,
            keys: PrivateKeys::default(),
        };
        let cluster = match (&clusters[..], args.cluster_id) {
            ([], _) => {
                return Err(location.unusable("it has no archive: give the URL that `pontoon archive` has"));
            }
            ([only], None) => *only,
            (_, Some(chosen)) if clusters.contains(&chosen) => chosen,
            _ => {
                let mut text = "choose one of its clusters with --cluster-id:".to_string();
                for cluster in clusters {
                    text += &format!("\n  {cluster}  {}", of(cluster).summary()?);
                }
                return Err(location.unusable(text));
            }
        };
        let folders = store.folders(&cluster.to_string()).map_err(|error| location.unusable(error))?;
        let shards: BTreeSet<ShardId> =
            folders.iter().filter_map(|name| name.parse().ok()).chain([ShardId::default()]).collect();
        let open = |id| {
            let keys = args.identity_file.as_deref().map(PrivateKeys::read).transpose()?.unwrap_or_default();
            Ok(Archive { keys, shard: Shard { cluster, id }, ..of(cluster) })
        };
        shards.into_iter().map(open).collect()
    }

    fn summary(&self) -> Result<String, Failure> {
        let windows = self.catalog()?.0.windows();
        Ok(match (windows.first(), windows.last()) {
            (Some(oldest), Some(newest)) => format!("from {} to {}", oldest.first, newest.last),
            _ => "no base".to_string(),
        })
    }

    /// Lists all objects. Also returns the addresses of those whose names no archiver writes.
    pub(crate) fn catalog(&self) -> Result<(Catalog, Vec<String>), Failure> {
        let mut strangers = Vec::new();
        let catalog = Catalog::list::<Failure>(|| {
            let mut objects = Vec::new();
            strangers.clear();
            // An archiver stores the log up to an end or a base first, so the log is listed last.
            for kind in [Kind::End, Kind::Base, Kind::Log] {
                self.list(kind, None, &mut |object| match object {
                    Ok(object) => objects.push(object),
                    Err(name) => strangers.push(format!("{}/{name}", self.location)),
                })?;
            }
            Ok(objects)
        })?;
        Ok((catalog, strangers))
    }

    /// Lists the objects of a kind that `is_wanted` accepts, and whose last entry isn't before
    /// `from`.
    pub(crate) fn objects(
        &self,
        kind: Kind,
        from: Option<Index>,
        is_wanted: impl Fn(&Object) -> bool,
    ) -> Result<Vec<Object>, Failure> {
        let mut objects = Vec::new();
        let is_wanted = |object: &Object| Some(object.last.index) >= from && is_wanted(object);
        self.list(kind, from, &mut |object| objects.extend(object.ok().filter(is_wanted)))?;
        objects.sort_by_key(|object| object.last);
        Ok(objects)
    }

    fn list(
        &self,
        kind: Kind,
        from: Option<Index>,
        visit: &mut dyn FnMut(Result<Object, &str>),
    ) -> Result<(), Failure> {
        let prefix = format!("{}/", self.shard);
        let after = from.map(|index| format!("{prefix}{}", kind.name_before(index)));
        let listed =
            self.store.list(&format!("{prefix}{}", kind.folder()), after.as_deref(), &mut |name, bytes| {
                visit(name.strip_prefix(&prefix).and_then(|name| Object::parse(name, bytes)).ok_or(name));
            });
        listed.map_err(|error| self.location.unusable(error))
    }

    /// The name of an object in the store.
    pub(crate) fn name(&self, object: &Object) -> String {
        format!("{}/{object}", self.shard)
    }

    /// The failure that names a bad object.
    pub(crate) fn refuse(&self, object: &Object, reason: impl Display) -> Failure {
        let (location, name) = (&self.location, self.name(object));
        let advice = match object.kind {
            Kind::Log => format!("--before-entry {} doesn't need it", object.first.index),
            Kind::Base | Kind::End => "if you move it away, an earlier base is used".to_string(),
        };
        Failure::new(format_args!("cannot use the object {location}/{name}: {reason}; {advice}"))
    }

    /// The failure of a read. Without a key or a connection, the object itself may be good.
    pub(crate) fn unreadable(&self, object: &Object, error: io::Error) -> Failure {
        if is_damage(&error) {
            return self.refuse(object, error);
        }
        Failure::new(format_args!("cannot read the object {}/{}: {error}", self.location, self.name(object)))
    }

    /// Checks the stored bytes of an object. This needs no key.
    pub(crate) fn check_bytes(&self, object: &Object) -> io::Result<()> {
        io::copy(&mut self.stored(object)?, &mut io::sink()).map(drop)
    }

    /// Begins to read a base.
    pub(crate) fn base<'a>(
        &'a self,
        object: &Object,
        progress: &Progress,
    ) -> Result<BackupReader<impl Read + use<'a>>, Failure> {
        let input = self.plain(object).map_err(|error| self.unreadable(object, error))?;
        let input = BufReader::with_capacity(1 << 20, progress.reader(input));
        BackupReader::new(input, self.group).map_err(|error| self.refuse_base(object, error))
    }

    /// Reads a whole base, checks that it's the one that its name says, and returns its state's
    /// hash.
    pub(crate) fn check_base(&self, object: &Object) -> Result<u128, Failure> {
        let progress = Progress::new("checking", Some(object.bytes), Unit::Bytes);
        let mut base = self.base(object, &progress)?;
        let (cluster, moment) = identify(&mut base).map_err(|error| self.refuse_base(object, error))?;
        if (cluster, moment) != (Some(self.shard.cluster), object.last) {
            let cluster = cluster.map_or("without an id".to_string(), |cluster| cluster.to_string());
            return Err(
                self.refuse(object, format_args!("it's the state of the cluster {cluster} at {moment}"))
            );
        }
        Ok(base.state_hash())
    }

    pub(crate) fn refuse_base(&self, object: &Object, error: backup::Error) -> Failure {
        match error {
            backup::Error::Io(error) => self.unreadable(object, error),
            error => self.refuse(object, error),
        }
    }

    /// Reads and checks segments, several at a time, and visits them in order.
    pub(crate) fn for_each_segment(
        &self,
        objects: &[Object],
        mut visit: impl FnMut(&Object, Origin, Segment) -> Result<(), Failure>,
    ) -> Result<(), Failure> {
        thread::scope(|scope| {
            let spawn_reader = |first: usize| {
                let (sender, receiver) = bounded(0);
                let mut own = objects.iter().skip(first).step_by(READERS);
                scope.spawn(move || own.all(|object| sender.send(self.segment(object)).is_ok()));
                receiver
            };
            let readers: Vec<_> = (0..READERS.min(objects.len())).map(spawn_reader).collect();
            for (object, reader) in objects.iter().zip(readers.iter().cycle()) {
                let (origin, segment) = reader.recv().expect("a reader sends each of its segments")?;
                visit(object, origin, segment)?;
            }
            Ok(())
        })
    }

    fn segment(&self, object: &Object) -> Result<(Origin, Segment), Failure> {
        let mut bytes = Vec::with_capacity(object.bytes.min(16 << 20) as usize);
        let read = self.plain(object).and_then(|mut input| input.read_to_end(&mut bytes));
        read.map_err(|error| self.unreadable(object, error))?;
        bytes = decompress(&bytes).map_err(|error| self.refuse(object, error))?;
        let (origin, segment) = Segment::decode(bytes.into()).map_err(|error| self.refuse(object, error))?;
        if (origin.shard, segment.first(), segment.last()) != (self.shard, object.first, object.last) {
            let (shard, first, last) = (origin.shard, segment.first(), segment.last());
            return Err(self.refuse(object, format_args!("it's the log of {shard} from {first} to {last}")));
        }
        Ok((origin, segment))
    }

    fn plain(&self, object: &Object) -> io::Result<Box<dyn Read + '_>> {
        let stored = self.stored(object)?;
        if object.is_encrypted { self.keys.decrypt(stored) } else { Ok(Box::new(stored)) }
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
    /// The records of the cluster and of its clock have keys of this length.
    const KEY_BYTES: usize = 2;
    let mut records = Vec::new();
    while let Some(pairs) = base.next_pairs()? {
        records.extend(pairs.into_iter().filter(|(key, _)| key.len() == KEY_BYTES));
    }
    let (records, applied) = (MemStore::from_pairs(records)?, base.applied());
    let moment = Moment::new(applied.index, applied.clock, ClockState::load(&records)?.offset_ms);
    Ok((ClusterRecord::load(&records)?.id, moment))
}

/// Whether a read has failed because of the object's bytes.
pub(crate) fn is_damage(error: &io::Error) -> bool {
    matches!(error.kind(), ErrorKind::InvalidData | ErrorKind::UnexpectedEof)
}

/// Says which shard a message and its log entries belong to. `None`: the cluster has only one.
pub(crate) fn about(shard: Option<ShardId>, message: impl Display) -> String {
    match shard {
        Some(shard) => format!("shard {shard}, whose entries you name as {shard}:N: {message}"),
        None => message.to_string(),
    }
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
            let reason = "it's cut off or changed: its checksum isn't the one in its name";
            return Err(io::Error::new(ErrorKind::InvalidData, reason));
        }
        Ok(count)
    }
}
