//! The steps that split a shard in two. See `docs/internals/design/shards.md` for the full
//! protocol.
//!
//! The **parent** keeps the lower slots. Its **new servers** become the **child**, which gets the
//! upper slots.
//!
//! ```text
//!   the parent's log   ... Begin ... Cut ... Commit ...     (or Retry or Abort, and no child)
//!                                     └─ Bootstrap ...      the child's log
//! ```
//!
//! From `Cut` until the decision, the parent *holds* all proposals that would change data, users or
//! settings, so the child misses nothing by starting from the state at `Cut`.

use bytes::Bytes;
use pontoon_resp::cluster::{ShardId, Slot, SlotRange};

use super::shards::{Origin, Shard};
use crate::{
    Applied, CallId, Change, ClusterMode, ConfState, Database, DecodeError, Entry, Index, Member,
    MemberPurpose, Members, NodeId, Outcome, Proposal, Proposals, Reader, Refusal, SessionKind, StoreError,
    Term,
    codec::{Decoder, Encoding, put_list, put_varint},
    data::{
        metadata::{LIBRARIES, USERS},
        overlay::Overlay,
        subscriptions::SubscribingServers,
    },
    store::layout::{SPLIT, SYSTEM, corrupt, system_key},
};

/// No entry with only a [`SplitStep`] is longer than this.
const STEP_BYTES_MAX: usize = 40;

/// A split in progress.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Split {
    /// The index of the split's `Begin`.
    pub number: Index,
    /// The child's first slot.
    pub at: Slot,
    /// The new servers, in ascending order.
    pub servers: Vec<NodeId>,
    /// The index of the split's `Cut`, or `None` while the new servers are still copying the shard.
    pub cut: Option<Index>,
}

/// A step of a split. `Cut` and `Abort` carry the split's number, and the later steps carry the
/// index of its `Cut`. A step for a different split or phase is ignored, so duplicates are
/// harmless.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum SplitStep {
    /// Starts a split, choosing the child's servers from the members reserved for one.
    Begin {
        /// The child's first slot.
        at: Slot,
        /// The number of servers for the child.
        servers: u8,
    },
    /// A dry run of `Begin`.
    Check {
        /// The child's first slot.
        at: Slot,
        /// The number of servers for the child.
        servers: u8,
    },
    /// Fixes the child's initial state and pauses writes.
    Cut(Index),
    /// Gives the upper slots to the child. All new servers must have stopped at `Cut`.
    Commit(Index),
    /// Resumes writes without creating the child. The new servers go back to copying.
    Retry(Index),
    /// Ends the split without a child. The new servers wait for the next one.
    Abort(Index),
    /// The child's first entry, which is derived, not proposed. See [`Origin::first_entry`].
    Bootstrap(Index),
}

/// The reason why a split can't begin, or why it prevents another change.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
pub enum SplitRefusal {
    /// `cluster-mode` is not `strict`.
    #[error("a split needs cluster-mode strict")]
    NotStrict,
    /// The slot is outside the shard's range, or is its first slot.
    #[error("splitting at this slot would leave one of the shards without slots")]
    SlotOutside,
    /// Too few members are reserved for the split.
    #[error("this split needs {needed} new servers, but has {waiting}")]
    TooFewServers {
        /// The number of servers requested for the child.
        needed: u8,
        /// The number available, excluding servers reserved for a different slot.
        waiting: u8,
    },
    /// Members reserved for a higher slot would be stranded in the parent, so split there first.
    #[error("some members are waiting for a split at a higher slot")]
    HigherFirst,
    /// A split at a different slot is in progress.
    #[error("another split is in progress")]
    InProgress,
    /// The users or function libraries exceed the size that shards can share.
    #[error("the ACL users or function libraries are too large for a sharded cluster")]
    LargeMetadata,
    /// An import is open.
    #[error("an import is open")]
    Importing,
    /// This database isn't pinned, and its search indexes can't span shards.
    #[error("database {0} has a search index, but isn't pinned")]
    SpreadIndex(Database),
    /// `cluster-mode` can't be changed once the first split has begun.
    #[error("a cluster with several shards must keep cluster-mode strict")]
    StaysStrict,
    /// Database pins can't be changed once the first split has begun.
    #[error("pins can change only before the first split")]
    PinsAreFinal,
}

impl Split {
    pub(super) fn load(reader: &dyn Reader) -> Result<Option<Split>, StoreError> {
        let split = reader.get(&[SYSTEM, SPLIT])?.map(Split::decode).transpose();
        split.map_err(|error| corrupt("the split record", error))
    }
}

impl Origin {
    /// The child's first entry, which follows `Cut`. All new servers compute the same bytes. `term`
    /// is that of `Cut`.
    pub fn first_entry(self, term: Term) -> Entry {
        let data = SplitStep::Bootstrap(self.cut).to_payload(CallId { node: NodeId(0), nonce: 0 });
        Entry { index: Index(self.cut.0 + 1), term, clock: self.clock, data }
    }
}

impl SplitStep {
    /// The payload of an entry with only this step, which [`Entry::split_step`] recognizes.
    pub fn to_payload(self, call: CallId) -> Bytes {
        Proposals::encode(&[Proposal::Admin { call, change: Change::Split(self) }])
    }
}

impl Entry {
    /// The step of a split, if that's the entry's only proposal.
    pub fn split_step(&self) -> Option<SplitStep> {
        let data = (self.data.len() <= STEP_BYTES_MAX).then(|| self.data.clone())?;
        match Proposals::decode(data).ok()?[..] {
            [Proposal::Admin { change: Change::Split(step), .. }] => Some(step),
            _ => None,
        }
    }
}

impl Proposal {
    /// Whether the proposal must wait from `Cut` until the decision, because the child would miss
    /// its effect.
    pub(super) fn is_held_by_cut(&self) -> bool {
        match self {
            Proposal::Server { .. } => true,
            Proposal::Open { kind, .. } | Proposal::Close { kind, .. } => *kind != SessionKind::Server,
            Proposal::KeepAlive { .. } => false,
            Proposal::Admin { change, .. } => {
                change.changes_metadata()
                    || matches!(change, Change::RaiseLevel { .. } | Change::Adopt { .. })
            }
        }
    }
}

/// Applies a step.
pub(super) fn step(
    step: SplitStep,
    members: &mut Members,
    applied: &mut Applied,
    state: &mut Overlay<'_>,
) -> Result<Outcome, StoreError> {
    if let SplitStep::Begin { at, servers } | SplitStep::Check { at, servers } = step {
        if members.mismatch().is_some() {
            return Ok(Outcome::Refused(Refusal::Diverged));
        }
        if USERS.used_bytes(state)?.and(LIBRARIES.used_bytes(state)?).is_none() {
            return Ok(Outcome::Refused(Refusal::Split(SplitRefusal::LargeMetadata)));
        }
        let split = match plan(at, servers, members, applied.index, state) {
            Ok(split) => split,
            Err(refusal) => return Ok(Outcome::Refused(Refusal::Split(refusal))),
        };
        if matches!(step, SplitStep::Begin { .. }) {
            set(Some(split), members, state);
            // An unsharded cluster doesn't version its metadata.
            if members.slots == SlotRange::ALL {
                state.entry.mark_new_metadata();
            }
        }
        return Ok(Outcome::Done);
    }
    let Some(split) = members.split.clone() else { return Ok(Outcome::Done) };
    let origin = split.cut.map(|cut| Origin { cut, clock: applied.clock });
    match (step, origin) {
        (SplitStep::Cut(number), None) if number == split.number => {
            set(Some(Split { cut: Some(applied.index), ..split }), members, state);
        }
        (SplitStep::Commit(cut), Some(origin)) if cut == origin.cut => {
            commit(&split, origin, members, state);
            members.save_metadata(state)?;
        }
        (SplitStep::Retry(cut), Some(origin)) if cut == origin.cut => {
            set(Some(Split { cut: None, ..split }), members, state);
        }
        (SplitStep::Abort(number), _) if number == split.number => set(None, members, state),
        (SplitStep::Bootstrap(cut), Some(origin)) if cut == origin.cut => {
            bootstrap(&split, origin, members, state);
            members.save_metadata(state)?;
            applied.conf_state = ConfState::of_voters(split.servers);
            SubscribingServers::clear(state)?;
        }
        _ => {}
    }
    Ok(Outcome::Done)
}

/// Aborts the split if one of its new servers is being removed.
pub(super) fn check_servers(members: &mut Members, state: &mut Overlay<'_>) {
    let is_gone = |node: &NodeId| members.get(*node).is_none_or(|member| member.leaving);
    if members.split.as_ref().is_some_and(|split| split.servers.iter().any(is_gone)) {
        set(None, members, state);
    }
}

pub(super) fn set(split: Option<Split>, members: &mut Members, state: &mut Overlay<'_>) {
    state.put(system_key(SPLIT, b""), split.as_ref().map(Split::encode));
    members.split = split;
}

/// Returns the split at this slot, which may have begun already.
fn plan(
    at: Slot,
    count: u8,
    members: &Members,
    number: Index,
    state: &Overlay<'_>,
) -> Result<Split, SplitRefusal> {
    if let Some(split) = &members.split {
        return if split.at == at { Ok(split.clone()) } else { Err(SplitRefusal::InProgress) };
    }
    let (_, upper) = members.slots.split(at).ok_or(SplitRefusal::SlotOutside)?;
    if members.limits.cluster_mode != ClusterMode::Strict {
        return Err(SplitRefusal::NotStrict);
    }
    if state.import.is_some() {
        return Err(SplitRefusal::Importing);
    }
    if let Some(database) = state.spread_indexed_database() {
        return Err(SplitRefusal::SpreadIndex(database));
    }
    let waits = |(node, member): (NodeId, &Member)| match member.purpose {
        MemberPurpose::Split { at } => Some((node, at)),
        MemberPurpose::Voter | MemberPurpose::Standby => None,
    };
    let waiting: Vec<_> = members.iter().filter(|(_, member)| !member.leaving).filter_map(waits).collect();
    if waiting.iter().any(|(_, wanted)| wanted.is_some_and(|slot| slot != at && upper.contains(slot))) {
        return Err(SplitRefusal::HigherFirst);
    }
    let meant_for = |slot| waiting.iter().filter(move |(_, wanted)| *wanted == slot).map(|(node, _)| *node);
    let mut servers: Vec<NodeId> = meant_for(Some(at)).chain(meant_for(None)).take(count.into()).collect();
    let needed = count.max(1);
    let waiting = servers.len() as u8;
    if waiting < needed {
        return Err(SplitRefusal::TooFewServers { needed, waiting });
    }
    servers.sort_unstable();
    Ok(Split { number, at, servers, cut: None })
}

fn commit(split: &Split, origin: Origin, members: &mut Members, state: &mut Overlay<'_>) {
    let (lower, _) = members.slots.split(split.at).expect("`plan` has checked the slot");
    let servers = members.servers(|node, _| split.servers.contains(&node));
    let generation = members.generation();
    let child = Shard { id: ShardId(split.at), origin, index: origin.cut, servers, generation };
    members.shards.put(child.at_level(members.limits.level), state);
    members.keep_slots(lower, state);
    for node in &split.servers {
        members.change(*node, state, |member| member.leaving = true);
    }
    set(None, members, state);
}

fn bootstrap(split: &Split, origin: Origin, members: &mut Members, state: &mut Overlay<'_>) {
    let (_, upper) = members.slots.split(split.at).expect("`plan` has checked the slot");
    let parent = members.own_shard(origin.cut).at_level(members.limits.level);
    members.shards.put(parent, state);
    members.shards.put(Shard { id: upper.shard(), origin, ..Shard::default() }, state);
    members.keep_slots(upper, state);
    let nodes: Vec<NodeId> = members.iter().map(|(node, _)| node).collect();
    for node in nodes {
        match split.servers.contains(&node) {
            true => members.change(node, state, |member| member.purpose = MemberPurpose::Voter),
            false => members.forget(node, state),
        }
    }
    set(None, members, state);
}

impl Encoding for Split {
    const NAME: &'static str = "split record";
    const VERSION: u8 = 1;

    fn write(&self, out: &mut Vec<u8>) {
        put_varint(out, self.number.0);
        self.at.write(out);
        put_list(out, &self.servers, |out, node| put_varint(out, node.0));
        put_varint(out, self.cut.map_or(0, |cut| cut.0));
    }

    fn read(from: &mut Decoder) -> Result<Split, DecodeError> {
        Ok(Split {
            number: Index(from.varint()?),
            at: Slot::read(from)?,
            servers: from.list(1, |from| Ok(NodeId(from.varint()?)))?,
            cut: Some(Index(from.varint()?)).filter(|cut| cut.0 > 0),
        })
    }
}

impl Encoding for SplitStep {
    const NAME: &'static str = "step of a split";
    const VERSION: u8 = 1;

    fn write(&self, out: &mut Vec<u8>) {
        let (tag, number) = match *self {
            SplitStep::Begin { at, servers } | SplitStep::Check { at, servers } => {
                out.push(if matches!(self, SplitStep::Begin { .. }) { 1 } else { 7 });
                at.write(out);
                return out.push(servers);
            }
            SplitStep::Cut(number) => (2, number),
            SplitStep::Commit(number) => (3, number),
            SplitStep::Abort(number) => (4, number),
            SplitStep::Bootstrap(number) => (5, number),
            SplitStep::Retry(number) => (6, number),
        };
        out.push(tag);
        put_varint(out, number.0);
    }

    fn read(from: &mut Decoder) -> Result<SplitStep, DecodeError> {
        Ok(match from.byte()? {
            1 => SplitStep::Begin { at: Slot::read(from)?, servers: from.byte()? },
            2 => SplitStep::Cut(Index(from.varint()?)),
            3 => SplitStep::Commit(Index(from.varint()?)),
            4 => SplitStep::Abort(Index(from.varint()?)),
            5 => SplitStep::Bootstrap(Index(from.varint()?)),
            6 => SplitStep::Retry(Index(from.varint()?)),
            7 => SplitStep::Check { at: Slot::read(from)?, servers: from.byte()? },
            tag => return Err(DecodeError::Tag { what: SplitStep::NAME, tag }),
        })
    }
}
