//! `pontoon undo`: reverses selected writes in a running cluster.
//! See `docs/internals/design/undo.md`.
//!
//! 1. A `follower` replays each shard's archive once, from before `--since` up to the present.
//! 2. Meanwhile, the `tracker` saves the `image` of each key before its first selected write,
//!    and notes any other write to it. All of that goes into the `ledger`, which is on disk.
//! 3. A `round` compares the live keys with the end of the replay, and `swap`s in the images of
//!    those that are the same. The others wait for the next round, after the replay has caught up.

mod cluster;
mod follower;
mod image;
mod ledger;
mod record;
mod report;
mod round;
mod rules;
mod summary;
mod swap;
mod tracker;

use pontoon_archive_rules::time;
use pontoon_cli_support::{
    remote::connection::Identity,
    terminal::{failure::Failure, output::print_line},
};
use pontoon_kv::GroupId;
use pontoon_migrate::copy::{Target, on_key};

use self::{
    cluster::Cluster,
    follower::Follower,
    ledger::{Cursor, Ledger},
    round::Round,
    tracker::Tracker,
};
use crate::{
    archive::{Archive, clusters, find, warn},
    args::{ReadArgs, UndoArgs},
    selection::describe_end,
};

/// Exit code if the rules leave keys alone, but nothing else has gone wrong.
const CONFLICTS: u8 = 2;

const ROUNDS_MAX: usize = 6;
/// The first rounds require proof that a missing key has stayed missing. A database that deletes
/// thousands of keys per second may never give it, so later rounds check the log afterward instead.
const STRICT_ROUNDS: usize = 2;

/// Undoes the writes that `args` selects, or lists what that would do.
///
/// # Errors
///
/// Fails if the archive lacks a needed write or belongs to another cluster, the cluster is
/// unreachable, no write matches, or any key is left alone.
pub fn run(args: &UndoArgs, group: GroupId) -> Result<(), Failure> {
    let since_ms = args.filter.since.expect("clap requires --since");
    let mut tracker = Tracker::new(args, Ledger::create(group)?);
    let mut cluster = replay(args, since_ms, group, &mut tracker)?;
    let ends = || cluster.followers.iter().filter_map(|follower| follower.selected_until_ms);
    let until_ms = args.filter.until.unwrap_or(u64::MAX);
    let mut is_incomplete = false;
    for follower in cluster.followers.iter().filter(|follower| follower.is_stalled) {
        let end_ms = follower.selected_until_ms.unwrap_or_default();
        is_incomplete |= end_ms < until_ms;
        warn(follower.archive().about(format_args!("{}: is the archiver running?", describe_end(end_ms))));
    }
    report::selection(&tracker, since_ms, ends().max().unwrap_or_default().min(until_ms));
    if tracker.selected == 0 {
        check_users(&tracker)?;
        return Err(Failure::new(format_args!(
            "nothing was changed, because no archived write since {} matches the filters and has changed a \
             key: look for the writes with `pontoon history`",
            time(since_ms)
        )));
    }
    let is_confirmed = decide(args, &mut cluster, &mut tracker)?;
    let totals = report::keys(&mut tracker.ledger, args)?;
    if !args.apply {
        print_line("This was a dry run. To change the keys, add --apply.");
    }
    if is_incomplete {
        return Err(Failure::new(
            "writes after the end of the archive can't be undone yet: start the archiver or raise --wait, and \
             run this again",
        ));
    }
    if !is_confirmed {
        return Err(Failure::new(
            "the archive has stopped before it could confirm that nobody deleted the revived keys during \
             this run: start the archiver, and check them with `pontoon history --key`",
        ));
    }
    check_users(&tracker)?;
    if totals.failed > 0 {
        return Err(Failure::new("some keys could not be undone: fix the errors above, and run this again"));
    }
    totals.advice().map_or(Ok(()), |advice| Err(Failure::with_code(CONFLICTS, advice)))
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
fn replay(args: &UndoArgs, since_ms: u64, group: GroupId, tracker: &mut Tracker) -> Result<Cluster, Failure> {
    let mut target = Target::connect(&args.client)?;
    let archives = open(args, &mut target, group)?;
    let plans =
        archives.iter().map(|archive| follower::plan(archive, since_ms)).collect::<Result<Vec<_>, _>>()?;
    let barriers = (0..plans.len()).map(|shard| Ok(target.execute_on(shard, &[])?.0));
    let barriers = barriers.collect::<Result<Vec<_>, Failure>>()?;
    let mut followers: Vec<Follower> = Vec::new();
    // A parent has a lower id than its children, so each key's writes are replayed in order.
    for ((archive, plan), barrier) in archives.into_iter().zip(plans).zip(barriers) {
        let first = archive.shard.id.0;
        if followers.iter().any(|earlier| earlier.machine().members().slots.contains(first)) {
            return Err(Failure::new(archive.about(
                "nothing was changed, because its parent's archive doesn't contain the split: let the \
                 archiver catch up",
            )));
        }
        followers.push(Follower::start(archive, &plan, since_ms, barrier, args.wait.0, tracker)?);
    }
    Ok(Cluster { target, followers })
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

/// Runs rounds until every key has an outcome, or the archive can't tell any more. Returns whether
/// the log has been checked after every lenient swap.
fn decide(args: &UndoArgs, cluster: &mut Cluster, tracker: &mut Tracker) -> Result<bool, Failure> {
    let stalled = |cluster: &Cluster| cluster.followers.iter().filter(|follower| follower.is_stalled).count();
    let mut is_confirmed = true;
    for number in 0..ROUNDS_MAX {
        let is_lenient = (number >= STRICT_ROUNDS || !args.apply) && stalled(cluster) == 0;
        let has_open = Round::new(args, cluster, tracker, is_lenient).run()?;
        let needs_check = is_lenient && args.apply;
        if has_open || needs_check {
            cluster.catch_up(args.wait.0, tracker)?;
        }
        is_confirmed &= !needs_check || stalled(cluster) == 0;
        if !has_open || stalled(cluster) == cluster.followers.len() {
            break;
        }
    }
    discard_staged(cluster, &mut tracker.ledger).map(|()| is_confirmed)
}

/// Deletes the temporary keys of large values that weren't restored after all.
fn discard_staged(cluster: &mut Cluster, ledger: &mut Ledger) -> Result<(), Failure> {
    let mut cursor = Cursor::all();
    while let Some(page) = ledger.page(&mut cursor)? {
        for record in page.records.iter().filter(|record| record.is_staged) {
            let (shard, _) = cluster.route(record);
            let removal = record.staging_name().map(|name| on_key("DEL", name, &[]));
            cluster.target.execute_on(shard, removal.as_slice())?;
        }
    }
    Ok(())
}
