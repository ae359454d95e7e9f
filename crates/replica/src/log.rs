//! This member's log: the in-memory tail, pending disk writes, and trimming.

mod disk_progress;
mod snapshot_views;
mod trim;
mod window;
mod write_queue;

pub(crate) use disk_progress::DiskProgress;
pub(crate) use snapshot_views::SnapshotViews;
pub use trim::flush_threshold;
pub(crate) use trim::{Follower, Trim};
pub(crate) use window::LogWindow;
pub(crate) use write_queue::{Released, WriteQueue};
