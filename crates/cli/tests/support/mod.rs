//! Clusters of server processes, with temporary folders and free ports.

#![allow(unreachable_pub, reason = "a module of a test")]

pub mod proxy;
pub mod tokens;

use std::{
    collections::BTreeMap,
    fs::{self, File},
    io::{Read, Write},
    net::{SocketAddr, TcpStream},
    path::{Path, PathBuf},
    process::{Child, Command, Stdio},
    sync::atomic::{AtomicU16, Ordering},
    time::{Duration, Instant},
};

use bytes::BytesMut;
use nix::{
    sys::{
        signal::{Signal, kill},
        wait::{WaitPidFlag, WaitStatus, waitpid},
    },
    unistd::Pid,
};
use pontoon_resp::{Reply, ReplyLimits, ReplyParser, encode_request};
use pontoon_watchdog::Watchdog;
use socket2::{Domain, Socket, Type};
use tempfile::TempDir;

/// A cluster of server processes. Dropping it kills them.
pub struct Cluster {
    pub folder: TempDir,
    servers: Vec<Server>,
    extra: Vec<String>,
    pub watchdog: Watchdog,
}

struct Server {
    id: usize,
    port: u16,
    peer_port: u16,
    admin_port: u16,
    process: Option<Child>,
    /// Whether it has joined the cluster, and isn't a founder.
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

    /// Prepares `total` servers, of which the first `count` are founders, and starts none.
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
        let (folder, watchdog) = (tempfile::tempdir().unwrap(), Watchdog::start());
        std::fs::write(folder.path().join("secret"), "0123456789abcdef").unwrap();
        Cluster { folder, servers, extra, watchdog }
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
        let founders = self.servers.iter().filter(|server| !server.joined);
        self.restart_among(id, founders.map(|server| (server.id, server.peer_port)).collect());
    }

    /// Starts a server that asks the others for a place in the cluster, if it has none yet.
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
        std::fs::remove_dir_all(self.folder.path().join(format!("data-{id}"))).unwrap();
    }

    /// Starts a stopped server with these members, each with its peer port.
    pub fn restart_among(&mut self, id: usize, members: Vec<(usize, u16)>) {
        let members: Vec<String> =
            members.iter().map(|(id, port)| format!("{id}=127.0.0.1:{port}")).collect();
        self.spawn(id, &["--id", &id.to_string(), "--cluster", &members.join(",")]);
    }

    /// Starts a stopped server with these flags about its membership.
    pub fn spawn(&mut self, id: usize, membership: &[&str]) {
        let log = self.folder.path().join(format!("server-{id}.log"));
        let log = File::options().create(true).append(true).open(log).unwrap();
        let data = self.folder.path().join(format!("data-{id}"));
        let server = &mut self.servers[id - 1];
        assert!(server.process.is_none(), "server {id} is running");
        let process = Command::new(env!("CARGO_BIN_EXE_pontoon"))
            // The server stops when this process ends, even if a watchdog ends it.
            .args(["serve", "--stop-on-stdin-eof"])
            .args(["--data", data.to_str().unwrap()])
            .args(["--secret-file", self.folder.path().join("secret").to_str().unwrap()])
            .args(["--listen", &format!("127.0.0.1:{}", server.port)])
            .args(["--peer-listen", &format!("127.0.0.1:{}", server.peer_port)])
            .args(["--admin-listen", &format!("127.0.0.1:{}", server.admin_port)])
            .args(membership)
            .args(&self.extra)
            // The memory of this machine must not decide when a server flushes.
            .env("PONTOON_STORE_BYTES", "192MiB")
            .stdin(Stdio::piped())
            .stdout(Stdio::null())
            .stderr(log)
            .spawn()
            .unwrap();
        server.process = Some(process);
    }

    /// Kills a server with SIGKILL.
    pub fn kill(&mut self, id: usize) {
        let mut process = self.servers[id - 1].process.take().expect("the server runs");
        process.kill().unwrap();
        process.wait().unwrap();
    }

    /// Pauses a server with SIGSTOP, and waits until all of its threads have stopped. Until then,
    /// some of them may still answer.
    pub fn pause(&self, id: usize) {
        let pid = Pid::from_raw(self.pid(id) as i32);
        kill(pid, Signal::SIGSTOP).unwrap();
        let status = waitpid(pid, Some(WaitPidFlag::WUNTRACED));
        assert_eq!(status, Ok(WaitStatus::Stopped(pid, Signal::SIGSTOP)));
    }

    /// Lets a paused server continue.
    pub fn resume(&self, id: usize) {
        kill(Pid::from_raw(self.pid(id) as i32), Signal::SIGCONT).unwrap();
    }

    /// Stops a server with SIGTERM. Returns its exit status and the time that it took.
    pub fn terminate(&mut self, id: usize) -> (std::process::ExitStatus, Duration) {
        let mut process = self.servers[id - 1].process.take().expect("the server runs");
        let started = Instant::now();
        kill(Pid::from_raw(process.id() as i32), Signal::SIGTERM).unwrap();
        (process.wait().unwrap(), started.elapsed())
    }

    /// Returns the exit status of a server that has stopped by itself.
    pub fn try_end(&mut self, id: usize) -> Option<std::process::ExitStatus> {
        let process = &mut self.servers[id - 1].process;
        let status = process.as_mut().expect("the server runs").try_wait().unwrap()?;
        *process = None;
        Some(status)
    }

    /// Waits until a server stops by itself, and returns its exit status.
    pub fn await_end(&mut self, id: usize) -> std::process::ExitStatus {
        eventually(|| self.try_end(id))
            .unwrap_or_else(|| panic!("server {id} doesn't stop\n{}", self.log(id)))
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

    pub fn pid(&self, id: usize) -> u32 {
        self.servers[id - 1].process.as_ref().expect("the server runs").id()
    }

    pub fn runs(&self, id: usize) -> bool {
        self.servers[id - 1].process.is_some()
    }

    pub fn ids(&self) -> Vec<usize> {
        self.servers.iter().map(|server| server.id).collect()
    }

    /// Returns the client addresses of all servers.
    pub fn addresses(&self) -> Vec<String> {
        self.servers.iter().map(|server| format!("127.0.0.1:{}", server.port)).collect()
    }

    /// Connects to a server as soon as it accepts connections.
    pub fn connect(&self, id: usize) -> Connection {
        eventually(|| Connection::open(self.port(id)).ok())
            .unwrap_or_else(|| panic!("server {id} does not accept connections\n{}", self.log(id)))
    }

    /// Returns the fields of a server's `INFO raft`. `None`: the server can't be reached.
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

    /// Waits for a leader, and returns the one with the highest term.
    pub fn await_leader(&self) -> usize {
        eventually(|| {
            let leads = |id: &usize| {
                let info = self.raft_info(*id)?;
                (info["raft_role"] == "leader").then(|| (info["raft_term"].parse::<u64>().unwrap(), *id))
            };
            self.ids().iter().filter(|id| self.runs(**id)).filter_map(leads).max().map(|(_, id)| id)
        })
        .unwrap_or_else(|| panic!("there is no leader\n{}", self.logs()))
    }

    /// Returns the members as a server knows them, each with its id and role.
    pub fn members(&self, id: usize) -> Option<Vec<(i64, String)>> {
        let Reply::Array(rows) = Connection::open(self.port(id)).ok()?.try_call(&["PONTOON", "MEMBERS"])?
        else {
            return None;
        };
        let member = |row: &Reply| match row {
            Reply::Array(row) => match &row[..] {
                [Reply::Integer(id), Reply::Bytes(role), ..] => {
                    Some((*id, String::from_utf8_lossy(role).into_owned()))
                }
                _ => None,
            },
            _ => None,
        };
        rows.iter().map(member).collect()
    }

    /// Waits until a server knows these members, all of which vote.
    pub fn await_voters(&self, id: usize, voters: &[i64]) {
        let wanted: Vec<_> = voters.iter().map(|voter| (*voter, "voter".to_string())).collect();
        let reached = eventually(|| self.members(id).filter(|members| *members == wanted));
        reached.unwrap_or_else(|| panic!("members {:?}, not {voters:?}\n{}", self.members(id), self.logs()));
    }

    /// Waits until a server has applied all that is committed now.
    pub fn await_caught_up(&self, id: usize) {
        let committed = self.figure(self.await_leader(), "raft_commit_index");
        self.await_applied(id, committed.expect("the leader runs"));
    }

    /// Waits until a server has applied the log up to this index.
    pub fn await_applied(&self, id: usize, index: u64) {
        let applied = || self.figure(id, "raft_applied_index").filter(|applied| *applied >= index);
        eventually(applied).unwrap_or_else(|| panic!("server {id} doesn't catch up\n{}", self.logs()));
    }

    /// Waits until all running servers have applied the same entries, and compares their states.
    pub fn assert_states_equal(&self) {
        let digests = || {
            let running = self.ids().into_iter().filter(|id| self.runs(*id));
            let digest = |id| Connection::open(self.port(id)).ok()?.try_call(&["DEBUG", "DIGEST"]);
            running.map(digest).collect::<Option<Vec<Reply>>>()
        };
        let index = |digest: &Reply| format!("{digest:?}").split(':').next().map(str::to_string);
        let equal_index =
            || digests().filter(|digests| digests.iter().all(|digest| index(digest) == index(&digests[0])));
        let digests =
            eventually(equal_index).unwrap_or_else(|| panic!("the servers don't catch up\n{}", self.logs()));
        assert!(digests.iter().all(|digest| *digest == digests[0]), "states differ: {digests:?}");
        assert!(matches!(digests[0], Reply::Status(_) | Reply::Bytes(_)), "no digest: {digests:?}");
    }

    pub fn log(&self, id: usize) -> String {
        std::fs::read_to_string(self.folder.path().join(format!("server-{id}.log"))).unwrap_or_default()
    }

    pub fn logs(&self) -> String {
        self.ids().iter().map(|id| format!("--- server {id}\n{}", self.log(*id))).collect()
    }
}

impl Drop for Cluster {
    fn drop(&mut self) {
        for process in self.servers.iter_mut().filter_map(|server| server.process.as_mut()) {
            let _ = process.kill();
            let _ = process.wait();
        }
    }
}

/// The only server of its cluster. Dropping it kills it.
pub struct SingleServer {
    process: Child,
    pub port: u16,
}

impl SingleServer {
    /// Starts the server of this data folder, with additional flags.
    pub fn start(data: &Path, extra: &[&str]) -> SingleServer {
        SingleServer::start_at("127.0.0.1", free_port(), data, extra)
    }

    pub fn start_at(host: &str, port: u16, data: &Path, extra: &[&str]) -> SingleServer {
        let process = Command::new(env!("CARGO_BIN_EXE_pontoon"))
            .args(["serve", "--stop-on-stdin-eof", "--data", data.to_str().unwrap()])
            .args(["--listen", &format!("{host}:{port}")])
            .args(["--peer-listen", &format!("127.0.0.1:{}", free_port())])
            .args(extra)
            .stdin(Stdio::piped())
            .spawn()
            .unwrap();
        SingleServer { process, port }
    }

    /// Executes a command as soon as the server leads.
    pub fn call(&self, args: &[&str]) -> Reply {
        let executed = || match Connection::open(self.port).ok()?.try_call(args)? {
            Reply::Error(why) if why.starts_with("NOREPLICAS") => None,
            reply => Some(reply),
        };
        eventually(executed).expect("the server answers")
    }

    /// Waits until the server has stopped by itself.
    pub fn stop(mut self) {
        drop(self.process.stdin.take());
        assert!(self.process.wait().unwrap().success());
    }
}

impl Drop for SingleServer {
    fn drop(&mut self) {
        let _ = self.process.kill();
        let _ = self.process.wait();
    }
}

/// A RESP connection that waits for each reply.
pub struct Connection {
    socket: TcpStream,
    parser: ReplyParser,
    buffer: BytesMut,
}

impl Connection {
    pub fn open(port: u16) -> std::io::Result<Connection> {
        let address = ([127, 0, 0, 1], port).into();
        let socket = TcpStream::connect_timeout(&address, Duration::from_secs(1))?;
        socket.set_nodelay(true)?;
        socket.set_read_timeout(Some(Duration::from_secs(30)))?;
        // Errors quote keys and other names of any length.
        let limits =
            ReplyLimits { line_bytes_max: 128 << 20, elements_max: 1 << 24, ..ReplyLimits::default() };
        Ok(Connection { socket, parser: ReplyParser::new(limits), buffer: BytesMut::new() })
    }

    pub fn call(&mut self, args: &[&str]) -> Reply {
        self.try_call(args).unwrap_or_else(|| panic!("no reply to {args:?}"))
    }

    pub fn try_call(&mut self, args: &[impl AsRef<[u8]>]) -> Option<Reply> {
        let mut request = BytesMut::new();
        encode_request(args, &mut request);
        self.send(&request).ok()?;
        self.receive()
    }

    /// Changes how long [`receive`](Self::receive) waits.
    pub fn set_timeout(&self, timeout: Duration) {
        self.socket.set_read_timeout(Some(timeout)).unwrap();
    }

    pub fn send(&mut self, bytes: &[u8]) -> std::io::Result<()> {
        self.socket.write_all(bytes)
    }

    /// Waits for the server's next step, and returns whether it closes the connection.
    pub fn is_closed(&mut self) -> bool {
        let read = self.socket.read(&mut [0]);
        matches!(read.map_err(|error| error.kind()), Ok(0) | Err(std::io::ErrorKind::ConnectionReset))
    }

    /// Returns the next reply. `None`: the connection has ended, or was silent for 30 s.
    pub fn receive(&mut self) -> Option<Reply> {
        loop {
            if let Some(value) = self.parser.parse(&mut self.buffer).expect("the server speaks RESP") {
                return Some(value);
            }
            let mut chunk = [0; 64 << 10];
            match self.socket.read(&mut chunk) {
                Ok(0) | Err(_) => return None,
                Ok(n) => self.buffer.extend_from_slice(&chunk[..n]),
            }
        }
    }
}

/// Polls until there's a result, for a minute at most: test machines may be slow.
pub fn eventually<T>(mut poll: impl FnMut() -> Option<T>) -> Option<T> {
    let deadline = Instant::now() + Duration::from_secs(60);
    loop {
        if let Some(found) = poll() {
            return Some(found);
        }
        if Instant::now() >= deadline {
            return None;
        }
        std::thread::sleep(Duration::from_millis(20));
    }
}

/// Returns a free port that no other test of this process gets.
pub fn free_port() -> u16 {
    free_ports(1)
}

/// Returns the first of `count` consecutive free ports. The default peer ports, 1000 higher, are
/// free, too. Each process starts its search elsewhere, below the ports of outgoing connections.
pub fn free_ports(count: u16) -> u16 {
    static NEXT: AtomicU16 = AtomicU16::new(0);
    let start = (std::process::id() % 200) as u16 * 50;
    for _ in 0..10_000 {
        let number = (start + NEXT.fetch_add(count, Ordering::Relaxed)) % 10_000;
        // Every other thousand is left to the peer ports.
        let first = 10_000 + number / 1000 * 2000 + number % 1000;
        let fits = number % 1000 + count <= 1000;
        if fits && (first..first + count).all(|port| is_free(port) && is_free(port + 1000)) {
            return first;
        }
    }
    panic!("no free port");
}

/// Returns the files in a folder with this ending, the newest last.
pub fn files(folder: &Path, ending: &str) -> Vec<PathBuf> {
    let entries = fs::read_dir(folder).unwrap().map(|entry| entry.unwrap().path());
    let mut files: Vec<PathBuf> =
        entries.filter(|path| path.is_file() && path.to_str().unwrap().ends_with(ending)).collect();
    files.sort();
    files
}

/// Returns the folder with a stopped or running server's current state.
pub fn generation(data: &Path) -> PathBuf {
    let entries = fs::read_dir(data.join("state/1")).unwrap().map(|entry| entry.unwrap().path());
    entries.filter(|path| path.is_dir()).max().unwrap()
}

/// Returns the files to which a server's memtables were flushed.
pub fn tables(data: &Path) -> Vec<PathBuf> {
    files(&generation(data).join("tables"), "")
}

pub fn bulk(text: &str) -> Reply {
    Reply::Bytes(text.to_string().into())
}

/// Binds the port, but doesn't listen. A process that another test starts now holds a copy of the
/// socket for a moment: clients of the port's server could connect to that.
fn is_free(port: u16) -> bool {
    let socket = Socket::new(Domain::IPV4, Type::STREAM, None).unwrap();
    socket.set_reuse_address(true).unwrap();
    socket.bind(&SocketAddr::from(([127, 0, 0, 1], port)).into()).is_ok()
}
