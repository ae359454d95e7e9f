//! `INFO`: server statistics in Redis's format.
//!
//! Monitoring agents expect many fields for mechanisms that Pontoon doesn't have, such as forking.
//! These fields report the values of a Redis server that has never used the mechanism. Fields that
//! could only be guessed, such as `used_memory_dataset`, are omitted.

mod requests;

use std::{
    borrow::Cow,
    fmt::Display,
    time::{Duration, UNIX_EPOCH},
};

use pontoon_admin::{ServerStatus, Upgrade};
use pontoon_kv::{ClusterMode, Keyspace, REDIS_VERSION, feature_level::Rules};

use super::modules::{self, Module};
use crate::{
    client::{service::Service, state::ConnectionState},
    diagnosis::status,
    stats::process::{self, CpuTime},
};

type Fields = Vec<(Cow<'static, str>, String)>;

struct Section {
    title: &'static str,
    fields: fn(&ConnectionState) -> Fields,
    /// Whether a plain `INFO` omits this section.
    is_extra: bool,
    exists: fn(&Rules) -> bool,
}

const fn section(title: &'static str, fields: fn(&ConnectionState) -> Fields) -> Section {
    Section { title, fields, is_extra: false, exists: |_| true }
}

const fn extra(title: &'static str, fields: fn(&ConnectionState) -> Fields) -> Section {
    Section { is_extra: true, ..section(title, fields) }
}

/// All sections in the order of Redis. [`with_counts`] adds two more at the end.
const SECTIONS: [Section; 14] = [
    section("Server", server),
    section("Clients", |state| clients(&state.service)),
    section("Memory", memory),
    section("Persistence", |state| persistence(&state.service)),
    section("Stats", |state| requests::stats(&state.service)),
    section("Replication", |state| replication(&state.service)),
    section("CPU", |state| cpu(&state.service)),
    Section { exists: |rules| rules.lists_modules, ..section("Modules", |state| modules(&state.service)) },
    extra("Commandstats", |state| requests::command_stats(&state.service)),
    section("Errorstats", |state| requests::error_stats(&state.service)),
    extra("Latencystats", |state| requests::latency_stats(&state.service)),
    section("Cluster", cluster),
    Section { exists: |rules| rules.search, ..extra("Search", |_| vec![field("search_default_dialect", 1)]) },
    section("Raft", |state| raft(&state.service)),
];

/// Returns the sections with these lower-case names. Without names, returns all sections that
/// aren't extra. Unknown names are ignored.
pub(crate) fn text(names: &[String], state: &ConnectionState) -> String {
    let mut text = String::new();
    for Section { title, fields, is_extra, exists } in SECTIONS {
        if is_wanted(names, title, is_extra) && exists(state.service.level().rules()) {
            add_section(&mut text, title, fields(state));
        }
    }
    text
}

pub(crate) fn wants_keyspace(names: &[String]) -> bool {
    is_wanted(names, "Keyspace", false)
}

/// Whether any of these sections needs the key counts, which are read from the state store.
pub(crate) fn wants_counts(names: &[String]) -> bool {
    wants_keyspace(names) || is_wanted(names, "Databases", false)
}

/// Adds the sections `Databases` and `Keyspace`, if `names` selects them.
pub(crate) fn with_counts(mut text: String, names: &[String], keyspaces: &[Keyspace]) -> String {
    if is_wanted(names, "Databases", false) {
        // Monitoring agents would mistake a name that starts with `db` for a keyspace line.
        let size = |keyspace: &Keyspace| field(format!("bytes_db{}", keyspace.database), keyspace.bytes);
        add_section(&mut text, "Databases", keyspaces.iter().map(size).collect());
    }
    if !wants_keyspace(names) {
        return text;
    }
    with_keyspace(text, &keyspaces.iter().map(ToString::to_string).collect::<String>())
}

/// Adds the section `Keyspace`, which takes a moment to compute.
pub(crate) fn with_keyspace(mut text: String, lines: &str) -> String {
    add_section(&mut text, "Keyspace", Fields::new());
    text + lines
}

fn is_wanted(names: &[String], title: &str, is_extra: bool) -> bool {
    let is_meant = |name: &String| match name.as_str() {
        "all" | "everything" => true,
        "default" => !is_extra,
        name => name.eq_ignore_ascii_case(title),
    };
    if names.is_empty() { !is_extra } else { names.iter().any(is_meant) }
}

fn add_section(text: &mut String, title: &str, fields: Fields) {
    if !text.is_empty() {
        text.push_str("\r\n");
    }
    text.push_str(&format!("# {title}\r\n"));
    for (name, value) in fields {
        text.push_str(&format!("{name}:{value}\r\n"));
    }
}

fn field(name: impl Into<Cow<'static, str>>, value: impl Display) -> (Cow<'static, str>, String) {
    (name.into(), value.to_string())
}

fn server(state: &ConnectionState) -> Fields {
    let service = &state.service;
    let uptime = service.started.elapsed().as_secs();
    let now = UNIX_EPOCH.elapsed().unwrap_or_default();
    vec![
        field("redis_version", REDIS_VERSION),
        // As in a Redis that was built from an archive.
        field("redis_git_sha1", "00000000"),
        field("redis_mode", state.mode()),
        field("server_name", "pontoon"),
        field("pontoon_version", &service.settings.build.version),
        field("os", std::env::consts::OS),
        field("arch_bits", usize::BITS),
        field("network_threads", service.core.reactors().len()),
        field("process_id", std::process::id()),
        field("run_id", service.core.members().run_id()),
        field("tcp_port", service.listen.port()),
        field("server_time_usec", now.as_micros()),
        field("uptime_in_seconds", uptime),
        field("uptime_in_days", uptime / (24 * 60 * 60)),
    ]
}

fn clients(service: &Service) -> Fields {
    let watched: Vec<usize> = service.clients.list().iter().map(|client| client.watched_keys()).collect();
    let (blocking_keys, keys_of_groups) = service.core.blocked_clients().count_keys();
    let mut fields = vec![
        field("connected_clients", service.clients.len()),
        field("maxclients", service.settings.connections_max),
        field(
            "client_recent_max_input_buffer",
            service.clients.list().iter().map(|client| client.input_bytes()).max().unwrap_or(0),
        ),
        field("blocked_clients", service.core.blocked_clients().count()),
        field("tracking_clients", service.core.trackers().counts().clients),
        field(
            "pubsub_clients",
            service.clients.list().iter().filter(|client| client.is_subscriber()).count(),
        ),
        field("watching_clients", watched.iter().filter(|keys| **keys > 0).count()),
        field("total_watched_keys", watched.iter().sum::<usize>()),
        field("total_blocking_keys", blocking_keys),
        field("total_blocking_keys_on_nokey", keys_of_groups),
    ];
    for (thread, reactor) in service.core.reactors().iter().enumerate() {
        fields.push(field(format!("network_thread_{thread}_clients"), reactor.connection_count()));
    }
    fields
}

/// `maxmemory` and its policy describe the selected database, because libraries such as BullMQ read
/// them to find out whether their own keys can be evicted.
fn memory(state: &ConnectionState) -> Fields {
    let service = &state.service;
    let quota = service.core.limits().quotas.of(state.database);
    let lua = service.core.status().interpreter_bytes as u64;
    let resident = pontoon_os::resident_bytes();
    let allocated = pontoon_os::allocated_bytes();
    let mut fields = Fields::new();
    for (name, human_name, bytes) in [
        ("used_memory", "used_memory_human", allocated),
        ("used_memory_rss", "used_memory_rss_human", resident),
        ("used_memory_peak", "used_memory_peak_human", pontoon_os::peak_resident_bytes()),
        ("total_system_memory", "total_system_memory_human", Some(pontoon_os::machine_memory_bytes())),
        ("used_memory_lua", "used_memory_lua_human", Some(lua)),
    ] {
        if let Some(bytes) = bytes {
            fields.extend([field(name, bytes), field(human_name, human(bytes))]);
        }
    }
    if let (Some(resident), Some(allocated)) = (resident, allocated) {
        fields.extend([
            field("mem_fragmentation_ratio", format!("{:.2}", resident as f64 / allocated as f64)),
            field("mem_fragmentation_bytes", resident.cast_signed() - allocated.cast_signed()),
        ]);
    }
    fields.extend([
        field("used_memory_vm_total", lua),
        field("maxmemory", quota.bytes_max),
        field("maxmemory_human", human(quota.bytes_max)),
        field("maxmemory_policy", quota.policy.redis_name()),
        field("mem_clients_slaves", 0),
        field(
            "mem_clients_normal",
            service.clients.list().iter().map(|client| client.memory_bytes()).sum::<usize>(),
        ),
        field("mem_replication_backlog", 0),
        field("active_defrag_running", 0),
    ]);
    fields
}

/// The fields of a Redis server that has every acknowledged write on its disk.
fn persistence(service: &Service) -> Fields {
    vec![
        field("loading", 0),
        field("async_loading", 0),
        field("rdb_changes_since_last_save", 0),
        field("rdb_bgsave_in_progress", 0),
        field("rdb_last_save_time", service.core.members().cluster.last_backup),
        field("rdb_last_bgsave_status", "ok"),
        field("rdb_last_bgsave_time_sec", -1),
        field("rdb_current_bgsave_time_sec", -1),
        field("rdb_last_cow_size", 0),
        field("aof_enabled", 1),
        field("aof_rewrite_in_progress", 0),
        field("aof_rewrite_scheduled", 0),
        field("aof_last_rewrite_time_sec", -1),
        field("aof_current_rewrite_time_sec", -1),
        field("aof_last_bgrewrite_status", "ok"),
        field("aof_last_write_status", "ok"),
        field("aof_last_cow_size", 0),
        field("module_fork_in_progress", 0),
        field("module_fork_last_cow_size", 0),
        field("aof_current_size", service.core.status().replica.log_bytes),
        field("aof_pending_rewrite", 0),
        // No write is acknowledged before its fsync.
        field("aof_delayed_fsync", 0),
    ]
}

/// Describes each server as a master without replicas. With replicas, some clients would send
/// `WAIT` after each write.
fn replication(service: &Service) -> Fields {
    vec![
        field("role", "master"),
        field("connected_slaves", 0),
        field("master_repl_offset", service.core.status().replica.applied),
        field("second_repl_offset", -1),
        field("repl_backlog_active", 0),
        field("repl_backlog_size", 0),
        field("repl_backlog_first_byte_offset", 0),
        field("repl_backlog_histlen", 0),
    ]
}

fn cluster(state: &ConnectionState) -> Fields {
    let service = &state.service;
    let mut fields = vec![field("cluster_enabled", u8::from(state.sees_cluster()))];
    if service.is_cluster_mode() {
        let requests = status::cross_slot(&service.core);
        fields.push(field("cross_slot_requests", service.core.metrics().cross_slot.total()));
        if let Some(requests) = requests.into_iter().min_by_key(|requests| requests.last_age_s) {
            fields.push(field("cross_slot_last_command", requests.last_command));
            fields.push(field("cross_slot_last_seconds_ago", requests.last_age_s));
        }
    }
    fields
}

fn cpu(_: &Service) -> Fields {
    let CpuTime { user, system } = process::cpu_time();
    let seconds = |time: Duration| format!("{:.6}", time.as_secs_f64());
    vec![
        field("used_cpu_sys", seconds(system)),
        field("used_cpu_user", seconds(user)),
        field("used_cpu_sys_children", seconds(Duration::ZERO)),
        field("used_cpu_user_children", seconds(Duration::ZERO)),
    ]
}

fn modules(service: &Service) -> Fields {
    let describe = |Module { name, version, .. }: &Module| {
        field("module", format!("name={name},ver={version},api=1,filters=0,usedby=[],using=[],options=[]"))
    };
    modules::at_level(service.level()).map(describe).collect()
}

/// Formats `PONTOON STATUS` as an `INFO` section, for people and for monitoring agents.
fn raft(service: &Service) -> Fields {
    let status = status::of_server(&service.core, &service.settings);
    let leader = status.leader.and_then(|leader| status.member(leader));
    let upgrade = match &status.upgrade {
        Upgrade::None | Upgrade::Unknown => "none".to_string(),
        Upgrade::Ready => "ready".to_string(),
        Upgrade::WaitsFor { servers } => list(servers),
    };
    let mut fields = vec![
        field("raft_cluster_name", &status.cluster_name),
        field("raft_cluster_id", status.cluster_id.as_deref().unwrap_or_default()),
        field("raft_initial_members", list(&status.initial_members)),
        field("raft_node_id", status.node_id),
        field("raft_directory_id", &status.directory_id),
        field("raft_members", status.members.len()),
        field("raft_binary_version", &status.binary_version),
        field("raft_feature_level", status.feature_level),
        field("raft_upgrade", upgrade),
        field("raft_role", status.role),
        field("raft_term", status.term),
        field("raft_leader", list(status.leader.as_slice())),
        field("raft_leader_addr", leader.map_or("", |leader| &leader.peer)),
        field("raft_commit_index", status.commit_index),
        field("raft_applied_index", status.applied_index),
        field("raft_last_index", status.last_index),
        field("raft_trimmed_index", status.trimmed_index),
        field("raft_log_bytes", status.log_bytes),
        field("raft_state_bytes", status.state_bytes),
        field("raft_sessions", status.sessions),
        field("raft_waiting", status.waiting),
        field("raft_corrupt_keys", status.corrupt_keys),
        field("raft_clock_ahead_ms", status.clock_ahead_ms),
    ];
    if service.core.limits().cluster_mode == ClusterMode::Strict {
        fields.extend(shard(&status));
    }
    fields
}

fn shard(status: &ServerStatus) -> Fields {
    let mut fields = vec![field("raft_shard", status.slots.shard()), field("raft_slots", status.slots)];
    match &status.split {
        None => fields.push(field("raft_split", "none")),
        Some(split) => fields.extend([
            field("raft_split", split.phase),
            field("raft_split_slot", split.at),
            field("raft_split_servers", list(&split.servers)),
        ]),
    }
    fields
}

fn list(ids: &[u64]) -> String {
    ids.iter().map(u64::to_string).collect::<Vec<_>>().join(",")
}

/// Formats a size as Redis does: `1.50M`.
fn human(bytes: u64) -> String {
    let units = ["K", "M", "G", "T"];
    let Some(unit) = (1..=units.len()).rev().find(|unit| bytes >> (10 * unit) > 0) else {
        return format!("{bytes}B");
    };
    format!("{:.2}{}", bytes as f64 / (1_u64 << (10 * unit)) as f64, units[unit - 1])
}
