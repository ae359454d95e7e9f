//! `pontoon status`: the role and progress of each server, and the leader's verdict.

mod tables;

use std::{cmp::Ordering, collections::BTreeSet};

use pontoon_admin::{Cause, Health, Problem, Role, ServerStatus, Verdict};
use pontoon_cli_support::{
    remote::{
        client::summarize,
        info::{ANSWER_TIMEOUT, Row, answers, ask_all, ask_each},
        shards::{self, Shard},
    },
    terminal::{
        failure::{FAILED, Failure},
        output,
    },
};
use serde_json::json;

use super::{
    admin_client::AdminClient,
    diagnosis,
    examination::{self, DOCTOR},
    metadata, pins,
};
use crate::args::StatusArgs;

/// The status of one shard.
struct Report {
    /// The shard, limited to the addresses that responded.
    shard: Shard,
    rows: Vec<Row>,
    health: Health,
    /// The current problems. Empty if the user isn't allowed to run `PONTOON DOCTOR`.
    problems: Vec<Problem>,
}

pub fn run(args: StatusArgs) -> Result<(), Failure> {
    let access = args.client.access()?;
    let rows = ask_all(args.client.servers, &access);
    let shards = match conflict(&rows) {
        Some(_) => vec![(Shard::unsharded(Vec::new(), access), rows)],
        None => shards::discover(rows, &access)?,
    };
    let reports = shards::in_parallel(shards, |(shard, rows)| Report::ask(shard, rows));
    let behind = metadata::problems(reports.iter().map(|report| &report.rows));
    let text: String = match args.json {
        true => reports.iter().map(Report::to_json).collect(),
        false => shards::in_parallel(&reports, Report::describe).concat() + &summary(&reports, &behind),
    };
    output::write_result(&[text.as_bytes()])?;
    if reports.iter().all(Report::is_good) && behind.is_empty() {
        Ok(())
    } else {
        Err(Failure::silent(FAILED))
    }
}

impl Report {
    /// Queries the members that are missing from `rows`, and then asks all servers for the verdict.
    fn ask(mut shard: Shard, mut rows: Vec<Row>) -> Report {
        let given = rows.len();
        let statuses = answers(&rows).map(|(_, status)| status);
        if let Some(newest) =
            statuses.max_by_key(|status| (status.role == Role::Leader, status.applied_index))
        {
            let others = examination::unasked(&newest.members, &rows, |status| status.node_id);
            rows.extend(ask_all(others, &shard.access));
        }
        shard.servers = answers(&rows).map(|(server, _)| server.clone()).collect();
        let (health, problems) = match conflict(&rows) {
            Some(conflict) => (Health::without_leader(conflict), Vec::new()),
            None if rows.is_empty() => (
                Health::without_leader("no server address is known: provide one with `pontoon meet`"),
                Vec::new(),
            ),
            None if shard.servers.is_empty() => {
                let errors =
                    rows.iter().filter_map(|(server, answer)| Some((server, answer.as_ref().err()?)));
                (Health::without_leader(summarize(errors)), Vec::new())
            }
            None => ask_for_verdict(&shard, &rows[..given]),
        };
        Report { shard, rows: without_proxies(rows), health, problems }
    }

    /// Whether the shard is healthy, and this client reaches the given members.
    fn is_good(&self) -> bool {
        self.health.is_healthy() && self.problems.iter().all(|problem| problem.cause != Cause::Unreachable)
    }

    fn describe(&self) -> String {
        let Report { shard, rows, health, problems } = self;
        let mut text = tables::servers(rows)
            + &tables::round_trips(health)
            + &tables::standbys(health)
            + &tables::proxies(rows);
        text += &tables::databases(rows);
        let newest = answers(rows).map(|(_, status)| status).max_by_key(|status| status.applied_index);
        if let Some(check) = newest.and_then(|status| status.consistency.as_ref()) {
            text += &format!("{check}\n");
        }
        text += &diagnosis::describe_problems(problems);
        text += &pins::note(rows);
        if health.leader.is_some() {
            text += &AdminClient::of_shard(shard, ANSWER_TIMEOUT * (shard.servers.len() as u32 + 1))
                .import_note();
        }
        match shard.is_unsharded() {
            true => format!("{text}{health}\n"),
            false => format!("shard {}, slots {}\n{text}{health}\n\n", shard.id(), shard.slots),
        }
    }

    fn to_json(&self) -> String {
        let server = |(address, status): &Row| match status {
            Ok(status) => json!({ "address": address, "status": status }),
            Err(error) => json!({ "address": address, "error": error.to_string() }),
        };
        let servers: Vec<_> = self.rows.iter().map(server).collect();
        let object = json!({ "health": self.health, "problems": self.problems, "servers": servers });
        diagnosis::json_line(&self.shard, object)
    }
}

/// Returns the verdict and the current problems, both from the same diagnosis.
fn ask_for_verdict(Shard { servers, access, .. }: &Shard, given: &[Row]) -> (Health, Vec<Problem>) {
    if let Some(mut diagnosis) =
        examination::merge(&ask_each(servers.clone(), access, DOCTOR, examination::TIMEOUT))
    {
        diagnosis.problems.retain(|problem| !problem.is_past);
        examination::add_unreachable(&diagnosis.members, given, &mut diagnosis.problems);
        return (diagnosis.health, diagnosis.problems);
    }
    // The user may lack permission to ask the doctor.
    (examination::verdict(servers.clone(), access), Vec::new())
}

/// Lists a server that has answered through a proxy under its own address, and only once.
fn without_proxies(mut rows: Vec<Row>) -> Vec<Row> {
    let direct = answers(&rows).filter(|(_, status)| !status.is_proxied);
    let mut listed: BTreeSet<u64> = direct.map(|(_, status)| status.node_id).collect();
    rows.retain_mut(|(address, answer)| match answer {
        Ok(status) if status.is_proxied => {
            *address = status.member(status.node_id).map(|own| own.client.clone()).unwrap_or_default();
            listed.insert(status.node_id)
        }
        _ => true,
    });
    rows
}

/// Returns the closing summary for a sharded cluster.
fn summary(reports: &[Report], behind: &[Problem]) -> String {
    if reports.len() == 1 {
        return String::new();
    }
    let (failing, working): (Vec<_>, Vec<_>) =
        reports.iter().partition(|report| report.health.verdict == Verdict::Unhealthy);
    let mut text = diagnosis::describe_problems(behind);
    for Report { shard, .. } in failing {
        text +=
            &format!("shard {} has no quorum: requests for slots {} are failing\n", shard.id(), shard.slots);
    }
    text + &format!("{} of {} shards are available\n", working.len(), reports.len())
}

/// Returns an error message if these servers belong to different clusters, for example because each
/// of them bootstrapped its own.
pub fn conflict(rows: &[Row]) -> Option<String> {
    let statuses: Vec<_> = answers(rows).collect();
    let pairs = statuses
        .iter()
        .enumerate()
        .flat_map(|(at, one)| statuses[at + 1..].iter().map(move |two| (one, two)));
    let are_apart = |one: &ServerStatus, two: &ServerStatus| {
        let in_one_shard = one.slots.shard() == two.slots.shard();
        one.cluster_name != two.cluster_name
            || matches!((&one.cluster_id, &two.cluster_id), (Some(one), Some(two)) if one != two)
            || in_one_shard && one.generation.min(two.generation) > 0 && one.generation != two.generation
            || in_one_shard && one.initial_members != two.initial_members
            || in_one_shard && one.node_id == two.node_id && one.directory_id != two.directory_id
    };
    let (one, two) = pairs.into_iter().find(|((_, one), (_, two))| are_apart(one, two))?;
    if let Some((server, _)) = [one, two].into_iter().find(|(_, status)| status.is_superseded) {
        return Some(format!(
            "a later recovery or restore has superseded {server}, which no longer serves: stop it, and move its \
             data aside"
        ));
    }
    let ids = [one, two].map(|(_, status)| status.cluster_id.as_deref().unwrap_or("unknown")).join(" and ");
    let mut text = format!("{} and {} belong to different clusters, with the ids {ids}. ", one.0, two.0);
    for ((server, new), (_, old)) in [(one, two), (two, one)] {
        if succeeds(new, old) {
            text += &format!("{server} has the newer cluster, which comes from a recovery or restore. ");
        }
    }
    Some(text + "Keep the one with your data, and join the other server to it with an empty data directory")
}

/// Whether `new` looks like a recovery or restore of `old`. Both keep the cluster's name, and raise
/// the generation. Those of 0.3.0 only gave their initial member a higher id than all earlier ones.
fn succeeds(new: &ServerStatus, old: &ServerStatus) -> bool {
    new.cluster_name == old.cluster_name
        && new.slots.shard() == old.slots.shard()
        && match new.generation.cmp(&old.generation) {
            Ordering::Equal => {
                matches!(new.initial_members[..], [only] if old.initial_members.iter().all(|id| *id < only))
            }
            order => order.is_gt(),
        }
}

#[cfg(test)]
mod tests;
