//! Offline commands for backups and data directories: `init`, `verify` and `restore`.

use std::{
    cell::LazyCell,
    collections::BTreeMap,
    env,
    fs::File,
    io::{self, IsTerminal, Read, Write},
    path::{Path, PathBuf},
    sync::Arc,
};

use pontoon_admin::name_all;
use pontoon_archive::{
    archive::{Archive, clusters},
    args::{ReadArgs, now_ms},
    selection::{Scope, Selection},
    store::{Location, Scratch, Store},
};
use pontoon_cli_support::{
    backup::{shard_files, unusable},
    terminal::{
        failure::Failure,
        output,
        progress::{Progress, Unit},
        units::{ByteSize, utc},
    },
};
use pontoon_kv::{Findings, Members, NodeId, acl::Users};
use pontoon_resp::cluster::{ShardId, SlotRange};
use pontoon_server::GROUP;
use pontoon_storage::{
    DirectoryError, StoppedServer,
    backup::{self, BackupReader, Verified},
    new_cluster::{self, InitialMember, Restoring},
};

use super::{restored_users::UserSource, shard_backups};
use crate::args::{InitArgs, RestoreArgs, VerifyArgs};

/// A restored cluster often runs next to the old one, to undo a mistake.
const UNDO_ADVICE: &str = "\
    If you only want to read or copy keys from the new cluster, leave the old one as it is. To run both \
    on one machine, choose different ports with --listen and --peer-listen.";

pub(super) const OLD_CLUSTER_WARNING: &str = "\
    If the new cluster replaces the old one, an old server could still serve clients. To prevent that, \
    delete its data directory before it starts again";

pub(super) const OLD_SHARD_WARNING: &str = "Before any old server of this shard starts again, delete its data directory. \
                                 Otherwise two shards could serve the same slots";

/// The kind of data found at a location.
enum Source<'a> {
    Archive,
    /// A backup of this size in a bucket.
    Object(u64),
    /// A directory with the backup of each shard.
    Shards(BTreeMap<ShardId, PathBuf>),
    /// A backup, stdin, a data directory, or nothing.
    Path(&'a Path),
}

impl<'a> Source<'a> {
    fn at(location: &'a Location, store: &dyn Store) -> Result<Source<'a>, Failure> {
        Ok(match location {
            Location::Path(_) if clusters(store).is_ok_and(|found| !found.is_empty()) => Source::Archive,
            Location::Path(path) => match shard_files(path) {
                Ok(Some(files)) => Source::Shards(shard_backups::check(path, &files)?),
                _ => Source::Path(path),
            },
            Location::S3 { .. } => match store.size("").map_err(|error| location.unusable(error))? {
                Some(bytes @ 1..) => Source::Object(bytes),
                // Some programs make an empty object for each directory.
                _ => Source::Archive,
            },
        })
    }
}

pub fn init(args: InitArgs) -> Result<(), Failure> {
    let initial_member = new_cluster::create(args.cluster_name, &args.data, GROUP).map_err(Failure::new)?;
    print_next_step(&initial_member, &args.data);
    Ok(())
}

pub fn verify(args: VerifyArgs) -> Result<(), Failure> {
    let location = &args.location;
    let store = args.location.open()?;
    match Source::at(location, &*store)? {
        Source::Archive => {
            for (findings, text) in
                pontoon_archive::verify::run(&Archive::open(location, &args.read, GROUP)?, args.max_age.0)?
            {
                check_findings(
                    &findings,
                    "`pontoon restore --accept-corruption` restores the archive anyway",
                )?;
                output::print_line(format_args!("intact: {text}"));
            }
            Ok(())
        }
        Source::Shards(files) => files.values().try_for_each(|file| report_backup(&verify_backup(file)?)),
        Source::Object(bytes) => verify_copy(
            store.get("", bytes).map_err(|error| location.unusable(error))?,
            &location.to_string(),
        ),
        Source::Path(path) if path.as_os_str() != "-" => verify_path(path),
        Source::Path(_) if io::stdin().is_terminal() => Err(Failure::new(
            "cannot read a binary backup from a terminal: specify a file, or redirect stdin",
        )),
        Source::Path(_) => verify_copy(io::stdin().lock(), "-"),
    }
}

fn verify_path(path: &Path) -> Result<(), Failure> {
    if path.is_dir() {
        let progress = Progress::new("verifying", None, Unit::Items);
        let server = StoppedServer::open(path, GROUP).map_err(Failure::new)?;
        let (hash, findings) = server.verify().map_err(Failure::new)?;
        drop(progress);
        let (_, members) = server.members().map_err(Failure::new)?;
        check_revision(&server, &members, path)?;
        warn_of_mismatch(&members, server.owner.node);
        check_findings(&findings, "start the server, and remove them with DEL")?;
        let index = server.applied.index;
        let later = server.last().1.0 - server.applied.index.0;
        output::print_line(format_args!(
            "intact: server {} of cluster {:?}, state {index}:{hash:032x}, {later} later log entries",
            server.owner.node, server.owner.cluster
        ));
        return Ok(());
    }
    if path.metadata().is_ok_and(|found| !found.is_file()) {
        let path = path.display();
        return Err(Failure::new(format_args!(
            "cannot verify {path}: a backup is read twice, so specify a file, or use `-`"
        )));
    }
    report_backup(&verify_backup(path)?)
}

/// Fails if this binary can't use the log in the directory `path`, and warns if it needs migrating.
pub(super) fn check_revision(server: &StoppedServer, members: &Members, path: &Path) -> Result<(), Failure> {
    let level = members.limits.level;
    if server.check_revision(level).map_err(Failure::new)?.need_migration_at(level) {
        output::print_warning(DirectoryError::NeedsMigration(path.to_owned()));
    }
    Ok(())
}

/// Fails if a migration may have lost writes, although the new directory is complete.
pub(super) fn check_migration(initial_member: &InitialMember, data: &Path) -> Result<(), Failure> {
    initial_member.migration.check().map_err(|writes| {
        let data = data.display();
        Failure::new(format_args!(
            "{data} is ready to serve, but acknowledged writes may be missing: {writes}"
        ))
    })
}

/// Warns if the server `own` stopped during a mismatch, which no checksum reveals.
pub(super) fn warn_of_mismatch(members: &Members, own: NodeId) {
    let Some(mismatch) = members.mismatch() else { return };
    let finding = match mismatch.suspects.contains(&own) {
        true => "this server's data has diverged from the other servers' data, and may be wrong".to_string(),
        false => {
            format!("this server's data differs from the data on {}", name_all("server", &mismatch.suspects))
        }
    };
    output::print_warning(format_args!("{finding}: see docs/operations/divergence.md"));
}

/// Verifies a temporary copy of a stream, because a backup is read twice.
fn verify_copy(mut input: impl Read, name: &str) -> Result<(), Failure> {
    let directory = env::temp_dir();
    let failed = |error| {
        let directory = directory.display();
        Failure::new(format_args!(
            "cannot copy the backup to {directory}: {error}; set TMPDIR to a directory with enough space"
        ))
    };
    // Other input may be endless, and would fill the disk.
    let mut start = Vec::new();
    input.by_ref().take(64).read_to_end(&mut start).map_err(failed)?;
    if let Err(error @ backup::Error::NotABackup) = BackupReader::new(&start[..], GROUP) {
        return Err(unusable(Path::new(name), &error));
    }
    let mut copy = Scratch::new(&directory).map_err(failed)?;
    io::copy(&mut start.as_slice().chain(input), &mut copy.0).map_err(failed)?;
    report_backup(&verify_named(&copy.0, name)?)
}

fn report_backup(backup: &Verified) -> Result<(), Failure> {
    check_findings(&backup.findings, "`pontoon restore --accept-corruption` restores the backup anyway")?;
    let slots = backup.header.shard.map(|shard| format!("slots {} of ", shard.slots)).unwrap_or_default();
    output::print_line(format_args!(
        "intact: backup of {slots}cluster {:?} taken at {}, state {}:{:032x}, {}",
        backup.header.cluster,
        utc(backup.header.time_ms / 1000),
        backup.applied.index,
        backup.state_hash,
        ByteSize(backup.bytes)
    ));
    Ok(())
}

/// Checks a backup file, and shows the progress.
pub fn verify_backup(path: &Path) -> Result<Verified, Failure> {
    let file = File::open(path).map_err(|error| unusable(path, &backup::Error::from(error)))?;
    verify_named(&file, &path.display().to_string())
}

/// Like [`verify_backup`], but for an open file. Errors refer to the backup as `name`.
pub fn verify_named(file: &File, name: &str) -> Result<Verified, Failure> {
    // There are two passes of similar length: one over the bytes and one over the records.
    let progress = Progress::new("verifying", file.metadata().ok().map(|file| 2 * file.len()), Unit::Share);
    backup::verify(file, GROUP, &|bytes| progress.set(bytes))
        .map_err(|error| unusable(Path::new(name), &error))
}

pub fn restore(args: RestoreArgs) -> Result<(), Failure> {
    let location = &args.location;
    let store = location.open()?;
    let from_file = |path: &Path, data: &Path| {
        let bytes = path.metadata().ok().filter(|file| file.is_file()).map(|file| file.len());
        load_backup(File::open(path), bytes, &Location::Path(path.to_owned()), data)
    };
    // The shard of a single backup is unknown until the backup is read.
    let any = &[ShardId::default()];
    let has_target = args.target.until.is_some() || !args.target.before_entry.is_empty();
    let chosen = match &args.users_from {
        Some(other) => Some(UserSource::Other(read_users(other, &args.read)?)),
        None if args.slots.is_some() => Some(UserSource::Cluster),
        None => args.keep_users.then_some(UserSource::Restored),
    };
    let users = chosen.as_ref().unwrap_or(&UserSource::Backup);
    match Source::at(location, &*store)? {
        Source::Archive => {
            let archives = Archive::open(location, &args.read, GROUP)?;
            let owner = archives[0].clone();
            let users = match chosen {
                Some(chosen) => chosen,
                None if !has_target && args.read.timeline.is_empty() => UserSource::Restored,
                None => UserSource::RestorePoint(LazyCell::new(Box::new(move || owner.newest_users()))),
            };
            let selection = Selection::new(archives, &args.target)?;
            let scope = if args.shard.is_some() { Scope::One } else { Scope::All };
            restore_shards(&selection.shards(), &args, &users, |shard, data| {
                selection.load(shard, scope, data)
            })
        }
        _ if has_target => Err(location.unusable("it isn't an archive, so omit --until and --before-entry")),
        Source::Shards(files) => {
            restore_shards(&files.keys().copied().collect::<Vec<_>>(), &args, users, |shard, data| {
                from_file(files.get(&shard).ok_or_else(|| lacks_shard(location, shard))?, data)
            })
        }
        Source::Object(bytes) => restore_shards(any, &args, users, |_, data| {
            load_backup(store.get("", bytes), Some(bytes), location, data)
        }),
        Source::Path(path) if path.as_os_str() == "-" => restore_shards(any, &args, users, |_, data| {
            load_backup(Ok(io::stdin().lock()), None, location, data)
        }),
        Source::Path(path) => restore_shards(any, &args, users, |_, data| from_file(path, data)),
    }
}

/// Reads the newest users at the location of `--users-from`.
fn read_users(location: &Location, read: &ReadArgs) -> Result<Arc<Users>, Failure> {
    let from_backup = |input: io::Result<Box<dyn Read + '_>>| {
        let read = || -> Result<_, backup::Error> {
            BackupReader::new(io::BufReader::with_capacity(1 << 20, input?), GROUP)?.into_admin_state()
        };
        let state = read().map_err(|error| location.unusable(error))?;
        Ok(state.machine().users().clone())
    };
    let from_file = |path: &Path| from_backup(File::open(path).map(|file| Box::new(file) as _));
    let store = location.open()?;
    match Source::at(location, &*store)? {
        Source::Archive => {
            // `--cluster-id` may be meant for the archive that is being restored.
            let found = clusters(&*store).map_err(|error| location.unusable(error))?;
            let cluster_id = read.cluster_id.filter(|id| found.contains(id));
            let read =
                ReadArgs { cluster_id, timeline: Vec::new(), identity_file: read.identity_file.clone() };
            Archive::open(location, &read, GROUP)?[0].newest_users()
        }
        Source::Shards(files) => from_file(&files[&ShardId::OWNER]),
        Source::Object(bytes) => from_backup(store.get("", bytes)),
        Source::Path(path) if path.is_dir() => StoppedServer::open(path, GROUP)
            .and_then(|server| server.users())
            .map_err(|error| location.unusable(error)),
        Source::Path(path) => from_file(path),
    }
}

/// Loads the selected shards, and bootstraps the cluster only after all of them have loaded.
fn restore_shards(
    all: &[ShardId],
    args: &RestoreArgs,
    users: &UserSource,
    load: impl Fn(ShardId, &Path) -> Result<(Restoring, String), Failure>,
) -> Result<(), Failure> {
    let mut loaded = Vec::new();
    for (shard, data) in shard_backups::destinations(all, args.shard, &args.data)? {
        let (mut restoring, sentence) = load(shard, &data)?;
        restoring.slots = args.slots;
        restoring.pins = args.pins;
        let members = restoring.machine.members();
        let slots = args.slots.unwrap_or(members.slots);
        if args.shard.is_some_and(|wanted| wanted != slots.shard()) {
            return Err(lacks_shard(&args.location, shard));
        }
        if slots == SlotRange::ALL && args.new_id.is_some() {
            return Err(args.location.unusable("that cluster has only one shard, so omit --new-id"));
        }
        if args.new_id.is_some() && args.new_id == members.cluster.id && args.slots.is_none() {
            return Err(may_have_split(slots));
        }
        let sentence = match users.apply(&mut restoring)? {
            Some(report) => format!("{sentence}\n{report}"),
            None => sentence,
        };
        loaded.push((restoring, sentence, data));
    }
    let mut id = args.new_id;
    let count = loaded.len();
    let mut doubts = Vec::new();
    for (number, (mut restoring, sentence, data)) in (1..).zip(loaded) {
        if args.keep_ttls {
            restoring.keep_ttls(now_ms()).map_err(Failure::new)?;
        }
        let progress = Progress::new("verifying", None, Unit::Share);
        let accepts = |findings: &Findings| {
            progress.suspend(|| print_findings(findings));
            findings.keys.is_empty() || args.accept_corruption
        };
        restoring.id = id;
        let initial_member = restoring.begin(accepts).map_err(|error| not_restored(&args.location, error))?;
        drop(progress);
        output::print_line(sentence);
        print_server(&initial_member, &data);
        if number == count {
            print_id(&initial_member, id.is_none());
            if initial_member.keeps_id {
                output::print_line(format_args!("{OLD_SHARD_WARNING}."));
            } else {
                output::print_line(format_args!("{UNDO_ADVICE}\n{OLD_CLUSTER_WARNING}."));
            }
        }
        id = initial_member.cluster_id;
        doubts.extend(check_migration(&initial_member, &data).err().map(|failure| failure.to_string()));
    }
    if doubts.is_empty() { Ok(()) } else { Err(Failure::new(doubts.join("\n"))) }
}

/// The error for data that may predate a split, and so could serve slots that its shard no longer
/// owns.
pub(super) fn may_have_split(slots: SlotRange) -> Failure {
    Failure::new(format_args!(
        "nothing was done, because this data (slots {slots}) may have missed a split. Pass the shard's \
         current slots with --slots; to find them, run `pontoon status` against another shard. If the \
         cluster was never split, use {}",
        SlotRange::ALL
    ))
}

fn lacks_shard(location: &Location, shard: ShardId) -> Failure {
    location.unusable(format_args!("it has no shard {shard}: check --shard"))
}

/// Loads a backup's state into `data`. Also returns a description for the user.
fn load_backup(
    input: io::Result<impl Read>,
    bytes: Option<u64>,
    location: &Location,
    data: &Path,
) -> Result<(Restoring, String), Failure> {
    let failed = |error: backup::Error| not_restored(location, error.into());
    let progress = Progress::new("restoring", bytes, Unit::Bytes);
    let input = progress.reader(input.map_err(|error| failed(error.into()))?);
    let backup = BackupReader::new(io::BufReader::with_capacity(1 << 20, input), GROUP).map_err(failed)?;
    let made = utc(backup.header().time_ms / 1000);
    let entry = backup.applied().index;
    let restoring = Restoring::load(backup, data, GROUP).map_err(|error| not_restored(location, error))?;
    Ok((restoring, format!("restored the backup taken at {made}, log entry {entry}")))
}

fn not_restored(location: &Location, error: new_cluster::Error) -> Failure {
    match error {
        new_cluster::Error::Backup(error) => unusable(Path::new(&location.to_string()), &error),
        error => Failure::new(error),
    }
}

/// Prints the findings, and fails with this advice if keys are corrupt. Also fails for an index.
pub fn check_findings(findings: &Findings, advice: &str) -> Result<(), Failure> {
    print_findings(findings);
    match findings.keys.len() {
        0 if findings.index.is_some() => Err(Failure::new("an index is corrupt, but all keys are intact")),
        0 => Ok(()),
        count => {
            Err(Failure::new(format_args!("corrupt keys: {count}; all other keys are intact: {advice}")))
        }
    }
}

fn print_findings(findings: &Findings) {
    findings.keys.iter().for_each(output::print_line);
    if let Some(problem) = &findings.index {
        output::print_line(format_args!("{problem}; drop it without DD, wait a minute, and create it again"));
    }
    if let Some(leftover) = &findings.leftover {
        // An error doesn't matter: stderr may be closed.
        let _ = writeln!(io::stderr(), "found harmless records that belong to no key: {leftover}");
    }
}

pub(super) fn print_next_step(initial_member: &InitialMember, data: &Path) {
    print_server(initial_member, data);
    print_id(initial_member, false);
}

fn print_server(InitialMember { owner, slots, .. }: &InitialMember, data: &Path) {
    let subject = match *slots {
        SlotRange::ALL => "The new cluster has".to_string(),
        slots => format!("Shard {} has slots {slots} and", slots.shard()),
    };
    output::print_line(format_args!(
        "{subject} one server, with id {}. If Pontoon is installed as a service, start the service. \
         Otherwise, run: pontoon serve --data {}",
        owner.node,
        data.display()
    ));
}

/// Prints the cluster id and the next steps. `is_first` means that no other shard has this id yet.
fn print_id(initial_member: &InitialMember, is_first: bool) {
    let Some(id) = initial_member.cluster_id else { return };
    if initial_member.keeps_id {
        return output::print_line(format_args!(
            "The shard remains part of cluster {id}, and the other shards keep running. Once it has \
             started, pass its address and one from another shard to: pontoon meet --servers \
             HOST:PORT,HOST:PORT"
        ));
    }
    output::print_line(format_args!(
        "The cluster's new id is {id}. Running proxies and Clerks will refuse to use it. To switch them to \
         this cluster, restart them, and update --cluster-id wherever it's set."
    ));
    if initial_member.slots != SlotRange::ALL {
        let others = if is_first {
            format!("Restore the remaining shards with --new-id {id}. ")
        } else {
            String::new()
        };
        output::print_line(format_args!(
            "{others}Once all shards are running, pass one server from each to: pontoon meet --servers \
             HOST:PORT,..."
        ));
    }
}
