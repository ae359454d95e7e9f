//! Command failures and exit codes.

use std::{
    fmt,
    io::{self, Write},
    process::ExitCode,
};

use super::output;

/// Exit code for a usage error, or a command that wasn't executed.
pub const FAILED: u8 = 1;
/// Exit code of `get` if there is no such key.
pub const NOT_FOUND: u8 = 2;
/// Exit code if a write may have been executed, or may be executed later.
pub const UNKNOWN: u8 = 3;

/// Exit code of `serve` if another start may succeed: a resource was missing or in use, or the
/// server failed while it ran. (`EX_TEMPFAIL` in `sysexits.h`.)
pub const TEMPORARY: u8 = 75;

/// A failed command: its exit code and a message for the user.
#[derive(Debug, PartialEq, Eq)]
pub struct Failure {
    code: u8,
    /// The message for stderr, or `None` if there is nothing more to print.
    message: Option<String>,
}

impl Failure {
    /// A failure with exit code 1.
    pub fn new(message: impl fmt::Display) -> Failure {
        Failure::with_code(FAILED, message)
    }

    /// A failure with the given exit code.
    pub fn with_code(code: u8, message: impl fmt::Display) -> Failure {
        Failure { code, message: Some(message.to_string()) }
    }

    /// A failure without a message, for commands that have already printed the reason.
    pub fn silent(code: u8) -> Failure {
        Failure { code, message: None }
    }

    /// The process exit code.
    pub fn code(&self) -> u8 {
        self.code
    }

    /// Prints the message with `print`. The returned failure has only the exit code, so
    /// [`report`](Failure::report) doesn't print the message again.
    pub fn reported_by(self, print: impl FnOnce(&str)) -> Failure {
        if let Some(message) = &self.message {
            print(&output::error_line(message));
        }
        Failure::silent(self.code)
    }

    /// Prints the message, if any, to stderr, for a command that goes on.
    pub fn print(self) {
        self.reported_by(|line| drop(io::stderr().write_all(line.as_bytes())));
    }

    /// Prints the message, if any, to stderr and returns the exit code.
    pub fn report(self) -> ExitCode {
        let code = ExitCode::from(self.code);
        self.print();
        code
    }
}

impl fmt::Display for Failure {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(self.message.as_deref().unwrap_or_default())
    }
}
