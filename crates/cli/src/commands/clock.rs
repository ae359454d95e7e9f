//! `pontoon reset-clock`, and the warning of `pontoon status` that asks for it.

use super::{cluster::Cluster, status};
use crate::{
    args::CallArgs,
    remote::info::{self, Info},
    terminal::{failure::Failure, output},
};

/// `pontoon status` warns if the cluster's time is this far ahead, as does the alert
/// `PontoonClockWrong`.
const WARNING_MS: u64 = 10_000;
/// A reset is complete once the cluster's time is at most this far ahead.
const REMAINDER_MS: u64 = 1_000;

/// Sets the cluster's time back, and waits until the leader has done that.
pub fn reset(args: CallArgs) -> Result<(), Failure> {
    let access = args.client.access()?;
    let mut cluster = Cluster::new(args)?;
    loop {
        cluster.call(&["PONTOON", "RESET-CLOCK"])?;
        let members = cluster.members()?.into_iter().map(|member| member.client).collect();
        let rows = status::ask(members, &access);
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

/// Returns a line that says what to do, if the leader finds the cluster's time ahead.
pub fn warning(leader: &Info) -> Option<String> {
    let ahead = match leader.clock_ahead_ms / 1000 {
        seconds @ ..7_200 => format!("{seconds} seconds"),
        seconds @ ..172_800 => format!("{} hours", seconds / 3_600),
        seconds => format!("{} days", seconds / 86_400),
    };
    (leader.clock_ahead_ms >= WARNING_MS).then(|| {
        format!(
            "the cluster's time is {ahead} ahead of the servers' clocks: check that these are right, \
             then run `pontoon reset-clock`\n"
        )
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_time_that_is_ahead_is_named_with_its_repair() {
        let at = |clock_ahead_ms| warning(&Info { clock_ahead_ms, ..info::tests::info(1, "leader", 3) });
        assert_eq!(at(9_999), None);
        let text = at(365 * 86_400_000).unwrap();
        assert!(text.contains("365 days ahead") && text.contains("`pontoon reset-clock`"), "{text}");
    }
}
