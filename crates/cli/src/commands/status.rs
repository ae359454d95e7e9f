//! `pontoon status`: the role and progress of each server.

use std::cmp::Reverse;

use pontoon_cli_support::{
    remote::{
        access::Access,
        info::{ANSWER_TIMEOUT, Info, Row, ask_all},
        shards::{self, Shard},
    },
    terminal::{
        failure::{FAILED, Failure},
        output,
    },
};
use serde_json::json;

use super::{
    cluster::{Cluster, Member},
    diagnosis, differences,
};
use crate::args::StatusArgs;

const HEADER: [&str; 13] = [
    "SERVER",
    "ID",
    "ROLE",
    "TERM",
    "LEADER",
    "COMMIT",
    "APPLIED",
    "LAST",
    "TRIMMED",
    "LOG BYTES",
    "SESSIONS",
    "WAITING",
    "VERSION",
];

pub fn run(args: StatusArgs) -> Result<(), Failure> {
    let access = args.client.access()?;
    let rows = ask_all(args.client.servers, &access);
    let has_conflict = conflict(&rows).is_some();
    let shards = match has_conflict {
        true => vec![(Shard::unsharded(Vec::new(), access), rows)],
        false => shards::survey(rows, &access)?,
    };
    let (mut working, mut failing) = (Vec::new(), Vec::new());
    for (shard, rows) in &shards {
        if is_healthy(rows) { &mut working } else { &mut failing }.push(shard.clone());
    }
    let text: String = match args.json {
        true => shards.iter().map(|(shard, rows)| json_lines(shard, rows)).collect(),
        false => shards::in_parallel(shards, describe_shard).concat() + &summary(&working, &failing),
    };
    output::write_result(&[text.as_bytes()])?;
    if failing.is_empty() && !has_conflict { Ok(()) } else { Err(Failure::silent(FAILED)) }
}

fn describe_shard((shard, rows): (Shard, Vec<Row>)) -> String {
    if shard.is_unsharded() {
        return describe_cluster(rows, shard.access);
    }
    let text = match rows.is_empty() {
        true => "no server's address is known: name one with `pontoon meet`\n".to_string(),
        false => describe_cluster(rows, shard.access.clone()),
    };
    format!("shard {}, slots {}\n{text}\n", shard.id(), shard.slots)
}

/// Returns the last lines about several shards.
fn summary(working: &[Shard], failing: &[Shard]) -> String {
    let count = working.len() + failing.len();
    if count == 1 {
        return String::new();
    }
    let mut text = diagnosis::describe_problems(&differences::find(working));
    for shard in failing {
        text +=
            &format!("shard {} has no majority: requests for the slots {} fail\n", shard.id(), shard.slots);
    }
    text + &format!("{} of {count} shards work\n", working.len())
}

/// Returns a table of these servers and all other members, the doctor's findings, and a sentence
/// about the cluster.
fn describe_cluster(mut rows: Vec<Row>, access: Access) -> String {
    if let Some(conflict) = conflict(&rows) {
        return table(&rows) + &format!("unhealthy: {conflict}\n");
    }
    let mut answering: Vec<_> =
        rows.iter().filter_map(|(server, info)| Some((info.as_ref().ok()?, server))).collect();
    // The server with the newest state knows the members best, so it's asked first.
    answering.sort_by_key(|(info, _)| Reverse((info.role == "leader", info.applied_index)));
    let answering: Vec<String> = answering.into_iter().map(|(_, server)| server.clone()).collect();
    if answering.is_empty() {
        return table(&rows);
    }
    let timeout = ANSWER_TIMEOUT * answering.len() as u32 + pontoon_wire::REOPEN_TIME;
    let ask_cluster = || Cluster::of(answering.clone(), access.clone(), timeout);
    let members = ask_cluster().members().unwrap_or_default();
    rows.extend(ask_all(unlisted(&rows, &members), &access));
    mark_roles(&mut rows, &members);
    let problems = diagnosis::current_problems(&mut ask_cluster()) + &super::cross_slot::note(&rows, &access);
    table(&rows) + &problems + &ask_cluster().import_note() + &ask_cluster().health() + "\n"
}

/// Names the servers that the leader doesn't list as members, and those that wait for a split.
fn mark_roles(rows: &mut [Row], members: &[Member]) {
    let infos: Vec<_> = rows.iter_mut().filter_map(|(_, info)| info.as_mut().ok()).collect();
    if members.is_empty() || infos.iter().all(|info| info.role != "leader") {
        return;
    }
    for info in infos {
        match members.iter().find(|member| member.id == info.node_id) {
            None => info.role = "removed".to_string(),
            Some(member) if member.role == "for-split" => info.role.clone_from(&member.role),
            Some(_) => {}
        }
    }
}

/// Returns the addresses of the members that have no row yet.
fn unlisted(rows: &[Row], members: &[Member]) -> Vec<String> {
    let has_row = |member: &Member| {
        rows.iter().any(|(server, info)| {
            *server == member.client || info.as_ref().is_ok_and(|info| info.node_id == member.id)
        })
    };
    let unlisted = members.iter().filter(|member| !member.client.is_empty() && !has_row(member));
    unlisted.map(|member| member.client.clone()).collect()
}

/// Whether a majority of the servers replies, and there's a leader.
fn is_healthy(rows: &[Row]) -> bool {
    let infos: Vec<&Info> = rows.iter().filter_map(|(_, info)| info.as_ref().ok()).collect();
    infos.len() > rows.len() / 2 && infos.iter().any(|info| info.leader.is_some())
}

/// Returns an error message if these servers belong to different clusters, for example because each
/// of them has begun its own.
pub fn conflict(rows: &[Row]) -> Option<String> {
    let infos: Vec<_> =
        rows.iter().filter_map(|(server, info)| Some((server, info.as_ref().ok()?))).collect();
    let pairs =
        infos.iter().enumerate().flat_map(|(at, one)| infos[at + 1..].iter().map(move |two| (one, two)));
    let are_apart = |one: &Info, two: &Info| {
        let in_one_shard = one.slots.shard() == two.slots.shard();
        one.cluster_name != two.cluster_name
            || matches!((&one.cluster_id, &two.cluster_id), (Some(one), Some(two)) if one != two)
            || in_one_shard && one.founders != two.founders
            || in_one_shard && one.node_id == two.node_id && one.folder_id != two.folder_id
    };
    let ((one, _), (two, _)) = pairs.into_iter().find(|((_, one), (_, two))| are_apart(one, two))?;
    Some(format!(
        "{one} and {two} belong to different clusters: keep the one with your data, and let the other server join it \
         with a new data folder"
    ))
}

fn table(rows: &[Row]) -> String {
    let cells: Vec<Vec<String>> = rows.iter().map(cells).collect();
    let mut widths = HEADER.map(str::len);
    // The error of an unreachable server extends over several columns.
    for row in cells.iter().filter(|row| row.len() == HEADER.len()) {
        for (width, cell) in widths.iter_mut().zip(row) {
            *width = (*width).max(cell.len());
        }
    }
    widths[0] = cells.iter().map(|row| row[0].len()).fold(widths[0], usize::max);
    let mut text = line(&widths, &HEADER.map(str::to_string));
    for row in &cells {
        text.push_str(&line(&widths, row));
    }
    // A server that has just started may not know the current feature level. The server that has
    // applied the most entries does.
    let infos = rows.iter().filter_map(|(_, info)| info.as_ref().ok());
    let Some(newest) = infos.max_by_key(|info| info.applied_index) else { return text };
    if let Some(id) = &newest.cluster_id {
        text.push_str(&format!("cluster id {id}, "));
    }
    text + &feature_level(newest)
}

/// Says which feature level the cluster has, and how it can rise.
fn feature_level(Info { feature_level, upgrade, .. }: &Info) -> String {
    let next = match &**upgrade {
        "none" => String::new(),
        "ready" => "; all servers know the next one: `pontoon upgrade` enables it".to_string(),
        servers => format!("; for the next one, start the new version on server {servers}"),
    };
    format!("feature level {feature_level}{next}\n")
}

fn cells((server, info): &Row) -> Vec<String> {
    match info {
        Err(error) => vec![server.clone(), format!("unreachable: {error}")],
        Ok(info) => vec![
            server.clone(),
            info.node_id.to_string(),
            info.role.clone(),
            info.term.to_string(),
            info.leader.map_or("none".to_string(), |leader| leader.to_string()),
            info.commit_index.to_string(),
            info.applied_index.to_string(),
            info.last_index.to_string(),
            info.trimmed_index.to_string(),
            info.log_bytes.to_string(),
            info.sessions.to_string(),
            info.waiting.to_string(),
            info.program_version.clone(),
        ],
    }
}

/// Formats a row. Text is aligned to the left, numbers to the right.
fn line(widths: &[usize], cells: &[String]) -> String {
    const TEXT_COLUMNS: [usize; 3] = [0, 2, 12];
    let padded = cells.iter().zip(widths).enumerate().map(|(column, (cell, width))| {
        let is_text = TEXT_COLUMNS.contains(&column) || cells.len() < HEADER.len();
        if is_text { format!("{cell:<width$}") } else { format!("{cell:>width$}") }
    });
    format!("{}\n", padded.collect::<Vec<_>>().join("  ").trim_end())
}

fn json_lines(shard: &Shard, rows: &[Row]) -> String {
    let object = |(server, info): &Row| match info {
        Ok(info) => json!({ "server": server, "reachable": true, "raft": info }),
        Err(error) => json!({ "server": server, "reachable": false, "error": error.to_string() }),
    };
    rows.iter().map(|row| diagnosis::json_line(shard, object(row))).collect()
}

#[cfg(test)]
mod tests {
    use pontoon_cli_support::remote::connection::ConnectionError;

    use super::*;

    fn info(node_id: u64, role: &str, term: u64) -> Info {
        Info {
            cluster_name: "orders".to_string(),
            cluster_id: Some("0123456789abcdef".to_string()),
            founders: "1,2,3".to_string(),
            slots: Default::default(),
            node_id,
            folder_id: format!("f{node_id}"),
            role: role.to_string(),
            term,
            leader: None,
            commit_index: 9,
            applied_index: 8,
            last_index: 10,
            trimmed_index: 3,
            log_bytes: 4096,
            sessions: 2,
            waiting: 0,
            damaged_keys: 0,
            clock_ahead_ms: 0,
            program_version: "0.1.0".to_string(),
            feature_level: 1,
            upgrade: "none".to_string(),
        }
    }

    fn rows() -> Vec<Row> {
        let down = || Err(ConnectionError::NotListening);
        vec![
            ("127.0.0.1:7001".to_string(), Ok(info(1, "leader", 3))),
            ("127.0.0.1:7002".to_string(), Ok(Info { leader: Some(1), ..info(2, "follower", 3) })),
            ("127.0.0.1:7003".to_string(), down()),
        ]
    }

    #[test]
    fn a_table_has_a_row_for_each_server() {
        let expected = "\
SERVER          ID  ROLE      TERM  LEADER  COMMIT  APPLIED  LAST  TRIMMED  LOG BYTES  SESSIONS  WAITING  VERSION
127.0.0.1:7001   1  leader       3    none       9        8    10        3       4096         2        0  0.1.0
127.0.0.1:7002   2  follower     3       1       9        8    10        3       4096         2        0  0.1.0
127.0.0.1:7003  unreachable: connection refused
cluster id 0123456789abcdef, feature level 1
";
        assert_eq!(table(&rows()), expected);
    }

    #[test]
    fn an_upgrade_that_is_due_is_named() {
        let with =
            |upgrade: &str| feature_level(&Info { upgrade: upgrade.to_string(), ..info(1, "leader", 3) });
        assert!(with("ready").contains("`pontoon upgrade`"));
        assert!(with("2,3").ends_with("start the new version on server 2,3\n"));
    }

    #[test]
    fn servers_of_different_clusters_are_noticed() {
        let row = |server: &str, info| (server.to_string(), Ok(info));
        let one = info(1, "leader", 2);
        let own = Info { folder_id: "other".to_string(), ..one.clone() };
        let restored = Info { founders: "4".to_string(), ..info(4, "leader", 3) };
        let foreign = Info { cluster_name: "jobs".to_string(), ..info(2, "follower", 2) };
        let twin = Info { cluster_id: Some("f".repeat(16)), ..info(2, "follower", 2) };
        for other in [own, restored, foreign, twin] {
            let text =
                conflict(&[row("a:1", one.clone()), row("b:1", other)]).expect("there are two clusters");
            assert!(text.starts_with("a:1 and b:1 belong to different clusters"), "{text}");
        }
        let alias = [row("a:1", one.clone()), row("localhost:1", one), row("b:1", info(2, "follower", 2))];
        assert_eq!(conflict(&alias), None);
        let upper =
            Info { slots: "8192-16383".parse().unwrap(), founders: "4".to_string(), ..info(4, "leader", 3) };
        assert_eq!(conflict(&[row("a:1", info(1, "leader", 2)), row("b:1", upper)]), None);
    }

    #[test]
    fn json_has_an_object_for_each_server() {
        let text = json_lines(&Shard::unsharded(Vec::new(), Access::default()), &rows());
        let lines: Vec<serde_json::Value> =
            text.lines().map(|line| serde_json::from_str(line).unwrap()).collect();
        assert_eq!(lines[1]["raft"]["leader"], 1);
        assert_eq!(lines[1]["raft"]["cluster_id"], "0123456789abcdef");
        assert_eq!(lines[2]["reachable"], false);
        assert_eq!(lines[2]["error"], "connection refused");
    }

    #[test]
    fn a_healthy_cluster_has_a_leader_and_a_majority() {
        assert!(is_healthy(&rows()));
        assert!(is_healthy(&rows()[1..2]), "a follower knows the leader");
        assert!(!is_healthy(&[("a:1".to_string(), Ok(info(2, "follower", 3)))]), "there is no leader");
        let mut minority = rows();
        minority[1].1 = Err(ConnectionError::Unreachable("no reply in time".to_string()));
        assert!(!is_healthy(&minority), "one of three");
    }
}
