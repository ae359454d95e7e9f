//! Human-readable descriptions of a shard's problems.

use std::{collections::BTreeSet, time::Duration};

use super::Shard;

impl Shard {
    /// Explains why requests are failing, if they are.
    pub(crate) fn problem(&self, now: Duration) -> Option<String> {
        if let Some(dispute) = self.pool.dispute() {
            return Some(dispute.to_string());
        }
        if self.is_blocked_by_long_write(now) {
            return Some("the servers are executing a long write".to_string());
        }
        let Some(route) = self.route().filter(|route| route.is_serving(now)) else {
            return Some(self.failures(now).unwrap_or_else(|| "no server responded in time".to_string()));
        };
        if let Some(reason) = route.link_failure(now) {
            return Some(format!("{}: {reason}", route.endpoint.name));
        }
        self.session_problem()
    }

    /// Explains why writes can't get a session, if they can't.
    pub(crate) fn session_problem(&self) -> Option<String> {
        let lacks_sessions =
            self.sessions.waiting() > 0 || self.sessions.len() == 0 || self.barriers.has_fences();
        self.session_refusal
            .as_ref()
            .filter(|_| lacks_sessions)
            .map(|refusal| format!("can't open a session: {refusal}"))
    }

    /// Returns a warning if there is no server to fail over to, unless the shard has only one
    /// member.
    pub(crate) fn failover_warning(&self, now: Duration) -> Option<String> {
        let server = &self.server()?.name;
        if self.standby_members() > 0 || self.pool.members() == Some(1) {
            return None;
        }
        let reason = self.failures(now).unwrap_or_else(|| "no other member is known".to_string());
        Some(format!(
            "the proxy can't fail over from {server}: {reason}; list reachable members in --servers, and \
             check that the proxy's user has the +pontoon|members permission"
        ))
    }

    /// Number of members, other than the one in use, that answer on a verified connection.
    pub(crate) fn standby_members(&self) -> usize {
        let used = self.server().map(|server| server.member);
        let answers = |connection| self.probes.get(connection).is_some_and(|probe| probe.status.is_some());
        let usable: Vec<_> = self.pool.usable().collect();
        let members = usable.iter().filter(|(connection, _)| answers(connection)).map(|(_, it)| it.member);
        members.filter(|member| Some(*member) != used).collect::<BTreeSet<_>>().len()
    }

    /// Lists the first few unavailable servers with their reasons. Responsive servers come first,
    /// because a dead address is rarely the root cause.
    fn failures(&self, now: Duration) -> Option<String> {
        const SHOWN_MAX: usize = 5;
        let answering = self.pool.usable().filter_map(|(connection, endpoint)| {
            let probe = self.probes.get(&connection).filter(|probe| probe.is_late(now))?;
            Some((&*endpoint.name, probe.error.as_deref().unwrap_or("the server is busy or has no quorum")))
        });
        let all = [answering.collect::<BTreeSet<_>>(), self.pool.failures().collect()];
        let all = all.into_iter().flatten().take(SHOWN_MAX);
        let all: Vec<_> = all.map(|(name, reason)| format!("{name}: {reason}")).collect();
        (!all.is_empty()).then(|| all.join("; "))
    }
}
