//! Clusters of server processes, with temporary directories and free ports.

use std::{
    collections::BTreeMap,
    fs::{self, File},
    path::{Path, PathBuf},
    process::{Command, ExitStatus, Stdio},
    thread,
    time::{Duration, Instant},
};

use nix::{
    sys::{
        signal::Signal,
        wait::{WaitPidFlag, WaitStatus, waitpid},
    },
    unistd::Pid,
};
use pontoon_resp::Reply;
use pontoon_watchdog::Watchdog;
use tempfile::TempDir;

use super::{
    Connection, Ended, Process, assert_no_panic, data_directory,
    digests::{self, Digest},
    eventually, free_port, pontoon, run,
};

/// Restores the default log size, for tests that depend on a long log.
pub const FULL_SIZE_LOG: &str = "--snapshot-log-bytes=128MiB";

/// The request timeout, unless a test's flags set another. On a busy machine, a request can take
/// longer than the production default.
const PATIENT_TIMEOUT: (&str, &str) = ("PONTOON_REQUEST_TIMEOUT", "60s");

/// A cluster of server processes.
///
/// Dropping it kills them, and fails the test if a server has crashed or exited unexpectedly, or if
/// the running replicas of a shard have different states.
pub struct Cluster {
    /// The processes are killed before their directory is deleted.
    servers: Vec<Server>,
    pub directory: TempDir,
    /// The command-line words that precede `serve`.
    program: Vec<String>,
    extra: Vec<String>,
    /// The default user's password, which is needed to compare the states.
    pub password: Option<&'static str>,
    compares_states: bool,
    pub watchdog: Watchdog,
}

struct Server {
    id: usize,
    port: u16,
    peer_port: u16,
    admin_port: u16,
    process: Option<Process>,
    /// Whether the server joined later, rather than being an initial member.
    joined: bool,
}

impl Cluster {
    /// Starts `count` servers with these additional flags, and waits for a leader.
    pub fn start(count: usize, extra: &[&str]) -> Cluster {
        Cluster::start_some(count, count, extra)
    }

    /// Starts the first `count` of `total` servers. The others can [join](Cluster::join) them.
    pub fn start_some(count: usize, total: usize, extra: &[&str]) -> Cluster {
        let mut cluster = Cluster::stopped(count, total, extra);
        for id in 1..=count {
            cluster.restart(id);
        }
        cluster.await_leader();
        cluster
    }

    /// Prepares `total` servers, of which the first `count` are initial members, and starts none.
    pub fn stopped(count: usize, total: usize, extra: &[&str]) -> Cluster {
        let server = |id| Server {
            id,
            port: free_port(),
            peer_port: free_port(),
            admin_port: free_port(),
            process: None,
            joined: id > count,
        };
        let servers = (1..=total).map(server).collect();
        let extra = extra.iter().map(|flag| flag.to_string()).collect();
        let (directory, watchdog) = (data_directory(), Watchdog::start());
        fs::write(directory.path().join("secret"), "0123456789abcdef").unwrap();
        let program = vec![env!("CARGO_BIN_EXE_pontoon").to_string()];
        Cluster { directory, servers, program, extra, password: None, compares_states: true, watchdog }
    }

    /// Skips the comparison of states at the end of the test.
    pub fn skip_final_comparison(&mut self, reason: &str) {
        assert!(!reason.is_empty(), "say why the replicas can't be compared");
        self.compares_states = false;
    }

    /// Changes the command that runs `pontoon` for servers that are started later.
    pub fn set_program(&mut self, command: &str) {
        self.program = command.split(' ').map(String::from).collect();
    }

    /// Changes the additional flags for servers that are started later.
    pub fn set_flags(&mut self, extra: &[&str]) {
        self.extra = extra.iter().map(|flag| flag.to_string()).collect();
    }

    /// Starts a stopped server.
    pub fn restart(&mut self, id: usize) {
        if self.servers[id - 1].joined {
            return self.join(id);
        }
        let initial_members = self.servers.iter().filter(|server| !server.joined);
        self.restart_among(id, initial_members.map(|server| (server.id, server.peer_port)).collect());
    }

    /// Starts a server that joins the cluster, unless it's already a member.
    pub fn join(&mut self, id: usize) {
        self.servers[id - 1].joined = true;
        let others = self.servers.iter().filter(|server| server.id != id && server.process.is_some());
        let others: Vec<String> = others.map(|server| format!("127.0.0.1:{}", server.peer_port)).collect();
        self.spawn(id, &["--join", &others.join(",")]);
    }

    /// Moves a stopped server to other ports.
    pub fn relocate(&mut self, id: usize) {
        let server = &mut self.servers[id - 1];
        assert!(server.process.is_none(), "server {id} is running");
        (server.port, server.peer_port, server.admin_port) = (free_port(), free_port(), free_port());
    }

    /// Deletes the data of a stopped server.
    pub fn delete_data(&self, id: usize) {
        fs::remove_dir_all(self.data(id)).unwrap();
    }

    /// Starts a stopped server with these members, each with its peer port.
    pub fn restart_among(&mut self, id: usize, members: Vec<(usize, u16)>) {
        let members: Vec<String> =
            members.iter().map(|(id, port)| format!("{id}=127.0.0.1:{port}")).collect();
        self.spawn(id, &["--id", &id.to_string(), "--cluster", &members.join(",")]);
    }

    /// Starts a stopped server with these membership flags.
    pub fn spawn(&mut self, id: usize, membership: &[&str]) {
        let log = self.directory.path().join(format!("server-{id}.log"));
        let log = File::options().create(true).append(true).open(log).unwrap();
        let data = self.data(id);
        let server = &mut self.servers[id - 1];
        assert!(server.process.is_none(), "server {id} is running");
        let process = Process::spawn(
            // The server stops when this process exits, even if the watchdog kills it.
            Command::new(&self.program[0])
                .args(&self.program[1..])
                .args(["serve", "--stop-on-stdin-eof"])
                .args(["--data", data.to_str().unwrap()])
                .args(["--secret-file", self.directory.path().join("secret").to_str().unwrap()])
                .args(["--listen", &format!("127.0.0.1:{}", server.port)])
                .args(["--peer-listen", &format!("127.0.0.1:{}", server.peer_port)])
                .args(["--admin-listen", &format!("127.0.0.1:{}", server.admin_port)])
                .args(membership)
                .args(&self.extra)
                .envs([PATIENT_TIMEOUT])
                // Flush timing must not depend on how much memory this machine has.
                .env("PONTOON_STORE_BYTES", "192MiB")
                // Most production servers have several, which a small machine wouldn't test.
                .env("PONTOON_NETWORK_THREADS", "2")
                // With the default, each start would fill 32 MiB of log files with zeros.
                .env("PONTOON_SNAPSHOT_LOG_BYTES", "16MiB")
                .stdin(Stdio::piped())
                .stdout(Stdio::null())
                .stderr(log),
        );
        server.process = Some(process);
    }

    /// Kills a server with SIGKILL.
    pub fn kill(&mut self, id: usize) {
        drop(self.servers[id - 1].process.take().expect("the server runs"));
    }

    pub fn kill_all(&mut self) {
        self.running().into_iter().for_each(|id| self.kill(id));
    }

    pub fn restart_all(&mut self) {
        self.ids().into_iter().for_each(|id| self.restart(id));
    }

    /// Pauses a server with SIGSTOP, and waits until all of its threads have stopped. Until then,
    /// some of them may still answer.
    pub fn pause(&self, id: usize) {
        self.process(id).signal(Signal::SIGSTOP);
        let pid = self.pid(id);
        let status = waitpid(pid, Some(WaitPidFlag::WUNTRACED));
        assert_eq!(status, Ok(WaitStatus::Stopped(pid, Signal::SIGSTOP)));
    }

    /// Resumes a paused server.
    pub fn resume(&self, id: usize) {
        self.process(id).signal(Signal::SIGCONT);
    }

    /// Stops a server with SIGTERM. Returns its exit status and the time that it took.
    pub fn terminate(&mut self, id: usize) -> (ExitStatus, Duration) {
        let mut process = self.servers[id - 1].process.take().expect("the server runs");
        let started = Instant::now();
        process.signal(Signal::SIGTERM);
        (process.wait(), started.elapsed())
    }

    /// Returns the exit status of a server that has stopped by itself.
    pub fn try_end(&mut self, id: usize) -> Option<ExitStatus> {
        let process = &mut self.servers[id - 1].process;
        let status = process.as_mut().expect("the server runs").try_wait()?;
        *process = None;
        Some(status)
    }

    /// Waits until a server stops by itself, and returns its exit status.
    pub fn await_end(&mut self, id: usize) -> ExitStatus {
        eventually(|| self.try_end(id))
            .unwrap_or_else(|| panic!("server {id} doesn't stop\n{}", self.log(id)))
    }

    /// Waits until a server has aborted with this panic message, and deletes its log so that the
    /// panic doesn't fail the test.
    pub fn await_panic(&mut self, id: usize, message: &str) {
        self.await_log(id, message);
        self.servers[id - 1].process.take().expect("the server runs").await_abort();
        fs::remove_file(self.path(&format!("server-{id}.log"))).unwrap();
    }

    pub fn port(&self, id: usize) -> u16 {
        self.servers[id - 1].port
    }

    pub fn peer_port(&self, id: usize) -> u16 {
        self.servers[id - 1].peer_port
    }

    pub fn admin_port(&self, id: usize) -> u16 {
        self.servers[id - 1].admin_port
    }

    pub fn pid(&self, id: usize) -> Pid {
        self.process(id).pid()
    }

    fn process(&self, id: usize) -> &Process {
        self.servers[id - 1].process.as_ref().expect("the server runs")
    }

    /// Returns the ids of the running servers.
    pub fn running(&self) -> Vec<usize> {
        self.servers.iter().filter(|server| server.process.is_some()).map(|server| server.id).collect()
    }

    pub fn ids(&self) -> Vec<usize> {
        self.servers.iter().map(|server| server.id).collect()
    }

    /// Returns the path of a file in the cluster's directory.
    pub fn path(&self, name: &str) -> PathBuf {
        self.directory.path().join(name)
    }

    /// Returns a server's data directory.
    pub fn data(&self, id: usize) -> PathBuf {
        self.path(&format!("data-{id}"))
    }

    /// Returns a server's client address.
    pub fn address(&self, id: usize) -> String {
        format!("127.0.0.1:{}", self.port(id))
    }

    /// Returns the client addresses of all servers.
    pub fn addresses(&self) -> Vec<String> {
        self.ids().into_iter().map(|id| self.address(id)).collect()
    }

    /// Runs a `pontoon` subcommand against all servers.
    pub fn run(&self, args: &[&str]) -> Ended {
        run(&[args, &["--servers", &self.addresses().join(",")]].concat())
    }

    /// Runs a `pontoon` subcommand against one server.
    pub fn run_at(&self, id: usize, args: &[&str]) -> Ended {
        run(&[args, &["--servers", &self.address(id)]].concat())
    }

    /// Connects to a server as soon as it accepts connections.
    pub fn connect(&self, id: usize) -> Connection {
        eventually(|| Connection::open(self.port(id)).ok())
            .unwrap_or_else(|| panic!("server {id} does not accept connections\n{}", self.log(id)))
    }

    /// Returns the fields of a server's `INFO raft`, or `None` if it's unreachable.
    pub fn raft_info(&self, id: usize) -> Option<BTreeMap<String, String>> {
        let mut connection = Connection::open(self.port(id)).ok()?;
        let Reply::Bytes(text) = connection.try_call(&["INFO", "raft"])? else { return None };
        let text = String::from_utf8(text.to_vec()).unwrap();
        let lines = text.lines().filter_map(|line| line.split_once(':'));
        Some(lines.map(|(name, value)| (name.to_string(), value.to_string())).collect())
    }

    pub fn figure(&self, id: usize, name: &str) -> Option<u64> {
        self.raft_info(id)?.get(name)?.parse().ok()
    }

    /// Polls until the condition holds. A failure shows the logs of all servers.
    #[track_caller]
    pub fn wait_until(&self, event: &str, mut condition: impl FnMut() -> bool) {
        assert!(eventually(|| condition().then_some(())).is_some(), "not in time: {event}\n{}", self.logs());
    }

    /// Waits until a server's log contains this text.
    #[track_caller]
    pub fn await_log(&self, id: usize, text: &str) {
        self.wait_until(&format!("server {id} says {text:?}"), || self.log(id).contains(text));
    }

    /// Returns whether a server has one blocked client.
    pub fn has_blocked_client(&self, id: usize) -> bool {
        format!("{:?}", self.connect(id).call(&["INFO", "clients"])).contains("blocked_clients:1")
    }

    /// Waits for a leader, and returns the one with the highest term.
    pub fn await_leader(&self) -> usize {
        eventually(|| {
            let leads = |id: &usize| {
                let info = self.raft_info(*id)?;
                (info["raft_role"] == "leader").then(|| (info["raft_term"].parse::<u64>().unwrap(), *id))
            };
            self.running().iter().filter_map(leads).max().map(|(_, id)| id)
        })
        .unwrap_or_else(|| panic!("there is no leader\n{}", self.logs()))
    }

    /// Returns the members as a server knows them, each with its id and role.
    pub fn members(&self, id: usize) -> Option<Vec<(i64, String)>> {
        digests::members(&Connection::open(self.port(id)).ok()?.try_call(&["PONTOON", "MEMBERS"])?)
    }

    /// Waits until a server knows these members, all of which vote.
    pub fn await_voters(&self, id: usize, voters: &[i64]) {
        let wanted: Vec<_> = voters.iter().map(|voter| (*voter, "voter".to_string())).collect();
        let reached = eventually(|| self.members(id).filter(|members| *members == wanted));
        reached.unwrap_or_else(|| panic!("members {:?}, not {voters:?}\n{}", self.members(id), self.logs()));
    }

    /// Waits until a server has applied everything committed so far.
    pub fn await_caught_up(&self, id: usize) {
        let committed = self.figure(self.await_leader(), "raft_commit_index");
        self.await_applied(id, committed.expect("the leader runs"));
    }

    /// Waits until a server has applied the log up to this index.
    pub fn await_applied(&self, id: usize, index: u64) {
        let applied = || self.figure(id, "raft_applied_index").filter(|applied| *applied >= index);
        eventually(applied).unwrap_or_else(|| panic!("server {id} doesn't catch up\n{}", self.logs()));
    }

    /// Waits until the running replicas of each shard have applied the same entries, and compares
    /// their states. Returns one digest per shard.
    pub fn assert_states_equal(&self) -> Vec<Digest> {
        let ports = Vec::from_iter(self.running().into_iter().map(|id| self.port(id)));
        digests::compare(&ports, self.password).unwrap_or_else(|error| panic!("{error}\n{}", self.logs()))
    }

    pub fn log(&self, id: usize) -> String {
        fs::read_to_string(self.directory.path().join(format!("server-{id}.log"))).unwrap_or_default()
    }

    pub fn logs(&self) -> String {
        self.ids().iter().map(|id| format!("--- server {id}\n{}", self.log(*id))).collect()
    }
}

impl Drop for Cluster {
    #[expect(clippy::print_stdout, reason = "explains a failed test")]
    fn drop(&mut self) {
        if thread::panicking() {
            // The logs are about to be deleted.
            return println!("{}", self.logs());
        }
        assert_no_panic(&self.logs());
        for id in self.running() {
            assert_eq!(self.try_end(id), None, "server {id} exited unexpectedly:\n{}", self.log(id));
            self.resume(id);
        }
        if self.compares_states && self.running().len() > 1 {
            self.watchdog.reset();
            self.assert_states_equal();
        }
    }
}

/// The only server of its cluster. Dropping it kills it.
pub struct SingleServer {
    process: Process,
    pub port: u16,
}

impl SingleServer {
    /// Starts the server of this data directory, with additional flags.
    pub fn start(data: &Path, extra: &[&str]) -> SingleServer {
        SingleServer::start_at("127.0.0.1", free_port(), data, extra)
    }

    pub fn start_at(host: &str, port: u16, data: &Path, extra: &[&str]) -> SingleServer {
        SingleServer::spawn(pontoon(&[]), host, port, data, extra)
    }

    /// Like [`SingleServer::start`], with another `pontoon` binary.
    pub fn start_program(program: &str, data: &Path) -> SingleServer {
        SingleServer::spawn(Command::new(program), "127.0.0.1", free_port(), data, &[])
    }

    fn spawn(mut command: Command, host: &str, port: u16, data: &Path, extra: &[&str]) -> SingleServer {
        let process = Process::spawn(
            command
                .args(["serve", "--stop-on-stdin-eof", "--data", data.to_str().unwrap()])
                .args(["--listen", &format!("{host}:{port}")])
                .args(["--peer-listen", &format!("127.0.0.1:{}", free_port())])
                .args(extra)
                .envs([PATIENT_TIMEOUT])
                .stdin(Stdio::piped()),
        );
        SingleServer { process, port }
    }

    /// Executes a command as soon as the server becomes leader.
    pub fn call(&self, args: &[&str]) -> Reply {
        let executed = || match Connection::open(self.port).ok()?.try_call(args)? {
            Reply::Error(why) if why.starts_with("NOREPLICAS") => None,
            reply => Some(reply),
        };
        eventually(executed).expect("the server answers")
    }

    /// Waits until the server has stopped by itself.
    pub fn stop(mut self) {
        assert!(self.process.wait().success());
    }
}
