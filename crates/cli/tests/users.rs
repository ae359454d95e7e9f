//! Users and passwords: every server knows them, and no entry point bypasses them.

use std::{fs, os::unix::fs::PermissionsExt};

use pontoon_resp::Reply;

use crate::support::{
    Cluster, Connection, SingleServer, bulk, eventually, free_port, proxy::Proxy, text, wait_until,
};

/// Connects to a server as a user, as soon as the server knows it. A server that is still catching
/// up closes a connection whose login turns out to be outdated.
fn log_in(port: u16, user: &str, password: &str) -> Connection {
    let connect = || {
        let mut connection = Connection::open(port).ok()?;
        (connection.try_call(&["AUTH", user, password])? == Reply::Ok).then_some(connection)
    };
    eventually(connect).unwrap_or_else(|| panic!("the server at port {port} doesn't accept {user}"))
}

#[track_caller]
fn assert_denied(connection: &mut Connection, words: &[&str]) {
    let reply = connection.call(words);
    let is_denied = matches!(&reply, Reply::Error(text) if text.starts_with("NOPERM"));
    assert!(is_denied, "{words:?}: {reply:?}");
}

#[test]
fn each_pontoon_subcommand_has_its_own_permission() {
    let cluster = Cluster::start(1, &[]);
    let mut root = cluster.connect(1);
    assert_eq!(root.call(&["ACL", "SETUSER", "clerk", "on", ">sesame", "+pontoon|members"]), Reply::Ok);
    let mut clerk = log_in(cluster.port(1), "clerk", "sesame");
    assert!(matches!(clerk.call(&["PONTOON", "MEMBERS"]), Reply::Array(_)));
    assert_denied(&mut clerk, &["PONTOON", "REMOVE", "1"]);
    assert_denied(&mut clerk, &["PONTOON", "TRUST", "1"]);
    for subcommand in
        ["BACKUP", "COMPARE", "DISMISS", "DOCTOR", "HEALTH", "RESET-CLOCK", "SLOW", "TRANSFER", "UPGRADE"]
    {
        assert_denied(&mut clerk, &["PONTOON", subcommand]);
    }
    let bare = root.call(&["REMOVE", "1"]);
    assert!(matches!(&bare, Reply::Error(text) if text.starts_with("ERR unknown command")), "{bare:?}");
}

#[test]
fn every_entry_point_enforces_user_permissions() {
    let cluster = Cluster::start(3, &[]);
    let mut root = cluster.connect(1);
    let rules = "ACL SETUSER anna on >sesame ~own:* &own +@read +@write +@scripting +@pubsub +@transaction +@blocking \
                 +@connection -@dangerous";
    assert_eq!(root.call(&rules.split(' ').collect::<Vec<_>>()), Reply::Ok);
    for server in 1..=3 {
        let mut anna = log_in(cluster.port(server), "anna", "sesame");
        assert!(matches!(anna.call(&["INCR", "own:a"]), Reply::Integer(_)));
        for admin in [
            &["PONTOON", "REMOVE", "3"][..],
            &["PONTOON", "TRANSFER"],
            &["PONTOON", "BACKUP"],
            &["PONTOON", "MEMBERS"],
            &["CONFIG", "SET", "sessions-max", "7"],
            &["CLIENT", "KILL", "TYPE", "normal"],
            &["CLIENT", "LIST"],
            &["DEBUG", "DIGEST"],
            &["FLUSHALL"],
            &["INFO"],
            &["ACL", "SETUSER", "anna", "+@all"],
            &["ACL", "DELUSER", "default"],
        ] {
            assert_denied(&mut anna, admin);
        }
        assert_denied(&mut anna, &["BLPOP", "own:list", "other", "0"]);
        assert_denied(&mut anna, &["BATCH", "2", "2", "GET", "own:a", "2", "GET", "other"]);
        assert_denied(&mut anna, &["XREAD", "BLOCK", "0", "STREAMS", "other", "$"]);
        let session = text(&anna.call(&["SESSION", "OPEN"]));
        assert_denied(&mut anna, &["ONCE", &session, "1", "1", "SET", "other", "x"]);
        let script = "return redis.pcall('SET', 'other', 'x')";
        let reply = anna.call(&["ONCE", &session, "2", "1", "EVAL", script, "0"]);
        assert!(matches!(&reply, Reply::Error(text) if text.contains("No permissions")), "{reply:?}");
    }
    assert_eq!(root.call(&["EXISTS", "other"]), Reply::Integer(0));
    cluster.await_voters(1, &[1, 2, 3]);
}

/// The other servers learn of the user a moment later, and make the client wait until then.
#[test]
fn a_new_user_can_log_in_to_every_server_immediately() {
    let cluster = Cluster::start(3, &[]);
    let mut root = cluster.connect(1);
    for user in (0..5).map(|number| format!("user{number}")) {
        let mut others = [cluster.connect(2), cluster.connect(3)];
        assert_eq!(root.call(&["ACL", "SETUSER", &user, "on", ">sesame", "+@all"]), Reply::Ok);
        for other in &mut others {
            let reply = other.call(&["HELLO", "3", "AUTH", &user, "sesame"]);
            assert!(matches!(reply, Reply::Map(_)), "{reply:?}");
        }
    }
}

#[test]
fn a_permission_change_reaches_the_clients_of_all_servers() {
    let cluster = Cluster::start(3, &[]);
    let mut root = cluster.connect(1);
    let mut set = |rules: &str| {
        let words = ["ACL", "SETUSER", "anna"].into_iter().chain(rules.split(' ')).collect::<Vec<_>>();
        assert_eq!(root.call(&words), Reply::Ok);
    };
    set("on >sesame ~* &* +@all");
    let connect = || log_in(cluster.port(3), "anna", "sesame");
    let [mut idle, mut waiting, mut subscriber, mut queueing] = [(); 4].map(|()| connect());
    waiting.send(b"BLPOP jobs 0\r\n").unwrap();
    subscriber.call(&["SUBSCRIBE", "news"]);
    queueing.call(&["MULTI"]);
    queueing.call(&["RPUSH", "jobs", "job"]);
    wait_until("the client waits", || cluster.has_blocked_client(3));
    set("resetkeys ~own:* resetchannels");
    // Their clients reconnect and retry, and are refused.
    assert_eq!(waiting.receive(), None);
    assert_eq!(subscriber.receive(), None);
    assert_denied(&mut idle, &["GET", "jobs"]);
    assert_denied(&mut queueing, &["EXEC"]);
    assert_eq!(cluster.connect(1).call(&["EXISTS", "jobs"]), Reply::Integer(0));
    assert_eq!(cluster.connect(1).call(&["ACL", "DELUSER", "anna"]), Reply::Integer(1));
    // The connection is closed even though the client sends no request.
    let is_gone = || !text(&cluster.connect(1).call(&["CLIENT", "LIST"])).contains("user=anna");
    wait_until("the connections of a deleted user are closed", is_gone);
}

#[test]
fn a_login_with_outdated_rules_ends_when_the_server_catches_up() {
    let mut cluster = Cluster::start(3, &[]);
    let mut root = cluster.connect(1);
    root.call(&["ACL", "SETUSER", "anna", "on", ">sesame", "~*", "+@all"]);
    let mut earlier = log_in(cluster.port(1), "anna", "sesame");
    // After a restart, server 3 executes only entries before others in its log.
    for _ in 0..3 {
        earlier.call(&["INCR", "n"]);
        cluster.await_caught_up(3);
    }
    cluster.terminate(3);
    assert_eq!(root.call(&["ACL", "SETUSER", "anna", "off"]), Reply::Ok);
    assert_eq!(earlier.call(&["GET", "k"]), Reply::Nil, "open connections stay, as in Redis");
    cluster.kill(1);
    cluster.kill(2);
    cluster.restart(3);
    let mut late = log_in(cluster.port(3), "anna", "sesame");
    cluster.restart(1);
    assert_eq!(late.receive(), None);
}

#[test]
fn a_user_that_sets_its_own_password_stays_logged_in() {
    let cluster = Cluster::start(1, &[]);
    let mut root = cluster.connect(1);
    assert_eq!(root.call(&["ACL", "SETUSER", "default", ">sesame"]), Reply::Ok);
    assert_eq!(root.call(&["GET", "k"]), Reply::Nil);
}

#[test]
fn a_remotely_reachable_server_keeps_its_password() {
    let directory = tempfile::tempdir().unwrap();
    let file = directory.path().join("password");
    fs::write(&file, "sesame").unwrap();
    let flags = ["--password-file", file.to_str().unwrap()];
    // Syntactically, this isn't a loopback address.
    let server =
        SingleServer::start_at("[::ffff:127.0.0.1]", free_port(), &directory.path().join("data"), &flags);
    let mut root = log_in(server.port, "default", "sesame");
    let open = || match root.call(&["ACL", "SETUSER", "default", "nopass"]) {
        Reply::Error(text) if text.starts_with("NOTREADY") => None,
        reply => Some(reply),
    };
    let reply = eventually(open);
    assert!(matches!(&reply, Some(Reply::Error(text)) if text.contains("without a password")), "{reply:?}");
}

#[test]
fn other_local_users_cannot_read_the_data() {
    let cluster = Cluster::start(1, &[]);
    let data = cluster.data(1);
    for path in [data.clone(), data.join("identity"), data.join("log")] {
        let mode = fs::metadata(&path).unwrap().permissions().mode();
        assert_eq!(mode & 0o077, 0, "{}", path.display());
    }
}

#[test]
fn a_password_for_a_running_cluster_reaches_all_servers() {
    let mut cluster = Cluster::start(3, &[]);
    let file = cluster.path("password");
    fs::write(&file, "sesame\n").unwrap();
    let flags = ["--password-file", file.to_str().unwrap()];
    cluster.password = Some("sesame");
    cluster.terminate(1);
    cluster.set_flags(&flags);
    cluster.restart(1);
    for server in 1..=3 {
        let is_refused = || {
            let reply = cluster.connect(server).try_call(&["GET", "k"])?;
            (reply == Reply::Error("NOAUTH Authentication required.".into())).then_some(())
        };
        eventually(is_refused).expect("the server needs a password");
        let mut client = log_in(cluster.port(server), "default", "sesame");
        assert_eq!(client.call(&["ACL", "WHOAMI"]), bulk("default"));
    }
    // The password is now in the state, so the flag is no longer needed.
    cluster.set_flags(&[]);
    cluster.terminate(1);
    cluster.restart(1);
    let reply = cluster.connect(1).call(&["GET", "k"]);
    assert_eq!(reply, Reply::Error("NOAUTH Authentication required.".into()));
}

#[test]
fn a_password_file_counts_until_a_password_is_stored() {
    let mut cluster = Cluster::stopped(3, 3, &[]);
    let file = cluster.path("password");
    fs::write(&file, "mistake").unwrap();
    cluster.set_flags(&["--password-file", file.to_str().unwrap()]);
    cluster.restart(1);
    cluster.await_log(1, "recovered");
    fs::write(&file, "sesame").unwrap();
    cluster.await_log(1, "reloaded the password");
    cluster.password = Some("sesame");
    cluster.set_flags(&[]);
    cluster.restart(2);
    cluster.restart(3);
    cluster.wait_until("it's stored", || cluster.connect(3).try_call(&["AUTH", "sesame"]) == Some(Reply::Ok));

    fs::write(&file, "other").unwrap();
    cluster.await_log(1, "the configured password is ignored");
    log_in(cluster.port(1), "default", "sesame");
}

#[test]
fn a_restarted_server_can_replace_a_lost_password() {
    let mut cluster = Cluster::start(3, &[]);
    let mut root = cluster.connect(2);
    root.call(&["ACL", "SETUSER", "anna", "on", ">lost", "allkeys", "allchannels", "allcommands"]);
    assert_eq!(root.call(&["ACL", "SETUSER", "default", "off", "-@admin"]), Reply::Ok);
    let file = cluster.path("password");
    fs::write(&file, "sesame").unwrap();
    cluster.password = Some("sesame");
    cluster.terminate(1);
    cluster.set_flags(&["--password-file", file.to_str().unwrap(), "--reset-default-user"]);
    cluster.restart(1);
    // Server 3 may lag briefly, in which case `default` still needs no password there.
    let removes_anna = || {
        let mut root = log_in(cluster.port(3), "default", "sesame");
        (root.try_call(&["ACL", "DELUSER", "anna"])? == Reply::Integer(1)).then_some(())
    };
    eventually(removes_anna).expect("the user default has all permissions again");
}

#[test]
fn a_reset_accounts_for_changes_that_are_only_in_the_log() {
    let directory = tempfile::tempdir().unwrap();
    let (file, data) = (directory.path().join("password"), directory.path().join("data"));
    fs::write(&file, "sesame").unwrap();
    let flags = ["--password-file", file.to_str().unwrap()];
    let server = SingleServer::start(&data, &flags);
    log_in(server.port, "default", "sesame");
    server.stop();
    let server = SingleServer::start(&data, &flags);
    let mut root = log_in(server.port, "default", "sesame");
    assert_eq!(root.call(&["ACL", "SETUSER", "anna", "on", ">lost", "+@all"]), Reply::Ok);
    assert_eq!(root.call(&["ACL", "SETUSER", "default", "off"]), Reply::Ok);
    drop(server);
    let server = SingleServer::start(&data, &[&flags[..], &["--reset-default-user"]].concat());
    log_in(server.port, "default", "sesame");
}

#[test]
fn a_reset_leaves_the_default_user_with_one_password() {
    let mut cluster = Cluster::start(1, &[]);
    let file = cluster.path("password");
    for (rule, password) in [("nopass", "first"), (">other", "second")] {
        let mut root = cluster.connect(1);
        root.call(&["AUTH", "first"]);
        assert_eq!(root.call(&["ACL", "SETUSER", "default", rule]), Reply::Ok);
        fs::write(&file, password).unwrap();
        cluster.terminate(1);
        cluster.set_flags(&["--password-file", file.to_str().unwrap(), "--reset-default-user"]);
        cluster.restart(1);
        let passwords =
            || match log_in(cluster.port(1), "default", password).try_call(&["ACL", "GETUSER", "default"])? {
                Reply::Array(fields) => fields.get(3).cloned(),
                other => panic!("no user: {other:?}"),
            };
        let has_one = || matches!(passwords(), Some(Reply::Array(hashes)) if hashes.len() == 1).then_some(());
        eventually(has_one).unwrap_or_else(|| panic!("{rule}: {:?}", passwords()));
    }
}

#[test]
fn the_log_records_refused_logins_and_admin_commands() {
    let cluster = Cluster::start(1, &[]);
    let mut client = cluster.connect(1);
    client.call(&["ACL", "SETUSER", "anna", "on", ">sesame", "+ping"]);
    client.call(&["ACL", "SETUSER", "anna", "<sesame2"]);
    client.call(&["ACL", "DELUSER", "default"]);
    client.call(&["AUTH", "anna\nforged", "wrong"]);
    client.call(&["AUTH", "anna", "sesame"]);
    client.call(&["PONTOON", "REMOVE", "1"]);
    client.call(&["PONTOON", "REMOVE", "1"]);
    client.call(&["RESET"]);
    client.call(&["ACL", "SETUSER", "default", ">sesame"]);
    cluster.connect(1).call(&["ACL", "SETUSER", "x"]);
    client.call(&["ACL", "DELUSER", "anna"]);
    client.call(&["MULTI"]);
    client.call(&["CLIENT", "KILL", "TYPE", "pubsub"]);
    client.call(&["EXEC"]);
    let lines = || {
        let log = cluster.log(1);
        let lines: Vec<String> =
            log.lines().filter(|line| line.contains(" audit: ")).map(str::to_string).collect();
        (lines.len() >= 8).then_some(lines)
    };
    let lines = eventually(lines).unwrap_or_else(|| panic!("{}", cluster.log(1)));
    let expected = [
        ["admin command", "user=\"default\"", "command=\"acl|setuser\"", "outcome=\"accepted\""],
        ["admin command", "user=\"default\"", "command=\"acl|setuser\"", "outcome=\"failed\""],
        // The cluster refuses it, not the server.
        ["admin command", "user=\"default\"", "command=\"acl|deluser\"", "outcome=\"failed\""],
        ["login", "user=\"anna\\nforged\"", "address=127.0.0.1:", "outcome=\"refused\""],
        ["admin command", "user=\"anna\"", "command=\"pontoon|remove\"", "outcome=\"NOPERM"],
        ["admin command", "user=\"default\"", "command=\"acl|setuser\"", "outcome=\"accepted\""],
        ["admin command", "user=\"default\"", "command=\"acl|deluser\"", "outcome=\"accepted\""],
        ["admin command", "user=\"default\"", "command=\"client|kill\"", "outcome=\"accepted\""],
    ];
    // Repeated refusals, and refusals of unauthenticated clients, aren't logged.
    assert_eq!(lines.len(), expected.len(), "{lines:#?}");
    for (line, parts) in lines.iter().zip(expected) {
        parts.iter().for_each(|part| assert!(line.contains(part), "{part} is missing in {line}"));
    }
    assert!(!cluster.log(1).contains("sesame"), "the log has no passwords");
}

#[test]
fn each_server_logs_who_deleted_the_data() {
    let cluster = Cluster::start(3, &[]);
    let mut admin = cluster.connect(1);
    admin.call(&["ACL", "SETUSER", "anna", "on", ">a", "~*", "&*", "+@all"]);
    admin.call(&["ACL", "SETUSER", "bob", "on", ">b", "~*", "+@all", "-keys"]);
    cluster.ids().into_iter().for_each(|id| cluster.await_caught_up(id));
    let proxy = Proxy::start(&cluster, &[]);
    let (mut anna, mut bob) = (proxy.connect(), cluster.connect(2));
    assert_eq!([anna.call(&["AUTH", "anna", "a"]), bob.call(&["AUTH", "bob", "b"])], [Reply::Ok, Reply::Ok]);
    let Reply::Bytes(session) = bob.call(&["SESSION", "OPEN"]) else { panic!("no session") };
    let once = ["ONCE", std::str::from_utf8(&session).unwrap(), "1", "0", "FLUSHDB"];

    admin.call(&["FLUSHALL"]);
    let mut sends = |lines: &[&[&str]]| lines.iter().for_each(|words| drop(anna.call(words)));
    sends(&[&["FLUSHALL"], &["MULTI"], &["SELECT", "3"], &["FLUSHDB"], &["SWAPDB", "1", "2"], &["EXEC"]]);
    sends(&[&["EVAL", "for i = 1, 9 do redis.call('flushall') end", "0"]]);
    // These have no effect: one fails, and the other is undone.
    sends(&[&["FLUSHALL", "NOW"], &["EVAL", "redis.call('flushdb') return string.rep('x', 2^30)", "0"]]);
    assert_eq!([bob.call(&once), bob.call(&once)], [Reply::Ok, Reply::Ok]);
    bob.call(&["EVAL", "redis.call('swapdb', 4, 5)", "0"]);
    bob.call(&["FUNCTION", "FLUSH"]);

    let expected = [
        r#"user="default" command="flushall""#,
        r#"user="anna" command="flushall""#,
        r#"user="anna" command="flushdb" databases="3""#,
        r#"user="anna" command="swapdb" databases="1,2""#,
        r#"user="anna" command="flushall""#,
        r#"user="bob" command="flushdb" databases="0""#,
        r#"user="bob" command="swapdb" databases="4,5""#,
        r#"user="bob" command="function|flush""#,
    ];
    let audits = cluster.ids().into_iter().map(|id| {
        cluster.await_log(id, "function|flush");
        let log = cluster.log(id);
        log.lines()
            .filter_map(|line| Some(line.split_once("audit: destructive command ")?.1.to_string()))
            .collect()
    });
    let audits: Vec<Vec<String>> = audits.collect();
    let commands: Vec<&str> = audits[0].iter().map(|line| line.split_once(" entry=").unwrap().0).collect();
    assert_eq!(commands, expected);
    assert!(audits.iter().all(|lines| *lines == audits[0]), "{audits:#?}");
}
