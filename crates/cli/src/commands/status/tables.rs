//! The tables of `pontoon status`.

use pontoon_admin::{Health, MemberHealth, MemberRole, Proxy, ServerStatus, Upgrade, name_servers};
use pontoon_cli_support::{
    remote::info::{Row, answers, leader},
    terminal::units::ByteSize,
};

use super::conflict;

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

/// Returns a row for each server, and a line about the cluster.
pub(super) fn servers(rows: &[Row]) -> String {
    let statuses = || answers(rows).map(|(_, status)| status);
    let leader = if conflict(rows).is_some() { None } else { leader(statuses()) };
    let mut text =
        table(HEADER.map(String::from).into(), rows.iter().map(|row| cells(row, leader)), &[0, 2, 12]);
    // A server that has just started may not know the current feature level. The server that has
    // applied the most entries does.
    let Some(newest) = statuses().max_by_key(|status| status.applied_index) else { return text };
    if let Some(id) = &newest.cluster_id
        && conflict(rows).is_none()
    {
        text.push_str(&format!("cluster id {id}, "));
    }
    text + &feature_level(newest) + "\n"
}

/// Returns the round-trip time from each server to each other one, or nothing if there are none.
pub(super) fn round_trips(health: &Health) -> String {
    if health.members.len() < 2 {
        return String::new();
    }
    let cell = |from: &MemberHealth, to: u64| match from.round_trips_us.get(&to) {
        _ if from.id == to => "-".to_string(),
        _ if health.is_broken(from.id, to) => "broken".to_string(),
        Some(us) => format!("{:.1} ms", *us as f64 / 1000.0),
        None => "unknown".to_string(),
    };
    let row = |first: String, cell: &dyn Fn(u64) -> String| {
        [first].into_iter().chain(health.members.iter().map(|to| cell(to.id))).collect()
    };
    let rows = health.members.iter().map(|from| row(format!("from {}", from.id), &|to| cell(from, to)));
    table(row("ROUND TRIP".to_string(), &|to| format!("TO {to}")), rows, &[0]) + "\n"
}

/// Returns the lag of each standby, or nothing if there are none.
pub(super) fn standbys(health: &Health) -> String {
    if health.standbys.is_empty() {
        return String::new();
    }
    let rows = health.standbys.iter().map(|standby| {
        let lag = match standby.lag_ms {
            None => "unknown".to_string(),
            Some(0) => "none".to_string(),
            Some(ms) => format!("{:.3} s", ms as f64 / 1000.0),
        };
        vec![format!("server {}", standby.id), lag]
    });
    table(vec!["STANDBY".to_string(), "LAG".to_string()], rows, &[0, 1]) + "\n"
}

/// Returns the server that each proxy uses, or nothing if there is no proxy.
pub(super) fn proxies(rows: &[Row]) -> String {
    let routes = Proxy::routes(answers(rows).map(|(_, status)| (status.node_id, &status.proxies)));
    if routes.is_empty() {
        return String::new();
    }
    let ids = Proxy::ids(answers(rows).flat_map(|(_, status)| &status.proxies));
    let rows = routes.into_iter().map(|(name, servers)| {
        let uses =
            if servers.is_empty() { "unknown".to_string() } else { name_servers(&Vec::from_iter(servers)) };
        vec![name.to_string(), uses, ids.get(name).unwrap_or(&"-").to_string()]
    });
    table(["PROXY", "USES", "ID"].map(String::from).to_vec(), rows, &[0, 1, 2]) + "\n"
}

/// Returns the size and limit of each database in use, or nothing if there is none.
pub(super) fn databases(rows: &[Row]) -> String {
    let statuses = || answers(rows).map(|(_, status)| status);
    let newest = leader(statuses()).or_else(|| statuses().max_by_key(|status| status.applied_index));
    let Some(newest) = newest.filter(|status| !status.databases.is_empty()) else { return String::new() };
    let rows = newest.databases.iter().map(|database| {
        vec![
            format!("db{}", database.number),
            database.keys.to_string(),
            ByteSize(database.bytes).to_string(),
            database.bytes_max.map_or("none".to_string(), |bytes| ByteSize(bytes).to_string()),
            database.eviction.to_string(),
            database.evicted_keys.to_string(),
        ]
    });
    let header = ["DATABASE", "KEYS", "SIZE", "LIMIT", "EVICTION", "EVICTED"];
    table(header.map(String::from).into(), rows, &[0, 4]) + "\n"
}

/// Describes the cluster's feature level and the next upgrade step, if any.
pub(super) fn feature_level(ServerStatus { feature_level, upgrade, .. }: &ServerStatus) -> String {
    let next = match upgrade {
        Upgrade::None | Upgrade::Unknown => String::new(),
        Upgrade::Ready => {
            "; all servers support the next level: run `pontoon upgrade` to enable it".to_string()
        }
        Upgrade::WaitsFor { servers } => {
            format!("; to upgrade, start the new version on {}", name_servers(servers))
        }
    };
    format!("feature level {feature_level}{next}\n")
}

fn cells((server, status): &Row, leader: Option<&ServerStatus>) -> Vec<String> {
    match status {
        Err(error) => vec![server.clone(), format!("unreachable: {error}")],
        Ok(status) => vec![
            server.clone(),
            status.node_id.to_string(),
            role(status, leader),
            status.term.to_string(),
            status.leader.map_or("none".to_string(), |leader| leader.to_string()),
            status.commit_index.to_string(),
            status.applied_index.to_string(),
            status.last_index.to_string(),
            status.trimmed_index.to_string(),
            status.log_bytes.to_string(),
            status.sessions.to_string(),
            status.waiting.to_string(),
            status.binary_version.clone(),
        ],
    }
}

/// Returns a server's role. Only the leader knows for certain which servers are members.
fn role(status: &ServerStatus, leader: Option<&ServerStatus>) -> String {
    match leader.unwrap_or(status).member(status.node_id) {
        None if leader.is_some() => "removed".to_string(),
        Some(member) if matches!(member.role, MemberRole::ForSplit | MemberRole::Standby) => {
            member.role.to_string()
        }
        _ => status.role.to_string(),
    }
}

/// Aligns the `text_columns` to the left, and the others to the right. In a row with fewer cells
/// than the header, the last cell extends over the remaining columns.
fn table(header: Vec<String>, rows: impl Iterator<Item = Vec<String>>, text_columns: &[usize]) -> String {
    let columns = header.len();
    let rows: Vec<_> = [header].into_iter().chain(rows).collect();
    let is_aligned = |row: &[String], column: usize| row.len() == columns || column + 1 < row.len();
    let width = |column| rows.iter().filter(|row| is_aligned(row, column)).map(|row| row[column].len()).max();
    let widths: Vec<usize> = (0..columns).filter_map(width).collect();
    let line = |row: &Vec<String>| {
        let padded = row.iter().zip(&widths).enumerate().map(|(column, (cell, width))| {
            let is_text = text_columns.contains(&column) || !is_aligned(row, column);
            if is_text { format!("{cell:<width$}") } else { format!("{cell:>width$}") }
        });
        format!("{}\n", padded.collect::<Vec<_>>().join("  ").trim_end())
    };
    rows.iter().map(line).collect()
}
