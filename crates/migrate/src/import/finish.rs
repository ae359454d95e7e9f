//! `pontoon import --finish`: cuts over only while the source is fenced.
//!
//! The fence goes up before the cutover is requested, and comes down only after the cluster has
//! confirmed that the request is withdrawn. So wherever this process dies, at most one side accepts
//! writes, and a rerun finds the fence in place.

use std::{
    thread,
    time::{Duration, Instant},
};

use pontoon_cli_support::{
    remote::import::{ImportState, Status},
    terminal::{
        failure::{Failure, UNKNOWN},
        output::print_line,
    },
};

use super::{
    cluster::ImportClient,
    cutover::{self, POLL_INTERVAL},
    fence::Fence,
    link::SourceState,
    position::Position,
};
use crate::{args::ImportArgs, source::Source};

/// The fence goes up once the importer is at most this far behind, which bounds the pause.
const LAG_MAX: Duration = Duration::from_secs(1);
const CATCH_UP_ROUNDS: usize = 10;

const WITHOUT_FENCE: &str =
    "If the source can't be fenced, as on a managed service, stop all writers and pass --writers-stopped";

pub(super) fn run(cluster: &mut ImportClient, args: &ImportArgs) -> Result<(), Failure> {
    let first = cutover::finishable(cluster)?;
    if first.is_open() && args.force {
        cutover::force(cluster, &first, &args.spool)?;
    } else if first.is_open() && args.writers_stopped {
        cutover::await_importer(cluster, &first.id)?;
    } else if first.is_open() {
        behind_fence(cluster, &first, args)?;
    }
    print_line(format_args!(
        "the import of {} has finished: key expiry is enabled and clients can write to {}",
        first.source,
        first.target()
    ));
    Ok(())
}

fn behind_fence(cluster: &mut ImportClient, open: &Status, args: &ImportArgs) -> Result<(), Failure> {
    let source = &match &args.sources[..] {
        [] => Source::of_name(&open.source, &args.source)?,
        [url] => Source::new(&url.to_string_lossy(), &args.source)?,
        _ => return Err(Failure::new("--finish takes only one source")),
    };
    let users = &args.fence_users;
    let refused = |reason: String| Failure::new(format_args!("the import is still open: {reason}"));
    let unverified = |reason: String| refused(format!("{reason}. {WITHOUT_FENCE}"));
    SourceState::of_master(source).map_err(|failure| unverified(failure.to_string()))?;
    let mut fence = Fence::inspect(source, users).map_err(unverified)?;
    let may_raise = args.fence || !users.is_empty();
    if !may_raise {
        let advice = "Add --fence, or --fence-users if other teams keep using the source";
        fence.verify().map_err(|reason| unverified(format!("{reason}. {advice}")))?;
    }
    await_small_lag(cluster, open, source).map_err(refused)?;

    // The servers are looked up again, in case there has been a failover.
    let verify = || Fence::inspect(source, users)?.verify();
    let raised = if may_raise { fence.raise().map_err(unverified) } else { Ok(()) };
    let result = raised
        .and_then(|()| verify().and_then(|()| catch_up(cluster, open, source)).map_err(refused))
        .and_then(|()| cutover::await_importer(cluster, &open.id));
    if let Err(failure) = result {
        let has_finished = withdraw(cluster, open).map_err(|reason| {
            let text = format_args!("the import may have finished, so keep the source fenced: {reason}");
            Failure::with_code(UNKNOWN, text)
        })?;
        if !has_finished {
            if may_raise {
                fence.lift();
            }
            return Err(failure);
        }
    }
    verify().map_err(|reason| {
        let text = format_args!(
            "the import has finished, but the source may accept writes again: {reason}. Stop its clients, and \
             look for lost writes with `pontoon compare`"
        );
        Failure::with_code(UNKNOWN, text)
    })
}

fn await_small_lag(cluster: &mut ImportClient, open: &Status, source: &Source) -> Result<(), String> {
    for _ in 0..CATCH_UP_ROUNDS {
        let started = Instant::now();
        catch_up(cluster, open, source)?;
        if started.elapsed() <= LAG_MAX {
            return Ok(());
        }
    }
    Err(format!("the importer can't keep up with {source}: try again when it has fewer writes"))
}

/// Waits until the cluster has everything that the master has now.
fn catch_up(cluster: &mut ImportClient, open: &Status, source: &Source) -> Result<(), String> {
    let master = SourceState::of_master(source).map_err(|failure| failure.to_string())?;
    let mut last = None;
    let mut progressed = Instant::now();
    loop {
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
}

/// Withdraws the request for the cutover, through the log. Returns whether that came too late.
fn withdraw(cluster: &mut ImportClient, open: &Status) -> Result<bool, Failure> {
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
