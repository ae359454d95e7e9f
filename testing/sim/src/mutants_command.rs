//! `pontoon-sim mutants`: plants each bug in a process of its own, and reports which test finds it.

use std::{
    io::{Read, Seek},
    process::{Command, Stdio},
    thread,
    time::{Duration, Instant},
};

use pontoon_sim::{
    mutants::{CASES, Test},
    trace::Trace,
};

use super::say;

/// Time limit for a run. Exceeding it doesn't count as finding the bug, because an overloaded
/// machine has the same effect.
const RUN_MAX: Duration = Duration::from_secs(60);

/// Runs a case's test in this process, with or without its bug. Returns whether it passed.
pub(super) fn run(case: usize, plant: bool, seed: u64, trace: Trace) -> bool {
    let (mutant, test, _) = CASES[case];
    if plant {
        pontoon_kv::mutants::plant(mutant);
    }
    let result = test.run(seed, trace);
    result.inspect_err(|violation| say(violation)).is_ok()
}

/// Plants each bug with one of these words in its name, or all bugs if there are no words. Returns
/// whether each bug was found, and each test passed without its bug.
pub(super) fn hunt(names: &[String]) -> bool {
    say(format_args!("{:<24} {:<40} {:>5} {:>8}  found by", "planted bug", "test", "seed", "ms"));
    let (mut planted, mut all_found) = (0, true);
    let is_wanted = |name: &str| names.is_empty() || names.iter().any(|wanted| name.contains(wanted));
    for (number, &(mutant, test, seeds_max)) in CASES.iter().enumerate() {
        let bug = format!("{mutant:?}");
        if !is_wanted(&bug) {
            continue;
        }
        planted += 1;
        let start = Instant::now();
        let find = |seed| Some((seed, failure(number, true, seed)?));
        let found = (1..=seeds_max).find_map(find);
        let took_ms = start.elapsed().as_millis();
        let (last, found_by) = found.clone().unwrap_or((seeds_max, "NOT FOUND".to_string()));
        let test = match test {
            Test::Seeds => format!("random runs, {} seeds", seeds_max),
            Test::Proxy => format!("proxy, {seeds_max} seeds"),
            Test::Applications => format!("applications, {seeds_max} seeds"),
            Test::Gray => format!("gray faults, {seeds_max} seeds"),
            Test::Recovery => format!("recoveries, {seeds_max} seeds"),
            Test::Tenants => format!("tenants, {seeds_max} seeds"),
            Test::Budgets => format!("budgets, {seeds_max} seeds"),
            Test::Row(name) => name.chars().take(40).collect(),
            Test::Script(script) => format!("{script:?}"),
        };
        say(format_args!("{:<24} {test:<40} {last:>5} {took_ms:>8}  {found_by}", bug));
        all_found &= found.is_some();
        for seed in 1..=last {
            if let Some(failure) = failure(number, false, seed) {
                say(format_args!("    seed {seed} also fails without the bug: {failure}"));
                all_found = false;
            }
        }
    }
    match (planted, all_found) {
        (0, _) => say("no bug has such a name"),
        (_, true) => say(format_args!("the tests found all {planted} planted bugs")),
        (_, false) => {}
    }
    all_found && planted > 0
}

/// Runs a test in another process. Returns its report if it fails.
fn failure(case: usize, plant: bool, seed: u64) -> Option<String> {
    let mut command = Command::new(std::env::current_exe().expect("this program has a path"));
    command.args(["mutants", "--case", &case.to_string(), "--seed", &seed.to_string()]);
    command.args(plant.then_some("--plant"));
    let mut output = tempfile::tempfile().expect("there is room for a file");
    let stdout = output.try_clone().expect("a file can have two handles");
    let mut child = command.stdout(stdout).stderr(Stdio::null()).spawn().expect("the test can be started");
    let start = Instant::now();
    let status = loop {
        if let Some(status) = child.try_wait().expect("a child can be waited for") {
            break status;
        }
        if start.elapsed() > RUN_MAX {
            child.kill().expect("a child can be killed");
            child.wait().expect("a child can be waited for");
            panic!("{command:?} took over {RUN_MAX:?}: either it hangs, or the machine is overloaded");
        }
        thread::sleep(Duration::from_millis(2));
    };
    if status.success() {
        return None;
    }
    let mut text = Vec::new();
    output.rewind().and_then(|()| output.read_to_end(&mut text)).expect("the output can be read");
    let text = String::from_utf8_lossy(&text);
    // The linearizability checker reports the reason on the second line.
    let line: String = text.lines().filter(|line| !line.is_empty()).take(2).collect();
    Some(if line.is_empty() { "an assertion".into() } else { line.chars().take(100).collect() })
}
