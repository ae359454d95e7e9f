//! The consistency check, with which replicas compare their data in the background.
//!
//! A *pass* covers the whole state in *rounds*. The leader begins a round with a log entry. Each
//! member hashes the next key range as of that entry, and proposes its [`Digest`]. The state
//! machine compares the digests, so the verdict survives restarts and elections, and even a
//! diverged member reaches it.
//!
//! ```text
//!  Begin ─► Report from each member ─┬─ equal ─────► the next range
//!                                    └─ different ─► Mismatch ─► Quarantine, if that is safe
//! ```
//!
//! See `docs/design/consistency.md`.

mod codec;

use bytes::Bytes;

use crate::{
    ClusterTime, ConfState, Encoding, FeatureLevel, Index, Members, NodeId, Outcome, Reader, Refusal,
    StoreError,
    data::overlay::Overlay,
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
    /// Stops a round's [outlier](Round::outlier).
    Quarantine(Index),
}

/// One member's summary of a key range.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Digest {
    /// The member that has hashed the range.
    pub node: NodeId,
    /// The version of the member's binary.
    pub version: Bytes,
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
    /// The member that must stop, and refuse to start again.
    pub quarantined: Option<NodeId>,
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
    /// Set if all members have reported with the same version, a quorum agrees, and this member is
    /// the only suspect.
    pub outlier: Option<NodeId>,
    /// The first store key of the range. After the round, the first key of the next range.
    from: Bytes,
    bytes: u64,
    digests: Vec<Digest>,
}

/// A sequence of rounds that covers the whole state.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct Pass {
    /// The time of the first round.
    pub began: ClusterTime,
    /// The time of the latest completed round.
    pub ended: ClusterTime,
    /// The members that have missed a round, for example because they were down.
    pub absent: Vec<NodeId>,
    /// The members that have failed to agree with a quorum in a round.
    differing: Vec<NodeId>,
}

/// Evidence that members hold different data.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct Mismatch {
    /// The latest log entry at which the states differed.
    pub index: Index,
    /// The members that differed from a quorum. If no quorum agreed, all that took part.
    pub suspects: Vec<NodeId>,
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
    pub fn report(self, node: NodeId, version: &str) -> Result<Step, StoreError> {
        let (mut hash, mut bytes, mut next) = (StateHash::new(), 0, Bytes::new());
        self.view.scan(&self.from, &[], &mut |key, record| {
            if bytes > self.bytes {
                next = Bytes::copy_from_slice(&key);
                return false;
            }
            bytes += RECORD_OVERHEAD_BYTES + (key.len() + record.len()) as u64;
            hash.pair(&key, &record);
            true
        })?;
        let version = Bytes::copy_from_slice(version.as_bytes());
        Ok(Step::Report(self.round, Box::new(Digest { node, version, hash: hash.digest(), next })))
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
    /// The unresolved mismatch, if there is one. A suspect is cleared when it has been removed, or
    /// has agreed with a quorum for a whole pass. There is none while the check is turned off.
    pub fn mismatch(&self) -> Option<Mismatch> {
        let mut mismatch = self.consistency.mismatch.clone();
        mismatch.suspects.retain(|node| self.get(*node).is_some());
        (!mismatch.suspects.is_empty() && self.limits.check_rate > 0).then_some(mismatch)
    }

    pub(super) fn check(&mut self, step: &Step, membership: &ConfState, state: &mut Overlay<'_>) -> Outcome {
        if self.limits.level < FeatureLevel::SEARCH {
            return Outcome::Refused(Refusal::Level);
        }
        let nodes: Vec<NodeId> = self.iter().map(|(node, _)| node).collect();
        let check = &mut self.consistency;
        match *step {
            Step::Begin { after, bytes } if after == check.round.index => {
                let (index, began, from) = (state.entry.index(), state.entry.now(), check.round.from.clone());
                check.round = Round { index, began, is_open: true, from, bytes, ..Round::default() };
                check.pass.get_or_insert(Pass { began, ..Pass::default() });
            }
            Step::Report(round, ref digest)
                if round == check.round.index && check.round.awaits(digest.node) =>
            {
                check.round.digests.push(Digest::clone(digest));
                if !nodes.iter().any(|node| check.round.awaits(*node)) {
                    check.end_round(&nodes, membership);
                }
            }
            Step::End(round) if round == check.round.index => check.end_round(&nodes, membership),
            Step::Quarantine(round) if round == check.round.index && check.round.outlier.is_some() => {
                check.quarantined = check.round.outlier.take();
            }
            _ => return Outcome::Done,
        }
        state.put(system_key(CONSISTENCY, b""), Some(check.encode()));
        Outcome::Done
    }
}

impl Consistency {
    pub(super) fn load(reader: &dyn Reader) -> Result<Consistency, StoreError> {
        let Some(record) = reader.get(&[SYSTEM, CONSISTENCY])? else { return Ok(Consistency::default()) };
        Consistency::decode(record).map_err(|error| corrupt("the consistency record", error))
    }

    /// Compares the digests of an open round. If no quorum has reported, the range is repeated.
    fn end_round(&mut self, nodes: &[NodeId], membership: &ConfState) {
        self.round.is_open = false;
        let mut digests = std::mem::take(&mut self.round.digests);
        digests.retain(|digest| nodes.contains(&digest.node));
        let has_reported = |node| digests.iter().any(|digest| digest.node == node);
        if digests.is_empty() || !membership.is_quorum(has_reported) {
            return;
        }
        let agrees = |node, with: &Digest| {
            digests.iter().any(|own| own.node == node && own.hash == with.hash && own.next == with.next)
        };
        let majority = digests.iter().find(|digest| membership.is_quorum(|node| agrees(node, digest)));
        let differs = |node| has_reported(node) && majority.is_none_or(|digest| !agrees(node, digest));
        if nodes.iter().any(|node| differs(*node)) {
            let suspects = select(nodes, |node| differs(node) || self.mismatch.suspects.contains(&node));
            let is_uniform = digests.iter().all(|digest| digest.version == digests[0].version);
            if let [only] = suspects[..]
                && is_uniform
                && digests.len() == nodes.len()
            {
                self.round.outlier = Some(only);
            }
            self.mismatch = Mismatch { index: self.round.index, suspects };
        }
        let pass = self.pass.get_or_insert_default();
        pass.ended = self.round.began;
        pass.absent = select(nodes, |node| !has_reported(node) || pass.absent.contains(&node));
        pass.differing = select(nodes, |node| differs(node) || pass.differing.contains(&node));
        self.round.from = majority.unwrap_or(&digests[0]).next.clone();
        if self.round.from.is_empty() {
            self.mismatch.suspects.retain(|node| pass.differing.contains(node) || pass.absent.contains(node));
            self.last_pass = self.pass.take();
        }
    }
}

fn select(nodes: &[NodeId], is_chosen: impl Fn(NodeId) -> bool) -> Vec<NodeId> {
    nodes.iter().copied().filter(|node| is_chosen(*node)).collect()
}
