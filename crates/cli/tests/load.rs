//! Slow requests, metrics and `pontoon doctor` name the users and databases that cause load.

use std::{
    sync::atomic::{AtomicBool, Ordering},
    thread,
};

use pontoon_admin::{Load, SlowReport};
use pontoon_resp::Reply;

use crate::{
    metrics::scrape,
    support::{Cluster, Connection, eventually, proxy::Proxy, text, wait_until},
};

const SLOW_SCRIPT: &str = "-- Keeps its thread busy.\nfor _ = 1, 1000000 do end";

/// Creates a user, and logs a connection in as that user.
fn log_in(
    cluster: &Cluster,
    mut client: Connection,
    user: &str,
    database: &str,
    rules: &[&str],
) -> Connection {
    let create = [&["ACL", "SETUSER", user, "on", ">secret", "~*", "+@all"], rules].concat();
    assert_eq!(cluster.connect(1).call(&create), Reply::Ok);
    wait_until("the server knows the user", || client.call(&["AUTH", user, "secret"]) == Reply::Ok);
    assert_eq!(client.call(&["SELECT", database]), Reply::Ok);
    client
}

fn report(client: &mut Connection) -> SlowReport {
    serde_json::from_str(&text(&client.call(&["PONTOON", "SLOW"]))).unwrap()
}

#[test]
fn a_slow_request_has_the_user_and_database_with_which_it_arrived() {
    let cluster = Cluster::start(1, &[]);
    let mut client = log_in(&cluster, cluster.connect(1), "etl", "2", &[]);
    client.call(&["CONFIG", "SET", "slowlog-log-slower-than", "0"]);
    client.send(b"EVAL \"return 'a long script that hides its keys'\" 1 report:7\r\nRESET\r\n").unwrap();
    assert!(client.receive().and(client.receive()).is_some());
    let lines = cluster.run(&["slow"]).stdout;
    let line = lines.lines().find(|line| line.contains("EVAL")).expect(&lines);
    assert!(line.contains(" 1 report:7: ") && line.ends_with("(user etl, database 2)"), "{line}");
}

#[test]
fn execution_time_is_charged_to_its_user_and_database() {
    let cluster = Cluster::start(1, &[]);
    let proxy = Proxy::start(&cluster, &[]);
    let mut writer = log_in(&cluster, cluster.connect(1), "writer", "1", &[]);
    let mut reader = log_in(&cluster, proxy.connect(), "reader", "2", &[]);
    let mut odd = log_in(&cluster, proxy.connect(), "a\"}\\", "3", &[]);
    for request in ["MULTI", "RPUSH list a", "EXEC", "SET k v", "PING"] {
        writer.ask(request);
    }
    assert_eq!(reader.call(&["EVAL_RO", SLOW_SCRIPT, "0"]), Reply::Nil);
    assert_eq!(odd.call(&["EVAL", SLOW_SCRIPT, "0"]), Reply::Nil);
    let metrics = scrape(cluster.admin_port(1));
    for (user, database, requests, [busy, idle]) in [
        ("writer", 1, 3.0, ["apply", "read"]),
        ("reader", 2, 1.0, ["read", "apply"]),
        (r#"a\"}\\\\"#, 3, 1.0, ["apply", "read"]),
    ] {
        for (subject, name) in [("user", user.to_owned()), ("database", database.to_string())] {
            let figure = |metric, thread: &str| {
                let name = format!("pontoon_{subject}_{metric}_total{{{subject}=\"{name}\"{thread}}}");
                *metrics.get(&name).unwrap_or_else(|| panic!("no {name} in {metrics:?}"))
            };
            let seconds = |thread| figure("execution_seconds", &format!(",thread=\"{thread}\""));
            assert_eq!(figure("requests", ""), requests, "{name}");
            assert!(seconds(busy) > 0.0 && seconds(idle) == 0.0, "{name} in {metrics:?}");
        }
    }
}

#[test]
fn the_metrics_have_a_bounded_number_of_users_and_none_that_was_deleted() {
    let cluster = Cluster::start(1, &[]);
    for number in 0..Load::USERS_MAX + 1 {
        log_in(&cluster, cluster.connect(1), &format!("idle{number}"), "0", &[]).call(&["GET", "k"]);
    }
    log_in(&cluster, cluster.connect(1), "zealous", "0", &[]).call(&["EVAL", SLOW_SCRIPT, "0"]);
    let check = |has_last_user| {
        let metrics = scrape(cluster.admin_port(1));
        let users = metrics.keys().filter(|name| name.starts_with("pontoon_user_requests_total"));
        assert_eq!(users.count(), Load::USERS_MAX);
        assert_eq!(metrics.contains_key("pontoon_user_requests_total{user=\"zealous\"}"), has_last_user);
        assert_eq!(metrics["pontoon_database_requests_total{database=\"0\"}"], Load::USERS_MAX as f64 + 2.0);
    };
    check(true);
    cluster.connect(1).call(&["ACL", "DELUSER", "zealous"]);
    check(false);
}

#[test]
fn the_doctor_names_the_user_whose_scripts_delay_another() {
    let cluster = Cluster::start(3, &[]);
    let mut victim = log_in(&cluster, cluster.connect(1), "shop", "1", &["-acl"]);
    let hogs = [2, 2, 3, 3].map(|server| log_in(&cluster, cluster.connect(server), "etl", "2", &[]));
    let is_done = &AtomicBool::new(false);
    let findings = thread::scope(|scope| {
        for mut hog in hogs {
            scope.spawn(move || {
                while !is_done.load(Ordering::Relaxed) && hog.try_call(&["EVAL", SLOW_SCRIPT, "0"]).is_some()
                {
                }
            });
        }
        let findings = eventually(|| {
            (0..5).for_each(|_| drop(victim.try_call(&["INCR", "orders"])));
            Some(cluster.run(&["doctor"]).stdout).filter(|text| text.contains("Other users' requests"))
        });
        is_done.store(true, Ordering::Relaxed);
        findings.unwrap_or_else(|| cluster.run(&["doctor"]).stdout)
    });
    assert!(findings.contains("because user etl is taking") && findings.contains("database 2"), "{findings}");
    let load = eventually(|| Some(report(&mut cluster.connect(1))).filter(|report| report.silent.is_empty()));
    let load = load.expect("all servers answer").load;
    assert!(load.users["etl"].apply_us > 5 * load.users["shop"].apply_us, "{load:?}");
    assert!(cluster.run(&["slow"]).stdout.contains("by user: etl "));

    // Without permission to list users, the victim learns everything but the name.
    let restricted = report(&mut victim);
    assert!(restricted.hides_users && restricted.load.users.contains_key("shop"));
    let diagnosis = text(&victim.call(&["PONTOON", "DOCTOR"]));
    assert!(!format!("{restricted:?}{diagnosis}").contains("etl"), "{restricted:?}{diagnosis}");
}
