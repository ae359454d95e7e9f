//! `pontoon import`: loads data from Redis or Valkey into an empty cluster, or into empty databases.
//!
//! ```text
//!   source ── link ──► spool ─┐    ┌─ values: keys of a snapshot ─┐
//!                             ├────┤                              ├──► writer ──► cluster
//!   files ────────────────────┘    └─ commands: later writes ─────┘
//! ```
//!
//! The input is a sequence of *records* (keys, commands and transactions), each of which is
//! translated deterministically into *operations*. The cluster stores the current `Position`
//! atomically with each operation's effect, so the importer can resume after any failure and apply
//! every operation exactly once. Files and snapshots are read twice, so that `check` can report
//! problems before anything is written.
//!
//! In a sharded cluster, each shard runs its own import and receives only the operations for its
//! slots.

mod application;
mod bloom;
mod capacity;
mod check;
mod clock;
mod cluster;
mod commands;
mod cutover;
mod doubts;
mod fence;
mod files;
mod finish;
mod follow;
mod id;
mod input;
mod libraries;
mod link;
mod load;
mod metadata;
mod pause;
mod position;
mod settings;
mod slots;
mod spool;
mod values;
mod writer;

use std::{
    fs,
    io::{BufWriter, Write},
    path::{Path, PathBuf},
    time::Duration,
};

use pontoon_cli_support::{
    remote::import::{ImportState, Status, name_target},
    terminal::{failure::Failure, output::print_line},
    url::UrlError,
};
use pontoon_kv::Limits;

use self::{
    check::Checked,
    cluster::{ImportClient, Shards, is_another},
    id::ImportId,
    metadata::Plan,
    settings::Settings,
    spool::Spool,
    writer::{OnFailure, Writer},
};
use crate::{
    args::{ImportArgs, Loss, Losses},
    filter::Filter,
    scan,
    source::Source,
};

const NOT_INCLUDED: &str =
    "Users, most settings and cached scripts aren't imported: see docs/move-from-redis.md.";
const NOT_EXECUTED: &str = "The check doesn't execute commands on keys. If one fails, the import skips it with a warning, as \
     Redis does. If one exceeds a limit, the import stops until you raise the limit.";

/// Returns the source replication offset that an import has applied, or `None` while it is loading
/// a snapshot or file.
pub(crate) fn replication_offset(status: &Status) -> Option<u64> {
    position::Position::parse(&status.position)?.replication_offset()
}

/// Whether a source may have a password, so it must not be reported or recorded as a file name.
fn is_mistyped_url(source: &Path) -> bool {
    let text = source.to_string_lossy();
    let is_file_name = text.chars().all(|letter| letter.is_alphanumeric() || "/._-*".contains(letter));
    !is_file_name && !Source::is_url(&text) && !source.exists()
}

/// Checks, starts, resumes, finishes or aborts an import, as selected by `args`.
/// Once `is_interrupted` returns true, `--finish` withdraws its request and lifts its fence.
///
/// # Errors
///
/// Fails if either side is unavailable, the target isn't empty, or the data is corrupt,
/// unsupported or over a limit. An import that has already begun stays open and can be resumed.
pub fn run(args: ImportArgs, is_interrupted: &dyn Fn() -> bool) -> Result<(), Failure> {
    // clap waives a required option if another one conflicts with it.
    if !args.finish && (args.raises_fence() || args.writers_stopped) {
        return Err(Failure::new(
            "nothing was done, because the options for the cutover need --finish: start the import without them",
        ));
    }
    if args.save_fence && !args.raises_fence() {
        return Err(Failure::new(
            "nothing was done, because --save-fence needs --fence, --fence-all or --fence-users",
        ));
    }
    if args.sources.iter().any(|source| is_mistyped_url(source)) {
        return Err(Failure::new(format_args!("the source doesn't exist, and {}", UrlError::Malformed)));
    }
    let cluster = ImportClient::new(&args.call)?;
    let filter = &Filter::new(&args.skip, &args.databases, args.skip_unsupported, args.skip_functions)?;
    if args.finish {
        let mut shards = cluster.into_shards(false)?;
        shards.confine(&filter.targets())?;
        return shards.with_import()?.each(|cluster| finish::run(cluster, &args, is_interrupted)).map(drop);
    }
    if args.abort {
        return cutover::abort(&mut cluster.into_shards(false)?, &args.spool);
    }
    let url = args.sources.iter().filter_map(|source| source.to_str()).find(|source| Source::is_url(source));
    let Some(url) = url else {
        if args.scan {
            return Err(Failure::new("--scan requires a running server: specify it as redis://HOST:PORT"));
        }
        let names: Vec<_> = args.sources.iter().map(|path| path.display().to_string()).collect();
        let source = &names.join(" ");
        let shards = &mut cluster.into_shards(args.check)?;
        shards.confine(&filter.targets())?;
        let reserved = shards.each(|cluster| {
            // A reservation would replace the record by which a rerun is recognized, and refuse the
            // writes of a team that has already moved.
            let is_rerun = |last: Status, cluster: &ImportClient| {
                last.state == ImportState::Finished && last.source == *source
                    || !args.restart && !cluster.moved(Some(&last)).is_empty()
            };
            if args.check || cluster.status()?.is_some_and(|last| is_rerun(last, cluster)) {
                Ok(())
            } else {
                cluster.reserve(source)
            }
        });
        let result =
            reserved.and_then(|_| import_files(shards, &args, &args.sources, source, filter, None, None));
        return require_cluster(shards, result).inspect_err(|_| shards.release());
    };
    if args.sources.len() > 1 {
        return Err(Failure::new(
            "a server must be the only source: for several shards, import their RDB files",
        ));
    }
    let source = &Source::new(url, &args.source)?;
    let shards = &mut cluster.into_shards(args.check)?;
    shards.confine(&filter.targets())?;
    if shards.clusters.len() > 1 && !args.scan {
        return Err(Failure::new(
            "nothing was done, because only a single shard can follow a server: import into a pinned \
             database with --databases, import before the first split, or stop the writes, and use --scan \
             or an RDB file",
        ));
    }
    let has_same_filter = |last: &Status| {
        ImportId::parse(&last.id).and_then(ImportId::server_filter) == Some(filter.fingerprint())
    };
    let is_same = |last: &Status| last.source == source.to_string() && has_same_filter(last);
    let warnings = application::warn(source, shards.clusters[0].command_names().as_deref());
    if args.check {
        check_target(shards, &args, is_same, has_same_filter)?;
        // The spool itself may belong to an import that was interrupted.
        let spool = Spool::open(&args.spool.join("check"))?;
        let result = import_server(shards, &args, source, &spool, filter, None);
        spool.remove()?;
        let _ = fs::remove_dir(&args.spool);
        if warnings > 0 {
            print_line(format_args!(
                "The application may not work with Pontoon. Compatibility warnings: {warnings}"
            ));
        }
        return require_cluster(shards, result);
    }
    let starts = prepare_all(shards, &args, is_same, has_same_filter)?;
    if have_finished(&starts)? {
        return copy_remaining_users(&mut shards.clusters[0], &args, source);
    }
    let open = starts.into_iter().find_map(|start| if let Start::At(open) = start { open } else { None });
    let spool = Spool::open(&args.spool)?;
    let result = shards
        .each(|cluster| cluster.reserve(&source.to_string()))
        .and_then(|_| import_server(shards, &args, source, &spool, filter, open));
    shards.release();
    // Keep the spool for an open import, for users that remain to be copied, or for the operator if
    // the import was finished prematurely.
    let has_rest = spool.has_stream() || spool.path(Spool::METADATA_PENDING).exists();
    let is_needed = |last: Status| last.is_open() || last.state == ImportState::Finished && has_rest;
    let is_spare = |cluster: &mut ImportClient| {
        cluster.patience = Duration::from_secs(2);
        cluster.status().is_ok_and(|last| !last.is_some_and(is_needed))
    };
    if result.is_ok() || shards.clusters.iter_mut().all(is_spare) {
        spool.remove()?;
    }
    result
}

/// Completes a scan that was interrupted after its import had finished. Only the spool tells this
/// from a needless rerun, which must not bring back users that have since been deleted.
fn copy_remaining_users(
    cluster: &mut ImportClient,
    args: &ImportArgs,
    source: &Source,
) -> Result<(), Failure> {
    let has_users = args.scan && !args.data_only && cluster.databases.is_empty();
    let plan = if has_users { Plan::new(source, cluster, args)? } else { None };
    if !args.spool.join(Spool::METADATA_PENDING).exists() {
        return plan.map_or(Ok(()), |plan| plan.check_users());
    }
    let spool = Spool::open(&args.spool)?;
    if let Some(plan) = plan {
        plan.copy_users(cluster)?;
    }
    spool.remove()
}

/// Imports from a running server, resuming `open` if given.
fn import_server(
    shards: &mut Shards,
    args: &ImportArgs,
    source: &Source,
    spool: &Spool,
    filter: &Filter,
    open: Option<Status>,
) -> Result<(), Failure> {
    if !args.scan {
        return follow::run(&mut shards.clusters[0], args, source, spool, filter, open);
    }
    let path = spool.path(Spool::SCAN);
    // Without users and settings to copy, resuming doesn't need the source.
    // An import into some databases leaves those alone, because the others share them.
    let needs_plan = !args.data_only
        && shards.clusters[0].databases.is_empty()
        && (open.is_none() || spool.path(Spool::METADATA_PENDING).exists());
    let plan = if needs_plan { Plan::new(source, &mut shards.clusters[0], args)? } else { None };
    let scanned = match open {
        // The file is complete once an import is open, and only that very file can continue it.
        Some(_) if path.exists() => None,
        Some(open) => return Err(is_another(&open)),
        None => {
            match plan {
                Some(_) => drop(spool.create(Spool::METADATA_PENDING)?),
                None => spool.delete(Spool::METADATA_PENDING)?,
            }
            let mut file = BufWriter::new(spool.create(Spool::SCAN)?);
            let losses = scan::copy(source, filter, &mut file)?;
            file.flush().and_then(|()| file.get_ref().sync_all()).map_err(|error| spool.failure(error))?;
            Some((source, losses))
        }
    };
    import_files(shards, args, &[path], &source.to_string(), filter, plan.as_ref(), scanned)
}

/// Imports files. If they are the result of a new scan, `scanned` has its source and its losses.
fn import_files(
    shards: &mut Shards,
    args: &ImportArgs,
    paths: &[PathBuf],
    source: &str,
    filter: &Filter,
    plan: Option<&Plan>,
    scanned: Option<(&Source, Losses)>,
) -> Result<(), Failure> {
    // A scan's commands are generated by the importer, so none of them is expected to fail.
    let on_failure = if args.scan { OnFailure::Stop } else { OnFailure::Skip };
    // Assume that all shards have the same limits. If one is lower, the import stops at that shard.
    let limits = shards.clusters[0].limits()?;
    let limits = plan.map_or(limits, |plan| plan.limits(limits));
    let string_bytes_max = plan.map_or(Limits::LARGEST.value_bytes_max, |plan| plan.string_bytes_max);
    let pins = (shards.clusters.len() > 1).then(|| shards.clusters[0].shard.pins);
    let checked = check::run(&files::list(paths)?, filter, &limits, string_bytes_max, on_failure, pins)?;
    // A scan has applied the filter already.
    if !args.scan {
        filter.warn_of_unused_patterns();
    }
    let id = match args.scan {
        true => ImportId::Scan { filter_fingerprint: filter.fingerprint(), fingerprint: checked.fingerprint },
        false => ImportId::Files { fingerprint: checked.fingerprint },
    };
    let is_same = |other: &Status| ImportId::parse(&other.id).as_ref() == Some(&id);
    let (server, mut losses) =
        scanned.map_or((None, Losses::new()), |(server, losses)| (Some(server), losses));
    let settings = Settings::read(server, &mut shards.clusters[0], args, plan)?;
    let shard_count = shards.clusters.len();
    let check_losses = || {
        losses.extend(capacity::losses(&checked.sizes, shard_count, &limits));
        losses.extend(settings.losses(filter, &checked));
        require_accepted(losses, &checked, args)
    };
    if args.check {
        if !args.scan {
            check_target(shards, args, is_same, is_same)?;
        }
        libraries::check(&mut shards.clusters[0], &checked.final_libraries)?;
        return check_losses().map(|()| report_check(&shards.clusters[0], &checked));
    }
    let starts = prepare_all(shards, args, is_same, is_same)?;
    if have_finished(&starts)? {
        return Ok(());
    }
    libraries::check(&mut shards.clusters[0], &checked.final_libraries)?;
    check_losses()?;
    settings.copy(&mut shards.clusters[0])?;
    if let Some(plan) = plan {
        plan.raise_limits(&mut shards.clusters[0])?;
    }
    let mut starts = starts.into_iter();
    let mut failed = 0;
    let epochs = shards.each(|cluster| {
        let Some(Start::At(_)) = starts.next() else { return Ok(None) };
        let mut writer = Writer::begin(cluster, id.clone(), source, args.restart)?;
        failed += load::run(&checked, filter, &mut writer, &|| Ok(()))?;
        let epoch = writer.epoch();
        capacity::check_loaded(cluster, &args.accept_loss)?;
        Ok(Some(epoch))
    })?;
    if let Some(plan) = plan {
        plan.copy_settings(&mut shards.clusters[0])?;
    }
    // Clients may write only once all shards have their data.
    let mut epochs = epochs.into_iter();
    shards.each(|cluster| {
        epochs.next().flatten().map_or(Ok(()), |epoch| cutover::finish_now(cluster, epoch))
    })?;
    print_line(format_args!("imported {checked}"));
    match plan {
        Some(plan) => plan.copy_users(&mut shards.clusters[0])?,
        None => print_line(NOT_INCLUDED),
    }
    if failed > 0 {
        print_line(format_args!("Commands that failed and were skipped: {failed}. See the warnings above."));
    }
    Ok(())
}

/// Fails if the import would find its target in use, an open import that it can't resume, or that
/// it lacks the permission to begin.
fn check_target(
    shards: &mut Shards,
    args: &ImportArgs,
    is_same: impl Fn(&Status) -> bool,
    resumes: impl Fn(&Status) -> bool,
) -> Result<(), Failure> {
    if !shards.clusters[0].is_down() {
        have_finished(&prepare_all(shards, args, is_same, resumes)?)?;
        shards.each(|cluster| cluster.check_permission(&["IMPORT", "BEGIN", "check", "", ""]))?;
    }
    Ok(())
}

/// Fails a check that ran without the cluster, as the import would, whatever its `result`.
fn require_cluster(shards: &Shards, result: Result<(), Failure>) -> Result<(), Failure> {
    let Some(outage) = &shards.clusters[0].outage else { return result };
    if let Err(failure) = result {
        failure.print();
    }
    Err(Failure::new(format_args!(
        "the check is incomplete: it assumed an empty cluster with the default limits and settings, and \
         couldn't check the real one or your permissions, because {outage}"
    )))
}

/// Fails if the data, or anything else that was `found`, has a loss that the user hasn't accepted,
/// or if `--databases` seems to name a wrong database.
fn require_accepted(mut found: Losses, checked: &Checked, args: &ImportArgs) -> Result<(), Failure> {
    found.extend(checked.losses());
    let outcome = if args.check { "the import would stop" } else { "nothing was written" };
    if !args.allow_empty
        && let Some(empty) =
            args.databases.iter().find(|mapping| !checked.sizes.contains_key(&mapping.target))
    {
        return Err(Failure::new(format_args!(
            "{outcome}, because the source has no keys to import in database {}: check --databases \
             SOURCE:TARGET against its INFO keyspace, or add --allow-empty",
            empty.source
        )));
    }
    Loss::check(&found, &args.accept_loss, outcome)
        .inspect_err(|_| print_line(format_args!("found {checked}")))
}

fn report_check(cluster: &ImportClient, checked: &Checked) {
    let verdict = if cluster.is_down() {
        "found in the source"
    } else if checked.is_complete() {
        "everything fits"
    } else {
        "the rest fits"
    };
    print_line(format_args!("{verdict}: {checked}"));
    if checked.commands > 0 && checked.on_failure == OnFailure::Skip {
        print_line(NOT_EXECUTED);
    }
}

enum Start {
    /// Resume this open import, or start a new one if `None`.
    At(Option<Status>),
    /// This import has already completed.
    Finished { source: String, has_data: bool },
}

/// Returns whether the import has already finished on every shard, and prints a note if so. If its
/// data is gone, that fails, because only the user knows whether it was consumed or is wanted again.
fn have_finished(starts: &[Start]) -> Result<bool, Failure> {
    let have_finished = starts.iter().all(|start| matches!(start, Start::Finished { .. }));
    if let Some(Start::Finished { source, .. }) = starts.first().filter(|_| have_finished) {
        if !starts.iter().any(|start| matches!(start, Start::Finished { has_data: true, .. })) {
            return Err(Failure::new(format_args!(
                "nothing was done, because the import of {source} has already finished, and repeating it would \
                 bring back the keys that have been deleted since. If you want that, add --restart"
            )));
        }
        print_line(format_args!("the import of {source} has already finished"));
    }
    Ok(have_finished)
}

/// Decides where the import starts in each shard. Fails at an open import that it doesn't resume.
fn prepare_all(
    shards: &mut Shards,
    args: &ImportArgs,
    is_same: impl Fn(&Status) -> bool,
    resumes: impl Fn(&Status) -> bool,
) -> Result<Vec<Start>, Failure> {
    shards.each(|cluster| match prepare(cluster, args.restart, &is_same)? {
        Start::At(Some(open)) if !resumes(&open) => Err(is_another(&open)),
        start => Ok(start),
    })
}

/// Decides where an import starts. Changes nothing, because `--restart` must not remove the old
/// data before the new data has passed its check.
fn prepare(
    cluster: &mut ImportClient,
    restarts: bool,
    is_same: impl Fn(&Status) -> bool,
) -> Result<Start, Failure> {
    let last = cluster.status()?;
    let occupied = cluster.occupied()?;
    let moved = cluster.moved(last.as_ref());
    // A restart empties only the databases of the open import.
    let would_keep_keys = |open: &Status| occupied.iter().any(|database| open.is_beside(&[*database]));
    match last {
        Some(open) if open.has_begun() && restarts && would_keep_keys(&open) => Err(cluster.not_empty()),
        Some(open) if open.has_begun() => Ok(Start::At((!restarts).then_some(open))),
        Some(last) if last.state == ImportState::Finished && is_same(&last) && !restarts => {
            let has_data = !occupied.is_empty() || cluster.has_blocking_functions()?;
            Ok(Start::Finished { source: last.source, has_data })
        }
        _ if occupied.is_empty() && !moved.is_empty() && !restarts => Err(Failure::new(format_args!(
            "nothing was done, because an import into {} has already finished, and repeating it would bring \
             back the keys that have been deleted since. Choose another target, or add --restart",
            name_target(&moved)
        ))),
        _ if occupied.is_empty() && !cluster.has_blocking_functions()? => Ok(Start::At(None)),
        _ => Err(cluster.not_empty()),
    }
}
