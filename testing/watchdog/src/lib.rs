//! Fails tests that would otherwise report nothing: those that hang, and those that lack a tool.
//!
//! A test with threads, sockets or processes could hang. `cargo test` would wait forever, so the
//! test's fixture holds a [`Watchdog`]. A test that needs another program asks [`tools`] for it.

pub mod tools;

use std::{
    io::{Write, stderr},
    process::abort,
    sync::mpsc::{RecvTimeoutError, Sender, channel},
    thread,
    time::Duration,
};

/// Time limit for a test, or for each [step](Watchdog::reset) of a long one.
const LIMIT: Duration = Duration::from_secs(120);

/// Prints the test's name and ends the process if it's neither reset nor dropped in time.
#[derive(Debug)]
#[must_use]
pub struct Watchdog {
    resets: Sender<()>,
}

impl Watchdog {
    /// Starts the time limit of the test that runs on this thread.
    pub fn start() -> Watchdog {
        Watchdog::with_limit(LIMIT)
    }

    /// Restarts the timer, for tests with many steps.
    pub fn reset(&self) {
        self.resets.send(()).expect("the watchdog waits for this");
    }

    fn with_limit(limit: Duration) -> Watchdog {
        let test = thread::current().name().unwrap_or("a test").to_string();
        let (resets, received) = channel();
        thread::spawn(move || {
            let end = loop {
                if let Err(end) = received.recv_timeout(limit) {
                    break end;
                }
            };
            if end == RecvTimeoutError::Timeout {
                // `eprintln!` would be captured. An error here changes nothing.
                let _ = writeln!(stderr(), "\ntest {test} hangs: it made no progress for {limit:?}");
                abort();
            }
        });
        Watchdog { resets }
    }
}

#[cfg(test)]
mod tests {
    use std::{env, process::Command};

    use super::*;

    #[test]
    fn a_hung_test_is_reported_and_killed() {
        const HANGS: &str = "PONTOON_TEST_HANGS";
        if env::var_os(HANGS).is_some() {
            let watchdog = Watchdog::with_limit(Duration::from_millis(50));
            watchdog.reset();
            loop {
                thread::park();
            }
        }
        let name = "tests::a_hung_test_is_reported_and_killed";
        let this_program = env::current_exe().expect("a test is a program");
        let child = Command::new(this_program).args(["--exact", name]).env(HANGS, "1").output();
        let output = child.expect("the program starts");
        assert!(!output.status.success());
        let printed = String::from_utf8_lossy(&output.stderr);
        assert!(printed.contains(&format!("test {name} hangs")), "{printed}");
    }
}
