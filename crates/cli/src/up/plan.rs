//! Addresses, files and command lines of the servers.

use std::{
    env,
    ffi::OsString,
    io,
    net::{Ipv4Addr, TcpListener},
    path::{Path, PathBuf},
    sync::Arc,
    time::Duration,
};

use clap::Parser;
use pontoon_cli_support::args::SERVERS_DEFAULT;
use pontoon_resp::cluster::ShardId;
use pontoon_server::Settings;

use super::{directory::StartMode, login::OwnLogin};
use crate::args::{self, Cli, UpArgs};

/// The layout of a cluster. Server `n` has the ports `port + n - 1` and `peer_port + n - 1`, and
/// likewise an admin port.
#[derive(Debug)]
pub struct Plan {
    /// Total number of servers.
    size: u16,
    /// Number of servers per shard.
    shard_size: u16,
    port: u16,
    peer_port: u16,
    /// `None`: the servers have no admin ports.
    admin_port: Option<u16>,
    pub dir: PathBuf,
    /// The first password of the user `default`.
    pub password: Option<String>,
    pub login: Arc<OwnLogin>,
    /// The servers' `--request-timeout`, if the user has set it.
    pub request_timeout: Option<Duration>,
    serve_options: Vec<OsString>,
}

impl Plan {
    /// Validates the arguments without touching ports or files. Errors are user-facing messages.
    pub fn new(args: &UpArgs) -> Result<Plan, String> {
        let peer_port = args.peer_port.map_or(u32::from(args.port) + 1000, u32::from);
        let size = args.size * args.shards;
        let mut plan = Plan {
            size,
            shard_size: args.size,
            port: first_port(args.port.into(), size, "--port")?,
            peer_port: first_port(peer_port, size, "--peer-port")?,
            admin_port: None,
            dir: args.dir.clone(),
            password: args.password.password().map(|password| password.get()),
            login: Arc::new(OwnLogin::new(args.password.password().is_some())),
            request_timeout: None,
            serve_options: args.serve_options.clone(),
        };
        if plan.port.abs_diff(plan.peer_port) < plan.size {
            return Err(format!(
                "the client ports (from {}) and the peer ports (from {}) overlap: choose another --peer-port",
                plan.port, plan.peer_port
            ));
        }
        // `up` must know from the start that its proxy needs a password.
        if plan.serve_options.iter().any(|option| option.to_string_lossy().starts_with("--password")) {
            let error = "after `--`: --password-file is an option of `up` itself: pontoon up --password-file FILE -- ...";
            return Err(error.to_string());
        }
        let example = plan.serve_args(1, "local", Path::new("secret"), StartMode::Joins);
        let line = [OsString::from("pontoon")].into_iter().chain(example);
        let parsed = Cli::try_parse_from(line)
            .map_err(|error| format!("after `--`: {}", args::usage_error(&error)))?;
        if let args::Command::Serve(serve) = parsed.command {
            plan.request_timeout = serve.settings.request_timeout.map(|timeout| timeout.0);
        }
        Ok(plan)
    }

    pub fn check_ports(&self) -> Result<(), String> {
        for (first, setting) in [(self.port, "--port"), (self.peer_port, "--peer-port")] {
            for port in first..first + self.size {
                TcpListener::bind((Ipv4Addr::LOCALHOST, port)).map_err(|error| match error.kind() {
                    io::ErrorKind::AddrInUse => format!(
                        "port {port} is in use by another program, or by servers that are still stopping: \
                         stop it, or choose another {setting}"
                    ),
                    _ => format!("cannot listen on port {port}: {error}; choose another {setting}"),
                })?;
            }
        }
        Ok(())
    }

    /// Gives the servers admin ports: the first block of free ports that begins at least 2000 above
    /// `--port`.
    pub fn add_admin_ports(&mut self) {
        let is_free = |port: u16| TcpListener::bind((Ipv4Addr::LOCALHOST, port)).is_ok();
        let blocks = (self.port.saturating_add(2000)..=u16::MAX - self.size).step_by(self.size.into());
        self.admin_port = blocks.take(1000).find(|first| (*first..*first + self.size).all(is_free));
    }

    pub fn admin_address(&self, node: u64) -> Option<String> {
        self.admin_port.map(|first| format!("127.0.0.1:{}", first + offset(node)))
    }

    pub fn ids(&self) -> impl Iterator<Item = u64> + use<> {
        1..=u64::from(self.size)
    }

    /// The quorum size of a shard.
    pub fn majority(&self) -> usize {
        usize::from(self.shard_size) / 2 + 1
    }

    pub fn shards(&self) -> usize {
        usize::from(self.size / self.shard_size)
    }

    pub fn port(&self, node: u64) -> u16 {
        self.port + offset(node)
    }

    pub fn address(&self, node: u64) -> String {
        format!("127.0.0.1:{}", self.port(node))
    }

    pub fn log(&self, node: u64) -> PathBuf {
        self.dir.join(format!("server-{node}.log"))
    }

    /// Returns the options that client commands such as `pontoon get` need for this cluster.
    pub fn client_options(&self) -> String {
        // Clients discover the other shards from these servers.
        let first = self.ids().take(self.shard_size.into());
        let servers = first.map(|node| self.address(node)).collect::<Vec<_>>().join(",");
        if servers == SERVERS_DEFAULT { String::new() } else { format!(" --servers {servers}") }
    }

    pub fn serve_args(
        &self,
        node: u64,
        cluster_name: &str,
        secret_file: &Path,
        start_mode: StartMode,
    ) -> Vec<OsString> {
        let peer = |node| format!("127.0.0.1:{}", self.peer_port + offset(node));
        let mut args: Vec<OsString> = ["serve", "--stop-on-stdin-eof"].map(OsString::from).into();
        let mut settings: Vec<(&str, OsString)> = vec![
            ("--data", self.dir.join(format!("server-{node}")).into()),
            ("--listen", self.address(node).into()),
            ("--peer-listen", peer(node).into()),
            ("--secret-file", secret_file.into()),
        ];
        settings.extend(self.admin_address(node).map(|address| ("--admin-listen", address.into())));
        if !self.may_set_memory() {
            let bytes = Settings::memory_bytes_default(self.size.into());
            settings.push(("--memory-bytes", bytes.to_string().into()));
        }
        match start_mode {
            StartMode::InitialMember { initial_members } => {
                let members = (1..=u64::from(initial_members)).map(|node| format!("{node}={}", peer(node)));
                settings.extend([
                    ("--id", node.to_string().into()),
                    ("--cluster", members.collect::<Vec<_>>().join(",").into()),
                    ("--cluster-name", cluster_name.into()),
                ]);
            }
            StartMode::Joins | StartMode::JoinsShard(_) => {
                let others: Vec<String> = self.ids().filter(|other| *other != node).map(peer).collect();
                settings.push(("--join", others.join(",").into()));
            }
        }
        if let StartMode::JoinsShard(shard) = start_mode {
            settings.push(("--shard", shard.to_string().into()));
            args.extend((shard != ShardId::default()).then(|| "--for-split".into()));
        }
        args.extend(settings.into_iter().flat_map(|(flag, value)| [flag.into(), value]));
        args.extend(self.serve_options.iter().cloned());
        args
    }

    /// Whether the user may have chosen the memory of a server, which a flag would override.
    fn may_set_memory(&self) -> bool {
        let has_option =
            |name| self.serve_options.iter().any(|option| option.to_string_lossy().starts_with(name));
        has_option("--memory-bytes")
            || has_option("--config")
            || env::var_os("PONTOON_MEMORY_BYTES").is_some()
    }
}

fn first_port(first: u32, size: u16, setting: &str) -> Result<u16, String> {
    match u16::try_from(first + u32::from(size) - 1) {
        Ok(_) => Ok(first as u16),
        Err(_) => Err(format!(
            "{size} servers starting at port {first} would need ports above 65535: choose a lower {setting}"
        )),
    }
}

/// Returns a server's port offset from the first server.
fn offset(node: u64) -> u16 {
    u16::try_from(node - 1).expect("there are few servers")
}

#[cfg(test)]
mod tests {
    use super::*;

    fn plan(line: &str) -> Result<Plan, String> {
        let line = format!("pontoon up {line}");
        match Cli::try_parse_from(line.split_whitespace()).unwrap().command {
            args::Command::Up(args) => Plan::new(&args),
            other => panic!("{other:?}"),
        }
    }

    #[test]
    fn servers_have_consecutive_ports() {
        let plan = plan("--size 3 --port 7101").unwrap();
        assert_eq!(plan.address(3), "127.0.0.1:7103");
        assert_eq!(plan.majority(), 2);
        assert!(plan.client_options().ends_with("--servers 127.0.0.1:7101,127.0.0.1:7102,127.0.0.1:7103"));
        let args = |start_mode| plan.serve_args(2, "c", Path::new("s"), start_mode);
        let initial_member = args(StartMode::InitialMember { initial_members: 3 });
        assert!(
            initial_member.contains(&"1=127.0.0.1:8101,2=127.0.0.1:8102,3=127.0.0.1:8103".into()),
            "{initial_member:?}"
        );
        assert!(args(StartMode::Joins).contains(&"127.0.0.1:8101,127.0.0.1:8103".into()));
    }

    #[test]
    fn servers_share_the_memory_unless_the_user_sets_it() {
        let memory = |line| {
            let args = plan(line).unwrap().serve_args(1, "c", Path::new("s"), StartMode::Joins);
            args.windows(2)
                .filter(|pair| pair[0] == "--memory-bytes")
                .map(|pair| pair[1].clone())
                .collect::<Vec<_>>()
        };
        assert_eq!(memory("--size 5"), [Settings::memory_bytes_default(5).to_string().as_str()]);
        assert_eq!(memory("--size 5 -- --memory-bytes 1GiB"), ["1GiB"]);
    }

    #[test]
    fn a_cluster_with_default_ports_needs_no_client_options() {
        assert_eq!(plan("").unwrap().client_options(), "");
    }

    #[test]
    fn a_port_error_names_the_flag_to_change() {
        for (line, setting) in
            [("--port 65534", "--port"), ("--port 64999", "--peer-port"), ("--peer-port 7003", "--peer-port")]
        {
            let error = plan(line).unwrap_err();
            assert!(error.ends_with(setting), "{line}: {error}");
        }
    }

    #[test]
    fn serve_options_are_validated_before_startup() {
        assert!(plan("-- --snapshot-log-bytes 1MiB").is_ok());
        let error = plan("-- --snapshot-log-byte 1MiB").unwrap_err();
        assert!(error.contains("--snapshot-log-byte"), "{error}");
        let error = plan("-- --password-file sesame").unwrap_err();
        assert!(error.contains("pontoon up --password-file"), "{error}");
    }
}
