//! The options that all clients of a cluster share.

use std::path::PathBuf;

use clap::Args;
use pontoon_kv::ClusterId;
use pontoon_resp::{Address, cluster::ShardId};

use crate::{login::PasswordArgs, terminal::units::HumanDuration};

/// Default of `--servers`: the addresses of the servers that `pontoon up` starts.
pub const SERVERS_DEFAULT: &str = "127.0.0.1:7001,127.0.0.1:7002,127.0.0.1:7003";

/// Options of all commands that connect to a cluster.
#[derive(Debug, Args)]
pub struct ClientArgs {
    /// Servers of the cluster, some or all
    #[arg(
        long,
        value_name = "HOST:PORT,...",
        env = "PONTOON_SERVERS",
        value_delimiter = ',',
        default_value = SERVERS_DEFAULT,
        value_parser = server_address
    )]
    pub servers: Vec<String>,
    /// Use only servers of the cluster with this id, which `pontoon status` shows
    #[arg(long, value_name = "ID", env = "PONTOON_CLUSTER_ID")]
    pub cluster_id: Option<ClusterId>,
    /// User that the password belongs to. [default: default]
    #[arg(long, value_name = "NAME", env = "PONTOON_USER")]
    pub user: Option<String>,
    #[command(flatten)]
    pub password: PasswordArgs,
    /// Connect with TLS. The PEM file has the authorities that sign the servers' certificates
    // The variables of these three flags lack `TLS_`, because `serve` uses those names for its own
    // files.
    #[arg(long, value_name = "FILE", env = "PONTOON_CA_CERT_FILE")]
    pub tls_ca_cert_file: Option<PathBuf>,
    /// PEM file with this client's certificate, if the servers require one
    #[arg(long, value_name = "FILE", env = "PONTOON_CERT_FILE", requires_all = ["tls_ca_cert_file", "tls_key_file"])]
    pub tls_cert_file: Option<PathBuf>,
    /// PEM file with the certificate's private key
    #[arg(long, value_name = "FILE", env = "PONTOON_KEY_FILE", requires = "tls_cert_file")]
    pub tls_key_file: Option<PathBuf>,
}

/// Options of client commands that have a time limit.
#[derive(Debug, Args)]
pub struct CallArgs {
    #[command(flatten)]
    pub client: ClientArgs,
    /// Time limit of the command
    #[arg(long, value_name = "TIME", default_value = "10s")]
    pub timeout: HumanDuration,
}

/// The option of commands that can be limited to one shard.
#[derive(Debug, Clone, Copy, Args)]
pub struct ShardArg {
    /// In a cluster with several shards: only this one, named by its first slot
    #[arg(long, value_name = "SLOT")]
    pub shard: Option<ShardId>,
}

fn server_address(text: &str) -> Result<String, String> {
    match Address::parse(text.trim()) {
        Some(Address { port, .. }) if port > 0 => Ok(text.trim().to_string()),
        _ => Err("use HOST:PORT for each server, such as 127.0.0.1:7001".to_string()),
    }
}
