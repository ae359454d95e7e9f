//! Describes this server and the members in the types of the admin API.

use pontoon_admin::{
    Consistency, CrossSlot, DatabaseStatus, Eviction, ExpiryStream, Member, MemberRole, OtherShard, Role,
    Schedule, ServerStatus, Split, SplitPhase, Upgrade,
};
use pontoon_kv::{ClusterMode, ConfState, Database, EvictionPolicy, MemberPurpose, NodeId};

use crate::{core::CoreHandle, settings::Settings};

/// Returns the server's status, without the fields about its client port.
pub(crate) fn of_server(core: &CoreHandle, settings: &Settings) -> ServerStatus {
    // In this order, the records are at least as new as the applied index.
    let status = core.status();
    let records = core.members();
    let replica = &status.replica;
    ServerStatus {
        cluster_name: settings.cluster.name.clone(),
        cluster_id: records.cluster.id.map(|id| id.to_string()),
        initial_members: ids(settings.cluster.initial_members.keys()),
        slots: records.slots,
        pins: records.pins,
        node_id: settings.node.0,
        directory_id: records.get(settings.node).map_or(0, |own| own.directory.0).to_string(),
        role: match replica.role {
            pontoon_replica::Role::Leader => Role::Leader,
            pontoon_replica::Role::Follower => Role::Follower,
            pontoon_replica::Role::Candidate => Role::Candidate,
            pontoon_replica::Role::Learner => Role::Learner,
        },
        term: replica.term.0,
        leader: replica.leader.map(|leader| leader.0),
        commit_index: replica.commit.0,
        applied_index: replica.applied.0,
        last_index: replica.last.0,
        trimmed_index: replica.trimmed.0,
        log_bytes: replica.log_bytes,
        state_bytes: status.state_bytes,
        databases: databases(core),
        sessions: status.sessions,
        waiting: replica.waiting,
        corrupt_keys: core.corrupt_keys().count() as u64,
        consistency: consistency(core),
        clock_ahead_ms: replica.clock_ahead_ms,
        binary_version: settings.build.version.to_string(),
        feature_level: records.limits.level.0,
        feature_level_max: settings.build.levels.highest.0,
        metadata_version: records.metadata.version.0,
        is_rejoining: records.metadata.is_rejoining,
        generation: records.generation().0,
        is_superseded: core.is_superseded(),
        other_shards: Vec::from_iter(records.shards().map(|shard| OtherShard {
            shard: shard.id.0.number(),
            generation: shard.generation.0,
            index: shard.index.0,
        })),
        upgrade: match records.next_level() {
            None => Upgrade::None,
            Some((_, unaware)) if unaware.is_empty() => Upgrade::Ready,
            Some((_, unaware)) => Upgrade::WaitsFor { servers: ids(&unaware) },
        },
        split: split(core),
        cross_slot: cross_slot(core),
        members: members(core),
        proxies: Vec::new(),
        archivers: core.metrics().archivers.details(),
        companions: core.metrics().companions.names(),
        is_proxied: false,
    }
}

/// Lists the members, as of the entries that this server has applied.
pub(crate) fn members(core: &CoreHandle) -> Vec<Member> {
    let membership = core.status().replica.membership;
    let records = core.members();
    let members = records.iter().map(|(node, record)| Member {
        id: node.0,
        role: match record.purpose {
            _ if record.leaving => MemberRole::Leaving,
            MemberPurpose::Voter => role(&membership, node),
            MemberPurpose::Split { .. } => MemberRole::ForSplit,
            MemberPurpose::Standby => MemberRole::Standby,
        },
        client: record.addresses.client.clone(),
        peer: record.addresses.peer.clone(),
        successor: records.successor(node).map(|successor| successor.0),
        replaced_by: record.replacement.spare.map(|spare| spare.0),
    });
    members.collect()
}

/// Lists the databases that have keys, a size limit or evictions in this shard.
pub(crate) fn databases(core: &CoreHandle) -> Vec<DatabaseStatus> {
    let status = core.status();
    let records = core.members();
    let is_pinned_elsewhere =
        |number| records.pins.iter().any(|(pinned, slot)| pinned == number && !records.slots.contains(slot));
    let describe = |database: Database| {
        let keyspace = status.keyspaces.iter().find(|keyspace| keyspace.database == database);
        let (keys, bytes) = keyspace.map_or((0, 0), |keyspace| (keyspace.keys, keyspace.bytes));
        let stream = status.expiry_streams.iter().find(|stream| stream.database == database);
        let quota = records.limits.quotas.of(database);
        DatabaseStatus {
            number: database.number(),
            keys,
            bytes,
            bytes_max: (quota.bytes_max > 0).then_some(quota.bytes_max),
            eviction: match quota.policy {
                EvictionPolicy::NoEviction => Eviction::Never,
                EvictionPolicy::AllKeys => Eviction::AllKeys,
                EvictionPolicy::Volatile => Eviction::Volatile,
            },
            evicted_keys: status.evicted_keys[usize::from(database.number())],
            is_full: keyspace.is_some_and(|keyspace| keyspace.is_full(&records.limits)),
            persistent_bytes: keyspace.map_or(0, |keyspace| keyspace.persistent_bytes),
            expiry_stream: stream.map(|stream| ExpiryStream {
                entries: stream.entries,
                bytes: stream.bytes,
                is_blocked: stream.is_blocked,
            }),
        }
    };
    Database::all()
        .filter(|database| !is_pinned_elsewhere(database.number()))
        .map(describe)
        .filter(|database| database.keys > 0 || database.bytes_max.is_some() || database.evicted_keys > 0)
        .collect()
}

/// The findings of the consistency check, or `None` at feature level 1.
pub(crate) fn consistency(core: &CoreHandle) -> Option<Consistency> {
    let records = core.members();
    let now = core.read_context().now;
    let pass = records.consistency.last_pass.as_ref();
    let is_member = |node: &NodeId| records.get(*node).is_some();
    let mismatch = records.mismatch().unwrap_or_default();
    records.limits.level.rules().consistency_check.then(|| Consistency {
        schedule: match records.limits.check_rate {
            0 => Schedule::Off,
            _ if core.status().replica.is_check_overdue => Schedule::Overdue,
            _ => Schedule::OnTime,
        },
        pass_age_s: pass.map(|pass| now.0.saturating_sub(pass.ended.0) / 1000),
        absent: ids(pass.iter().flat_map(|pass| &pass.absent).filter(|node| is_member(node))),
        diverged: ids(&mismatch.suspects),
        trusted: mismatch.trusted().map(|node| node.0),
        was_copied: mismatch.was_copied,
    })
}

pub(crate) fn split(core: &CoreHandle) -> Option<Split> {
    core.members().split.as_ref().map(|split| Split {
        at: split.at,
        servers: ids(&split.servers),
        phase: if split.cut.is_some() { SplitPhase::Cut } else { SplitPhase::Copying },
    })
}

pub(crate) fn cross_slot(core: &CoreHandle) -> Vec<CrossSlot> {
    if core.limits().cluster_mode == ClusterMode::No {
        Vec::new()
    } else {
        core.metrics().cross_slot.by_database()
    }
}

fn role(membership: &ConfState, node: NodeId) -> MemberRole {
    // In a joint configuration, a majority of the old voters must agree, too. So a new voter is
    // shown as joining until that configuration ends.
    let voted = !membership.is_joint() || membership.voters_outgoing.contains(&node);
    match () {
        () if membership.voters.contains(&node) && voted => MemberRole::Voter,
        () if membership.learners.contains(&node) => MemberRole::Learner,
        () if membership.voters_outgoing.contains(&node) => MemberRole::Leaving,
        () => MemberRole::Joining,
    }
}

pub(super) fn ids<'a>(nodes: impl IntoIterator<Item = &'a NodeId>) -> Vec<u64> {
    nodes.into_iter().map(|node| node.0).collect()
}
