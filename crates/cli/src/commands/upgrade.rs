//! `pontoon upgrade`, which raises the feature level of all shards.

use std::collections::BTreeMap;

use pontoon_admin::{Archiver, ServerStatus, Upgrade, name_servers};
use pontoon_cli_support::{
    args::CallArgs,
    remote::{info::ask_all, polling::Unmet},
    terminal::failure::Failure,
};

use super::{
    admin_client::AdminClient,
    settings::{ask_all_shards, in_all_shards},
};

/// Raises every shard to the highest feature level that any server supports, or changes nothing.
pub fn upgrade(args: &CallArgs) -> Result<(), Failure> {
    let levels = ask_all_shards(args, |shard| Ok(Survey::of(shard)?.highest_level()))?;
    let level = levels.into_iter().max().expect("a cluster has a shard");
    // An upgrade can't be undone, so no shard starts until all of them have been checked.
    ask_all_shards(args, |shard| shard.wait_until(|shard| check(shard, level)))?;
    in_all_shards(args, None, |shard| {
        shard.wait_until(|shard| raise(shard, level))?;
        let mut text =
            format!("the cluster is at feature level {level}, the highest that its servers support\n");
        let lagging = await_members(shard, level);
        if !lagging.is_empty() {
            let servers = name_servers(&lagging);
            text += &format!("{servers} must catch up before accepting the new features\n");
        }
        Ok(text)
    })
}

/// The statuses of a shard's responding members, by id. It's never empty.
///
/// The member records aren't enough, because they lag behind a restart with another version.
struct Survey(BTreeMap<u64, ServerStatus>);

impl Survey {
    fn of(shard: &mut AdminClient) -> Result<Survey, Failure> {
        let first = shard.status()?;
        let rows =
            ask_all(first.members.iter().map(|member| member.client.clone()).collect(), shard.access());
        let answers = first.members.iter().zip(rows).filter_map(|(member, (_, answer))| {
            Some((member.id, answer.ok().filter(|status| status.node_id == member.id)?))
        });
        let mut statuses: BTreeMap<_, _> = answers.collect();
        // This server may not have announced its address yet.
        statuses.entry(first.node_id).or_insert(first);
        Ok(Survey(statuses))
    }

    fn newest(&self) -> &ServerStatus {
        self.0.values().max_by_key(|status| status.applied_index).expect("one server has answered")
    }

    fn servers_with(&self, condition: impl Fn(&ServerStatus) -> bool) -> Vec<u64> {
        self.0.values().filter(|status| condition(status)).map(|status| status.node_id).collect()
    }

    /// The highest level that any member supports, even if that member isn't responding.
    fn highest_level(&self) -> u32 {
        let newest = self.newest();
        let recorded = newest.feature_level + u32::from(newest.upgrade != Upgrade::None);
        self.0.values().map(|status| status.feature_level_max).fold(recorded, u32::max)
    }
}

/// Checks that a shard can be raised to `level`, or already has it.
fn check(shard: &mut AdminClient, level: u32) -> Result<(), Unmet> {
    let survey = Survey::of(shard)?;
    let status = survey.newest();
    if status.feature_level >= level {
        return Ok(());
    }
    let unchanged = |reason: &str| format!("nothing was changed, because {reason}");
    if let Some(reason) = obstacle(&survey, shard, level) {
        return Err(Failure::new(unchanged(&reason)).into());
    }
    let awaited = match &status.upgrade {
        Upgrade::Ready if status.leader.is_some() => return Ok(()),
        Upgrade::Ready => "there is no leader".to_string(),
        Upgrade::None => "no server has announced the new version yet".to_string(),
        Upgrade::WaitsFor { servers } => {
            format!("the new version hasn't been announced by {} yet", name_servers(servers))
        }
        Upgrade::Unknown => {
            let reason = "this binary is too old for the upgrade: run the servers' version";
            return Err(Failure::new(unchanged(reason)).into());
        }
    };
    Err(Unmet::Because(unchanged(&awaited)))
}

/// Describes what the operator has to fix before the shard can have `level`.
fn obstacle(survey: &Survey, shard: &mut AdminClient, level: u32) -> Option<String> {
    let status = survey.newest();
    // A member's record only shows that it once started the new version, which may be the very
    // reason why it's down.
    let mut down = Vec::from_iter(status.members.iter().map(|member| member.id));
    down.retain(|id| !survey.0.contains_key(id));
    if !down.is_empty() {
        // Only the peer port of a standby has to be reachable from this region.
        let health = shard.health();
        down.retain(|id| !health.standby(*id).is_some_and(|standby| standby.is_responsive));
    }
    if !down.is_empty() {
        return Some(format!(
            "{} didn't respond, and you can't roll back after an upgrade: start every server, or remove the \
             dead ones (`pontoon remove-server ID`)",
            name_servers(&down)
        ));
    }
    let outdated = survey.servers_with(|status| status.feature_level_max < level);
    if !outdated.is_empty() {
        return Some(format!(
            "not all servers are running the new version: start it on {}",
            name_servers(&outdated)
        ));
    }
    // A server that has just restarted doesn't know the archivers yet.
    let archivers = survey.0.values().flat_map(|status| &status.archivers);
    if let Some(names) = Archiver::name_all(archivers.filter(|archiver| archiver.feature_level_max < level)) {
        return Some(format!(
            "the {names} could no longer make base backups at feature level {level}: restart every archiver \
             with the new version, and try again 15 seconds later"
        ));
    }
    if status.consistency.as_ref().is_some_and(|check| !check.diverged.is_empty()) {
        return Some("the servers' data has diverged: see docs/operations/divergence.md".to_string());
    }
    status
        .is_rejoining
        .then(|| "the shard is still rejoining after a restore: run `pontoon meet`".to_string())
}

/// Raises a shard's level by one, unless it has reached `level`.
fn raise(shard: &mut AdminClient, level: u32) -> Result<(), Unmet> {
    if shard.status()?.feature_level >= level {
        return Ok(());
    }
    let raised = shard.call(&["PONTOON", "UPGRADE"]);
    // If the request was repeated, its second copy was refused for asking too much.
    if shard.status()?.feature_level >= level {
        return Ok(());
    }
    raised?;
    Err(Unmet::Because(format!("the feature level hasn't reached {level} yet: run the command again")))
}

/// Waits until the responding members have applied `level`, because they refuse the new features
/// until then. Returns the members that didn't in time.
fn await_members(shard: &mut AdminClient, level: u32) -> Vec<u64> {
    let mut lagging = Vec::new();
    // The upgrade has succeeded even if this fails.
    let _ = shard.wait_until(|shard| {
        lagging = Survey::of(shard)?.servers_with(|status| status.feature_level < level);
        if lagging.is_empty() { Ok(()) } else { Err(Unmet::Because("a server is lagging".into())) }
    });
    lagging
}
