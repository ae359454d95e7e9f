//! Figures of this process from the operating system, or 0 if the system can't tell.

use std::{fs, path::Path, time::Duration};

use nix::sys::{
    resource::{Resource, UsageWho, getrlimit, getrusage},
    time::{TimeVal, TimeValLike},
};

/// Processor time of all threads.
#[derive(Debug, Clone, Copy)]
pub(crate) struct ProcessorTime {
    pub(crate) user: Duration,
    pub(crate) system: Duration,
}

pub(crate) fn processor_time() -> ProcessorTime {
    let usage = getrusage(UsageWho::RUSAGE_SELF).expect("a process may ask about itself");
    let duration = |time: TimeVal| Duration::from_micros(time.num_microseconds().cast_unsigned());
    ProcessorTime { user: duration(usage.user_time()), system: duration(usage.system_time()) }
}

pub(crate) fn resident_bytes() -> u64 {
    figure_bytes("/proc/self/status", "VmRSS:")
}

pub(crate) fn peak_resident_bytes() -> u64 {
    figure_bytes("/proc/self/status", "VmHWM:")
}

pub(crate) fn machine_memory_bytes() -> u64 {
    figure_bytes("/proc/meminfo", "MemTotal:")
}

/// The memory of the machine, or the limit of this process's control group if that's lower.
pub(crate) fn usable_memory_bytes() -> u64 {
    let groups = fs::read_to_string("/proc/self/cgroup").unwrap_or_default();
    let limit = group_limit_bytes(Path::new("/sys/fs/cgroup"), &groups);
    machine_memory_bytes().min(limit.unwrap_or(u64::MAX))
}

/// The lowest memory limit of these control groups and their ancestors, in either version of the
/// interface. In a container, the group may be mounted at the root, although its path is longer.
fn group_limit_bytes(mount: &Path, groups: &str) -> Option<u64> {
    let limit_of = |line: &str| {
        let (folder, file, group) = match line.split_once(':')?.1.split_once(":/")? {
            ("", group) => ("", "memory.max", group),
            ("memory", group) => ("memory", "memory.limit_in_bytes", group),
            _ => return None,
        };
        let read = |group| fs::read_to_string(mount.join(folder).join(group).join(file)).ok();
        Path::new(group).ancestors().filter_map(|group| read(group)?.trim().parse::<u64>().ok()).min()
    };
    groups.lines().filter_map(limit_of).min()
}

fn figure_bytes(file: &str, name: &str) -> u64 {
    let status = fs::read_to_string(file).unwrap_or_default();
    let line = status.lines().find_map(|line| line.strip_prefix(name));
    let kilobytes = line.and_then(|line| line.trim().strip_suffix(" kB")?.trim().parse::<u64>().ok());
    kilobytes.unwrap_or(0) * 1024
}

pub(crate) fn disk_written_bytes() -> u64 {
    let io = fs::read_to_string("/proc/self/io").unwrap_or_default();
    let line = io.lines().find_map(|line| line.strip_prefix("write_bytes:"));
    line.and_then(|line| line.trim().parse().ok()).unwrap_or(0)
}

pub(crate) fn open_files() -> usize {
    fs::read_dir("/proc/self/fd").map_or(0, Iterator::count)
}

pub(crate) fn open_files_max() -> u64 {
    getrlimit(Resource::RLIMIT_NOFILE).map_or(0, |(soft, _)| soft)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_lowest_limit_of_a_group_and_its_ancestors_counts() {
        let mount = tempfile::tempdir().expect("a folder");
        for (file, limit) in [
            ("system.slice/pontoon.service/memory.max", "max\n"),
            ("system.slice/memory.max", "2000\n"),
            ("memory/memory.limit_in_bytes", "1000\n"),
        ] {
            let path = mount.path().join(file);
            fs::create_dir_all(path.parent().expect("it's in a folder")).expect("a folder");
            fs::write(path, limit).expect("a file");
        }
        let limit = |groups| group_limit_bytes(mount.path(), groups);
        assert_eq!(limit("0::/system.slice/pontoon.service\n"), Some(2000));
        assert_eq!(limit("5:cpu:/system.slice\n4:memory:/docker/1f\n0::/\n"), Some(1000));
        assert_eq!([limit("0::/user.slice\n"), limit("")], [None, None]);
    }
}
