//! Helpers for running `pontoon` and other programs.

use std::{
    os::unix::process::ExitStatusExt,
    path::Path,
    process::{Child, ChildStdout, Command, ExitStatus},
    thread,
};

use nix::{
    sys::signal::{Signal, kill},
    unistd::Pid,
};

use super::eventually;

pub fn pontoon(args: &[&str]) -> Command {
    let mut command = Command::new(env!("CARGO_BIN_EXE_pontoon"));
    command.args(args);
    command
}

/// Copies `pontoon` into `directory` with one letter of the `WRONGTYPE` error changed, like a
/// release that forgot a feature level. Returns the copy's path.
pub fn binary_with_changed_error(directory: &Path) -> String {
    let copy = directory.join("changed-pontoon").display().to_string();
    // If this process wrote the file, another test's child could inherit it, and keep it "busy".
    let script =
        r#"LC_ALL=C sed 's/Operation against a key/operation against a key/g' "$0" >"$1" && chmod +x "$1""#;
    Ended::of(Command::new("sh").args(["-c", script, env!("CARGO_BIN_EXE_pontoon"), &copy])).expect(0, &[]);
    copy
}

/// Runs `pontoon` to completion.
pub fn run(args: &[&str]) -> Ended {
    Ended::of(&mut pontoon(args))
}

/// A command's exit code and output.
#[derive(Debug)]
pub struct Ended {
    /// The exit code, or -1 if the process was killed by a signal.
    pub code: i32,
    pub stdout: String,
    pub stderr: String,
}

impl Ended {
    /// Runs a command to completion.
    pub fn of(command: &mut Command) -> Ended {
        let output = command.output().unwrap();
        let [stdout, stderr] =
            [output.stdout, output.stderr].map(|text| String::from_utf8_lossy(&text).into_owned());
        assert!(!is_crash(output.status), "{command:?} crashed with {}:\n{stderr}", output.status);
        Ended { code: output.status.code().unwrap_or(-1), stdout, stderr }
    }

    /// Returns stdout, followed by stderr.
    pub fn text(&self) -> String {
        format!("{}{}", self.stdout, self.stderr)
    }

    /// Asserts the exit code, and that the output contains all these parts.
    #[track_caller]
    pub fn expect(&self, code: i32, parts: &[&str]) -> &Ended {
        let text = self.text();
        let has_parts = parts.iter().all(|part| text.contains(part));
        assert!(self.code == code && has_parts, "not {code} with {parts:?}, but {}:\n{text}", self.code);
        self
    }
}

/// A child process, which is killed with SIGKILL when it's dropped.
///
/// The test fails if the process crashes, or if it exits without the test waiting for that.
pub struct Process {
    child: Child,
    command_line: String,
    is_reaped: bool,
}

impl Process {
    pub fn spawn(command: &mut Command) -> Process {
        Process { child: command.spawn().unwrap(), command_line: format!("{command:?}"), is_reaped: false }
    }

    pub fn pid(&self) -> Pid {
        Pid::from_raw(self.child.id() as i32)
    }

    pub fn signal(&self, signal: Signal) {
        kill(self.pid(), signal).unwrap();
    }

    /// Whether the test has seen the exit status.
    pub fn is_reaped(&self) -> bool {
        self.is_reaped
    }

    pub fn take_stdout(&mut self) -> ChildStdout {
        self.child.stdout.take().expect("stdout is a pipe")
    }

    /// Closes stdin, and waits for the process to exit.
    pub fn wait(&mut self) -> ExitStatus {
        self.child.wait().unwrap();
        self.try_wait().expect("the process has exited")
    }

    /// Kills a process that may have exited by itself, which dropping it doesn't allow.
    pub fn kill(mut self) {
        self.child.kill().unwrap();
        self.wait();
    }

    /// Waits for a crash that the test has provoked.
    pub fn await_abort(mut self) {
        let status = eventually(|| self.child.try_wait().unwrap()).expect("the process ends");
        self.is_reaped = true;
        assert_eq!(status.signal(), Some(Signal::SIGABRT as i32));
    }

    /// Returns the exit status, or `None` if the process is still running.
    pub fn try_wait(&mut self) -> Option<ExitStatus> {
        let status = self.child.try_wait().unwrap()?;
        self.is_reaped = true;
        assert!(!is_crash(status) || thread::panicking(), "{} crashed with {status}", self.command_line);
        Some(status)
    }
}

impl Drop for Process {
    fn drop(&mut self) {
        if self.is_reaped {
            return;
        }
        let was_running = self.try_wait().is_none();
        self.child.kill().unwrap();
        let status = self.wait();
        let was_killed = was_running && status.signal() == Some(Signal::SIGKILL as i32);
        assert!(was_killed || thread::panicking(), "{} ended unexpectedly with {status}", self.command_line);
    }
}

/// Whether a process was ended by a signal that tests don't send. A panic raises SIGABRT.
fn is_crash(status: ExitStatus) -> bool {
    let sent = [Signal::SIGKILL, Signal::SIGTERM, Signal::SIGINT].map(|signal| signal as i32);
    status.signal().is_some_and(|signal| !sent.contains(&signal))
}

/// Fails if a log reports a panic. The exit status alone would miss a server that was killed just
/// before it could abort, or that crashed while `pontoon up` was stopping it.
#[track_caller]
pub fn assert_no_panic(log: &str) {
    assert!(!log.contains(" panicked at "), "a server panicked:\n{log}");
}
