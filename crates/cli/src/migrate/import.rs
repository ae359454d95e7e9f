//! `pontoon import`: writes the data of Redis or Valkey into an empty cluster.
//!
//! ```text
//!   source ── link ──► spool ─┐    ┌─ values: keys of a snapshot ─┐
//!                             ├────┤                              ├──► writer ──► cluster
//!   files ────────────────────┘    └─ commands: later writes ─────┘
//! ```
//!
//! The data is a sequence of *records*: keys, commands and transactions. Each becomes *operations*,
//! always the same ones. The cluster stores the [`Position`](position::Position) after the last
//! operation in the same step as its effect, so an importer can continue there after any failure.
//! Files and snapshots are read twice: a [`check`] finds all problems before the first write.

mod check;
mod cluster;
mod commands;
mod cutover;
mod files;
mod follow;
mod input;
mod link;
mod load;
mod position;
mod spool;
mod values;
mod writer;

use std::{
    io::{BufWriter, Write},
    path::PathBuf,
};

use self::{
    check::Checked,
    cluster::{Cluster, is_another},
    spool::Spool,
    writer::Writer,
};
use super::{filter::Filter, scan, source::Source};
use crate::{
    args::ImportArgs,
    remote::import::{State, Status},
    terminal::{failure::Failure, output::print_line},
};

const NOT_INCLUDED: &str = "Users, settings and cached scripts aren't imported: see docs/move-from-redis.md.";

/// Returns the source's replication offset that an import has applied. `None`: the import is in a
/// snapshot or a file.
pub fn replication_offset(status: &Status) -> Option<u64> {
    position::Position::parse(&status.position)?.replication_offset()
}

pub fn run(args: ImportArgs) -> Result<(), Failure> {
    let cluster = &mut Cluster::new(&args.call)?;
    if args.finish {
        return cutover::finish(cluster, args.force);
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
        return import_files(cluster, &args, &args.sources, &names.join(" "), filter);
    };
    if args.sources.len() > 1 {
        return Err(Failure::new(
            "a server must be the only source: for several shards, import their RDB files",
        ));
    }
    let source = &Source::new(url, &args.source)?;
    let open = if args.check { None } else { prepare(cluster, args.restart)? };
    let spool = Spool::open(&args.spool)?;
    if !args.scan {
        return follow::run(cluster, source, spool, filter, open, args.check);
    }
    // The file is complete once an import is open, and only that very file can continue it.
    if open.is_none() {
        spool.clear()?;
        let mut file = BufWriter::new(spool.create(Spool::SCAN)?);
        scan::copy(source, filter, &mut file)?;
        file.flush().and_then(|()| file.get_ref().sync_all()).map_err(|error| spool.failure(error))?;
    }
    import_files(cluster, &args, &[spool.path(Spool::SCAN)], &source.to_string(), filter)?;
    spool.remove()
}

fn import_files(
    cluster: &mut Cluster,
    args: &ImportArgs,
    paths: &[PathBuf],
    source: &str,
    filter: &Filter,
) -> Result<(), Failure> {
    let checked = check::run(&files::list(paths)?, filter, &cluster.limits(args.check)?)?;
    if args.check {
        return report_check(&checked);
    }
    let id = format!("files {:016x}", checked.fingerprint);
    if cluster.status()?.is_some_and(|last| last.id == id && last.state == State::Finished)
        && !cluster.is_empty()?
    {
        print_line(format_args!("the import of {source} has finished already"));
        return Ok(());
    }
    let open = prepare(cluster, args.restart)?;
    if let Some(open) = open.filter(|open| open.id != id) {
        return Err(is_another(&open));
    }
    let mut writer = Writer::begin(cluster, &id, source)?;
    load::run(&checked, filter, &mut writer, &|| Ok(()))?;
    let epoch = writer.epoch();
    cutover::finish_now(cluster, epoch)?;
    print_line(format_args!("imported {checked}\n{NOT_INCLUDED}"));
    Ok(())
}

fn report_check(checked: &Checked) -> Result<(), Failure> {
    print_line(format_args!("everything fits: {checked}"));
    Ok(())
}

/// Returns the open import. Without one, or after `--restart` has aborted it, the cluster must be
/// empty.
fn prepare(cluster: &mut Cluster, restarts: bool) -> Result<Option<Status>, Failure> {
    match cluster.status()?.filter(Status::is_open) {
        Some(_) if restarts => cluster.abort().map(|()| None),
        None if !cluster.is_empty()? => Err(cluster::not_empty()),
        open => Ok(open),
    }
}
