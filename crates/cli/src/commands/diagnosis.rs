//! `pontoon doctor` and `pontoon slow`. The servers find the problems and causes.

use std::time::Duration;

use pontoon_cli_support::terminal::{
    failure::{FAILED, Failure},
    output,
};
use pontoon_resp::Reply;
use serde::{Deserialize, de::DeserializeOwned};

use super::cluster::Cluster;
use crate::args::{DoctorArgs, SlowArgs};

/// The reply to `PONTOON DOCTOR`.
#[derive(Deserialize)]
struct Diagnosis {
    server: u64,
    /// Length of the server's history.
    seconds: u64,
    problems: Vec<Problem>,
}

#[derive(Deserialize)]
struct Problem {
    sentence: String,
    command: String,
    is_past: bool,
}

/// The reply to `PONTOON SLOW`.
#[derive(Deserialize)]
struct SlowReport {
    requests: Vec<SlowRequest>,
    slowest: Vec<SlowRequest>,
    silent: Vec<u64>,
}

#[derive(Deserialize)]
struct SlowRequest {
    age_ms: u64,
    time_us: u64,
    command: String,
    arguments: Option<Vec<String>>,
    cause: String,
    cause_us: u64,
}

pub fn doctor(args: DoctorArgs) -> Result<(), Failure> {
    /// Without a leader, no server tells whether an import is open.
    const IMPORT_TIMEOUT: Duration = Duration::from_secs(2);
    let mut cluster = Cluster::observed(args.call)?;
    let (json, diagnosis) = ask::<Diagnosis>(&mut cluster, "DOCTOR")?;
    let Diagnosis { server, seconds, problems } = &diagnosis;
    let text = match &problems[..] {
        _ if args.json => json + "\n",
        [] => format!("no problems in the last {}, as server {server} has seen them\n", age(*seconds)),
        problems if problems.iter().all(|problem| problem.is_past) => {
            let past: String = problems.iter().map(describe_problem).collect();
            format!("no current problems. Earlier, as server {server} has seen it:\n{past}")
        }
        problems => problems.iter().map(describe_problem).collect(),
    };
    output::write_result(&[text.as_bytes()])?;
    if !args.json {
        output::write_result(&[cluster.within(IMPORT_TIMEOUT).import_note().as_bytes()])?;
    }
    if problems.iter().all(|problem| problem.is_past) { Ok(()) } else { Err(Failure::silent(FAILED)) }
}

/// Describes the current problems for `pontoon status`. The text is empty if the user may not ask.
pub fn current_problems(cluster: &mut Cluster) -> String {
    let problems = ask::<Diagnosis>(cluster, "DOCTOR").map(|(_, diagnosis)| diagnosis.problems);
    problems.iter().flatten().filter(|problem| !problem.is_past).map(describe_problem).collect()
}

pub fn slow(args: SlowArgs) -> Result<(), Failure> {
    let (json, report) = ask::<SlowReport>(&mut Cluster::observed(args.call)?, "SLOW")?;
    let text = if args.json { json + "\n" } else { describe_report(&report, args.slowest) };
    output::write_result(&[text.as_bytes()])
}

/// Returns the JSON that a subcommand of `PONTOON` replies with, as text and parsed.
fn ask<T: DeserializeOwned>(cluster: &mut Cluster, subcommand: &str) -> Result<(String, T), Failure> {
    let malformed = || Failure::new(format_args!("the server's reply to PONTOON {subcommand} is malformed"));
    let Reply::Bytes(json) = cluster.call(&["PONTOON", subcommand])? else { return Err(malformed()) };
    let parsed = serde_json::from_slice(&json).map_err(|_| malformed())?;
    Ok((String::from_utf8_lossy(&json).into_owned(), parsed))
}

fn describe_problem(problem: &Problem) -> String {
    format!("{}\n  $ {}\n", problem.sentence, problem.command)
}

fn describe_report(report: &SlowReport, wants_slowest: bool) -> String {
    /// Longer requests are cut, so that the cause stays on the screen.
    const REQUEST_CHARS_MAX: usize = 48;
    let line = |request: &SlowRequest| {
        let words = [&request.command].into_iter().chain(request.arguments.iter().flatten());
        let mut words = words.map(String::as_str).collect::<Vec<_>>().join(" ");
        if let Some((end, _)) = words.char_indices().nth(REQUEST_CHARS_MAX) {
            words.replace_range(end.., "...");
        }
        let (age, ms, cause_ms) =
            (age(request.age_ms / 1000), request.time_us / 1000, request.cause_us / 1000);
        format!("{age:>7} ago {ms:>5} ms  {words}: {cause_ms} ms {}\n", request.cause)
    };
    let shown = if wants_slowest { &report.slowest } else { &report.requests };
    let mut text: String = shown.iter().rev().map(line).collect();
    if text.is_empty() {
        text.push_str("no slow requests\n");
    }
    if let Some(slowest) = report.slowest.first()
        && shown.iter().all(|request| request.time_us < slowest.time_us)
    {
        let (age, ms) = (age(slowest.age_ms / 1000), slowest.time_us / 1000);
        text.push_str(&format!("{age} ago, a request took {ms} ms: --slowest shows it\n"));
    }
    text.extend(
        report
            .silent
            .iter()
            .map(|server| format!("server {server} didn't answer: its requests are missing\n")),
    );
    text
}

fn age(seconds: u64) -> String {
    match seconds {
        ..120 => format!("{seconds} s"),
        120..7_200 => format!("{} min", (seconds + 30) / 60),
        _ => format!("{} h", seconds / 3_600),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_slow_request_is_one_line_with_its_cause() {
        let json = r#"{"silent": [3], "slowest": [], "requests": [{"age_ms": 4000, "time_us": 412000, "command": "SET",
            "arguments": ["cart:81", "x"], "cause": "fsync on server 1", "cause_us": 398000}]}"#;
        let expected = "    4 s ago   412 ms  SET cart:81 x: 398 ms fsync on server 1\n\
            server 3 didn't answer: its requests are missing\n";
        assert_eq!(describe_report(&serde_json::from_str(json).unwrap(), false), expected);
    }
}
