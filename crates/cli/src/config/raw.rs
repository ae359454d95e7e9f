//! The table of server settings, and their values before validation.
//!
//! To add a setting, add a row to the table and copy its value into [`Settings`] in `check.rs`.

use std::{env, path::PathBuf, sync::LazyLock};

use clap::ValueEnum;
use pontoon_cli_support::{
    args::list_item,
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
            #[arg(skip = env::var("PONTOON_SECRET").ok())]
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
    "Server" {
        /// This server's id (1 or higher) as an initial member of a new cluster. Never reuse the id
        /// of a server that lost its data.
        id: Option<u64> { value_name = "N" } = "the id in the data directory, or 1";
        /// Data directory, created if missing. Required.
        data: Option<PathBuf> { value_name = "DIR" };
        /// Address to listen on for clients.
        listen: Option<String> { value_name = "HOST:PORT" } = DEFAULTS.listen;
        /// Address that clients, proxies and tools use to reach this server. With TLS, the server's
        /// certificate must cover this host.
        advertise_client: Option<String> { value_name = "HOST:PORT" }
            = "--listen, with the host of --advertise instead of 0.0.0.0";
        /// Address to listen on for other members. Required with --cluster.
        peer_listen: Option<String> { value_name = "HOST:PORT" } = DEFAULTS.peer_listen;
        /// Address for the console, Prometheus metrics and health checks. Metrics and health checks
        /// need no login.
        admin_listen: Option<String> { value_name = "HOST:PORT" } = "none";
        /// Additional host names that browsers may use to open the console. IP addresses,
        /// localhost, and the hosts that this server listens on or advertises are always allowed.
        admin_names: Option<Vec<String>> {
            value_name = "NAME,...", value_delimiter = ',', value_parser = list_item::<String>
        };
        /// Allow browsers on other machines to use the console without TLS. Passwords and data then
        /// cross the network unencrypted.
        admin_login_without_tls: bool;
        /// File containing the initial password of the `default` user, which you can change later
        /// with ACL SETUSER. Required for a new cluster if other machines can reach --listen.
        /// Alternatively, put the password itself in `PONTOON_PASSWORD` or the configuration key
        /// `password`.
        password_file: Option<PathBuf> { value_name = "FILE" };
        /// Reset the `default` user to full permissions and the password in --password-file,
        /// undoing any ACL SETUSER changes. Remove this flag once you have logged in.
        reset_default_user: bool;
        /// Accept clients from other machines without a password. Anyone who can connect can then
        /// read and change the data.
        insecure: bool;
        /// PEM file containing this server's certificate chain. TLS then becomes required for
        /// remote clients and optional for local clients. The file is reloaded within a second
        /// of a change.
        tls_cert_file: Option<PathBuf> { value_name = "FILE" };
        /// PEM file containing the certificate's private key.
        tls_key_file: Option<PathBuf> { value_name = "FILE" };
        /// PEM file containing the CAs that sign client certificates. If set, TLS clients must
        /// present a certificate from one of these CAs (mTLS).
        tls_ca_cert_file: Option<PathBuf> { value_name = "FILE" };
        /// Log level (error, warn, info, debug, trace, off), or a filter such as
        /// `pontoon_server=debug,raft_engine=info`. Logs go to stderr.
        log_level: Option<String> { value_name = "FILTER", env = "PONTOON_LOG" } = logging::DEFAULT;
        /// Log format: human-readable text, or one JSON object per line.
        log_format: Option<LogFormat> { hide_possible_values = true, value_name = "text|json" }
            = value_text(LogFormat::default());
        /// Don't redirect clients to another server before shutting down. Set this if clients can't
        /// reach the servers directly, for example behind NAT or a load balancer.
        no_moving: bool;
    }

    "Cluster membership" {
        /// Peer addresses of one or more members of the cluster to join. After joining, the server
        /// uses them to find members that have moved.
        join: Option<Vec<String>> {
            value_name = "HOST:PORT,...", value_delimiter = ',', value_parser = list_item::<String>
        };
        /// Peer addresses of all servers, including this one, in the same order on every server. If
        /// none of them has data, they bootstrap a cluster once they are all running. Otherwise, a
        /// server without data joins the others. Use this when all servers start the same way, as
        /// in Kubernetes.
        peers: Option<Vec<String>> {
            value_name = "HOST:PORT,...", value_delimiter = ',', value_parser = list_item::<String>
        };
        /// With --peers, wait instead of creating an empty cluster if no server has data. Set this
        /// once the cluster is running, so that losing every disk can't go unnoticed.
        no_new_cluster: bool;
        /// With --join, copy the shard's data and wait for `pontoon split` to move this server into
        /// a new shard.
        for_split: bool;
        /// With --join, keep a copy of the data for disaster recovery, usually in another region. A
        /// standby never votes, and writes never wait for it.
        standby: bool;
        /// With --join, join the shard that starts at this slot, even if the contacted server
        /// belongs to another shard. If no such shard exists yet, --for-split waits for a split at
        /// this slot.
        shard: Option<u16> { value_name = "SLOT" } = "the shard of the contacted server";
        /// Address that other members use to reach this server, if it differs from --peer-listen.
        advertise: Option<String> { value_name = "HOST:PORT" };
        /// Ids and peer addresses of a new cluster's initial members, such as
        /// `1=10.0.0.1:8001,2=10.0.0.2:8001,3=10.0.0.3:8001`. Use the same list on all of them. In
        /// the configuration file, this can be a `[cluster]` table. Servers that you add later use
        /// --join instead.
        cluster: Option<Members> { value_name = "ID=HOST:PORT,..." } = "this server alone";
        /// Cluster name, which must be the same on all members.
        cluster_name: Option<String> { value_name = "NAME" } = DEFAULTS.cluster.name;
        /// File containing the shared secret (at least 16 characters) that members use to
        /// authenticate each other. Required if other machines can reach a member, or if clients
        /// need a password. A single server on a loopback address may have a password without a
        /// secret, but then no other server can join it. Create the file with `pontoon secret`. It
        /// may have up to three such secrets, so you can rotate them without downtime.
        /// Alternatively, put the secret itself in `PONTOON_SECRET` or the configuration key
        /// `secret`.
        secret_file: Option<PathBuf> { value_name = "FILE" } = "the systemd credential `secret`";
    }

    "Resources and timeouts" {
        /// Maximum number of client connections. At the limit, a new connection replaces an
        /// unauthenticated one, or is rejected with an error if all are authenticated.
        connections_max: Option<u64> { value_name = "N" } = DEFAULTS.connections_max;
        /// Number of threads that serve connections.
        network_threads: Option<u64> { value_name = "N" } = "half of the CPU cores, up to 8";
        /// How long a request may take before the client gets an error, which says whether the
        /// request may have been executed. A large write may first wait up to the same time for
        /// memory. Writes that are already in the log don't time out while a long write is
        /// executing.
        request_timeout: Option<HumanDuration> { value_name = "TIME" }
            = HumanDuration(DEFAULTS.request_timeout);
        /// Raft log size at which the older half of the log is deleted. The log may grow to four
        /// times this size while a follower is catching up. Use -1 to keep the whole log.
        snapshot_log_bytes: Option<ByteBound> { value_name = "SIZE", allow_negative_numbers = true }
            = ByteBound(DEFAULTS.snapshot_log_bytes);
        /// Memory for caches, unflushed writes and client buffers, at least 256MiB. The data set
        /// doesn't have to fit in it. With large requests, a server can need twice this amount plus
        /// 1.5GiB.
        memory_bytes: Option<ByteSize> { value_name = "SIZE" }
            = "up to a quarter of the machine's or container's memory";
        /// Minimum election timeout, in ticks of 25 ms. The actual timeout is randomized, up to
        /// twice this value.
        election_ticks: Option<u64> { value_name = "TICKS" } = DEFAULTS.election_ticks;
        /// Stop the server if a disk makes no progress for this long.
        disk_timeout: Option<HumanDuration> { value_name = "TIME" } = HumanDuration(DEFAULTS.disk_timeout);
        /// Don't verify files in the background or at startup. Reads still verify checksums.
        no_file_check: bool;
        /// How long to fail health checks before shutting down, so that load balancers can move
        /// clients to other servers.
        drain_time: Option<HumanDuration> { value_name = "TIME" } = HumanDuration(DEFAULTS.drain_time);

        /// For tests: the length of a Raft tick, in milliseconds. Heartbeats and election timeouts
        /// are measured in ticks.
        tick_ms: Option<u64> { value_name = "MS", hide = true } = DEFAULTS.tick.as_millis();
        /// For tests: the leader's heartbeat interval, in ticks.
        heartbeat_ticks: Option<u64> { value_name = "TICKS", hide = true } = DEFAULTS.heartbeat_ticks;
        /// For experiments: override the state store's share of memory.
        store_bytes: Option<ByteSize> { value_name = "SIZE", hide = true };
        /// For temporary clusters: refuse writes when free disk space drops below this. With less
        /// than the default, a full disk may not recover by itself.
        disk_reserve_bytes: Option<ByteSize> { value_name = "SIZE", hide = true };
        /// For experiments: simulate a hung log disk while this file exists in the data directory.
        fault_hang_file: Option<PathBuf> { value_name = "FILE", hide = true };
        /// For experiments: delay every log fsync by this many milliseconds.
        fault_fsync_delay_ms: Option<u64> { value_name = "MS", hide = true }
            = DEFAULTS.fault_fsync_delay.as_millis();
        /// For upgrade tests: pose as the next release of Pontoon.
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
