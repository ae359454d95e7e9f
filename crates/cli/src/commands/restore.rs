//! `pontoon restore`: bootstraps a new cluster from a backup or an archive.

use std::{
    cell::LazyCell,
    fs::File,
    io::{self, Read},
    path::Path,
    sync::Arc,
};

use pontoon_archive::{
    archive::{Archive, clusters},
    args::{ReadArgs, now_ms},
    selection::{Scope, Selection},
    store::Location,
};
use pontoon_cli_support::{
    backup::unusable,
    terminal::{
        failure::Failure,
        output,
        progress::{Progress, Unit},
        units::utc,
    },
};
use pontoon_kv::{Findings, acl::Users};
use pontoon_resp::cluster::{ShardId, SlotRange};
use pontoon_server::GROUP;
use pontoon_storage::{
    StoppedServer,
    backup::{self, BackupReader},
    new_cluster::{self, Current, Restoring},
};

use super::{
    bootstrap::{
        OLD_CLUSTER_WARNING, OLD_SHARD_WARNING, check_migration, may_have_split, print_id, print_server,
    },
    restored_users::UserSource,
    shard_backups,
    source::Source,
    verify::print_findings,
};
use crate::args::RestoreArgs;

/// A restored cluster often runs next to the old one, to undo a mistake.
const UNDO_ADVICE: &str = "\
    If you only want to read or copy keys from the new cluster, leave the old one as it is. To run both \
    on one machine, choose different ports with --listen and --peer-listen.";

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
        restoring.current = Current { slots: args.slots, pins: args.pins, rank: args.supersede.rank() };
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
