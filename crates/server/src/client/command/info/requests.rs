//! Sections of `INFO` about requests: `stats`, `commandstats`, `errorstats` and `latencystats`.

use std::sync::atomic::Ordering;

use pontoon_kv::Topic;

use super::{Fields, field};
use crate::{
    client::{service::Service, statistics::Totals},
    stats::command_counters::Calls,
};

pub(super) fn stats(service: &Service) -> Fields {
    let Totals {
        requests,
        accepted,
        refused,
        expired_keys,
        unrecorded_keys,
        evicted_keys,
        local_reads,
        lookups,
    } = service.statistics.now(&service.core);
    let reaped_until = service.core.status().reaped_until;
    let now = service.core.read_context().now;
    let expiry_lag_ms = reaped_until.map_or(0, |until| now.0.saturating_sub(until.0));
    let tracked = service.core.trackers().counts();
    let rates = service.statistics.rates();
    let kibibytes = |bytes: f64| format!("{:.2}", bytes / 1024.0);
    let names = |topic| service.core.subscribers().count_names(topic);
    let mut fields = vec![
        field("total_connections_received", accepted),
        field("total_commands_processed", requests.requests),
        field("instantaneous_ops_per_sec", rates.requests.round()),
        field("total_net_input_bytes", requests.received_bytes),
        field("total_net_output_bytes", requests.sent_bytes),
        field("instantaneous_input_kbps", kibibytes(rates.received_bytes)),
        field("instantaneous_output_kbps", kibibytes(rates.sent_bytes)),
        field("rejected_connections", refused),
        field("sync_full", 0),
        field("sync_partial_ok", 0),
        field("sync_partial_err", 0),
        field("expired_keys", expired_keys),
        field("unrecorded_expired_keys", unrecorded_keys),
        field("expiry_lag_ms", expiry_lag_ms),
        field("evicted_keys", evicted_keys),
        field("evicted_clients", service.statistics.evicted_clients.load(Ordering::Relaxed)),
        field("total_eviction_exceeded_time", 0),
        field("current_eviction_exceeded_time", 0),
        field("keyspace_hits", lookups.hits),
        field("keyspace_misses", lookups.misses),
        field("local_reads", local_reads),
        field("pubsub_channels", names(Topic::Channel)),
        field("pubsub_patterns", names(Topic::Pattern)),
        field("pubsubshard_channels", names(Topic::ShardChannel)),
        field("latest_fork_usec", 0),
        field("total_forks", 0),
        field("migrate_cached_sockets", 0),
        field("slave_expires_tracked_keys", 0),
        field("active_defrag_hits", 0),
        field("active_defrag_misses", 0),
        field("active_defrag_key_hits", 0),
        field("active_defrag_key_misses", 0),
        field("tracking_total_keys", tracked.keys),
        field("tracking_total_items", tracked.items),
        field("tracking_total_prefixes", tracked.prefixes),
        field("total_error_replies", requests.errors.values().sum::<u64>()),
        field("acl_access_denied_auth", service.access_log.count("auth")),
        field("acl_access_denied_cmd", service.access_log.count("command")),
        field("acl_access_denied_key", service.access_log.count("key")),
        field("acl_access_denied_channel", service.access_log.count("channel")),
        field("acl_access_denied_db", service.access_log.count("database")),
    ];
    fields.extend(pontoon_os::disk_written_bytes().map(|bytes| field("total_disk_written_bytes", bytes)));
    fields
}

pub(super) fn command_stats(service: &Service) -> Fields {
    let line = |(name, calls): (&'static str, Calls)| {
        let count = calls.count();
        let us = calls.times.sum_us;
        let Calls { failed, rejected, .. } = calls;
        let average = us as f64 / count.max(1) as f64;
        let value = format!(
            "calls={count},usec={us},usec_per_call={average:.2},rejected_calls={rejected},failed_calls={failed}"
        );
        field(format!("cmdstat_{name}"), value)
    };
    service.statistics.now(&service.core).requests.commands.into_iter().map(line).collect()
}

pub(super) fn error_stats(service: &Service) -> Fields {
    let errors = service.statistics.now(&service.core).requests.errors;
    errors.iter().map(|(code, count)| field(format!("errorstat_{code}"), format!("count={count}"))).collect()
}

pub(super) fn latency_stats(service: &Service) -> Fields {
    let Some(percentiles) = service.adjustable.percentiles() else { return Fields::new() };
    let line = |(name, calls): (&'static str, Calls)| {
        let figure = |percent: &f64| format!("p{percent}={:.3}", calls.times.percentile_us(*percent) as f64);
        let figures: Vec<String> = percentiles.iter().map(figure).collect();
        field(format!("latency_percentiles_usec_{name}"), figures.join(","))
    };
    let commands = service.statistics.now(&service.core).requests.commands;
    commands.into_iter().filter(|(_, calls)| calls.times.count() > 0).map(line).collect()
}
