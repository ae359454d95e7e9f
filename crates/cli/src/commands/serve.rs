//! `pontoon serve`: runs one server until it's told to stop or fails.

use std::{env, io, time::Duration};

use crossbeam_channel::{Receiver, bounded, select, tick};
use nix::sys::signal::Signal;
use pontoon_cli_support::terminal::failure::{FAILED, Failure, TEMPORARY};
use pontoon_kv::acl::hash_password;
use pontoon_server::{Server, Settings};
use tracing::info;

use crate::{
    args::ServeArgs,
    config::{self, Config},
    process::{
        address_space,
        allocator::Allocator,
        logging, open_files, panics,
        service_manager::{NotifyState, Watchdog, notify},
        signals, threads,
    },
};

/// Maximum time that the server needs to stop after the drain time. This is also the
/// `TimeoutStopSec` in `packaging/debian/pontoon.service`.
const STOP_TIME_MAX: Duration = Duration::from_secs(60);

/// How often the main thread releases memory. It allocated the log entries that were read at
/// startup, and other threads free them later.
const COLLECT_INTERVAL: Duration = Duration::from_secs(1);

/// The variable in which `pontoon up` passes [`Settings::parent_password`] to its servers.
pub const PARENT_PASSWORD_VARIABLE: &str = "PONTOON_PARENT_PASSWORD";

enum End {
    /// A requested stop, with its reason.
    Requested(&'static str),
    Failed(Failure),
}

pub fn run(args: ServeArgs) -> Result<(), Failure> {
    let Config { settings, log_level, log_format } = config::load(args.settings, args.config.as_deref())?;
    let signals = signals::listen()?;
    let log = logging::start(&log_level, log_format)?;
    let panic_log = log.clone();
    panics::report_and_abort(move |report| panic_log.finish(report));
    match serve(settings, &signals, args.stop_on_stdin_eof) {
        Ok(()) => {
            log.finish("");
            Ok(())
        }
        Err(failure) => Err(failure.reported_by(|line| log.finish(line))),
    }
}

fn serve(mut settings: Settings, signals: &Receiver<Signal>, stop_on_stdin_eof: bool) -> Result<(), Failure> {
    address_space::check_limit(settings.store_bytes).map_err(|error| Failure::with_code(FAILED, error))?;
    let parent = stop_on_stdin_eof.then(stdin_end).transpose()?;
    settings.connections_max = connections_max(&settings);
    let password =
        env::var(PARENT_PASSWORD_VARIABLE).ok().filter(|text| parent.is_some() && !text.is_empty());
    settings.parent_password = password.map(|password| hash_password(password.as_bytes()));
    let drain_time = settings.drain_time;

    let is_orphaned = |parent: &Receiver<()>| parent.try_recv().is_err_and(|error| error.is_disconnected());
    let is_canceled = || !signals.is_empty() || parent.as_ref().is_some_and(is_orphaned);
    let server = match Server::start(settings, is_canceled) {
        Ok(server) => server,
        Err(error) if error.is_canceled() => {
            info!("stopped");
            return Ok(());
        }
        Err(error) => {
            let code = if error.is_temporary() { TEMPORARY } else { FAILED };
            return Err(Failure::with_code(code, error));
        }
    };
    notify(NotifyState::Ready);
    match wait(signals, parent, &server) {
        End::Requested(reason) => {
            info!(reason, "stopping");
            notify(NotifyState::Stopping);
            // Otherwise systemd would kill the server while it drains.
            let stop_time = (drain_time + STOP_TIME_MAX).as_micros();
            notify(NotifyState::ExtendTimeoutUsec(stop_time.try_into().unwrap_or(u32::MAX)));
            server.stop();
            info!("stopped");
            Ok(())
        }
        End::Failed(failure) => {
            server.abandon();
            Err(failure)
        }
    }
}

fn wait(signals: &Receiver<Signal>, parent: Option<Receiver<()>>, server: &Server) -> End {
    let parent = parent.unwrap_or_else(crossbeam_channel::never);
    let failed = server.failed();
    let refused = server.refused();
    let stop_requested = server.stop_requested();
    let watchdog = Watchdog::new();
    let collect = tick(COLLECT_INTERVAL);
    let unknown = |_| "the server stopped unexpectedly: see its log".to_string();
    loop {
        select! {
            recv(signals) -> signal => {
                return End::Requested(signal.map_or("no more signals can be received", Signal::as_str));
            }
            recv(parent) -> _ => return End::Requested("the parent process is gone"),
            recv(stop_requested) -> _ => return End::Requested("SHUTDOWN"),
            recv(failed) -> message => {
                return End::Failed(Failure::with_code(TEMPORARY, message.unwrap_or_else(unknown)));
            }
            recv(refused) -> message => return End::Failed(Failure::new(message.unwrap_or_else(unknown))),
            recv(collect) -> _ => Allocator::collect(),
            recv(watchdog.due) -> _ => watchdog.send(server.status().core_delay().unwrap_or_default()),
        }
    }
}

/// Returns a channel that disconnects when stdin closes.
pub fn stdin_end() -> Result<Receiver<()>, Failure> {
    let (open, closed) = bounded(0);
    let drain = move || {
        // Ignores the input. A read error counts as the end, too.
        let _ = io::copy(&mut io::stdin().lock(), &mut io::sink());
        drop(open);
    };
    threads::spawn("pontoon-parent", drain)?;
    Ok(closed)
}

/// Caps `--connections-max` at the number of connections that the open-file limit allows.
fn connections_max(settings: &Settings) -> usize {
    let connections_max = open_files::raise_limit(settings.connections_max);
    if connections_max < settings.connections_max {
        open_files::warn_of_limit(connections_max, settings.connections_max);
    }
    connections_max
}
