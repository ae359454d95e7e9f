//! A restore never chooses logins silently.

use std::{fs, path::Path};

use pontoon_resp::Reply;

use crate::{
    archive::Archive,
    shard_operations::{name, serve, start},
    support::{Cluster, Connection, Ended, SingleServer, bulk, eventually, run},
};

const LOGINS: [&str; 4] = ["AUTH shop leaked", "AUTH former old", "AUTH shop current", "AUTH eve intruder"];
const OLD: [bool; 4] = [true, true, false, false];
const NEW: [bool; 4] = [false, false, true, true];

fn create_users(admin: &mut Connection) {
    for request in ["ACL SETUSER shop on >leaked ~* +@all", "ACL SETUSER former on >old", "SET key old"] {
        assert_eq!(admin.ask(request), Reply::Ok);
    }
}

fn change_users(admin: &mut Connection) {
    for request in ["SET key new", "ACL SETUSER shop resetpass >current", "ACL SETUSER eve on >intruder"] {
        assert_eq!(admin.ask(request), Reply::Ok);
    }
    assert_eq!(admin.ask("ACL DELUSER former"), Reply::Integer(1));
}

/// Runs a restore, and checks that it prints no password or hash.
fn restore(source: &Path, data: &Path, flags: &[&str]) -> Ended {
    let ended = run(&[&["restore", name(source), "--data", name(data)], flags].concat());
    let output = ended.text();
    assert!(["leaked", "intruder", "#"].iter().all(|secret| !output.contains(secret)), "{output}");
    ended
}

/// Starts a server on restored data, and returns which of the [`LOGINS`] work.
fn working_logins(data: &Path, flags: &[&str]) -> [bool; 4] {
    let server = SingleServer::start(data, flags);
    let mut client = eventually(|| Connection::open(server.port).ok()).unwrap();
    LOGINS.map(|login| client.ask(login) == Reply::Ok)
}

#[test]
fn a_backup_with_passwords_needs_a_choice_of_users() {
    let mut cluster = Cluster::start(1, &[]);
    let [old, new, empty, password] = ["old", "new", "empty", "password"].map(|file| cluster.path(file));
    let mut admin = cluster.connect(1);
    create_users(&mut admin);
    cluster.run(&["backup", name(&old)]).expect(0, &[]);
    change_users(&mut admin);
    cluster.run(&["backup", name(&new)]).expect(0, &[]);
    let (survivor, data) = (cluster.data(1), cluster.path("restored"));

    let shown =
        ["--keep-users", "--users-from", "former: on", "shop: on ~* resetchannels +@all (1 password)"];
    restore(&old, &data, &[]).expect(1, &shown);
    restore(&old, &data, &["--keep-users", "--users-from", name(&new)]).expect(1, &["cannot be used with"]);
    for unusable in [&survivor, &password] {
        restore(&old, &data, &["--users-from", name(unusable)]).expect(1, &["cannot use", name(unusable)]);
    }
    // The changes are still only in its log.
    cluster.kill(1);
    for (flags, user, expected) in [
        (&["--keep-users"][..], "former: on", OLD),
        (&["--users-from", name(&new)], "eve: on", NEW),
        (&["--users-from", name(&survivor)], "eve: on", NEW),
    ] {
        restore(&old, &data, flags).expect(0, &[user]);
        run(&["verify", name(&data)]).expect(0, &[]);
        assert_eq!(working_logins(&data, &[]), expected, "{flags:?}");
        assert_eq!(SingleServer::start(&data, &[]).call(&["GET", "key"]), bulk("old"));
        fs::remove_dir_all(&data).unwrap();
    }

    run(&["init", "--data", name(&empty)]).expect(0, &[]);
    restore(&old, &data, &["--users-from", name(&empty)]).expect(0, &["default: on nopass"]);
    fs::write(&password, "fresh").unwrap();
    assert_eq!(working_logins(&data, &["--password-file", name(&password)]), [false; 4]);
}

#[test]
fn an_archive_needs_a_choice_only_if_its_users_changed_later() {
    let cluster = Cluster::start(1, &[]);
    let archive = Archive::of(&cluster);
    let _archiver = archive.start(&cluster, &[]);
    let mut admin = cluster.connect(1);
    create_users(&mut admin);
    let entry = (cluster.figure(1, "raft_applied_index").unwrap() + 1).to_string();
    archive.await_writes(&cluster);
    let check = |data: &str, flags: &[&str], expected| {
        restore(&archive.path, &cluster.path(data), flags).expect(0, &["shop: on"]);
        assert_eq!(working_logins(&cluster.path(data), &[]), expected, "{flags:?}");
    };
    check("unchanged", &["--before-entry", &entry], OLD);

    change_users(&mut admin);
    archive.await_writes(&cluster);
    let changes = ["former: deleted", "eve: created", "shop: password changed", "--keep-users"];
    restore(&archive.path, &cluster.path("kept"), &["--before-entry", &entry]).expect(1, &changes);
    check("kept", &["--before-entry", &entry, "--keep-users"], OLD);
    check("replaced", &["--before-entry", &entry, "--users-from", name(&archive.path)], NEW);
    check("newest", &[], NEW);

    fs::write(archive.objects("log").iter().max().unwrap(), "corrupt").unwrap();
    restore(&archive.path, &cluster.path("unknown"), &["--before-entry", &entry])
        .expect(1, &["nothing was restored", "--keep-users"]);
}

#[test]
fn every_shard_gets_the_chosen_users() {
    let cluster = start(&[8192]);
    let [old, new, data] = ["old", "new", "restored"].map(|file| cluster.path(file));
    let mut admin = cluster.connect(1);
    assert_eq!(admin.ask("ACL SETUSER shop on >leaked"), Reply::Ok);
    cluster.run_at(1, &["backup", name(&old)]).expect(0, &[]);
    assert_eq!(admin.ask("ACL SETUSER shop resetpass >current"), Reply::Ok);
    cluster.run_at(1, &["backup", name(&new)]).expect(0, &[]);

    restore(&old, &data, &["--shard", "8192"]).expect(1, &["--keep-users"]);
    fs::remove_dir_all(&data).unwrap();
    restore(&old, &data, &["--users-from", name(&new)]).expect(0, &[]);
    for shard in ["shard-0", "shard-8192"] {
        let server = serve(&data.join(shard));
        assert_eq!(server.call(&["AUTH", "shop", "current"]), Reply::Ok);
        assert!(matches!(server.call(&["AUTH", "shop", "leaked"]), Reply::Error(_)), "{shard}");
    }
}
