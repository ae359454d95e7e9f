//! The configurations that the search has visited (Lowe 2017), with one more rule.
//!
//! An operation of unknown outcome need not take effect. If two configurations differ only in the
//! number of such operations, the configuration with fewer can reach everything that the other one
//! can. So once it has been visited, the other one counts as visited, too.

use std::{
    collections::HashMap,
    hash::{BuildHasherDefault, Hasher},
};

/// Sorted `(class, count)` pairs: how many operations of each class the search has taken. Counts of
/// zero are left out.
type Usage = Vec<(usize, usize)>;

/// A set of configurations, of about 40 bytes each.
#[derive(Default)]
pub(super) struct Visited {
    /// For each configuration's hash, which doesn't cover its usage: the latest entry in `entries`.
    last: HashMap<u128, u32, BuildHasherDefault<Identity>>,
    /// Each entry has the index of a usage in `usages`, and the index of the previous entry of the
    /// same configuration.
    entries: Vec<(u32, Option<u32>)>,
    /// For each hash of a usage: its index in `usages`.
    usage_numbers: HashMap<u128, u32, BuildHasherDefault<Identity>>,
    usages: Vec<Usage>,
}

impl Visited {
    /// Adds a configuration. Returns `false` if it already counts as visited. `used[c]` counts the
    /// taken operations of class `c`. `usage_hash` is the hash of `used`.
    pub(super) fn insert(&mut self, configuration: u128, usage_hash: u128, used: &[usize]) -> bool {
        let number = self.usage_number(usage_hash, used);
        let previous = self.last.get(&configuration).copied();
        let mut at = previous;
        while let Some(index) = at {
            let (other, before) = self.entries[index as usize];
            if other == number || is_within(&self.usages[other as usize], used) {
                return false;
            }
            at = before;
        }
        let index = u32::try_from(self.entries.len()).expect("fewer than 2^32 steps are taken");
        self.entries.push((number, previous));
        self.last.insert(configuration, index);
        true
    }

    fn usage_number(&mut self, usage_hash: u128, used: &[usize]) -> u32 {
        let next = u32::try_from(self.usages.len()).expect("fewer than 2^32 steps are taken");
        let number = *self.usage_numbers.entry(usage_hash).or_insert(next);
        if number == next {
            self.usages.push(used.iter().copied().enumerate().filter(|(_, count)| *count > 0).collect());
        }
        number
    }
}

fn is_within(usage: &Usage, used: &[usize]) -> bool {
    usage.iter().all(|&(class, count)| count <= used[class])
}

/// A hasher for numbers that are hashes already.
#[derive(Default)]
struct Identity(u64);

impl Hasher for Identity {
    fn finish(&self) -> u64 {
        self.0
    }

    fn write(&mut self, bytes: &[u8]) {
        for &byte in bytes {
            self.0 = self.0.rotate_left(8) ^ u64::from(byte);
        }
    }

    fn write_u128(&mut self, number: u128) {
        self.0 = number as u64;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_dominated_configuration_counts_as_visited() {
        let mut visited = Visited::default();
        assert!(visited.insert(1, 10, &[1, 0, 2]));
        assert!(!visited.insert(1, 10, &[1, 0, 2]));
        assert!(!visited.insert(1, 11, &[1, 1, 2]));
        assert!(visited.insert(1, 12, &[2, 0, 1]));
        assert!(visited.insert(1, 13, &[0, 0, 0]));
        assert!(!visited.insert(1, 14, &[0, 7, 0]));
        assert!(visited.insert(2, 11, &[1, 1, 2]));
    }
}
