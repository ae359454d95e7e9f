//! The router's view for operators: problems, warnings and metrics.

use std::{collections::BTreeMap, fmt::Write, time::Duration};

use super::{Router, Shard, shard::Trouble};

/// Counts of events since the proxy's start.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Counts {
    /// Changes of the route, by their reasons.
    pub moves: BTreeMap<&'static str, u64>,
    /// Links that couldn't be opened.
    pub link_failures: u64,
    /// Attempts of writes that an earlier attempt may have executed.
    pub repeated_writes: u64,
    /// Attempts that a server has refused, and that the proxy repeats.
    pub refused_attempts: u64,
    /// Requests that the proxy has ended as not executed.
    pub refused_requests: u64,
    /// Requests that the proxy has ended as unknown.
    pub unknown_requests: u64,
    /// Clients that were refused, or disconnected for lack of memory.
    pub refused_clients: u64,
}

impl Default for Counts {
    fn default() -> Counts {
        let troubles = [Trouble::Unreachable, Trouble::Unfit, Trouble::Full, Trouble::Busy, Trouble::Late];
        Counts {
            moves: troubles.map(|trouble| (trouble.name(), 0)).into(),
            link_failures: 0,
            repeated_writes: 0,
            refused_attempts: 0,
            refused_requests: 0,
            unknown_requests: 0,
            refused_clients: 0,
        }
    }
}

impl Router {
    /// The counts of the router and its relays.
    pub fn counts(&self) -> &Counts {
        &self.counts
    }

    /// The reason why the requests of some shard fail now, if they do.
    pub fn problem(&self, now: Duration) -> Option<String> {
        self.shards().find_map(|shard| self.problem_of(shard, now))
    }

    /// The reason why requests for the slots of a shard fail now, if they do.
    pub(crate) fn problem_of(&self, shard: &Shard, now: Duration) -> Option<String> {
        let problem = shard.problem(now).or_else(|| {
            let error = self.map_error.as_ref().filter(|_| self.has_unknown_child(shard))?;
            Some(format!(
                "it has split, and the proxy can't read the map: {error}; give its user the right +pontoon|shards"
            ))
        });
        problem.map(|problem| named(shard, problem))
    }

    /// The reason why the proxy couldn't leave a server, unless that shard has no other.
    pub fn failover_warning(&self, now: Duration) -> Option<String> {
        self.shards().find_map(|shard| Some(named(shard, shard.failover_warning(now)?)))
    }

    /// The texts of `PROXY WARNINGS`: the problems that a successful request doesn't show.
    pub(crate) fn warnings(&self, now: Duration) -> Vec<String> {
        let problems = self.shards().filter_map(|shard| match self.is_whole() {
            true => shard.session_problem(),
            false => self.problem_of(shard, now),
        });
        self.failover_warning(now).into_iter().chain(problems).collect()
    }

    /// Returns the metrics in the text format of Prometheus. The driver knows the arguments.
    pub fn metrics(&self, now: Duration, clients: usize, memory_bytes: usize) -> String {
        let mut text = String::new();
        let mut family = |name: &str, help: &str, samples: Vec<(String, u64)>| {
            let kind = if name.ends_with("_total") { "counter" } else { "gauge" };
            let name = format!("pontoon_proxy_{name}");
            writeln!(text, "# HELP {name} {help}\n# TYPE {name} {kind}").expect("a string takes any text");
            for (labels, value) in samples {
                writeln!(text, "{name}{labels} {value}").expect("a string takes any text");
            }
        };
        let route = |shard: &Shard| {
            let (server, cluster) = (shard.server()?, self.cluster_id()?);
            let own = shard.name().map(|name| format!(",shard=\"{name}\"")).unwrap_or_default();
            Some((
                format!("{{cluster={cluster:?},member=\"{}\",server={:?}{own}}}", server.member, server.name),
                1,
            ))
        };
        family("route", "The server that new links go to", self.shards().filter_map(route).collect());
        let moves =
            self.counts.moves.iter().map(|(reason, count)| (format!("{{reason={reason:?}}}"), *count));
        family("moves_total", "Changes of the route", moves.collect());
        let each = |value: &dyn Fn(&Shard) -> usize| {
            let label = |shard: &Shard| shard.name().map(|name| format!("{{shard=\"{name}\"}}"));
            self.shards().map(|shard| (label(shard).unwrap_or_default(), value(shard) as u64)).collect()
        };
        family(
            "serving",
            "1 if requests can be served",
            each(&|it| self.problem_of(it, now).is_none().into()),
        );
        family(
            "standby_members",
            "Other members that the proxy could move to",
            each(&Shard::standby_members),
        );
        family("sessions", "Open sessions", each(&|it| it.sessions.len()));
        family("session_waiters", "Clients that wait for a session", each(&|it| it.sessions.waiting()));
        let counts = &self.counts;
        for (name, help, value) in [
            ("clients", "Connected clients", clients as u64),
            ("memory_bytes", "Memory of all requests and replies", memory_bytes as u64),
            ("link_failures_total", "Links that couldn't be opened", counts.link_failures),
            (
                "repeated_writes_total",
                "Writes sent again that may have been executed",
                counts.repeated_writes,
            ),
            (
                "refused_attempts_total",
                "Refusals by servers that the proxy has hidden",
                counts.refused_attempts,
            ),
            (
                "refused_requests_total",
                "Requests that the proxy ended as not executed",
                counts.refused_requests,
            ),
            ("unknown_requests_total", "Requests that the proxy ended as unknown", counts.unknown_requests),
            ("refused_clients_total", "Clients refused or closed at a limit", counts.refused_clients),
        ] {
            family(name, help, vec![(String::new(), value)]);
        }
        text
    }
}

/// Begins a text with its shard, if there are several.
fn named(shard: &Shard, text: String) -> String {
    match shard.name() {
        Some(name) => format!("shard {name}: {text}"),
        None => text,
    }
}
