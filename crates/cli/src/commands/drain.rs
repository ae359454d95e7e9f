//! `pontoon drain`.

use std::time::{Duration, Instant};

use pontoon_admin::{Health, Member, MemberRole, ServerStatus};
use pontoon_cli_support::{
    remote::{
        connection::{Connection, ConnectionError},
        info::{self, STATUS},
        shards::{self, Shard},
    },
    terminal::{failure::Failure, output},
};
use pontoon_resp::Reply;

use super::{
    admin_client::{AdminClient, find_member, shards_to_change},
    confirmation::confirm,
    wait::{self, another_answers, has_no_address},
};
use crate::args::DrainArgs;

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
        Some(id) => vec![find_member(&members, id)?],
        None => members.iter().collect(),
    };
    let is_voter = |member: &&Member| member.role == MemberRole::Voter;
    if !yes && servers.iter().any(is_voter) && members.iter().filter(is_voter).count() < 3 {
        confirm("there is no quorum without this server, so requests will fail until it's back:", "--yes")?;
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
        let server = find_member(&members, id)?;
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
    let connection = Connection::visit(&server.client, cluster.access(), cluster.deadline);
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
