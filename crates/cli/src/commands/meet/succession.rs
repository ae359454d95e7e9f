//! Checks that a recovered or restored shard can take over from its predecessor, and that doing so
//! stops no servers that are serving.

use std::time::Duration;

use pontoon_admin::{OtherShard, Role, ServerStatus};
use pontoon_cli_support::{
    remote::{
        info::{answers, ask_all},
        shards::{self, Shard},
    },
    terminal::failure::Failure,
};
use pontoon_kv::FeatureLevel;
use pontoon_resp::cluster::{ShardMap, Shards};

use crate::commands::admin_client::AdminClient;

/// What one shard knows about the others.
struct Witness {
    status: ServerStatus,
    map: ShardMap,
}

/// Skips the shards that don't answer, which the caller reports.
pub(super) fn check(shards: &[Shard], timeout: Duration) -> Result<(), Failure> {
    let ask = |shard| {
        let mut cluster = AdminClient::of_shard(shard, timeout);
        let status = cluster.status().ok()?;
        let map = Shards::from_reply(&cluster.call(&["PONTOON", "SHARDS"]).ok()?)?.map;
        Some(Witness { status, map })
    };
    let witnesses: Vec<Witness> = shards::in_parallel(shards, ask).into_iter().flatten().collect();
    let has_answered = |shard: &&Shard| witnesses.iter().any(|it| it.status.slots.shard() == shard.id());
    for shard in shards.iter().filter(has_answered) {
        // This is asked second, so that it's at least as new as any record of the same servers.
        let status = AdminClient::of_shard(shard, timeout).status()?;
        for witness in &witnesses {
            let mut records = witness.status.other_shards.iter();
            if let Some(record) = records.find(|record| record.shard == shard.id().0.number()) {
                check_rank(&status, record, &witness.status)?;
            }
        }
        if status.is_superseded {
            return Err(Failure::new(format_args!(
                "nothing was done, because a later recovery or restore has superseded the given server of \
                 shard {}: list one of the new servers instead",
                shard.id()
            )));
        }
        if status.is_rejoining {
            check_predecessor(shard, &status, &witnesses)?;
        }
    }
    Ok(())
}

/// Fails if `witness` would refuse the shard with this `status`, because its `record` is later.
fn check_rank(status: &ServerStatus, record: &OtherShard, witness: &ServerStatus) -> Result<(), Failure> {
    let OtherShard { shard, generation, index } = *record;
    let has_generations = FeatureLevel(witness.feature_level).rules().records_generations;
    let is_tie = !has_generations || generation == status.generation;
    // Once the shard has been accepted, a lower index only means that this server is lagging.
    if generation <= status.generation && !(is_tie && status.is_rejoining && index > status.last_index) {
        return Ok(());
    }
    Err(Failure::new(format_args!(
        "nothing was done, because shard {} has accepted a recovery of shard {shard} that outranks the given \
         server (generation {}, log index {}). To keep that recovery, list one of its servers instead. To \
         replace it, stop the given server, and repeat its recovery or restore with --supersede \
         {generation}:{index}",
        witness.slots.shard(),
        status.generation,
        status.last_index
    )))
}

/// Fails if the other shards' records lead to servers that have a quorum and are serving. Their
/// latest writes would be lost, and the new shard may be just a drill.
fn check_predecessor(shard: &Shard, status: &ServerStatus, witnesses: &[Witness]) -> Result<(), Failure> {
    let recorded = witnesses.iter().flat_map(|witness| witness.map.servers(shard.id()));
    let mut recorded: Vec<String> = recorded.filter(|it| !shard.servers.contains(it)).cloned().collect();
    recorded.sort();
    recorded.dedup();
    let rows = ask_all(recorded, &shard.access);
    let serves = |(_, old): &(_, &ServerStatus)| {
        old.role == Role::Leader
            && !old.is_superseded
            && !old.is_rejoining
            && (old.generation, &old.initial_members) != (status.generation, &status.initial_members)
    };
    match answers(&rows).find(serves) {
        None => Ok(()),
        Some((leader, _)) => Err(Failure::new(format_args!(
            "nothing was done, because the previous servers of shard {} are still serving, with their \
             leader at {leader}. To replace them, and lose the writes that the new shard lacks, stop them \
             first. To keep them, stop the new shard",
            shard.id()
        ))),
    }
}
