//! The table of server settings, and their values before validation.
//!
//! To add a setting, add a row to the table and copy its value into [`Settings`] in `check.rs`.

use std::{path::PathBuf, sync::LazyLock};

use clap::ValueEnum;
use pontoon_cli_support::{
    login::from_environment,
    terminal::units::{ByteBound, ByteSize, HumanDuration},
};
use pontoon_kv::NodeId;
use pontoon_server::Settings;
use serde::Deserialize;

use super::{Members, limits::GivenLimits, variable};
use crate::process::logging::{self, LogFormat};

/// The server's own defaults. The help text is built from them, so the two can't drift apart.
static DEFAULTS: LazyLock<Settings> = LazyLock::new(|| Settings::new(NodeId(1), PathBuf::new()));

/// Defines [`RawSettings`] from rows of this form, grouped under their help headings:
///
/// ```text
/// /// Help text.
/// peer_listen: type { extra clap options } = default;
/// ```
///
/// The name yields the flag `--peer-listen`, the configuration key `peer-listen` and the variable
/// `PONTOON_PEER_LISTEN`. The options and the default are optional. A default that depends on the
/// machine or on other settings is described in words.
///
/// clap only displays the default. If clap applied it, it would override the configuration file.
macro_rules! settings {
    ($($heading:literal {
        $($(#[doc = $help:literal])+ $name:ident: $type:ty $({ $($option:tt)+ })? $(= $default:expr)?;)+
    })+) => {
        /// The settings from one source: either the command line and the environment, or a
        /// configuration file.
        #[derive(Debug, Clone, Default, PartialEq, clap::Args, Deserialize)]
        #[serde(rename_all = "kebab-case", default)]
        pub struct RawSettings {
            $($(
                #[arg(
                    long,
                    env = variable(stringify!($name)),
                    help_heading = $heading,
                    help = [concat!($($help),+).trim() $(, &format!("[default: {}]", $default))?].join(" "),
                    $($($option)+)?
                )]
                pub $name: $type,
            )+)+
            // These two have no flag, because every user can see flags in the process list.
            #[arg(skip = from_environment("PONTOON_PASSWORD"))]
            pub password: Option<String>,
            #[arg(skip = from_environment("PONTOON_SECRET"))]
            pub secret: Option<String>,
            #[command(flatten)]
            #[serde(skip)]
            pub limits: GivenLimits,
        }

        impl RawSettings {
            fn merge(self, other: RawSettings) -> RawSettings {
                RawSettings {
                    $($($name: first_set(self.$name, other.$name),)+)+
                    password: self.password.or(other.password),
                    secret: self.secret.or(other.secret),
                    limits: self.limits.or(&other.limits),
                }
            }
        }
    };
}

settings! {
    "This server" {
        /// This server's id, if it begins a new cluster: a number from 1. Never reuse the id of a
        /// server that lost its data.
        id: Option<u64> { value_name = "N" } = "that of the data directory, or 1";
        /// Data directory, created if missing. Required
        data: Option<PathBuf> { value_name = "DIR" };
        /// Address for clients.
        listen: Option<String> { value_name = "HOST:PORT" } = DEFAULTS.listen;
        /// Address for the other members. Required with --cluster.
        peer_listen: Option<String> { value_name = "HOST:PORT" } = DEFAULTS.peer_listen;
        /// Address for the console, and for metrics (Prometheus) and health checks, which need no
        /// login.
        admin_listen: Option<String> { value_name = "HOST:PORT" } = "none";
        /// Host names under which browsers may open the console. IP addresses, localhost, and this
        /// server's hosts in --admin-listen, --advertise and --cluster always work
        admin_names: Option<Vec<String>> { value_name = "NAME,...", value_delimiter = ',' };
        /// Let browsers on other machines use the console without TLS. Passwords and data then
        /// cross the network unencrypted
        admin_login_without_tls: bool;
        /// File with the initial password of the user `default`. Later, ACL SETUSER changes the
        /// password. Required for a new cluster if other machines can reach --listen
        password_file: Option<PathBuf> { value_name = "FILE" };
        /// Give the user `default` all permissions and the password in --password-file, whatever
        /// ACL SETUSER has done to it. Remove this flag once you have logged in
        reset_default_user: bool;
        /// Accept clients from other machines without a password. Anyone who can connect can read
        /// and change the data
        insecure: bool;
        /// PEM file with this server's certificate chain. Clients on other machines must then use
        /// TLS, and clients on this machine may. The server notices a changed file within ten
        /// seconds
        tls_cert_file: Option<PathBuf> { value_name = "FILE" };
        /// PEM file with the certificate's private key
        tls_key_file: Option<PathBuf> { value_name = "FILE" };
        /// PEM file with the authorities that sign clients' certificates. If this is set, clients
        /// that use TLS need a certificate from one of them
        tls_ca_cert_file: Option<PathBuf> { value_name = "FILE" };
        /// Log level (error, warn, info, debug, trace, off), or a filter such as
        /// `pontoon_server=debug,raft_engine=info`. Logs go to stderr.
        log_level: Option<String> { value_name = "FILTER", env = "PONTOON_LOG" } = logging::DEFAULT;
        /// Format of the log: lines of text for people, or a JSON object in each line.
        log_format: Option<LogFormat> { hide_possible_values = true, value_name = "text|json" }
            = value_text(LogFormat::default());
        /// Before the server stops, don't send its clients to another server's address. Set this if
        /// clients can't reach the servers' own addresses, as behind NAT or a load balancer
        no_moving: bool;
    }

    "Cluster (the same on all members)" {
        /// Join the cluster of these members: one or several peer addresses. Later, the server uses
        /// them to find members that have moved
        join: Option<Vec<String>> { value_name = "HOST:PORT,...", value_delimiter = ',' };
        /// Peer addresses of all servers, including this one, in the same order on each. If none of
        /// them has data, they begin a cluster once all of them run. Otherwise, a server without
        /// data joins the others. Use this where all servers start the same way, as in Kubernetes
        peers: Option<Vec<String>> { value_name = "HOST:PORT,...", value_delimiter = ',' };
        /// With --peers: if none of them has data, wait instead of beginning an empty cluster. Set
        /// this once the cluster runs, so that the loss of all disks can't go unnoticed
        no_new_cluster: bool;
        /// With --join: copy the shard's data, and wait for `pontoon split` to make this server
        /// part of a new shard
        for_split: bool;
        /// With --join: join the shard with this first slot, whichever shard answers. If there is
        /// none yet, --for-split waits for a split at this slot.
        shard: Option<u16> { value_name = "SLOT" } = "the shard that answers";
        /// Address at which the other members reach this server, if it isn't --peer-listen
        advertise: Option<String> { value_name = "HOST:PORT" };
        /// Begin a new cluster with these members: ids and peer addresses, such as
        /// `1=10.0.0.1:8001,2=10.0.0.2:8001,3=10.0.0.3:8001`. In a file, this can be a table
        /// `[cluster]`. Servers that you add later need --join instead.
        cluster: Option<Members> { value_name = "ID=HOST:PORT,..." } = "this server alone";
        /// Name of the cluster. Servers with different names don't talk to each other.
        cluster_name: Option<String> { value_name = "NAME" } = DEFAULTS.cluster.name;
        /// File with the shared secret that members use to authenticate each other, at least 16
        /// characters. Required if other machines can reach a member, or if clients need a
        /// password. Only a single server on a loopback address may have a password and no secret,
        /// but then no other server can join it. Each line of the file is a valid secret, so that
        /// you can replace a secret without an outage.
        secret_file: Option<PathBuf> { value_name = "FILE" } = "the systemd credential `secret`";
    }

    "Resources and timeouts" {
        /// Maximum number of client connections. At this limit, a new connection replaces one that
        /// hasn't sent its password yet. If all have sent theirs, the new connection gets an error
        /// and is closed.
        connections_max: Option<u64> { value_name = "N" } = DEFAULTS.connections_max;
        /// Time limit of a request. After this time, the client gets an error that says whether the
        /// request may have been executed. A large write may first wait for memory, for at most the
        /// same time. Writes in the log keep waiting while a long write is executing.
        request_timeout: Option<HumanDuration> { value_name = "TIME" }
            = HumanDuration(DEFAULTS.request_timeout);
        /// Size at which the older half of the Raft log is deleted. While a follower is catching
        /// up, the log may grow to four times this size. -1: never delete any of it.
        snapshot_log_bytes: Option<ByteBound> { value_name = "SIZE", allow_negative_numbers = true }
            = ByteBound(DEFAULTS.snapshot_log_bytes);
        /// Memory for caches, unflushed writes and the buffers of clients, at least 256MiB. The
        /// data needn't fit into it. Large requests can make a server need twice this, plus 1.5GiB.
        memory_bytes: Option<ByteSize> { value_name = "SIZE" }
            = "up to a quarter of the memory of the machine or the container";
        /// Length of a tick, the unit of Raft's timeouts, in milliseconds.
        tick_ms: Option<u64> { value_name = "MS" } = DEFAULTS.tick.as_millis();
        /// Ticks between a leader's heartbeats.
        heartbeat_ticks: Option<u64> { value_name = "TICKS" } = DEFAULTS.heartbeat_ticks;
        /// Minimum number of ticks without a leader before a member starts an election. The actual
        /// number is random, and up to twice as high.
        election_ticks: Option<u64> { value_name = "TICKS" } = DEFAULTS.election_ticks;
        /// Stop the server if a disk makes no progress for this long.
        disk_timeout: Option<HumanDuration> { value_name = "TIME" } = HumanDuration(DEFAULTS.disk_timeout);
        /// Before the server stops, let its health checks fail for this long, so that load
        /// balancers choose other servers.
        drain_time: Option<HumanDuration> { value_name = "TIME" } = HumanDuration(DEFAULTS.drain_time);

        /// For experiments: the state store gets this much memory, instead of its share
        store_bytes: Option<ByteSize> { value_name = "SIZE", hide = true };
        /// For temporary clusters: the free disk space below which writes are refused. With less
        /// than the default, a full disk may not recover by itself
        disk_reserve_bytes: Option<ByteSize> { value_name = "SIZE", hide = true };
        /// For experiments: the log's disk hangs while this file exists in the data directory
        fault_hang_file: Option<PathBuf> { value_name = "FILE", hide = true };
        /// For experiments: each fsync of the log takes this much longer, in milliseconds.
        fault_fsync_delay_ms: Option<u64> { value_name = "MS", hide = true }
            = DEFAULTS.fault_fsync_delay.as_millis();
        /// For tests of upgrades: pose as the next release of Pontoon
        as_next_release: bool { hide = true, env = None };
    }
}

impl RawSettings {
    /// Fills in missing settings from `other`. The password and its file count as one setting, and
    /// so do the secret and its file.
    pub fn or(self, mut other: RawSettings) -> RawSettings {
        if self.password.is_some() || self.password_file.is_some() {
            other.password = None;
            other.password_file = None;
        }
        if self.secret.is_some() || self.secret_file.is_some() {
            other.secret = None;
            other.secret_file = None;
        }
        self.merge(other)
    }
}

/// Returns `value` unless it's unset (`None` or `false`).
fn first_set<T: Default + PartialEq>(value: T, fallback: T) -> T {
    if value == T::default() { fallback } else { value }
}

/// Returns an enum value as it's spelled on the command line.
fn value_text(value: impl ValueEnum) -> String {
    value.to_possible_value().expect("no variant is skipped").get_name().to_string()
}
