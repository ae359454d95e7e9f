//! `pontoon reset-clock`: sets the cluster's time back.

use pontoon_cli_support::{
    args::CallArgs,
    remote::info::{self, ask_all},
    terminal::{failure::Failure, output},
};

use super::cluster::Cluster;

/// A reset is complete once the cluster's time is at most this far ahead.
const REMAINDER_MS: u64 = 1_000;

/// Sets the cluster's time back, and waits until the leader has done that.
pub fn reset(args: CallArgs) -> Result<(), Failure> {
    let mut cluster = Cluster::new(args)?;
    loop {
        cluster.call(&["PONTOON", "RESET-CLOCK"])?;
        let members = cluster.members()?.into_iter().map(|member| member.client).collect();
        let rows = ask_all(members, cluster.access());
        let leader = info::leader(rows.iter().filter_map(|(_, info)| info.as_ref().ok()));
        if leader.is_some_and(|leader| leader.clock_ahead_ms <= REMAINDER_MS) {
            break;
        }
        cluster.pause("no leader has confirmed the new time: see `pontoon status`")?;
    }
    // This entry follows the correction in the log. So the correction is committed afterward.
    cluster.call(&["PONTOON", "RESET-CLOCK"])?;
    output::print_line("the cluster's time is that of most servers' clocks");
    Ok(())
}
