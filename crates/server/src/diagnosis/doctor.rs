//! Diagnoses cluster problems for `pontoon doctor`, `pontoon status` and the console.
//!
//! Server and link faults come from the leader's health verdict (see `verdict`). The rules in this
//! file add problems that don't affect that verdict.
//!
//! Every machine has an occasional bad second, so a metric such as fsync latency counts as a
//! problem only if it exceeds its threshold in [`STREAK`] consecutive samples.

mod archive;
mod certificates;
mod databases;
mod divergence;
mod heavy_user;
mod leadership;
mod limits;
mod overload;
mod verdict;

use std::{
    sync::Arc,
    time::{Duration, Instant},
};

use pontoon_admin::{Cause, Consistency, DatabaseStatus, Fault, Health, Member, Part, Problem};

pub(crate) use self::archive::ArchiveState;
use super::{
    history::{Frame, HISTORY_TIME, SAMPLE_INTERVAL, Sample},
    platform::Platform,
};
use crate::stats::status::IndexStatus;

const STREAK: usize = 5;
/// A problem that was last seen this long ago is reported as a past one.
const PAST_AFTER: Duration = Duration::from_secs(15);

const FSYNC_US_MAX: u64 = 20_000;
const LATE_US_MAX: u64 = 25_000;
const ROUND_TRIP_US_MAX: u64 = 100_000;
const APPLY_WAIT_US_MAX: u64 = 250_000;
const DISK_READS_MAX: u64 = 100;
const CLOCK_OFFSET_MS_MAX: u64 = 1_000;
/// This threshold and the next two match the alerts in `packaging/alerts.yaml`.
const CLOCK_AHEAD_MS_MAX: u64 = 10_000;
const BACKUP_AGE_S_MAX: u64 = 26 * 3600;
const CERTIFICATE_LEFT_S_MIN: u64 = 14 * DAY_S;
const DAY_S: u64 = 24 * 3600;

/// The input to a diagnosis: everything one server knows about its cluster.
#[derive(Clone, Copy)]
pub(crate) struct Case<'a> {
    /// The server that has collected the frames.
    pub(crate) own: u64,
    pub(crate) now: Instant,
    pub(crate) health: &'a Health,
    pub(crate) members: &'a [Member],
    /// Empty in a server's first second.
    pub(crate) frames: &'a [Arc<Frame>],
    pub(crate) databases: &'a [DatabaseStatus],
    pub(crate) indexes: &'a [IndexStatus],
    /// The only user that may be named, if the reader isn't allowed to list users.
    pub(crate) only_user: Option<&'a str>,
    /// The capacity of this server's vector cache.
    pub(crate) vector_cache_bytes: u64,
    /// `None`: the cluster has never had a backup.
    pub(crate) backup_age_s: Option<u64>,
    pub(crate) archive: Option<&'a ArchiveState>,
    pub(crate) consistency: Option<&'a Consistency>,
}

impl Case<'_> {
    /// Returns the problems, the current ones first.
    pub(crate) fn examine(&self) -> Vec<Problem> {
        let mut found = match self.health.leader {
            Some(_) => verdict::explain(self),
            None => leadership::no_leader(self),
        };
        found.extend(self.archive.into_iter().flat_map(ArchiveState::problems));
        found.extend(divergence::problems(self));
        found.extend(databases::problems(self));
        found.extend(databases::backfill(self));
        if let Some(latest) = self.frames.last() {
            found.extend(of_cluster(self, latest));
            found.extend(heavy_user::problem(self));
            found.extend(limits::refusals(self));
            found.extend(latest.members.keys().filter_map(|server| limits::runaway_write(self, *server)));
            found.extend(latest.members.keys().filter_map(|server| limits::cold_write(self, *server)));
            found.extend(certificates::expiring_of_client(latest));
            found.extend(certificates::expiring_of_proxy(latest));
            found.extend(certificates::failed_reload_of_proxy(latest));
            for &server in latest.members.keys() {
                found.extend(ServerChecks { case: self, server, latest }.examine());
                found.extend(overload::problem(self, server));
            }
        }
        found.extend(verdict::past(self));
        Problem::distinct(found)
    }

    /// Returns the only problem that matters on a server that has a successor.
    pub(crate) fn superseded(&self) -> Problem {
        let sentence = format!(
            "Server {} no longer serves clients, because a later recovery or restore has replaced it. Back \
             it up if it has writes that you need. Then stop it, and move its data aside.",
            self.own
        );
        Problem::new(Cause::Superseded, sentence, self.pontoon("backup old.backup --accept-loss"))
    }

    fn member(&self, server: u64) -> Option<&Member> {
        self.members.iter().find(|member| member.id == server)
    }

    fn last_sample(&self, server: u64) -> Option<&Sample> {
        self.frames.iter().rev().find_map(|frame| frame.get(server))
    }

    /// Explains a server's stall, if its state store was holding up writes at that time.
    fn store_stall(&self, server: u64, at: Instant) -> Option<String> {
        let work = self.frames.iter().rfind(|frame| frame.at <= at)?.get(server)?.stalled_by.as_ref()?;
        Some(format!(
            "is holding up writes until {work} finishes: if this persists, reduce the write rate, or check \
             its disk and CPU"
        ))
    }

    /// Counts the consecutive recent frames that have no sample from a member.
    fn missing_samples(&self, server: u64) -> usize {
        self.frames.iter().rev().take_while(|frame| matches!(frame.members.get(&server), Some(None))).count()
    }

    /// A server's platform, falling back to the local platform if it's unknown.
    fn platform(&self, server: u64) -> &Platform {
        match (self.last_sample(server), self.last_sample(self.own)) {
            (Some(sample), _) => &sample.platform,
            (None, Some(own)) if !matches!(own.platform, Platform::File(_)) => &own.platform,
            _ => &Platform::Other,
        }
    }

    fn log_command(&self, server: u64) -> String {
        self.platform(server).log_command(self.member(server).map_or("", |member| &member.client))
    }

    /// The host at which other members reach a server.
    fn host(&self, server: u64) -> &str {
        self.member(server).map_or("HOST", Member::host)
    }

    /// Formats a `pontoon` command for this cluster. Without `--servers`, it would connect to
    /// whatever is running on the default ports of the operator's machine.
    fn pontoon(&self, arguments: &str) -> String {
        match self.member(self.own).filter(|own| !own.client.is_empty()) {
            Some(own) => format!("pontoon {arguments} --servers {}", own.client),
            None => format!("pontoon {arguments}"),
        }
    }

    /// Formats a command line that runs a Redis command in one of this cluster's databases.
    fn redis_command(&self, database: u8, command: &str) -> String {
        format!("{} -n {database} {command}", self.pontoon("cli"))
    }
}

fn of_cluster(case: &Case, latest: &Frame) -> Vec<Problem> {
    let Case { own, frames, backup_age_s, .. } = *case;
    let mut problems = Vec::from_iter(leadership::elections(case, latest));
    let mut add =
        |cause, sentence, arguments| problems.push(Problem::new(cause, sentence, case.pontoon(arguments)));
    if let Some((_, leader)) =
        latest.leader().filter(|(_, leader)| leader.clock_ahead_ms >= CLOCK_AHEAD_MS_MAX)
    {
        let ahead = span(Duration::from_millis(leader.clock_ahead_ms));
        let sentence = format!(
            "The cluster clock is {ahead} ahead of the servers' clocks. If their time is correct, reset the \
             cluster clock."
        );
        add(Cause::TimeAhead, sentence, "reset-clock");
    }
    let cut_at = |frame: &Arc<Frame>| frame.get(own)?.cut_at;
    let held = frames.iter().rev().map_while(cut_at).count();
    if let Some(at) = frames.last().and_then(cut_at).filter(|_| held >= STREAK) {
        let sentence = format!(
            "The split at slot {at} has been blocking writes for {held} s. The shard needs a quorum to \
             finish it."
        );
        add(Cause::HangingSplit, sentence, "status");
    }
    if let Some(address) = latest.samples().find_map(|sample| sample.predecessor.as_ref()) {
        let sentence = format!(
            "The old cluster that this one replaced has a running server at {address}, and may be accepting \
             writes. Stop every server that isn't a member of this cluster, and move its data aside."
        );
        add(Cause::OldCluster, sentence, "status");
    }
    if let Some(proxy) = latest.samples().flat_map(|sample| &sample.proxies).find(|proxy| proxy.lacks_journal)
    {
        let sentence = format!(
            "The proxy {} can't write its journal, so a crash would lose popped jobs. See its log, and \
             make sure that its --runtime-dir is writable and has free space.",
            proxy.name
        );
        add(Cause::NoProxyJournal, sentence, "status");
    }
    let uptime_s = latest.samples().map(|sample| sample.uptime_s).max().unwrap_or(0);
    if backup_age_s.unwrap_or(uptime_s) > BACKUP_AGE_S_MAX {
        let sentence = match backup_age_s {
            Some(age_s) => format!("The last backup is {} old.", span(Duration::from_secs(age_s))),
            None => "The cluster has never been backed up.".into(),
        };
        add(Cause::OldBackup, sentence, "backup pontoon.backup");
    }
    problems
}

/// The checks that look at a single server's samples.
struct ServerChecks<'a> {
    case: &'a Case<'a>,
    server: u64,
    latest: &'a Frame,
}

/// The most recent run of [`STREAK`] samples above a threshold.
struct Streak {
    median: u64,
    /// Time since the last sample of the run.
    age: Duration,
}

impl ServerChecks<'_> {
    fn examine(&self) -> Vec<Problem> {
        let rules = [
            ServerChecks::no_sample,
            ServerChecks::crashed,
            ServerChecks::slow_disk,
            ServerChecks::little_memory,
            ServerChecks::low_memory_limit,
            ServerChecks::little_cpu_time,
            ServerChecks::write_stalls,
            ServerChecks::wrong_clock,
            ServerChecks::corrupt_keys,
            ServerChecks::filling_disk,
            ServerChecks::expiring_certificate,
            ServerChecks::certificate_mismatch,
            ServerChecks::failed_reload,
        ];
        let links = self
            .latest
            .members
            .keys()
            .filter(|peer| **peer < self.server)
            .filter_map(|peer| self.slow_link(*peer));
        rules.iter().filter_map(|rule| rule(self)).chain(links).collect()
    }

    /// Reports a server whose samples are missing, unless the verdict already explains why.
    fn no_sample(&self) -> Option<Problem> {
        let Case { own, health, now, .. } = *self.case;
        let server = self.server;
        let is_explained = health.leader.is_none()
            || health.fault(server).is_some()
            || health.standby(server).is_some()
            || health.is_broken(own, server)
            || health.is_broken(server, own);
        let time = match () {
            () if server == own => now - self.latest.at,
            () if is_explained => return None,
            () => SAMPLE_INTERVAL * self.case.missing_samples(server) as u32,
        };
        if time < SAMPLE_INTERVAL * STREAK as u32 {
            return None;
        }
        let text = format!(
            "Server {own} has received no metrics from server {server} for {}. Server {server} may be \
             stuck, or its link may be overloaded",
            span(time)
        );
        Some(self.problem(Cause::NoSample, text, &self.case.log_command(server), None))
    }

    /// Reports a restart after a crash. This is always a past problem, because a server that is
    /// still down is reported as silent.
    fn crashed(&self) -> Option<Problem> {
        let mut count = 0;
        let mut last = None;
        let mut uptime_s = u64::MAX;
        for (at, sample) in
            self.case.frames.iter().filter_map(|frame| Some((frame.at, frame.get(self.server)?)))
        {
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
            "Server {} crashed or was killed{times}, and restarted {} ago. If its log doesn't show why, \
             check the kernel log",
            self.server,
            ago(age)
        );
        let command = sample.platform.crash_command(&sample.address);
        Some(Problem { is_past: true, ..self.problem(Cause::Crashed, text, &command, None) })
    }

    fn slow_disk(&self) -> Option<Problem> {
        let streak = self.streak(FSYNC_US_MAX, |sample, _| sample.fsync_us)?;
        let time = span(Duration::from_micros(streak.median));
        let text = format!("Server {} has a slow disk: an fsync takes {time}", self.server);
        Some(self.problem(Cause::SlowDisk, text, "iostat -x 1", Some(streak)))
    }

    fn little_memory(&self) -> Option<Problem> {
        // With little data, reads wait for other reasons, or only while the caches fill.
        // The caches hold records without compression, which usually halves the files.
        let is_large = |sample: &Sample| sample.state_bytes > sample.store_bytes / 4;
        let streak =
            self.streak(DISK_READS_MAX, |sample, _| is_large(sample).then_some(sample.disk_reads))?;
        let sample = self.case.last_sample(self.server)?;
        let text = format!(
            "Server {} has too little memory for its working set: {} reads per second are going to disk",
            self.server, streak.median
        );
        // The state store gets at least half of a server's memory.
        let gibibytes = sample.state_bytes.max(2 * sample.store_bytes).div_ceil(1 << 29);
        let command = format!("pontoon serve --memory-bytes {gibibytes}GiB ...");
        Some(self.problem(Cause::LittleMemory, text, &command, Some(streak)))
    }

    fn low_memory_limit(&self) -> Option<Problem> {
        let sample = self.latest.get(self.server)?;
        let usable = sample.usable_memory_bytes;
        let needed = sample.needed_memory_bytes;
        let text = format!(
            "Server {} is limited to {} MiB of memory, which large requests can exceed. Raise the container \
             or machine memory to {} MiB, or lower --memory-bytes or write-memory-max",
            self.server,
            usable >> 20,
            needed.div_ceil(1 << 20)
        );
        (1..needed)
            .contains(&usable)
            .then(|| self.problem(Cause::LowMemoryLimit, text, &self.case.pontoon("config"), None))
    }

    fn little_cpu_time(&self) -> Option<Problem> {
        let streak = self.streak(LATE_US_MAX, |sample, _| Some(sample.late_us))?;
        let time = span(Duration::from_micros(streak.median));
        let text =
            format!("Server {} isn't getting enough CPU time: scheduling delay is {time}", self.server);
        Some(self.problem(Cause::LittleCpuTime, text, "top", Some(streak)))
    }

    /// Finds a link that is slow although neither end is slower than the other servers.
    fn slow_link(&self, peer: u64) -> Option<Problem> {
        let server = self.server;
        let is_slow = |health: &Health| {
            [server, peer]
                .iter()
                .filter_map(|end| health.member(*end)?.slowness)
                .any(|slowness| slowness.part == Part::Network)
        };
        if is_slow(self.case.health) {
            return None;
        }
        let streak = self.streak(ROUND_TRIP_US_MAX, |sample, frame| {
            let round_trip_us = frame.leader()?.1.health.member(server)?.round_trips_us.get(&peer)?;
            // A busy server answers late over any link. Four threads take part in a round trip.
            let late_us = sample.late_us.saturating_add(frame.get(peer)?.late_us);
            Some(round_trip_us.saturating_sub(late_us.saturating_mul(2)))
        })?;
        let time = span(Duration::from_micros(streak.median));
        let text =
            format!("The link from server {server} to server {peer} is slow: a round trip takes {time}");
        let command = format!("ping {}", self.case.host(peer));
        Some(Problem { peer: Some(peer), ..self.problem(Cause::SlowLink, text, &command, Some(streak)) })
    }

    fn write_stalls(&self) -> Option<Problem> {
        let streak = self.streak(APPLY_WAIT_US_MAX, |sample, _| Some(sample.apply_wait_us))?;
        if let Some(text) = self.case.store_stall(self.server, self.latest.at - streak.age) {
            let wait = span(Duration::from_micros(streak.median));
            let text =
                format!("Committed entries are waiting {wait} on server {}, which {text}", self.server);
            return Some(self.problem(Cause::WriteStalls, text, "iostat -x 1", Some(streak)));
        }
        let heavy_user = heavy_user::until(self.case, self.latest.at - streak.age);
        let text = format!(
            "Writes are stalling on server {}: they wait {} for slow commands or the data disk{}",
            self.server,
            span(Duration::from_micros(streak.median)),
            heavy_user.map(|user| format!(", and {user}")).unwrap_or_default()
        );
        Some(self.problem(Cause::WriteStalls, text, &self.case.pontoon("slow"), Some(streak)))
    }

    /// Reports a clock that disagrees with at least half of the known clocks.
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
            Some(other) => format!("the clock on server {}", other.server),
            None => "the others".to_string(),
        };
        let text = format!("The clock on server {} is {time} {direction} {reference}", self.server);
        Some(self.problem(Cause::WrongClock, text, "timedatectl set-ntp true", None))
    }

    fn corrupt_keys(&self) -> Option<Problem> {
        let keys = match self.latest.get(self.server)?.corrupt_keys {
            0 => return None,
            1 => "1 corrupt key".to_string(),
            count => format!("{count} corrupt keys"),
        };
        let text = format!(
            "Server {} has found {keys}. Look up the key names in its log, and remove them with DEL",
            self.server
        );
        let Sample { platform, address, .. } = self.latest.get(self.server)?;
        Some(self.problem(Cause::CorruptKeys, text, &platform.search_command(address, "corrupt"), None))
    }

    fn filling_disk(&self) -> Option<Problem> {
        /// Minimum history for a forecast, because compactions make free space swing within
        /// minutes.
        const TREND_TIME: Duration = Duration::from_secs(10 * 60);
        let now = self.latest.get(self.server).filter(|sample| sample.disk_size_bytes > 0)?;
        let measured = self.case.frames.iter().filter_map(|frame| Some((frame.at, frame.get(self.server)?)));
        let measured: Vec<_> = measured.filter(|(_, sample)| sample.disk_size_bytes > 0).collect();
        // Use the slowest third, so that one snapshot or backup isn't mistaken for a trend.
        let borders = [0, 1, 2, 3].map(|third| measured[(measured.len() - 1) * third / 3]);
        let bytes_per_s = |third: usize| {
            let (start, before) = borders[third];
            let (end, after) = borders[third + 1];
            before.disk_free_bytes.saturating_sub(after.disk_free_bytes) / (end - start).as_secs().max(1)
        };
        let left_s = now.disk_free_bytes.checked_div((0..3).map(bytes_per_s).min()?);
        let time = self.latest.at - borders[0].0;
        let state = match left_s.filter(|left_s| time >= TREND_TIME && *left_s < 3600) {
            _ if self.case.health.fault(self.server) == Some(Fault::DiskFull) => return None,
            _ if now.disk_free_bytes < now.disk_size_bytes / 20 => "is nearly full".to_string(),
            Some(left_s) => format!("will be full in {}", span(Duration::from_secs(left_s))),
            None => return None,
        };
        let text =
            format!("The disk on server {} {state}: {}", self.server, databases::disk_advice(self.case));
        Some(self.problem(Cause::FillingDisk, text, "df -h", None))
    }

    /// Finds the latest streak of values above `max`, skipping samples that have no value.
    fn streak(&self, max: u64, figure: impl Fn(&Sample, &Frame) -> Option<u64>) -> Option<Streak> {
        let figures = self
            .case
            .frames
            .iter()
            .filter_map(|frame| Some((frame.at, figure(frame.get(self.server)?, frame)?)));
        let figures: Vec<_> = figures.collect();
        let streak =
            figures.windows(STREAK).rfind(|streak| streak.iter().all(|(_, figure)| *figure > max))?;
        let mut sorted: Vec<u64> = streak.iter().map(|(_, figure)| *figure).collect();
        sorted.sort_unstable();
        Some(Streak { median: sorted[STREAK / 2], age: self.latest.at - streak[STREAK - 1].0 })
    }

    fn problem(&self, cause: Cause, text: String, command: &str, streak: Option<Streak>) -> Problem {
        let problem = Problem::new(cause, text + ".", command).of(self.server);
        match streak {
            Some(Streak { age, .. }) if age >= PAST_AFTER => last_seen(problem, age),
            _ => problem,
        }
    }
}

/// Turns a problem into a past one.
fn last_seen(problem: Problem, age: Duration) -> Problem {
    let sentence = format!("{} (last seen {} ago).", problem.sentence.trim_end_matches('.'), ago(age));
    Problem { sentence, is_past: true, ..problem }
}

/// Formats the age of an event, which is known only to the second.
fn ago(age: Duration) -> String {
    if age.as_secs() < 2 { "a moment".to_string() } else { span(age) }
}

/// Formats a time for a sentence: `40 ms`, `3 min`.
fn span(time: Duration) -> String {
    match time.as_secs() {
        0 if time.as_millis() == 0 => format!("{} µs", time.as_micros()),
        ..2 => format!("{} ms", time.as_millis()),
        2..120 => format!("{:.0} s", time.as_secs_f64()),
        120..7_200 => format!("{:.0} min", time.as_secs_f64() / 60.0),
        seconds @ 7_200..172_800 => format!("{} hours", seconds / 3_600),
        seconds => format!("{} days", seconds / DAY_S),
    }
}

#[cfg(test)]
mod tests;
