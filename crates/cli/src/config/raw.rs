//! Settings before validation.

use std::path::PathBuf;

use pontoon_cli_support::{
    login::from_environment,
    terminal::units::{ByteBound, ByteSize, HumanDuration},
};
use serde::Deserialize;

use super::{Members, limits::GivenLimits};
use crate::process::logging::LogFormat;

const SERVER: &str = "This server";
const CLUSTER: &str = "Cluster (the same on all members)";
const RESOURCES: &str = "Resources and timeouts";

/// Settings from one source: either the command line and the environment, or a configuration file.
/// Each setting is optional.
#[derive(Debug, Clone, Default, PartialEq, clap::Args, Deserialize)]
#[serde(rename_all = "kebab-case", default)]
pub struct RawSettings {
    /// This server's id, if it begins a new cluster: a number from 1. Never reuse the id of a
    /// server that lost its data. [default: that of the data directory, or 1]
    #[arg(long, value_name = "N", env = "PONTOON_ID", help_heading = SERVER)]
    pub id: Option<u64>,
    /// Data directory, created if missing. Required
    #[arg(long, value_name = "DIR", env = "PONTOON_DATA", help_heading = SERVER)]
    pub data: Option<PathBuf>,
    /// Address for clients. [default: 127.0.0.1:7001]
    #[arg(long, value_name = "HOST:PORT", env = "PONTOON_LISTEN", help_heading = SERVER)]
    pub listen: Option<String>,
    /// Address for the other members. Required with --cluster. [default: 127.0.0.1:8001]
    #[arg(long, value_name = "HOST:PORT", env = "PONTOON_PEER_LISTEN", help_heading = SERVER)]
    pub peer_listen: Option<String>,
    /// Address for the console, and for metrics (Prometheus) and health checks, which need no
    /// login. [default: none]
    #[arg(long, value_name = "HOST:PORT", env = "PONTOON_ADMIN_LISTEN", help_heading = SERVER)]
    pub admin_listen: Option<String>,
    /// Host names under which browsers may open the console. IP addresses, localhost, and this
    /// server's hosts in --admin-listen, --advertise and --cluster always work
    #[arg(long, value_name = "NAME,...", env = "PONTOON_ADMIN_NAMES", value_delimiter = ',', help_heading = SERVER)]
    pub admin_names: Option<Vec<String>>,
    /// Let browsers on other machines use the console without TLS. Passwords and data then cross
    /// the network unencrypted
    #[arg(long, env = "PONTOON_ADMIN_LOGIN_WITHOUT_TLS", help_heading = SERVER)]
    pub admin_login_without_tls: bool,
    /// Text of the password, from the configuration file or the environment. There's no flag for
    /// the password, because the process list shows flags to all users.
    #[arg(skip = from_environment("PONTOON_PASSWORD"))]
    pub password: Option<String>,
    /// File with the initial password of the user `default`. Later, ACL SETUSER changes the
    /// password. Required for a new cluster if other machines can reach --listen
    #[arg(long, value_name = "FILE", env = "PONTOON_PASSWORD_FILE", help_heading = SERVER)]
    pub password_file: Option<PathBuf>,
    /// Give the user `default` all permissions and the password in --password-file, whatever ACL
    /// SETUSER has done to it. Remove this flag once you have logged in
    #[arg(long, env = "PONTOON_RESET_DEFAULT_USER", help_heading = SERVER)]
    pub reset_default_user: bool,
    /// Accept clients from other machines without a password. Anyone who can connect can read and
    /// change the data
    #[arg(long, env = "PONTOON_INSECURE", help_heading = SERVER)]
    pub insecure: bool,
    /// PEM file with this server's certificate chain. Clients on other machines must then use TLS,
    /// and clients on this machine may. The server notices a changed file within ten seconds
    #[arg(long, value_name = "FILE", env = "PONTOON_TLS_CERT_FILE", help_heading = SERVER)]
    pub tls_cert_file: Option<PathBuf>,
    /// PEM file with the certificate's private key
    #[arg(long, value_name = "FILE", env = "PONTOON_TLS_KEY_FILE", help_heading = SERVER)]
    pub tls_key_file: Option<PathBuf>,
    /// PEM file with the authorities that sign clients' certificates. If this is set, clients that
    /// use TLS need a certificate from one of them
    #[arg(long, value_name = "FILE", env = "PONTOON_TLS_CA_CERT_FILE", help_heading = SERVER)]
    pub tls_ca_cert_file: Option<PathBuf>,
    /// Log level (error, warn, info, debug, trace, off), or a filter such as
    /// `pontoon_server=debug,raft_engine=info`. Logs go to stderr. [default: info]
    #[arg(long, value_name = "FILTER", env = "PONTOON_LOG", help_heading = SERVER)]
    pub log_level: Option<String>,
    /// Format of the log: lines of text for people, or a JSON object in each line. [default: text]
    #[arg(long, value_enum, hide_possible_values = true, value_name = "text|json", env = "PONTOON_LOG_FORMAT", help_heading = SERVER)]
    pub log_format: Option<LogFormat>,

    /// Join the cluster of these members: one or several peer addresses. Later, the server uses
    /// them to find members that have moved
    #[arg(long, value_name = "HOST:PORT,...", env = "PONTOON_JOIN", value_delimiter = ',', help_heading = CLUSTER)]
    pub join: Option<Vec<String>>,
    /// Peer addresses of all servers, including this one, in the same order on each. If none of
    /// them has data, they begin a cluster once all of them run. Otherwise, a server without data
    /// joins the others. Use this where all servers start the same way, as in Kubernetes
    #[arg(long, value_name = "HOST:PORT,...", env = "PONTOON_PEERS", value_delimiter = ',', help_heading = CLUSTER)]
    pub peers: Option<Vec<String>>,
    /// With --peers: if none of them has data, wait instead of beginning an empty cluster. Set this
    /// once the cluster runs, so that the loss of all disks can't go unnoticed
    #[arg(long, env = "PONTOON_NO_NEW_CLUSTER", help_heading = CLUSTER)]
    pub no_new_cluster: bool,
    /// With --join: copy the shard's data, and wait for `pontoon split` to make this server part of
    /// a new shard
    #[arg(long, env = "PONTOON_FOR_SPLIT", help_heading = CLUSTER)]
    pub for_split: bool,
    /// With --join: join the shard with this first slot, whichever shard answers. If there is none
    /// yet, --for-split waits for a split at this slot. [default: the shard that answers]
    #[arg(long, value_name = "SLOT", env = "PONTOON_SHARD", help_heading = CLUSTER)]
    pub shard: Option<u16>,
    /// Address at which the other members reach this server, if it isn't --peer-listen
    #[arg(long, value_name = "HOST:PORT", env = "PONTOON_ADVERTISE", help_heading = CLUSTER)]
    pub advertise: Option<String>,
    /// Begin a new cluster with these members: ids and peer addresses, such as
    /// `1=10.0.0.1:8001,2=10.0.0.2:8001,3=10.0.0.3:8001`. In a file, this can be a table
    /// `[cluster]`. Servers that you add later need --join instead. [default: this server alone]
    #[arg(long, value_name = "ID=HOST:PORT,...", env = "PONTOON_CLUSTER", help_heading = CLUSTER)]
    pub cluster: Option<Members>,
    /// Name of the cluster. Servers with different names don't talk to each other. [default:
    /// pontoon]
    #[arg(long, value_name = "NAME", env = "PONTOON_CLUSTER_NAME", help_heading = CLUSTER)]
    pub cluster_name: Option<String>,
    /// Text of the secret, from the configuration file or the environment
    #[arg(skip = from_environment("PONTOON_SECRET"))]
    pub secret: Option<String>,
    /// File with the shared secret that members use to authenticate each other, at least 16
    /// characters. Required if other machines can reach a member, or if clients need a password.
    /// Only a single server on a loopback address may have a password and no secret, but then no
    /// other server can join it. Each line of the file is a valid secret, so that you can replace a
    /// secret without an outage. [default: the systemd credential `secret`]
    #[arg(long, value_name = "FILE", env = "PONTOON_SECRET_FILE", help_heading = CLUSTER)]
    pub secret_file: Option<PathBuf>,
    #[command(flatten)]
    #[serde(skip)]
    pub limits: GivenLimits,

    /// Maximum number of client connections. At this limit, a new connection replaces one that
    /// hasn't sent its password yet. If all have sent theirs, the new connection gets an error and
    /// is closed. [default: 10000]
    #[arg(long, value_name = "N", env = "PONTOON_CONNECTIONS_MAX", help_heading = RESOURCES)]
    pub connections_max: Option<u64>,
    /// Time limit of a request. After this time, the client gets an error that says whether the
    /// request may have been executed. A large write may first wait for memory, for at most the
    /// same time. Writes in the log keep waiting while a long write is executing. [default: 4s]
    #[arg(long, value_name = "TIME", env = "PONTOON_REQUEST_TIMEOUT", help_heading = RESOURCES)]
    pub request_timeout: Option<HumanDuration>,
    /// Size at which the older half of the Raft log is deleted. While a follower is catching up,
    /// the log may grow to four times this size. -1: never delete any of it. [default: 128MiB]
    #[arg(
        long,
        value_name = "SIZE",
        env = "PONTOON_SNAPSHOT_LOG_BYTES",
        allow_negative_numbers = true,
        help_heading = RESOURCES
    )]
    pub snapshot_log_bytes: Option<ByteBound>,
    /// Memory for caches, unflushed writes and the buffers of clients, at least 256MiB. The data
    /// needn't fit into it. Large requests can make a server need twice this, plus 1.5GiB.
    /// [default: up to a quarter of the memory of the machine or the container]
    #[arg(long, value_name = "SIZE", env = "PONTOON_MEMORY_BYTES", help_heading = RESOURCES)]
    pub memory_bytes: Option<ByteSize>,
    /// For experiments: the state store gets this much memory, instead of its share
    #[arg(long, value_name = "SIZE", env = "PONTOON_STORE_BYTES", hide = true)]
    pub store_bytes: Option<ByteSize>,
    /// Length of a tick, the unit of Raft's timeouts, in milliseconds. [default: 25]
    #[arg(long, value_name = "MS", env = "PONTOON_TICK_MS", help_heading = RESOURCES)]
    pub tick_ms: Option<u64>,
    /// Ticks between a leader's heartbeats. [default: 2]
    #[arg(long, value_name = "TICKS", env = "PONTOON_HEARTBEAT_TICKS", help_heading = RESOURCES)]
    pub heartbeat_ticks: Option<u64>,
    /// Minimum number of ticks without a leader before a member starts an election. The actual
    /// number is random, and up to twice as high. [default: 16]
    #[arg(long, value_name = "TICKS", env = "PONTOON_ELECTION_TICKS", help_heading = RESOURCES)]
    pub election_ticks: Option<u64>,
    /// Stop the server if a disk makes no progress for this long. [default: 1m]
    #[arg(long, value_name = "TIME", env = "PONTOON_DISK_TIMEOUT", help_heading = RESOURCES)]
    pub disk_timeout: Option<HumanDuration>,
    /// Before the server stops, let its health checks fail for this long, so that load balancers
    /// choose other servers. [default: 0s]
    #[arg(long, value_name = "TIME", env = "PONTOON_DRAIN_TIME", help_heading = RESOURCES)]
    pub drain_time: Option<HumanDuration>,
    /// Before the server stops, don't send its clients to another server's address. Set this if
    /// clients can't reach the servers' own addresses, as behind NAT or a load balancer
    #[arg(long, env = "PONTOON_NO_MOVING", help_heading = SERVER)]
    pub no_moving: bool,
    /// For temporary clusters: the free disk space below which writes are refused. With less than
    /// the default, a full disk may not recover by itself
    #[arg(long, value_name = "SIZE", env = "PONTOON_DISK_RESERVE_BYTES", hide = true)]
    pub disk_reserve_bytes: Option<ByteSize>,
    /// For experiments: the log's disk hangs while this file exists in the data directory
    #[arg(long, value_name = "FILE", env = "PONTOON_FAULT_HANG_FILE", hide = true)]
    pub fault_hang_file: Option<PathBuf>,
    /// For experiments: each fsync of the log takes this much longer, in milliseconds. [default: 0]
    #[arg(long, value_name = "MS", env = "PONTOON_FAULT_FSYNC_DELAY_MS", hide = true)]
    pub fault_fsync_delay_ms: Option<u64>,
    /// For tests of upgrades: pose as the next release of Pontoon
    #[arg(long, hide = true)]
    pub as_next_release: bool,
}

impl RawSettings {
    /// Fills in missing settings from `other`. The password and its file count as one setting, and
    /// so do the secret and its file.
    pub fn or(self, other: RawSettings) -> RawSettings {
        let first =
            |own: (Option<String>, Option<PathBuf>), other| if own == (None, None) { other } else { own };
        let (password, password_file) =
            first((self.password, self.password_file), (other.password, other.password_file));
        let (secret, secret_file) = first((self.secret, self.secret_file), (other.secret, other.secret_file));
        RawSettings {
            id: self.id.or(other.id),
            data: self.data.or(other.data),
            listen: self.listen.or(other.listen),
            peer_listen: self.peer_listen.or(other.peer_listen),
            admin_listen: self.admin_listen.or(other.admin_listen),
            admin_names: self.admin_names.or(other.admin_names),
            admin_login_without_tls: self.admin_login_without_tls || other.admin_login_without_tls,
            password,
            password_file,
            reset_default_user: self.reset_default_user || other.reset_default_user,
            insecure: self.insecure || other.insecure,
            tls_cert_file: self.tls_cert_file.or(other.tls_cert_file),
            tls_key_file: self.tls_key_file.or(other.tls_key_file),
            tls_ca_cert_file: self.tls_ca_cert_file.or(other.tls_ca_cert_file),
            log_level: self.log_level.or(other.log_level),
            log_format: self.log_format.or(other.log_format),
            join: self.join.or(other.join),
            peers: self.peers.or(other.peers),
            no_new_cluster: self.no_new_cluster || other.no_new_cluster,
            for_split: self.for_split || other.for_split,
            shard: self.shard.or(other.shard),
            advertise: self.advertise.or(other.advertise),
            cluster: self.cluster.or(other.cluster),
            cluster_name: self.cluster_name.or(other.cluster_name),
            secret,
            secret_file,
            limits: self.limits.or(&other.limits),
            connections_max: self.connections_max.or(other.connections_max),
            request_timeout: self.request_timeout.or(other.request_timeout),
            snapshot_log_bytes: self.snapshot_log_bytes.or(other.snapshot_log_bytes),
            memory_bytes: self.memory_bytes.or(other.memory_bytes),
            store_bytes: self.store_bytes.or(other.store_bytes),
            tick_ms: self.tick_ms.or(other.tick_ms),
            heartbeat_ticks: self.heartbeat_ticks.or(other.heartbeat_ticks),
            election_ticks: self.election_ticks.or(other.election_ticks),
            disk_timeout: self.disk_timeout.or(other.disk_timeout),
            drain_time: self.drain_time.or(other.drain_time),
            no_moving: self.no_moving || other.no_moving,
            disk_reserve_bytes: self.disk_reserve_bytes.or(other.disk_reserve_bytes),
            fault_hang_file: self.fault_hang_file.or(other.fault_hang_file),
            fault_fsync_delay_ms: self.fault_fsync_delay_ms.or(other.fault_fsync_delay_ms),
            as_next_release: self.as_next_release || other.as_next_release,
        }
    }
}
