//! The `pontoon-sim` binary: runs random tests, each from a seed, and the lab suite.

mod lab_command;
#[cfg(feature = "mutants")]
mod mutants_command;

use std::{
    fmt::Display,
    io::{IsTerminal, Write},
    process::ExitCode,
    time::Instant,
};

use clap::{CommandFactory, Parser, Subcommand};
use pontoon_sim::{
    counts::Counts,
    divergence, gray, recovery,
    scenario::{Report, Scenario},
    shrink::shrink,
    time::SECOND,
    trace::Trace,
    world::FaultKind,
};

#[global_allocator]
static ALLOCATOR: mimalloc::MiMalloc = mimalloc::MiMalloc;

/// Tests whole clusters in a simulator: random runs, or one of the commands.
#[derive(Debug, Parser)]
#[command(args_conflicts_with_subcommands = true)]
struct Args {
    #[command(subcommand)]
    command: Option<Command>,
    /// Run this many seeds
    #[arg(long)]
    seeds: Option<u64>,
    /// First seed
    #[arg(long, default_value_t = 1)]
    from: u64,
    /// Run one seed
    #[arg(long, conflicts_with = "seeds")]
    seed: Option<u64>,
    /// Replace most clients with applications: pipelines, blocking pops and subscriptions
    #[arg(long)]
    applications: bool,
    /// Like --applications, but through a proxy
    #[arg(long)]
    proxy: bool,
    /// Like --proxy, with an additional database that has local reads
    #[arg(long)]
    local_reads: bool,
    /// Check that clusters with default settings keep serving while servers are degraded
    #[arg(long, conflicts_with_all = ["applications", "proxy", "local_reads", "splits"])]
    #[arg(conflicts_with_all = ["faults", "clerks", "plain_clients", "swarm", "faults_for_us"])]
    gray: bool,
    /// Make one or two replicas store a wrong value, and check how the cluster handles that
    #[arg(long, conflicts_with_all = ["gray", "applications", "proxy", "local_reads", "splits"])]
    #[arg(conflicts_with_all = ["faults", "clerks", "plain_clients", "swarm", "faults_for_us"])]
    divergence: bool,
    /// Recover a shard while its majority is off, and bring that majority back
    #[arg(long, conflicts_with_all = ["gray", "divergence", "applications", "proxy", "local_reads", "splits"])]
    #[arg(conflicts_with_all = ["faults", "clerks", "plain_clients", "swarm", "faults_for_us"])]
    recovery: bool,
    /// Let an operator split shards
    #[arg(long)]
    splits: bool,
    /// Split until there are this many shards
    #[arg(long, requires = "splits")]
    shards: Option<usize>,
    /// Print every event
    #[arg(long, requires = "seed", conflicts_with = "seeds")]
    trace: bool,
    /// Inject only these kinds of faults, or none
    #[arg(long, requires = "seed", conflicts_with = "seeds", value_enum, value_delimiter = ',', num_args = 0..)]
    faults: Option<Vec<FaultKind>>,
    /// Change the number of clerks
    #[arg(long, requires = "seed", conflicts_with = "seeds")]
    clerks: Option<usize>,
    /// Change the number of plain clients
    #[arg(long, requires = "seed", conflicts_with = "seeds")]
    plain_clients: Option<usize>,
    /// Change whether a client sends the swarm's commands
    #[arg(long, requires = "seed", conflicts_with = "seeds")]
    swarm: Option<bool>,
    /// Change the duration of the faults, in microseconds
    #[arg(long, requires = "seed", conflicts_with = "seeds")]
    faults_for_us: Option<u64>,
}

#[derive(Debug, Subcommand)]
enum Command {
    /// Run the lab suite, in the simulator or on real processes
    Lab(lab_command::Args),
    /// Plant bugs, and check that the tests find them
    #[cfg(feature = "mutants")]
    Mutants {
        /// Plant only bugs with one of these words in their names
        names: Vec<String>,
        /// Run only this case's test
        #[arg(long, requires = "seed")]
        case: Option<usize>,
        /// Plant the case's bug
        #[arg(long)]
        plant: bool,
        #[arg(long)]
        seed: Option<u64>,
        /// Print every event
        #[arg(long)]
        trace: bool,
    },
}

impl Args {
    /// Whether a run is a [`Scenario`], which can be changed and shrunk.
    fn has_scenario(&self) -> bool {
        !(self.gray || self.divergence || self.recovery)
    }
}

fn main() -> ExitCode {
    let args = Args::parse();
    let passed = match (&args.command, args.seed, args.seeds) {
        (Some(Command::Lab(args)), ..) => lab_command::run(args),
        #[cfg(feature = "mutants")]
        (Some(Command::Mutants { case: Some(case), plant, seed, trace, .. }), ..) => {
            mutants_command::run(*case, *plant, seed.unwrap_or(1), self::trace(*trace))
        }
        #[cfg(feature = "mutants")]
        (Some(Command::Mutants { names, .. }), ..) => mutants_command::hunt(names),
        (None, Some(seed), _) if !args.has_scenario() => {
            report_panics(&repeat(seed, &args));
            conclude(seed, &run(seed, &args, trace(args.trace)))
        }
        (None, Some(seed), _) => run_one(seed, &args),
        (None, None, Some(seeds)) => run_many(seeds, &args),
        (None, None, None) => {
            say(Args::command().render_help());
            return ExitCode::from(2);
        }
    };
    if passed { ExitCode::SUCCESS } else { ExitCode::FAILURE }
}

/// Prints a line. A closed stdout doesn't end the run.
fn say(line: impl Display) {
    let _ = writeln!(std::io::stdout(), "{line}");
}

fn trace(is_wanted: bool) -> Trace {
    if is_wanted { Trace::Printed } else { Trace::Off }
}

/// Prints the command that replays the current run if it panics.
fn report_panics(replay: &str) {
    let replay = replay.to_string();
    std::panic::set_hook(Box::new(move |panic| {
        let _ = writeln!(std::io::stderr(), "FAILED: {panic}\n  replay: {COMMAND} {replay}");
    }));
}

const COMMAND: &str = "cargo run --release -p pontoon-sim --";

fn run(seed: u64, args: &Args, trace: Trace) -> Report {
    match () {
        () if args.gray => gray::run(seed, trace),
        () if args.divergence => divergence::run(seed, trace),
        () if args.recovery => recovery::run(seed, trace),
        () => draw(seed, args).run(trace),
    }
}

fn draw(seed: u64, args: &Args) -> Scenario {
    let scenario = Scenario::from_seed(seed);
    let scenario = match (args.proxy, args.applications) {
        _ if args.local_reads => scenario.with_local_reads(),
        (true, _) => scenario.with_proxy(),
        (false, true) => scenario.with_applications(),
        (false, false) => scenario,
    };
    if args.splits { scenario.with_splits(args.shards) } else { scenario }
}

/// The options that repeat a seed's run with its trace.
fn repeat(seed: u64, args: &Args) -> String {
    let flags = [
        (args.applications, " --applications"),
        (args.proxy, " --proxy"),
        (args.local_reads, " --local-reads"),
        (args.splits, " --splits"),
        (args.gray, " --gray"),
        (args.divergence, " --divergence"),
        (args.recovery, " --recovery"),
    ];
    let flags: String = flags.iter().filter(|(is_set, _)| *is_set).map(|(_, flag)| *flag).collect();
    let shards = args.shards.map(|shards| format!(" --shards {shards}")).unwrap_or_default();
    format!("--seed {seed} --trace{flags}{shards}")
}

fn replay(seed: u64, args: &Args, scenario: &Scenario) -> String {
    let Scenario { clerks, plain_clients, swarm, faults_for_us, .. } = scenario;
    let faults: Vec<String> = scenario.faults.kinds.iter().map(|kind| kind.name()).collect();
    format!(
        "{} --clerks {clerks} --plain-clients {plain_clients} --swarm {swarm} \
         --faults-for-us {faults_for_us} --faults {}",
        repeat(seed, args),
        faults.join(",")
    )
}

fn run_one(seed: u64, args: &Args) -> bool {
    let mut scenario = draw(seed, args);
    scenario.faults.kinds = args.faults.clone().unwrap_or(scenario.faults.kinds);
    scenario.clerks = args.clerks.unwrap_or(scenario.clerks);
    scenario.plain_clients = args.plain_clients.unwrap_or(scenario.plain_clients);
    scenario.swarm = args.swarm.unwrap_or(scenario.swarm);
    scenario.faults_for_us = args.faults_for_us.unwrap_or(scenario.faults_for_us);
    report_panics(&replay(seed, args, &scenario));
    say(format_args!("{scenario:#?}"));
    conclude(seed, &scenario.run(trace(args.trace)))
}

/// Prints the result of a run. Returns whether it passed.
fn conclude(seed: u64, report: &Report) -> bool {
    say(&report.counts);
    match &report.violation {
        None => say(format_args!("seed {seed} passed")),
        Some(violation) => say(format_args!("seed {seed} FAILED: {violation}")),
    }
    report.violation.is_none()
}

fn run_many(seeds: u64, args: &Args) -> bool {
    let (from, start) = (args.from, Instant::now());
    let (mut total, mut virtual_us, mut failed) = (Counts::default(), 0, Vec::new());
    for seed in from..from + seeds {
        let repeat = repeat(seed, args);
        report_panics(&repeat);
        // In release builds, a panic aborts the process, after the panic hook has printed the seed.
        let Ok(report) = std::panic::catch_unwind(|| run(seed, args, Trace::Off)) else {
            failed.push(seed);
            continue;
        };
        if let Some(violation) = &report.violation {
            say(format_args!("\rseed {seed} FAILED: {violation}\n  replay: {COMMAND} {repeat}"));
            if args.has_scenario() {
                let shrunk =
                    shrink(&draw(seed, args), |scenario| scenario.run(Trace::Off).violation.is_some());
                say(format_args!("  shrunk: {COMMAND} {}", replay(seed, args, &shrunk)));
            }
            failed.push(seed);
        }
        if report.counts.get(gray::LONG_PAUSES) > 0 {
            say(format_args!("\rseed {seed} has a long pause; replay: {COMMAND} {repeat}"));
        }
        total.merge(&report.counts);
        virtual_us += report.took_us;
        if std::io::stdout().is_terminal() {
            let done = seed - from + 1;
            let bar = "#".repeat((done * 40 / seeds) as usize);
            let _ = write!(std::io::stdout(), "\r[{bar:<40}] {done}/{seeds}, {} failed", failed.len());
            let _ = std::io::stdout().flush();
        }
    }
    let seconds = start.elapsed().as_secs_f64();
    say(format_args!(
        "\n{total}{seeds} seeds, {} failed {failed:?}; {} virtual seconds in {seconds:.1} s",
        failed.len(),
        virtual_us / SECOND
    ));
    failed.is_empty()
}
