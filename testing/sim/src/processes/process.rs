//! A server's process, its directory and its ports.

use std::{
    fs::{self, File},
    io,
    net::{Ipv4Addr, TcpListener},
    path::{Path, PathBuf},
    process::{Child, Command, ExitStatus, Stdio},
    sync::atomic::{AtomicU16, Ordering},
};

/// A server that can be killed and started again. Dropping it kills the process. If this program is
/// killed, the process stops as well, because its stdin ends.
#[derive(Debug)]
pub(super) struct Process {
    /// Port for clients.
    pub(super) port: u16,
    pub(super) peer_port: u16,
    binary: PathBuf,
    flags: Vec<String>,
    log: PathBuf,
    child: Option<Child>,
}

impl Process {
    /// Prepares a server, with its data and its log in `directory`. Ids start at 1.
    pub(super) fn new(binary: &Path, directory: &Path, id: usize) -> io::Result<Process> {
        let (port, peer_port) = (free_port()?, free_port()?);
        let flags = vec![
            "serve".to_string(),
            "--network-threads=2".to_string(),
            "--stop-on-stdin-eof".to_string(),
            format!("--id={id}"),
            format!("--data={}", directory.join(format!("data-{id}")).display()),
            format!("--listen=127.0.0.1:{port}"),
            format!("--peer-listen=127.0.0.1:{peer_port}"),
        ];
        let log = directory.join(format!("server-{id}.log"));
        Ok(Process { port, peer_port, binary: binary.to_path_buf(), flags, log, child: None })
    }

    pub(super) fn add_flags(&mut self, flags: &[String]) {
        self.flags.extend_from_slice(flags);
    }

    /// Starts the process unless it's already running.
    pub(super) fn start(&mut self) -> io::Result<()> {
        if self.child.is_none() {
            let log = File::options().create(true).append(true).open(&self.log)?;
            let mut command = Command::new(&self.binary);
            // Clear the environment, so that only flags can change settings.
            command.args(&self.flags).env_clear();
            self.child = Some(command.stdin(Stdio::piped()).stdout(Stdio::null()).stderr(log).spawn()?);
        }
        Ok(())
    }

    /// Kills the process (SIGKILL) if it's running.
    pub(super) fn kill(&mut self) {
        if let Some(mut child) = self.child.take() {
            // An error means that the process has already exited.
            let _ = child.kill();
            let _ = child.wait();
        }
    }

    /// Asks the process to stop, and returns it.
    pub(super) fn release(&mut self) -> Option<Child> {
        let mut child = self.child.take()?;
        drop(child.stdin.take());
        Some(child)
    }

    /// The exit status, if the process has exited on its own.
    pub(super) fn has_ended(&mut self) -> Option<ExitStatus> {
        self.child.as_mut()?.try_wait().ok()?
    }

    pub(super) fn id(&self) -> Option<u32> {
        Some(self.child.as_ref()?.id())
    }

    pub(super) fn log(&self) -> String {
        fs::read_to_string(&self.log).unwrap_or_default()
    }
}

impl Drop for Process {
    fn drop(&mut self) {
        self.kill();
    }
}

/// Finds a free port below the ephemeral range. Programs that run at the same time start their
/// search at different ports.
fn free_port() -> io::Result<u16> {
    static NEXT: AtomicU16 = AtomicU16::new(0);
    let first = (std::process::id() % 400) as u16 * 50;
    for _ in 0..20_000 {
        let port = 10_000 + (first + NEXT.fetch_add(1, Ordering::Relaxed)) % 20_000;
        if TcpListener::bind((Ipv4Addr::LOCALHOST, port)).is_ok() {
            return Ok(port);
        }
    }
    Err(io::Error::other("no port between 10000 and 30000 is free"))
}
