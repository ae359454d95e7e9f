//! `pontoon meet`: gives the shards each other's addresses after a restore or recovery.

mod succession;

use std::{
    collections::BTreeMap,
    time::{Duration, Instant},
};

use pontoon_cli_support::{
    args::CallArgs,
    remote::{
        access::Access,
        connection::Identity,
        polling::Unmet,
        shards::{self, Shard},
    },
    terminal::{failure::Failure, output},
};
use pontoon_kv::FeatureLevel;
use pontoon_resp::cluster::{Shards, check_coverage};

use super::{admin_client::AdminClient, metadata};

pub fn run(args: CallArgs) -> Result<(), Failure> {
    let timeout = args.timeout.0;
    let shards = gather(&args.client.servers, &args.client.access()?, timeout)?;
    check_coverage(shards.iter().map(|shard| shard.slots)).map_err(|coverage| {
        Failure::new(format_args!(
            "nothing was done, because {coverage}: list one server from each shard in --servers, and \
             restore all shards from the same backup"
        ))
    })?;
    if let Some(other) = shards.iter().find(|shard| shard.pins != shards[0].pins) {
        return Err(Failure::new(format_args!(
            "nothing was done, because shard 0 has the pins '{}', and shard {} has '{}': restore or recover \
             shard 0 again, with the right --pins",
            shards[0].pins,
            other.id(),
            other.pins
        )));
    }
    let mut clusters: Vec<_> = shards.iter().map(|shard| AdminClient::of_shard(shard, timeout)).collect();
    succession::check(&shards, timeout)?;
    let statuses = shards::in_parallel(&mut clusters, AdminClient::status);
    let answering: Vec<_> = shards
        .iter()
        .zip(&statuses)
        .filter_map(|(shard, status)| Some((shard, status.as_ref().ok()?)))
        .collect();
    let met = shards::in_parallel(&shards, |shard| {
        let others = || answering.iter().filter(|(other, _)| other.id() != shard.id());
        let peers = others().flat_map(|(_, status)| status.members.iter().map(|member| &*member.peer));
        let words: Vec<&str> =
            ["PONTOON", "MEET"].into_iter().chain(peers.filter(|peer| !peer.is_empty())).collect();
        AdminClient::of_shard(shard, timeout).wait_until(|cluster| {
            let map = Shards::from_reply(&cluster.call(&["PONTOON", "SHARDS"])?).unwrap_or_default().map;
            let has_generations = FeatureLevel(cluster.status()?.feature_level).rules().records_generations;
            // A recovered server may have the address of an old one.
            let unknown = others().find(|(other, status)| {
                status.members.iter().all(|member| !map.servers(other.id()).contains(&member.client))
                    || has_generations && map.generation(other.id()) < status.generation
            });
            let Some((unknown, _)) = unknown else { return Ok(()) };
            cluster.call(&words)?;
            Err(Unmet::Because(format!(
                "cannot reach shard {}: give all servers the same secret, and open their peer ports",
                unknown.id()
            )))
        })?;
        output::print_line(format_args!(
            "shard {} has {} and is connected to the other shards",
            shard.id(),
            shard.slots
        ));
        Ok(())
    });
    shards::all_of(&shards, met)?;
    clusters[0].wait_until(|_| match metadata::examine(&shards).pop() {
        Some(problem) => Err(Unmet::Because(problem.sentence)),
        None => Ok(()),
    })
}

/// Returns the shards of these servers, and all others whose addresses they know.
fn gather(servers: &[String], access: &Access, timeout: Duration) -> Result<Vec<Shard>, Failure> {
    let answers = shards::in_parallel(servers, |server| {
        let identity = identify(server, access, timeout)?;
        let known = shards::find(std::slice::from_ref(server), access, Instant::now() + timeout)?;
        Ok::<_, Failure>((identity, known))
    });
    let mut named = BTreeMap::new();
    let mut others = BTreeMap::new();
    let mut first = None;
    for (server, answer) in servers.iter().zip(answers) {
        let (identity, known) =
            answer.map_err(|reason| Failure::new(format_args!("nothing was done: {server}: {reason}")))?;
        let (witness, id) = *first.get_or_insert((server, identity.cluster));
        if id != identity.cluster {
            return Err(Failure::new(format_args!(
                "nothing was done, because {witness} and {server} belong to different clusters: restore \
                 the remaining shards with the --new-id that the first restore printed"
            )));
        }
        for shard in known.into_iter().filter(|shard| !shard.servers.is_empty()) {
            if shard.id() == identity.slots.shard() {
                named.insert(shard.id(), Shard { slots: identity.slots, ..shard });
            } else {
                others.insert(shard.id(), shard);
            }
        }
    }
    // The others may know only the lost servers of a recovered shard.
    others.extend(named);
    Ok(others.into_values().collect())
}

/// Returns a server's identity, waiting until a newly started server has a leader and has announced
/// its addresses.
fn identify(server: &str, access: &Access, timeout: Duration) -> Result<Identity, Failure> {
    let mut cluster = AdminClient::of(vec![server.to_string()], access.clone(), timeout);
    cluster.wait_until(|cluster| match cluster.members()?.iter().all(|member| member.peer.is_empty()) {
        true => Err(Unmet::Because("the server has no leader".into())),
        false => Ok(()),
    })?;
    Identity::from_reply(cluster.call(&["PONTOON", "ID"])?).map_err(Failure::new)
}
