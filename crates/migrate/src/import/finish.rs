//! `pontoon import --finish`: cuts over only while the source is fenced.
//!
//! The fence goes up before the cutover is requested, and comes down only after the cluster has
//! confirmed that the request is withdrawn. So wherever this process dies, at most one side accepts
//! writes, and a rerun finds the fence in place. A rerun after the cutover changes nothing, and
//! succeeds only if it can tell that the finished import is the one that was meant.

use std::{
    collections::BTreeSet,
    thread,
    time::{Duration, Instant},
};

use pontoon_cli_support::{
    remote::import::{ImportState, Status, name_target},
    terminal::{
        failure::{Failure, UNKNOWN},
        output::print_line,
    },
};

use super::{
    cluster::ImportClient,
    cutover::{self, POLL_INTERVAL},
    fence::{Fence, reach},
    id::ImportId,
    link::SourceState,
    position::Position,
};
use crate::{args::ImportArgs, source::Source};

/// The fence goes up once the importer is at most this far behind, which bounds the pause.
const LAG_MAX: Duration = Duration::from_secs(1);
const CATCH_UP_ROUNDS: usize = 10;

const WITHOUT_FENCE: &str = "If the source can't be fenced, as on a managed service, shut down all writers \
     and pass --writers-stopped";

type IsInterrupted<'a> = &'a dyn Fn() -> bool;

pub(super) fn run(
    cluster: &mut ImportClient,
    args: &ImportArgs,
    is_interrupted: IsInterrupted,
) -> Result<(), Failure> {
    let last = cutover::finishable(cluster)?;
    let named = BTreeSet::from_iter(&cluster.databases);
    if !named.is_empty() && named != BTreeSet::from_iter(&last.databases) {
        return Err(Failure::new(format_args!(
            "nothing was done, because the last import is of {} into {}: start the import into {} first",
            last.source,
            last.target(),
            name_target(&cluster.databases)
        )));
    }
    let mut fence = None;
    if !last.is_open() {
        fence = confirm(&last, args)?;
    } else if args.force {
        cutover::force(cluster, &last, &args.spool)?;
    } else if !args.writers_stopped {
        fence = Some(behind_fence(cluster, &last, args, is_interrupted)?);
    } else if let Err(failure) = cutover::await_importer(cluster, &last.id, is_interrupted)
        && !withdraw(cluster, &last)?
    {
        return Err(failure);
    }
    print_line(format_args!(
        "the import of {} has finished: key expiry is enabled and clients can write to {}",
        last.source,
        last.target()
    ));
    if let Some(next_step) = fence.filter(|_| args.raises_fence()).and_then(|fence| fence.next_step()) {
        print_line(next_step);
    }
    Ok(())
}

/// Checks that a command which finds the import finished has had its whole effect.
fn confirm(last: &Status, args: &ImportArgs) -> Result<Option<Fence>, Failure> {
    let refused = |reason: &str| {
        Failure::new(format_args!(
            "nothing was done, because no import is open. If you meant a new one, start it first. The last \
             one, of {} into {}, has already finished, but {reason}",
            last.source,
            last.target()
        ))
    };
    let is_live = matches!(ImportId::parse(&last.id), Some(ImportId::Link(_)));
    if is_live && !args.writers_stopped && !args.force {
        let fence = Fence::inspect(&source_of(last, args)?, &args.fence_users);
        fence.and_then(|fence| fence.verify().map(|()| Some(fence))).map_err(|reason| {
            refused(&format!("{reason}. Stop its clients, and look for lost writes with `pontoon compare`"))
        })
    } else if args.raises_fence() {
        Err(refused("it followed no server, so there is nothing to fence"))
    } else if args.databases.is_empty() && !last.databases.is_empty() {
        Err(refused("it may be another team's: name yours with --databases"))
    } else {
        Ok(None)
    }
}

fn source_of(import: &Status, args: &ImportArgs) -> Result<Source, Failure> {
    match &args.sources[..] {
        [] => Source::of_name(&import.source, &args.source),
        [url] => Source::new(&url.to_string_lossy(), &args.source),
        _ => Err(Failure::new("--finish takes only one source")),
    }
}

fn behind_fence(
    cluster: &mut ImportClient,
    open: &Status,
    args: &ImportArgs,
    is_interrupted: IsInterrupted,
) -> Result<Fence, Failure> {
    let source = &source_of(open, args)?;
    let users = &args.fence_users;
    let refused = |reason: String| Failure::new(format_args!("the import is still open: {reason}"));
    let unverified = |reason: String| refused(format!("{reason}. {WITHOUT_FENCE}"));
    SourceState::of_master(source).map_err(|failure| unverified(failure.to_string()))?;
    let mut fence = Fence::inspect(source, users).map_err(unverified)?;
    let may_raise = args.raises_fence();
    if !may_raise {
        let advice = "Add --fence, or --fence-users if other teams keep using the source";
        fence.verify().map_err(|reason| unverified(format!("{reason}. {advice}")))?;
    }
    if let Some(ImportId::Link(id)) = ImportId::parse(&open.id) {
        reach::check(source, &id, args).map_err(refused)?;
    }
    await_small_lag(cluster, open, source, is_interrupted).map_err(refused)?;

    // The servers are looked up again, in case there has been a failover.
    let verify = || Fence::inspect(source, users)?.verify();
    let raised = if may_raise { fence.raise(args.save_fence).map_err(unverified) } else { Ok(()) };
    let result = raised
        .and_then(|()| {
            verify().and_then(|()| catch_up(cluster, open, source, is_interrupted)).map_err(refused)
        })
        .and_then(|()| cutover::await_importer(cluster, &open.id, is_interrupted));
    if let Err(failure) = result
        && !withdraw(cluster, open)?
    {
        if may_raise {
            fence.lift();
        }
        return Err(failure);
    }
    verify().map(|()| fence).map_err(|reason| {
        let text = format_args!(
            "the import has finished, but the source may accept writes again: {reason}. Stop its clients, and \
             look for lost writes with `pontoon compare`"
        );
        Failure::with_code(UNKNOWN, text)
    })
}

fn await_small_lag(
    cluster: &mut ImportClient,
    open: &Status,
    source: &Source,
    is_interrupted: IsInterrupted,
) -> Result<(), String> {
    for _ in 0..CATCH_UP_ROUNDS {
        let started = Instant::now();
        catch_up(cluster, open, source, is_interrupted)?;
        if started.elapsed() <= LAG_MAX {
            return Ok(());
        }
    }
    Err(format!("the importer can't keep up with {source}: try again when it has fewer writes"))
}

/// Waits until the cluster has everything that the master has now.
fn catch_up(
    cluster: &mut ImportClient,
    open: &Status,
    source: &Source,
    is_interrupted: IsInterrupted,
) -> Result<(), String> {
    let master = SourceState::of_master(source).map_err(|failure| failure.to_string())?;
    let mut last = None;
    let mut progressed = Instant::now();
    while !is_interrupted() {
        let status = current(cluster, open).map_err(|failure| failure.to_string())?;
        let at = Position::parse(&status.position).unwrap_or(Position::START);
        let is_in_history = at.replication_id == master.end.id
            || master.previous.is_some_and(|fork| at.replication_id == fork.id && at.offset <= fork.offset);
        // An earlier run's request may have been granted meanwhile.
        if is_in_history && at.offset >= master.end.offset || status.state == ImportState::Finished {
            return Ok(());
        }
        if is_in_history && last.replace(at) != Some(at) {
            progressed = Instant::now();
        }
        if progressed.elapsed() > cluster.patience {
            return Err(format!(
                "the importer isn't following {source}: rerun the import command, then --finish. If the source \
                 is gone for good, add --force"
            ));
        }
        thread::sleep(POLL_INTERVAL);
    }
    Err("interrupted".into())
}

/// Withdraws the request for the cutover, through the log. Returns whether that came too late.
fn withdraw(cluster: &mut ImportClient, open: &Status) -> Result<bool, Failure> {
    try_withdraw(cluster, open).map_err(|reason| {
        let text = format_args!("the import may have finished, so keep writers off the source: {reason}");
        Failure::with_code(UNKNOWN, text)
    })
}

fn try_withdraw(cluster: &mut ImportClient, open: &Status) -> Result<bool, Failure> {
    for _ in 0..CATCH_UP_ROUNDS {
        let status = current(cluster, open)?;
        if status.state == ImportState::Finished {
            return Ok(true);
        }
        if status.state == ImportState::Aborted || cutover::request(cluster, status.epoch, false)? {
            return Ok(false);
        }
    }
    Err(Failure::new("another importer keeps changing the import"))
}

fn current(cluster: &mut ImportClient, open: &Status) -> Result<Status, Failure> {
    let status = cluster.status()?.filter(|status| status.id == open.id);
    status.ok_or_else(|| Failure::new("another import has begun"))
}
