//! `pontoon undo`: reverses selected writes in a running cluster.
//! See `docs/internals/design/undo.md`.
//!
//! 1. A `follower` replays each shard's archive once, from before `--since` up to the present.
//! 2. Meanwhile, the `tracker` saves the `image` of each key before its first selected write,
//!    and notes any other write to it. All of that goes into the `ledger`, which is on disk.
//! 3. A `round` compares the live keys with the end of the replay, and `swap`s in the images of
//!    those that are the same. The others wait for the next round, after the replay has caught up.
//! 4. The replay then reaches those swaps, and the `check` takes back any that were wrong.

mod check;
mod cluster;
mod counter;
mod follower;
mod image;
mod ledger;
mod record;
mod report;
mod request;
mod round;
mod rules;
mod scope;
mod summary;
mod swap;
mod tail;
mod tracker;
mod usage;

use pontoon_archive_rules::time;
use pontoon_cli_support::{
    remote::connection::Identity,
    terminal::{failure::Failure, output::print_line},
};
use pontoon_kv::GroupId;
use pontoon_migrate::copy::Target;

use self::{
    cluster::Cluster,
    follower::Follower,
    image::Clocks,
    ledger::Ledger,
    round::{ROUNDS_MAX, Round, Task},
    scope::Scope,
    tail::{State, Tail},
    tracker::Tracker,
};
use crate::{
    archive::{Archive, clusters, find, warn},
    args::{ReadArgs, UndoArgs},
    selection::describe_end,
};

/// Exit code if the rules leave keys alone, but nothing else has gone wrong.
const CONFLICTS: u8 = 2;

const STALLED: &str = "because the archive is behind the cluster, so other clients' latest writes are unknown: start \
    the archiver or raise --wait, or else use --force, which discards those writes and may repeat jobs and ids";

/// Undoes the writes that `args` selects, or lists what that would do.
///
/// # Errors
///
/// Fails if the archive lacks a needed write or belongs to another cluster, the cluster is
/// unreachable, no write matches, or any key is left alone.
pub fn run(args: &UndoArgs, group: GroupId) -> Result<(), Failure> {
    let since_ms = args.filter.since.expect("clap requires --since");
    let mut tracker = Tracker::new(args, Ledger::create(group)?);
    let mut cluster = replay(args, group, &mut tracker)?;
    let ends = cluster.followers.iter().map(|follower| follower.scope.until_ms(&args.filter));
    let until_ms = ends.collect::<Option<Vec<_>>>().and_then(|ends| ends.into_iter().max());
    report::selection(&tracker, since_ms, until_ms);
    if tracker.selected == 0 {
        check_users(&tracker)?;
        return Err(Failure::new(format_args!(
            "nothing was changed, because no archived write since {} matches the filters and has changed a \
             key: look for the writes with `pontoon history`",
            time(since_ms)
        )));
    }
    if let Some(pattern) = tracker.unused_skips.first() {
        return Err(Failure::new(format_args!(
            "nothing was changed, because --skip '{pattern}' matches none of the keys of the selected writes: \
             check its spelling and give each pattern its own --skip, or leave it out"
        )));
    }
    let decided = decide(args, &mut cluster, &mut tracker, group);
    decided.and(cluster.discard_staged(&mut tracker.ledger))?;
    let totals = report::keys(&mut tracker.ledger, args)?;
    if !args.apply {
        print_line("This was a dry run. To change the keys, add --apply.");
    }
    let is_incomplete = |Follower { scope, .. }: &Follower| {
        scope.present.is_none() && args.filter.until.is_none_or(|until_ms| until_ms > scope.plan.end_ms)
    };
    if cluster.followers.iter().any(is_incomplete) {
        return Err(Failure::new(
            "writes after the end of the archive can't be undone yet: start the archiver or raise --wait, and \
             run this again",
        ));
    }
    if cluster.stalled().is_some() && !args.force {
        return Err(Failure::new(format_args!("this plan can't be applied, {STALLED}")));
    }
    check_users(&tracker)?;
    if totals.failed > 0 {
        return Err(Failure::new(
            "some keys could not be undone: fix the errors above and run this again, or repair each key by hand \
             and then name it with --skip",
        ));
    }
    totals.advice(args).map_or(Ok(()), |advice| Err(Failure::with_code(CONFLICTS, advice)))
}

/// Fails if `--user` may have missed a write.
fn check_users(tracker: &Tracker) -> Result<(), Failure> {
    match tracker.anonymous {
        0 => Ok(()),
        count => Err(Failure::new(format_args!(
            "--user can't select {count} writes whose user is unknown, such as direct writes from before \
             feature level 5, so they are left in place: find them with `pontoon history`, and select or \
             exclude them with other filters"
        ))),
    }
}

/// Connects to the cluster, and replays its archive up to the present.
fn replay(args: &UndoArgs, group: GroupId, tracker: &mut Tracker) -> Result<Cluster, Failure> {
    let mut target = Target::connect(&args.client)?;
    let archives = open(args, &mut target, group)?;
    let scopes = locate(args, &mut target, &archives)?;
    let clocks =
        Clocks(target.shards().cloned().zip(scopes.iter().map(|(scope, _)| scope.clock())).collect());
    let mut followers: Vec<Follower> = Vec::new();
    // A parent has a lower id than its children, so each key's writes are replayed in order.
    for (archive, (scope, tail)) in archives.into_iter().zip(scopes) {
        let first = archive.shard.id.0;
        if followers.iter().any(|earlier| earlier.machine().members().slots.contains(first)) {
            return Err(Failure::new(archive.about(
                "nothing was changed, because its parent's archive doesn't contain the split: let the \
                 archiver catch up",
            )));
        }
        followers.push(Follower::start(archive, scope, tail, clocks.clone(), tracker)?);
    }
    let mut cluster = Cluster { target, followers };
    // The replay may have taken minutes, in which the archiver may have stopped.
    if args.apply {
        cluster.await_archive()?;
    }
    cluster.follow(tracker)?;
    match cluster.stalled() {
        Some(follower) if args.apply && !args.force => Err(refuse_stalled(&follower.archive)),
        _ => Ok(cluster),
    }
}

/// Waits for each shard's archive to reach the present, and turns the times into log positions.
/// Before that, the archive may lack `--since` itself, or a correction of the clock.
fn locate(args: &UndoArgs, target: &mut Target, archives: &[Archive]) -> Result<Vec<(Scope, Tail)>, Failure> {
    let mut started = Vec::new();
    for (shard, archive) in archives.iter().enumerate() {
        let end = Scope::new(archive, &args.filter, None)?.end();
        started.push((archive, Tail::new(end, target.execute_on(shard, &[])?.0, args.wait.0)));
    }
    let mut scopes = Vec::new();
    for (archive, mut tail) in started {
        tail.wait(archive)?;
        let present = if let State::Reached(present) = tail.state { Some(present) } else { None };
        let scope = Scope::new(archive, &args.filter, present)?;
        if scope.present.is_none() {
            warn(
                archive.about(format_args!("{}: is the archiver running?", describe_end(scope.plan.end_ms))),
            );
            if args.apply && !args.force {
                return Err(refuse_stalled(archive));
            }
        }
        scopes.push((scope, tail));
    }
    Ok(scopes)
}

fn refuse_stalled(archive: &Archive) -> Failure {
    Failure::new(archive.about(format_args!("nothing was changed, {STALLED}")))
}

/// Opens the archive of each of the cluster's shards.
fn open(args: &UndoArgs, target: &mut Target, group: GroupId) -> Result<Vec<Archive>, Failure> {
    let location = &args.location;
    let reply = target.exchange(0, &[vec!["PONTOON".into(), "ID".into()]])?.remove(0);
    let cluster_id = Identity::from_reply(reply).map_err(Failure::new)?.cluster;
    let cluster_id =
        cluster_id.ok_or_else(|| Failure::new("the cluster has no id yet: run `pontoon wait`"))?;
    let archived = clusters(&*location.open()?).map_err(|error| location.unusable(error))?;
    if let Some(other) = archived.first().filter(|_| !archived.contains(&cluster_id)) {
        return Err(Failure::new(format_args!(
            "nothing was changed, because {location} is the archive of another cluster, {other}, and the \
             servers belong to {cluster_id}: check the URL and --servers"
        )));
    }
    let read = ReadArgs {
        cluster_id: Some(cluster_id),
        timeline: Vec::new(),
        identity_file: args.identity_file.clone(),
    };
    let archives = Archive::open(location, &read, group)?;
    if let Some(entry) = &args.filter.entry {
        find(&archives, entry, "entry")?;
    }
    let of_shard = |id| {
        archives.iter().find(|archive| archive.shard.id == id).cloned().ok_or_else(|| {
            Failure::new(format_args!(
                "nothing was changed, because {location} has no shard {id}: let the archiver catch up"
            ))
        })
    };
    target.shards().map(|shard| of_shard(shard.id())).collect()
}

/// Runs rounds until every key has an outcome, or the archive can't tell any more. Then checks the
/// result.
fn decide(
    args: &UndoArgs,
    cluster: &mut Cluster,
    tracker: &mut Tracker,
    group: GroupId,
) -> Result<(), Failure> {
    cluster.check(args)?;
    // An earlier run may have been interrupted before its check.
    if tracker.has_faults {
        let wrong = check::find(&mut tracker.ledger)?;
        check::take_back(args, cluster, tracker, &wrong, group)?;
    }
    for _ in 0..ROUNDS_MAX {
        let has_open = Round::new(args, cluster, Task::Restore(tracker)).run()?;
        if has_open || args.apply {
            cluster.catch_up(tracker)?;
            cluster.check(args)?;
        }
        if !has_open || cluster.stalled().is_some() && !args.force {
            break;
        }
    }
    let wrong = check::find(&mut tracker.ledger)?;
    check::take_back(args, cluster, tracker, &wrong, group)?;
    check::conclude(args, &mut tracker.ledger, &wrong)
}
