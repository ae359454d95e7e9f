//! `pontoon doctor` and `pontoon slow`. The servers do the diagnosis; this module prints it.

use std::time::{Duration, Instant};

use pontoon_admin::{Cause, Diagnosis, MemberRole, Problem, SlowReport, SlowRequest};
use pontoon_cli_support::{
    args::CallArgs,
    remote::{
        client::Patience,
        shards::{self, Shard},
    },
    terminal::{
        failure::{FAILED, Failure},
        output,
    },
};
use serde_json::{Value as Json, json};

use super::{admin_client::AdminClient, examination, metadata};
use crate::args::{DoctorArgs, SlowArgs};

pub fn doctor(args: DoctorArgs) -> Result<(), Failure> {
    let shards = find_shards(&args.call)?;
    let exams = shards::in_parallel(&shards, |shard| examine(shard, &args));
    let mut text = String::new();
    let mut is_well = true;
    let mut answering = Vec::new();
    let mut problems = Vec::new();
    let mut unprotected = Vec::new();
    for (shard, exam) in shards.iter().zip(exams) {
        match exam {
            Ok((report, diagnosis)) => {
                text += &report;
                is_well &= diagnosis.problems.iter().all(|problem| problem.is_past);
                if diagnosis.members.iter().all(|member| member.role != MemberRole::Standby) {
                    unprotected.push(no_standby(shard, &diagnosis));
                }
                answering.push(shard.clone());
            }
            Err(failure) if shard.is_unsharded() => return Err(failure),
            Err(failure) => problems.push(Problem::new(
                Cause::SilentShard,
                format!(
                    "Shard {} has no quorum, so requests for slots {} are failing ({failure}).",
                    shard.id(),
                    shard.slots
                ),
                "pontoon status",
            )),
        }
    }
    problems.extend(metadata::examine(&answering));
    // Include the address, as the servers' advice does, so that the suggested command doesn't reach
    // another cluster on the default ports.
    if let Some(server) = answering.first().and_then(|shard| shard.servers.first()) {
        problems
            .iter_mut()
            .for_each(|problem| problem.command = format!("PONTOON_SERVERS={server} {}", problem.command));
    }
    if unprotected.len() < answering.len() {
        problems.extend(unprotected);
    }
    text += &match args.json && shards.len() > 1 {
        true => format!("{}\n", json!({ "shard": null, "problems": problems })),
        false => describe_problems(&problems),
    };
    output::write_result(&[text.as_bytes()])?;
    if is_well && problems.is_empty() { Ok(()) } else { Err(Failure::silent(FAILED)) }
}

/// Reports a shard without a standby, such as the child of a split.
fn no_standby(shard: &Shard, diagnosis: &Diagnosis) -> Problem {
    let sentence = format!(
        "Shard {} has no standby, so the standbys of the other shards lack slots {}: add one.",
        shard.id(),
        shard.slots
    );
    let contact = diagnosis.members.first().map_or("HOST:PORT", |member| &member.peer);
    Problem::new(Cause::NoStandby, sentence, format!("pontoon serve --standby --join {contact} ..."))
}

/// Returns the report of one shard, with its diagnosis.
fn examine(shard: &Shard, args: &DoctorArgs) -> Result<(String, Diagnosis), Failure> {
    /// Short, because without a leader no server can say whether an import is open.
    const IMPORT_TIMEOUT: Duration = Duration::from_secs(2);
    let diagnosis = examination::examine(&shard.servers, &shard.access, args.call.timeout.0)?;
    let Diagnosis { seconds, health, problems, .. } = &diagnosis;
    let has_problems = problems.iter().any(|problem| !problem.is_past);
    let text = match &problems[..] {
        _ if args.json => return Ok((json_line(shard, json!(diagnosis)), diagnosis)),
        [] => format!("no problems in the last {}\n", age(*seconds)),
        current if has_problems => describe_problems(current),
        past => format!("no current problems. Earlier:\n{}", describe_problems(past)),
    };
    let import = AdminClient::of_shard(shard, IMPORT_TIMEOUT.min(args.call.timeout.0)).import_note();
    let check = diagnosis.consistency.as_ref().map(|check| format!("{check}\n")).unwrap_or_default();
    Ok((shard.label(&format!("{text}{check}{import}{health}\n")), diagnosis))
}

pub fn slow(args: SlowArgs) -> Result<(), Failure> {
    let shards = find_shards(&args.call)?;
    let texts = shards::in_parallel(&shards, |shard| {
        let mut cluster = AdminClient::of_shard(shard, args.call.timeout.0);
        let report: SlowReport = cluster.ask(&["PONTOON", "SLOW"], Patience::Request)?;
        Ok(if args.json {
            json_line(shard, json!(report))
        } else {
            shard.label(&describe_report(&report, args.slowest))
        })
    });
    output::write_result(&texts.iter().flatten().map(String::as_bytes).collect::<Vec<_>>())?;
    shards::all_of(&shards, texts).map(drop)
}

/// Finds the shards for a read-only command, without requiring the servers to agree on a cluster
/// id.
fn find_shards(args: &CallArgs) -> Result<Vec<Shard>, Failure> {
    shards::find(&args.client.servers, &args.client.access()?, Instant::now() + args.timeout.0)
}

/// Formats `object` as one line of JSON, adding a `shard` field in a sharded cluster.
pub fn json_line(shard: &Shard, mut object: Json) -> String {
    if let Some(fields) = object.as_object_mut().filter(|_| !shard.is_unsharded()) {
        fields.insert("shard".to_string(), shard.id().0.number().into());
    }
    format!("{object}\n")
}

pub fn describe_problems<'a>(problems: impl IntoIterator<Item = &'a Problem>) -> String {
    problems.into_iter().map(|problem| format!("{}\n  $ {}\n", problem.sentence, problem.command)).collect()
}

fn describe_report(report: &SlowReport, wants_slowest: bool) -> String {
    let shown = if wants_slowest { &report.slowest } else { &report.requests };
    let mut text: String = shown.iter().rev().map(describe_request).collect();
    if text.is_empty() {
        text.push_str("no slow requests\n");
    }
    if let Some(slowest) = report.slowest.first()
        && shown.iter().all(|request| request.time_us < slowest.time_us)
    {
        let age = age(slowest.age_ms / 1000);
        let ms = slowest.time_us / 1000;
        text.push_str(&format!("{age} ago, a request took {ms} ms: use --slowest to see it\n"));
    }
    // A single user is no news.
    if let users @ [_, _, ..] = &report.load.busiest_users()[..] {
        let times =
            users.iter().take(3).map(|(user, usage)| format!("{user} {} ms", usage.execution_us() / 1000));
        let times = times.collect::<Vec<_>>().join(", ");
        text.push_str(&format!(
            "most execution time in the last {} s, by user: {times}\n",
            report.load_seconds
        ));
    }
    text.extend(
        report
            .silent
            .iter()
            .map(|server| format!("server {server} didn't respond, so its requests are missing\n")),
    );
    text
}

fn describe_request(request: &SlowRequest) -> String {
    /// Longer requests are truncated, so that the cause stays on the screen.
    const REQUEST_CHARS_MAX: usize = 48;
    /// A script's source is truncated first, so that its keys fit.
    const SCRIPT_CHARS_MAX: usize = 12;
    let truncate = |text: &mut String, chars_max| {
        if let Some((end, _)) = text.char_indices().nth(chars_max) {
            text.replace_range(end.., "...");
        }
    };
    let mut words = vec![request.command.clone()];
    words.extend(request.arguments.iter().flatten().cloned());
    if let Some(script) = words.get_mut(1).filter(|_| request.command.starts_with("EVAL")) {
        truncate(script, SCRIPT_CHARS_MAX);
    }
    let mut words = words.join(" ");
    truncate(&mut words, REQUEST_CHARS_MAX);
    let origin = match (&request.user, request.database) {
        (Some(user), Some(database)) => format!(" (user {user}, database {database})"),
        (None, Some(database)) => format!(" (database {database})"),
        (_, None) => String::new(),
    };
    let age = age(request.age_ms / 1000);
    let ms = request.time_us / 1000;
    let cause_ms = request.cause_us / 1000;
    format!("{age:>7} ago {ms:>5} ms  {words}: {cause_ms} ms {}{origin}\n", request.cause)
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
        let json = r#"{"server": 1, "commands": {}, "silent": [3], "slowest": [], "requests": [{
            "server": 1, "stages_us": {}, "age_ms": 4000, "time_us": 412000, "command": "SET",
            "arguments": ["cart:81", "x"], "cause": "fsync on server 1", "cause_us": 398000}]}"#;
        let expected = "    4 s ago   412 ms  SET cart:81 x: 398 ms fsync on server 1\n\
            server 3 didn't respond, so its requests are missing\n";
        assert_eq!(describe_report(&serde_json::from_str(json).unwrap(), false), expected);
    }
}
