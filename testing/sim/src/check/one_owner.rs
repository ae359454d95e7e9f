//! One owner: each slot belongs to exactly one shard, and a child begins only after its parent has
//! given up the child's slots.

use pontoon_kv::{ClusterId, Index};
use pontoon_resp::cluster::{Slot, SlotRange};

use super::{Violation, ensure};
use crate::world::Disk;

const PROPERTY: &str = "each slot has one owner";

/// Checks the ranges of all shards.
pub(crate) fn check_ranges(mut ranges: Vec<SlotRange>) -> Result<(), Violation> {
    ranges.sort_by_key(|range| range.first);
    let mut next = 0;
    for range in &ranges {
        ensure!(range.first.number() == next, PROPERTY, "the shards have {ranges:?}");
        next = range.last.number() + 1;
    }
    ensure!(next == Slot::COUNT, PROPERTY, "the shards have {ranges:?}");
    Ok(())
}

/// Checks the disk of a new server when the parent commits its split. The parent is about to delete
/// its own copy of the child's keys.
pub(crate) fn check_new_server(disk: &Disk, cut: Index) -> Result<(), Violation> {
    let (state, commit) = (disk.state_index(), disk.log.hard_state.commit);
    ensure!(
        state <= cut && cut <= commit,
        "a child begins with the state at the cut",
        "the cut is entry {cut}, and a new server's disk has the state {state} and the commit {commit}"
    );
    Ok(())
}

/// Checks a child's first entry on a disk. `cut` comes from the committed split, if there is one.
pub(crate) fn check_bootstrap(first: Index, cut: Option<Index>) -> Result<(), Violation> {
    let follows = cut.is_some_and(|cut| first.0 == cut.0 + 1);
    ensure!(follows, PROPERTY, "a child begins with entry {first}, and the committed cut is {cut:?}");
    Ok(())
}

/// Checks the cluster ids of all shards.
pub(crate) fn check_cluster_ids(ids: &[Option<ClusterId>]) -> Result<(), Violation> {
    ensure!(ids.iter().all(|id| id.is_some() && *id == ids[0]), "all shards have one cluster id", "{ids:?}");
    Ok(())
}
