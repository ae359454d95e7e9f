//! The Linux implementation: statistics from `/proc`, and kernel and glibc tuning.

use std::{fs, io, mem::MaybeUninit, os::fd::AsFd, path::Path, time::Duration};

use nix::{
    fcntl::{PosixFadviseAdvice, posix_fadvise},
    sys::{
        prctl,
        resource::{UsageWho, getrusage},
        time::TimeSpec,
        wait::{WaitStatus, waitpid},
    },
    unistd::{ForkResult, fork},
};
use socket2::SockRef;

pub(crate) const UPTIME_CLOCK: libc::clockid_t = libc::CLOCK_BOOTTIME;

/// The shortest time slice that `sched_setattr` grants.
const TIME_SLICE_NS_MIN: u64 = 100_000;

/// The CPU clock of one thread, which any thread of the process can read.
#[derive(Debug, Clone, Copy)]
pub struct ThreadClock(libc::clockid_t);

impl ThreadClock {
    /// Returns the calling thread's clock, without a system call.
    pub fn current() -> Option<ThreadClock> {
        let mut id = 0;
        #[expect(unsafe_code, reason = "the calling thread is alive, and the C library only writes the id")]
        let code = unsafe { libc::pthread_getcpuclockid(libc::pthread_self(), &raw mut id) };
        (code == 0).then_some(ThreadClock(id))
    }

    /// Returns the CPU time that the thread has used, or `None` if the thread has exited.
    pub fn read(self) -> Option<Duration> {
        let mut time = libc::timespec { tv_sec: 0, tv_nsec: 0 };
        #[expect(unsafe_code, reason = "the C library only writes the time")]
        let code = unsafe { libc::clock_gettime(self.0, &raw mut time) };
        (code == 0).then(|| TimeSpec::from(time).into())
    }
}

/// Returns bytes that differ between machines, and after every boot.
///
/// # Errors
///
/// Fails if `/proc/sys` isn't mounted.
pub fn boot_id() -> io::Result<Vec<u8>> {
    fs::read("/proc/sys/kernel/random/boot_id")
}

/// Returns this process's resident set size (RSS), in bytes.
pub fn resident_bytes() -> Option<u64> {
    Some(figure("/proc/self/status", "VmRSS:")? * 1024)
}

/// The heap and stacks of this process in bytes, whether resident or swapped out.
pub fn allocated_bytes() -> Option<u64> {
    Some((figure("/proc/self/status", "RssAnon:")? + figure("/proc/self/status", "VmSwap:")?) * 1024)
}

/// The highest value of [`resident_bytes`] so far.
pub fn peak_resident_bytes() -> Option<u64> {
    Some(figure("/proc/self/status", "VmHWM:")? * 1024)
}

/// Returns the number of bytes that this process has written to disk.
pub fn disk_written_bytes() -> Option<u64> {
    figure("/proc/self/io", "write_bytes:")
}

/// Returns the number of open file descriptors, including sockets.
pub fn open_files() -> Option<usize> {
    fs::read_dir("/proc/self/fd").ok().map(Iterator::count)
}

/// Returns the calling thread's count of voluntary context switches, such as waits for disk I/O.
pub fn thread_sleeps() -> Option<i64> {
    getrusage(UsageWho::RUSAGE_THREAD).ok().map(|usage| usage.voluntary_context_switches())
}

/// Sets `TCP_USER_TIMEOUT`, so the kernel closes the connection if sent data goes unacknowledged
/// for `limit`.
///
/// # Errors
///
/// Fails if the socket isn't a TCP socket.
pub fn limit_unacknowledged(socket: &impl AsFd, limit: Duration) -> io::Result<()> {
    SockRef::from(socket).set_tcp_user_timeout(Some(limit))
}

/// Makes a TCP socket refuse writes while about `bytes` are waiting to be sent. Data in flight
/// doesn't count. This is best effort.
pub fn limit_unsent(socket: &impl AsFd, bytes: u32) {
    let _ = SockRef::from(socket).set_tcp_notsent_lowat(bytes);
}

/// Drops a synced file from the page cache, so that the next read hits the disk. This is best
/// effort.
pub fn evict_from_page_cache(file: &fs::File) {
    let _ = posix_fadvise(file, 0, 0, PosixFadviseAdvice::POSIX_FADV_DONTNEED);
}

/// Makes glibc return freed blocks of at least `bytes` to the kernel, instead of retaining blocks
/// of up to 32 MiB. Also disables transparent huge pages for this process.
pub fn return_large_blocks(bytes: usize) {
    #[cfg(target_env = "gnu")]
    {
        let bytes = i32::try_from(bytes).expect("the limit is a small number");
        #[expect(unsafe_code, reason = "changes a setting of the C library")]
        let done = unsafe { libc::mallopt(libc::M_MMAP_THRESHOLD, bytes) };
        debug_assert_eq!(done, 1, "the C library has this setting");
    }
    // A kernel without this setting has no transparent huge pages.
    let _ = prctl::set_thp_disable(true);
}

/// Asks for the shortest time slice, with which the calling thread runs as soon as it's woken,
/// instead of waiting for another thread's slice to end. Its share of the CPU stays the same.
///
/// Linux ignores this before 6.12, and a scheduling policy that the operator has chosen is kept.
/// So is the time slice, if a seccomp filter forbids the request.
pub fn shorten_time_slice() {
    let has_filter = figure("/proc/thread-self/status", "Seccomp:") != Some(0);
    if !has_filter || survives(request_short_slice) {
        request_short_slice();
    }
}

/// Tries system calls in a child process, because a seccomp filter may kill their caller, as
/// systemd's does by default, and a process can't read its own filter. `calls` must be
/// async-signal-safe.
fn survives(calls: fn()) -> bool {
    #[expect(unsafe_code, reason = "the child only makes system calls, and runs no exit handlers")]
    match unsafe { fork() } {
        Ok(ForkResult::Child) => {
            // A core dump would contain the parent's secrets.
            let _ = prctl::set_dumpable(false);
            calls();
            unsafe { libc::_exit(0) }
        }
        Ok(ForkResult::Parent { child }) => matches!(waitpid(child, None), Ok(WaitStatus::Exited(_, 0))),
        Err(_) => false,
    }
}

fn request_short_slice() {
    let is_normal = |own: &libc::sched_attr| own.sched_policy == libc::SCHED_OTHER.cast_unsigned();
    if let Some(own) = scheduling().filter(is_normal) {
        let attributes = libc::sched_attr { sched_runtime: TIME_SLICE_NS_MIN, ..own };
        #[expect(unsafe_code, reason = "the kernel only reads the attributes, which state their size")]
        unsafe {
            libc::syscall(libc::SYS_sched_setattr, 0, &raw const attributes, 0);
        }
    }
}

/// Returns the calling thread's scheduling attributes, unless a sandbox hides them.
fn scheduling() -> Option<libc::sched_attr> {
    let mut attributes = MaybeUninit::<libc::sched_attr>::zeroed();
    let bytes = size_of_val(&attributes);
    #[expect(unsafe_code, reason = "the kernel writes at most this size, and all fields are integers")]
    unsafe {
        let code = libc::syscall(libc::SYS_sched_getattr, 0, attributes.as_mut_ptr(), bytes, 0);
        (code == 0).then(|| attributes.assume_init())
    }
}

pub(crate) fn memory_limit_bytes() -> Option<u64> {
    group_limit_bytes(Path::new("/sys/fs/cgroup"), &fs::read_to_string("/proc/self/cgroup").ok()?)
}

/// Returns the lowest memory limit among these cgroups (v1 or v2) and their ancestors. In a
/// container, the cgroup may be mounted at the root even though its path is longer.
fn group_limit_bytes(mount: &Path, groups: &str) -> Option<u64> {
    let limit_of = |line: &str| {
        let (directory, file, group) = match line.split_once(':')?.1.split_once(":/")? {
            ("", group) => ("", "memory.max", group),
            ("memory", group) => ("memory", "memory.limit_in_bytes", group),
            _ => return None,
        };
        let read = |group| fs::read_to_string(mount.join(directory).join(group).join(file)).ok();
        Path::new(group).ancestors().filter_map(|group| read(group)?.trim().parse::<u64>().ok()).min()
    };
    groups.lines().filter_map(limit_of).min()
}

/// Reads a named number from a `/proc` file with one `name: value` pair per line.
fn figure(file: &str, name: &str) -> Option<u64> {
    let text = fs::read_to_string(file).ok()?;
    text.lines().find_map(|line| line.strip_prefix(name))?.split_whitespace().next()?.parse().ok()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_lowest_limit_of_a_cgroup_and_its_ancestors_applies() {
        let mount = tempfile::tempdir().expect("a directory");
        for (file, limit) in [
            ("system.slice/pontoon.service/memory.max", "max\n"),
            ("system.slice/memory.max", "2000\n"),
            ("memory/memory.limit_in_bytes", "1000\n"),
        ] {
            let path = mount.path().join(file);
            fs::create_dir_all(path.parent().expect("it's in a directory")).expect("a directory");
            fs::write(path, limit).expect("a file");
        }
        let limit = |groups| group_limit_bytes(mount.path(), groups);
        assert_eq!(limit("0::/system.slice/pontoon.service\n"), Some(2000));
        assert_eq!(limit("5:cpu:/system.slice\n4:memory:/docker/1f\n0::/\n"), Some(1000));
        assert_eq!([limit("0::/user.slice\n"), limit("")], [None, None]);
    }

    #[test]
    fn transparent_huge_pages_are_turned_off() {
        return_large_blocks(1 << 20);
        assert_eq!(prctl::get_thp_disable(), Ok(true));
    }

    #[test]
    fn a_short_time_slice_leaves_the_priority_alone() {
        let Some(before) = scheduling() else { return };
        shorten_time_slice();
        let after = scheduling().expect("it has worked before");
        assert_eq!((after.sched_policy, after.sched_nice), (before.sched_policy, before.sched_nice));
        // Older kernels report no slice.
        if before.sched_runtime > 0 && before.sched_policy == libc::SCHED_OTHER.cast_unsigned() {
            assert_eq!(after.sched_runtime, TIME_SLICE_NS_MIN);
        }
    }

    #[test]
    fn total_memory_matches_what_the_kernel_reports() {
        assert_eq!(Some(crate::machine_memory_bytes() / 1024), figure("/proc/meminfo", "MemTotal:"));
    }
}
