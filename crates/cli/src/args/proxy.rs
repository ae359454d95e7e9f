//! The options of `pontoon proxy`.

use clap::Args;
use pontoon_cli_support::{
    args::ClientArgs,
    terminal::units::{ByteSize, HumanDuration},
};
use pontoon_proxy::Settings;

use crate::process::logging::{self, LogFormat};

#[derive(Debug, Args)]
#[command(after_help = "\
Run a proxy next to each application, and let the application connect to it as to Redis. When a \
server fails, the proxy fails over to another one, and retries its clients' writes. Each write \
takes effect once.

Clients log in as their own users. --user and the password are the proxy's own: it needs the \
permissions +session and +pontoon|members.

Examples:
  pontoon proxy --servers db1:7001,db2:7001,db3:7001
  pontoon proxy --listen /run/shop/redis.sock --servers db1:7001 --password-file proxy.password

On SIGTERM or SIGINT, the proxy replies to the requests in flight, and exits.")]
pub struct ProxyArgs {
    /// Address for clients, or the path of a Unix socket. Clients connect without TLS. A socket
    /// from systemd replaces it
    #[arg(
        long,
        value_name = "HOST:PORT|PATH",
        env = "PONTOON_PROXY_LISTEN",
        default_value = "127.0.0.1:6379"
    )]
    pub listen: String,
    /// Let a new proxy with this flag start on the same address before this one stops
    #[arg(long, env = "PONTOON_PROXY_REUSE_PORT")]
    pub reuse_port: bool,
    #[command(flatten)]
    pub client: ClientArgs,
    /// Time after which a request gets an error while no server can serve it. Keep it below the
    /// clients' own timeout
    #[arg(long, value_name = "TIME", env = "PONTOON_PROXY_REQUEST_TIMEOUT", default_value = "4500ms")]
    pub request_timeout: HumanDuration,
    /// Let requests wait without a limit while no server can serve them, instead of getting an
    /// error. For programs that drop or retry a write after any error
    #[arg(long, conflicts_with = "request_timeout", env = "PONTOON_PROXY_WAIT_FOR_MAJORITY")]
    pub wait_for_majority: bool,
    /// Split MGET, MSET, DEL, UNLINK, EXISTS and TOUCH into one command for each slot, as a cluster
    /// with shards needs. Then they aren't atomic
    #[arg(long, env = "PONTOON_PROXY_SPLIT_COMMANDS")]
    pub split_commands: bool,
    /// Address for /metrics, over HTTP
    #[arg(long, value_name = "HOST:PORT", env = "PONTOON_PROXY_ADMIN_LISTEN")]
    pub admin_listen: Option<String>,
    /// Maximum number of clients
    #[arg(long, value_name = "N", env = "PONTOON_PROXY_CONNECTIONS_MAX", default_value_t = Settings::CONNECTIONS_MAX)]
    pub connections_max: usize,
    /// Maximum memory of all requests and replies, at least 256MiB. Above that, the largest
    /// client is disconnected
    #[arg(
        long,
        value_name = "SIZE",
        env = "PONTOON_PROXY_MEMORY_BYTES",
        default_value_t = ByteSize(Settings::MEMORY_BYTES as u64)
    )]
    pub memory_bytes: ByteSize,
    /// Log level (error, warn, info, debug, trace, off), or a filter. Logs go to stderr
    #[arg(long, value_name = "FILTER", env = "PONTOON_LOG", default_value = logging::DEFAULT)]
    pub log_level: String,
    /// Format of the log
    #[arg(
        long,
        value_enum,
        hide_possible_values = true,
        value_name = "text|json",
        env = "PONTOON_LOG_FORMAT",
        default_value = "text"
    )]
    pub log_format: LogFormat,
    /// Stop at the end of stdin, so that the proxy doesn't outlive its parent process
    #[arg(long, hide = true)]
    pub stop_on_stdin_eof: bool,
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
