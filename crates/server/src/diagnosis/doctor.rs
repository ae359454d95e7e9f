//! Finds the problems of a cluster, for `pontoon doctor`, `pontoon status` and the console.
//!
//! A figure such as the time of an fsync is a problem only if it's bad in [`STREAK`] samples in a
//! row. Every machine has a bad second now and then.

mod archive;
mod leadership;

use std::{sync::Arc, time::Duration};

use serde::Serialize;

pub(crate) use self::archive::ArchiveState;
use super::{
    history::{Frame, HISTORY_TIME, Leadership, SILENT_FRAMES, Sample},
    platform::Platform,
};

const STREAK: usize = 5;
/// A problem that was last seen this long ago is reported as a past one.
const PAST_AFTER: Duration = Duration::from_secs(15);

const FSYNC_US_MAX: u64 = 20_000;
const LATE_US_MAX: u64 = 25_000;
const ROUND_TRIP_US_MAX: u64 = 100_000;
const APPLY_WAIT_US_MAX: u64 = 250_000;
const LAG_MS_MAX: u64 = 5_000;
const DISK_READS_MAX: u64 = 100;
const CLOCK_OFFSET_MS_MAX: u64 = 1_000;
/// The next three limits are those of the alerts in `packaging/alerts.yaml`.
const CLOCK_AHEAD_MS_MAX: u64 = 10_000;
const BACKUP_AGE_S_MAX: u64 = 26 * 3600;
const CERTIFICATE_LEFT_S_MIN: u64 = 14 * DAY_S;
const DAY_S: u64 = 24 * 3600;

/// A problem, with a command that helps.
#[derive(Debug, Clone, PartialEq, Eq, Serialize)]
pub(crate) struct Problem {
    /// A fixed name for programs, such as `slow-disk`.
    pub(crate) cause: &'static str,
    /// `None`: the problem concerns the whole cluster.
    pub(crate) server: Option<u64>,
    pub(crate) sentence: String,
    pub(crate) command: String,
    /// Whether the problem was seen in the last 15 minutes, but not lately.
    pub(crate) is_past: bool,
}

/// Returns the problems that the frames of server `own` show, the current ones first.
/// `backup_age_s` is `None` if the cluster has never had a backup.
pub(crate) fn examine(own: u64, frames: &[Arc<Frame>], backup_age_s: Option<u64>) -> Vec<Problem> {
    let Some(latest) = frames.last() else { return Vec::new() };
    let mut problems = of_cluster(own, frames, latest, backup_age_s);
    for &server in latest.members.keys() {
        let patient = Patient { own, server, frames, latest };
        let rules = [
            Patient::silent,
            Patient::crashed,
            Patient::cut_off,
            Patient::behind,
            Patient::slow_disk,
            Patient::little_memory,
            Patient::low_memory_limit,
            Patient::little_processor_time,
            Patient::slow_link,
            Patient::write_stalls,
            Patient::wrong_clock,
            Patient::damaged_keys,
            Patient::filling_disk,
            Patient::expiring_certificate,
        ];
        problems.extend(rules.iter().filter_map(|rule| rule(&patient)));
    }
    problems.sort_by_key(|problem| problem.is_past);
    problems
}

/// Returns the servers for which [`examine`] reports `behind` as a current problem.
pub(crate) fn servers_behind(own: u64, frames: &[Arc<Frame>]) -> Vec<u64> {
    let Some(latest) = frames.last() else { return Vec::new() };
    let problems =
        latest.members.keys().filter_map(|&server| Patient { own, server, frames, latest }.behind());
    problems.filter(|problem| !problem.is_past).filter_map(|problem| problem.server).collect()
}

fn of_cluster(own: u64, frames: &[Arc<Frame>], latest: &Frame, backup_age_s: Option<u64>) -> Vec<Problem> {
    let mut problems = Vec::new();
    problems.extend(leadership::no_leader(own, frames, latest));
    problems.extend(leadership::elections(own, frames, latest));
    let mut add = |cause, sentence, command, is_past| {
        problems.push(Problem { cause, server: None, sentence, command, is_past });
    };
    let pontoon = |arguments| pontoon_at(latest.get(own), arguments);
    if let Some((_, leader)) =
        latest.leader().filter(|(_, leader)| leader.clock_ahead_ms >= CLOCK_AHEAD_MS_MAX)
    {
        let ahead = span(Duration::from_millis(leader.clock_ahead_ms));
        let sentence = format!(
            "The cluster's time is {ahead} ahead of the servers' clocks: if these are right, reset it."
        );
        add("time-ahead", sentence, pontoon("reset-clock"), false);
    }
    let cut_at = |frame: &Arc<Frame>| frame.get(own)?.cut_at;
    let held = frames.iter().rev().map_while(cut_at).count();
    if let Some(at) = frames.last().and_then(cut_at).filter(|_| held >= STREAK) {
        let sentence = format!(
            "The split at slot {at} has held writes for {held} s: its shard needs a majority to end it."
        );
        add("hanging-split", sentence, pontoon("status"), false);
    }
    let uptime_s = latest.samples().map(|sample| sample.uptime_s).max().unwrap_or(0);
    if backup_age_s.unwrap_or(uptime_s) > BACKUP_AGE_S_MAX {
        let sentence = match backup_age_s {
            Some(age_s) => format!("The last backup is {} old.", span(Duration::from_secs(age_s))),
            None => "The cluster has never had a backup.".into(),
        };
        add("old-backup", sentence, pontoon("backup pontoon.backup"), false);
    }
    problems
}

/// A command of `pontoon` for this cluster. Without `--servers`, it would go to whatever runs on
/// the default ports of the operator's machine.
fn pontoon_at(server: Option<&Sample>, arguments: &str) -> String {
    match server.filter(|server| !server.address.is_empty()) {
        Some(server) => format!("pontoon {arguments} --servers {}", server.address),
        None => format!("pontoon {arguments}"),
    }
}

/// The platform of a server, and its address for clients.
fn home(server: Option<&Sample>) -> (Platform, &str) {
    server.map_or((Platform::Other, ""), |server| (server.platform, &server.address))
}

/// One server under examination.
struct Patient<'a> {
    /// The server that has collected the frames.
    own: u64,
    server: u64,
    frames: &'a [Arc<Frame>],
    latest: &'a Frame,
}

/// The latest [`STREAK`] of bad figures.
struct Streak {
    median: u64,
    /// Time since the last of the figures.
    age: Duration,
}

impl Patient<'_> {
    fn silent(&self) -> Option<Problem> {
        let is_silent =
            |frame: &&Arc<Frame>| frame.members.contains_key(&self.server) && !frame.is_up(self.server);
        let frames = self.frames.iter().rev().take_while(is_silent).count();
        let (own, server) = (self.own, self.server);
        if let Some(successor) = self.latest.successors.get(&server) {
            let text = format!("Server {successor} replaces server {server}: stop no server until it votes");
            return Some(self.problem("replaced", text, &self.pontoon("wait --timeout 10m"), None));
        }
        let text = match self.latest.leader() {
            Some(_) => format!("Server {server} doesn't answer: start it, or replace it"),
            // The others may be well, and only this server cut off.
            None => format!("Server {server} doesn't answer server {own}: start it, or check the network"),
        };
        let (platform, _) = home(self.last_sample(server).or(self.latest.get(own)));
        (frames >= SILENT_FRAMES).then(|| self.problem("silent", text, platform.status_command(), None))
    }

    /// Finds a start after a crash. That's a past problem: while a server is down, it's silent.
    fn crashed(&self) -> Option<Problem> {
        let (mut count, mut last, mut uptime_s) = (0, None, u64::MAX);
        for (at, sample) in self.frames.iter().filter_map(|frame| Some((frame.at, frame.get(self.server)?))) {
            let is_new_run = sample.uptime_s < std::mem::replace(&mut uptime_s, sample.uptime_s);
            let age = (self.latest.at - at).saturating_add(Duration::from_secs(sample.uptime_s));
            if is_new_run && sample.follows_crash && age <= HISTORY_TIME {
                count += 1;
                last = Some((age, sample));
            }
        }
        let (age, sample) = last?;
        let times = if count > 1 { format!(" {count} times") } else { String::new() };
        let text = format!(
            "Server {} crashed or was killed{times}, and started again {} ago: if its log has no reason, \
             see the kernel's",
            self.server,
            ago(age)
        );
        let command = sample.platform.crash_command(&sample.address);
        Some(Problem { is_past: true, ..self.problem("crashed", text, &command, None) })
    }

    /// Finds a server that answers this one, but not the leader.
    fn cut_off(&self) -> Option<Problem> {
        let is_cut_off = |frame: &&Arc<Frame>| {
            let is_missed = |(id, leader): (u64, &Leadership)| {
                id != self.server && !leader.lag_ms.contains_key(&self.server)
            };
            frame.get(self.server).is_some() && frame.leader().is_some_and(is_missed)
        };
        if self.frames.iter().rev().take_while(is_cut_off).count() < STREAK {
            return None;
        }
        let (server, (leader, _)) = (self.server, self.latest.leader()?);
        let text = format!("Server {server} runs, but server {leader}, which leads, gets no answer from it");
        Some(self.problem("cut-off", text, &self.ping(leader), None))
    }

    fn behind(&self) -> Option<Problem> {
        let streak =
            self.streak(LAG_MS_MAX, |_, frame| frame.leader()?.1.lag_ms.get(&self.server).copied())?;
        let (server, time) = (self.server, span(Duration::from_millis(streak.median)));
        let text = format!("Server {server} is {time} behind: its clients wait until it has caught up");
        Some(self.problem("behind", text, &self.pontoon("wait --timeout 10m"), Some(streak)))
    }

    fn slow_disk(&self) -> Option<Problem> {
        let streak = self.streak(FSYNC_US_MAX, |sample, _| sample.fsync_us)?;
        let time = span(Duration::from_micros(streak.median));
        let text = format!("Server {} has a slow disk: an fsync takes {time}", self.server);
        Some(self.problem("slow-disk", text, "iostat -x 1", Some(streak)))
    }

    fn little_memory(&self) -> Option<Problem> {
        // With little data, reads wait for other reasons, or only while the caches fill.
        let is_large = |sample: &Sample| sample.state_bytes > sample.store_bytes / 2;
        let streak =
            self.streak(DISK_READS_MAX, |sample, _| Some(sample.disk_reads).filter(|_| is_large(sample)))?;
        let sample = self.last_sample(self.server)?;
        let text = format!(
            "Server {} has too little memory for the data in use: {} reads per second wait for its disk",
            self.server, streak.median
        );
        // The state store gets at least half of a server's memory.
        let gibibytes = sample.state_bytes.max(2 * sample.store_bytes).div_ceil(1 << 29);
        let command = format!("pontoon serve --memory-bytes {gibibytes}GiB ...");
        Some(self.problem("little-memory", text, &command, Some(streak)))
    }

    fn low_memory_limit(&self) -> Option<Problem> {
        let sample = self.latest.get(self.server)?;
        let (usable, needed) = (sample.usable_memory_bytes, sample.needed_memory_bytes);
        let text = format!(
            "Server {} may use {} MiB of memory, but large requests can make it need more: raise the limit of its \
             container or machine to {} MiB, or lower --memory-bytes or write-steps-max",
            self.server,
            usable >> 20,
            needed.div_ceil(1 << 20)
        );
        (1..needed)
            .contains(&usable)
            .then(|| self.problem("low-memory-limit", text, &self.pontoon("config"), None))
    }

    fn little_processor_time(&self) -> Option<Problem> {
        let streak = self.streak(LATE_US_MAX, |sample, _| Some(sample.late_us))?;
        let time = span(Duration::from_micros(streak.median));
        let text =
            format!("Server {} gets too little processor time: its work starts {time} late", self.server);
        Some(self.problem("little-processor-time", text, "top", Some(streak)))
    }

    fn slow_link(&self) -> Option<Problem> {
        // A busy server answers late over any link. Four threads take part in a round trip.
        let streak = self.streak(ROUND_TRIP_US_MAX, |sample, frame| {
            let late_us = sample.late_us.saturating_add(frame.get(self.own)?.late_us);
            Some(sample.round_trip_us.saturating_sub(late_us.saturating_mul(2)))
        })?;
        let (own, server, time) = (self.own, self.server, span(Duration::from_micros(streak.median)));
        let text =
            format!("The link from server {own} to server {server} is slow: a round trip takes {time}");
        Some(self.problem("slow-link", text, &self.ping(server), Some(streak)))
    }

    fn write_stalls(&self) -> Option<Problem> {
        let streak = self.streak(APPLY_WAIT_US_MAX, |sample, _| Some(sample.apply_wait_us))?;
        let text = format!(
            "Writes stall on server {}: they wait {} for slow commands, or for the disk with the data",
            self.server,
            span(Duration::from_micros(streak.median))
        );
        Some(self.problem("write-stalls", text, &self.pontoon("slow"), Some(streak)))
    }

    /// A clock is wrong if it agrees with no majority of the clocks that are known.
    fn wrong_clock(&self) -> Option<Problem> {
        let own = self.latest.get(self.server)?;
        let differs = |other: &&Sample| {
            let doubt_ms = own.round_trip_us.saturating_add(other.round_trip_us) / 1_000;
            own.clock_offset_ms.abs_diff(other.clock_offset_ms) > CLOCK_OFFSET_MS_MAX + doubt_ms
        };
        let mut others: Vec<i64> =
            self.latest.samples().filter(differs).map(|other| other.clock_offset_ms).collect();
        if 2 * others.len() < self.latest.samples().count() {
            return None;
        }
        others.sort_unstable();
        let median = others[others.len() / 2];
        let direction = if own.clock_offset_ms > median { "ahead of" } else { "behind" };
        let time = span(Duration::from_millis(own.clock_offset_ms.abs_diff(median)));
        // Of two clocks, either one may be the wrong one.
        let reference = match self.latest.samples().find(differs).filter(|_| others.len() == 1) {
            Some(other) => format!("that of server {}", other.server),
            None => "the others".to_string(),
        };
        let text = format!("The clock of server {} is {time} {direction} {reference}", self.server);
        Some(self.problem("wrong-clock", text, "timedatectl set-ntp true", None))
    }

    fn damaged_keys(&self) -> Option<Problem> {
        let keys = match self.latest.get(self.server)?.damaged_keys {
            0 => return None,
            1 => "1 damaged key".to_string(),
            count => format!("{count} damaged keys"),
        };
        let text =
            format!("Server {} has found {keys}: its log has the names, and DEL removes them", self.server);
        let (platform, address) = home(self.latest.get(self.server));
        Some(self.problem("damaged-keys", text, &platform.search_command(address, "damaged"), None))
    }

    fn filling_disk(&self) -> Option<Problem> {
        /// Compactions take and free much space within minutes, so a trend needs longer.
        const TREND_TIME: Duration = Duration::from_secs(10 * 60);
        let now = self.latest.get(self.server).filter(|sample| sample.disk_size_bytes > 0)?;
        let measured = self.frames.iter().filter_map(|frame| Some((frame.at, frame.get(self.server)?)));
        let measured: Vec<_> = measured.filter(|(_, sample)| sample.disk_size_bytes > 0).collect();
        // The slowest third counts, so that a snapshot or a backup makes no trend.
        let borders = [0, 1, 2, 3].map(|third| measured[(measured.len() - 1) * third / 3]);
        let bytes_per_s = |third: usize| {
            let ((start, before), (end, after)) = (borders[third], borders[third + 1]);
            before.disk_free_bytes.saturating_sub(after.disk_free_bytes) / (end - start).as_secs().max(1)
        };
        let left_s = now.disk_free_bytes.checked_div((0..3).map(bytes_per_s).min()?);
        let time = self.latest.at - borders[0].0;
        let state = match left_s.filter(|left_s| time >= TREND_TIME && *left_s < 3600) {
            _ if now.is_disk_full || now.disk_free_bytes < now.disk_size_bytes / 20 => {
                "is nearly full".to_string()
            }
            Some(left_s) => format!("will be full in {}", span(Duration::from_secs(left_s))),
            None => return None,
        };
        let text = format!("The disk of server {} {state}: add space, or delete data", self.server);
        Some(self.problem("filling-disk", text, "df -h", None))
    }

    fn expiring_certificate(&self) -> Option<Problem> {
        let left_s = self.latest.get(self.server)?.certificate_left_s?;
        let state = match left_s {
            0 => "has expired".to_string(),
            _ => format!("expires in {}", span(Duration::from_secs(left_s))),
        };
        let text = format!("The certificate of server {} {state}: renew it", self.server);
        let command = "openssl x509 -noout -enddate -in CERTIFICATE";
        (left_s < CERTIFICATE_LEFT_S_MIN).then(|| self.problem("expiring-certificate", text, command, None))
    }

    /// Finds the latest streak of figures above `max`. Samples without the figure are skipped.
    fn streak(&self, max: u64, figure: impl Fn(&Sample, &Frame) -> Option<u64>) -> Option<Streak> {
        let figures =
            self.frames.iter().filter_map(|frame| Some((frame.at, figure(frame.get(self.server)?, frame)?)));
        let figures: Vec<_> = figures.collect();
        let streak =
            figures.windows(STREAK).rfind(|streak| streak.iter().all(|(_, figure)| *figure > max))?;
        let mut sorted: Vec<u64> = streak.iter().map(|(_, figure)| *figure).collect();
        sorted.sort_unstable();
        Some(Streak { median: sorted[STREAK / 2], age: self.latest.at - streak[STREAK - 1].0 })
    }

    fn last_sample(&self, server: u64) -> Option<&Sample> {
        self.frames.iter().rev().find_map(|frame| frame.get(server))
    }

    fn ping(&self, server: u64) -> String {
        let address = self.last_sample(server).and_then(|sample| sample.address.rsplit_once(':'));
        format!("ping {}", address.map_or("HOST", |(host, _)| host.trim_matches(['[', ']'])))
    }

    fn pontoon(&self, arguments: &str) -> String {
        pontoon_at(self.latest.get(self.own), arguments)
    }

    fn problem(&self, cause: &'static str, text: String, command: &str, streak: Option<Streak>) -> Problem {
        let age = streak.map(|streak| streak.age).filter(|age| *age >= PAST_AFTER);
        let end = age.map(|age| format!(" (last seen {} ago)", span(age))).unwrap_or_default();
        let (server, sentence) = (Some(self.server), format!("{text}{end}."));
        Problem { cause, server, sentence, command: command.into(), is_past: age.is_some() }
    }
}

/// Formats the age of an event, which is known only to the second.
fn ago(age: Duration) -> String {
    if age.as_secs() < 2 { "a moment".to_string() } else { span(age) }
}

/// Formats a time for a sentence: `40 ms`, `3 min`.
fn span(time: Duration) -> String {
    match time.as_secs() {
        ..2 => format!("{} ms", time.as_millis()),
        2..120 => format!("{:.0} s", time.as_secs_f64()),
        120..7_200 => format!("{:.0} min", time.as_secs_f64() / 60.0),
        seconds @ 7_200..172_800 => format!("{} hours", seconds / 3_600),
        seconds => format!("{} days", seconds / DAY_S),
    }
}

#[cfg(test)]
mod tests;
