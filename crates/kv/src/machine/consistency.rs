//! The consistency check, with which replicas compare their data in the background.
//!
//! A *pass* covers the whole state in *rounds*. The leader begins a round with a log entry. Each
//! member hashes the next key range as of that entry, and proposes its [`Digest`]. The state
//! machine compares the digests, so the verdict survives restarts and elections, and even a
//! diverged member reaches it.
//!
//! ```text
//!  Begin ─► Report from each member ─┬─ equal ─────► the next range
//!                                    └─ different ─► a Mismatch, and the next range
//! ```
//!
//! See `docs/internals/design/consistency.md`.

mod codec;
pub mod listing;
mod mismatch;

use bytes::Bytes;

pub use self::mismatch::{Mismatch, Reference};
use super::split;
use crate::{
    ClusterTime, ConfState, Database, DecodeError, Encoding, Index, Members, NodeId, Outcome, Reader,
    Refusal, Reply, StoreError,
    data::{counts::Counts, overlay::Overlay},
    store::{
        layout::{CONSISTENCY, SYSTEM, corrupt, system_key},
        state_hash::StateHash,
    },
};

/// Each record counts as this many more bytes, because small ones take longer to find than to hash.
const RECORD_OVERHEAD_BYTES: u64 = 256;

/// A step of the consistency check, for [`Change::Check`](crate::Change). A step that names any
/// round but the latest has no effect, so duplicates are harmless.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Step {
    /// Begins the next round.
    Begin {
        /// The [index](Round::index) of the latest round.
        after: Index,
        /// The approximate size of the range to hash.
        bytes: u64,
    },
    /// Adds a member's digest to a round, which ends once all members have reported.
    Report(Index, Box<Digest>),
    /// Ends a round without the missing digests.
    End(Index),
    /// Reports that a member has installed a snapshot. A copy of a suspect is a suspect too.
    Copy {
        /// The snapshot's sender.
        from: NodeId,
        /// The member that has installed it.
        to: NodeId,
    },
    /// Has every member pin a view for a [listing]. The reply is this entry's index.
    Compare,
    /// Ends the mismatch, on the operator's word.
    Dismiss,
    /// Makes this voter's data the [`Reference`] for the rest of the mismatch.
    Trust(NodeId),
}

/// One member's summary of a key range.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Digest {
    /// The member that has hashed the range.
    pub node: NodeId,
    /// The estimated size of the member's whole state, counted like the size of a range.
    pub state_bytes: u64,
    /// The hash of the range's records, computed like [`state_hash`](crate::state_hash()).
    pub hash: u128,
    /// The first store key after the range. Empty if the range reaches the end of the state.
    pub next: Bytes,
}

/// The progress and the findings of the consistency check.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct Consistency {
    /// The latest round. Its index is 0 until the first one begins.
    pub round: Round,
    /// The pass in progress, or `None` between two passes.
    pub pass: Option<Pass>,
    /// The latest pass in which a quorum has compared every range.
    pub last_pass: Option<Pass>,
    /// The entry of the latest [`Step::Compare`], or 0.
    pub compared: Index,
    mismatch: Mismatch,
}

/// The comparison of one key range.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct Round {
    /// The log entry that began the round, and whose state is compared.
    pub index: Index,
    /// The time of that entry.
    pub began: ClusterTime,
    /// Whether the round is waiting for digests.
    pub is_open: bool,
    /// The approximate size of the range.
    pub bytes: u64,
    /// The first store key of the range. After the round, the first key of the next range.
    from: Bytes,
    digests: Vec<Digest>,
}

/// A sequence of rounds that covers the whole state.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct Pass {
    /// The time of the first round.
    pub began: ClusterTime,
    /// The time of the latest completed round.
    pub ended: ClusterTime,
    /// The largest [`Digest::state_bytes`] of the first completed round.
    pub state_bytes: u64,
    /// The total size of the completed rounds.
    pub hashed_bytes: u64,
    /// The members that have missed a round, for example because they were down.
    pub absent: Vec<NodeId>,
    /// The members that have differed in a round, or have copied a suspect.
    differing: Vec<NodeId>,
}

/// A round's key range on a view of the state, from [`Machine::range_to_hash`](crate::Machine).
#[derive(Debug)]
pub struct Range<R> {
    view: R,
    round: Index,
    from: Bytes,
    bytes: u64,
}

impl<R: Reader> Range<R> {
    /// Hashes the range, and returns the step that this member should propose.
    ///
    /// # Errors
    ///
    /// Returns an error if the view can't be read. The replica must stop.
    pub fn report(self, node: NodeId) -> Result<Step, StoreError> {
        let mut hash = StateHash::new();
        let mut bytes = 0;
        let mut next = Bytes::new();
        self.view.scan(&self.from, &[], &mut |key, record| {
            if bytes > self.bytes {
                next = Bytes::copy_from_slice(&key);
                return false;
            }
            bytes += RECORD_OVERHEAD_BYTES + (key.len() + record.len()) as u64;
            hash.pair(&key, &record);
            true
        })?;
        let mut state_bytes = 0_u64;
        for database in Database::all() {
            let Counts { bytes, keys, expires, .. } = Counts::load(&self.view, database)?;
            let overhead = keys.saturating_add(expires).saturating_mul(RECORD_OVERHEAD_BYTES);
            state_bytes = state_bytes.saturating_add(bytes).saturating_add(overhead);
        }
        Ok(Step::Report(self.round, Box::new(Digest { node, state_bytes, hash: hash.digest(), next })))
    }
}

impl Digest {
    fn agrees_with(&self, other: &Digest) -> bool {
        self.hash == other.hash && self.next == other.next
    }
}

impl Round {
    /// Whether the round is waiting for this member's digest.
    pub fn awaits(&self, node: NodeId) -> bool {
        self.is_open && self.digests.iter().all(|digest| digest.node != node)
    }

    pub(super) fn range<R>(&self, view: R) -> Range<R> {
        Range { view, round: self.index, from: self.from.clone(), bytes: self.bytes }
    }
}

impl Members {
    /// The unresolved mismatch among the current members, if there is one.
    pub fn mismatch(&self) -> Option<Mismatch> {
        let mut mismatch = self.consistency.mismatch.clone();
        mismatch.suspects.retain(|node| self.get(*node).is_some());
        if mismatch.trusted().is_some_and(|node| self.get(node).is_none()) {
            mismatch.reference = Reference::Quorum;
        }
        (!mismatch.suspects.is_empty()).then_some(mismatch)
    }

    /// Whether this member is a suspect in the [mismatch](Members::mismatch).
    pub fn is_suspect(&self, node: NodeId) -> bool {
        self.consistency.mismatch.suspects.contains(&node) && self.get(node).is_some()
    }

    pub(super) fn check(&mut self, step: &Step, membership: &ConfState, state: &mut Overlay<'_>) -> Outcome {
        if !self.limits.level.rules().consistency_check {
            return Outcome::Refused(Refusal::NotUpgraded);
        }
        let mut check =
            Consistency { mismatch: self.mismatch().unwrap_or_default(), ..self.consistency.clone() };
        let index = state.entry.index();
        let mut outcome = Outcome::Done;
        match *step {
            Step::Begin { after, bytes } if after == check.round.index => {
                let began = state.entry.now();
                let from = check.round.from;
                check.round = Round { index, began, is_open: true, from, bytes, digests: Vec::new() };
                check.pass.get_or_insert(Pass { began, ..Pass::default() });
            }
            Step::Report(round, ref digest)
                if round == check.round.index && check.round.awaits(digest.node) =>
            {
                check.round.digests.push(Digest::clone(digest));
                if !self.iter().any(|(node, _)| check.round.awaits(node)) {
                    check.end_round(self, membership);
                }
            }
            Step::End(round) if round == check.round.index && check.round.is_open => {
                check.end_round(self, membership);
            }
            Step::Copy { from, to } if self.is_suspect(from) => {
                check.mismatch.add_copy(to);
                if let Some(pass) = &mut check.pass {
                    include(&mut pass.differing, [to]);
                }
            }
            Step::Compare => {
                check.compared = index;
                outcome = Outcome::Reply(Reply::Integer(index.0.cast_signed()));
            }
            Step::Dismiss if !check.mismatch.suspects.is_empty() => {
                check.mismatch = Mismatch::default();
                check.abandon_pass();
            }
            Step::Trust(_) if check.mismatch.suspects.is_empty() => {
                return Outcome::Refused(Refusal::NoMismatch);
            }
            Step::Trust(node) => {
                if !membership.voters.contains(&node) || self.get(node).is_none_or(|member| member.leaving) {
                    return Outcome::Refused(Refusal::NotAVoter);
                }
                check.mismatch.trust(node, self);
                check.abandon_pass();
            }
            _ => return Outcome::Done,
        }
        state.put(system_key(CONSISTENCY, b""), Some(check.encode()));
        self.consistency = check;
        // A split would delete half of the keys from what may be the only correct copy.
        if self.split.is_some() && self.mismatch().is_some() {
            split::set(None, self, state);
        }
        outcome
    }
}

impl Consistency {
    pub(super) fn load(reader: &dyn Reader) -> Result<Consistency, StoreError> {
        match reader.get(&[SYSTEM, CONSISTENCY])?.map(Consistency::decode) {
            // Version 1 was never released, and the next pass finds again whatever it held.
            None | Some(Err(DecodeError::Version { found: 1, .. })) => Ok(Consistency::default()),
            Some(decoded) => decoded.map_err(|error| corrupt("the consistency record", error)),
        }
    }

    /// Whether the members need a view of the state at this entry, so that a batch must end there.
    pub(super) fn needs_view_at(&self, index: Index) -> bool {
        self.round.index == index || self.compared == index
    }

    /// Compares the digests of an open round. If no quorum has reported, the range is repeated.
    fn end_round(&mut self, members: &Members, membership: &ConfState) {
        self.round.is_open = false;
        let mut digests = std::mem::take(&mut self.round.digests);
        digests.retain(|digest| members.get(digest.node).is_some());
        let has_reported = |node| digests.iter().any(|digest| digest.node == node);
        if !membership.is_quorum(has_reported) {
            return;
        }
        let pass = self.pass.get_or_insert_default();
        if pass.hashed_bytes == 0 {
            pass.state_bytes = digests.iter().map(|digest| digest.state_bytes).max().unwrap_or(0);
        }
        pass.hashed_bytes = pass.hashed_bytes.saturating_add(self.round.bytes);
        pass.ended = self.round.began;
        include(&mut pass.absent, members.iter().map(|(node, _)| node).filter(|node| !has_reported(*node)));
        include(&mut pass.differing, self.mismatch.compare(self.round.index, &digests, membership));
        for nodes in [&mut pass.absent, &mut pass.differing] {
            nodes.retain(|node| members.get(*node).is_some());
        }
        // The shortest range ends where all members have been compared.
        let ends = digests.into_iter().map(|digest| digest.next).filter(|next| !next.is_empty());
        self.round.from = ends.min().unwrap_or_default();
        if self.round.from.is_empty() {
            self.mismatch.end_pass(pass, members, membership);
            self.last_pass = self.pass.take();
        }
    }

    /// Discards the pass in progress, whose findings predate the operator's decision.
    fn abandon_pass(&mut self) {
        self.round = Round { index: self.round.index, began: self.round.began, ..Round::default() };
        self.pass = None;
    }
}

/// Adds nodes to a sorted set.
fn include(set: &mut Vec<NodeId>, nodes: impl IntoIterator<Item = NodeId>) {
    set.extend(nodes);
    set.sort_unstable();
    set.dedup();
}
