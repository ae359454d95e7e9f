//! Turns this server's counters into a [`Sample`].

use std::{
    collections::BTreeMap,
    net::IpAddr,
    sync::Arc,
    time::{Duration, Instant, SystemTime},
};

use pontoon_admin::{Fault, MemberHealth, Proxy};
use pontoon_kv::Setting;
use pontoon_resp::Address;
use pontoon_storage::{DiskWatch, state::StallWatch};

use super::{
    health,
    history::{History, Leadership, LimitSample, SAMPLE_INTERVAL, Sample},
    load::LoadSample,
    platform::Platform,
};
use crate::{
    core::{CoreHandle, handle::unix_ms},
    settings::Settings,
    stats::{
        Times,
        ledger::LoadTotals,
        trace::{Stage, Stages},
    },
};

/// Remembers the counters at the time of the previous sample.
pub(crate) struct Sampler {
    log_disk: Arc<DiskWatch>,
    state_disk: Arc<DiskWatch>,
    stalls: Arc<StallWatch>,
    follows_crash: bool,
    platform: Platform,
    before: Counters,
}

/// The metrics of a sample that the core doesn't know.
pub(crate) struct ClientPort {
    pub(crate) uptime: Duration,
    pub(crate) clients: usize,
    pub(crate) proxies: Vec<Proxy>,
    pub(crate) has_certificate_mismatch: bool,
    pub(crate) certificate_expiry: Option<SystemTime>,
    pub(crate) first_client_expiry: Option<(SystemTime, IpAddr)>,
}

#[derive(Clone, Default)]
struct Counters {
    uptime: Duration,
    reads: Times,
    writes: Times,
    load: LoadTotals,
    fsyncs: Times,
    ticks: Times,
    disk_reads: u64,
    applied: u64,
}

impl Sampler {
    pub(crate) fn new(
        log_disk: Arc<DiskWatch>,
        state_disk: Arc<DiskWatch>,
        stalls: Arc<StallWatch>,
        follows_crash: bool,
    ) -> Sampler {
        Sampler {
            log_disk,
            state_disk,
            stalls,
            follows_crash,
            platform: Platform::detect(),
            before: Counters::default(),
        }
    }

    /// Describes the time since the previous call.
    pub(crate) fn take(
        &mut self,
        core: &CoreHandle,
        settings: &Settings,
        history: &History,
        port: &ClientPort,
    ) -> Sample {
        let status = core.status();
        let disk = core.metrics().disk();
        let new = self.growth(core, port.uptime);
        history.load.add(&new.load, new.uptime);
        let per_second = |count: u64| (count as f64 / new.uptime.as_secs_f64()).round() as u64;
        let percentiles = |times: &Times| [50.0, 99.0, 99.9].map(|percent| times.percentile_us(percent));
        // An fsync that hangs appears in no histogram.
        let hanging_us =
            Some(self.log_disk.stalled_for()).filter(|time| *time > SAMPLE_INTERVAL / 2).map(micros);
        let applied = status.replica.applied.0;
        let unapplied_since = core.metrics().trace.since(|position| position.commit > applied);
        let address =
            core.members().get(settings.node).map(|own| own.addresses.client.clone()).unwrap_or_default();
        let usable_bytes = pontoon_os::usable_memory_bytes();
        let left_s = |time: SystemTime| time.duration_since(SystemTime::now()).unwrap_or_default().as_secs();
        Sample {
            server: settings.node.0,
            version: settings.build.version.to_string(),
            admin_address: settings.admin_listen.as_ref().and_then(|listen| reachable(listen, &address)),
            address,
            uptime_s: port.uptime.as_secs(),
            follows_crash: self.follows_crash,
            cut_at: core
                .members()
                .split
                .as_ref()
                .filter(|split| split.cut.is_some())
                .map(|split| split.at.number()),
            platform: self.platform.clone(),
            proxies: port.proxies.clone(),
            clients: port.clients as u64,
            reads: per_second(new.reads.count()),
            writes: per_second(new.writes.count()),
            read_us: percentiles(&new.reads),
            write_us: percentiles(&new.writes),
            load: LoadSample::of(&new.load, new.uptime),
            fsync_us: (new.fsyncs.count() > 0).then(|| new.fsyncs.percentile_us(50.0)).max(hanging_us),
            fsync_us_max: new.fsyncs.percentile_us(100.0).max(hanging_us.unwrap_or(0)),
            late_us: new.ticks.sum_us / new.ticks.count().max(1),
            apply_wait_us: unapplied_since.map_or(0, |since| micros(since.elapsed())),
            has_runaway_write: status.has_runaway_write,
            has_cold_write: status.has_cold_write,
            stalled_by: self.stalls.current().map(|stall| stall.to_string()),
            disk_reads: per_second(new.disk_reads),
            state_bytes: status.state_bytes,
            store_bytes: settings.store_bytes_within(usable_bytes),
            needed_memory_bytes: settings.needed_memory_bytes(&core.limits(), usable_bytes),
            usable_memory_bytes: usable_bytes,
            disk_free_bytes: disk.map_or(0, |disk| disk.free_bytes),
            disk_size_bytes: disk.map_or(0, |disk| disk.size_bytes),
            corrupt_keys: core.corrupt_keys().count() as u64,
            limits: limits(core),
            overloads: overloads(core),
            has_certificate_mismatch: port.has_certificate_mismatch,
            has_failed_reload: pontoon_net::has_failed_reload(),
            certificate_left_s: port.certificate_expiry.map(left_s),
            client_certificate: port.first_client_expiry.map(|(time, ip)| (left_s(time), ip.to_string())),
            predecessor: core.metrics().predecessors.names().pop(),
            last: status.replica.last.0,
            leader: status.replica.leader.map(|leader| leader.0),
            clock_ms: unix_ms(),
            round_trip_us: 0,
            clock_offset_ms: 0,
            leadership: leadership(core, settings, history, &status.replica, new.applied > 0),
        }
    }

    /// The growth of the counters since the previous call.
    fn growth(&mut self, core: &CoreHandle, uptime: Duration) -> Counters {
        let metrics = core.metrics();
        let [reads, writes] = core.command_totals().read_and_write_times();
        let mut now = Counters {
            uptime,
            reads,
            writes,
            load: core.load_totals(),
            fsyncs: metrics.log_sync.get(),
            ticks: metrics.core_late.get(),
            disk_reads: self.state_disk.slow_reads(),
            applied: core.status().replica.applied.0,
        };
        let before = std::mem::replace(&mut self.before, now.clone());
        now.uptime -= before.uptime;
        now.reads.subtract(&before.reads);
        now.writes.subtract(&before.writes);
        now.load = now.load.since(&before.load);
        now.fsyncs.subtract(&before.fsyncs);
        now.ticks.subtract(&before.ticks);
        now.disk_reads -= before.disk_reads;
        now.applied = now.applied.saturating_sub(before.applied);
        now
    }
}

fn limits(core: &CoreHandle) -> BTreeMap<String, LimitSample> {
    let mut limits = BTreeMap::new();
    for (limit, refusals) in core.metrics().limit_refusals.counts() {
        if refusals > 0 {
            let value = core.limits().get(Setting::of_limit(limit));
            limits.insert(limit.name().to_owned(), LimitSample { value, refusals });
        }
    }
    limits
}

fn overloads(core: &CoreHandle) -> BTreeMap<String, u64> {
    let counts = core.metrics().overloads.counts().into_iter().filter(|(_, count)| *count > 0);
    counts.map(|(cause, count)| (cause.name().to_owned(), count)).collect()
}

fn leadership(
    core: &CoreHandle,
    settings: &Settings,
    history: &History,
    replica: &pontoon_replica::Status,
    has_applied: bool,
) -> Option<Leadership> {
    let health = health::of_leader(core, settings)?;
    let trace = &core.metrics().trace;
    let frames = history.frames();
    let lag = |member: &MemberHealth| {
        let matched = member.stored_index;
        // Under load, the trace covers less than a second.
        let in_history = frames
            .iter()
            .rev()
            .take_while(|frame| frame.get(settings.node.0).is_some_and(|own| own.last > matched));
        let since = in_history.last().map(|frame| frame.at).into_iter();
        let since: Option<Instant> = since.chain(trace.since(|position| position.last > matched)).min();
        let lag = since.map_or(Duration::ZERO, |since| since.elapsed().saturating_sub(settings.tick));
        (member.id, lag.as_millis() as u64)
    };
    let entry = trace.of_latest_entry().filter(|_| has_applied);
    let times = |entry: Stages| {
        [
            entry.get(Stage::Fsync),
            entry.get(Stage::Replication),
            entry.get(Stage::Apply) + entry.get(Stage::Disk),
        ]
    };
    // A new leader counts 0 entries for a member until that member has answered.
    let is_known = |member: &&MemberHealth| member.fault != Some(Fault::Silent) && member.stored_index > 0;
    Some(Leadership {
        term: replica.term.0,
        lag_ms: health.members.iter().filter(is_known).map(lag).collect(),
        health,
        snapshot_bytes: core.metrics().transfers.sent_bytes(),
        clock_ahead_ms: replica.clock_ahead_ms,
        entry_us: entry.map(|entry| times(entry).map(micros)),
    })
}

/// The address of a port that listens at `listen`. The host of `other` replaces `0.0.0.0`.
fn reachable(listen: &str, other: &str) -> Option<String> {
    let listen = Address::parse(listen)?;
    let is_unspecified = listen.host.parse().is_ok_and(|ip: IpAddr| ip.is_unspecified());
    let host = if is_unspecified { Address::parse(other)?.host } else { listen.host };
    Some(Address { host, ..listen }.to_string())
}

fn micros(time: Duration) -> u64 {
    time.as_micros() as u64
}
