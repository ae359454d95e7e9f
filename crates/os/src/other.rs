//! Stubs for systems other than Linux. See `linux.rs` for the documentation.

#![allow(missing_docs, clippy::missing_errors_doc, reason = "the documentation is built on Linux")]

use std::{fs, io, os::fd::AsFd, time::Duration};

/// On macOS, this clock keeps running during sleep.
pub(crate) const UPTIME_CLOCK: libc::clockid_t = libc::CLOCK_MONOTONIC;

#[derive(Debug, Clone, Copy)]
pub struct ThreadClock;

impl ThreadClock {
    pub fn current() -> Option<ThreadClock> {
        None
    }

    pub fn read(self) -> Option<Duration> {
        None
    }
}

pub fn boot_id() -> io::Result<Vec<u8>> {
    let output = std::process::Command::new("/usr/sbin/sysctl").args(["-n", "kern.boottime"]).output()?;
    if output.status.success() { Ok(output.stdout) } else { Err(io::ErrorKind::Unsupported.into()) }
}

pub fn resident_bytes() -> Option<u64> {
    None
}

pub fn allocated_bytes() -> Option<u64> {
    None
}

pub fn peak_resident_bytes() -> Option<u64> {
    None
}

pub fn disk_written_bytes() -> Option<u64> {
    None
}

pub fn open_files() -> Option<usize> {
    None
}

pub fn thread_sleeps() -> Option<i64> {
    None
}

/// Keepalive probes and Pontoon's own heartbeats still notice a silent peer.
pub fn limit_unacknowledged(_: &impl AsFd, _: Duration) -> io::Result<()> {
    Ok(())
}

pub fn limit_unsent(_: &impl AsFd, _: u32) {}

pub fn evict_from_page_cache(_: &fs::File) {}

pub fn return_large_blocks(_: usize) {}

pub fn shorten_time_slice() {}

pub(crate) fn memory_limit_bytes() -> Option<u64> {
    None
}
