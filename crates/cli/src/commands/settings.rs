//! Commands that apply to all shards: `config`, `reset-clock` and `each`.

use std::{io, time::Instant};

use pontoon_cli_support::{
    args::CallArgs,
    remote::{
        import::fields,
        info::{self, ask_all},
        polling::Unmet,
        shards::{self, Shard},
    },
    terminal::{failure::Failure, output},
};
use pontoon_kv::Setting;
use pontoon_net::input;
use pontoon_resp::{Reply, cluster::ShardId};

use super::{
    admin_client::{AdminClient, shards_to_change},
    client::{request_bytes_max, unreadable_stdin},
};
use crate::{
    args::{ConfigArgs, EachArgs},
    config::parse_setting,
};

/// A reset of the clock is complete once the cluster's time is at most this far ahead.
const REMAINDER_MS: u64 = 1_000;

/// Prints all settings of the cluster, or prints or changes one.
pub fn config(args: ConfigArgs) -> Result<(), Failure> {
    let settings = match &args.name {
        None => Setting::ALL.to_vec(),
        Some(name) => vec![Setting::find(name.as_bytes()).ok_or_else(|| unknown_setting(name))?],
    };
    let value =
        args.value.map(|value| parse_setting(settings[0], &value)).transpose().map_err(Failure::new)?;
    in_all_shards(&args.call, value.map(|_| ShardId::OWNER), |cluster| {
        if let (&[setting], Some(value)) = (&settings[..], value) {
            cluster.call(&["CONFIG", "SET", setting.name(), &setting.to_config(value)])?;
        }
        let values = fields(cluster.call(&["CONFIG", "GET", args.name.as_deref().unwrap_or("*")])?);
        let mut text = String::new();
        for &setting in &settings {
            // A server of an older version may not know the setting.
            if let Some(value) = values.get(setting.name()).and_then(|value| setting.parse_config(value))
                && (args.name.is_some() || setting.is_listed(value))
            {
                text += &format!("{} = {}\n", setting.name(), setting.format(value));
            }
        }
        Ok(text)
    })
}

fn unknown_setting(name: &str) -> Failure {
    let shared = Setting::ALL.into_iter().filter(|setting| setting.database().is_none());
    let names: Vec<_> = shared
        .map(Setting::name)
        .chain(["dbN-bytes-max", "dbN-eviction", "dbN-reads", "dbN-record-expired"])
        .collect();
    let choices = format!("use one of {}, or upgrade this binary if the servers are newer", names.join(", "));
    let advice = Setting::advice_for(name).unwrap_or(&choices);
    Failure::new(format_args!("the cluster has no setting {name:?}: {advice}"))
}

/// Sets the cluster's time back, and waits until the leader has done that.
pub fn reset_clock(args: CallArgs) -> Result<(), Failure> {
    in_all_shards(&args, None, |cluster| {
        cluster.wait_until(|cluster| {
            cluster.call(&["PONTOON", "RESET-CLOCK"])?;
            let members = cluster.members()?.into_iter().map(|member| member.client).collect();
            let rows = ask_all(members, cluster.access());
            let leader = info::leader(rows.iter().filter_map(|(_, info)| info.as_ref().ok()));
            if leader.is_some_and(|leader| leader.clock_ahead_ms <= REMAINDER_MS) {
                return Ok(());
            }
            Err(Unmet::Because("no leader has confirmed the new time".into()))
        })?;
        // This entry follows the correction in the log, so its reply proves that the correction is
        // committed.
        cluster.call(&["PONTOON", "RESET-CLOCK"])?;
        Ok("the cluster time now matches the clocks of most servers\n".to_string())
    })
}

/// Sends any command to each shard.
pub fn each(EachArgs { mut command, only, call }: EachArgs) -> Result<(), Failure> {
    if let Some(last) = command.last_mut().filter(|last| *last == "-") {
        let text = input::read_bytes(input::decode(io::stdin()), request_bytes_max());
        *last = text.and_then(input::utf8).map_err(unreadable_stdin)?;
    }
    let words: Vec<&str> = command.iter().map(String::as_str).collect();
    let done =
        run_in_shards(&call, only.shard, |cluster| cluster.call_for_user(&words).map(|reply| lines(&reply)))?;
    report(done, false)
}

/// Shows a reply as `redis-cli --raw` does: each value on a line.
fn lines(reply: &Reply) -> String {
    match reply {
        Reply::Array(values) if !values.is_empty() => values.iter().map(lines).collect(),
        Reply::Ok => "OK\n".to_string(),
        Reply::Status(text) | Reply::Error(text) => format!("{text}\n"),
        Reply::Integer(number) => format!("{number}\n"),
        Reply::Bytes(text) => format!("{}\n", String::from_utf8_lossy(text).trim_end()),
        _ => "\n".to_string(),
    }
}

/// Each shard with its result.
type Outcomes<T> = Vec<(Shard, Result<T, Failure>)>;

/// Runs `work` on each shard and prints the output, just once if it's the same for all shards.
pub(super) fn in_all_shards(
    call: &CallArgs,
    only: Option<ShardId>,
    work: impl Fn(&mut AdminClient) -> Result<String, Failure> + Sync,
) -> Result<(), Failure> {
    let outcomes = run_in_shards(call, only, work)?;
    let agree = outcomes.iter().all(|(_, text)| text.is_ok() && *text == outcomes[0].1);
    report(outcomes, agree)
}

/// Runs `work` on each shard, and returns the results unless it has failed on any of them.
pub(super) fn ask_all_shards<T: Send>(
    call: &CallArgs,
    work: impl Fn(&mut AdminClient) -> Result<T, Failure> + Sync,
) -> Result<Vec<T>, Failure> {
    let (shards, results): (Vec<_>, _) = run_in_shards(call, None, work)?.into_iter().unzip();
    shards::all_of(&shards, results)
}

fn run_in_shards<T: Send>(
    call: &CallArgs,
    only: Option<ShardId>,
    work: impl Fn(&mut AdminClient) -> Result<T, Failure> + Sync,
) -> Result<Outcomes<T>, Failure> {
    let mut new = shards::narrow(shards_to_change(call)?, only)?;
    let Shard { servers, access, .. } = new[0].clone();
    let mut outcomes = Outcomes::new();
    while !new.is_empty() {
        outcomes.extend(shards::in_parallel(new, |shard| {
            let text = work(&mut AdminClient::of_shard(&shard, call.timeout.0));
            (shard, text)
        }));
        if only.is_some() || outcomes.iter().any(|(_, text)| text.is_err()) {
            break;
        }
        // A shard that was split off meanwhile may lack the change.
        let deadline = Instant::now() + call.timeout.0;
        new = shards::find(&servers, &access, deadline).unwrap_or_else(|reason| {
            // The command may have changed its own user's password.
            if !outcomes[0].0.is_unsharded() {
                let advice = "if a shard was split in the meantime, run the command again";
                Failure::new(format_args!("done, but the shards can't be listed: {reason}; {advice}"))
                    .print();
            }
            Vec::new()
        });
        new.retain(|shard| outcomes.iter().all(|(done, _)| done.id() != shard.id()));
    }
    Ok(outcomes)
}

fn report(outcomes: Outcomes<String>, agree: bool) -> Result<(), Failure> {
    let texts = outcomes.iter().filter_map(|(shard, text)| Some((shard, text.as_ref().ok()?)));
    let text: String = match agree {
        true => texts.take(1).map(|(_, text)| text.clone()).collect(),
        false => texts.map(|(shard, text)| shard.label(text)).collect(),
    };
    output::write_result(&[text.as_bytes()])?;
    let (shards, results): (Vec<_>, _) = outcomes.into_iter().unzip();
    shards::all_of(&shards, results).map(drop)
}
