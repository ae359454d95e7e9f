//! Notices that the files of a Redis Cluster lack a shard.
//!
//! A file doesn't say which slots its shard owned, but only which have keys. A range without keys is
//! suspect if it's as large as a shard would be, or too large to be empty by chance.

use pontoon_resp::cluster::{Slot, SlotRange};

/// How often keys that are spread at random may leave a gap that counts as suspect.
const CHANCE: f64 = 1e-6;

pub(super) struct Coverage {
    has_keys: Vec<bool>,
    /// Whether a file says that it's from a cluster, which Redis does from 7.4 on.
    pub(super) is_of_cluster: bool,
}

impl Coverage {
    pub(super) fn new() -> Coverage {
        Coverage { has_keys: vec![false; Slot::COUNT.into()], is_of_cluster: false }
    }

    pub(super) fn add(&mut self, key: &[u8]) {
        self.has_keys[usize::from(Slot::of(key).number())] = true;
    }

    /// Returns the suspect ranges, given the number of shards that have files.
    pub(super) fn gaps(&self, shards: usize) -> Vec<SlotRange> {
        if !self.is_of_cluster && shards == 1 {
            return Vec::new();
        }
        let all = self.has_keys.len();
        let used = self.has_keys.iter().filter(|has_keys| **has_keys).count() as f64;
        let is_suspect = |len: usize| {
            self.is_of_cluster && len >= all / (shards + 1)
                || used > 0.0 && used * (1.0 - len as f64 / all as f64).powf(used) < CHANCE
        };
        let mut end = 0;
        let gap = |run: &[bool]| {
            end += run.len();
            let range = SlotRange { first: Slot::new(end - run.len())?, last: Slot::new(end - 1)? };
            (!run[0] && is_suspect(run.len())).then_some(range)
        };
        self.has_keys.chunk_by(PartialEq::eq).filter_map(gap).collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn gaps(keys: usize, missing: std::ops::Range<u16>, is_of_cluster: bool, shards: usize) -> usize {
        let mut coverage = Coverage { is_of_cluster, ..Coverage::new() };
        let keys = (0..keys).map(|number| format!("user:{number}"));
        keys.filter(|key| !missing.contains(&Slot::of(key.as_bytes()).number()))
            .for_each(|key| coverage.add(key.as_bytes()));
        coverage.gaps(shards).len()
    }

    #[test]
    fn a_missing_shard_is_told_from_a_cluster_with_few_keys() {
        for keys in [30, 100, 1000, 3000, 10_000, 30_000, 100_000] {
            assert_eq!(gaps(keys, 0..0, true, 3), 0, "{keys}");
            assert_eq!(gaps(keys, 5461..10_923, true, 2), 1, "{keys}");
            assert_eq!(gaps(keys, 5461..10_923, false, 1), 0, "{keys}");
        }
        assert_eq!(gaps(3000, 5461..10_923, false, 2), 1);
        assert_eq!(gaps(30_000, 100..200, true, 10), 1);
    }
}
