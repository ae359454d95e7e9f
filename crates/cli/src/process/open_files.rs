//! The limit of open files. At that limit, a server can't open the next file of its log, and stops.

use nix::sys::resource::{Resource, getrlimit, setrlimit};

/// Number of open files that are reserved for other uses than client connections: log files,
/// tables, and connections to members.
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
        "fewer clients can connect: raise the hard limit of open files (ulimit -Hn, LimitNOFILE=), or lower --connections-max"
    );
}

/// Returns how many connections a limit of open files allows. If the limit is low, half of the
/// files may be connections.
fn connections(files: u64) -> usize {
    files.saturating_sub(RESERVED).max(files / 2) as usize
}
