//! `pontoon up`: a cluster on this machine.
//!
//! ```text
//!   plan         addresses, files and command lines of the servers
//!   login        the password with which this process uses its servers
//!   temporary    the directory, ports and sizes of a cluster for tests
//!   directory    the cluster's size, name and secret, persisted across runs
//!   supervisor   the servers' processes: starts, restarts and stops them
//!   splitter     splits the cluster until it has all its shards
//!   poller       polls each server's status, with one thread per server
//!   proxy        the address for applications, on a thread of this process
//!   report       prints changes for the user
//! ```

mod directory;
mod login;
mod plan;
mod poller;
mod proxy;
mod report;
mod splitter;
mod supervisor;
mod temporary;

use std::time::{Duration, Instant};

use crossbeam_channel::{never, select};
use directory::Directory;
use nix::sys::signal::Signal;
use plan::Plan;
use pontoon_cli_support::terminal::{failure::Failure, output};
use report::Report;
use splitter::Splitter;
use supervisor::Supervisor;

use crate::{args::UpArgs, commands::serve::stdin_end, process::signals};

const POLL_INTERVAL: Duration = Duration::from_millis(50);
const EARLY_END: &str = "stdin was closed before the cluster was ready: with --temporary, keep it open";
const FIRST_SPLIT: &str = "\
    nothing was done, because after the first split, pipelines preserve order only within a slot, except \
    in databases pinned with --pin: add --accept-reordering, or omit --shards";

/// Runs a cluster until the user stops it, or all servers have failed.
pub fn run(mut args: UpArgs) -> Result<(), Failure> {
    if args.temporary {
        // Closing the terminal kills the parent, which closes stdin. Survive the hangup so that the
        // directory is still deleted.
        signals::block(Signal::SIGHUP.into())?;
    }
    let signals = signals::listen()?;
    let json = args.json.then(report::take_stdout).transpose()?;
    let _directory = args.temporary.then(|| temporary::prepare(&mut args)).transpose()?;
    let parent = if args.temporary { stdin_end()? } else { never() };
    let mut plan = Plan::new(&args).map_err(Failure::new)?;
    // Check this before changing anything, because a planned split can't be undone.
    if args.shards > 1 && !args.accept_reordering && Directory::has_one_shard(&args.dir) {
        return Err(Failure::new(FIRST_SPLIT));
    }
    plan.check_ports().map_err(Failure::new)?;
    plan.add_admin_ports();
    let proxy = proxy::start(&plan, args.proxy_port)?;
    let mut directory = Directory::open(&args.dir, args.size, args.shards).map_err(Failure::new)?;

    let mut splitter = Splitter::new(args.pin, args.spread, Instant::now());
    let mut supervisor = Supervisor::start(&plan, &mut directory, !args.no_restart).map_err(Failure::new)?;
    let observations = poller::start(&plan)?;
    let mut report = Report::new(&plan, &directory, proxy, json, Instant::now());
    let servers = servers(args.size * args.shards);
    output::print_line(format_args!("starting {servers} in {}", args.dir.display()));
    let end = loop {
        select! {
            recv(signals) -> _ => break Ok(()),
            recv(parent) -> _ => break if report.was_ready() { Ok(()) } else { Err(Failure::new(EARLY_END)) },
            recv(observations) -> observation => {
                let (node, info) = observation.expect("the poller lives as long as its receiver");
                // The process may have ended since the observation.
                let info = info.filter(|_| supervisor.is_running(node));
                if let Some(status) = &info {
                    supervisor.on_reply(node);
                    let marked = directory.mark_started(node).map_err(Failure::new);
                    if let Err(failure) = marked.and_then(|()| splitter.check_pins(status)) {
                        break Err(failure);
                    }
                }
                report.observe(node, info);
            }
            default(POLL_INTERVAL) => {}
        }
        for event in supervisor.poll(Instant::now(), report.was_ready(), &plan, &mut directory) {
            report.print_event(&event);
        }
        let split = splitter.poll(Instant::now(), &plan, &mut directory);
        if let Err(failure) = split.and_then(|()| supervisor.start_due(&directory).map_err(Failure::new)) {
            break Err(failure);
        }
        if splitter.is_done(&directory) {
            report.print_changes(Instant::now(), &supervisor);
        }
        if let Some(message) = report.failure(&supervisor) {
            break Err(Failure::new(message));
        }
    };
    drop(splitter);
    if args.temporary {
        supervisor.kill();
        return end;
    }
    if end.is_ok() {
        output::print_line(format_args!("stopping {servers}"));
    }
    for node in supervisor.stop() {
        output::print_line(format_args!("server {node} didn't stop in time and was killed"));
    }
    if end.is_ok() {
        output::print_line("stopped; to continue with the same data, use the same --dir");
    }
    end
}

fn servers(count: u16) -> String {
    if count == 1 { "1 server".to_string() } else { format!("{count} servers") }
}
