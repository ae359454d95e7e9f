//! Finds shards whose cluster metadata (users, functions and settings) is out of date.

use pontoon_admin::{Cause, Problem, ServerStatus};
use pontoon_cli_support::remote::{
    info::{Row, answers, ask_all},
    shards::{self, Shard},
};

/// Asks the servers of these shards, and returns their [`problems`].
pub fn examine(shards: &[Shard]) -> Vec<Problem> {
    if shards.iter().all(Shard::is_unsharded) {
        return Vec::new();
    }
    problems(&shards::in_parallel(shards, |shard| ask_all(shard.servers.clone(), &shard.access)))
}

/// Returns a problem for each shard that is behind. Each item of `shards` holds one shard's
/// replies.
pub fn problems<'a>(shards: impl IntoIterator<Item = &'a Vec<Row>>) -> Vec<Problem> {
    let latest = |rows: &'a Vec<Row>| {
        answers(rows).map(|(_, status)| status).max_by_key(|status| status.applied_index)
    };
    let statuses: Vec<&ServerStatus> = shards.into_iter().filter_map(latest).collect();
    let newest = statuses.iter().map(|status| status.metadata_version).max().unwrap_or_default();
    let problem = |status: &ServerStatus| {
        let reason = if status.is_rejoining {
            "was restored, and refuses clients until it receives the current users from another shard"
        } else if status.metadata_version < newest {
            "has outdated users, functions or settings: if this persists, check its peer ports"
        } else {
            return None;
        };
        let sentence = format!("Shard {} {reason}.", status.slots.shard());
        Some(Problem::new(Cause::ShardBehind, sentence, "pontoon meet --servers ITS_SERVER,OTHER_SERVER"))
    };
    statuses.into_iter().filter_map(problem).collect()
}
