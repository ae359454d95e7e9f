//! `pontoon up`, and client commands on its cluster.

use std::{
    fs::{self, File},
    io::{BufRead, BufReader},
    net::{TcpListener, TcpStream},
    os::unix::fs::symlink,
    path::{Path, PathBuf},
    process::{Command, Stdio},
    sync::mpsc::{self, Receiver},
    thread,
    time::{Duration, Instant},
};

use nix::{
    sys::signal::{Signal, kill},
    unistd::Pid,
};
use pontoon_resp::{Identity, Reply};
use pontoon_watchdog::Watchdog;

use crate::support::{
    Cluster, Connection, Process, Terminal, assert_no_panic, data_directory, digests, files, free_ports,
    pontoon, run, wait_until,
};

/// Time limit for each condition.
const TIMEOUT: Duration = Duration::from_secs(60);

/// A running `pontoon up`. Dropping it stops the cluster, and checks it like a [`Cluster`].
struct Up {
    process: Process,
    dir: PathBuf,
    /// The first server's client port.
    port: u16,
    lines: Receiver<String>,
    /// The servers' process ids, as `up` printed them.
    pids: Vec<i32>,
    _watchdog: Watchdog,
}

impl Up {
    /// Starts `pontoon up`, and waits until the cluster is ready.
    fn start(dir: &Path, port: u16) -> Up {
        let mut up = Up::spawn(dir, port);
        up.expect("ready: ");
        up.expect(&format!("  proxy     127.0.0.1:{}", port - 1));
        for node in 1..=3 {
            let line = up.expect(&format!("  server {node}  "));
            let pid =
                line.split("pid ").nth(1).and_then(|text| text.split(' ').next()).expect("a process id");
            up.pids.push(pid.parse().unwrap());
        }
        up
    }

    /// Starts `pontoon up`. Its stderr goes to `DIR.err`.
    fn spawn(dir: &Path, port: u16) -> Up {
        Up::spawn_with(dir, port, &["--size", "3"])
    }

    fn spawn_with(dir: &Path, port: u16, flags: &[&str]) -> Up {
        let log = File::create(dir.with_extension("err")).unwrap();
        let mut process = Process::spawn(
            pontoon(&["up", "--port", &port.to_string(), "--dir"])
                .arg(dir)
                .args(flags)
                // No cluster would start if the servers inherited any of these.
                .env("PONTOON_NO_NEW_CLUSTER", "true")
                .env("PONTOON_ADVERTISE", "0.0.0.0:1")
                .env("PONTOON_ADVERTISE_CLIENT", "0.0.0.0:1")
                .stdout(Stdio::piped())
                .stderr(log),
        );
        let stdout = BufReader::new(process.take_stdout());
        let (sender, lines) = mpsc::channel();
        thread::spawn(move || stdout.lines().map_while(Result::ok).try_for_each(|line| sender.send(line)));
        Up { process, dir: dir.to_path_buf(), port, lines, pids: Vec::new(), _watchdog: Watchdog::start() }
    }

    /// Waits for a line that starts with `start`.
    fn expect(&mut self, start: &str) -> String {
        let deadline = Instant::now() + TIMEOUT;
        loop {
            let left = deadline.saturating_duration_since(Instant::now());
            match self.lines.recv_timeout(left) {
                Ok(line) if line.starts_with(start) => return line,
                Ok(line) => assert_no_death(&line),
                Err(error) => panic!("no line starts with {start:?}: {error}"),
            }
        }
    }
}

impl Drop for Up {
    fn drop(&mut self) {
        if thread::panicking() {
            return;
        }
        let logs = files(&self.dir, ".log");
        if !self.process.is_reaped() {
            let ports: Vec<u16> = (self.port..).take(logs.len()).collect();
            digests::compare(&ports, None).unwrap();
            self.process.signal(Signal::SIGTERM);
            assert!(self.process.wait().success());
        }
        logs.iter().for_each(|log| assert_no_panic(&fs::read_to_string(log).unwrap()));
        self.lines.iter().for_each(|line| assert_no_death(&line));
    }
}

/// Checks a line that the test didn't expect. `up` restarts a dead server, so nothing else would
/// reveal its death.
fn assert_no_death(line: &str) {
    assert!(!line.contains(" died ("), "unexpectedly, {line}");
}

/// Runs a client command. Returns its exit code and output.
fn client(port: u16, args: &[&str]) -> (i32, String) {
    let servers = (port..port + 3).map(|port| format!("127.0.0.1:{port}")).collect::<Vec<_>>().join(",");
    let ended = run(&[args, &["--servers", &servers]].concat());
    (ended.code, ended.stdout)
}

fn printed(text: &str) -> (i32, String) {
    (0, format!("{text}\n"))
}

/// Returns a value for `--port`: the proxy takes the port before it, and three servers use
/// consecutive ports from it.
fn first_port() -> u16 {
    free_ports(4) + 1
}

/// Listens on a port as soon as it's free.
fn take(port: u16) -> TcpListener {
    let deadline = Instant::now() + TIMEOUT;
    loop {
        match TcpListener::bind(("127.0.0.1", port)) {
            Ok(listener) => return listener,
            Err(error) => assert!(Instant::now() < deadline, "port {port}: {error}"),
        }
        thread::yield_now();
    }
}

#[test]
fn the_readme_demo_needs_nothing_but_the_build() {
    let readme = include_str!("../../../README.md");
    assert!(readme.contains("\ncargo run --release -- up "), "the demo starts differently now");
    let (_, demo) = readme.split_once("```console\n$ ").unwrap();
    let (demo, _) = demo.split_once("```").unwrap();

    let clone = data_directory();
    fs::create_dir_all(clone.path().join("target/release")).unwrap();
    symlink(env!("CARGO_BIN_EXE_pontoon"), clone.path().join("target/release/pontoon")).unwrap();
    // The default ports may be in use.
    let port = first_port();
    let servers = Vec::from_iter((port..port + 3).map(|port| format!("127.0.0.1:{port}"))).join(",");
    let mut up = Up::start(&clone.path().join("pontoon-data"), port);
    let suggested = up.expect(&format!("  {} cli ", env!("CARGO_BIN_EXE_pontoon")));
    let kill_leader = up.expect("  kill -9 ");
    let leader = up.pids.iter().position(|pid| kill_leader.contains(&format!(" {pid} "))).unwrap() + 1;

    let run_in_terminal = |line: &str| {
        let mut shell = Command::new("/bin/sh");
        shell
            .args(["-c", line])
            .current_dir(clone.path())
            .env("PATH", "/nowhere")
            .env("PONTOON_SERVERS", &servers);
        let mut terminal = Terminal::spawn(&mut shell);
        let (code, output) = terminal.finish();
        assert_eq!(code, Some(0), "{line}: {output}");
        output
    };
    assert_eq!(run_in_terminal(&suggested), "OK\n");
    for step in demo.split("$ ") {
        let (line, shown) = step.split_once('\n').unwrap();
        assert_eq!(run_in_terminal(if line.starts_with("kill -9 ") { &kill_leader } else { line }), shown);
    }
    up.expect(&format!("server {leader} died (killed by SIGKILL)"));
    up.expect(&format!("server {leader} is back"));
}

#[test]
fn a_cluster_survives_a_kill_and_a_restart() {
    let dir = data_directory();
    let (dir, port) = (dir.path().join("cluster"), first_port());

    let mut up = Up::start(&dir, port);
    assert_eq!(client(port, &["put", "greeting", "hello"]), printed("OK"));
    assert_eq!(client(port, &["append", "greeting", ", world"]), printed("12"));
    assert_eq!(client(port, &["get", "greeting"]), printed("hello, world"));
    assert_eq!(client(port, &["get", "greeting", "--raw"]), (0, "hello, world".to_string()));
    assert_eq!(client(port, &["put", "empty", ""]), printed("OK"));
    assert_eq!(client(port, &["get", "empty"]), printed(""), "an empty value exists");
    assert_eq!(client(port, &["get", "missing"]), (2, String::new()), "a missing key doesn't");
    assert_eq!(client(port, &["put", "number", "-5"]), printed("OK"));
    assert_eq!(client(port, &["del", "number", "empty", "missing"]), printed("2"));
    wait_until("the cluster is healthy", || client(port, &["status"]).0 == 0);

    kill(Pid::from_raw(up.pids[0]), Signal::SIGKILL).unwrap();
    let through_proxy = run(&["get", "greeting", "--servers", &format!("127.0.0.1:{}", port - 1)]);
    assert_eq!(through_proxy.stdout, "hello, world\n");
    up.expect("server 1 died (killed by SIGKILL)");
    up.expect("server 1 is back");

    up.process.signal(Signal::SIGTERM);
    assert_eq!(up.process.wait().code(), Some(0));
    up.expect("stopped");
    assert_eq!(client(port, &["status"]).0, 1, "no server runs");

    let _up = Up::start(&dir, port);
    assert_eq!(client(port, &["get", "greeting"]), printed("hello, world"));
}

#[test]
fn the_proxy_and_a_restart_survive_a_password_that_up_does_not_know() {
    let dir = data_directory();
    let (dir, port) = (dir.path().join("cluster"), first_port());
    let log_in = |password| {
        let mut client = Connection::open(port - 1).unwrap();
        (client.try_call(&["AUTH", password]) == Some(Reply::Ok)).then_some(client)
    };
    let await_write = || {
        let write = |mut client: Connection| client.try_call(&["SET", "k", "v"]);
        wait_until("a write through the proxy", || log_in("sesame").and_then(write) == Some(Reply::Ok));
    };
    let mut up = Up::start(&dir, port);
    assert_eq!(Connection::open(port - 1).unwrap().ask("ACL SETUSER default >sesame"), Reply::Ok);
    // One of these is the proxy's server.
    for server in 1..=3 {
        kill(Pid::from_raw(up.pids[server - 1]), Signal::SIGKILL).unwrap();
        up.expect(&format!("server {server} died (killed by SIGKILL)"));
        up.expect(&format!("server {server} is back"));
        await_write();
    }
    up.process.signal(Signal::SIGTERM);
    assert_eq!(up.process.wait().code(), Some(0));

    let mut up = Up::start(&dir, port);
    await_write();
    assert!(log_in("wrong").is_none() && log_in("").is_none());
    assert!(Connection::open(port - 1).unwrap().error_of("GET k").starts_with("NOAUTH"));
    assert_eq!(log_in("sesame").unwrap().ask("ACL SETUSER default nopass"), Reply::Ok);
    kill(Pid::from_raw(up.pids[0]), Signal::SIGKILL).unwrap();
    up.expect("server 1 died (killed by SIGKILL)");
    up.expect("server 1 is back");
}

#[test]
#[should_panic(expected = "unexpectedly, server 2 died (killed by SIGABRT)")]
fn a_crash_fails_the_test_although_up_restarts_the_server() {
    let dir = data_directory();
    let up = Up::start(&dir.path().join("cluster"), first_port());
    kill(Pid::from_raw(up.pids[1]), Signal::SIGABRT).unwrap();
}

#[test]
fn servers_stop_when_up_is_killed() {
    let dir = data_directory();
    let port = first_port();
    let mut up = Up::start(&dir.path().join("cluster"), port);
    up.process.signal(Signal::SIGKILL);
    up.process.wait();
    let is_down = |port: u16| TcpStream::connect(("127.0.0.1", port)).is_err();
    wait_until("the end of the servers", || (port..port + 3).all(is_down));
}

#[test]
fn a_server_restarts_once_its_port_is_free() {
    let dir = data_directory();
    let port = first_port();
    let mut up = Up::start(&dir.path().join("cluster"), port);
    kill(Pid::from_raw(up.pids[1]), Signal::SIGKILL).unwrap();
    let other = take(port + 1);
    up.expect("server 2 died (killed by SIGKILL)");
    let refused = up.expect("server 2 died (exit code 75)");
    assert!(refused.contains("is in use"), "{refused}");
    drop(other);
    up.expect("server 2 is back");
}

#[test]
fn a_server_that_lost_its_data_directory_rejoins() {
    let dir = data_directory();
    let (dir, port) = (dir.path().join("cluster"), first_port());
    drop(Up::start(&dir, port));
    fs::remove_dir_all(dir.join("server-3")).unwrap();
    let _up = Up::start(&dir, port);
    let log = || fs::read_to_string(dir.join("server-3.log")).unwrap_or_default();
    wait_until("server 3 joins", || log().contains("joined the cluster"));
}

#[test]
fn a_server_that_does_not_stop_is_killed() {
    let dir = data_directory();
    let mut up = Up::start(&dir.path().join("cluster"), first_port());
    let hanging = Pid::from_raw(up.pids[0]);
    kill(hanging, Signal::SIGSTOP).unwrap();
    up.process.signal(Signal::SIGINT);
    wait_until("the end of `up`", || up.process.try_wait().is_some());
    assert!(kill(hanging, None).is_err(), "the server is still there");
}

#[test]
fn a_cluster_grows_by_shards_and_their_servers_restart() {
    let directory = data_directory();
    let (dir, port) = (directory.path().join("data"), free_ports(7) + 1);
    let servers = format!("127.0.0.1:{port}");
    let client = |args: &[&str]| run(&[args, &["--servers", &servers, "--timeout", "1m"]].concat());
    let mut up = Up::spawn_with(&dir, port, &["--size", "2", "--shards", "2", "--pin", "1:9000"]);
    up.expect("ready: 2 shards");
    let line = up.expect("  server 3  ");
    // The slot of `a` is 15495.
    client(&["put", "a", "kept"]).expect(0, &[]);
    let pid = line.split("pid ").nth(1).and_then(|text| text.split(' ').next()).unwrap();
    kill(Pid::from_raw(pid.parse().unwrap()), Signal::SIGKILL).unwrap();
    up.expect("server 3 died (killed by SIGKILL)");
    up.expect("server 3 is back");
    drop(up);

    let mut up = Up::spawn_with(&dir, port, &["--size", "2", "--shards", "3"]);
    up.expect("ready: 3 shards");
    up.expect("  shard 12288: ");
    client(&["pin"]).expect(0, &["1:9000"]);
    client(&["get", "a"]).expect(0, &["kept"]);
    client(&["wait"]).expect(0, &["healthy"]);
}

#[test]
fn servers_in_new_shards_use_their_numbers_as_ids() {
    let directory = data_directory();
    let (dir, port) = (directory.path().join("data"), free_ports(7) + 1);
    let mut up = Up::spawn_with(&dir, port, &["--size", "2", "--shards", "3"]);
    up.expect("ready: 3 shards");
    for number in 1..=6 {
        let reply = Connection::open(port + number - 1).unwrap().ask("PONTOON ID");
        assert_eq!(Identity::from_reply(&reply).unwrap().member.to_string(), number.to_string());
    }
}

#[test]
fn a_server_that_has_joined_is_shown_with_its_id() {
    let directory = data_directory();
    let (dir, port) = (directory.path().join("data"), first_port());
    let up = Up::start(&dir, port);
    wait_until("the cluster is healthy", || client(port, &["status"]).0 == 0);
    drop(up);
    fs::remove_dir_all(dir.join("server-2")).unwrap();
    let line = Up::spawn(&dir, port).expect("  server 2  ");
    assert!(line.contains("  id 4  "), "{line}");
}

#[test]
fn a_refused_first_split_leaves_the_cluster_as_it_was() {
    let directory = data_directory();
    let (dir, port) = (directory.path().join("data"), free_ports(3) + 1);
    let start = |flags: &[&str]| Up::spawn_with(&dir, port, &[&["--size", "1"], flags].concat());
    start(&[]).expect("ready: server 1");
    let mut up = start(&["--shards", "2"]);
    wait_until("`up` has ended", || up.process.try_wait().is_some());
    assert!(fs::read_to_string(dir.with_extension("err")).unwrap().contains("--accept-reordering"));
    start(&[]).expect("ready: server 1");
    start(&["--shards", "2", "--accept-reordering"]).expect("ready: 2 shards");
}

#[test]
fn different_pins_are_refused_after_a_split() {
    let directory = data_directory();
    let (dir, port) = (directory.path().join("data"), free_ports(3) + 1);
    let start =
        |pins: &str| Up::spawn_with(&dir, port, &["--size", "1", "--shards", "2", "--spread", "--pin", pins]);
    for pins in ["1:9000,2:0", "1:9000"] {
        start(pins).expect("ready: 2 shards");
    }
    let mut up = start("1:5");
    wait_until("`up` has ended", || up.process.try_wait().is_some());
    assert_eq!(up.process.wait().code(), Some(1));
    let errors = fs::read_to_string(dir.with_extension("err")).unwrap();
    assert!(errors.contains("'1:9000,2:0'") && errors.contains("--pin"), "{errors}");
}

#[test]
fn no_cluster_is_bootstrapped_next_to_restored_data() {
    let cluster = Cluster::start(1, &[]);
    let (backup, dir) = (cluster.path("backup"), cluster.path("restored"));
    let data = dir.join("shard-0");
    let [backup, dir, data] = [&backup, &dir, &data].map(|path| path.to_str().unwrap());
    cluster.await_leader();
    cluster.run(&["backup", backup]).expect(0, &[]);
    run(&["restore", backup, "--data", data]).expect(0, &[]);
    for dir in [dir, data] {
        run(&["up", "--dir", dir, "--port", &first_port().to_string()])
            .expect(1, &[&format!("pontoon serve --data {data}")]);
    }
}

#[test]
fn a_temporary_cluster_exits_when_its_stdin_closes() {
    let _watchdog = Watchdog::start();
    let mut command = pontoon(&["up", "--temporary", "--json"]);
    command.stdin(Stdio::piped()).stdout(Stdio::piped()).stderr(Stdio::null());
    // Two clusters that start at the same time get different ports.
    for mut up in [Process::spawn(&mut command), Process::spawn(&mut command)] {
        // Nothing is printed after this line, so stdout ends here.
        let cluster: serde_json::Value = serde_json::from_reader(up.take_stdout()).unwrap();
        let servers = cluster["servers"].as_array().unwrap();
        let pid = |server: &serde_json::Value| Pid::from_raw(server["pid"].as_i64().unwrap() as i32);
        let leader = servers.iter().find(|server| server["leads"] == true).unwrap();
        let port = cluster["url"].as_str().unwrap().strip_prefix("redis://127.0.0.1:").unwrap();
        let mut client = Connection::open(port.parse().unwrap()).unwrap();
        assert_eq!(client.ask("INCR visits"), Reply::Integer(1));
        kill(pid(leader), Signal::SIGSTOP).unwrap();
        assert_eq!(client.ask("INCR visits"), Reply::Integer(2));
        // The leader stays frozen to the end, so the states can't be compared.
        let logs = files(Path::new(cluster["dir"].as_str().unwrap()), ".log");
        assert_eq!(logs.len(), servers.len());
        logs.iter().for_each(|log| assert_no_panic(&fs::read_to_string(log).unwrap()));
        assert!(servers.iter().all(|server| kill(pid(server), None).is_ok()), "a server has died");

        up.signal(Signal::SIGHUP);
        assert!(up.wait().success());
        assert!(servers.iter().all(|server| kill(pid(server), None).is_err()), "a server is left");
        assert!(!Path::new(cluster["dir"].as_str().unwrap()).exists());
    }
    run(&["up", "--temporary", "--json"]).expect(1, &["stdin was closed"]);
}
