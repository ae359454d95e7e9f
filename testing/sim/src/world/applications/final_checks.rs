//! The checks of the applications at the end of a run.

use pontoon_resp::Reply;

use super::{Application, Expected, World};
use crate::{
    check::{FreshCache, Violation, ensure},
    cluster::{Cluster, Server, outcome},
    deadline::Deadline,
    history::Outcome,
    time::SECOND,
};

impl World {
    /// Checks that a shard counts exactly the subscribers that its members have, once the
    /// leases of other processes have ended.
    fn check_subscriber_count(&mut self, members: &[Server]) -> Result<(), Violation> {
        let (database, key) = self.key_of(members[0], "counted");
        let mut deadline = Deadline::new(self, 60 * SECOND);
        loop {
            self.run_for(2 * SECOND)?;
            // A write is used so that a log entry's clock determines whether the leases have
            // expired.
            let found =
                outcome(self, members[0], &format!("{database}BATCH 2 2 DEL {key} 3 PUBSUB NUMSUB ticks"))?;
            let count =
                vec![Reply::Bytes("ticks".into()), Reply::Integer(self.subscriptions(members) as i64)];
            let expected = Outcome::Reply(Reply::Array(vec![Reply::Integer(0), Reply::Array(count)]));
            if found == expected {
                return Ok(());
            }
            ensure!(
                !deadline.has_passed(self),
                "subscribers are counted",
                "{found:?} instead of {expected:?}"
            );
        }
    }

    /// The caches of the applications that use the proxy, or one of these servers.
    pub(in crate::world) fn caches(&self, servers: &[Server]) -> impl Iterator<Item = &FreshCache> {
        let is_served = move |id| servers.contains(&self.connections.open[&id].server);
        let served = self.applications.all.iter().filter(move |own| own.connection.is_none_or(is_served));
        served.filter_map(|application| application.cache.as_ref())
    }

    /// Checks the applications' requests, jobs and messages, after the cluster has come to rest.
    ///
    /// # Errors
    ///
    /// A request on a member is stuck for no reason, a job or a message is lost, or a cache is
    /// stale.
    pub fn check_applications(&mut self, members: &[Server]) -> Result<(), Violation> {
        if self.applications.all.is_empty() {
            return Ok(());
        }
        if self.proxy.is_some() {
            self.check_failovers()?;
            self.check_retrying_clients()?;
        }
        for shard in self.by_group(members) {
            self.check_subscriber_count(&shard)?;
        }
        self.check_caches(members)?;
        let reads = [0, 1].map(|list| format!("LRANGE {{awaited}}{list} 0 -1"));
        let jobs = self.read_all("awaited", &reads)?.concat();
        let has_proxy = self.proxy.is_some();
        for (id, Application { expected, .. }) in
            self.applications.all.iter().enumerate().filter(|_| has_proxy)
        {
            let may_wait = matches!(expected.front(), Some(Expected::Popped(_))) && jobs.is_empty();
            ensure!(
                expected.is_empty() || may_wait,
                "the proxy answers each request",
                "a{id} lacks {expected:?}"
            );
        }
        for (id, open) in
            self.connections.open.iter().filter(|(_, open)| !has_proxy && members.contains(&open.server))
        {
            let may_wait = open.machine.is_blocked() && open.machine.wake_at().is_none() && jobs.is_empty();
            let is_done = !open.machine.is_busy() && open.input.is_empty();
            ensure!(
                is_done || may_wait,
                "a client waits only while there's no data",
                "connection {id}: {jobs:?}"
            );
        }
        let polled = self.read_all("awaited", &["LRANGE {awaited}polled 0 -1".to_string()])?.concat();
        self.remove_proxy()?;
        self.servers().for_each(|server| self.break_connections(server));
        self.applications.jobs.check(&[jobs, polled].concat())?;
        self.applications.expiries.check()?;
        self.applications.messages.check()
    }
}
