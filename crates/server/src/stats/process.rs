//! Process metrics that are available on any Unix. Platform-specific ones are in `pontoon_os`.

use std::time::Duration;

use nix::sys::{
    resource::{Resource, UsageWho, getrlimit, getrusage},
    time::{TimeVal, TimeValLike},
};

/// CPU time of all threads.
#[derive(Debug, Clone, Copy)]
pub(crate) struct CpuTime {
    pub(crate) user: Duration,
    pub(crate) system: Duration,
}

pub(crate) fn cpu_time() -> CpuTime {
    let usage = getrusage(UsageWho::RUSAGE_SELF).expect("a process may ask about itself");
    let duration = |time: TimeVal| Duration::from_micros(time.num_microseconds().cast_unsigned());
    CpuTime { user: duration(usage.user_time()), system: duration(usage.system_time()) }
}

pub(crate) fn open_files_max() -> u64 {
    getrlimit(Resource::RLIMIT_NOFILE).map_or(0, |(soft, _)| soft)
}
