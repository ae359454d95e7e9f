//! The problems of a shard, in words for operators.

use std::{collections::BTreeSet, time::Duration};

use super::Shard;

impl Shard {
    /// The reason why requests fail now, if they do.
    pub(crate) fn problem(&self, now: Duration) -> Option<String> {
        if let Some(dispute) = self.pool.dispute() {
            return Some(dispute.to_string());
        }
        if self.is_blocked_by_long_write(now) {
            return Some("the servers are executing a long write".to_string());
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
        let lacks_sessions =
            self.sessions.waiting() > 0 || self.sessions.len() == 0 || self.barriers.has_fences();
        self.session_refusal
            .as_ref()
            .filter(|_| lacks_sessions)
            .map(|refusal| format!("no session: {refusal}"))
    }

    /// The reason why the proxy couldn't leave its server, unless the shard has no other.
    pub(crate) fn failover_warning(&self, now: Duration) -> Option<String> {
        let server = &self.server()?.name;
        if self.standby_members() > 0 || self.pool.members() == Some(1) {
            return None;
        }
        let reason = self.failures(now).unwrap_or_else(|| "it knows no other member".to_string());
        Some(format!(
            "the proxy couldn't fail over from {server}: {reason}; name reachable members in --servers, and \
             check that its user has the permission +pontoon|members"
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
