use pontoon_admin::{DatabaseStatus, Eviction, Link, Member, MemberHealth, Upgrade};
use pontoon_cli_support::remote::connection::ConnectionError;

use super::*;

fn status(node_id: u64, role: Role, term: u64) -> ServerStatus {
    ServerStatus {
        cluster_name: "orders".to_string(),
        cluster_id: Some("0123456789abcdef".to_string()),
        initial_members: vec![1, 2, 3],
        node_id,
        directory_id: format!("f{node_id}"),
        role,
        term,
        commit_index: 9,
        applied_index: 8,
        last_index: 10,
        trimmed_index: 3,
        log_bytes: 4096,
        sessions: 2,
        binary_version: "0.1.0".to_string(),
        feature_level: 1,
        members: (1..=3)
            .map(|id| Member { id, client: format!("127.0.0.1:700{id}"), ..Member::default() })
            .collect(),
        ..ServerStatus::default()
    }
}

fn rows() -> Vec<Row> {
    let down = || Err(ConnectionError::NotListening);
    vec![
        ("127.0.0.1:7001".to_string(), Ok(status(1, Role::Leader, 3))),
        ("127.0.0.1:7002".to_string(), Ok(ServerStatus { leader: Some(1), ..status(2, Role::Follower, 3) })),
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
    assert_eq!(tables::servers(&rows()), expected);
}

#[test]
fn a_pending_upgrade_is_reported() {
    let with = |upgrade| tables::feature_level(&ServerStatus { upgrade, ..status(1, Role::Leader, 3) });
    assert!(with(Upgrade::Ready).contains("`pontoon upgrade`"));
    assert!(
        with(Upgrade::WaitsFor { servers: vec![2, 3] })
            .ends_with("start the new version on servers 2 and 3\n")
    );
}

#[test]
fn servers_from_different_clusters_are_detected() {
    let row = |server: &str, info| (server.to_string(), Ok(info));
    let one = status(1, Role::Leader, 2);
    let own = ServerStatus { directory_id: "other".to_string(), ..one.clone() };
    let restored = ServerStatus { initial_members: vec![4], ..status(4, Role::Leader, 3) };
    let foreign = ServerStatus { cluster_name: "jobs".to_string(), ..status(2, Role::Follower, 2) };
    let twin = ServerStatus { cluster_id: Some("f".repeat(16)), ..status(2, Role::Follower, 2) };
    for other in [own, restored, foreign, twin] {
        let text = conflict(&[row("a:1", one.clone()), row("b:1", other)]).expect("there are two clusters");
        assert!(text.starts_with("a:1 and b:1 belong to different clusters"), "{text}");
    }
    let alias = [row("a:1", one.clone()), row("localhost:1", one), row("b:1", status(2, Role::Follower, 2))];
    assert_eq!(conflict(&alias), None);
    let upper = ServerStatus {
        slots: "8192-16383".parse().unwrap(),
        initial_members: vec![4],
        ..status(4, Role::Leader, 3)
    };
    assert_eq!(conflict(&[row("a:1", status(1, Role::Leader, 2)), row("b:1", upper)]), None);
}

#[test]
fn json_output_includes_the_verdict_and_every_server() {
    let shard = Shard::unsharded(Vec::new(), Default::default());
    let report = Report { shard, rows: rows(), health: Health::without_leader(""), problems: Vec::new() };
    let object: serde_json::Value = serde_json::from_str(&report.to_json()).unwrap();
    assert_eq!(object["health"]["verdict"], "unhealthy");
    assert_eq!(object["servers"][1]["status"]["leader"], 1);
    assert_eq!(object["servers"][2]["error"], "connection refused");
}

#[test]
fn a_proxy_is_never_listed_as_a_server() {
    let proxied =
        |id| ("proxy:1".to_string(), Ok(ServerStatus { is_proxied: true, ..status(id, Role::Follower, 3) }));
    let rows = without_proxies(vec![proxied(1), proxied(2), rows().remove(0)]);
    assert_eq!(
        rows.iter().map(|(address, _)| address).collect::<Vec<_>>(),
        ["127.0.0.1:7002", "127.0.0.1:7001"]
    );
}

#[test]
fn a_link_shows_its_latency_or_is_broken_or_unknown() {
    let member = |id, times: &[_]| MemberHealth {
        id,
        round_trips_us: times.iter().copied().collect(),
        ..MemberHealth::default()
    };
    let members = vec![member(1, &[(2, 20_400)]), member(2, &[(1, 300)]), member(3, &[])];
    let health = Health { members, broken_links: vec![Link { from: 2, to: 3 }], ..Health::default() };
    let expected = "\
ROUND TRIP     TO 1     TO 2     TO 3
from 1            -  20.4 ms  unknown
from 2       0.3 ms        -   broken
from 3      unknown  unknown        -

";
    assert_eq!(tables::round_trips(&health), expected);
}

#[test]
fn each_database_in_use_has_a_row() {
    assert_eq!(tables::databases(&rows()), "");
    let queue = DatabaseStatus { keys: 2, bytes: 132, ..DatabaseStatus::default() };
    let cache = DatabaseStatus {
        number: 1,
        bytes_max: Some(1 << 30),
        eviction: Eviction::AllKeys,
        evicted_keys: 7,
        ..queue
    };
    let leader = ServerStatus { databases: vec![queue, cache], ..status(1, Role::Leader, 3) };
    let expected = "\
DATABASE  KEYS   SIZE    LIMIT  EVICTION    EVICTED
db0          2  132 B     none  noeviction        0
db1          2  132 B  1.0 GiB  allkeys           7

";
    assert_eq!(tables::databases(&[("a:1".to_string(), Ok(leader)), rows().remove(1)]), expected);
}
