//! Linux-specific process statistics and tuning. The rest of Pontoon runs on any Unix.
//!
//! Other systems are supported for development only. There, the Linux statistics are `None` and the
//! tuning functions do nothing.

#![deny(missing_docs, clippy::missing_errors_doc)]

#[cfg_attr(target_os = "linux", path = "linux.rs")]
#[cfg_attr(not(target_os = "linux"), path = "other.rs")]
mod system;

use std::time::Duration;

use nix::sys::time::TimeSpec;
pub use system::{
    ThreadClock, allocated_bytes, boot_id, disk_written_bytes, evict_from_page_cache, limit_unacknowledged,
    limit_unsent, open_files, peak_resident_bytes, resident_bytes, return_large_blocks, shorten_time_slice,
    thread_sleeps,
};

/// Returns the machine's physical memory, in bytes.
pub fn machine_memory_bytes() -> u64 {
    #[expect(unsafe_code, reason = "reads a figure of the C library")]
    let figure = |name| u64::try_from(unsafe { libc::sysconf(name) }).expect("Unix has this figure");
    figure(libc::_SC_PHYS_PAGES) * figure(libc::_SC_PAGESIZE)
}

/// Returns the machine's physical memory or this process's cgroup limit, whichever is lower, in
/// bytes.
pub fn usable_memory_bytes() -> u64 {
    machine_memory_bytes().min(system::memory_limit_bytes().unwrap_or(u64::MAX))
}

/// Returns the time since the machine booted. Unlike an `Instant`, it includes suspends.
pub fn uptime() -> Duration {
    let mut time = libc::timespec { tv_sec: 0, tv_nsec: 0 };
    #[expect(unsafe_code, reason = "the C library only writes the time")]
    let code = unsafe { libc::clock_gettime(system::UPTIME_CLOCK, &raw mut time) };
    assert_eq!(code, 0, "every supported system has this clock");
    TimeSpec::from(time).into()
}

/// Returns the machine's host name, or `None` if it's unavailable.
pub fn host_name() -> Option<String> {
    let mut name = [0u8; 256];
    #[expect(unsafe_code, reason = "the C library writes at most the given number of bytes")]
    let code = unsafe { libc::gethostname(name.as_mut_ptr().cast(), name.len()) };
    let name = std::ffi::CStr::from_bytes_until_nul(&name).ok()?;
    (code == 0).then(|| name.to_string_lossy().into_owned())
}

/// Returns the id of the user who owns the files that this process creates.
pub fn effective_user_id() -> u32 {
    #[expect(unsafe_code, reason = "the call has no arguments, and never fails")]
    unsafe {
        libc::geteuid()
    }
}

/// Asks the CPU to load a value into its cache, without waiting for it or following its pointers.
/// Does nothing except on x86-64.
#[inline]
pub fn prefetch<T: ?Sized>(value: &T) {
    #[cfg(target_arch = "x86_64")]
    for offset in (0..size_of_val(value)).step_by(64) {
        use std::arch::x86_64::{_MM_HINT_T0, _mm_prefetch};
        #[expect(unsafe_code, reason = "every x86-64 CPU has this instruction, and it never faults")]
        unsafe {
            _mm_prefetch::<_MM_HINT_T0>(std::ptr::from_ref(value).cast::<i8>().wrapping_add(offset));
        }
    }
    #[cfg(not(target_arch = "x86_64"))]
    let _ = value;
}
