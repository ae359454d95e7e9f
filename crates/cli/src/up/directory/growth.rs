//! Plans a larger cluster: where its new shards begin, and which shard each new server joins.

use std::{collections::BTreeSet, iter};

use pontoon_resp::cluster::Slot;

use super::cluster_file::Cluster;

/// Adds servers until each of `count` shards has `size`. Existing servers keep their numbers.
pub(super) fn grow(cluster: &mut Cluster, size: u16, count: usize) {
    let old = cluster.shard_names();
    let new = boundaries(&old, count);
    if count > 1 {
        cluster.shards.resize(cluster.shards.len().max(cluster.size.into()), 0);
        cluster
            .shards
            .extend(old.iter().flat_map(|shard| iter::repeat_n(shard, (size - cluster.size).into())));
        // Number the servers in the order in which they join: the highest shard comes first.
        cluster.shards.extend(new.iter().rev().flat_map(|shard| iter::repeat_n(shard, size.into())));
    }
    cluster.planned.extend(new);
    cluster.size = size;
}

/// Returns the first slots of the new shards needed to reach `count`, spaced as evenly as the
/// existing shards allow.
fn boundaries(old: &BTreeSet<u16>, count: usize) -> Vec<u16> {
    let ends = old.iter().skip(1).chain([&Slot::COUNT]);
    // The first slot and the width of each old shard, and the number of its parts.
    let mut ranges: Vec<_> =
        old.iter().zip(ends).map(|(first, end)| (*first, u32::from(end - first), 1)).collect();
    for _ in old.len()..count {
        let widest =
            ranges.iter_mut().max_by_key(|(_, width, parts)| width / parts).expect("there is a shard 0");
        widest.2 += 1;
    }
    let cuts = |(first, width, parts): (u16, u32, u32)| {
        (1..parts).map(move |part| first + (width * part / parts) as u16)
    };
    ranges.into_iter().flat_map(cuts).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn shards_are_as_even_as_existing_boundaries_allow() {
        assert_eq!(boundaries(&[0].into(), 4), [4096, 8192, 12288]);
        assert_eq!(boundaries(&[0].into(), 3), [5461, 10922]);
        assert_eq!(boundaries(&[0, 4096].into(), 4), [8192, 12288]);
    }
}
