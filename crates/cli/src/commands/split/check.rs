//! Preflight checks for a split, which can't be undone.
//!
//! Only a proxy or an archiver can tell whether it can reach a server and trusts its certificate.
//! Proxies and archivers therefore log in to the servers that are waiting for a split, and each
//! server reports them as its companions.

use std::{
    collections::BTreeSet,
    time::{Duration, Instant},
};

use pontoon_admin::{Member, MemberRole, ServerStatus};
use pontoon_cli_support::{
    remote::{
        access::Access,
        info::{Row, answers, ask_all},
        polling::{Unmet, wait_until},
        shards::Shard,
    },
    terminal::{
        failure::Failure,
        output,
        progress::{Progress, Unit},
    },
};
use pontoon_resp::cluster::Slot;

use super::{client, databases::Databases};
use crate::args::SplitArgs;

/// Long enough for several login attempts, and for the servers to forget a proxy that has exited.
const VISITS_TIMEOUT: Duration = Duration::from_secs(30);

/// Succeeds if the split can start. With `--check`, also prints the logins that were confirmed.
pub(super) fn run(
    shard: &Shard,
    at: Slot,
    args: &SplitArgs,
    databases: &mut Databases,
    deadline: Instant,
) -> Result<(), Failure> {
    check_shard(shard, at, args, databases)?;
    if args.skip_logins {
        return Ok(());
    }
    let progress = Progress::new("checking the new servers", None, Unit::Items);
    let show = |reason: &str| progress.note(reason);
    let soon = || deadline.min(Instant::now() + VISITS_TIMEOUT);
    // A new server takes no clients while it copies the data, which may take hours.
    let companions = wait_until(if args.check { soon() } else { deadline }, show, || log_in(shard))
        .and_then(|_| wait_until(soon(), show, || check_companions(shard)))
        .map_err(|unmet| unmet.into_failure(|reason| format!("nothing was done, because {reason}")))?;
    drop(progress);
    // The shard may have changed during the wait.
    check_shard(shard, at, args, databases)?;
    if args.check {
        output::print_line(format_args!(
            "ready to split shard {} at slot {at}; logged in to each new server: this command{}",
            shard.id(),
            companions.iter().map(|companion| format!(", {companion}")).collect::<String>()
        ));
    }
    Ok(())
}

fn check_shard(shard: &Shard, at: Slot, args: &SplitArgs, databases: &mut Databases) -> Result<(), Failure> {
    databases.review(shard, args)?;
    client(shard).call(&["PONTOON", "SPLIT", &at.to_string(), "CHECK"])?;
    Ok(())
}

/// Logs in to each new server, at the address that clients will be sent to. Returns the statuses.
fn log_in(shard: &Shard) -> Result<Vec<(String, ServerStatus)>, Unmet> {
    let parent = client(shard).current_status().map_err(|failure| Unmet::Because(failure.to_string()))?;
    let new = || parent.members.iter().filter(|member| member.role == MemberRole::ForSplit);
    let access = Access { shard: None, ..shard.access.clone() };
    let rows = ask_all(new().map(|member| member.client.clone()).collect(), &access);
    let check = |(Member { id, .. }, (address, answer)): (&Member, Row)| match answer {
        Ok(status) if status.node_id == *id && status.slots == parent.slots => Ok((address, status)),
        Ok(_) => Err(Unmet::Because(format!(
            "the server at {address} isn't server {id}: check server {id}'s --advertise-client"
        ))),
        Err(error) => Err(Unmet::Because(format!(
            "server {id} is still copying data, isn't running, or is unreachable at {address} ({error}): \
             wait for it, fix its settings, or run `pontoon remove-server {id}`"
        ))),
    };
    new().zip(rows).map(check).collect()
}

/// Returns the proxies and the archiver of the shard, if each new server has seen them, too.
pub(super) fn check_companions(shard: &Shard) -> Result<BTreeSet<String>, Unmet> {
    let old = ask_all(shard.servers.clone(), &shard.access);
    if answers(&old).next().is_none() {
        return Err(Unmet::Because(
            "none of the shard's servers is responding: see `pontoon status`".to_string(),
        ));
    }
    let companions: BTreeSet<String> =
        answers(&old).flat_map(|(_, status)| status.companions.clone()).collect();
    for (address, new) in log_in(shard)? {
        if let Some(missing) = companions.iter().find(|companion| !new.companions.contains(companion)) {
            return Err(Unmet::Because(format!(
                "{missing} hasn't logged in to the new server {address}: check that it can reach that \
                 address and trusts the server's certificate. A proxy's user also needs +pontoon|members. \
                 Use --skip-logins to split anyway"
            )));
        }
    }
    Ok(companions)
}
