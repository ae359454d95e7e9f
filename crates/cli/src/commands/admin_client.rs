//! The client with which commands call a shard's admin API.

use std::time::{Duration, Instant};

use pontoon_admin::{Health, Member, ServerStatus};
use pontoon_cli_support::{
    args::CallArgs,
    remote::{
        access::Access,
        client::{Patience, ShardClient},
        import,
        info::{self, HEALTH, STATUS},
        polling::{POLL_INTERVAL, Unmet, wait_until},
        shards::{self, Shard},
    },
    terminal::failure::Failure,
};
use pontoon_resp::Reply;
use serde::de::DeserializeOwned;

/// Finds the shards for a command that changes the cluster. The servers must agree on its id.
pub fn shards_to_change(args: &CallArgs) -> Result<Vec<Shard>, Failure> {
    shards::find(&args.client.servers, &args.client.pinned_access()?, Instant::now() + args.timeout.0)
}

/// A client for one shard's admin API. All of its requests share one deadline.
pub struct AdminClient {
    servers: ShardClient,
    pub deadline: Instant,
}

impl AdminClient {
    pub fn of(servers: Vec<String>, access: Access, timeout: Duration) -> AdminClient {
        AdminClient::of_shard(&Shard::unsharded(servers, access), timeout)
    }

    /// Creates the client of one shard.
    pub fn of_shard(shard: &Shard, timeout: Duration) -> AdminClient {
        AdminClient { servers: ShardClient::of(shard), deadline: Instant::now() + timeout }
    }

    /// The shard's addresses, starting with the server that replied most recently.
    pub fn addresses(&self) -> &[String] {
        self.servers.addresses()
    }

    pub fn access(&self) -> &Access {
        &self.servers.access
    }

    /// Sends a command to the first server that can execute it. If a connection breaks, the command
    /// may be executed twice. Use it only for commands that can be repeated without harm.
    pub fn call(&mut self, words: &[&str]) -> Result<Reply, Failure> {
        self.servers.call(words, Patience::Request, self.deadline)
    }

    /// Like [`AdminClient::call`], but doesn't retry after `UNKNOWN`.
    pub fn call_for_user(&mut self, words: &[&str]) -> Result<Reply, Failure> {
        self.servers.call(words, Patience::UserCommand, self.deadline)
    }

    pub fn members(&mut self) -> Result<Vec<Member>, Failure> {
        Ok(self.status()?.members)
    }

    pub fn leader(&mut self) -> Result<Option<u64>, Failure> {
        Ok(self.status()?.leader)
    }

    /// Waits for a leader that `is_wanted` accepts, or fails with `reason`.
    pub fn await_leader(&mut self, is_wanted: impl Fn(u64) -> bool, reason: &str) -> Result<u64, Failure> {
        self.wait_until(|cluster| {
            cluster.leader()?.filter(|leader| is_wanted(*leader)).ok_or_else(|| Unmet::Because(reason.into()))
        })
    }

    pub fn status(&mut self) -> Result<ServerStatus, Failure> {
        self.ask(STATUS, Patience::Request)
    }

    /// Returns a status with all changes that were acknowledged before the call.
    pub fn current_status(&mut self) -> Result<ServerStatus, Failure> {
        // A lagging server answers a read only once it has caught up.
        self.call(&["TIME"])?;
        self.status()
    }

    /// Sends a request of the admin API, and decodes the reply.
    pub fn ask<T: DeserializeOwned>(&mut self, request: &[&str], patience: Patience) -> Result<T, Failure> {
        info::decode(self.servers.call(request, patience, self.deadline)?).map_err(Failure::new)
    }

    /// Returns the leader's verdict, or an unhealthy verdict if no server can provide one.
    pub fn health(&mut self) -> Health {
        self.ask(HEALTH, Patience::Request)
            .unwrap_or_else(|failure| Health::without_leader(failure.to_string()))
    }

    /// Returns a line describing the open import, or an empty string if there is none.
    pub fn import_note(&mut self) -> String {
        let open = self.call(&["IMPORT", "STATUS"]).ok().and_then(import::Status::from_reply);
        open.filter(import::Status::is_open).map_or(String::new(), |open| {
            format!(
                "an import of {} is open: clients can't write to {}, and keys don't expire there\n",
                open.source,
                open.target()
            )
        })
    }

    /// Repeats a check until it passes, or until no time is left for another one.
    pub fn wait_until<T>(
        &mut self,
        mut check: impl FnMut(&mut AdminClient) -> Result<T, Unmet>,
    ) -> Result<T, Failure> {
        wait_until(self.deadline - 2 * POLL_INTERVAL, |_| (), || check(self))
            .map_err(|unmet| unmet.into_failure(|reason| format!("{reason}; see `pontoon status`")))
    }
}

pub fn find_member(members: &[Member], id: u64) -> Result<&Member, Failure> {
    let found = members.iter().find(|member| member.id == id);
    found.ok_or_else(|| Failure::new(format_args!("server {id} isn't a member: see `pontoon status`")))
}
