//! The open-file limit. A server that reaches it can't open its next log file and has to stop.

use nix::sys::resource::{Resource, getrlimit, setrlimit};

/// File descriptors reserved for log files, tables and peer connections.
const RESERVED: u64 = 1024;

/// Raises this process's limit of open files, so that `connections_max` clients can connect.
/// Returns how many can connect: fewer if the system's hard limit is too low.
pub fn raise_limit(connections_max: usize) -> usize {
    let (soft, hard) = getrlimit(Resource::RLIMIT_NOFILE).expect("a process can read its limits");
    let wanted = connections_max as u64 + RESERVED;
    if soft >= wanted {
        return connections_max;
    }
    let raised = wanted.min(hard);
    // Some systems allow less than the hard limit.
    let allowed = setrlimit(Resource::RLIMIT_NOFILE, raised, hard).map_or(soft, |()| raised);
    connections_max.min(connections(allowed))
}

/// Logs that fewer clients can connect than `--connections-max` asks for.
pub fn warn_of_limit(connections_max: usize, wanted: usize) {
    tracing::warn!(
        connections_max,
        wanted,
        "fewer clients can connect than configured: raise the hard open-file limit (ulimit -Hn, \
         LimitNOFILE=), or lower --connections-max"
    );
}

/// Returns how many connections an open-file limit allows. Even with a low limit, connections get
/// half of the descriptors.
fn connections(files: u64) -> usize {
    files.saturating_sub(RESERVED).max(files / 2) as usize
}
