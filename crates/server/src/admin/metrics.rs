//! The Prometheus endpoint, `/metrics`. `docs/operations/monitor.md` explains which metrics to
//! watch.

use std::{
    collections::BTreeMap,
    fmt::Display,
    time::{SystemTime, UNIX_EPOCH},
};

use pontoon_admin::{DatabaseStatus, Role, ServerStatus, Usage, Verdict};
use pontoon_resp::cluster::SlotRange;

use crate::{
    client::Service,
    diagnosis::{health, status},
    stats::{Disk, Exposition, label, process},
};

pub(super) fn text(service: &Service) -> String {
    let status = status::of_server(&service.core, &service.settings);
    let slots = Some(status.slots).filter(|slots| *slots != SlotRange::ALL);
    let shard = slots.map(|slots| label("shard", slots.shard()));
    let mut exposition = Exposition::new(shard.unwrap_or_default());
    add_requests(&mut exposition, service);
    add_load(&mut exposition, service);
    add_clients(&mut exposition, service);
    add_cluster(&mut exposition, service, &status);
    add_health(&mut exposition, service, &status);
    add_standbys(&mut exposition, service);
    add_shard(&mut exposition, &status, slots);
    add_databases(&mut exposition, &status.databases);
    add_disk(&mut exposition, service);
    add_process(&mut exposition, service);
    exposition.into_text()
}

fn add_requests(exposition: &mut Exposition, service: &Service) {
    let totals = service.core.command_totals();
    let [reads, writes] = totals.read_and_write_times();
    let requests = totals.commands.iter().map(|(name, calls)| (label("command", name), calls.count()));
    exposition.counters("pontoon_requests_total", "Client requests executed, by command.", requests);
    exposition.histograms(
        "pontoon_request_seconds",
        "Request latency.",
        [(label("kind", "read"), reads), (label("kind", "write"), writes)],
    );
    let errors = totals.errors.iter().map(|(code, count)| (label("kind", code), *count));
    exposition.counters("pontoon_errors_total", "Error replies, by error code.", errors);
    let refusals = service.core.metrics().limit_refusals.counts();
    exposition.counters(
        "pontoon_limit_refusals_total",
        "Requests refused for exceeding a cluster limit, by setting.",
        refusals.map(|(limit, count)| (label("setting", limit.name()), count)),
    );
    exposition.counters(
        "pontoon_overload_refusals_total",
        "Requests refused because the server was overloaded, by cause.",
        service.core.metrics().overloads.counts().map(|(cause, count)| (label("cause", cause.name()), count)),
    );
    if service.is_cluster_mode() {
        exposition.counter(
            "pontoon_cross_slot_requests_total",
            "Cross-slot requests, which cluster-mode strict refuses.",
            service.core.metrics().cross_slot.total(),
        );
    }
    let network = [("in", totals.received_bytes), ("out", totals.sent_bytes)];
    exposition.counters(
        "pontoon_network_bytes_total",
        "Bytes received from (in) and sent to (out) clients.",
        network.map(|(direction, bytes)| {
            ([label("side", "client"), label("direction", direction)].concat(), bytes)
        }),
    );
}

fn add_load(exposition: &mut Exposition, service: &Service) {
    let mut load = service.core.load_totals().to_load();
    load.truncate();
    let names = ["pontoon_user_requests_total", "pontoon_user_execution_seconds_total"];
    add_usages(exposition, names, "user", &load.users);
    let names = ["pontoon_database_requests_total", "pontoon_database_execution_seconds_total"];
    add_usages(exposition, names, "database", &load.databases);
}

fn add_usages(
    exposition: &mut Exposition,
    [requests, execution]: [&str; 2],
    subject: &'static str,
    usages: &BTreeMap<impl Display, Usage>,
) {
    exposition.counters(
        requests,
        &format!("Commands on data from this server's clients, by {subject}."),
        usages.iter().map(|(name, usage)| (label(subject, name), usage.requests)),
    );
    exposition.counters(
        execution,
        &format!("Time spent executing the requests of this server's clients, by {subject} and thread."),
        usages.iter().flat_map(|(name, usage)| {
            [("apply", usage.apply_us), ("read", usage.read_us)].map(|(thread, us)| {
                ([label(subject, name), label("thread", thread)].concat(), us as f64 / 1e6)
            })
        }),
    );
}

fn add_clients(exposition: &mut Exposition, service: &Service) {
    let metrics = service.core.metrics();
    let status = service.core.status();
    exposition.gauge("pontoon_clients", "Connected clients.", service.clients.len());
    exposition.counter("pontoon_connections_total", "Accepted client connections.", metrics.accepted.get());
    exposition.counter(
        "pontoon_clients_refused_total",
        "Client connections refused because of --connections-max.",
        metrics.refused.get(),
    );
    let expiry = service.tls.as_ref().and_then(|tls| tls.expiry());
    exposition.gauges(
        "pontoon_certificate_expiry_timestamp_seconds",
        "Unix time at which the server's TLS certificate expires.",
        expiry.map(|time| (Vec::new(), seconds(time))),
    );
    let expiry = service.tls.as_ref().and_then(|tls| tls.first_client_expiry());
    exposition.gauges(
        "pontoon_client_certificate_expiry_timestamp_seconds",
        "Unix time at which the first certificate of a current client expires.",
        expiry.map(|(time, ip)| (label("client", ip), seconds(time))),
    );
    exposition.gauge("pontoon_sessions", "Open exactly-once sessions.", status.sessions);
    exposition.gauge("pontoon_requests_waiting", "Requests in flight.", status.replica.waiting);
    exposition.counter(
        "pontoon_expired_keys_total",
        "Expired keys that this server has removed.",
        status.expired_keys,
    );
    exposition.counter(
        "pontoon_unrecorded_expired_keys_total",
        "Expired keys that this server couldn't record, despite dbN-record-expired.",
        status.unrecorded_keys,
    );
    exposition.counter(
        "pontoon_write_steps_total",
        "Steps spent applying log entries, as counted by write-steps-max.",
        status.write_steps,
    );
}

fn add_cluster(exposition: &mut Exposition, service: &Service, status: &ServerStatus) {
    let metrics = service.core.metrics();
    let replica = service.core.status().replica;
    let leads = u32::from(status.role == Role::Leader);
    exposition.gauge(
        "pontoon_has_leader",
        "Whether this server has a leader.",
        u32::from(replica.leader.is_some() && !replica.is_removed),
    );
    exposition.gauge("pontoon_raft_leader", "Whether this server is the leader.", leads);
    let context = service.core.read_context();
    let cluster_clock = context.clock.unix_ms(context.now) as f64 / 1000.0;
    exposition.gauge(
        "pontoon_cluster_clock_ahead_seconds",
        "How far the cluster clock, which drives key expiry, is ahead of this server's clock.",
        cluster_clock - seconds(SystemTime::now()),
    );
    exposition.gauge("pontoon_raft_term", "Current Raft term.", status.term);
    exposition.gauge("pontoon_raft_last_index", "Index of the last log entry.", status.last_index);
    exposition.gauge(
        "pontoon_raft_commit_index",
        "Index of the last committed log entry.",
        status.commit_index,
    );
    exposition.gauge(
        "pontoon_raft_applied_index",
        "Index of the last applied log entry.",
        status.applied_index,
    );
    exposition.counter(
        "pontoon_leader_changes_total",
        "Leader changes seen by this server.",
        metrics.leader_changes.get(),
    );
    exposition.counter(
        "pontoon_local_reads_total",
        "Reads that this server served without a quorum, because of dbN-reads.",
        replica.local_reads,
    );
    let learners = replica.membership.learners.len() + replica.membership.learners_next.len();
    let members = [("voter", replica.membership.voters.len()), ("learner", learners)];
    let members = members.map(|(role, count)| (label("role", role), count));
    exposition.gauges("pontoon_members", "Cluster members, by role.", members);
    exposition.histograms(
        "pontoon_core_late_seconds",
        "Scheduling delay of the core loop. High values indicate CPU contention.",
        [(Vec::new(), metrics.core_late.get())],
    );
}

/// Adds the health metrics, which only the leader reports. An alert fires if they're missing.
fn add_health(exposition: &mut Exposition, service: &Service, status: &ServerStatus) {
    let health = health::of_leader(&service.core, &service.settings);
    let health = health.as_ref();
    let members = || health.into_iter().flat_map(|health| &health.members);
    let link = |from: u64, to: u64| [label("from", from), label("to", to)].concat();
    exposition.gauges(
        "pontoon_healthy",
        "Whether the cluster is healthy. Reported by the leader only.",
        health.map(|health| (Vec::new(), u32::from(health.is_healthy()))),
    );
    exposition.gauges(
        "pontoon_has_quorum",
        "Whether the leader can replicate to a quorum. Reported by the leader only.",
        health.map(|health| (Vec::new(), u32::from(health.verdict != Verdict::Unhealthy))),
    );
    exposition.gauges(
        "pontoon_failures_survived",
        "Server failures that the cluster can currently tolerate. Reported by the leader only.",
        health.map(|health| (Vec::new(), health.failures_survived)),
    );
    exposition.gauges(
        "pontoon_member_up",
        "Whether a server is up and has no fault. Reported by the leader only.",
        members().map(|member| (label("member", member.id), u32::from(member.fault.is_none()))),
    );
    exposition.gauges(
        "pontoon_member_fault",
        "1 for each faulty server, labeled with the fault. Reported by the leader only.",
        members().filter_map(|member| {
            Some(([label("member", member.id), label("fault", member.fault?)].concat(), 1))
        }),
    );
    exposition.gauges(
        "pontoon_member_slow",
        "1 for each server that is several times slower than the others. Reported by the leader only.",
        members().filter_map(|member| {
            Some(([label("member", member.id), label("part", member.slowness?.part)].concat(), 1))
        }),
    );
    exposition.gauges(
        "pontoon_member_lag_entries",
        "Log entries that a server has yet to store. Reported by the leader only.",
        members().map(|member| {
            (label("member", member.id), status.last_index.saturating_sub(member.stored_index))
        }),
    );
    exposition.gauges(
        "pontoon_link_broken",
        "1 for each broken link between two running servers. Reported by the leader only.",
        health
            .into_iter()
            .flat_map(|health| &health.broken_links)
            .map(|broken| (link(broken.from, broken.to), 1)),
    );
    exposition.gauges(
        "pontoon_link_round_trip_seconds",
        "Round-trip time of each working link. Reported by the leader only.",
        members().flat_map(|member| {
            member.round_trips_us.iter().map(|(to, us)| (link(member.id, *to), *us as f64 / 1e6))
        }),
    );
}

fn add_standbys(exposition: &mut Exposition, service: &Service) {
    let standbys =
        health::of_leader(&service.core, &service.settings).map(|health| health.standbys).unwrap_or_default();
    exposition.gauges(
        "pontoon_standby_up",
        "Whether a standby is responding. Reported by the leader only.",
        standbys.iter().map(|standby| (label("member", standby.id), u32::from(standby.is_responsive))),
    );
    exposition.gauges(
        "pontoon_standby_lag_seconds",
        "Age of the oldest write that a standby lacks. Reported by the leader only, and only if known.",
        standbys
            .iter()
            .filter_map(|standby| Some((label("member", standby.id), standby.lag_ms? as f64 / 1e3))),
    );
}

/// Adds the sharding metrics. `slots` is `None` in an unsharded cluster.
fn add_shard(exposition: &mut Exposition, status: &ServerStatus, slots: Option<SlotRange>) {
    exposition.gauges(
        "pontoon_shard_slots",
        "Slots owned by this server's shard. Reported in sharded clusters only.",
        slots.map(|slots| (Vec::new(), u32::from(slots.last.number() - slots.first.number()) + 1)),
    );
    let phase = status.split.as_ref().map(|split| split.phase);
    exposition.gauges(
        "pontoon_split",
        "1 while a split is in progress, labeled with its phase.",
        phase.map(|phase| (label("phase", phase), 1)),
    );
}

fn add_databases(exposition: &mut Exposition, databases: &[DatabaseStatus]) {
    let each = |value: fn(&DatabaseStatus) -> u64| {
        databases.iter().map(move |database| (label("database", database.number), value(database)))
    };
    exposition.gauges("pontoon_database_keys", "Keys, by database.", each(|database| database.keys));
    exposition.gauges(
        "pontoon_database_bytes",
        "Uncompressed size of each database, as counted toward its limit.",
        each(|database| database.bytes),
    );
    exposition.gauges(
        "pontoon_database_limit_bytes",
        "Size limit of each database that has one, labeled with its eviction policy.",
        databases.iter().filter_map(|database| {
            let labels = [label("database", database.number), label("eviction", database.eviction)];
            Some((labels.concat(), database.bytes_max?))
        }),
    );
    exposition.gauges(
        "pontoon_database_full",
        "Whether a database is refusing writes that would grow it.",
        each(|database| database.is_full.into()),
    );
    exposition.counters(
        "pontoon_evicted_keys_total",
        "Evicted keys that this server has removed, by database.",
        each(|database| database.evicted_keys),
    );
}

fn add_disk(exposition: &mut Exposition, service: &Service) {
    let metrics = service.core.metrics();
    let status = service.core.status();
    exposition.histograms(
        "pontoon_log_sync_seconds",
        "Log write latency, including fsync.",
        [(Vec::new(), metrics.log_sync.get())],
    );
    let disk = |value: fn(Disk) -> u64| metrics.disk().map(|disk| (Vec::new(), value(disk)));
    exposition.gauges(
        "pontoon_disk_free_bytes",
        "Free space on the data directory's disk.",
        disk(|disk| disk.free_bytes),
    );
    exposition.gauges(
        "pontoon_disk_size_bytes",
        "Size of the data directory's disk, excluding reserved space.",
        disk(|disk| disk.size_bytes),
    );
    exposition.gauges(
        "pontoon_disk_full",
        "Whether the disk has too little space for new data.",
        disk(|disk| disk.is_full.into()),
    );
    exposition.gauge(
        "pontoon_corrupt_keys",
        "Keys found to have a corrupt value. The server log lists them.",
        service.core.corrupt_keys().count(),
    );
    let check = crate::diagnosis::status::consistency(&service.core);
    exposition.gauges(
        "pontoon_diverged_members",
        "Members that are suspects in a mismatch. Absent at feature level 1.",
        check.as_ref().map(|check| (Vec::new(), check.diverged.len())),
    );
    exposition.gauges(
        "pontoon_consistency_on_schedule",
        "1 unless the consistency check is overdue or turned off. Absent at feature level 1.",
        check
            .as_ref()
            .map(|check| (Vec::new(), u64::from(check.schedule == pontoon_admin::Schedule::OnTime))),
    );
    exposition.gauges(
        "pontoon_consistency_pass_age_seconds",
        "Time since the consistency check last completed a pass. Absent before the first one.",
        check.and_then(|check| Some((Vec::new(), check.pass_age_s?))),
    );
    exposition.gauge("pontoon_log_bytes", "Size of the Raft log.", status.replica.log_bytes);
    exposition.gauge("pontoon_state_bytes", "Size of the data on disk.", status.state_bytes);
    if let Some(bytes) = pontoon_os::disk_written_bytes() {
        exposition.counter("pontoon_written_bytes_total", "Bytes written to disk.", bytes);
    }
    exposition.gauge(
        "pontoon_backup_success_timestamp_seconds",
        "Unix time of the cluster's last complete backup, or 0 if there is none.",
        service.core.members().cluster.last_backup,
    );
    exposition.gauges(
        "pontoon_archive_lag_seconds",
        "Age of the oldest log entry not yet restorable from the archive. Absent without an archiver.",
        service.diagnostics.archive.state().map(|archive| (Vec::new(), archive.lag.as_secs_f64())),
    );
    exposition.gauges(
        "pontoon_archive_retention_failing",
        "1 if an archiver can't delete its expired objects. Absent without an archiver.",
        service.diagnostics.archive.state().map(|archive| {
            (Vec::new(), u64::from(archive.archivers.iter().any(|archiver| archiver.is_retention_failing)))
        }),
    );
    exposition.gauges(
        "pontoon_archive_gap_timestamp_seconds",
        "Unix time at which the archiver last found a gap or a corrupt object, or 0 if never.",
        service.core.members().cluster.archive.map(|record| (Vec::new(), record.gap_unix_ms / 1000)),
    );
}

fn add_process(exposition: &mut Exposition, service: &Service) {
    let version = label("version", &service.settings.build.version);
    exposition.gauges("pontoon_build_info", "Version of this server.", [(version, 1)]);
    let cpu = process::cpu_time();
    exposition.counter(
        "process_cpu_seconds_total",
        "Total user and system CPU time.",
        (cpu.user + cpu.system).as_secs_f64(),
    );
    if let Some(bytes) = pontoon_os::resident_bytes() {
        exposition.gauge("process_resident_memory_bytes", "Resident memory size.", bytes);
    }
    if let Some(files) = pontoon_os::open_files() {
        exposition.gauge("process_open_fds", "Open file descriptors.", files);
    }
    exposition.gauge(
        "process_max_fds",
        "Maximum number of open file descriptors.",
        process::open_files_max(),
    );
    exposition.gauge(
        "process_start_time_seconds",
        "Unix time at which this server started.",
        seconds(service.started_at),
    );
}

fn seconds(time: SystemTime) -> f64 {
    time.duration_since(UNIX_EPOCH).unwrap_or_default().as_secs_f64()
}
