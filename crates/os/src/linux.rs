//! Linux: figures from `/proc`, and settings of the kernel and of glibc.

use std::{fs, io, os::fd::AsFd, path::Path, time::Duration};

use nix::{
    fcntl::{PosixFadviseAdvice, posix_fadvise},
    sys::{
        prctl,
        resource::{UsageWho, getrusage},
        time::TimeSpec,
    },
};
use socket2::SockRef;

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

/// The memory that this process has in use, in bytes.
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

/// The number of bytes that this process has written to disks.
pub fn disk_written_bytes() -> Option<u64> {
    figure("/proc/self/io", "write_bytes:")
}

/// The number of this process's open files and connections.
pub fn open_files() -> Option<usize> {
    fs::read_dir("/proc/self/fd").ok().map(Iterator::count)
}

/// How often the calling thread has slept, as it does for a disk.
pub fn thread_sleeps() -> Option<i64> {
    getrusage(UsageWho::RUSAGE_THREAD).ok().map(|usage| usage.voluntary_context_switches())
}

/// Makes the system close a TCP connection whose peer acknowledges nothing for this long.
///
/// # Errors
///
/// The socket isn't one of TCP.
pub fn limit_unacknowledged(socket: &impl AsFd, limit: Duration) -> io::Result<()> {
    SockRef::from(socket).set_tcp_user_timeout(Some(limit))
}

/// Makes the next read of a synced file go to its disk, if the file system allows that.
pub fn evict_from_page_cache(file: &fs::File) {
    let _ = posix_fadvise(file, 0, 0, PosixFadviseAdvice::POSIX_FADV_DONTNEED);
}

/// Makes freed memory go back to the system. The C library returns each block of at least this many
/// bytes, instead of keeping up to 32 MiB, and the process gets no transparent huge pages.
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

pub(crate) fn memory_limit_bytes() -> Option<u64> {
    group_limit_bytes(Path::new("/sys/fs/cgroup"), &fs::read_to_string("/proc/self/cgroup").ok()?)
}

/// The lowest memory limit of these control groups and their ancestors, in either version of the
/// interface. In a container, the group may be mounted at the root, although its path is longer.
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

/// Reads the number after a name, from a file with one name on each line.
fn figure(file: &str, name: &str) -> Option<u64> {
    let text = fs::read_to_string(file).ok()?;
    text.lines().find_map(|line| line.strip_prefix(name))?.split_whitespace().next()?.parse().ok()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_lowest_limit_of_a_group_and_its_ancestors_counts() {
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
    fn the_machine_has_the_memory_that_the_kernel_reports() {
        assert_eq!(Some(crate::machine_memory_bytes() / 1024), figure("/proc/meminfo", "MemTotal:"));
    }
}
