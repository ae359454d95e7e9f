//! Delivers SIGINT and SIGTERM through a channel.

use std::{
    process,
    time::{Duration, Instant},
};

use crossbeam_channel::{Receiver, bounded};
use nix::sys::signal::{SigSet, Signal};
use pontoon_cli_support::terminal::failure::Failure;

use super::threads;

/// Exit code of an interrupted process: 128 + SIGINT.
const INTERRUPTED: i32 = 130;
/// A signal this soon after the first one is a duplicate: the program `timeout` signals its child,
/// and then the child's process group.
const DUPLICATE_MAX: Duration = Duration::from_millis(500);

/// Turns the first SIGINT or SIGTERM into a message. The second signal ends the process
/// immediately, with exit code 130.
///
/// Call this before you start any other thread. This function blocks both signals in the calling
/// thread, and in all threads that start later. Only the thread `pontoon-signals` receives the
/// signals. Child processes also start with blocked signals. That's fine for `pontoon serve`, which
/// calls this function, too.
pub fn listen() -> Result<Receiver<Signal>, Failure> {
    let mut set = SigSet::empty();
    set.add(Signal::SIGINT);
    set.add(Signal::SIGTERM);
    block(set)?;
    let (sender, received) = bounded(1);
    let wait = move || {
        let next = || set.wait().expect("sigwait refuses only invalid signal numbers");
        // Fails only if the process is ending already.
        let _ = sender.send(next());
        let first = Instant::now();
        loop {
            next();
            if first.elapsed() > DUPLICATE_MAX {
                break;
            }
        }
        exit_now()
    };
    threads::spawn("pontoon-signals", wait)?;
    Ok(received)
}

/// Blocks signals in this thread, and in all threads that start later.
pub fn block(set: SigSet) -> Result<(), Failure> {
    set.thread_block().map_err(|error| Failure::new(format_args!("cannot block signals: {error}")))
}

#[allow(clippy::disallowed_methods, reason = "the user doesn't want to wait for a clean end")]
fn exit_now() -> ! {
    process::exit(INTERRUPTED)
}
