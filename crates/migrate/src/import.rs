//! `pontoon import`: writes the data of Redis or Valkey into an empty cluster.
//!
//! ```text
//!   source ── link ──► spool ─┐    ┌─ values: keys of a snapshot ─┐
//!                             ├────┤                              ├──► writer ──► cluster
//!   files ────────────────────┘    └─ commands: later writes ─────┘
//! ```
//!
//! The data is a sequence of *records*: keys, commands and transactions. Each becomes *operations*,
//! always the same ones. The cluster stores the `Position` after the last
//! operation in the same step as its effect, so an importer can continue there after any failure.
//! Files and snapshots are read twice: a `check` finds all problems before the first write.

mod check;
mod cluster;
mod commands;
mod cutover;
mod files;
mod follow;
mod id;
mod input;
mod link;
mod load;
mod position;
mod spool;
mod values;
mod writer;

use std::{
    fs,
    io::{BufWriter, Write},
    path::PathBuf,
    time::Duration,
};

use pontoon_cli_support::{
    remote::import::{ImportState, Status},
    terminal::{failure::Failure, output::print_line},
};

use self::{
    check::Checked,
    cluster::{Cluster, is_another},
    id::ImportId,
    spool::Spool,
    writer::{OnFailure, Writer},
};
use crate::{args::ImportArgs, filter::Filter, scan, source::Source};

const NOT_INCLUDED: &str = "Users, settings and cached scripts aren't imported: see docs/move-from-redis.md.";
const NOT_EXECUTED: &str = "The check doesn't execute commands on keys. If one fails, the import leaves it out with a \
    warning, as Redis does. If one exceeds a limit, the import stops until you raise that.";

/// Returns the source's replication offset that an import has applied. `None`: the import is in a
/// snapshot or a file.
pub(crate) fn replication_offset(status: &Status) -> Option<u64> {
    position::Position::parse(&status.position)?.replication_offset()
}

pub fn run(args: ImportArgs) -> Result<(), Failure> {
    let cluster = &mut Cluster::new(&args.call)?;
    if args.finish {
        return cutover::finish(cluster, args.force.then_some(&args.spool));
    }
    if args.abort {
        return cutover::abort(cluster, &args.spool);
    }
    let filter = &Filter::new(&args.skip, &args.databases);
    let url = args.sources.iter().filter_map(|source| source.to_str()).find(|source| Source::is_url(source));
    let Some(url) = url else {
        if args.scan {
            return Err(Failure::new("--scan reads a running server: name it as redis://HOST:PORT"));
        }
        let names: Vec<_> = args.sources.iter().map(|path| path.display().to_string()).collect();
        let source = &names.join(" ");
        if !args.check {
            cluster.reserve(source)?;
        }
        return import_files(cluster, &args, &args.sources, source, filter)
            .inspect_err(|_| cluster.release());
    };
    if args.sources.len() > 1 {
        return Err(Failure::new(
            "a server must be the only source: for several shards, import their RDB files",
        ));
    }
    let source = &Source::new(url, &args.source)?;
    if args.check {
        // The spool itself may belong to an import that was interrupted.
        let spool = Spool::open(&args.spool.join("check"))?;
        let result = import_server(cluster, &args, source, &spool, filter, None);
        spool.remove()?;
        let _ = fs::remove_dir(&args.spool);
        return result;
    }
    let Start::At(open) = prepare(cluster, args.restart, |last| last.source == source.to_string())? else {
        return Ok(());
    };
    let spool = Spool::open(&args.spool)?;
    let result = cluster
        .reserve(&source.to_string())
        .and_then(|()| import_server(cluster, &args, source, &spool, filter, open));
    cluster.release();
    // An open import needs the spool. So may an operator, if somebody else has finished it early.
    cluster.patience = Duration::from_secs(2);
    let is_needed =
        |last: Status| last.is_open() || last.state == ImportState::Finished && spool.has_stream();
    if result.is_ok() || cluster.status().is_ok_and(|last| !last.is_some_and(is_needed)) {
        spool.remove()?;
    }
    result
}

/// Imports a running server. `open` is the import that this one continues.
fn import_server(
    cluster: &mut Cluster,
    args: &ImportArgs,
    source: &Source,
    spool: &Spool,
    filter: &Filter,
    open: Option<Status>,
) -> Result<(), Failure> {
    if !args.scan {
        return follow::run(cluster, args, source, spool, filter, open);
    }
    let path = spool.path(Spool::SCAN);
    match open {
        // The file is complete once an import is open, and only that very file can continue it.
        Some(_) if path.exists() => {}
        Some(open) => return Err(is_another(&open)),
        None => {
            let mut file = BufWriter::new(spool.create(Spool::SCAN)?);
            scan::copy(source, filter, &mut file)?;
            file.flush().and_then(|()| file.get_ref().sync_all()).map_err(|error| spool.failure(error))?;
        }
    }
    import_files(cluster, args, &[path], &source.to_string(), filter)
}

fn import_files(
    cluster: &mut Cluster,
    args: &ImportArgs,
    paths: &[PathBuf],
    source: &str,
    filter: &Filter,
) -> Result<(), Failure> {
    // The commands of a scan are the importer's own.
    let on_failure = if args.scan { OnFailure::Stop } else { OnFailure::Skip };
    let checked = check::run(&files::list(paths)?, filter, &cluster.limits(args.check)?, on_failure)?;
    if args.check {
        return report_check(&checked);
    }
    let id = ImportId::Files { fingerprint: checked.fingerprint };
    let is_same = |other: &Status| ImportId::parse(&other.id) == Some(id);
    match prepare(cluster, args.restart, is_same)? {
        Start::Finished => return Ok(()),
        Start::At(Some(open)) if !is_same(&open) => return Err(is_another(&open)),
        Start::At(_) => {}
    }
    let mut writer = Writer::begin(cluster, id, source, args.restart)?;
    let failed = load::run(&checked, filter, &mut writer, &|| Ok(()))?;
    let epoch = writer.epoch();
    cutover::finish_now(cluster, epoch)?;
    print_line(format_args!("imported {checked}\n{NOT_INCLUDED}"));
    if failed > 0 {
        print_line(format_args!(
            "Commands that have failed, and were left out: {failed}. The warnings above name them."
        ));
    }
    Ok(())
}

fn report_check(checked: &Checked) -> Result<(), Failure> {
    let verdict = if checked.losses == 0 { "everything fits" } else { "the rest fits" };
    print_line(format_args!("{verdict}: {checked}"));
    if checked.commands > 0 && checked.on_failure == OnFailure::Skip {
        print_line(NOT_EXECUTED);
    }
    Ok(())
}

enum Start {
    /// The import continues the open one, or begins.
    At(Option<Status>),
    /// This command has run to its end before.
    Finished,
}

/// Decides where an import starts. Changes nothing, because `--restart` must not remove the old
/// data before the new data has passed its check.
fn prepare(
    cluster: &mut Cluster,
    restarts: bool,
    is_same: impl Fn(&Status) -> bool,
) -> Result<Start, Failure> {
    match cluster.status()? {
        Some(open) if open.has_begun() => Ok(Start::At((!restarts).then_some(open))),
        _ if cluster.is_empty()? => Ok(Start::At(None)),
        Some(last) if last.state == ImportState::Finished && is_same(&last) && !restarts => {
            print_line(format_args!("the import of {} has finished already", last.source));
            Ok(Start::Finished)
        }
        _ => Err(cluster::not_empty()),
    }
}
