//! Commands about the servers of a cluster: `remove`, `drain`, `transfer` and `wait`.

use std::{
    io::{self, IsTerminal, Write},
    thread,
    time::{Duration, Instant},
};

use pontoon_cli_support::{
    args::CallArgs,
    remote::{
        access::Access,
        client::{Patience, ShardClient},
        connection::{Connection, ConnectionError, DEAD_AFTER},
        import,
        info::{self, Info, Probe, ask_all},
        shards::{self, Shard},
    },
    terminal::{
        failure::Failure,
        output,
        progress::{Progress, Unit},
    },
};
use pontoon_resp::{ErrorCode, Reply};

use super::status;
use crate::args::{DrainArgs, RemoveArgs, TransferArgs, WaitArgs};

/// Pause between two checks of the cluster.
pub const POLL_INTERVAL: Duration = Duration::from_millis(200);

/// Time limit for a server's answer. A slower server doesn't count as healthy.
const PROBE_TIMEOUT: Duration = Duration::from_secs(1);
/// Number of entries by which a healthy server may lag: about as many as are committed between two
/// heartbeats under load.
const LAG_MAX: u64 = 1_000;

/// A member, as the command `PONTOON MEMBERS` shows it.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Member {
    pub id: u64,
    /// `voter`, `learner`, `joining`, `leaving` or `for-split`.
    pub role: String,
    /// Address for clients.
    pub client: String,
    /// Address for other servers.
    pub peer: String,
}

/// Removes a server, and waits until it's no longer a member.
pub fn remove(args: RemoveArgs) -> Result<(), Failure> {
    let RemoveArgs { id, yes, only, call } = args;
    let mut cluster =
        Cluster::of_shard(&shards::select(shards_to_change(&call)?, only.shard)?, call.timeout.0);
    let members = cluster.members()?;
    find(&members, id)?;
    if leaves_two(&members, id) && !yes {
        confirm("two servers will vote, and both must run for any write: add a server first, or")?;
    }
    cluster.call(&["PONTOON", "REMOVE", &id.to_string()])?;
    output::print_line(format_args!("server {id} is leaving"));
    let mut health = String::new();
    while cluster.members()?.iter().any(|member| member.id == id) {
        let now = cluster.health();
        if now != health && now.contains("the removal of") {
            output::print_line(&now);
        }
        health = now;
        cluster.pause(format_args!(
            "server {id} is still a member ({health}): the servers go on with the change"
        ))?;
    }
    output::print_line(format_args!("server {id} has left: stop it, and delete its data folder"));
    Ok(())
}

/// Stops a server, or all servers one by one.
pub fn drain(args: DrainArgs) -> Result<(), Failure> {
    let DrainArgs { id, all, yes, only, call } = args;
    let (shards, timeout) = (shards_to_change(&call)?, call.timeout.0);
    if !all {
        return drain_shard(&shards::select(shards, only.shard)?, id, yes, timeout);
    }
    let shards = shards::narrow(shards, only.shard)?;
    let drained = shards.iter().map(|shard| drain_shard(shard, None, yes, timeout)).collect();
    shards::all_of(&shards, drained)?;
    report_health(&shards, timeout)
}

fn drain_shard(shard: &Shard, id: Option<u64>, yes: bool, timeout: Duration) -> Result<(), Failure> {
    let (mut cluster, all) = (Cluster::of_shard(shard, timeout), id.is_none());
    let mut members = cluster.members()?;
    let servers = match id {
        Some(id) => vec![find(&members, id)?],
        None => members.iter().collect(),
    };
    let is_voter = |member: &&Member| member.role == "voter";
    if !yes && servers.iter().any(is_voter) && members.iter().filter(is_voter).count() < 3 {
        confirm("no majority is left without this server, so requests fail until it's back:")?;
    }
    let ids: Vec<u64> = servers.iter().map(|server| server.id).collect();
    for id in ids {
        if all || !yes {
            // A server may announce a new address during the wait.
            members = await_condition(cluster.deadline, || cluster.check_health()).map_err(|reason| {
                let advice = if all { "" } else { "; --yes stops it in spite of that" };
                Failure::new(format_args!("server {id} still runs: {reason}{advice}"))
            })?;
        }
        stop(find(&members, id)?, &shard.prefix(), &cluster)?;
        cluster.deadline = Instant::now() + timeout;
    }
    Ok(())
}

/// Stops a server, and waits until its process has ended.
fn stop(server: &Member, prefix: &str, cluster: &Cluster) -> Result<(), Failure> {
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
    let info = connection.call(&["INFO", "raft"], cluster.deadline).and_then(Info::from_reply);
    let found = info.map_err(failed)?.node_id;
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
pub fn transfer(args: TransferArgs) -> Result<(), Failure> {
    let shard = shards::select(shards_to_change(&args.call)?, args.only.shard)?;
    let mut cluster = Cluster::of_shard(&shard, args.call.timeout.0);
    let before = cluster.leader()?;
    if before.is_some() && before == args.id {
        output::print_line(format_args!("server {} leads already", before.unwrap_or_default()));
        return Ok(());
    }
    match args.id {
        Some(id) => cluster.call(&["PONTOON", "TRANSFER", &id.to_string()])?,
        None => cluster.call(&["PONTOON", "TRANSFER"])?,
    };
    let wanted = |leader: Option<u64>| match args.id {
        Some(id) => leader == Some(id),
        None => leader.is_some() && leader != before,
    };
    while !wanted(cluster.leader()?) {
        cluster.pause("leadership hasn't moved: only a server that runs and has caught up can lead")?;
    }
    let leader = cluster.leader()?.unwrap_or_default();
    output::print_line(format_args!("server {leader} leads now"));
    Ok(())
}

/// Waits until every member answers, knows the leader, and has caught up.
pub fn wait(WaitArgs { only, call }: WaitArgs) -> Result<(), Failure> {
    let (given, access) = (call.client.servers.clone(), call.client.access()?);
    let deadline = Instant::now() + call.timeout.0;
    let find = || {
        // A silent server must not take all the time: another one may start meanwhile.
        let deadline = deadline.min(Instant::now() + DEAD_AFTER * given.len() as u32);
        shards::find(&given, &access, deadline).map_err(Unmet::Unanswered)
    };
    let shards = shards::narrow(await_condition(deadline, find).map_err(is_unhealthy)?, only.shard)?;
    report_health(&shards, deadline.saturating_duration_since(Instant::now()))
}

fn report_health(shards: &[Shard], timeout: Duration) -> Result<(), Failure> {
    let mut clusters: Vec<_> = shards.iter().map(|shard| Cluster::of_shard(shard, timeout)).collect();
    let deadline = Instant::now() + timeout;
    let check = || match &mut clusters[..] {
        [only] if shards[0].is_unsharded() => only.check_health().map(drop),
        several => {
            // Otherwise, a lack of time would make healthy shards look silent in the last check.
            several.iter_mut().for_each(|cluster| cluster.deadline = deadline + DEAD_AFTER);
            let checks = shards::in_parallel(several, Cluster::check_health);
            let reason =
                |(shard, check): (&Shard, Result<_, Unmet>)| Some(shard.label(&check.err()?.to_string()));
            let reasons: Vec<String> = shards.iter().zip(checks).filter_map(reason).collect();
            if reasons.is_empty() { Ok(()) } else { Err(Unmet::Because(reasons.join("; "))) }
        }
    };
    await_condition(deadline, check).map_err(is_unhealthy)?;
    output::print_line("healthy: all servers answer and have caught up");
    Ok(())
}

fn is_unhealthy(reason: String) -> Failure {
    Failure::new(format_args!("the cluster isn't healthy: {reason}"))
}

/// The reason why a command goes on waiting.
#[derive(Debug, thiserror::Error)]
enum Unmet {
    #[error("{0}")]
    Because(String),
    #[error("{0}")]
    Unanswered(Failure),
}

/// Repeats a check until it passes. At the deadline, returns the reason why it doesn't.
fn await_condition<T>(deadline: Instant, mut check: impl FnMut() -> Result<T, Unmet>) -> Result<T, String> {
    let progress = Progress::new("waiting", None, Unit::Items);
    let mut missing = String::new();
    loop {
        let reason = match check() {
            Ok(result) => return Ok(result),
            // Close to the deadline, a call fails for lack of time. The earlier reason says more.
            Err(Unmet::Unanswered(_)) if !missing.is_empty() => missing.clone(),
            Err(unmet) => unmet.to_string(),
        };
        if Instant::now() >= deadline {
            return Err(reason);
        }
        if reason != missing {
            progress.println(&format!("waiting: {reason}"));
            progress.note(reason.as_str());
            missing = reason;
        }
        thread::sleep(POLL_INTERVAL);
    }
}

/// Returns the first reason why the cluster isn't healthy, or `None` if it's healthy.
fn unhealthy(members: &[Member], access: &Access) -> Option<String> {
    let mut infos = Vec::new();
    for member in members {
        let Member { id, role, client, .. } = member;
        if !["voter", "learner", "for-split"].contains(&&**role) {
            return Some(format!("server {id} is {role}"));
        }
        if client.is_empty() {
            return Some(has_no_address(*id));
        }
        match Probe::new(client.clone(), access.clone()).info(PROBE_TIMEOUT) {
            Ok(info) if info.node_id != *id => return Some(another_answers(member, info.node_id)),
            Ok(info) => infos.push(info),
            Err(error) => return Some(format!("server {id} at {client}: {error}")),
        }
    }
    let Some(leader) = info::leader(&infos) else { return Some("there is no leader".to_string()) };
    let lags = |info: &&Info| {
        info.leader != Some(leader.node_id) || info.applied_index + LAG_MAX < leader.commit_index
    };
    infos
        .iter()
        .find(lags)
        .map(|info| format!("server {} hasn't caught up", info.node_id))
        .or_else(|| due_promotion(members))
}

/// Says so if learners are about to become voters. Until then, the cluster survives fewer failures.
fn due_promotion(members: &[Member]) -> Option<String> {
    let count = |role: &str| members.iter().filter(|member| member.role == role).count();
    let is_due = pontoon_server::promotions(count("voter"), count("learner")) > 0;
    is_due.then(|| "new servers don't vote yet".to_string())
}

fn has_no_address(id: u64) -> String {
    format!("server {id} hasn't told the others its address yet")
}

fn another_answers(Member { id, client, .. }: &Member, found: u64) -> String {
    format!(
        "at the address of server {id}, {client}, server {found} answers: restart server {id} with a `listen` address that \
         other machines can reach"
    )
}

fn find(members: &[Member], id: u64) -> Result<&Member, Failure> {
    let found = members.iter().find(|member| member.id == id);
    found.ok_or_else(|| Failure::new(format_args!("server {id} isn't a member: `pontoon status` lists them")))
}

/// Whether the removal of this server leaves a cluster of two voters without a spare.
fn leaves_two(members: &[Member], id: u64) -> bool {
    let stays = |role: &str| members.iter().filter(|member| member.id != id && member.role == role).count();
    stays("voter") == 2 && stays("learner") == 0
}

/// Asks the user, and fails if the answer isn't yes.
fn confirm(question: &str) -> Result<(), Failure> {
    if !io::stdin().is_terminal() {
        return Err(Failure::new(format_args!("not done: {question} confirm with --yes")));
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

/// A client of one shard, which sends each command to a server that answers.
pub struct Cluster {
    servers: ShardClient,
    deadline: Instant,
}

impl Cluster {
    pub fn of(servers: Vec<String>, access: Access, timeout: Duration) -> Cluster {
        Cluster::of_shard(&Shard::unsharded(servers, access), timeout)
    }

    /// Creates the client of one shard.
    pub fn of_shard(shard: &Shard, timeout: Duration) -> Cluster {
        Cluster { servers: ShardClient::of(shard), deadline: Instant::now() + timeout }
    }

    pub fn access(&self) -> &Access {
        &self.servers.access
    }

    /// Shortens the time that is left.
    pub fn within(self, timeout: Duration) -> Cluster {
        Cluster { deadline: self.deadline.min(Instant::now() + timeout), ..self }
    }

    /// Sends a command to the first server that can execute it. If a connection breaks, the command
    /// may be executed twice. All commands in this module can be repeated without harm.
    pub fn call(&mut self, words: &[&str]) -> Result<Reply, Failure> {
        self.servers.call(words, Patience::Request, self.deadline)
    }

    /// Like [`Cluster::call`], but doesn't retry after `UNKNOWN`.
    pub fn call_for_user(&mut self, words: &[&str]) -> Result<Reply, Failure> {
        self.servers.call(words, Patience::UserCommand, self.deadline)
    }

    pub fn members(&mut self) -> Result<Vec<Member>, Failure> {
        self.ask_for_members(Patience::Request)
    }

    fn ask_for_members(&mut self, patience: Patience) -> Result<Vec<Member>, Failure> {
        let reply = self.servers.call(&["PONTOON", "MEMBERS"], patience, self.deadline)?;
        parse(&reply).ok_or_else(|| Failure::new("the server's list of members is malformed"))
    }

    fn leader(&mut self) -> Result<Option<u64>, Failure> {
        Ok(self.info()?.leader)
    }

    pub fn info(&mut self) -> Result<Info, Failure> {
        Info::from_reply(self.call(&["INFO", "raft"])?).map_err(Failure::new)
    }

    /// Describes the cluster in a sentence.
    pub fn health(&mut self) -> String {
        match self.call(&["PONTOON", "HEALTH"]) {
            Ok(Reply::Bytes(text)) => String::from_utf8_lossy(&text).into_owned(),
            Ok(_) => "unhealthy: a server's description of the cluster is malformed".to_string(),
            Err(failure) => failure
                .to_string()
                .trim_start_matches(ErrorCode::NoReplicas.as_str())
                .trim_start()
                .to_string(),
        }
    }

    /// Returns a line about the open import, or an empty text.
    pub fn import_note(&mut self) -> String {
        let open = self.call(&["IMPORT", "STATUS"]).ok().and_then(import::Status::from_reply);
        open.filter(import::Status::is_open).map_or(String::new(), |open| {
            format!("an import of {} is open: clients can't write, and no key expires\n", open.source)
        })
    }

    /// Returns the members if each of them answers, knows the leader, and has caught up.
    fn check_health(&mut self) -> Result<Vec<Member>, Unmet> {
        let members = self.ask_for_members(Patience::Poll).map_err(Unmet::Unanswered)?;
        let reason = unhealthy(&members, &self.servers.access).or_else(|| self.conflict());
        reason.map_or(Ok(members), |reason| Err(Unmet::Because(reason)))
    }

    /// Returns an error message if the given servers belong to different clusters.
    fn conflict(&self) -> Option<String> {
        status::conflict(&ask_all(self.servers.promising(), &self.servers.access))
    }

    /// Waits until the next check. If no time is left for that check, fails with an error that
    /// begins with `otherwise`.
    pub fn pause(&self, otherwise: impl std::fmt::Display) -> Result<(), Failure> {
        if Instant::now() + 2 * POLL_INTERVAL >= self.deadline {
            return Err(Failure::new(format_args!("{otherwise}; see `pontoon status`")));
        }
        thread::sleep(POLL_INTERVAL);
        Ok(())
    }
}

fn parse(reply: &Reply) -> Option<Vec<Member>> {
    let Reply::Array(rows) = reply else { return None };
    let text = |value: &Reply| match value {
        Reply::Bytes(text) => Some(String::from_utf8_lossy(text).into_owned()),
        _ => None,
    };
    let member = |row: &Reply| match row {
        Reply::Array(row) => match &row[..] {
            [Reply::Integer(id), role, client, peer, ..] => Some(Member {
                id: id.cast_unsigned(),
                role: text(role)?,
                client: text(client)?,
                peer: text(peer)?,
            }),
            _ => None,
        },
        _ => None,
    };
    rows.iter().map(member).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    fn members(roles: &[&str]) -> Vec<Member> {
        let member = |(id, role): (u64, &&str)| Member {
            id,
            role: role.to_string(),
            client: String::new(),
            peer: String::new(),
        };
        (1..).zip(roles).map(member).collect()
    }

    #[test]
    fn a_removal_that_leaves_two_voters_needs_a_confirmation() {
        assert!(leaves_two(&members(&["voter", "voter", "voter"]), 1));
        assert!(!leaves_two(&members(&["voter", "voter", "voter", "learner"]), 1), "the learner will vote");
        assert!(!leaves_two(&members(&["voter"; 5]), 1));
    }
}
