//! The ratchet: counts the instructions of each workload with callgrind, and compares them with the
//! table in `counts.txt`. Run it with `testing/ratchet/run`. A debug build is the short form: it
//! has fewer workloads, and the table `short-counts.txt`.
//!
//! On a shared machine, timings are too noisy to reveal a 5% regression, but instruction counts
//! aren't. However, they don't capture memory stalls, kernel work, Raft or disk I/O.
//!
//! For each of the [`workloads`], this program starts itself under [`callgrind`]. There, it drives
//! a [`server`] or a [`proxy`] on one thread, without sockets.

#![allow(clippy::print_stdout, clippy::print_stderr, reason = "a program for the terminal")]

mod callgrind;
mod proxy;
mod server;
mod workloads;

use std::{collections::BTreeMap, env, fs, process::ExitCode, thread};

use self::workloads::{UNINDEXED, WORKLOADS};

/// The server's allocator.
#[global_allocator]
static ALLOCATOR: mimalloc::MiMalloc = mimalloc::MiMalloc;

const IS_SHORT: bool = cfg!(debug_assertions);
const SHORT_WORKLOADS: [&str; 4] = ["get", "set", "job", "proxy-set"];

const TABLE: &str = match IS_SHORT {
    true => concat!(env!("CARGO_MANIFEST_DIR"), "/short-counts.txt"),
    false => concat!(env!("CARGO_MANIFEST_DIR"), "/counts.txt"),
};
const TABLE_HEADER: &str = "# Instructions per operation. `testing/ratchet/run --record` writes this file.\n";

/// How far a count may exceed its recorded value.
const RISE_PERCENT_MAX: f64 = 5.0;
/// A count this far below its recorded value should be re-recorded. Run-to-run noise is smaller.
const GAIN_PERCENT_MIN: f64 = 2.0;

fn main() -> ExitCode {
    let args: Vec<String> = env::args().skip(1).collect();
    match args.iter().map(String::as_str).collect::<Vec<_>>()[..] {
        [] => return check(&count_all()),
        ["--record"] => record(&count_all()),
        ["--unindexed"] => print_unindexed(),
        ["--run", name] => {
            let workload = WORKLOADS
                .iter()
                .chain(&UNINDEXED)
                .find(|workload| workload.name == name)
                .expect("a workload");
            println!("{}", (workload.run)());
        }
        _ => {
            eprintln!("usage: testing/ratchet/run [--short | --record | --unindexed]");
            return ExitCode::FAILURE;
        }
    }
    ExitCode::SUCCESS
}

/// Returns each workload's name and its instructions per operation.
fn count_all() -> Vec<(&'static str, u64)> {
    let names = if IS_SHORT { &SHORT_WORKLOADS[..] } else { &WORKLOADS.map(|workload| workload.name) };
    let runs: Vec<_> =
        names.iter().map(|&name| (name, thread::spawn(move || callgrind::count(name)))).collect();
    runs.into_iter().map(|(name, run)| (name, run.join().expect("the workload runs"))).collect()
}

/// Prints the counts of writes without and with an index on other keys, for `bench/run search`.
fn print_unindexed() {
    for workload in UNINDEXED {
        let plain = workload.name.trim_start_matches("unindexed-");
        println!("{plain} {} {}", callgrind::count(plain), callgrind::count(workload.name));
    }
}

fn check(counts: &[(&str, u64)]) -> ExitCode {
    let table = read_table();
    if table.len() != counts.len() || counts.iter().any(|(name, _)| !table.contains_key(*name)) {
        eprintln!(
            "FAILED: the table has other workloads than the program: run `testing/ratchet/run --record`"
        );
        return ExitCode::FAILURE;
    }
    let (mut risen, mut fallen) = (Vec::new(), Vec::new());
    println!("{:<12}{:>10}{:>10}", "workload", "table", "now");
    for &(name, count) in counts {
        let percent = 100.0 * count as f64 / table[name] as f64 - 100.0;
        println!("{name:<12}{:>10}{count:>10}{percent:>+8.1}%", table[name]);
        if percent > RISE_PERCENT_MAX {
            risen.push(name);
        } else if percent < -GAIN_PERCENT_MIN {
            fallen.push(name);
        }
    }
    if let Some(first) = risen.first() {
        eprintln!(
            "FAILED: over {RISE_PERCENT_MAX}% more instructions than in the table: {}.",
            risen.join(", ")
        );
        eprintln!("Find them with `callgrind_annotate {}`.", callgrind::profile(first).display());
        eprintln!(
            "If they are needed, run `testing/ratchet/run --record`, and give the reason in the commit."
        );
        return ExitCode::FAILURE;
    }
    if !fallen.is_empty() {
        println!(
            "Fewer instructions: {}. Keep the gain with `testing/ratchet/run --record`.",
            fallen.join(", ")
        );
    }
    ExitCode::SUCCESS
}

fn read_table() -> BTreeMap<String, u64> {
    let text = fs::read_to_string(TABLE).expect("the table can be read");
    let row = |line: &str| {
        let (name, count) = line.split_once(' ')?;
        Some((name.to_string(), count.trim().parse().ok()?))
    };
    let rows = text.lines().filter(|line| !line.starts_with('#'));
    rows.map(|line| row(line).expect("a row has a name and a count")).collect()
}

fn record(counts: &[(&str, u64)]) {
    let rows: String = counts.iter().map(|(name, count)| format!("{name:<12}{count:>10}\n")).collect();
    fs::write(TABLE, format!("{TABLE_HEADER}{rows}")).expect("the table can be written");
    print!("{rows}");
}
