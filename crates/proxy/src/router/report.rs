//! Problems, warnings and metrics that the router reports to operators.

use std::{collections::BTreeMap, sync::atomic::AtomicU64, time::Duration};

use prometheus_client::{
    encoding::prometheus_text,
    metrics::{counter::Counter, family::Family, gauge::Gauge},
    registry::Registry,
};

use super::{Router, Shard, shard::FailoverReason};

/// The names and values of a sample's labels.
type Labels = Vec<(&'static str, String)>;

/// Event counters since the proxy started.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Counts {
    /// Route changes, keyed by reason.
    pub failovers: BTreeMap<&'static str, u64>,
    /// Links that couldn't be opened.
    pub link_failures: u64,
    /// Retries of writes that may already have been executed.
    pub retried_writes: u64,
    /// Attempts that a server refused and the proxy retried.
    pub refused_attempts: u64,
    /// Requests that the proxy failed without their being executed.
    pub refused_requests: u64,
    /// Requests that the proxy failed with an unknown outcome.
    pub unknown_requests: u64,
    /// Clients that were refused, or disconnected for lack of memory.
    pub refused_clients: u64,
    /// Abandoned pipelines whose remaining writes were refused, because later connections waited.
    pub cut_pipelines: u64,
    /// Popped elements that were requeued because no client received them.
    pub requeued_elements: u64,
    /// Abandoned pops whose elements may be lost.
    pub failed_requeues: u64,
    /// Reads that were answered through a pipeline shared with other clients.
    pub pipelined_reads: u64,
    /// Writes that were answered through a pipeline shared with other clients.
    pub pipelined_writes: u64,
}

impl Default for Counts {
    fn default() -> Counts {
        Counts {
            failovers: FailoverReason::ALL.map(|reason| (reason.name(), 0)).into(),
            link_failures: 0,
            retried_writes: 0,
            refused_attempts: 0,
            refused_requests: 0,
            unknown_requests: 0,
            refused_clients: 0,
            cut_pipelines: 0,
            requeued_elements: 0,
            failed_requeues: 0,
            pipelined_reads: 0,
            pipelined_writes: 0,
        }
    }
}

impl Router {
    /// Returns the event counters for the router and its relays.
    pub fn counts(&self) -> &Counts {
        &self.counts
    }

    /// Explains why requests to some shard are failing, or returns `None` if all are available.
    pub fn problem(&self, now: Duration) -> Option<String> {
        self.shards().find_map(|shard| self.problem_of(shard, now))
    }

    /// Explains why no shard is available, if none is. A long write doesn't count, because it
    /// delays every proxy alike and ends by itself.
    pub(crate) fn outage(&self, now: Duration) -> Option<String> {
        let is_available =
            |shard: &Shard| shard.problem(now).is_none() || shard.is_blocked_by_long_write(now);
        if self.shards().any(is_available) { None } else { self.problem(now) }
    }

    /// Explains why requests to this shard are failing, if they are.
    pub(crate) fn problem_of(&self, shard: &Shard, now: Duration) -> Option<String> {
        let problem = shard.problem(now).or_else(|| {
            let error = self.map_error.as_ref().filter(|_| self.has_unknown_child(shard))?;
            Some(format!("the shard was split, but the proxy can't read the shard map: {error}"))
        });
        let mut problem = named(shard, problem?);
        if let Some(file) = self.generations_file.as_ref().filter(|_| shard.refuses_predecessor()) {
            problem +=
                &format!("; if you have undone that recovery, stop this proxy and delete {}", file.display());
        }
        Some(problem)
    }

    /// Returns a warning if the proxy has no server to fail over to. Single-member shards are
    /// ignored.
    pub fn failover_warning(&self, now: Duration) -> Option<String> {
        self.shards().find_map(|shard| Some(named(shard, shard.failover_warning(now)?)))
    }

    /// The texts of `PROXY WARNINGS`: the problems that a successful request doesn't show.
    pub(crate) fn warnings(&self, now: Duration) -> Vec<String> {
        let problems = self.shards().filter_map(|shard| match self.is_unsharded() {
            true => shard.session_problem(),
            false => self.problem_of(shard, now),
        });
        let journal = self.journal.problem().map(String::from);
        self.failover_warning(now).into_iter().chain(problems).chain(journal).collect()
    }

    /// Renders the metrics in the Prometheus text format. The driver supplies the number of
    /// connected clients and their memory use.
    pub fn metrics(&self, now: Duration, clients: usize, memory_bytes: usize) -> String {
        let mut registry = Registry::with_prefix("pontoon_proxy");
        let mut family =
            |name: &str, help: &str, samples| register_metric(&mut registry, name, help, samples);
        let route = |shard: &Shard| {
            let server = shard.server()?;
            let cluster = self.cluster_id()?;
            let mut labels = vec![
                ("cluster", cluster.to_string()),
                ("member", server.member.to_string()),
                ("server", server.name.to_string()),
            ];
            labels.extend(shard_label(shard));
            Some((labels, 1))
        };
        family(
            "route",
            "The server that new client connections are routed to",
            self.shards().filter_map(route).collect(),
        );
        let failovers = self
            .counts
            .failovers
            .iter()
            .map(|(reason, count)| (vec![("reason", reason.to_string())], *count));
        family("failovers_total", "Failovers to another server, by reason", failovers.collect());
        let each = |value: &dyn Fn(&Shard) -> usize| {
            self.shards().map(|shard| (shard_label(shard), value(shard) as u64)).collect()
        };
        family(
            "serving",
            "1 if requests can be served",
            each(&|it| self.problem_of(it, now).is_none().into()),
        );
        family(
            "standby_members",
            "Other members that the proxy could fail over to",
            each(&Shard::standby_members),
        );
        family("sessions", "Open sessions", each(&|it| it.sessions.len()));
        family("session_waiters", "Clients waiting for a session", each(&|it| it.sessions.waiting()));
        family("barriers", "Closed connections with writes still pending", each(&|it| it.barriers.len()));
        family("barrier_waiters", "New connections waiting at a barrier", each(&|it| it.barriers.waiting()));
        let counts = &self.counts;
        for (name, help, value) in [
            ("clients", "Connected clients", clients as u64),
            ("memory_bytes", "Memory used by requests and replies", memory_bytes as u64),
            ("link_failures_total", "Failed attempts to open a link to a server", counts.link_failures),
            ("retried_writes_total", "Retries of writes with an unknown outcome", counts.retried_writes),
            (
                "refused_attempts_total",
                "Attempts that a server refused and the proxy retried",
                counts.refused_attempts,
            ),
            (
                "refused_requests_total",
                "Requests that failed without being executed",
                counts.refused_requests,
            ),
            (
                "unknown_requests_total",
                "Requests that failed with an unknown outcome",
                counts.unknown_requests,
            ),
            (
                "refused_clients_total",
                "Clients refused or disconnected due to a limit",
                counts.refused_clients,
            ),
            (
                "cut_pipelines_total",
                "Abandoned pipelines cut short for new connections",
                counts.cut_pipelines,
            ),
            (
                "requeued_elements_total",
                "Popped elements requeued because no client received them",
                counts.requeued_elements,
            ),
            ("failed_requeues_total", "Abandoned pops whose elements may be lost", counts.failed_requeues),
            (
                "pipelined_reads_total",
                "Reads that shared a pipeline with other clients",
                counts.pipelined_reads,
            ),
            (
                "pipelined_writes_total",
                "Writes that shared a pipeline with other clients",
                counts.pipelined_writes,
            ),
        ] {
            family(name, help, vec![(Vec::new(), value)]);
        }
        let mut text = String::new();
        prometheus_text::encode(&mut text, &registry).expect("a string takes any text");
        text
    }
}

/// Adds a counter if the name ends with `_total`, and otherwise a gauge.
pub(crate) fn register_metric(registry: &mut Registry, name: &str, help: &str, samples: Vec<(Labels, u64)>) {
    if let Some(name) = name.strip_suffix("_total") {
        let counters = Family::<Labels, Counter>::default();
        for (labels, value) in samples {
            counters.get_or_create(&labels).inc_by(value);
        }
        registry.register(name, help, counters);
    } else {
        let gauges = Family::<Labels, Gauge<u64, AtomicU64>>::default();
        for (labels, value) in samples {
            gauges.get_or_create(&labels).set(value);
        }
        registry.register(name, help, gauges);
    }
}

/// The label that names a shard, if there are several.
fn shard_label(shard: &Shard) -> Labels {
    Vec::from_iter(shard.name().map(|name| ("shard", name.to_string())))
}

/// Begins a text with its shard, if there are several.
fn named(shard: &Shard, text: String) -> String {
    match shard.name() {
        Some(name) => format!("shard {name}: {text}"),
        None => text,
    }
}
