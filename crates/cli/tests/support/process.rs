//! Helpers for running `pontoon` and other programs.

use std::process::{Child, Command};

use nix::{
    sys::signal::{Signal, kill},
    unistd::Pid,
};

pub fn pontoon(args: &[&str]) -> Command {
    let mut command = Command::new(env!("CARGO_BIN_EXE_pontoon"));
    command.args(args);
    command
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

/// A child process. Dropping it kills it with SIGKILL.
pub struct Process {
    pub child: Child,
}

impl Process {
    pub fn spawn(command: &mut Command) -> Process {
        Process { child: command.spawn().unwrap() }
    }

    pub fn pid(&self) -> Pid {
        Pid::from_raw(self.child.id() as i32)
    }

    pub fn signal(&self, signal: Signal) {
        kill(self.pid(), signal).unwrap();
    }
}

impl Drop for Process {
    fn drop(&mut self) {
        let _ = self.child.kill();
        let _ = self.child.wait();
    }
}
