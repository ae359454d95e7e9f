//! `pontoon recover` and `inspect`, which work on the data directory of a stopped server.

use std::{thread, time::Duration};

use crossbeam_channel::{RecvTimeoutError, Sender, bounded};
use pontoon_archive::args::now_ms;
use pontoon_cli_support::terminal::{
    failure::Failure,
    output,
    units::{HumanDuration, utc},
};
use pontoon_kv::{ApplyCursor, ClusterMode, ConfState, Members, NodeId};
use pontoon_resp::connect::DIALER;
use pontoon_server::GROUP;
use pontoon_storage::{
    StoppedServer,
    directory::{BEFORE_RECOVERY, InPlace},
    new_cluster::{self, Current, Target},
};

use super::{
    bootstrap::{OLD_CLUSTER_WARNING, OLD_SHARD_WARNING, check_migration, may_have_split, print_next_step},
    verify::{check_revision, warn_of_mismatch},
};
use crate::{
    args::{InspectArgs, RecoverArgs},
    process::threads,
};

/// Time limit for a connection to a member of the old cluster.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(1);

/// A request is reported if it's running at both ends of such an interval.
const STALL_INTERVAL: Duration = Duration::from_secs(5);

pub fn run(args: RecoverArgs) -> Result<(), Failure> {
    let (survivor, target, old_files) = match &args.data {
        Some(data) => {
            (StoppedServer::open(&args.directory, GROUP), Target::Empty(data), args.directory.clone())
        }
        None => {
            let directory = InPlace::lock(&args.directory, args.again).map_err(Failure::new)?;
            let survivor = StoppedServer::open_in_place(&directory, GROUP);
            (survivor, Target::InPlace(directory), args.directory.join(BEFORE_RECOVERY))
        }
    };
    let mut survivor = survivor.map_err(Failure::new)?;
    for id in args.skip {
        let request = survivor.skip(id).map_err(Failure::new)?;
        output::print_line(format_args!("skipping {id}: {request}"));
    }
    if let Some(unix_ms) = survivor.last_unix_ms().map_err(Failure::new)? {
        let age = HumanDuration(Duration::from_secs(now_ms().saturating_sub(unix_ms) / 1000));
        output::print_line(format_args!(
            "this server's last write is from {} ({age} ago)",
            utc(unix_ms / 1000)
        ));
    }
    let (membership, members) = survivor.members().map_err(Failure::new)?;
    survivor.check_revision(members.limits.level).map_err(Failure::new)?;
    warn_of_mismatch(&members, survivor.owner.node);
    if !args.accept_loss {
        return Err(Failure::new(
            "nothing was done, because recovery loses any later writes that reached only the lost servers: \
             start a majority of the old servers instead, or add --accept-loss",
        ));
    }
    let own = survivor.owner.node;
    let (term, index) = survivor.last();
    check_majority_is_gone(&membership, &members, own)?;
    if members.limits.cluster_mode == ClusterMode::Strict && args.slots.is_none() {
        return Err(may_have_split(members.slots));
    }
    let _watch = report_stalls()?;
    let current = Current { slots: args.slots, pins: args.pins, rank: args.supersede.rank() };
    let initial_member = new_cluster::recover(survivor, current, target, GROUP).map_err(Failure::new)?;
    output::print_line(format_args!("recovered all entries up to term {term}, index {index}"));
    let data = args.data.as_ref().unwrap_or(&args.directory);
    print_next_step(&initial_member, data);
    let warning = if initial_member.keeps_id { OLD_SHARD_WARNING } else { OLD_CLUSTER_WARNING };
    output::print_line(format_args!("{warning}:"));
    for (node, member) in members.iter() {
        let place = match node == own {
            true => format!("{}, once you no longer need it", old_files.display()),
            false if member.addresses.peer.is_empty() => "at an unknown address".to_string(),
            false => format!("at {}", member.addresses.peer),
        };
        output::print_line(format_args!("  server {node}: {place}"));
    }
    check_migration(&initial_member, data)
}

/// Names any request on which the calling thread is stuck, until the result is dropped. A request
/// that has stalled the servers may be in the log more than once.
fn report_stalls() -> Result<Sender<()>, Failure> {
    let cursor = ApplyCursor::current();
    let (watch, ended) = bounded(0);
    threads::spawn("pontoon-watch", move || {
        let mut previous = None;
        while ended.recv_timeout(STALL_INTERVAL) == Err(RecvTimeoutError::Timeout) {
            let current = cursor.describe();
            if current == previous
                && let Some(request) = &current
            {
                output::print_line(format_args!("still applying {request}"));
            }
            previous = current;
        }
    })?;
    Ok(watch)
}

pub fn inspect(args: InspectArgs) -> Result<(), Failure> {
    let server = StoppedServer::open(&args.directory, GROUP).map_err(Failure::new)?;
    let (term, index) = server.last();
    output::print_line(format_args!("cluster     {}", server.owner.cluster));
    output::print_line(format_args!("server      {}", server.owner.node));
    output::print_line(format_args!("last term   {term}"));
    output::print_line(format_args!("last index  {index}"));
    if let Some(unix_ms) = server.last_unix_ms().map_err(Failure::new)? {
        output::print_line(format_args!("written at  {}", utc(unix_ms / 1000)));
    }
    // This applies entries, so it may stop where the server did. The lines above are still needed.
    let (membership, members) = server.members().map_err(Failure::new)?;
    if let Some(id) = members.cluster.id {
        output::print_line(format_args!("cluster id  {id}"));
        output::print_line(format_args!("generation  {}", members.generation()));
    }
    for (node, member) in members.iter() {
        let role = match membership.voters.contains(&node) {
            true => "voter",
            false if members.is_standby(node) => "standby",
            false => "learner",
        };
        let leaving = if member.leaving { ", leaving" } else { "" };
        let line = format!("member      {node}  {role}{leaving}  {}", member.addresses.peer);
        output::print_line(line.trim_end());
    }
    warn_of_mismatch(&members, server.owner.node);
    check_revision(&server, &members, &args.directory)
}

/// Refuses recovery if `survivor` and the members that are still running form a quorum, or if
/// `survivor` doesn't vote and any voter is running.
fn check_majority_is_gone(
    membership: &ConfState,
    members: &Members,
    survivor: NodeId,
) -> Result<(), Failure> {
    let others = members.iter().filter(|(node, _)| *node != survivor && membership.voters.contains(node));
    let dials: Vec<_> = others
        .map(|(_, member)| {
            let address = member.addresses.peer.clone();
            thread::spawn(move || {
                DIALER.connect_blocking(&address, CONNECT_TIMEOUT).is_ok().then_some(address)
            })
        })
        .collect();
    let answering: Vec<String> =
        dials.into_iter().filter_map(|dial| dial.join().expect("a dial does not panic")).collect();
    let is_voter = membership.voters.contains(&survivor);
    if !is_voter && answering.len() > membership.voters.len() / 2 {
        return Err(Failure::new(format_args!(
            "nothing is lost yet, because a majority of the voters are still running at {}: restart this \
             server, or stop them before you recover it",
            answering.join(" and ")
        )));
    }
    if !is_voter && !answering.is_empty() {
        return Err(Failure::new(format_args!(
            "nothing was done, because voters are still running at {}, and may have newer data: recover one \
             of them instead, or stop them before you recover this server",
            answering.join(" and ")
        )));
    }
    if answering.is_empty() || answering.len() < membership.voters.len() / 2 {
        return Ok(());
    }
    Err(Failure::new(format_args!(
        "nothing is lost yet: restart this server, because it forms a quorum with {}. If you can't, stop \
         the other servers first. If this is a copy of its disk for a drill, cut it off from them instead",
        answering.join(" and ")
    )))
}
