//! `pontoon split`: starts a shard split and reports its progress. The servers do the actual work.

mod check;
mod databases;

use std::time::{Duration, Instant};

use pontoon_admin::{Member, MemberRole, ServerStatus};
use pontoon_cli_support::{
    remote::{
        access::Access,
        info::{ANSWER_TIMEOUT, Probe, STATUS},
        polling::{Unmet, wait_until},
        shards::{self, Shard},
    },
    terminal::{
        failure::Failure,
        output,
        progress::{Progress, Unit},
    },
};
use pontoon_resp::cluster::{ShardId, Slot, SlotRange};

use self::databases::Databases;
use super::admin_client::AdminClient;
use crate::args::SplitArgs;

/// Timeout for each request.
const CALL_TIMEOUT: Duration = Duration::from_secs(10);

#[derive(Debug, PartialEq, Eq)]
enum Attempt {
    Finished,
    /// The command canceled the split because logging in to a new server no longer works.
    Withdrawn,
}

pub fn run(args: SplitArgs) -> Result<(), Failure> {
    let deadline = Instant::now() + args.timeout.0;
    let access = args.client.pinned_access()?;
    let all = shards::find(&args.client.servers, &access, Instant::now() + CALL_TIMEOUT)?;
    let below_at = all.iter().rfind(|shard| Some(shard.id().0) < args.at).map(Shard::id);
    let id = args.shard.or(below_at).unwrap_or_default();
    let done = all.iter().find(|child| Some(child.id().0) == args.at && child.id() > id).cloned();
    let mut shard = shards::select(all, Some(id))?;
    if let Some(child) = done {
        print_result(shard.slots, child.slots);
        return Ok(());
    }
    // Use all members, because the given server may die or move to the new shard.
    let members = client(&shard).members()?;
    let stays = |member: &Member| {
        !matches!(member.role, MemberRole::ForSplit | MemberRole::Standby) && !member.client.is_empty()
    };
    shard.servers.extend(members.into_iter().filter(stays).map(|member| member.client));
    shard.access.shard = Some(id);
    if args.cancel {
        return cancel(&shard);
    }
    let in_progress = client(&shard).status()?.split.map(|split| split.at);
    let at = args.at.or(in_progress).or(shard.slots.middle()).ok_or_else(|| {
        Failure::new("nothing was done, because the shard has only one slot: use more hash tags")
    })?;
    let mut databases = Databases::default();
    let mut prepare = |shard: &Shard| {
        check::run(shard, at, &args, &mut databases, deadline)?;
        databases.pin(shard, args.check)
    };
    if in_progress.is_none() {
        prepare(&shard)?;
    } else if args.check {
        return Err(Failure::new(
            "the shard is already being split: wait for the split to finish, or use --cancel",
        ));
    }
    if args.check {
        return Ok(());
    }
    while attempt(&mut shard, at, &args, deadline)? == Attempt::Withdrawn {
        prepare(&shard)?;
    }
    let (lower, upper) = shard.slots.split(at).expect("the servers have checked the slot");
    print_result(lower, upper);
    Ok(())
}

/// Starts the split and waits for it to finish. That can take a long time, so logins are rechecked
/// while waiting.
fn attempt(shard: &mut Shard, at: Slot, args: &SplitArgs, deadline: Instant) -> Result<Attempt, Failure> {
    let mut first = client(shard);
    first.call(&["PONTOON", "SPLIT", &at.to_string()])?;
    let begun = first.status().map_or(0, |parent| parent.applied_index);
    // A server that couldn't begin the split may never learn of its end.
    shard.servers = first.addresses().to_vec();
    let progress = Progress::new("splitting", None, Unit::Items);
    let show = |reason: &str| progress.note(reason);
    let has_child = || check_child(shard, ShardId(at)).map_err(|reason| Unmet::Because(reason.to_string()));
    let unfinished = |reason| {
        format!("the split isn't finished ({reason}): it continues in the background; see `pontoon status`")
    };
    let mut has_canceled = false;
    let has_committed = || match check_parent(shard, at, begun) {
        Err(Unmet::Because(_)) if !args.skip_logins && check::check_companions(shard).is_err() => {
            has_canceled |= client(shard).call(&["PONTOON", "SPLIT", "CANCEL"]).is_ok();
            // The split may have been committed first.
            check_parent(shard, at, begun)
        }
        result => result,
    };
    let result =
        wait_until(deadline, show, has_committed).and_then(|()| wait_until(deadline, show, has_child));
    match result {
        Ok(()) => Ok(Attempt::Finished),
        Err(Unmet::Permanent(_)) if has_canceled => Ok(Attempt::Withdrawn),
        Err(unmet) => Err(unmet.into_failure(unfinished)),
    }
}

fn client(shard: &Shard) -> AdminClient {
    AdminClient::of_shard(shard, CALL_TIMEOUT)
}

fn print_result(lower: SlotRange, upper: SlotRange) {
    output::print_line(format_args!(
        "shard {} has {lower}, shard {} has {upper}",
        lower.shard(),
        upper.shard()
    ));
}

fn cancel(shard: &Shard) -> Result<(), Failure> {
    let mut parent = client(shard);
    let Some(at) = parent.status()?.split.map(|split| split.at) else {
        output::print_line(format_args!("shard {} isn't being split", shard.id()));
        return Ok(());
    };
    parent.call(&["PONTOON", "SPLIT", "CANCEL"])?;
    if !parent.status()?.slots.contains(at) {
        return Err(Failure::new(format_args!(
            "too late to cancel: shard {at} already exists, and shards can't be merged"
        )));
    }
    output::print_line(
        "the split is canceled: keep its new servers for the next split, or remove them with `pontoon \
         remove-server`",
    );
    Ok(())
}

/// Succeeds once the parent has given up the slots. `begun` is the parent's applied index when the
/// split started.
fn check_parent(shard: &Shard, at: Slot, begun: u64) -> Result<(), Unmet> {
    let parent = client(shard).status().map_err(|failure| Unmet::Because(failure.to_string()))?;
    match parent.split {
        _ if !parent.slots.contains(at) => Ok(()),
        Some(split) if split.at == at => {
            let new = parent.members.iter().filter(|member| split.servers.contains(&member.id));
            let states = new.map(|server| describe(server, parent.applied_index, &shard.access));
            Err(Unmet::Because(states.collect::<Vec<_>>().join(", ")))
        }
        _ if parent.applied_index < begun => {
            Err(Unmet::Because("one of the shard's servers is lagging".to_string()))
        }
        _ => Err(Unmet::Permanent(Failure::new(
            "nothing has changed: the split was canceled, the servers' data has diverged, or one of its servers \
             was removed or replaced; run \
             this command again",
        ))),
    }
}

/// Describes a new server's progress. The parent has applied `wanted` entries.
fn describe(server: &Member, wanted: u64, access: &Access) -> String {
    let id = server.id;
    let access = Access { shard: None, ..access.clone() };
    match Probe::new(server.client.clone(), access).ask::<ServerStatus>(STATUS, ANSWER_TIMEOUT) {
        Ok(status) if status.applied_index >= wanted => format!("server {id} has the data"),
        Ok(status) => format!("server {id} is {} entries behind", wanted - status.applied_index),
        // A new member accepts no clients before it has caught up.
        Err(_) => format!("server {id} is still copying data, or isn't running"),
    }
}

/// Succeeds once the new shard has a leader, and the parent has let its servers go.
fn check_child(parent: &Shard, child: ShardId) -> Result<(), Failure> {
    let all = shards::find(&parent.servers, &parent.access, Instant::now() + CALL_TIMEOUT)?;
    let child = all.iter().find(|shard| shard.id() == child);
    let child = child.ok_or_else(|| Failure::new("one of the shard's servers is lagging"))?;
    if client(child).status()?.leader.is_none() {
        return Err(Failure::new("the new shard has no leader"));
    }
    let is_left = |member: &Member| child.servers.contains(&member.client);
    match client(parent).members()?.iter().any(is_left) {
        true => Err(Failure::new("the new servers are leaving the old shard")),
        false => Ok(()),
    }
}
