//! The core of a server: the loop that steps the replica, and the threads that do its disk work,
//! for one group.
//!
//! ```text
//!  client connections ─┐                            ┌─► log thread ─────── Persisted ─┐
//!  peer connections ───┴─► reactor ─► inbox ─► core ├─► apply thread ───── Applied ───┤
//!                             ▲                     ├─► read thread ────── ReadsDone ─┤
//!                             │                     ├─► log-read thread ── LogRead ───┤
//!                             │                     └─► peers                         │
//!                             └───────────────────────────────────────────────────────┘
//! ```
//!
//! - `inbox` decides which thread runs the core loop. `core_loop` is one iteration of it.
//! - `handle` connects the core with client connections, and with the threads that work for it.
//! - `log_thread`, `apply_thread` and `read_threads` wait for disks. `worker` is the loop that they
//!   share. `prefetcher` lets them wait for many records at once.
//! - `blocked_clients` has the clients that wait for data, and `subscribers` those that wait for
//!   messages. `notifier` informs both about applied log entries.
//! - `reads` decides which reads need a thread, and `read_execution` executes them there.
//!
//! The core loop never waits for a disk or a socket. An iteration takes all events that have
//! arrived (up to a limit) before it asks the replica for outputs. And a leader appends nothing
//! until its previous append is committed or on its own disk. So under load, many requests share
//! one fsync and one message. Without load, a request is processed immediately.

mod apply_thread;
mod backlog;
mod backups;
mod blocked_clients;
mod core_loop;
mod damaged_keys;
mod disk_space;
mod disk_timeout;
mod handle;
mod inbox;
mod log_thread;
mod notifier;
mod on_demand;
mod prefetcher;
mod read_execution;
mod read_threads;
mod reads;
mod snapshots;
mod subscribers;
mod worker;

use crossbeam_channel::Sender;

pub(crate) use self::disk_space::SpaceWatch;
pub(crate) use self::{
    apply_thread::{Applier, ApplyJob},
    backlog::Backlog,
    backups::pin_for_backups,
    blocked_clients::{BlockedClient, BlockedClients},
    core_loop::{Core, DiskThreads},
    damaged_keys::DamagedKeys,
    disk_timeout::{Disk, DiskTimeout, Disks},
    handle::{ClientHandle, connection_of, number_of},
    inbox::CoreLoop,
    log_thread::{LogFaults, LogReadJob, LogReader, LogWriter},
    notifier::{Notifier, SWITCH_MASTER},
    on_demand::digest,
    prefetcher::Prefetcher,
    read_threads::{LatestReader, LongReader, ReadJob},
    reads::ReadScheduler,
    snapshots::{PinnedViews, StagedSnapshots},
    subscribers::{Delivery, MAILBOX_BYTES_MAX, Subscribers, Subscription, Topic},
    worker::{Worker, perform_all},
};
pub use self::{
    backups::PinView,
    handle::{CoreHandle, SubmitError},
    inbox::{Event, Inbox},
    on_demand::OnDemand,
};

/// Reports failures that stop this server: a failed or hanging disk, or damaged data.
#[derive(Clone)]
pub(crate) struct Fatal(pub(crate) Sender<String>);

impl Fatal {
    /// Stops the server. Only the first report counts.
    pub(crate) fn report(&self, reason: impl std::fmt::Display) {
        tracing::error!(%reason, "stopping: the disk or the data on it has failed");
        let _ = self.0.try_send(reason.to_string());
    }
}
