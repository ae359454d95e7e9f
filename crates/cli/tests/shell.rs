//! `pontoon cli` with a command in its arguments, or with commands on stdin.

use std::{
    fs::{self, File},
    io::{self, BufRead, BufReader, Read, Write},
    net::{Shutdown, TcpListener, TcpStream},
    os::{fd::OwnedFd, unix::net::UnixStream},
    process::{Command, Stdio},
    thread,
};

use nix::sys::signal::Signal;
use pontoon_resp::Reply;

use crate::support::{Cluster, Ended, Process, Terminal, bulk, pontoon, run};

/// Returns `pontoon cli` for all of the cluster's servers.
pub(crate) fn cli(cluster: &Cluster, args: &[&str]) -> Command {
    let mut command = pontoon(&["cli"]);
    command.env("PONTOON_SERVERS", cluster.addresses().join(","));
    if !args.contains(&"--timeout") {
        command.args(["--timeout", "60s"]);
    }
    command.args(args);
    command
}

/// Runs a subcommand whose last arguments are a Redis command, which no flag may follow.
fn run_tool(cluster: &Cluster, args: &[&str]) -> Ended {
    Ended::of(pontoon(args).env("PONTOON_SERVERS", cluster.addresses().join(",")))
}

pub(crate) fn with_input(cluster: &Cluster, args: &[&str], input: impl AsRef<[u8]>) -> Ended {
    fs::write(cluster.path("input"), input).unwrap();
    Ended::of(cli(cluster, args).stdin(File::open(cluster.path("input")).unwrap()))
}

#[test]
fn writes_from_stdin_are_applied_exactly_once_through_two_killed_leaders() {
    let mut cluster = Cluster::start(3, &[]);
    let (stdin, mut input) = io::pipe().unwrap();
    let mut process = Process::spawn(cli(&cluster, &[]).stdin(stdin).stdout(Stdio::piped()));
    let mut replies = BufReader::new(process.take_stdout()).lines();
    let mut count = 0;
    let mut count_up_to = |last: i64, cluster: &Cluster| {
        while count < last {
            count += 1;
            assert_eq!(replies.next().unwrap().unwrap(), count.to_string());
            cluster.watchdog.reset();
        }
    };
    // The input comes in parts, so that the load can't finish before the leaders are killed.
    for killed_after in [2_000, 6_000] {
        input.write_all("INCR n\n".repeat(4_000).as_bytes()).unwrap();
        count_up_to(killed_after, &cluster);
        let leader = cluster.await_leader();
        cluster.kill(leader);
        count_up_to(killed_after + 500, &cluster);
        cluster.restart(leader);
        cluster.await_caught_up(leader);
    }
    input.write_all("INCR n\n".repeat(2_000).as_bytes()).unwrap();
    drop(input);
    count_up_to(10_000, &cluster);
    assert!(process.wait().success());
    assert_eq!(Ended::of(&mut cli(&cluster, &["GET", "n"])).text(), "10000\n");
}

#[test]
fn replies_are_formatted_on_a_terminal_and_raw_in_a_pipe() {
    let cluster = Cluster::start(1, &[]);
    let input = r#"
        SET k "a\x00\n\""
        MGET k missing
        EVAL "return {-1, {}, {2, {'x'}}}" 0
        UNSUBSCRIBE a b
        ECHO 'it\'s'
        quit
        ECHO skipped
    "#;
    let raw = "OK\na\0\n\"\n\n-1\n\n2\nx\nunsubscribe\na\n0\nunsubscribe\nb\n0\nit's\n";
    assert_eq!(with_input(&cluster, &[], input).expect(0, &[]).text(), raw);
    let formatted = r#"OK
1) "a\x00\n\""
2) (nil)
1) (integer) -1
2) (empty array)
3) 1) (integer) 2
   2) 1) "x"
"#;
    with_input(&cluster, &["--no-raw"], input).expect(0, &[formatted]);

    let on_terminal = |args| Terminal::spawn(&mut cli(&cluster, args)).finish();
    assert_eq!(on_terminal(&["incrby", "n", "-5"]), (Some(0), "(integer) -5\n".into()));
    assert_eq!(on_terminal(&["--raw", "echo", "--raw"]), (Some(0), "--raw\n".into()));
    assert!(on_terminal(&["info", "raft"]).1.contains("\nraft_role:leader\n"));

    with_input(&cluster, &["-n", "2", "-x", "set", "k"], "two\nlines").expect(0, &["OK"]);
    assert_eq!(with_input(&cluster, &[], "SELECT 2\nGET k").text(), "OK\ntwo\nlines\n");
}

#[test]
fn any_error_makes_the_exit_code_nonzero() {
    let cluster = Cluster::start(1, &[]);
    let load = |input: &str| with_input(&cluster, &[], input);
    load("RPUSH list a\nMULTI\nINCR n\nEXEC").expect(0, &[]);
    Ended::of(&mut cli(&cluster, &["get", "list"])).expect(1, &["WRONGTYPE"]);
    load("PING\nGET list\nINCR list\nECHO last")
        .expect(1, &["last\n", "2 commands failed, the first on line 2"]);
    load("MULTI\nINCR list\nINCR n\nEXEC").expect(1, &["\n2\n", "a command failed on line 4: WRONGTYPE"]);
    load("MULTI\nINCR n").expect(1, &["the transaction from line 1 on was not executed"]);
    load("MULTI\nSET k \"a\nINCR n\nEXEC").expect(1, &["line 2: not executed: a quote is unclosed"]);
    load("CLIENT REPLY OFF\nINCR n").expect(1, &["line 1: not executed"]);
    Ended::of(&mut cli(&cluster, &["-n", "99", "incr", "n"])).expect(1, &["SELECT failed"]);
    assert_eq!(cluster.connect(1).ask("GET n"), bulk("2"));

    cluster.run(&["get", "list"]).expect(1, &["WRONGTYPE", "pontoon cli"]);
    run(&["cli", "--servers", "127.0.0.1:1", "ping"]).expect(1, &["no server is responding"]);
}

#[test]
fn a_transaction_that_watch_aborts_is_a_failure() {
    let cluster = Cluster::start(1, &[]);
    for protocol in [2, 3] {
        let input = format!("HELLO {protocol}\nWATCH w\nSET w 1\nMULTI\nINCR w\nEXEC\nECHO last");
        with_input(&cluster, &[], &input).expect(1, &["last\n", "line 6: the transaction was not executed"]);
    }
}

#[test]
fn a_load_stops_if_it_cannot_change_its_context() {
    let cluster = Cluster::start(1, &[]);
    assert_eq!(cluster.connect(1).ask("SET kept 1"), Reply::Ok);
    for lines in [
        "SELECT 16",
        "AUTH nobody wrong",
        "HELLO 4",
        "MULTI now",
        "WATCH",
        "MULTI\nSELECT 1\nNOPE",
        "SELCT 3",
        "PING\n\u{feff}SELECT 3",
        "CLIENT SELECT 3",
        "RENAME kept",
        "SET k v NOPE",
        "DEL k\rSELECT 3",
        "WATCH w\nSET w 1\nMULTI\nSELECT 1\nEXEC",
    ] {
        let line = format!("line {}: ", lines.lines().count());
        with_input(&cluster, &[], format!("{lines}\nFLUSHDB")).expect(1, &[&line, "lines were skipped"]);
        assert_eq!(cluster.connect(1).ask("GET kept"), bulk("1"), "{lines}");
    }
    with_input(&cluster, &[], "MULTI\nSELECT 16\nFLUSHDB\nEXEC").expect(1, &["line 2: not executed"]);
    assert_eq!(cluster.connect(1).ask("GET kept"), bulk("1"));
}

#[test]
fn a_user_without_a_password_never_runs_as_default() {
    let cluster = Cluster::start(1, &[]);
    for user in ["open on nopass +@all", "locked on >pw +@all"] {
        assert_eq!(cluster.connect(1).ask(&format!("ACL SETUSER {user}")), Reply::Ok);
    }
    for tool in ["cli", "each"] {
        assert_eq!(run_tool(&cluster, &[tool, "--user", "open", "acl", "whoami"]).text(), "open\n");
        run_tool(&cluster, &[tool, "--user", "locked", "acl", "whoami"]).expect(1, &["WRONGPASS"]);
    }
    cluster.run(&["put", "--user", "locked", "k", "v"]).expect(1, &["WRONGPASS"]);
}

#[test]
fn replies_cannot_control_the_terminal() {
    let cluster = Cluster::start(1, &[]);
    let input = r#"
        EVAL "return redis.error_reply(ARGV[1])" 0 "ERR error\x1b[2J"
        EVAL "return {redis.status_reply(ARGV[1])}" 0 "status\x07\xc2\x9b"
        ACL SETUSER "user\x1b[2J" on nopass +@all
        AUTH "user\x1b[2J" any
        CLIENT LIST
    "#;
    let ended = with_input(&cluster, &["--no-raw", "--direct"], input);
    ended.expect(1, &[r"error\x1b[2J", r"status\x07\xc2\x9b", r"user=user\x1b[2J"]);
    assert!(!ended.text().contains(|character: char| character.is_control() && character != '\n'));
}

#[test]
fn a_reply_that_cannot_be_printed_is_reported_as_executed() {
    let cluster = Cluster::start(1, &[]);
    // A closed pipe would stay writable if another test's child had inherited its other end.
    let (stdout, _reader) = UnixStream::pair().unwrap();
    stdout.shutdown(Shutdown::Write).unwrap();
    let ended = Ended::of(cli(&cluster, &["incr", "n"]).stdout(OwnedFd::from(stdout)));
    ended.expect(3, &["the command was executed", "stdout"]);
    assert_eq!(cluster.connect(1).ask("GET n"), bulk("1"));
}

#[test]
fn a_server_without_a_quorum_is_found_while_the_others_hang() {
    let cluster = Cluster::start(3, &["--request-timeout", "2s"]);
    cluster.await_leader();
    cluster.pause(2);
    cluster.pause(3);
    cluster.await_log(1, "out of service");
    let ended = [["cli", "--direct"].as_slice(), &["each"]]
        .map(|tool| run_tool(&cluster, &[tool, &["--timeout", "15s", "info", "raft"]].concat()));
    cluster.resume(2);
    cluster.resume(3);
    for ended in ended {
        ended.expect(0, &["raft_role:"]);
    }
}

#[test]
fn shutdown_needs_a_direct_connection() {
    let mut cluster = Cluster::start(1, &[]);
    Ended::of(&mut cli(&cluster, &["shutdown"])).expect(1, &["not executed", "--direct"]);
    Ended::of(&mut cli(&cluster, &["--direct", "shutdown"])).expect(0, &[]);
    assert!(cluster.await_end(1).success());
}

#[test]
fn commands_reach_every_shard() {
    let mut cluster = Cluster::start_some(1, 2, &[]);
    cluster.split(1, 8192, &[2]);
    // The slots of `a` and `b` are 15495 and 3300.
    let input = "SET b 1\nMULTI\nRPUSH a job\nEXEC\nDBSIZE\nBLPOP a 0\n";
    let ended = with_input(&cluster, &["--servers", &cluster.address(1)], input);
    assert_eq!(ended.expect(0, &[]).text(), "OK\nOK\nQUEUED\n1\n2\na\njob\n");
}

#[test]
fn an_interrupted_pop_either_prints_its_job_or_leaves_it_in_the_queue() {
    let cluster = Cluster::start(1, &[]);
    let mut producer = cluster.connect(1);
    for mode in [&[][..], &["--direct"]] {
        let block = || {
            let terminal = Terminal::spawn(cli(&cluster, mode).args(["--raw", "blpop", "jobs", "0"]));
            cluster.wait_until("the pop is waiting", || cluster.has_blocked_client(1));
            terminal
        };
        let mut worker = block();
        worker.process.signal(Signal::SIGINT);
        assert_eq!(worker.finish(), (Some(130), String::new()));
        cluster.wait_until("the pop has ended", || !cluster.has_blocked_client(1));

        // The job is popped for a process that sees the signal before the reply.
        let mut worker = block();
        worker.process.signal(Signal::SIGSTOP);
        assert_eq!(producer.ask("RPUSH jobs first"), Reply::Integer(1));
        cluster.wait_until("the job is popped", || producer.ask("LLEN jobs") == Reply::Integer(0));
        worker.process.signal(Signal::SIGINT);
        worker.process.signal(Signal::SIGCONT);
        assert_eq!(worker.finish().1, "jobs\nfirst\n");
        assert_eq!(producer.ask("LLEN jobs"), Reply::Integer(0));
    }
}

/// Whoever resumes the load has to know whether to repeat that line.
#[test]
fn an_interrupted_load_reports_the_outcome_of_its_last_line() {
    let cluster = Cluster::start(1, &[]);
    fs::write(cluster.path("input"), "PING\nINCR n\nECHO skipped\n").unwrap();
    for (reply, code, outcome) in [
        (":1\r\n", 130, "line 2: executed, then interrupted"),
        ("-NOREPLICAS not executed\r\n", 130, "line 2: NOREPLICAS not executed"),
        ("-UNKNOWN timed out\r\n", 3, "line 2: UNKNOWN"),
        ("", 3, "line 2: the command may have been executed"),
    ] {
        let listener = TcpListener::bind("127.0.0.1:0").unwrap();
        let mut command =
            cli(&cluster, &["--direct", "--servers", &listener.local_addr().unwrap().to_string()]);
        command.stdin(File::open(cluster.path("input")).unwrap()).stdout(Stdio::null());
        let mut load = Process::spawn(command.stderr(File::create(cluster.path("errors")).unwrap()));
        let (mut client, _) = listener.accept().unwrap();
        let mut server = TcpStream::connect(cluster.address(1)).unwrap();
        let mut replies = (server.try_clone().unwrap(), client.try_clone().unwrap());
        let relay = thread::spawn(move || io::copy(&mut replies.0, &mut replies.1));
        // Pass on all requests before the write, and answer that one only after the interrupt.
        let mut buffer = [0; 4096];
        while let len @ 1.. = client.read(&mut buffer).unwrap() {
            if String::from_utf8_lossy(&buffer[..len]).contains("INCR") {
                load.signal(Signal::SIGINT);
            } else {
                server.write_all(&buffer[..len]).unwrap();
            }
        }
        server.shutdown(Shutdown::Both).unwrap();
        relay.join().unwrap().unwrap();
        client.write_all(reply.as_bytes()).unwrap();
        drop(client);
        let status = load.wait();
        let errors = fs::read_to_string(cluster.path("errors")).unwrap();
        assert!(status.code() == Some(code) && errors.contains(outcome), "{status}: {errors}");
    }
}

#[test]
fn the_connection_flags_of_redis_cli_are_refused() {
    for flags in [&["-h", "db1", "-p", "7001"][..], &["-p", "7001"], &["-h"], &["-a", "secret"]] {
        let ended = run(&[&["cli"], flags].concat());
        assert!(!ended.expect(1, &["--servers"]).text().contains("secret"), "{}", ended.text());
    }
    run(&["cli", "--csv", "ping"]).expect(1, &["has no flag --csv"]);
    run(&["cli", "--help"]).expect(0, &["--servers"]);
}

#[test]
fn a_subscription_survives_a_killed_leader() {
    let mut cluster = Cluster::start(3, &[]);
    let mut subscriber = Terminal::spawn(&mut cli(&cluster, &["--raw", "subscribe", "news", "weather"]));
    subscriber.expect("subscribe\nweather\n2\n");
    cluster.kill(cluster.await_leader());
    Ended::of(&mut cli(&cluster, &["publish", "news", "hello"])).expect(0, &[]);
    subscriber.expect("message\nnews\nhello\n");
    subscriber.process.signal(Signal::SIGTERM);
    assert_eq!(subscriber.finish(), (Some(130), String::new()));
}

#[test]
fn a_user_without_the_proxys_permissions_connects_directly_and_never_resends() {
    let mut cluster = Cluster::start(1, &[]);
    let mut admin = cluster.connect(1);
    for user in ["worker on >pw ~* +@list +session +pontoon|members", "limited on >pw ~* +@list"] {
        assert_eq!(admin.ask(&format!("ACL SETUSER {user}")), Reply::Ok);
    }
    let as_user = |user: &str, password: &str| {
        let mut command = cli(&cluster, &["--user", user]);
        command.env("PONTOON_PASSWORD", password);
        command
    };
    assert_eq!(Ended::of(as_user("worker", "pw").args(["rpush", "jobs", "a"])).text(), "1\n");
    Ended::of(as_user("worker", "pw").args(["get", "k"])).expect(1, &["NOPERM"]);
    Ended::of(as_user("worker", "wrong").arg("ping")).expect(1, &["check --user and the password"]);
    let ended = Ended::of(as_user("limited", "pw").args(["lpop", "jobs"]));
    assert_eq!(ended.expect(0, &["connected directly", "+session"]).stdout, "a\n");

    let mut worker = Terminal::spawn(as_user("limited", "pw").args(["blpop", "jobs", "0"]));
    cluster.wait_until("the pop is waiting", || cluster.has_blocked_client(1));
    cluster.kill(1);
    let (code, output) = worker.finish();
    assert!(code == Some(3) && output.contains("may have been executed"), "{code:?}: {output}");
}

#[test]
fn without_a_quorum_a_load_stops_but_a_server_can_be_inspected() {
    let mut cluster = Cluster::start(2, &["--request-timeout", "2s"]);
    cluster.kill(2);
    let ended = with_input(&cluster, &["--timeout", "5s"], "INFO raft\nGET k\nECHO skipped\n");
    ended.expect(1, &["connected directly", "no quorum", "raft_role:", "line 2: NOREPLICAS"]);
    assert!(!ended.stdout.contains("skipped"));
}
