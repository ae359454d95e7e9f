//! A relay's lanes, one for each shard that it has used.

use std::{iter, mem};

use pontoon_resp::cluster::ShardId;

use super::lane::Lane;

/// A relay's lanes. The **active** lane handles exclusive requests and holds the client's
/// transaction.
///
/// Invariant: there is at most one lane per shard.
#[derive(Debug)]
pub(super) struct Lanes {
    active: Lane,
    others: Vec<Lane>,
}

impl Lanes {
    pub(super) fn new() -> Lanes {
        Lanes { active: Lane::new(ShardId::default()), others: Vec::new() }
    }

    pub(super) fn active(&self) -> &Lane {
        &self.active
    }

    pub(super) fn active_mut(&mut self) -> &mut Lane {
        &mut self.active
    }

    pub(super) fn others(&self) -> &[Lane] {
        &self.others
    }

    pub(super) fn others_mut(&mut self) -> &mut [Lane] {
        &mut self.others
    }

    /// All lanes, starting with the active one.
    pub(super) fn iter(&self) -> impl Iterator<Item = &Lane> {
        iter::once(&self.active).chain(&self.others)
    }

    pub(super) fn iter_mut(&mut self) -> impl Iterator<Item = &mut Lane> {
        iter::once(&mut self.active).chain(&mut self.others)
    }

    /// Returns a shard's lane, which may be new.
    pub(super) fn entry(&mut self, shard: ShardId) -> &mut Lane {
        match self.place(shard) {
            Some(at) => &mut self.others[at],
            None => &mut self.active,
        }
    }

    pub(super) fn activate(&mut self, shard: ShardId) {
        if let Some(at) = self.place(shard) {
            mem::swap(&mut self.active, &mut self.others[at]);
        }
    }

    /// Finds or adds a shard's lane among the others. `None`: it's the active one.
    fn place(&mut self, shard: ShardId) -> Option<usize> {
        if self.active.shard == shard {
            return None;
        }
        self.others.iter().position(|lane| lane.shard == shard).or_else(|| {
            self.others.push(Lane::new(shard));
            Some(self.others.len() - 1)
        })
    }
}
