//! Commands that apply to all shards: `config`, `upgrade`, `reset-clock` and `each`.

use std::{
    io,
    time::{Duration, Instant},
};

use pontoon_admin::{Archiver, ServerStatus, Upgrade, name_servers};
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
use pontoon_resp::{Reply, cluster::ShardId};

use super::cluster::{AdminClient, shards_to_change};
use crate::{
    args::{ConfigArgs, EachArgs},
    config::parse_setting,
};

/// How long a newly started server may take to announce its version to the others.
const ANNOUNCEMENT_TIME: Duration = Duration::from_secs(3);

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
            let is_flags = setting.unit() == pontoon_kv::Unit::Events;
            let value = if is_flags { setting.format(value) } else { setting.to_config(value) };
            cluster.call(&["CONFIG", "SET", setting.name(), &value])?;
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
    let names: Vec<_> =
        shared.map(Setting::name).chain(["dbN-bytes-max", "dbN-eviction", "dbN-reads"]).collect();
    let choices = format!("use one of {}, or upgrade this binary if the servers are newer", names.join(", "));
    let advice = Setting::advice_for(name).unwrap_or(&choices);
    Failure::new(format_args!("the cluster has no setting {name:?}: {advice}"))
}

/// Raises the cluster's feature level to the highest level that all servers support.
pub fn upgrade(args: CallArgs) -> Result<(), Failure> {
    // An upgrade can't be undone, so no shard starts until all of them have been checked.
    let mut refusals = run_in_shards(&args, None, |cluster| check_members(cluster).map(|()| String::new()))?;
    refusals.retain(|(_, checked)| checked.is_err());
    if !refusals.is_empty() {
        return report(refusals, false);
    }
    in_all_shards(&args, None, |cluster| {
        let announced_by = Instant::now() + ANNOUNCEMENT_TIME;
        let level = cluster.wait_until(|cluster| {
            let status = cluster.status()?;
            if status.upgrade == Upgrade::Ready {
                check_archivers(&status, cluster)?;
                cluster.call(&["PONTOON", "UPGRADE"])?;
            }
            let ServerStatus { feature_level, upgrade, .. } = cluster.status()?;
            let servers = match upgrade {
                Upgrade::None => return Ok(feature_level),
                Upgrade::Ready => return Err(Unmet::Because("the feature level hasn't changed yet".into())),
                Upgrade::WaitsFor { servers } => name_servers(&servers),
                Upgrade::Unknown => {
                    let reason = "this binary is too old to finish the upgrade: run the servers' version";
                    return Err(Failure::new(reason).into());
                }
            };
            let reason = format!(
                "not all servers are running the new version: start it on {servers}, or remove any \
                 dead servers (`pontoon remove-server ID`)"
            );
            Err(if Instant::now() < announced_by {
                Unmet::Because(reason)
            } else {
                Failure::new(reason).into()
            })
        })?;
        Ok(format!("the cluster is at feature level {level}, the highest that its servers support\n"))
    })
}

/// Fails if an upgrade is pending and a member is down. Its record only shows that it once started
/// the new version, which may be the very reason why it's down.
fn check_members(cluster: &mut AdminClient) -> Result<(), Failure> {
    let ServerStatus { upgrade, members, .. } = cluster.status()?;
    if upgrade == Upgrade::None {
        return Ok(());
    }
    let rows = ask_all(members.iter().map(|member| member.client.clone()).collect(), cluster.access());
    // Only the peer port of a standby has to be reachable from this region.
    let health = cluster.health();
    let down = members.iter().zip(rows).filter_map(|(member, (_, answer))| {
        let is_up = answer.is_ok_and(|status| status.node_id == member.id)
            || health.standby(member.id).is_some_and(|standby| standby.is_responsive);
        (!is_up).then_some(member.id)
    });
    match &down.collect::<Vec<_>>()[..] {
        [] => Ok(()),
        down => Err(Failure::new(format_args!(
            "nothing was changed, because {} didn't respond, and you can't roll back after an upgrade: start \
             every server, or remove the dead ones (`pontoon remove-server ID`)",
            name_servers(down)
        ))),
    }
}

/// Fails if a running archiver doesn't support the next feature level. All members are asked,
/// because a server that has just restarted doesn't know the archivers yet.
fn check_archivers(status: &ServerStatus, cluster: &AdminClient) -> Result<(), Failure> {
    let rows = ask_all(status.members.iter().map(|member| member.client.clone()).collect(), cluster.access());
    let archivers = info::answers(&rows).flat_map(|(_, other)| &other.archivers).chain(&status.archivers);
    let next = status.feature_level + 1;
    match Archiver::name_all(archivers.filter(|archiver| archiver.feature_level_max < next)) {
        None => Ok(()),
        Some(names) => Err(Failure::new(format_args!(
            "didn't enable feature level {next}, because the {names} could no longer make base backups: \
             restart every archiver with the new version, and try again 15 seconds later"
        ))),
    }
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
        let unreadable =
            |error| Failure::new(format_args!("cannot read the last argument from stdin: {error}"));
        *last = io::read_to_string(io::stdin()).map_err(unreadable)?;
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

/// Each shard with its output.
type Outcomes = Vec<(Shard, Result<String, Failure>)>;

/// Runs `work` on each shard and prints the output, just once if it's the same for all shards.
fn in_all_shards(
    call: &CallArgs,
    only: Option<ShardId>,
    work: impl Fn(&mut AdminClient) -> Result<String, Failure> + Sync,
) -> Result<(), Failure> {
    let outcomes = run_in_shards(call, only, work)?;
    let agree = outcomes.iter().all(|(_, text)| text.is_ok() && *text == outcomes[0].1);
    report(outcomes, agree)
}

fn run_in_shards(
    call: &CallArgs,
    only: Option<ShardId>,
    work: impl Fn(&mut AdminClient) -> Result<String, Failure> + Sync,
) -> Result<Outcomes, Failure> {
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
                    .report();
            }
            Vec::new()
        });
        new.retain(|shard| outcomes.iter().all(|(done, _)| done.id() != shard.id()));
    }
    Ok(outcomes)
}

fn report(outcomes: Outcomes, agree: bool) -> Result<(), Failure> {
    let texts = outcomes.iter().filter_map(|(shard, text)| Some((shard, text.as_ref().ok()?)));
    let text: String = match agree {
        true => texts.take(1).map(|(_, text)| text.clone()).collect(),
        false => texts.map(|(shard, text)| shard.label(text)).collect(),
    };
    output::write_result(&[text.as_bytes()])?;
    let (shards, results): (Vec<_>, _) = outcomes.into_iter().unzip();
    shards::all_of(&shards, results).map(drop)
}
