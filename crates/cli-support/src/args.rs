//! Options shared by the commands that connect to a cluster.

use std::{path::PathBuf, str::FromStr};

use clap::{ArgMatches, Args, Command, FromArgMatches};
use pontoon_kv::ClusterId;
use pontoon_resp::{Address, cluster::ShardId};

use crate::{
    login::PasswordArgs,
    terminal::units::HumanDuration,
    url::{Url, is_host},
};

/// Default of `--servers`: the addresses of the servers that `pontoon up` starts.
pub const SERVERS_DEFAULT: &str = "127.0.0.1:7001,127.0.0.1:7002,127.0.0.1:7003";

/// Options of all commands that connect to a cluster.
#[derive(Debug, Args)]
pub struct ClientArgs {
    // This field comes first, because clap removes the values of `servers` when it reads them.
    #[command(flatten)]
    pub(crate) urls: ServerUrls,
    /// Addresses of some or all of the cluster's servers, or their redis:// URLs
    #[arg(
        long,
        value_name = "HOST:PORT,...",
        env = "PONTOON_SERVERS",
        value_delimiter = ',',
        default_value = SERVERS_DEFAULT,
        value_parser = server_address
    )]
    pub servers: Vec<String>,
    /// Connect only to the cluster with this id, as shown by `pontoon status`
    #[arg(long, value_name = "ID", env = "PONTOON_CLUSTER_ID")]
    pub cluster_id: Option<ClusterId>,
    /// User to authenticate as [default: default]
    #[arg(long, value_name = "NAME", env = "PONTOON_USER")]
    pub user: Option<String>,
    /// The source of the password.
    #[command(flatten)]
    pub password: PasswordArgs,
    /// Connect with TLS, and verify server certificates against the CAs in this PEM file
    // The variables of these three flags lack `TLS_`, because `serve` uses those names for its own
    // files.
    #[arg(long, value_name = "FILE", env = "PONTOON_CA_CERT_FILE")]
    pub tls_ca_cert_file: Option<PathBuf>,
    /// PEM file containing the client certificate, if the servers require one
    #[arg(long, value_name = "FILE", env = "PONTOON_CERT_FILE", requires_all = ["tls_ca_cert_file", "tls_key_file"])]
    pub tls_cert_file: Option<PathBuf>,
    /// PEM file containing the client certificate's private key
    #[arg(long, value_name = "FILE", env = "PONTOON_KEY_FILE", requires = "tls_cert_file")]
    pub tls_key_file: Option<PathBuf>,
}

/// Options of client commands that have a time limit.
#[derive(Debug, Args)]
pub struct CallArgs {
    /// The connection options.
    #[command(flatten)]
    pub client: ClientArgs,
    /// How long to wait for the command to finish
    #[arg(long, value_name = "TIME", default_value = "10s")]
    pub timeout: HumanDuration,
}

/// The option of commands that can be limited to one shard.
#[derive(Debug, Clone, Copy, Args)]
pub struct ShardArg {
    /// In a sharded cluster, apply only to the shard that starts at this slot
    #[arg(long, value_name = "SLOT")]
    pub shard: Option<ShardId>,
}

/// The URLs in `--servers`, for their logins and schemes.
#[derive(Debug)]
pub(crate) struct ServerUrls(pub(crate) Vec<Url>);

impl FromArgMatches for ServerUrls {
    fn from_arg_matches(matches: &ArgMatches) -> Result<ServerUrls, clap::Error> {
        let servers = matches.get_raw("servers").into_iter().flatten();
        Ok(ServerUrls(servers.filter_map(|server| Url::parse(server.to_str()?).ok()).collect()))
    }

    fn update_from_arg_matches(&mut self, matches: &ArgMatches) -> Result<(), clap::Error> {
        *self = ServerUrls::from_arg_matches(matches)?;
        Ok(())
    }
}

impl Args for ServerUrls {
    fn augment_args(command: Command) -> Command {
        command
    }

    fn augment_args_for_update(command: Command) -> Command {
        command
    }
}

/// A clap value parser for the items of a list, which may have blanks around its commas.
///
/// # Errors
///
/// Returns the error of the item's type.
pub fn list_item<T: FromStr>(text: &str) -> Result<T, T::Err> {
    text.trim().parse()
}

fn server_address(text: &str) -> Result<String, String> {
    if Url::has_scheme(text) {
        return Url::parse(text).map(|url| url.address).map_err(|error| format!("it {error}"));
    }
    match Address::parse(text.trim()) {
        Some(Address { host, port }) if port > 0 && is_host(host) => Ok(text.trim().to_string()),
        _ => Err("use HOST:PORT or redis://HOST:PORT for each server, such as 127.0.0.1:7001".to_string()),
    }
}
