//! The slow requests of all servers, each with its cause.

use std::{
    collections::BTreeMap,
    sync::Arc,
    time::{Duration, Instant},
};

use pontoon_admin::{SlowReport, SlowRequest, name_servers};
use pontoon_kv::NodeId;

use super::{
    history::{Frame, History, SAMPLE_INTERVAL},
    slow_log::{Entry, SlowLog},
};
use crate::{
    core::CoreHandle,
    net::text::escape,
    stats::{command_counters::CommandTotals, trace::Stage},
};

/// Maximum number of arguments of a request in a report.
const ARGUMENTS_MAX: usize = 5;

/// The report about this server's own clients.
pub(crate) fn own(
    server: u64,
    core: &CoreHandle,
    history: &History,
    slow_log: &SlowLog,
    totals: CommandTotals,
) -> SlowReport {
    let membership = core.status().replica.membership;
    let frames = &history.frames();
    let users = core.users().borrow().clone();
    let names: BTreeMap<_, _> = users.iter().map(|user| (user.principal(), user.name())).collect();
    let describe = |entry: Entry| {
        let stages =
            Stage::ALL.into_iter().map(|(stage, name)| (name, entry.stages.get(stage).as_micros() as u64));
        let mut arguments: Vec<String> =
            entry.words.iter().skip(1).take(ARGUMENTS_MAX).map(|word| escape(word)).collect();
        arguments.extend((entry.words.len() > 1 + ARGUMENTS_MAX).then(|| "...".to_string()));
        SlowRequest {
            server,
            age_ms: entry.ended.elapsed().as_millis() as u64,
            time_us: entry.time.as_micros() as u64,
            user: names.get(&entry.user).map(|name| escape(name)),
            database: Some(entry.database.number()),
            command: entry.words.first().map(|name| escape(name).to_uppercase()).unwrap_or_default(),
            arguments: Some(arguments),
            stages_us: stages.filter(|(_, us)| *us > 0).map(|(name, us)| (name.to_string(), us)).collect(),
            cause: cause(&entry, server, &membership.voters, frames),
            cause_us: entry.stages.get(entry.stages.longest()).as_micros() as u64,
        }
    };
    let commands = totals.commands.into_iter().filter(|(_, calls)| calls.times.sum_us > 0);
    let (load, load_seconds) = history.load.last_minute();
    SlowReport {
        load,
        load_seconds,
        hides_users: false,
        requests: slow_log.newest(SlowReport::REQUESTS_MAX).into_iter().map(describe).collect(),
        slowest: slow_log.slowest(Instant::now()).into_iter().map(describe).collect(),
        commands: commands
            .map(|(name, calls)| (name.into(), (calls.times.count(), calls.times.sum_us)))
            .collect(),
        silent: Vec::new(),
        server,
    }
}

fn cause(entry: &Entry, server: u64, voters: &[NodeId], frames: &[Arc<Frame>]) -> String {
    match entry.stages.longest() {
        Stage::Queue => format!("queued on server {server}"),
        Stage::Election => format!("without a leader on server {server}"),
        Stage::Cpu => format!("waiting for a CPU on server {server}"),
        Stage::Fsync => format!("fsync on server {server}"),
        Stage::Apply => format!("applying writes on server {server}"),
        Stage::Disk => format!("writes reading cold data on server {server}"),
        Stage::Execution => format!("execution on server {server}"),
        Stage::Replication => {
            // Another server's sample arrives up to two intervals after its fsync.
            let index_of = |time| frames.partition_point(|frame| frame.at < time);
            let around = &frames[index_of(entry.ended)..index_of(entry.ended + SAMPLE_INTERVAL * 5 / 2)];
            match slow_disks(entry.stages.get(Stage::Replication), server, voters, around) {
                Some(servers) if entry.is_write => format!("fsync on {servers}"),
                _ => format!("waiting for a quorum on server {server}"),
            }
        }
    }
}

/// Names the other voters whose slow fsyncs explain a wait for a quorum. Returns `None` if the
/// remaining voters form a quorum, because writes then don't wait for the slow ones.
fn slow_disks(wait: Duration, server: u64, voters: &[NodeId], frames: &[Arc<Frame>]) -> Option<String> {
    let longest_fsync = |voter| frames.iter().filter_map(|frame| Some(frame.get(voter)?.fsync_us_max)).max();
    let mut slow = Vec::new();
    let mut fast = 0;
    for NodeId(voter) in voters {
        match longest_fsync(*voter).map(Duration::from_micros) {
            // With group commit, a write may wait for two fsyncs.
            Some(fsync) if *voter != server && fsync >= wait / 2 => slow.push(*voter),
            Some(_) => fast += 1,
            None => {}
        }
    }
    (!slow.is_empty() && fast <= voters.len() / 2).then(|| name_servers(&slow))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::diagnosis::history::tests::{frames, sample};

    #[test]
    fn a_slow_disk_is_blamed_only_if_each_majority_needs_one() {
        let blamed = |change: fn(&mut Frame)| {
            let frames = frames(2, |_, frame| {
                sample(frame, 3).fsync_us_max = 60_000;
                change(frame);
            });
            slow_disks(Duration::from_millis(100), 1, &[1, 2, 3].map(NodeId), &frames)
        };
        assert_eq!(blamed(|_| {}), None);
        assert_eq!(
            blamed(|frame| sample(frame, 2).fsync_us_max = 90_000).as_deref(),
            Some("servers 2 and 3")
        );
        assert_eq!(blamed(|frame| drop(frame.members.insert(2, None))).as_deref(), Some("server 3"));
    }
}
