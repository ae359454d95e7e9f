//! Users, functions and settings in a cluster with several shards.

use std::thread;

use pontoon_clerk::{Clerk, ClerkOptions};
use pontoon_resp::{ErrorCode, Reply};

use crate::{
    shard_operations::{meet, name, serve, start, word_after},
    support::{Cluster, Connection, SingleServer, array, bulk, eventually, noise, run, wait_until},
};

const SHOP: &str = "ACL SETUSER shop on >secret ~* +@all";

fn library(name: &str, result: usize) -> String {
    format!("#!lua name={name}\nredis.register_function('{name}', function() return {result} end)")
}

fn admits_shop(port: u16) -> bool {
    eventually(|| Connection::open(port).ok()).unwrap().ask("AUTH shop secret") == Reply::Ok
}

#[test]
fn a_change_at_any_server_reaches_all_shards() {
    let cluster = start(&[8192, 4096]);
    let mut clients = [3, 1, 2].map(|id| cluster.connect(id));
    let large = format!("{} --- {}", library("large", 7), noise(1_000_000));
    assert_eq!(clients[0].ask(SHOP), Reply::Ok);
    assert_eq!(clients[2].ask("CONFIG SET sessions-max 77"), Reply::Ok);
    assert_eq!(clients[0].call(&["FUNCTION", "LOAD", &large]), bulk("large"));
    for client in &mut clients {
        assert_eq!(client.ask("AUTH shop secret"), Reply::Ok);
        assert_eq!(client.ask("CONFIG GET sessions-max"), array(&["sessions-max", "77"]));
        assert_eq!(client.ask("FCALL large 0"), Reply::Integer(7));
    }
    // A cluster client sends these to each master.
    for client in &mut clients {
        assert_eq!(client.ask("FUNCTION DELETE large"), Reply::Ok);
        assert_eq!(client.call(&["FUNCTION", "LOAD", &library("small", 1)]), bulk("small"));
    }
    assert!(clients[0].error_of("CONFIG SET cluster-mode no").contains("must keep"));
    assert_eq!(clients[0].ask("ACL DELUSER shop"), Reply::Integer(1));
    assert!(clients.iter_mut().all(Connection::is_closed));

    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build().unwrap();
    runtime.block_on(async {
        let clerk = Clerk::connect(ClerkOptions::new(vec![cluster.address(2)])).unwrap();
        clerk.call(&["FUNCTION", "FLUSH"]).await.unwrap();
    });
    assert_eq!(cluster.connect(3).ask("FUNCTION LIST"), array(&[]));
}

#[test]
fn concurrent_changes_leave_all_shards_with_the_same_code() {
    let cluster = start(&[8192]);
    let mut clients = [1, 2].map(|id| cluster.connect(id));
    for round in 0..20 {
        thread::scope(|scope| {
            for (at, client) in clients.iter_mut().enumerate() {
                let text = library("app", 2 * round + at);
                scope.spawn(move || {
                    assert_eq!(client.call(&["FUNCTION", "LOAD", "REPLACE", &text]), bulk("app"))
                });
            }
        });
        assert_eq!(clients[0].ask("FCALL app 0"), clients[1].ask("FCALL app 0"));
    }
}

#[test]
fn a_missing_shard_is_reported_and_catches_up_by_itself() {
    let mut cluster = start(&[8192, 4096]);
    assert_eq!(cluster.connect(1).ask(SHOP), Reply::Ok);
    cluster.kill(2);
    let error = cluster.connect(1).error_of("ACL DELUSER shop");
    assert!(error.starts_with("INCOMPLETE executed, but not confirmed by shard 8192:"), "{error}");
    let mut client = cluster.connect(1);
    let session = crate::support::text(&client.ask("SESSION OPEN"));
    for _ in ["executed", "recorded"] {
        assert!(
            ErrorCode::Incomplete.begins(&client.error_of(&format!("ONCE {session} 1 1 FUNCTION FLUSH")))
        );
    }

    cluster.kill(1);
    for change in [SHOP, "FUNCTION FLUSH", "CONFIG SET sessions-max 77"] {
        let error = cluster.connect(3).error_of(change);
        assert!(error.contains("not executed") && error.contains("shard 0"), "{error}");
    }
    cluster.spawn(2, &[]);
    cluster.wait_until("a third shard has passed the deletion on", || {
        let mut client = cluster.connect(2);
        client.ask("DBSIZE") == Reply::Integer(0) && client.ask("ACL USERS") == array(&["default"])
    });
}

/// Returns two shards with a backup `old`, whose user `shop` has been deleted since.
fn with_outdated_backup() -> Cluster {
    let cluster = start(&[8192]);
    assert_eq!(cluster.connect(1).ask(SHOP), Reply::Ok);
    cluster.run_at(1, &["backup", name(&cluster.path("old"))]).expect(0, &[]);
    assert_eq!(cluster.connect(1).ask("ACL DELUSER shop"), Reply::Integer(1));
    cluster
}

#[test]
fn restoring_one_shard_does_not_revive_a_deleted_user() {
    for (lost, other, shard, slots) in [(1, 2, "0", "0-8191"), (2, 1, "8192", "8192-16383")] {
        let mut cluster = with_outdated_backup();
        let id = &cluster.raft_info(1).unwrap()["raft_cluster_id"];
        cluster.kill(lost);
        let (backup, data) = (cluster.path("old"), cluster.path("restored"));
        run(&[
            "restore",
            name(&backup),
            "--data",
            name(&data),
            "--shard",
            shard,
            "--slots",
            slots,
            "--new-id",
            id,
        ])
        .expect(0, &[]);
        let restored = SingleServer::start(&data, &["--secret-file", name(&cluster.path("secret"))]);
        let mut shop = eventually(|| Connection::open(restored.port).ok()).unwrap();
        assert_eq!(shop.ask("AUTH shop secret"), Reply::Ok, "`meet` needs a login, too");
        for request in
            ["DBSIZE", "FLUSHALL", "FUNCTION FLUSH", SHOP, "PONTOON BACKUP STALE", "SUBSCRIBE news"]
        {
            assert!(shop.error_of(request).contains("was restored"), "{request}");
        }
        run(&["status", "--servers", &format!("127.0.0.1:{}", restored.port)]).expect(1, &["was restored"]);

        let ports = [restored.port, cluster.port(other)];
        meet(&ports).expect(0, &[]);
        assert!(shop.is_closed());
        assert_eq!(ports.map(admits_shop), [false; 2]);
        assert_eq!(restored.call(&["ACL", "SETUSER", "shop", "on", ">secret"]), Reply::Ok);
        assert_eq!(ports.map(admits_shop), [true; 2]);
    }
}

#[test]
fn a_restored_cluster_has_the_users_of_its_shard_0() {
    let cluster = with_outdated_backup();
    cluster.run_at(1, &["backup", name(&cluster.path("new"))]).expect(0, &[]);
    for (lower, upper) in [("old", "new"), ("new", "old")] {
        let data = ["lower", "upper"].map(|half| cluster.path(&format!("{lower}-{half}")));
        let first = run(&[
            "restore",
            name(&cluster.path(lower)),
            "--data",
            name(&data[0]),
            "--shard",
            "0",
            "--keep-users",
        ]);
        let id = word_after(&first, "--new-id");
        run(&[
            "restore",
            name(&cluster.path(upper)),
            "--data",
            name(&data[1]),
            "--shard",
            "8192",
            "--new-id",
            &id,
            "--keep-users",
        ])
        .expect(0, &[]);
        let servers = data.map(|data| serve(&data));
        let ports = servers.each_ref().map(|server| server.port);
        meet(&ports).expect(0, &[]);
        assert_eq!(ports.map(admits_shop), [lower == "old"; 2]);
    }
}

#[test]
fn the_first_password_on_any_server_applies_to_all_shards() {
    let mut cluster = start(&[8192]);
    let file = cluster.path("password");
    std::fs::write(&file, "sesame").unwrap();
    cluster.password = Some("sesame");
    cluster.kill(2);
    cluster.spawn(2, &["--password-file", name(&file)]);
    wait_until("shard 0 has the password", || {
        cluster.connect(1).try_call(&["AUTH", "sesame"]) == Some(Reply::Ok)
    });
}
