//! Messages to the service manager that started the server, such as systemd. Without a service
//! manager, nothing is sent.

use std::{
    io,
    os::fd::{FromRawFd, OwnedFd},
    sync::atomic::{AtomicBool, Ordering},
    time::{Duration, Instant},
};

use crossbeam_channel::{Receiver, never, tick};
pub use sd_notify::NotifyState;

/// Tells the service manager the state of this server. If that fails, the server continues, because
/// clients aren't affected.
pub fn notify(state: NotifyState<'_>) {
    if let Err(error) = sd_notify::notify(&[state]) {
        tracing::warn!(%error, "cannot notify the service manager");
    }
}

/// Takes the sockets that the service manager has passed to this process. Later calls get none.
pub fn take_sockets() -> io::Result<Vec<OwnedFd>> {
    static ARE_TAKEN: AtomicBool = AtomicBool::new(false);
    if ARE_TAKEN.swap(true, Ordering::Relaxed) {
        return Ok(Vec::new());
    }
    #[expect(unsafe_code, reason = "the descriptors are open, and have no other owner")]
    Ok(sd_notify::listen_fds()?.map(|descriptor| unsafe { OwnedFd::from_raw_fd(descriptor) }).collect())
}

/// Periodic keep-alives for the service manager's watchdog, which restarts the server if they stop.
pub struct Watchdog {
    /// Receives a message when the next keep-alive is due.
    pub due: Receiver<Instant>,
    /// If the core loop is delayed by this much, the server counts as stuck.
    delay_max: Duration,
}

impl Watchdog {
    pub fn new() -> Watchdog {
        match sd_notify::watchdog_enabled() {
            // A keep-alive is due three times in each timeout, so one may be late.
            Some(timeout) => Watchdog { due: tick(timeout / 3), delay_max: timeout / 3 },
            None => Watchdog { due: never(), delay_max: Duration::MAX },
        }
    }

    /// Sends a keep-alive, unless the core loop is stuck.
    pub fn send(&self, core_delay: Duration) {
        if core_delay < self.delay_max {
            notify(NotifyState::Watchdog);
        }
    }
}
