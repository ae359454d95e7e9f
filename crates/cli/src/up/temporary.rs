//! `pontoon up --temporary`: a throwaway cluster for tests. Any number can run side by side.

use std::{
    hash::{BuildHasher, RandomState},
    net::{Ipv4Addr, TcpListener},
    ops::Range,
};

use pontoon_cli_support::terminal::failure::Failure;
use tempfile::TempDir;

use crate::args::UpArgs;

/// The ports for servers. Systems use higher ones for outgoing connections, which could take the
/// port of a killed server. The admin ports are 2,000 higher.
const PORTS: Range<u16> = 10_000..30_000;
const ATTEMPTS_MAX: u32 = 100;

/// Default server options, which the user can override.
const SERVE_OPTIONS: [(&str, &str); 3] =
    [("--memory-bytes", "256MiB"), ("--snapshot-log-bytes", "8MiB"), ("--disk-reserve-bytes", "32MiB")];

/// Sets the directory, the ports and the sizes. Dropping the result deletes the directory.
pub fn prepare(args: &mut UpArgs) -> Result<TempDir, Failure> {
    let servers = args.size * args.shards;
    args.port = free_ports(2 * servers)?;
    args.peer_port = Some(args.port + servers);
    args.proxy_port.get_or_insert(0);
    for (flag, value) in SERVE_OPTIONS {
        if !args.serve_options.iter().any(|option| option.to_string_lossy().starts_with(flag)) {
            args.serve_options.extend([flag.into(), value.into()]);
        }
    }
    let directory = TempDir::with_prefix("pontoon-").map_err(|error| {
        Failure::new(format_args!(
            "cannot create a temporary directory: {error}; set TMPDIR to another directory"
        ))
    })?;
    args.dir = directory.path().to_owned();
    Ok(directory)
}

/// Returns the first of `count` consecutive free ports. They're drawn at random, so clusters that
/// start at the same moment hardly ever choose the same ones.
fn free_ports(count: u16) -> Result<u16, Failure> {
    let random = RandomState::new();
    let draw = |attempt| {
        PORTS.start + (random.hash_one(attempt) % u64::from(PORTS.end - PORTS.start - count)) as u16
    };
    let is_free = |port| TcpListener::bind((Ipv4Addr::LOCALHOST, port)).is_ok();
    let found = (0..ATTEMPTS_MAX).map(draw).find(|first| (*first..*first + count).all(is_free));
    found.ok_or_else(|| {
        Failure::new(format_args!(
            "cannot find {count} consecutive free ports: stop other clusters, or start fewer servers"
        ))
    })
}
