//! The options of `pontoon proxy`.

use std::{
    path::{Path, PathBuf},
    time::Duration,
};

use clap::Args;
use pontoon_cli_support::{
    args::ClientArgs,
    path::check_local,
    terminal::units::{ByteSize, HumanDuration},
    url::is_host,
};
use pontoon_proxy::Settings;
use pontoon_resp::Address;

use super::log::LogArgs;

#[derive(Debug, Args)]
#[command(after_help = "\
Run a proxy next to each application, and connect to it as you would to Redis. When a server fails, \
the proxy fails over to another server and retries in-flight writes. Each write is applied exactly \
once.

Clients authenticate as their own users. --user and the password are for the proxy's own user, which \
needs the permissions +session and +pontoon|members.

Examples:
  pontoon proxy --servers db1:7001,db2:7001,db3:7001
  pontoon proxy --listen /run/shop/redis.sock --servers db1:7001 \\
    --password-file proxy.password

On SIGTERM or SIGINT, the proxy finishes in-flight requests and exits.")]
pub struct ProxyArgs {
    /// Address or Unix socket path for client connections. Ignored if systemd passes a socket
    #[arg(
        long,
        value_name = "HOST:PORT|PATH",
        env = "PONTOON_PROXY_LISTEN",
        default_value = "127.0.0.1:6379",
        value_parser = address_or_path
    )]
    pub listen: String,
    /// Permissions of the Unix socket in --listen, in octal. Clients need write permission
    #[arg(long, value_name = "MODE", env = "PONTOON_PROXY_SOCKET_MODE", default_value = "0660", value_parser = file_mode)]
    pub socket_mode: u32,
    /// Accept clients from other machines even if the cluster needs no password. Anyone who can
    /// connect can then read and change the data
    #[arg(long, env = "PONTOON_PROXY_INSECURE")]
    pub insecure: bool,
    /// PEM file containing the certificate chain that the proxy presents to its clients. Clients on
    /// other machines must then use TLS
    #[arg(long, value_name = "FILE", env = "PONTOON_PROXY_LISTEN_CERT_FILE", requires = "listen_key_file")]
    pub listen_cert_file: Option<PathBuf>,
    /// PEM file containing the private key for --listen-cert-file
    #[arg(long, value_name = "FILE", env = "PONTOON_PROXY_LISTEN_KEY_FILE", requires = "listen_cert_file")]
    pub listen_key_file: Option<PathBuf>,
    /// Require every client to present a certificate from one of the CAs in this PEM file
    #[arg(
        long,
        value_name = "FILE",
        env = "PONTOON_PROXY_LISTEN_CA_CERT_FILE",
        requires = "listen_cert_file"
    )]
    pub listen_ca_cert_file: Option<PathBuf>,
    /// After SIGTERM, fail /readyz but keep accepting clients for this long, so that a load
    /// balancer can take the proxy out of rotation
    #[arg(long, value_name = "TIME", env = "PONTOON_PROXY_DRAIN_TIME", default_value = "0s")]
    pub drain_time: HumanDuration,
    /// Allow a new proxy to listen on the same address before this one stops. Both proxies need
    /// this flag
    #[arg(long, env = "PONTOON_PROXY_REUSE_PORT")]
    pub reuse_port: bool,
    /// Directory for the journal, with which a restarted proxy requeues the jobs that a crashed one
    /// had popped. It should be in memory, and outlive the process [default: /dev/shm]
    #[arg(long, value_name = "DIR", env = "PONTOON_PROXY_RUNTIME_DIR")]
    pub runtime_dir: Option<PathBuf>,
    #[command(flatten)]
    pub client: ClientArgs,
    /// How long a request waits for an available server before it fails. Keep this below your
    /// clients' own timeout [default: 4500ms]
    #[arg(long, value_name = "TIME", env = "PONTOON_PROXY_REQUEST_TIMEOUT")]
    pub request_timeout: Option<HumanDuration>,
    /// Make requests wait indefinitely for an available server instead of failing. Use this for
    /// applications that drop or retry a write after any error
    #[arg(long, env = "PONTOON_PROXY_WAIT_FOR_MAJORITY")]
    pub wait_for_majority: bool,
    /// Split MGET, MSET, JSON.MGET, JSON.MSET, DEL, UNLINK, EXISTS and TOUCH into one command per
    /// slot, so that they work across shards. Split commands aren't atomic
    #[arg(long, env = "PONTOON_PROXY_SPLIT_COMMANDS")]
    pub split_commands: bool,
    /// Never combine the short requests of many clients into one pipeline
    #[arg(long, env = "PONTOON_PROXY_NO_AUTO_PIPELINING")]
    pub no_auto_pipelining: bool,
    /// Use shared pipelines even without load, for testing
    #[arg(long, hide = true, env = "PONTOON_PROXY_FORCE_AUTO_PIPELINING")]
    pub force_auto_pipelining: bool,
    /// HTTP address for /metrics, /livez and /readyz
    #[arg(long, value_name = "HOST:PORT", env = "PONTOON_PROXY_ADMIN_LISTEN", value_parser = address)]
    pub admin_listen: Option<String>,
    /// Maximum number of client connections
    #[arg(long, value_name = "N", env = "PONTOON_PROXY_CONNECTIONS_MAX", default_value_t = Settings::CONNECTIONS_MAX)]
    pub connections_max: usize,
    /// Memory limit for all buffered requests and replies, at least 256MiB. If it's exceeded, the
    /// client that uses the most is disconnected
    #[arg(
        long,
        value_name = "SIZE",
        env = "PONTOON_PROXY_MEMORY_BYTES",
        default_value_t = ByteSize(Settings::MEMORY_BYTES as u64)
    )]
    pub memory_bytes: ByteSize,
    #[command(flatten)]
    pub log: LogArgs,
    /// Stop when stdin closes, so that the proxy doesn't outlive its parent process
    #[arg(long, hide = true)]
    pub stop_on_stdin_eof: bool,
}

fn address(text: &str) -> Result<String, &'static str> {
    Address::parse(text)
        .filter(|address| is_host(address.host))
        .map(|_| text.to_string())
        .ok_or("use HOST:PORT, such as 127.0.0.1:9121")
}

/// As for the listener, only a text with a slash is a path.
fn address_or_path(text: &str) -> Result<String, &'static str> {
    let is_valid = !text.contains('/') || check_local(Path::new(text)).is_ok();
    is_valid.then(|| text.to_string()).ok_or(
        "use HOST:PORT or a socket's path, such as 127.0.0.1:6379 or /run/shop/redis.sock, and not a URL",
    )
}

fn file_mode(text: &str) -> Result<u32, &'static str> {
    let mode = u32::from_str_radix(text, 8).ok().filter(|mode| *mode <= 0o777);
    mode.ok_or("expected octal permissions, such as 0660")
}

impl ProxyArgs {
    /// Returns the request timeout, or `None` to wait indefinitely.
    pub fn timeout(&self) -> Result<Option<Duration>, &'static str> {
        let allowed = Duration::from_millis(100)..=Duration::from_secs(3600);
        // clap's `conflicts_with` would also reject a variable that is set to `false`.
        match (self.wait_for_majority, self.request_timeout) {
            (true, None) => Ok(None),
            (true, Some(_)) => {
                Err("--wait-for-majority conflicts with --request-timeout: remove one of them")
            }
            (false, None) => Ok(Some(Settings::REQUEST_TIMEOUT)),
            (false, Some(timeout)) if allowed.contains(&timeout.0) => Ok(Some(timeout.0)),
            (false, Some(_)) => Err("--request-timeout must be between 100ms and 1h"),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The packaged proxy is configured only through `proxy.env`.
    #[test]
    fn every_proxy_flag_has_an_environment_variable() {
        let command = ProxyArgs::augment_args(clap::Command::new("pontoon"));
        for flag in command.get_arguments().filter(|flag| !flag.is_hide_set()) {
            assert!(flag.get_env().is_some(), "{} has no environment variable", flag.get_id());
        }
    }
}
