//! Compares the clocks of the source and the cluster, because expiry times are copied as they are.

use std::collections::BTreeMap;

use pontoon_cli_support::{remote::import::text, terminal::failure::Failure};

use super::cluster::ImportClient;
use crate::{
    reader::Reader,
    source::{Source, product::info_fields},
};

const SECONDS_MAX: i64 = 5;

/// Describes a difference that would shorten or extend TTLs. Redis before 6.2 doesn't show its time.
pub(super) fn difference(source: &Source, cluster: &mut ImportClient) -> Result<Option<String>, Failure> {
    let mut reader = Reader::of_source(source)?;
    let mut own = || cluster.call(&["INFO", "server"]).map(|info| seconds(&info_fields(&text(info))));
    // With a reading on either side, a slow reply can't pass for a difference.
    let (Some(before), Some(theirs), Some(after)) = (own()?, seconds(&reader.info("server")?), own()?) else {
        return Ok(None);
    };
    let (seconds, direction, effect) = match (before - theirs, theirs - after) {
        (behind, _) if behind > SECONDS_MAX => (behind, "behind", "early"),
        (_, ahead) if ahead > SECONDS_MAX => (ahead, "ahead of", "late"),
        _ => return Ok(None),
    };
    Ok(Some(format!(
        "the clock of {source} is {seconds} s {direction} the cluster's, so its keys would expire that much too \
         {effect}: correct the wrong clock and wait for the affected keys to be renewed"
    )))
}

fn seconds(info: &BTreeMap<String, String>) -> Option<i64> {
    Some(info.get("server_time_usec")?.parse::<i64>().ok()? / 1_000_000)
}
