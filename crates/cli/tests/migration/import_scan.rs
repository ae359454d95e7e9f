//! `pontoon import --scan`: long strings, and the users and settings of another Pontoon cluster.

use pontoon_resp::Reply;

use super::{
    command,
    data::run,
    import_files::{expect, words},
    pontoon,
    server::Program,
    start_cluster,
};
use crate::support::{Cluster, Connection, Ended};

const USERS: &str = "ACL SETUSER anna on >secret ~* &* +@all; \
    ACL SETUSER shop on >first >second %R~price:* ~cart:* &news db=1,2 +@all -@admin +config|get; \
    ACL SETUSER gone off";

fn url(login: &str, source: &Cluster) -> String {
    format!("redis://{login}{}", source.address(1))
}

fn scan(target: &Cluster, url: &str, options: &[&str]) -> Ended {
    pontoon(target, &[&["import", url, "--scan"], options].concat())
}

fn login(cluster: &Cluster, credentials: &str) -> Connection {
    let mut connection = cluster.connect(1);
    run(&mut connection, &format!("AUTH {credentials}"));
    connection
}

/// Starts a cluster, and waits until it has applied these commands.
fn cluster_with(commands: &str) -> Cluster {
    let cluster = start_cluster();
    run(&mut cluster.connect(cluster.await_leader()), commands);
    cluster
}

#[test]
fn an_unused_cluster_gets_the_users_settings_and_pins() {
    let source = cluster_with(&format!(
        "CONFIG SET value-bytes-max 20mb key-bytes-max 100kb; SETRANGE long 17000000 x; SET {} 1; \
         PONTOON PIN 3 77; CONFIG SET cluster-mode strict db3-bytes-max 8mb db3-record-expired yes \
         notify-keyspace-events Ex session-ttl 7000; {USERS}; ACL SETUSER default off -@all",
        "k".repeat(70_000)
    ));
    let target = start_cluster();
    let url = &url("anna:secret@", &source);
    scan(&target, url, &["--check"]).expect(0, &["everything fits"]);
    expect(&target, &[("ACL USERS", "default"), ("CONFIG GET key-bytes-max", "key-bytes-max 65536")]);

    let ended = scan(&target, url, &[]);
    ended.expect(0, &["pinned database 3 to slot 77", "session-ttl 7s", "copied the user \"default\""]);
    assert!(!ended.text().contains("warning"), "{}", ended.text());
    for request in ["ACL LIST", "CONFIG GET *-max db* cluster-mode notify* session*", "DBSIZE", "STRLEN long"]
    {
        let [theirs, own] = [&source, &target].map(|cluster| login(cluster, "anna secret").ask(request));
        assert_eq!(theirs, own, "{request}");
    }
    login(&target, "shop second");
}

#[test]
fn the_passwords_and_settings_of_the_target_are_kept() {
    for (rule, passwords) in [("nopass", &["new"][..]), (">old", &["new", "old"])] {
        let source = cluster_with(&format!(
            "SET key 1; CONFIG SET sessions-max 50 session-ttl 7000; {USERS}; ACL SETUSER default {rule}"
        ));
        let target = cluster_with("CONFIG SET sessions-max 60; ACL SETUSER default >new");
        let mut import = command(&target, &["import", &url("anna:secret@", &source), "--scan"]);
        Ended::of(import.env("PONTOON_PASSWORD", "new"))
            .expect(0, &["keeps its sessions-max of \"60\"", "keeps this cluster's password"]);
        assert!(target.connect(1).error_of("GET key").starts_with("NOAUTH"));
        for password in passwords {
            let settings = words(login(&target, password).ask("CONFIG GET sessions-max session-ttl"));
            assert_eq!(settings, "sessions-max 60 session-ttl 7000");
        }
    }
}

#[test]
fn a_cluster_with_its_own_users_gets_only_the_data() {
    let source = cluster_with(&format!("SET key 1; CONFIG SET sessions-max 50; {USERS}"));
    let target = cluster_with("ACL SETUSER shop on >other");
    scan(&target, &url("", &source), &[]).expect(1, &["--accept-loss users"]);
    scan(&target, &url("", &source), &["--accept-loss=users"])
        .expect(0, &["aren't copied", "users of its own, such as \"shop\""]);
    expect(
        &target,
        &[
            ("GET key", "1"),
            ("ACL USERS", "default shop"),
            ("CONFIG GET sessions-max", "sessions-max 100000"),
        ],
    );
    login(&target, "shop other");
}

#[test]
fn users_that_cannot_be_read_stop_the_import_before_it_writes() {
    let source =
        cluster_with("SET key 1; ACL SETUSER mover on >secret ~* +@read +@connection +info +function|list");
    let target = start_cluster();
    let url = &url("mover:secret@", &source);
    scan(&target, url, &[]).expect(1, &["wrote nothing", "+acl|list", "--data-only"]);
    expect(&target, &[("DBSIZE", "0")]);
    scan(&target, url, &["--data-only"]).expect(1, &["+config|get", "--accept-loss timers,notifications"]);
    scan(&target, url, &["--data-only", "--accept-loss=timers,notifications"])
        .expect(0, &["Users, most settings and cached scripts aren't imported"]);
    expect(&target, &[("GET key", "1"), ("ACL USERS", "default")]);
}

#[test]
fn a_rerun_copies_what_an_interrupted_import_has_left_and_nothing_else() {
    // Both clusters have the importer's user, whose permissions interrupt it at each step.
    let mover = |rules: &str| format!("ACL SETUSER mover reset on nopass ~* +@all {rules}");
    let source = cluster_with(&format!("SET key 1; CONFIG SET sessions-max 50; {USERS}"));
    let target = start_cluster();
    let import = |rules| {
        for cluster in [&source, &target] {
            run(&mut cluster.connect(cluster.await_leader()), &mover(rules));
        }
        scan(&target, &url("", &source), &["--user", "mover"])
    };
    import("-config|set").expect(1, &["cannot copy the settings", "run the same command again"]);
    assert!(target.connect(1).error_of("SET other 1").starts_with("IMPORTING"));
    import("-acl|setuser").expect(1, &["cannot copy the user \"anna\""]);
    expect(&target, &[("SET other 1", "OK"), ("CONFIG GET sessions-max", "sessions-max 50")]);
    import("").expect(0, &["has already finished", "copied the user \"shop\""]);
    assert_eq!(source.connect(1).ask("ACL LIST"), target.connect(1).ask("ACL LIST"));

    expect(&target, &[("ACL DELUSER shop", "1")]);
    import("").expect(1, &["has already finished", "missing or different in this cluster: \"shop\""]);
    assert_eq!(target.connect(1).ask("ACL GETUSER shop"), Reply::Nil);
}

#[test]
fn a_sharded_source_is_refused() {
    let mut source = Cluster::start_some(1, 2, &[]);
    source.split(1, 8192, &[2]);
    scan(&start_cluster(), &url("", &source), &[]).expect(1, &["`pontoon export`"]);
}

#[test]
fn bitmaps_of_any_length_are_scanned_from_pontoon() {
    let source = cluster_with("SETBIT huge 4000000000 1; SETBIT huge 7 1; SETBIT long 200000000 1");
    let target = start_cluster();
    scan(&target, &url("", &source), &[]).expect(0, &["stored as a bitmap"]);
    expect(
        &target,
        &[
            ("STRLEN huge", "500000001"),
            ("BITCOUNT huge", "2"),
            ("GETBIT huge 4000000000", "1"),
            ("BITPOS long 1", "200000000"),
        ],
    );
}

#[test]
fn long_strings_are_scanned_from_redis_as_they_are_read_from_a_file() {
    let Some(redis) = Program::Redis88.start(None) else { return };
    let target = start_cluster();
    run(&mut redis.connect(), "SETBIT huge 4000000000 1; SETRANGE long 20000000 x");
    scan(&target, &redis.url(), &[]).expect(1, &["\"long\"", "value-bytes-max 20MiB", "(1 found)"]);
    expect(&target, &[("CONFIG SET value-bytes-max 20mb", "OK")]);
    scan(&target, &redis.url(), &[]).expect(0, &[]);
    expect(&target, &[("BITPOS huge 1", "4000000000"), ("STRLEN long", "20000001")]);
}

#[test]
fn a_key_that_does_not_fit_is_reported_once() {
    let source =
        cluster_with("SETRANGE long-string 3000000 x; XADD long-stream 1 a b; XADD long-stream 2 a b");
    let value = "v".repeat(600_000);
    run(&mut source.connect(1), &format!("XADD long-stream 3 a {value} b {value}"));
    let target = cluster_with("CONFIG SET key-bytes-max 8");
    scan(&target, &url("", &source), &[]).expect(1, &["long-string", "long-stream", "(2 found)"]);
}
