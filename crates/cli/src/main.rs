//! The `pontoon` binary: runs servers, proxies and archivers, and administers clusters.
//!
//! `args` defines the command line, and `config` turns it into validated server settings. Most
//! subcommands are implemented in `commands`; the larger ones have their own modules: `bench`, `up`
//! and `shell`, which is `pontoon cli`. A subcommand that fails returns a `Failure`, which `main`
//! prints and turns into an exit code.

#![warn(missing_docs)]
#![allow(unreachable_pub, reason = "in a binary, `pub` marks the interface of a module for the others")]

// Each module uses only those above it. `tidy` checks that.
mod process;

mod config;

mod args;

mod commands;

mod bench;

mod shell;

mod up;

use std::{
    io::{self, Write},
    process::ExitCode,
};

use args::Command;
use commands::{
    archive, backup, bootstrap, cert, client, containers, diagnosis, drain, meet, mismatch, pins, proxy,
    recover, reference, remove_server, restore, serve, settings, split, status, transfer_leader, upgrade,
    verify, wait,
};
use nix::sys::stat::{Mode, umask};
use process::{allocator, panics};

#[global_allocator]
static ALLOCATOR: allocator::Allocator = allocator::Allocator;

fn main() -> ExitCode {
    allocator::Allocator::set_up();
    panics::report_and_abort(|report| drop(io::stderr().write_all(report.as_bytes())));
    let cli = match args::parse() {
        Ok(cli) => cli,
        Err(exit) => return exit,
    };
    if !matches!(cli.command, Command::Completions(_) | Command::Man(_)) {
        // Keep data and secrets unreadable to other users of this machine.
        umask(Mode::S_IRWXG | Mode::S_IRWXO);
    }
    let done = match cli.command {
        Command::Up(args) => up::run(args),
        Command::Init(args) => bootstrap::init(args),
        Command::Serve(args) => serve::run(*args),
        Command::Proxy(args) => proxy::run(args),
        Command::Cli(args) => shell::run(args),
        Command::Put(args) => client::put(args),
        Command::Append(args) => client::append(args),
        Command::Get(args) => client::get(args),
        Command::Del(args) => client::delete(args),
        Command::RemoveServer(args) => remove_server::remove_server(args),
        Command::Drain(args) => drain::drain(args),
        Command::TransferLeader(args) => transfer_leader::transfer_leader(args),
        Command::Split(args) => split::run(args),
        Command::Pin(args) => pins::pin(args),
        Command::Unpin(args) => pins::unpin(args),
        Command::Config(args) => settings::config(args),
        Command::Each(args) => settings::each(args),
        Command::Meet(args) => meet::run(args.call),
        Command::Upgrade(args) => upgrade::upgrade(&args.call),
        Command::ResetClock(args) => settings::reset_clock(args),
        Command::Wait(args) => wait::run(args),
        Command::Ready(args) => containers::ready(args),
        Command::Cert(args) => cert::run(args),
        Command::Secret(args) => containers::secret(args),
        Command::Status(args) => status::run(args),
        Command::Doctor(args) => diagnosis::doctor(args),
        Command::Slow(args) => diagnosis::slow(args),
        Command::Mismatch(args) => mismatch::run(args),
        Command::Bench(args) => bench::run(*args),
        Command::Backup(args) => backup::run(args),
        Command::Archive(args) => archive::run(&args),
        Command::History(args) => pontoon_archive::history::run(&args, pontoon_server::GROUP),
        Command::Undo(args) => pontoon_archive::undo::run(&args, pontoon_server::GROUP),
        Command::Verify(args) => verify::verify(args),
        Command::Restore(args) => restore::restore(args),
        Command::Import(args) if args.finish => process::signals::listen()
            .and_then(|signals| pontoon_migrate::import::run(*args, &|| !signals.is_empty())),
        Command::Import(args) => pontoon_migrate::import::run(*args, &|| false),
        Command::Copy(args) => pontoon_migrate::copy::run(&args),
        Command::Compare(args) => pontoon_migrate::compare::run(args),
        Command::Export(args) => pontoon_migrate::export::run(args, pontoon_server::GROUP),
        Command::Recover(args) => recover::run(args),
        Command::Inspect(args) => recover::inspect(args),
        Command::Completions(args) => reference::completions(args),
        Command::Man(args) => reference::man(args),
    };
    match done {
        Ok(()) => ExitCode::SUCCESS,
        Err(failure) => failure.report(),
    }
}
