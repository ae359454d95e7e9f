//! Validated server settings and their defaults. The `cli` crate builds them from flags, the
//! configuration file and the environment.

mod memory;

use std::{
    collections::{BTreeMap, BTreeSet},
    net::SocketAddr,
    num::NonZero,
    path::PathBuf,
    thread,
    time::Duration,
};

use pontoon_kv::{Addresses, DirectoryId, GroupId, Index, Limits, MemberPurpose, NodeId, Setting};
use pontoon_net::{Reloaded, tls::TlsFiles};
use pontoon_replica::Config;
use pontoon_resp::{Address, cluster::ShardId};
use pontoon_storage::{DataDirectory, DirectoryError, Owner};
use pontoon_wire::handshake::{Build, Identity, Place};

pub(crate) use self::memory::MemoryCheck;
use crate::peer::Assignment;

/// The id of the server's only Raft group, which tags peer messages and log records.
pub const GROUP: GroupId = GroupId(1);

/// Default size limit of the log, in bytes.
pub(crate) const LOG_BYTES_DEFAULT: u64 = 128 << 20;

/// A server's settings that describe its cluster.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ClusterSettings {
    /// The cluster's name. Servers of different clusters refuse each other.
    pub name: String,
    /// The members that bootstrapped the cluster, each with its peer address (`host:port`, or empty
    /// if unknown). Members that joined later are recorded only in the replicated state.
    pub initial_members: BTreeMap<NodeId, String>,
    /// Cluster settings to bootstrap with. After that, the values in the replicated state apply.
    pub limits: Limits,
    /// The `limits` that the operator set explicitly. The server warns if the cluster's values
    /// differ.
    pub given_limits: Vec<Setting>,
    /// Shared secret that members use to authenticate each other. May be empty if all members are
    /// on loopback.
    pub secret: String,
    /// Additional secrets that are accepted during secret rotation.
    pub other_secrets: Vec<String>,
}

impl ClusterSettings {
    /// Maximum length of `name`. The handshake sends it and the initial members' ids as one text
    /// (`orders/1,2,3`), so it must leave room for them.
    pub const NAME_BYTES_MAX: usize = 64;

    /// An id that consists of the cluster's name and its initial members' ids. If the name were the
    /// whole id, two clusters with the same name and secret could mix after an operator's mistake.
    pub(crate) fn unique_id(&self) -> String {
        format!("{}/{}", self.name, self.initial_member_ids())
    }

    /// The initial members' ids, separated by commas.
    pub(crate) fn initial_member_ids(&self) -> String {
        self.initial_members.keys().map(NodeId::to_string).collect::<Vec<_>>().join(",")
    }

    /// Takes the name and the initial members from a [`unique_id`](ClusterSettings::unique_id).
    fn adopt(&mut self, unique_id: &str) -> Option<()> {
        let (id, initial_members) = unique_id.rsplit_once('/')?;
        let initial_members =
            initial_members.split(',').map(|node| Some((NodeId(node.parse().ok()?), String::new())));
        self.initial_members = initial_members.collect::<Option<_>>()?;
        self.name = id.to_string();
        Some(())
    }
}

/// All settings of one server.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Settings {
    /// The server's id. A server that joins a cluster gets its id from the members.
    pub node: NodeId,
    /// The cluster's identity, secrets and bootstrap settings.
    pub cluster: ClusterSettings,
    /// Peer addresses of members of an existing cluster. If this server's data directory is new,
    /// the server asks one of these members to add it to the cluster.
    pub join: Vec<String>,
    /// Whether `join` lists all servers, including this one, by the addresses that they advertise.
    pub join_lists_all: bool,
    /// Whether to bootstrap a cluster if `join` lists all servers and none of them has data.
    pub may_bootstrap: bool,
    /// The shard for a new server to join. `None` means the shard of the member it contacts.
    pub shard: Option<ShardId>,
    /// The purpose for which a new server joins. It waits for a split only if its `shard` doesn't
    /// exist yet.
    pub purpose: MemberPurpose,
    /// The data directory. It's created if it doesn't exist.
    pub data: PathBuf,
    /// Client address, `host:port`.
    pub listen: String,
    /// Address for other members, `host:port`. If the default port is taken, a server without other
    /// members uses any free port.
    pub peer_listen: String,
    /// Address for the console, metrics and health checks, `host:port`. `None` disables them.
    pub admin_listen: Option<String>,
    /// Further host names under which browsers may open the console.
    pub admin_names: Vec<String>,
    /// Whether browsers on other machines may use the console without TLS.
    pub admin_login_without_tls: bool,
    /// Address at which other members reach this server, `host:port`, if it isn't `peer_listen`.
    pub advertise: Option<String>,
    /// Address at which clients reach this server, `host:port`, if it isn't `listen`.
    pub advertise_client: Option<String>,
    /// The server's certificate, if clients can use TLS.
    pub tls: Option<TlsFiles>,
    /// Password of the `default` user, until the cluster has stored a password for this user.
    pub password: Option<Reloaded<String>>,
    /// Whether `password` replaces the one that the cluster has stored.
    pub resets_default_user: bool,
    /// Lets `pontoon up` log in as `default`, whichever password the cluster has stored for that
    /// user. Only the process that has started this server knows the password.
    pub parent_password: Option<pontoon_kv::acl::PasswordHash>,
    /// Whether clients on other machines may connect even if they need no password.
    pub insecure: bool,
    /// Maximum number of client connections. Further clients get an error and are disconnected.
    pub connections_max: usize,
    /// Number of threads that serve sockets.
    pub network_threads: NonZero<usize>,
    /// Maximum memory of all client connections together, in bytes. Beyond it, connections are
    /// closed, starting with those of clients that read no replies.
    pub client_memory_bytes_max: usize,
    /// Maximum time between accepting a request and answering it. A blocking command may wait
    /// longer for data. A large write first waits for admission, with a timeout of the same length.
    pub request_timeout: Duration,
    /// Size at which the log is trimmed, in bytes (`maxraftstate` in the MIT 6.824 lab). `None`:
    /// never.
    pub snapshot_log_bytes: Option<u64>,
    /// Interval between two ticks of the replica.
    pub tick: Duration,
    /// Ticks between a leader's heartbeats.
    pub heartbeat_ticks: u32,
    /// Minimum number of ticks without a leader before an election. The maximum is almost twice as
    /// high.
    pub election_ticks: u32,
    /// Memory for the state store's caches and unflushed records, in bytes.
    pub store_bytes: u64,
    /// Whether the state store may also use memory that the peak formula reserves but can't need,
    /// because log replay and replies to writes never peak at the same time.
    pub uses_spare_memory: bool,
    /// Memory for the process itself and its queues, in bytes. Each large queue gets a fraction.
    pub queue_bytes: u64,
    /// Whether the memory has its default size, which grows with the limit of the container.
    pub has_default_memory: bool,
    /// The server stops when a disk has made no progress for this time.
    pub disk_timeout: Duration,
    /// Time between the request to stop and the actual stop. Health checks fail meanwhile.
    pub drain_time: Duration,
    /// Whether clients that ask for it are sent to another server before this one stops.
    pub moves_clients: bool,
    /// Whether to verify the state's files in the background, and at startup after corruption.
    pub checks_files: bool,
    /// Free space below which a disk is nearly full, in bytes. `None`: eight times the log's limit.
    pub disk_reserve_bytes: Option<u64>,
    /// This binary's version and supported feature levels, as announced to other members.
    pub build: Build,
    /// Simulated fault: the log disk hangs while this file exists.
    pub fault_hang_file: Option<PathBuf>,
    /// Simulated fault: each write of the log takes this much longer.
    pub fault_fsync_delay: Duration,
}

impl Settings {
    pub(crate) const PEER_LISTEN_DEFAULT: &str = "127.0.0.1:8001";
    /// The smallest supported memory budget. Below this, the client and queue shares couldn't hold
    /// the large writes in flight.
    pub const MEMORY_BYTES_MIN: u64 = 256 << 20;

    /// Default settings, for a cluster of one.
    pub fn new(node: NodeId, data: PathBuf) -> Settings {
        Settings {
            node,
            cluster: ClusterSettings {
                name: "pontoon".to_string(),
                initial_members: BTreeMap::from([(node, String::new())]),
                limits: Limits::default(),
                given_limits: Vec::new(),
                secret: String::new(),
                other_secrets: Vec::new(),
            },
            join: Vec::new(),
            join_lists_all: false,
            may_bootstrap: true,
            shard: None,
            purpose: MemberPurpose::Voter,
            data,
            listen: "127.0.0.1:7001".to_string(),
            peer_listen: Settings::PEER_LISTEN_DEFAULT.to_string(),
            admin_listen: None,
            admin_names: Vec::new(),
            admin_login_without_tls: false,
            advertise: None,
            advertise_client: None,
            tls: None,
            password: None,
            resets_default_user: false,
            parent_password: None,
            insecure: false,
            connections_max: 10_000,
            network_threads: default_network_threads(),
            client_memory_bytes_max: 0,
            request_timeout: pontoon_connection::REQUEST_TIMEOUT_DEFAULT,
            snapshot_log_bytes: Some(LOG_BYTES_DEFAULT),
            tick: Duration::from_millis(25),
            heartbeat_ticks: 2,
            election_ticks: 16,
            store_bytes: 0,
            uses_spare_memory: true,
            queue_bytes: 0,
            has_default_memory: true,
            disk_timeout: Duration::from_secs(60),
            drain_time: Duration::ZERO,
            moves_clients: true,
            checks_files: true,
            disk_reserve_bytes: None,
            build: Build::default(),
            fault_hang_file: None,
            fault_fsync_delay: Duration::ZERO,
        }
        .divide_memory(Settings::memory_bytes_default(1))
    }

    /// Gives the server a fixed amount of memory, in bytes.
    pub fn with_memory(self, bytes: u64) -> Settings {
        Settings { has_default_memory: false, uses_spare_memory: false, ..self.divide_memory(bytes) }
    }

    /// Divides the memory budget. Clients get a quarter, up to 1 GiB, the process and its queues
    /// get the same amount, and the state store gets the rest.
    fn divide_memory(self, bytes: u64) -> Settings {
        let share = (bytes / 4).min(1 << 30);
        Settings {
            client_memory_bytes_max: share as usize,
            queue_bytes: share,
            store_bytes: bytes - 2 * share,
            ..self
        }
    }

    /// Maximum size of a queue with log entries or replies, in bytes. Several queues may be full at
    /// once, and more than 64 MiB wouldn't make any of them faster.
    pub(crate) fn queue_bytes_max(&self) -> u64 {
        (self.queue_bytes / 4).min(64 << 20)
    }

    /// The server that the data directory must belong to.
    pub(crate) fn owner(&self) -> Owner {
        let ClusterSettings { name, initial_members, .. } = &self.cluster;
        Owner {
            node: self.node,
            initial_members: initial_members.keys().copied().collect(),
            cluster: name.clone(),
        }
    }

    /// Loads the server id and cluster identity from the data directory. Returns false if the
    /// directory is new.
    ///
    /// # Errors
    ///
    /// Fails if the directory's owner can't be determined. See [`DataDirectory::owner_of`].
    pub fn adopt_directory(&mut self) -> Result<bool, DirectoryError> {
        let Some(Owner { node, initial_members, cluster }) = DataDirectory::owner_of(&self.data)? else {
            return Ok(false);
        };
        let address = |node: &NodeId| self.cluster.initial_members.get(node).cloned().unwrap_or_default();
        self.cluster.initial_members = initial_members.iter().map(|node| (*node, address(node))).collect();
        self.cluster.name = cluster;
        self.node = node;
        Ok(true)
    }

    /// The settings for bootstrapping a cluster with the peers in `join`, where `own` is this
    /// server's peer address. A member's id is its position in the list. Returns `None` if this
    /// server isn't an initial member.
    pub(crate) fn as_initial_member(&self, own: &str) -> Option<Settings> {
        let initial_members: BTreeMap<_, _> = (1..).map(NodeId).zip(self.join.iter().cloned()).collect();
        let (&node, _) =
            initial_members.iter().find(|(_, address)| self.join_lists_all && *address == own)?;
        Some(Settings {
            node,
            cluster: ClusterSettings { initial_members, ..self.cluster.clone() },
            ..self.clone()
        })
    }

    /// The addresses of other members that the operator has named.
    pub(crate) fn contacts(&self) -> Vec<String> {
        let initial_members = self.cluster.initial_members.iter().filter(|(node, _)| **node != self.node);
        let addresses = self.join.iter().chain(initial_members.map(|(_, address)| address));
        let addresses: BTreeSet<_> = addresses.filter(|address| !address.is_empty()).cloned().collect();
        addresses.into_iter().collect()
    }

    /// Takes over the node id and the cluster that this server got when it joined. Returns false if
    /// the cluster's id is malformed.
    pub(crate) fn adopt(&mut self, assignment: &Assignment) -> bool {
        self.node = assignment.node;
        self.cluster.adopt(&assignment.cluster).is_some()
    }

    /// The replica's part of the settings.
    pub(crate) fn replica_config(&self, seed: u64, directory: DirectoryId, addresses: Addresses) -> Config {
        let tick_ms = self.tick.as_millis().max(1) as u64;
        Config {
            directory,
            addresses,
            levels: self.build.levels,
            tick_ms,
            heartbeat_ticks: self.heartbeat_ticks,
            election_ticks: self.election_ticks,
            request_timeout_ticks: (self.request_timeout.as_millis() as u64).div_ceil(tick_ms),
            limits: self.cluster.limits,
            log_bytes_max: self.snapshot_log_bytes,
            waiting_bytes_max: 4 * self.queue_bytes_max(),
            uncommitted_bytes_max: 4 * self.queue_bytes_max(),
            unwritten_bytes_max: self.queue_bytes_max(),
            ..Config::new(GROUP, self.node, seed)
        }
    }

    /// The identity that this server claims in handshakes, without the end of its log.
    pub fn identity(&self, directory: DirectoryId, addresses: Addresses) -> Identity {
        Identity {
            cluster: self.cluster.unique_id(),
            node: self.node,
            directory,
            addresses,
            secret: self.cluster.secret.clone().into_bytes(),
            other_secrets: self
                .cluster
                .other_secrets
                .iter()
                .map(|secret| secret.clone().into_bytes())
                .collect(),
            build: self.build.clone(),
            log_end: Index(0),
            place: Place::default(),
        }
    }

    /// The addresses at which clients and other members reach this server. `client` and `peer` are
    /// the addresses at which the server listens.
    pub(crate) fn addresses(&self, client: SocketAddr, peer: SocketAddr) -> Addresses {
        let peer = self.given_peer_address().cloned().unwrap_or_else(|| named(&self.peer_listen, peer));
        Addresses { peer, client: self.client_address(client) }
    }

    /// The address to advertise to clients, if the client port is bound to `bound`.
    pub(crate) fn client_address(&self, bound: SocketAddr) -> String {
        match &self.advertise_client {
            Some(address) => address.clone(),
            None if bound.ip().is_unspecified() => {
                let peer = Address::parse(self.given_peer_address().unwrap_or(&self.peer_listen));
                Address { port: bound.port(), ..peer.unwrap_or_default() }.to_string()
            }
            None => named(&self.listen, bound),
        }
    }

    fn given_peer_address(&self) -> Option<&String> {
        let initial_member = self.cluster.initial_members.get(&self.node);
        self.advertise.as_ref().or(initial_member.filter(|address| !address.is_empty()))
    }
}

/// Returns a bound address with the host name from its `listen` setting, if there is one. A
/// certificate for that name doesn't cover the IP address that the name resolves to.
fn named(listen: &str, bound: SocketAddr) -> String {
    match Address::parse(listen) {
        Some(listen) if listen.ip().is_none() && !bound.ip().is_unspecified() => {
            Address { port: bound.port(), ..listen }.to_string()
        }
        _ => bound.to_string(),
    }
}

/// Half of the CPU cores, up to 8. The other cores are for the log and the state machine.
fn default_network_threads() -> NonZero<usize> {
    let cores = thread::available_parallelism().map_or(2, NonZero::get);
    NonZero::new((cores / 2).min(8)).unwrap_or(NonZero::<usize>::MIN)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn configured_host_names_are_advertised() {
        for (listen, bound, advertise_client, client) in [
            ("db1:0", "10.0.0.1:7001", None, "db1:7001"),
            ("[::1]:7001", "[::1]:7001", None, "[::1]:7001"),
            ("0.0.0.0:7001", "0.0.0.0:7001", None, "internal:7001"),
            ("0.0.0.0:7001", "0.0.0.0:7001", Some("public:6379"), "public:6379"),
        ] {
            let settings = Settings {
                listen: listen.into(),
                peer_listen: "internal:8001".into(),
                advertise_client: advertise_client.map(String::from),
                ..Settings::new(NodeId(1), "unused".into())
            };
            let addresses =
                settings.addresses(bound.parse().expect("an address"), ([10, 0, 0, 1], 8001).into());
            assert_eq!((&*addresses.client, &*addresses.peer), (client, "internal:8001"));
        }
    }
}
