//! The router's view for operators: problems, warnings and metrics.

use std::{
    collections::{BTreeMap, BTreeSet},
    fmt::Write,
    time::Duration,
};

use super::{Router, routes::Trouble};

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

    /// The reason why requests fail now, if they do.
    pub fn problem(&self, now: Duration) -> Option<String> {
        if let Some(dispute) = self.pool.dispute() {
            return Some(dispute.to_string());
        }
        let Some(route) = self.route().filter(|route| route.is_serving(now)) else {
            return Some(self.failures(now).unwrap_or_else(|| "no server has answered in time".to_string()));
        };
        if let Some(reason) = route.link_failure(now) {
            return Some(format!("{}: {reason}", route.endpoint.name));
        }
        self.session_problem()
    }

    /// The reason why writes get no session, if they don't.
    pub(crate) fn session_problem(&self) -> Option<String> {
        let lacks_sessions = self.sessions.waiting() > 0 || self.sessions.len() == 0;
        self.session_refusal
            .as_ref()
            .filter(|_| lacks_sessions)
            .map(|refusal| format!("no session: {refusal}"))
    }

    /// The reason why the proxy couldn't leave its server, unless the cluster has no other.
    pub fn failover_warning(&self, now: Duration) -> Option<String> {
        let server = &self.server()?.name;
        if self.standby_members() > 0 || self.pool.members() == Some(1) {
            return None;
        }
        let reason = self.failures(now).unwrap_or_else(|| "it knows no other member".to_string());
        Some(format!(
            "the proxy couldn't fail over from {server}: {reason}; name reachable members in --servers, and \
             check that its user has the right +pontoon|members"
        ))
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
        let route = self.server().map(|server| {
            let cluster = self.cluster_id().unwrap_or_default();
            (format!("{{cluster={cluster:?},member=\"{}\",server={:?}}}", server.member, server.name), 1)
        });
        family("route", "The server that new links go to", route.into_iter().collect());
        let moves =
            self.counts.moves.iter().map(|(reason, count)| (format!("{{reason={reason:?}}}"), *count));
        family("moves_total", "Changes of the route", moves.collect());
        let counts = &self.counts;
        for (name, help, value) in [
            ("serving", "1 if requests can be served", self.problem(now).is_none().into()),
            ("standby_members", "Other members that the proxy could move to", self.standby_members() as u64),
            ("clients", "Connected clients", clients as u64),
            ("memory_bytes", "Memory of all requests and replies", memory_bytes as u64),
            ("sessions", "Open sessions", self.sessions.len() as u64),
            ("session_waiters", "Clients that wait for a session", self.sessions.waiting() as u64),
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

    /// Number of members, other than the one in use, that answer on a verified connection.
    fn standby_members(&self) -> usize {
        let used = self.server().map(|server| server.member);
        let answers = |connection| self.probes.get(connection).is_some_and(|probe| probe.status.is_some());
        let usable: Vec<_> = self.pool.usable().collect();
        let members = usable.iter().filter(|(connection, _)| answers(connection)).map(|(_, it)| it.member);
        members.filter(|member| Some(*member) != used).collect::<BTreeSet<_>>().len()
    }

    /// Lists the first servers that don't serve, each with its reason. Those that answer come
    /// first, because dead addresses rarely are the cause.
    fn failures(&self, now: Duration) -> Option<String> {
        const SHOWN_MAX: usize = 5;
        let answering = self.pool.usable().filter_map(|(connection, endpoint)| {
            let probe = self.probes.get(&connection).filter(|probe| probe.is_late(now))?;
            Some((&*endpoint.name, probe.error.as_deref().unwrap_or("it is busy, or reaches no majority")))
        });
        let all = [answering.collect::<BTreeSet<_>>(), self.pool.failures().collect()];
        let all = all.into_iter().flatten().take(SHOWN_MAX);
        let all: Vec<_> = all.map(|(name, reason)| format!("{name}: {reason}")).collect();
        (!all.is_empty()).then(|| all.join("; "))
    }
}
