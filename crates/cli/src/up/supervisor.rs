//! Starts, restarts and stops the server processes.

use std::{
    collections::BTreeMap,
    env,
    ffi::OsString,
    fmt,
    fs::{self, File},
    io::{self, Read, Seek, SeekFrom},
    os::unix::process::{CommandExt, ExitStatusExt},
    path::{Path, PathBuf},
    process::{Child, Command, ExitStatus, Stdio},
    sync::Arc,
    thread,
    time::{Duration, Instant},
};

use nix::{
    sys::signal::{Signal, kill},
    unistd::Pid,
};
use pontoon_cli_support::terminal::failure::FAILED;

use super::{directory::Directory, login::OwnLogin, plan::Plan};

/// The pause before the first restart. The pause doubles after each start in which the server
/// didn't reply.
const RESTART_PAUSE_MIN: Duration = Duration::from_secs(1);
const RESTART_PAUSE_MAX: Duration = Duration::from_secs(60);
/// Number of consecutive failed starts after which a server is abandoned, unless the cluster has
/// been ready before.
const FAILED_STARTS_MAX: u32 = 5;
/// How long the servers have to stop before they are killed.
/// Tested by `cli/tests/up.rs: a_server_that_does_not_stop_is_killed`.
const STOP_TIMEOUT: Duration = Duration::from_secs(10);
/// Number of bytes that are read from the end of a log to find its last line.
const LOG_TAIL_BYTES: u64 = 4096;
/// Size above which a log is rotated when its server starts.
const LOG_BYTES_MAX: u64 = 64 << 20;

/// Environment variables that servers don't inherit, because `pontoon up` decides these settings.
const ENVIRONMENT_OF_FLAGS: &[&str] = &[
    "PONTOON_CONFIG",
    "PONTOON_ID",
    "PONTOON_DATA",
    "PONTOON_LISTEN",
    "PONTOON_PEER_LISTEN",
    "PONTOON_ADMIN_LISTEN",
    "PONTOON_CLUSTER",
    "PONTOON_CLUSTER_NAME",
    "PONTOON_JOIN",
    "PONTOON_SHARD",
    "PONTOON_FOR_SPLIT",
    "PONTOON_STANDBY",
    "PONTOON_PEERS",
    "PONTOON_NO_NEW_CLUSTER",
    "PONTOON_ADVERTISE",
    "PONTOON_ADVERTISE_CLIENT",
    "PONTOON_STANDBY",
    "PONTOON_PASSWORD_FILE",
    "PONTOON_SECRET",
    "PONTOON_SECRET_FILE",
];

#[derive(Debug, thiserror::Error)]
#[error("cannot start server {node}: {error}")]
pub struct SpawnError {
    node: u64,
    error: io::Error,
}

#[derive(Debug)]
pub enum Event {
    Died {
        node: u64,
        /// The exit code or signal.
        how: String,
        last_line: Option<String>,
        /// The pause before the restart. `None`: the server isn't restarted.
        restarts_after: Option<Duration>,
    },
    Restarted {
        node: u64,
    },
    /// The restart failed. The supervisor will try again.
    NotRestarted {
        error: SpawnError,
    },
}

/// The processes of all servers. Dropping the supervisor closes their stdin, which stops them.
#[derive(Debug)]
pub struct Supervisor {
    members: BTreeMap<u64, Member>,
    executable: PathBuf,
    restart: bool,
}

#[derive(Debug)]
struct Member {
    args: Vec<std::ffi::OsString>,
    password: Option<String>,
    login: Arc<OwnLogin>,
    log: PathBuf,
    state: State,
    /// Whether the server has replied since its last start.
    replied: bool,
    failed_starts: u32,
}

#[derive(Debug)]
enum State {
    /// The server is waiting for its turn to start. See [`Supervisor::start_due`].
    Early,
    /// The handle keeps the server's stdin open. If `pontoon up` dies, stdin ends, and the server
    /// stops.
    Running(Child),
    /// The server is restarted at this time.
    Pausing {
        until: Instant,
    },
    Dead,
}

/// The command line of a server. It depends on whether the server still has its data.
fn serve_args(node: u64, plan: &Plan, directory: &mut Directory) -> io::Result<Vec<OsString>> {
    let start_mode = directory.start_mode(node).map_err(io::Error::other)?;
    Ok(plan.serve_args(node, directory.cluster_name(), &directory.secret_file(), start_mode))
}

impl Supervisor {
    pub fn start(plan: &Plan, directory: &mut Directory, restart: bool) -> Result<Supervisor, SpawnError> {
        let executable = env::current_exe().map_err(|error| SpawnError { node: 1, error })?;
        let mut supervisor = Supervisor { members: BTreeMap::new(), executable, restart };
        for node in plan.ids() {
            let member = Member {
                args: serve_args(node, plan, directory).map_err(|error| SpawnError { node, error })?,
                password: plan.password.clone(),
                login: plan.login.clone(),
                log: plan.log(node),
                state: State::Early,
                replied: false,
                failed_starts: 0,
            };
            supervisor.members.insert(node, member);
        }
        supervisor.start_due(directory)?;
        Ok(supervisor)
    }

    /// Starts the servers that have never run and aren't waiting for a later split.
    ///
    /// New servers join one at a time, so that the cluster assigns ids that match their numbers.
    pub fn start_due(&mut self, directory: &Directory) -> Result<(), SpawnError> {
        let mut another_is_joining = false;
        for (&node, member) in &mut self.members {
            if member.replied || matches!(member.state, State::Dead) || directory.is_early(node) {
                continue;
            }
            let needs_id = directory.needs_id(node);
            if matches!(member.state, State::Early) && !(needs_id && another_is_joining) {
                member.spawn(&self.executable).map_err(|error| SpawnError { node, error })?;
            }
            another_is_joining |= needs_id;
        }
        Ok(())
    }

    /// Restarts dead servers, and returns the events since the last call. If the cluster
    /// `was_ready`, its servers are restarted even after many failures.
    pub fn poll(
        &mut self,
        now: Instant,
        was_ready: bool,
        plan: &Plan,
        directory: &mut Directory,
    ) -> Vec<Event> {
        let mut events = Vec::new();
        for (&node, member) in &mut self.members {
            match &mut member.state {
                State::Running(child) => {
                    // An error means that there's no such process any more.
                    if let Some(status) = child.try_wait().unwrap_or(Some(ExitStatus::default())) {
                        let died = member.died(node, status, now, was_ready, self.restart);
                        events.push(died);
                    }
                }
                State::Pausing { until } if *until <= now => {
                    let spawned = serve_args(node, plan, directory).and_then(|args| {
                        member.args = args;
                        member.spawn(&self.executable)
                    });
                    match spawned {
                        Ok(()) => events.push(Event::Restarted { node }),
                        Err(error) => {
                            member.failed_starts += 1;
                            member.state =
                                State::Pausing { until: now + restart_pause(member.failed_starts) };
                            events.push(Event::NotRestarted { error: SpawnError { node, error } });
                        }
                    }
                }
                State::Early | State::Pausing { .. } | State::Dead => {}
            }
        }
        events
    }

    /// Records that a server has replied.
    pub fn on_reply(&mut self, node: u64) {
        if let Some(member) = self.members.get_mut(&node) {
            member.replied = true;
            member.failed_starts = 0;
        }
    }

    pub fn is_running(&self, node: u64) -> bool {
        self.pid(node).is_some()
    }

    /// Whether a server has a process, or will have one again.
    pub fn is_alive(&self, node: u64) -> bool {
        self.members.get(&node).is_some_and(|member| !matches!(member.state, State::Dead))
    }

    pub fn pid(&self, node: u64) -> Option<u32> {
        match &self.members.get(&node)?.state {
            State::Running(child) => Some(child.id()),
            State::Early | State::Pausing { .. } | State::Dead => None,
        }
    }

    /// Kills all servers, even frozen ones, and waits for them to exit.
    pub fn kill(self) {
        for member in self.members.into_values() {
            if let State::Running(mut child) = member.state {
                kill_and_wait(&mut child);
            }
        }
    }

    /// Stops all servers. Returns those that had to be killed.
    pub fn stop(mut self) -> Vec<u64> {
        let mut running = BTreeMap::new();
        for (node, member) in &mut self.members {
            if let State::Running(child) = std::mem::replace(&mut member.state, State::Dead) {
                terminate(&child);
                running.insert(*node, child);
            }
        }
        let deadline = Instant::now() + STOP_TIMEOUT;
        while !running.is_empty() && Instant::now() < deadline {
            running.retain(|_, child| matches!(child.try_wait(), Ok(None)));
            thread::sleep(Duration::from_millis(10));
        }
        running.values_mut().for_each(kill_and_wait);
        running.into_keys().collect()
    }
}

impl Member {
    fn spawn(&mut self, executable: &PathBuf) -> io::Result<()> {
        rotate(&self.log)?;
        let log = File::options().create(true).append(true).open(&self.log)?;
        let mut command = Command::new(executable);
        command.args(&self.args).stdin(Stdio::piped()).stdout(log.try_clone()?).stderr(log);
        // In its own process group, a server doesn't receive the SIGINT of Ctrl-C. This process
        // does, and stops the servers.
        command.process_group(0);
        for name in ENVIRONMENT_OF_FLAGS {
            command.env_remove(name);
        }
        if let Some(password) = &self.password {
            command.env("PONTOON_PASSWORD", password);
        }
        command.envs([self.login.variable()]);
        self.state = State::Running(command.spawn()?);
        self.replied = false;
        Ok(())
    }

    fn died(&mut self, node: u64, status: ExitStatus, now: Instant, was_ready: bool, restart: bool) -> Event {
        if !self.replied {
            self.failed_starts += 1;
        }
        // A corrupt file or an invalid setting would stop the server again.
        let refused = !self.replied && status.code() == Some(FAILED.into());
        let give_up = refused || !was_ready && self.failed_starts >= FAILED_STARTS_MAX;
        let restarts_after = (restart && !give_up).then(|| restart_pause(self.failed_starts));
        self.state = restarts_after.map_or(State::Dead, |pause| State::Pausing { until: now + pause });
        let last_line = if status.code().is_some() { last_line(&self.log) } else { None };
        Event::Died { node, how: how(status).to_string(), last_line, restarts_after }
    }
}

/// Returns the pause after this number of consecutive failed starts.
fn restart_pause(failed_starts: u32) -> Duration {
    let doublings = failed_starts.saturating_sub(1).min(16);
    RESTART_PAUSE_MAX.min(RESTART_PAUSE_MIN * (1 << doublings))
}

fn kill_and_wait(child: &mut Child) {
    // An error means that the process has just ended.
    let _ = child.kill();
    let _ = child.wait();
}

fn terminate(child: &Child) {
    let pid = i32::try_from(child.id()).expect("process ids are positive 32-bit numbers");
    // The process hasn't been waited for, so its id isn't reused. An error means that the process
    // has ended.
    let _ = kill(Pid::from_raw(pid), Signal::SIGTERM);
}

fn how(status: ExitStatus) -> impl fmt::Display {
    match (status.code(), status.signal()) {
        (Some(code), _) => format!("exit code {code}"),
        (None, Some(number)) => match Signal::try_from(number) {
            Ok(signal) => format!("killed by {signal}"),
            Err(_) => format!("killed by signal {number}"),
        },
        (None, None) => "ended".to_string(),
    }
}

/// Renames a full log to `*.old`, and so replaces the previous `*.old`.
fn rotate(log: &Path) -> io::Result<()> {
    match fs::metadata(log) {
        Ok(metadata) if metadata.len() >= LOG_BYTES_MAX => fs::rename(log, old_log(log)),
        // A missing log is created later.
        _ => Ok(()),
    }
}

fn old_log(log: &Path) -> PathBuf {
    log.with_extension("log.old")
}

/// Returns the last line of a log without the prefix `pontoon: `.
fn last_line(path: &Path) -> Option<String> {
    let mut log = File::open(path).ok()?;
    let length = log.metadata().ok()?.len();
    log.seek(SeekFrom::Start(length.saturating_sub(LOG_TAIL_BYTES))).ok()?;
    let mut tail = Vec::new();
    log.take(LOG_TAIL_BYTES).read_to_end(&mut tail).ok()?;
    let tail = String::from_utf8_lossy(&tail);
    let line = tail.lines().rev().find(|line| !line.trim().is_empty())?;
    Some(line.trim_start_matches("pontoon: ").to_string())
}

#[cfg(test)]
mod tests {
    use std::io::Write;

    use super::*;

    #[test]
    fn the_exit_status_of_a_process_is_described() {
        assert_eq!(how(ExitStatus::from_raw(1 << 8)).to_string(), "exit code 1");
        assert_eq!(how(ExitStatus::from_raw(9)).to_string(), "killed by SIGKILL");
    }

    #[test]
    fn the_restart_delay_grows_to_a_minute() {
        let seconds = [0, 1, 2, 3, 6, 7, u32::MAX].map(|failed| restart_pause(failed).as_secs());
        assert_eq!(seconds, [1, 1, 2, 4, 32, 60, 60]);
    }

    #[test]
    fn the_last_nonblank_line_is_used() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("log");
        assert_eq!(last_line(&path), None);
        fs::write(&path, "first\npontoon: the directory is corrupt\n\n").unwrap();
        assert_eq!(last_line(&path).as_deref(), Some("the directory is corrupt"));
    }

    #[test]
    fn only_the_end_of_a_log_is_read() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("log");
        fs::write(&path, "").unwrap();
        // A sparse file that is too large to fit in memory.
        let mut log = File::options().append(true).open(&path).unwrap();
        log.set_len(1 << 40).unwrap();
        log.write_all(b"\npontoon: the port is in use\n").unwrap();
        assert_eq!(last_line(&path).as_deref(), Some("the port is in use"));
    }

    #[test]
    fn a_full_log_is_rotated_when_a_server_starts() {
        let dir = tempfile::tempdir().unwrap();
        let log = dir.path().join("server-1.log");
        rotate(&log).unwrap();
        for (length, kept) in [(LOG_BYTES_MAX - 1, true), (LOG_BYTES_MAX, false)] {
            File::create(&log).unwrap().set_len(length).unwrap();
            rotate(&log).unwrap();
            assert_eq!((log.exists(), old_log(&log).exists()), (kept, !kept), "{length} bytes");
        }
    }
}
