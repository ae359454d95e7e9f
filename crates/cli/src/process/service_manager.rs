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
        tracing::warn!(%error, "the service manager can't be notified");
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

/// Regular messages to the watchdog of the service manager. If they stop, the service manager
/// restarts the server.
pub struct SignsOfLife {
    /// Receives a message when the next sign of life is due.
    pub due: Receiver<Instant>,
    /// If the core loop is delayed by this much, the server counts as stuck.
    delay_max: Duration,
}

impl SignsOfLife {
    pub fn new() -> SignsOfLife {
        match sd_notify::watchdog_enabled() {
            // A sign of life is due three times in each timeout, so one may be late.
            Some(timeout) => SignsOfLife { due: tick(timeout / 3), delay_max: timeout / 3 },
            None => SignsOfLife { due: never(), delay_max: Duration::MAX },
        }
    }

    /// Sends a sign of life, unless the core loop is stuck.
    pub fn send(&self, core_delay: Duration) {
        if core_delay < self.delay_max {
            notify(NotifyState::Watchdog);
        }
    }
}
