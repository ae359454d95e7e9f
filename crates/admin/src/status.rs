//! A server's status and its view of the shard's membership.

use std::collections::{BTreeMap, BTreeSet};

use pontoon_resp::{
    Address,
    cluster::{Pins, Slot, SlotRange},
};
use serde::{Deserialize, Serialize};

/// The reply to `PONTOON STATUS`. The server answers from local state, so this works even without a
/// leader. Cluster-wide values are as of `applied_index`.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct ServerStatus {
    /// The name that the operator has given the cluster.
    pub cluster_name: String,
    /// The cluster id as 16 hex digits, or `None` until the server has applied the cluster's first
    /// entries.
    pub cluster_id: Option<String>,
    /// The ids of the members that bootstrapped the cluster. A restored cluster keeps its name but
    /// has a new initial member.
    pub initial_members: Vec<u64>,
    /// The slots of the server's shard, such as `"0-8191"`. Node ids and log positions mean nothing
    /// in other shards.
    #[serde(with = "as_text")]
    pub slots: SlotRange,
    /// The pinned databases with their slots, such as `"0:100,2:12000"`.
    #[serde(with = "as_text")]
    pub pins: Pins,
    /// The server's id in its shard.
    pub node_id: u64,
    /// Identifies the server's data directory. Servers of different clusters may share a `node_id`.
    pub directory_id: String,
    /// The server's role in `term`.
    pub role: Role,
    /// The newest Raft term that the server knows.
    pub term: u64,
    /// The id of the leader of `term`, if the server knows it.
    pub leader: Option<u64>,
    /// The last log entry that the server knows to be stored by a quorum.
    pub commit_index: u64,
    /// The last log entry that the server has executed.
    pub applied_index: u64,
    /// The last entry in the server's log.
    pub last_index: u64,
    /// The last entry trimmed from the server's log, or 0 if nothing has been trimmed.
    #[serde(default)]
    pub trimmed_index: u64,
    /// Size of the entries after `trimmed_index`.
    #[serde(default)]
    pub log_bytes: u64,
    /// Size of the data on the disk.
    pub state_bytes: u64,
    /// The databases that have keys, a size limit or evictions in this shard, sorted by number.
    pub databases: Vec<DatabaseStatus>,
    /// Number of open sessions in the shard.
    #[serde(default)]
    pub sessions: u64,
    /// Number of requests still waiting for a reply.
    #[serde(default)]
    pub waiting: u64,
    /// Number of keys in which commands have found a corrupt value.
    pub corrupt_keys: u64,
    /// The findings of the background check, or `None` if it's off or needs `pontoon upgrade`.
    pub consistency: Option<Consistency>,
    /// How many milliseconds the cluster time is ahead of a quorum's clocks. Always 0 except on the
    /// leader.
    pub clock_ahead_ms: u64,
    /// The server's version of Pontoon, such as `0.1.0`.
    #[serde(default)]
    pub binary_version: String,
    /// The level of commands and formats that the cluster has enabled.
    pub feature_level: u32,
    /// The highest feature level that the server's binary supports.
    pub feature_level_max: u32,
    /// The cluster metadata version. A shard with a lower version than the others is missing a
    /// change.
    pub metadata_version: u64,
    /// Whether the shard was restored and is refusing clients until it gets the current cluster
    /// metadata.
    pub is_rejoining: bool,
    /// The rank of the shard's latest recovery or restore, which is normally its Unix time in
    /// milliseconds, or 0 if it has had none.
    #[serde(default)]
    pub generation: u64,
    /// Whether the server is out of service, because a later generation has replaced its shard.
    #[serde(default)]
    pub is_superseded: bool,
    /// This shard's records of the other shards, in slot order.
    #[serde(default)]
    pub other_shards: Vec<OtherShard>,
    /// Whether the feature level can be raised.
    pub upgrade: Upgrade,
    /// The split of this shard that is in progress.
    pub split: Option<Split>,
    /// Per-database counts of cross-slot requests. Empty if cluster mode is off.
    pub cross_slot: Vec<CrossSlot>,
    /// All members of the shard, sorted by id.
    pub members: Vec<Member>,
    /// The proxies connected to this server, sorted by name.
    #[serde(default)]
    pub proxies: Vec<Proxy>,
    /// The archivers that have recently announced themselves to this server, sorted by name.
    pub archivers: Vec<Archiver>,
    /// The authenticated proxies and archiver that used this server in the last 12 s, such as
    /// `the proxy web-1/127.0.0.1:6379`. Each has the same name on every server.
    pub companions: Vec<String>,
    /// Whether the request came through a proxy, in which case the address that the client used
    /// isn't this server's.
    pub is_proxied: bool,
}

/// How recent a shard's record of another shard is. Only a later record replaces it.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct OtherShard {
    /// The other shard's first slot.
    pub shard: u16,
    /// The other shard's generation. Always 0 below feature level 5.
    pub generation: u64,
    /// The entry in the other shard's log as of which the record was current.
    pub index: u64,
}

/// The findings of the check with which a shard's members compare their data.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Consistency {
    /// Whether passes are completing.
    #[serde(default)]
    pub schedule: Schedule,
    /// Seconds since the last complete pass over the data ended, or `None` if there was none yet.
    pub pass_age_s: Option<u64>,
    /// The members that missed a part of that pass.
    pub absent: Vec<u64>,
    /// The suspects: the members whose data differs from a quorum's or the trusted server's, and
    /// their copies. If no quorum agrees, all that were compared.
    pub diverged: Vec<u64>,
    /// The server whose data the operator has declared correct.
    pub trusted: Option<u64>,
    /// Whether a member has installed a suspect's snapshot, so that agreement proves nothing.
    #[serde(default)]
    pub was_copied: bool,
}

/// Whether the consistency check is keeping to its schedule.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum Schedule {
    /// Passes take about as long as `consistency-check-rate` implies.
    OnTime,
    /// The next pass should have ended long ago.
    Overdue,
    /// `consistency-check-rate` is 0.
    Off,
    /// A state added by a newer version.
    #[default]
    #[serde(other)]
    Unknown,
}

/// A server's role in its current term.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum Role {
    /// Orders all writes.
    Leader,
    /// Replicates the log, and votes.
    #[default]
    Follower,
    /// Asks the others for their votes.
    Candidate,
    /// Replicates the log, but has no vote.
    Learner,
    /// A role added by a newer version.
    #[serde(other)]
    Unknown,
}

/// An entry in a shard's member list.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Member {
    /// The member's id, which is unique within the shard and never reused.
    pub id: u64,
    /// The member's standing in the shard, which elections don't change.
    pub role: MemberRole,
    /// The client address as `host:port`. Empty until the server has announced it.
    pub client: String,
    /// The peer address as `host:port`.
    pub peer: String,
    /// The server that has joined at this member's address, and will replace it.
    pub successor: Option<u64>,
    /// The spare that is voting in this member's place until it gets its vote back.
    pub replaced_by: Option<u64>,
}

/// A member's standing in its shard.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum MemberRole {
    /// Counts toward the quorum.
    #[default]
    Voter,
    /// Replicates the data, and is promoted when the shard needs another voter.
    Learner,
    /// Is becoming a learner or a voter.
    Joining,
    /// Is being removed.
    Leaving,
    /// Replicates the data, and will serve the new shard after a split.
    ForSplit,
    /// Replicates the data for disaster recovery, and never votes.
    Standby,
    /// A role added by a newer version.
    #[serde(other)]
    Unknown,
}

/// The size and limit of a database in one shard. Counts can be up to a second old.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct DatabaseStatus {
    /// The number that clients pass to `SELECT`.
    pub number: u8,
    /// Number of keys, including expired keys that haven't been removed yet.
    pub keys: u64,
    /// The sum of `MEMORY USAGE` over all keys, plus their search indexes.
    pub bytes: u64,
    /// The value of `dbN-bytes-max`, or `None` if there is no limit.
    pub bytes_max: Option<u64>,
    /// The value of `dbN-eviction`.
    pub eviction: Eviction,
    /// Number of keys evicted since the server started.
    pub evicted_keys: u64,
    /// Whether the database has reached the size at which writes that would grow it get `-OOM`.
    pub is_full: bool,
    /// A lower bound on the size of the keys without a TTL.
    #[serde(default)]
    pub persistent_bytes: u64,
    /// The key `__expired__`, if it exists and the database has `dbN-record-expired`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub expiry_stream: Option<ExpiryStream>,
}

/// The stream to which a database appends its expired keys.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct ExpiryStream {
    /// The number of entries that consumers haven't deleted yet.
    pub entries: u64,
    /// The stream's size, as in `MEMORY USAGE`.
    pub bytes: u64,
    /// Whether keys expire unrecorded, because the name has another type or no ids are left.
    pub is_blocked: bool,
}

/// The eviction policy of a database.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum Eviction {
    /// Keys are never evicted.
    #[default]
    #[serde(rename = "noeviction")]
    Never,
    /// Any key may be evicted.
    AllKeys,
    /// Only keys with a TTL may be evicted.
    Volatile,
}

/// A proxy, as one server sees it. Each proxy keeps a connection to every server.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Proxy {
    /// The proxy's host name and its address for clients, such as `web-1/127.0.0.1:6379`.
    pub name: String,
    /// The id under which `pontoon history` shows the proxy's writes, such as `5f0c21aa`.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub id: Option<String>,
    /// Whether the proxy sends its new clients to this server.
    pub is_route: bool,
    /// Unix time in seconds at which the TLS certificate of the proxy's port expires.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub certificate_expiry_s: Option<u64>,
    /// Whether the proxy can't load a changed TLS or password file, or its new password is wrong.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub has_unusable_credentials: bool,
    /// Whether the proxy can't write its journal, so that a crash would lose popped jobs.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub lacks_journal: bool,
}

/// A running archiver, as it announces itself to every server with `PONTOON ARCHIVED BY`.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Archiver {
    /// The archiver's host name and process id, such as `backup-1/4711`.
    pub name: String,
    /// The archiver's version of Pontoon.
    #[serde(default)]
    pub binary_version: String,
    /// The highest feature level at which the archiver can verify a base backup.
    pub feature_level_max: u32,
    /// Whether a base backup is due and the latest attempt has failed.
    pub is_base_failing: bool,
    /// Whether the latest attempt to delete expired objects has failed.
    #[serde(default)]
    pub is_retention_failing: bool,
}

/// Whether a cluster's feature level can be raised.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case", tag = "kind")]
pub enum Upgrade {
    /// No server supports a higher level.
    #[default]
    None,
    /// All servers support the next level.
    Ready,
    /// Some servers need a newer version first.
    WaitsFor {
        /// The ids of those servers.
        servers: Vec<u64>,
    },
    /// A state added by a newer version.
    #[serde(other)]
    Unknown,
}

/// A split in progress.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Split {
    /// The first slot of the new shard, such as `"8192"`.
    #[serde(with = "as_text")]
    pub at: Slot,
    /// Ids of the new shard's servers.
    pub servers: Vec<u64>,
    /// The step that the split has reached.
    pub phase: SplitPhase,
}

/// A step of a split.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum SplitPhase {
    /// The new servers are copying the shard.
    Copying,
    /// Writes are held until the new servers have all entries.
    Cut,
    /// A step added by a newer version.
    #[serde(other)]
    Unknown,
}

/// Statistics on one server's cross-slot requests, which `cluster-mode strict` would reject.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct CrossSlot {
    /// The database that the requests used.
    pub database: u8,
    /// Number of such requests since the server started.
    pub count: u64,
    /// Name of the latest request's command, in lower case.
    #[serde(default)]
    pub last_command: String,
    /// Seconds since the latest request.
    pub last_age_s: u64,
}

display_as_in_json!(Role, Eviction, MemberRole, SplitPhase);

impl ServerStatus {
    /// Returns the member with this id.
    pub fn member(&self, id: u64) -> Option<&Member> {
        self.members.iter().find(|member| member.id == id)
    }
}

/// Formats a line for operators, such as `consistency check: last complete pass 40 s ago`.
impl std::fmt::Display for Consistency {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str("consistency check: ")?;
        if !self.diverged.is_empty() {
            write!(f, "MISMATCH on {}; ", crate::name_all("server", &self.diverged))?;
        }
        if let Some(server) = self.trusted {
            write!(f, "server {server} is trusted; ")?;
        } else if self.was_copied {
            f.write_str("a suspect has sent a snapshot, so agreement won't end the mismatch; ")?;
        }
        match self.schedule {
            Schedule::Overdue => f.write_str("OVERDUE; ")?,
            Schedule::Off => f.write_str("turned off; ")?,
            Schedule::OnTime | Schedule::Unknown => {}
        }
        match self.pass_age_s {
            None if self.schedule == Schedule::Off => f.write_str("no pass has been completed")?,
            None => f.write_str("first pass in progress")?,
            Some(age @ ..120) => write!(f, "last complete pass {age} s ago")?,
            Some(age) => write!(f, "last complete pass {} min ago", age / 60)?,
        }
        if !self.absent.is_empty() {
            write!(f, ", partly without {}", crate::name_all("server", &self.absent))?;
        }
        Ok(())
    }
}

impl Member {
    /// Returns the host part of the peer address, or the placeholder `HOST` if it's unknown.
    pub fn host(&self) -> &str {
        Address::parse(&self.peer).map_or("HOST", |address| address.host)
    }
}

impl Archiver {
    /// Names archivers for a sentence, as in `archiver backup-1/4711 (version 0.1.0)`. Returns
    /// `None` if there are none.
    pub fn name_all<'a>(archivers: impl Iterator<Item = &'a Archiver>) -> Option<String> {
        let name = |archiver: &Archiver| format!("{} (version {})", archiver.name, archiver.binary_version);
        let names = Vec::from_iter(archivers.map(name).collect::<BTreeSet<_>>());
        (!names.is_empty()).then(|| crate::name_all("archiver", &names))
    }
}

impl Proxy {
    /// Merges per-server proxy lists, given as `(server id, proxies)`. Returns the servers that
    /// each proxy routes to: usually one, but possibly zero or two during a failover.
    pub fn routes<'a>(
        lists: impl Iterator<Item = (u64, &'a Vec<Proxy>)>,
    ) -> BTreeMap<&'a str, BTreeSet<u64>> {
        let mut routes = BTreeMap::<_, BTreeSet<_>>::new();
        for (server, proxies) in lists {
            for proxy in proxies {
                routes.entry(&*proxy.name).or_default().extend(proxy.is_route.then_some(server));
            }
        }
        routes
    }

    /// Returns the id of each of these proxies that has reported one, by the proxy's name.
    pub fn ids<'a>(proxies: impl Iterator<Item = &'a Proxy>) -> BTreeMap<&'a str, &'a str> {
        proxies.filter_map(|proxy| Some((&*proxy.name, proxy.id.as_deref()?))).collect()
    }
}

/// Serializes a value with `Display` and `FromStr`, so that `resp` needs no serde.
mod as_text {
    use std::{fmt::Display, str::FromStr};

    use serde::{Deserialize, Deserializer, Serializer, de::Error};

    pub(super) fn serialize<S: Serializer>(value: &impl Display, serializer: S) -> Result<S::Ok, S::Error> {
        serializer.collect_str(value)
    }

    pub(super) fn deserialize<'a, D: Deserializer<'a>, T: FromStr<Err: Display>>(
        deserializer: D,
    ) -> Result<T, D::Error> {
        String::deserialize(deserializer)?.parse().map_err(Error::custom)
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;
    use crate::{from_reply, to_reply};

    #[test]
    fn a_new_field_is_ignored_and_a_missing_one_refused() {
        let status = ServerStatus { slots: "8192-16383".parse().unwrap(), ..ServerStatus::default() };
        let mut object = json!(status);
        object["of_a_later_version"] = json!(1);
        assert_eq!(from_reply::<ServerStatus>(&to_reply(&object)).unwrap(), status);
        object.as_object_mut().unwrap().remove("slots");
        assert!(from_reply::<ServerStatus>(&to_reply(&object)).is_err());
    }
}
