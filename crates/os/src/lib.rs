//! The figures and settings that only Linux has. All other code of Pontoon needs only Unix.
//!
//! On another system, a figure is `None`, and a setting has no effect. Such a system is for
//! development only.

#![deny(missing_docs, clippy::missing_errors_doc)]

#[cfg_attr(target_os = "linux", path = "linux.rs")]
#[cfg_attr(not(target_os = "linux"), path = "other.rs")]
mod system;

pub use system::{
    ThreadClock, allocated_bytes, disk_written_bytes, evict_from_page_cache, limit_unacknowledged,
    open_files, peak_resident_bytes, resident_bytes, return_large_blocks, thread_sleeps,
};

/// The machine's memory, in bytes.
pub fn machine_memory_bytes() -> u64 {
    #[expect(unsafe_code, reason = "reads a figure of the C library")]
    let figure = |name| u64::try_from(unsafe { libc::sysconf(name) }).expect("Unix has this figure");
    figure(libc::_SC_PHYS_PAGES) * figure(libc::_SC_PAGESIZE)
}

/// The machine's memory in bytes, or the limit of this process's control group if that's lower.
pub fn usable_memory_bytes() -> u64 {
    machine_memory_bytes().min(system::memory_limit_bytes().unwrap_or(u64::MAX))
}

/// The machine's host name. `None`: the system doesn't tell it.
pub fn host_name() -> Option<String> {
    let mut name = [0u8; 256];
    #[expect(unsafe_code, reason = "the C library writes at most the given number of bytes")]
    let code = unsafe { libc::gethostname(name.as_mut_ptr().cast(), name.len()) };
    let name = std::ffi::CStr::from_bytes_until_nul(&name).ok()?;
    (code == 0).then(|| name.to_string_lossy().into_owned())
}
