//! `pontoon proxy`: opens the listeners and runs the proxy until the process is told to stop.

use std::{env, io, net::TcpListener, path::PathBuf, sync::Arc};

use crossbeam_channel::{never, select};
use pontoon_cli_support::terminal::{
    failure::{FAILED, Failure, TEMPORARY},
    output,
};
use pontoon_net::tls::{Acceptor, TlsFiles};
use pontoon_proxy::{Admission, Listener, PipelineLimits, Proxy, Settings, bind_port};
use tokio::sync::oneshot;
use tracing::{info, warn};

use super::{client::clerk_options, serve::stdin_end};
use crate::{
    args::ProxyArgs,
    process::{
        logging, open_files,
        service_manager::{NotifyState, notify, take_sockets},
        signals, threads,
    },
};

pub fn run(args: ProxyArgs) -> Result<(), Failure> {
    let request_timeout = args.timeout().map_err(Failure::new)?;
    if args.connections_max == 0 || args.memory_bytes.0 < Settings::MEMORY_BYTES_MIN as u64 {
        return Err(Failure::new("--connections-max must be at least 1, and --memory-bytes at least 256MiB"));
    }
    let exposure = exposure(&args);
    let settings = Settings {
        tls: acceptor(&args)?,
        remote_admission: remote_admission(&args),
        drain_delay: args.drain_time.0,
        runtime_dir: Some(args.runtime_dir.clone().unwrap_or_else(default_runtime_dir)),
        request_timeout,
        splits_commands: args.split_commands,
        pipelines: match args.no_auto_pipelining {
            true => PipelineLimits { pipelines_max: 0, ..PipelineLimits::default() },
            false if args.force_auto_pipelining => PipelineLimits::forced(),
            false => PipelineLimits::default(),
        },
        connections_max: connections_max(args.connections_max),
        memory_bytes: usize::try_from(args.memory_bytes.0).unwrap_or(usize::MAX),
        ..Settings::new(clerk_options(args.client)?)
    };
    let listener = match inherited_listener() {
        Ok(Some(listener)) => listener,
        Ok(None) => bind(&args.listen, "--listen", args.reuse_port, args.socket_mode)?,
        Err(error) => {
            return Err(Failure::new(format_args!(
                "cannot use the service manager's socket: {error}; give the socket unit one ListenStream, \
                 and Accept=no"
            )));
        }
    };
    if settings.tls.is_some() && listener.address().is_none() {
        return Err(Failure::new(
            "a Unix socket can't use TLS: listen on a port, or omit --listen-cert-file",
        ));
    }
    let admin = args
        .admin_listen
        .map(|at| bind_port(&at, args.reuse_port).map_err(|error| unusable(&at, "--admin-listen", &error)));
    let admin = admin.transpose()?;
    let signals = signals::listen()?;
    let (signaled, stop) = oneshot::channel::<()>();
    let parent = args.stop_on_stdin_eof.then(stdin_end).transpose()?.unwrap_or_else(never);
    threads::spawn("pontoon-stop", move || {
        select! { recv(signals) -> _ => {}, recv(parent) -> _ => {} }
        drop(signaled);
    })?;
    let log = logging::start(&args.log.log_level, args.log.log_format)?;
    if let Some(warning) = exposure
        && listener.address().is_some_and(|address| !address.ip().is_loopback())
    {
        warn!("{warning}");
    }
    if settings.connections_max < args.connections_max {
        open_files::warn_of_limit(settings.connections_max, args.connections_max);
    }
    if let Some(Ok(address)) = admin.as_ref().map(TcpListener::local_addr) {
        info!(%address, "serving metrics");
    }
    let address = listener.location();
    output::print_line(format_args!("ready: the proxy is listening on {address}"));
    notify(NotifyState::Ready);
    let served = Proxy::run(listener, admin, settings, async { stop.await.unwrap_or_default() });
    info!("stopped");
    log.finish("");
    served.map_err(|error| Failure::new(format_args!("cannot start the proxy: {error}")))
}

/// Unlike `$XDG_RUNTIME_DIR`, this is the same however the proxy is started.
fn default_runtime_dir() -> PathBuf {
    if cfg!(target_os = "linux") { "/dev/shm".into() } else { env::temp_dir() }
}

fn acceptor(args: &ProxyArgs) -> Result<Option<Arc<Acceptor>>, Failure> {
    const FLAGS: [&str; 3] = ["--listen-cert-file", "--listen-key-file", "--listen-ca-cert-file"];
    let Some((certificate, key)) = args.listen_cert_file.clone().zip(args.listen_key_file.clone()) else {
        return Ok(None);
    };
    let files = TlsFiles { certificate, key, client_ca: args.listen_ca_cert_file.clone() };
    Ok(Some(Arc::new(Acceptor::load(&files, FLAGS, None).map_err(Failure::new)?)))
}

/// Returns when the proxy serves other machines.
fn remote_admission(args: &ProxyArgs) -> Admission {
    if args.listen_ca_cert_file.is_some() {
        Admission::Always
    } else if args.client.tls_cert_file.is_some() {
        Admission::Never
    } else if args.insecure {
        Admission::Always
    } else {
        Admission::IfLoginRequired
    }
}

/// Returns the warning that applies if other machines can reach the proxy.
fn exposure(args: &ProxyArgs) -> Option<&'static str> {
    if remote_admission(args) == Admission::Never {
        Some(
            "other machines will be refused, because they may not use --tls-cert-file: set --listen-ca-cert-file",
        )
    } else if args.listen_cert_file.is_none() {
        Some("other machines can connect without TLS: set --listen-cert-file, or listen on a local address")
    } else {
        None
    }
}

/// Opens the proxy's socket. An error names `flag`.
pub fn bind(address: &str, flag: &str, reuses_port: bool, socket_mode: u32) -> Result<Listener, Failure> {
    Listener::bind(address, reuses_port, socket_mode).map_err(|error| unusable(address, flag, &error))
}

/// Returns the listener inherited through socket activation, if any.
fn inherited_listener() -> io::Result<Option<Listener>> {
    let mut sockets = take_sockets()?;
    if sockets.len() > 1 {
        return Err(io::Error::other("more than one socket was passed"));
    }
    sockets.pop().map(Listener::inherit).transpose()
}

fn unusable(address: &str, flag: &str, error: &io::Error) -> Failure {
    match error.kind() {
        io::ErrorKind::AddrInUse => Failure::with_code(
            TEMPORARY,
            format!("{address} is in use: stop the other program, or choose another {flag}"),
        ),
        _ => {
            Failure::with_code(FAILED, format!("cannot listen on {address}: {error}; choose another {flag}"))
        }
    }
}

/// Raises the open-file limit and returns how many clients it allows, at one descriptor each. Extra
/// descriptors are requested because every new shard needs connections to its servers.
pub fn connections_max(wanted: usize) -> usize {
    const FILES_FOR_SHARDS: usize = 10_000;
    open_files::raise_limit(wanted.min(1 << 30) + FILES_FOR_SHARDS).min(wanted)
}
