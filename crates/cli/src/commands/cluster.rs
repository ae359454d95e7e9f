//! Commands that manage servers (`remove-server`, `drain` and `transfer-leader`), and the admin
//! client that other commands share.

use std::{
    io::{self, IsTerminal, Write},
    time::{Duration, Instant},
};

use pontoon_admin::{Change, Health, Member, MemberRole, ServerStatus};
use pontoon_cli_support::{
    args::CallArgs,
    remote::{
        access::Access,
        client::{Patience, ShardClient},
        connection::{Connection, ConnectionError},
        import,
        info::{self, HEALTH, STATUS},
        polling::{POLL_INTERVAL, Unmet, wait_until},
        shards::{self, Shard},
    },
    terminal::{failure::Failure, output},
};
use pontoon_resp::Reply;
use serde::de::DeserializeOwned;

use super::wait::{self, another_answers, has_no_address};
use crate::args::{DrainArgs, RemoveServerArgs, TransferLeaderArgs};

/// Removes a server, and waits until it's no longer a member.
pub fn remove_server(args: RemoveServerArgs) -> Result<(), Failure> {
    let RemoveServerArgs { id, yes, only, call } = args;
    let mut cluster =
        AdminClient::of_shard(&shards::select(shards_to_change(&call)?, only.shard)?, call.timeout.0);
    let members = cluster.members()?;
    find(&members, id)?;
    if leaves_two(&members, id) && !yes {
        confirm("only two voters would remain, and writes would need both: add a server first, or")?;
    }
    cluster.call(&["PONTOON", "REMOVE", &id.to_string()])?;
    output::print_line(format_args!("server {id} is leaving"));
    let mut shown = None;
    cluster.wait_until(|cluster| {
        if cluster.members()?.iter().all(|member| member.id != id) {
            return Ok(());
        }
        let health = cluster.health();
        let is_held_up =
            matches!(&health.change, Some(Change::Removal { awaited, .. }) if !awaited.is_empty());
        if is_held_up && shown.as_ref() != Some(&health.reason) {
            output::print_line(&health);
            shown = Some(health.reason.clone());
        }
        Err(Unmet::Because(format!(
            "server {id} is still a member ({health}): the removal continues in the background"
        )))
    })?;
    output::print_line(format_args!("server {id} has left: stop it, and delete its data directory"));
    Ok(())
}

/// Stops a server, or all servers one by one.
pub fn drain(args: DrainArgs) -> Result<(), Failure> {
    let DrainArgs { id, all, yes, only, call } = args;
    let shards = shards_to_change(&call)?;
    let timeout = call.timeout.0;
    if !all {
        return drain_shard(&shards::select(shards, only.shard)?, id, yes, timeout);
    }
    let shards = shards::narrow(shards, only.shard)?;
    let drained = shards.iter().map(|shard| drain_shard(shard, None, yes, timeout)).collect();
    shards::all_of(&shards, drained)?;
    wait::report_health(&shards, Health::allows_stops, timeout)
}

fn drain_shard(shard: &Shard, id: Option<u64>, yes: bool, timeout: Duration) -> Result<(), Failure> {
    let mut cluster = AdminClient::of_shard(shard, timeout);
    let all = id.is_none();
    let mut members = cluster.members()?;
    // Health checks don't cover standbys, so a faulty one must not get ahead of the other servers.
    members.sort_by_key(|member| member.role == MemberRole::Standby);
    let servers = match id {
        Some(id) => vec![find(&members, id)?],
        None => members.iter().collect(),
    };
    let is_voter = |member: &&Member| member.role == MemberRole::Voter;
    if !yes && servers.iter().any(is_voter) && members.iter().filter(is_voter).count() < 3 {
        confirm("there is no quorum without this server, so requests will fail until it's back:")?;
    }
    let ids: Vec<u64> = servers.iter().map(|server| server.id).collect();
    for id in ids {
        if all || !yes {
            // A server may announce a new address during the wait.
            members = wait::await_safe_stop(shard, cluster.deadline).map_err(|reason| {
                let advice = if all { "" } else { "; use --yes to stop it anyway" };
                Failure::new(format_args!("didn't stop server {id}: {reason}{advice}"))
            })?;
        }
        let server = find(&members, id)?;
        if all
            && server.role == MemberRole::Standby
            && let [(address, Err(error))] = &info::ask_all(vec![server.client.clone()], cluster.access())[..]
        {
            output::print_line(format_args!("{}skipped standby {id} at {address}: {error}", shard.prefix()));
        } else {
            stop(server, &shard.prefix(), &cluster)?;
        }
        cluster.deadline = Instant::now() + timeout;
    }
    Ok(())
}

/// Stops a server, and waits until its process has ended.
fn stop(server: &Member, prefix: &str, cluster: &AdminClient) -> Result<(), Failure> {
    let id = server.id;
    if server.client.is_empty() {
        return Err(Failure::new(format_args!("{}: try again, or send it SIGTERM", has_no_address(id))));
    }
    let failed = |error| Failure::new(format_args!("server {id} at {}: {error}", server.client));
    let connection = Connection::visit(&server.client, &cluster.servers.access, cluster.deadline);
    let mut connection = connection.map_err(failed)?;
    // After `SHUTDOWN`, a closed connection means that the server has stopped. But a server with
    // too many clients closes new connections, too. The reply to this request proves that the
    // server has accepted the connection.
    let status = connection.call(STATUS, cluster.deadline).and_then(info::decode::<ServerStatus>);
    let found = status.map_err(failed)?.node_id;
    if found != id {
        return Err(Failure::new(another_answers(server, found)));
    }
    output::print_line(format_args!("{prefix}server {id} is stopping"));
    match connection.call(&["SHUTDOWN"], cluster.deadline) {
        // The server keeps the connection until its process ends.
        Err(ConnectionError::Closed) => {
            output::print_line(format_args!("{prefix}server {id} has stopped"));
            Ok(())
        }
        Err(error) => Err(failed(error)),
        Ok(Reply::Error(error)) => Err(Failure::new(error)),
        Ok(_) => Err(Failure::new("the server's reply to SHUTDOWN is malformed")),
    }
}

/// Hands leadership over, and waits for the new leader.
pub fn transfer_leader(args: TransferLeaderArgs) -> Result<(), Failure> {
    let shard = shards::select(shards_to_change(&args.call)?, args.only.shard)?;
    let mut cluster = AdminClient::of_shard(&shard, args.call.timeout.0);
    let before = cluster.leader()?;
    if before.is_some() && before == args.id {
        output::print_line(format_args!("server {} is already the leader", before.unwrap_or_default()));
        return Ok(());
    }
    match args.id {
        Some(id) => cluster.call(&["PONTOON", "TRANSFER", &id.to_string()])?,
        None => cluster.call(&["PONTOON", "TRANSFER"])?,
    };
    let is_wanted = |leader| args.id.map_or(Some(leader) != before, |id| leader == id);
    let reason = "leadership hasn't moved: the new leader must be running and caught up";
    let leader = cluster.await_leader(is_wanted, reason)?;
    output::print_line(format_args!("server {leader} is now the leader"));
    Ok(())
}

fn find(members: &[Member], id: u64) -> Result<&Member, Failure> {
    let found = members.iter().find(|member| member.id == id);
    found.ok_or_else(|| Failure::new(format_args!("server {id} isn't a member: see `pontoon status`")))
}

/// Whether the removal of this server leaves a cluster of two voters without a spare.
fn leaves_two(members: &[Member], id: u64) -> bool {
    let stays =
        |role: MemberRole| members.iter().filter(|member| member.id != id && member.role == role).count();
    stays(MemberRole::Voter) == 2 && stays(MemberRole::Learner) == 0
}

/// Asks the user, and fails if the answer isn't yes.
fn confirm(question: &str) -> Result<(), Failure> {
    if !io::stdin().is_terminal() {
        return Err(Failure::new(format_args!("nothing was changed: {question} confirm with --yes")));
    }
    let mut answer = String::new();
    let asked =
        write!(io::stderr(), "{question} continue? [y/N] ").and_then(|()| io::stdin().read_line(&mut answer));
    match asked {
        Ok(_) if answer.trim().eq_ignore_ascii_case("y") => Ok(()),
        _ => Err(Failure::new("nothing was changed")),
    }
}

/// Finds the shards for a command that changes the cluster. The servers must agree on its id.
pub fn shards_to_change(args: &CallArgs) -> Result<Vec<Shard>, Failure> {
    shards::find(&args.client.servers, &args.client.pinned_access()?, Instant::now() + args.timeout.0)
}

/// A client for one shard's admin API. All of its requests share one deadline.
pub struct AdminClient {
    servers: ShardClient,
    deadline: Instant,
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
    /// may be executed twice. All commands in this module can be repeated without harm.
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

    fn leader(&mut self) -> Result<Option<u64>, Failure> {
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

#[cfg(test)]
mod tests {
    use pontoon_admin::MemberRole::{Learner, Voter};

    use super::*;

    fn members(roles: &[MemberRole]) -> Vec<Member> {
        (1..).zip(roles).map(|(id, &role)| Member { id, role, ..Member::default() }).collect()
    }

    #[test]
    fn a_removal_that_leaves_two_voters_needs_a_confirmation() {
        assert!(leaves_two(&members(&[Voter, Voter, Voter]), 1));
        assert!(!leaves_two(&members(&[Voter, Voter, Voter, Learner]), 1), "the learner will vote");
        assert!(!leaves_two(&members(&[Voter; 5]), 1));
    }
}
