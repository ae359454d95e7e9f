//! Handles SIGINT and SIGTERM, so that a command can finish its work before it exits.

use std::{
    process,
    sync::{Arc, Mutex, MutexGuard},
    time::{Duration, Instant},
};

use crossbeam_channel::{Receiver, bounded};
use nix::sys::signal::{SigSet, Signal, raise};
use pontoon_cli_support::terminal::failure::Failure;

use super::threads;

/// Exit code of an interrupted process: 128 + SIGINT.
pub const INTERRUPTED: u8 = 130;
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
    let set = Signal::SIGINT | Signal::SIGTERM;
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

/// Defers SIGINT and SIGTERM during a piece of work. Unlike [`listen`], this can be repeated, and
/// the signals keep their usual effect in between.
#[derive(Clone)]
pub struct Interrupts {
    deferral: Arc<Mutex<Deferral>>,
    cleanup: Arc<Mutex<Option<Cleanup>>>,
}

type Cleanup = Box<dyn FnOnce() + Send>;

#[derive(Debug, Clone, Copy)]
enum Deferral {
    Off,
    Waiting,
    /// A second signal ends the process immediately.
    Received(Signal, Instant),
}

impl Interrupts {
    /// Takes over both signals. As with [`listen`], call this before you start any other thread.
    pub fn start() -> Result<Interrupts, Failure> {
        let set = Signal::SIGINT | Signal::SIGTERM;
        block(set)?;
        let interrupts =
            Interrupts { deferral: Arc::new(Mutex::new(Deferral::Off)), cleanup: Arc::default() };
        let shared = interrupts.clone();
        threads::spawn("pontoon-signals", move || {
            loop {
                shared.on_signal(set.wait().expect("sigwait refuses only invalid signal numbers"));
            }
        })?;
        Ok(interrupts)
    }

    /// Sets a function to run before a SIGTERM that isn't deferred ends the process.
    pub fn before_termination(&self, cleanup: impl FnOnce() + Send + 'static) {
        *lock(&self.cleanup) = Some(Box::new(cleanup));
    }

    /// Runs `work`, and returns its result together with the signal that arrived meanwhile, if any.
    /// If calls are nested, the signal stays pending until the outermost one returns.
    pub fn defer<T>(&self, work: impl FnOnce() -> T) -> (T, Option<Signal>) {
        let is_outermost = matches!(*self.deferral(), Deferral::Off);
        if is_outermost {
            *self.deferral() = Deferral::Waiting;
        }
        let result = work();
        let mut deferral = self.deferral();
        let last = if is_outermost { std::mem::replace(&mut *deferral, Deferral::Off) } else { *deferral };
        match last {
            Deferral::Received(signal, _) => (result, Some(signal)),
            Deferral::Off | Deferral::Waiting => (result, None),
        }
    }

    /// Whether a signal is waiting for the current work to end.
    pub fn is_pending(&self) -> bool {
        matches!(*self.deferral(), Deferral::Received(..))
    }

    fn on_signal(&self, signal: Signal) {
        let mut deferral = self.deferral();
        match *deferral {
            Deferral::Off => {
                if signal == Signal::SIGTERM
                    && let Some(cleanup) = lock(&self.cleanup).take()
                {
                    cleanup();
                }
                // The signal is delivered while it's unblocked. The line editor may have a handler.
                let set = SigSet::from(signal);
                let delivered = raise(signal).and(set.thread_unblock()).and(set.thread_block());
                delivered.expect("these calls refuse only invalid signal numbers");
            }
            Deferral::Waiting => *deferral = Deferral::Received(signal, Instant::now()),
            Deferral::Received(_, first) if first.elapsed() > DUPLICATE_MAX => exit_now(),
            Deferral::Received(..) => {}
        }
    }

    fn deferral(&self) -> MutexGuard<'_, Deferral> {
        lock(&self.deferral)
    }
}

fn lock<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().expect("a panic aborts the process")
}

/// Blocks signals in this thread, and in all threads that start later.
pub fn block(set: SigSet) -> Result<(), Failure> {
    set.thread_block().map_err(|error| Failure::new(format_args!("cannot block signals: {error}")))
}

#[allow(clippy::disallowed_methods, reason = "the user doesn't want to wait for a clean end")]
fn exit_now() -> ! {
    process::exit(INTERRUPTED.into())
}
