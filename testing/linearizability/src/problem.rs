//! The history of one key, prepared for the search.
//!
//! If every returned value has a single parse (see [`Grammar`](crate::grammar::Grammar)), much is
//! known before the search starts:
//!
//! - An append that some read shows was applied to exactly the bytes before it
//!   ([`AppliedTo::Exactly`]).
//! - A write that no read shows leads to an *unseen* value. At most the length of that value
//!   matters ([`AppliedTo::Unseen`]). If the outcome of such a write is unknown and no result
//!   depends on it, the search leaves the write out: a valid order stays valid without it.
//! - A value that a [`DeleteIf`](Action::DeleteIf) names counts as seen. If there are also appends,
//!   no constraints are derived, because the value may consist of tokens.
//! - A value that ends in a token occurs only once, because each append takes effect once. So its
//!   successors are known too: first all reads that return it, then the one append that follows.

use std::collections::{BTreeMap, HashMap};

use crate::{
    Evidence, Reason,
    constraints::Constraints,
    content::{Content, Fragment},
    history::{Action, Operation, Outcome, Response},
};

/// How much of an operation the search enforces.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Level {
    /// The times of the call and the return, and the response.
    Full,
    /// For a write: its times, but not its response. For a read: everything.
    TimesOnly,
    /// A write keeps only the time of its call, as if its outcome were unknown. A read is left out.
    CallOnly,
    /// Nothing. A write may have taken effect at any time, or never.
    Optional,
}

impl Level {
    /// Whether the operation must take effect between its call and its return.
    pub(super) fn is_required(self) -> bool {
        matches!(self, Level::Full | Level::TimesOnly)
    }
}

/// The operations of one key, with everything that is known about their order.
pub(super) struct Problem {
    pub(super) ops: Vec<Op>,
    /// Calls and returns of the required operations, in chronological order.
    pub(super) events: Vec<Event>,
    /// Groups of interchangeable operations of unknown outcome, each in order of the calls. The
    /// search tries only the first unused operation of each class. Appends that a read shows belong
    /// to no class.
    pub(super) classes: Vec<Vec<usize>>,
    /// The returned values and their prefixes. Empty without constraints.
    pub(super) nodes: Vec<Node>,
    pub(super) node_of: HashMap<Content, usize>,
    /// Whether some response depends on the length of an unseen value.
    lengths_matter: bool,
    /// Whether some required append leads to an unseen value and returned no length.
    pub(super) unseen_without_length: bool,
}

/// An operation that may or must take effect.
pub(super) struct Op {
    pub(super) effect: Effect,
    /// Position of the call among the events, or 0 if the operation may take effect arbitrarily
    /// early.
    pub(super) called: usize,
    /// Position of the return, or `None` if the operation need not take effect.
    pub(super) returned: Option<usize>,
    /// For a read, the node of its value. For a put or delete, the node that it produces.
    pub(super) node: Option<usize>,
}

/// The effect of an operation, and its response.
#[derive(Debug, Clone, Copy)]
pub(super) enum Effect {
    Read(State),
    Put(Content),
    Append { token: Fragment, applied_to: AppliedTo, length: Option<u64> },
    Delete { removed: Option<bool> },
    PutNew { content: Content, added: Option<bool> },
    DeleteIf { content: Content, removed: Option<bool> },
}

/// The value to which an append is applied.
#[derive(Debug, Clone, Copy)]
pub(super) enum AppliedTo {
    /// A read shows the append directly after these bytes.
    Exactly(Content),
    /// No read shows the append.
    Unseen,
    /// There are no constraints.
    Anything,
}

#[derive(Debug, Clone, Copy)]
pub(super) struct Event {
    pub(super) op: usize,
    pub(super) is_return: bool,
    /// Position among all events, from 1.
    pub(super) position: usize,
}

/// A value that some read returned, or a prefix of one.
#[derive(Debug, Clone, Default)]
pub(super) struct Node {
    /// Number of reads that return this value.
    pub(super) reads: usize,
    /// Number of puts and deletes that can produce this value. 0 if the value ends in a token.
    pub(super) sources: usize,
    /// The appends that extended this value, and the conditional deletes that removed it.
    pub(super) successors: Vec<usize>,
}

/// The key's state at one point in time.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) struct State {
    pub(super) present: bool,
    pub(super) content: Content,
}

impl State {
    pub(super) const ABSENT: State = State { present: false, content: Content::EMPTY };

    pub(super) fn digest(&self) -> u128 {
        if self.present { self.content.digest() } else { !self.content.digest() }
    }
}

impl Problem {
    /// Prepares the operations on one key, each enforced at its level.
    pub(super) fn new(history: &[&Operation], levels: &[Level]) -> Result<Problem, Evidence> {
        let claims = claims(history, levels)?;
        let constraints = Constraints::of(&claims)?;
        let mut builder = Builder::new(&claims, constraints.as_ref());
        for (index, claim) in claims.iter().enumerate() {
            builder.add(index, claim);
        }
        let mut problem = builder.finish();
        if let Some(constraints) = constraints {
            problem.nodes = constraints.nodes;
            problem.node_of = constraints.node_of;
            problem.link_nodes();
        }
        Ok(problem)
    }

    /// Returns the state after `op`, or `None` if `op` can't have had its result in `state`.
    pub(super) fn step(&self, op: usize, state: State) -> Option<State> {
        match self.ops[op].effect {
            Effect::Read(returned) => (returned == state).then_some(state),
            Effect::Put(content) => Some(State { present: true, content }),
            Effect::Append { token, applied_to, length } => {
                let after_len = state.content.len + token.content.len;
                if length.is_some_and(|length| after_len != length) {
                    return None;
                }
                let content = match applied_to {
                    AppliedTo::Exactly(before) if before != state.content => return None,
                    AppliedTo::Exactly(_) | AppliedTo::Anything => state.content.then(&token),
                    AppliedTo::Unseen => Content::unseen(if self.lengths_matter { after_len } else { 0 }),
                };
                Some(State { present: true, content })
            }
            Effect::Delete { removed } => {
                removed.is_none_or(|removed| removed == state.present).then_some(State::ABSENT)
            }
            Effect::PutNew { content, added } => {
                let after = if state.present { state } else { State { present: true, content } };
                added.is_none_or(|added| added != state.present).then_some(after)
            }
            Effect::DeleteIf { content, removed } => {
                let removes = state == State { present: true, content };
                let after = if removes { State::ABSENT } else { state };
                removed.is_none_or(|removed| removed == removes).then_some(after)
            }
        }
    }

    /// Replaces the nodes' successors, which are indexes of claims, with indexes of `ops`. Adds the
    /// conditional deletes that removed the node's value.
    fn link_nodes(&mut self) {
        for node in &mut self.nodes {
            node.successors.clear();
        }
        for (index, op) in self.ops.iter_mut().enumerate() {
            if let Effect::DeleteIf { content, removed: Some(true) } = op.effect {
                self.nodes[self.node_of[&content]].successors.push(index);
            }
            let content = match op.effect {
                Effect::Read(State { content, .. }) | Effect::Put(content) => content,
                Effect::Delete { removed: Some(false) }
                | Effect::PutNew { added: Some(false), .. }
                | Effect::DeleteIf { removed: Some(false), .. } => continue,
                Effect::PutNew { content, .. } => content,
                Effect::Delete { .. } | Effect::DeleteIf { .. } => Content::EMPTY,
                Effect::Append { applied_to: AppliedTo::Exactly(before), .. } => {
                    self.nodes[self.node_of[&before]].successors.push(index);
                    continue;
                }
                Effect::Append { .. } => continue,
            };
            op.node = self.node_of.get(&content).copied();
        }
    }
}

/// The part of an operation that the search enforces, according to its [`Level`].
pub(super) struct Claim<'a> {
    pub(super) index: usize,
    pub(super) action: &'a Action,
    /// Time of the call. `None` if the operation may take effect arbitrarily early.
    pub(super) call: Option<u64>,
    /// Time and response of the return. `None` if the operation need not take effect.
    pub(super) returned: Option<(u64, &'a Response)>,
}

impl Claim<'_> {
    /// The length that an append returned.
    pub(super) fn length(&self) -> Option<u64> {
        match self.returned {
            Some((_, Response::Length(length))) => Some(*length),
            _ => None,
        }
    }
}

/// The claims in order of their calls, without operations that can't affect the result.
fn claims<'a>(history: &[&'a Operation], levels: &[Level]) -> Result<Vec<Claim<'a>>, Evidence> {
    let mut claims = Vec::with_capacity(history.len());
    for (index, (operation, level)) in history.iter().zip(levels).enumerate() {
        let returned = match &operation.outcome {
            Outcome::NotExecuted => continue,
            Outcome::Returned { at, .. } if *level == Level::TimesOnly && operation.action != Action::Get => {
                Some((*at, &Response::Done))
            }
            Outcome::Returned { at, response } if level.is_required() => Some((*at, response)),
            Outcome::Returned { .. } | Outcome::Unknown => None,
        };
        match (&operation.action, returned.map(|(_, response)| response)) {
            (Action::Get, None | Some(Response::Done)) => continue,
            (_, None | Some(Response::Done))
            | (Action::Get, Some(Response::Value(_)))
            | (Action::Append(_), Some(Response::Length(_)))
            | (Action::Delete | Action::DeleteIf(_), Some(Response::Removed(_)))
            | (Action::PutNew(_), Some(Response::Added(_))) => {}
            _ => return Err(Evidence::contradiction(Reason::ForeignResponse, vec![index])),
        }
        let call = (*level != Level::Optional).then_some(operation.call);
        claims.push(Claim { index, action: &operation.action, call, returned });
    }
    claims.sort_by_key(|claim| claim.call);
    Ok(claims)
}

struct Builder<'k> {
    constraints: Option<&'k Constraints>,
    /// Whether some response depends on the length or presence of an unseen value, or on whether it
    /// differs from another value.
    unseen_matters: bool,
    lengths_matter: bool,
    /// For each claim: the positions of its call and return among all events.
    positions: Vec<(usize, usize)>,
    ops: Vec<Op>,
    events: Vec<Event>,
    classes: BTreeMap<ClassKey, Vec<usize>>,
}

/// Identifies a class: operations of unknown outcome with equal `ClassKey`s are interchangeable.
#[derive(Debug, PartialEq, Eq, PartialOrd, Ord)]
enum ClassKey {
    Delete,
    Put(u64, u128),
    Append(u64, u128),
    PutNew(u64, u128),
    DeleteIf(u64, u128),
}

impl<'k> Builder<'k> {
    fn new(claims: &[Claim<'_>], constraints: Option<&'k Constraints>) -> Builder<'k> {
        let is_seen = |index: usize| constraints.is_some_and(|known| known.applied_to[index].is_some());
        let lengths_matter =
            claims.iter().enumerate().any(|(index, claim)| claim.length().is_some() && !is_seen(index));
        let presence_matters = claims.iter().any(|claim| match (claim.action, claim.returned) {
            (Action::DeleteIf(_), Some((_, Response::Removed(removed)))) => !removed,
            (_, Some((_, Response::Removed(removed)))) => *removed,
            (_, Some((_, Response::Added(added)))) => !added,
            _ => false,
        });
        Builder {
            constraints,
            unseen_matters: lengths_matter || presence_matters,
            lengths_matter,
            positions: positions(claims),
            ops: Vec::with_capacity(claims.len()),
            events: Vec::with_capacity(2 * claims.len()),
            classes: BTreeMap::new(),
        }
    }

    fn add(&mut self, index: usize, claim: &Claim<'_>) {
        let effect = self.effect(index, claim);
        let is_unseen = match effect {
            Effect::Put(content) | Effect::PutNew { content, .. } => content.is_unseen(),
            Effect::Append { applied_to, .. } => matches!(applied_to, AppliedTo::Unseen),
            Effect::Read(_) | Effect::Delete { .. } | Effect::DeleteIf { .. } => false,
        };
        if claim.returned.is_none() && is_unseen && !self.unseen_matters {
            return;
        }
        let op = self.ops.len();
        let (called, return_position) = self.positions[index];
        let mut returned = None;
        if claim.returned.is_some() {
            self.events.push(Event { op, is_return: false, position: called });
            self.events.push(Event { op, is_return: true, position: return_position });
            returned = Some(return_position);
        } else if let Some(class) = ClassKey::of(&effect) {
            self.classes.entry(class).or_default().push(op);
        }
        self.ops.push(Op { effect, called, returned, node: None });
    }

    fn effect(&self, index: usize, claim: &Claim<'_>) -> Effect {
        match claim.action {
            Action::Get => Effect::Read(match claim.returned {
                Some((_, Response::Value(Some(value)))) => {
                    let content = self.constraints.map(|known| known.returned[index]);
                    State { present: true, content: content.unwrap_or_else(|| Content::of(value)) }
                }
                _ => State::ABSENT,
            }),
            Action::Put(value) => Effect::Put(self.put_content(value)),
            Action::Append(token) => {
                let applied_to = match self.constraints {
                    None => AppliedTo::Anything,
                    Some(known) => known.applied_to[index].map_or(AppliedTo::Unseen, AppliedTo::Exactly),
                };
                Effect::Append { token: Fragment::of(token), applied_to, length: claim.length() }
            }
            Action::Delete => match claim.returned {
                Some((_, Response::Removed(removed))) => Effect::Delete { removed: Some(*removed) },
                _ => Effect::Delete { removed: None },
            },
            Action::PutNew(value) => {
                let added = match claim.returned {
                    Some((_, Response::Added(added))) => Some(*added),
                    _ => None,
                };
                Effect::PutNew { content: self.put_content(value), added }
            }
            Action::DeleteIf(value) => {
                let removed = match claim.returned {
                    Some((_, Response::Removed(removed))) => Some(*removed),
                    _ => None,
                };
                Effect::DeleteIf { content: Content::of(value), removed }
            }
        }
    }

    fn put_content(&self, value: &[u8]) -> Content {
        let content = Content::of(value);
        let is_seen = self.constraints.is_none_or(|known| known.node_of.contains_key(&content));
        let unseen_len = if self.lengths_matter { content.len } else { 0 };
        if is_seen { content } else { Content::unseen(unseen_len) }
    }

    fn finish(mut self) -> Problem {
        self.events.sort_by_key(|event| event.position);
        let unseen_without_length = self.ops.iter().any(|op| {
            op.returned.is_some()
                && matches!(op.effect, Effect::Append { applied_to: AppliedTo::Unseen, length: None, .. })
        });
        Problem {
            unseen_without_length,
            ops: self.ops,
            events: self.events,
            classes: self.classes.into_values().collect(),
            nodes: Vec::new(),
            node_of: HashMap::new(),
            lengths_matter: self.lengths_matter,
        }
    }
}

impl ClassKey {
    /// Returns `None` for a read, and for an append with a known predecessor.
    fn of(effect: &Effect) -> Option<ClassKey> {
        match effect {
            Effect::Read(_) | Effect::Append { applied_to: AppliedTo::Exactly(_), .. } => None,
            Effect::Delete { .. } => Some(ClassKey::Delete),
            Effect::Put(content) => Some(ClassKey::Put(content.len, content.digest())),
            Effect::PutNew { content, .. } => Some(ClassKey::PutNew(content.len, content.digest())),
            Effect::DeleteIf { content, .. } => Some(ClassKey::DeleteIf(content.len, content.digest())),
            Effect::Append { token, applied_to: AppliedTo::Unseen, .. } => {
                Some(ClassKey::Append(token.content.len, 0))
            }
            Effect::Append { token, applied_to: AppliedTo::Anything, .. } => {
                Some(ClassKey::Append(token.content.len, token.content.digest()))
            }
        }
    }
}

/// For each claim, the positions of its call and return among all events, from 1. A missing call or
/// return has position 0.
///
/// At equal times calls come before returns, so such operations count as concurrent.
fn positions(claims: &[Claim<'_>]) -> Vec<(usize, usize)> {
    let mut events = Vec::with_capacity(2 * claims.len());
    for (index, claim) in claims.iter().enumerate() {
        events.extend(claim.call.map(|call| (call, false, index)));
        events.extend(claim.returned.map(|(at, _)| (at, true, index)));
    }
    events.sort_unstable();
    let mut positions = vec![(0, 0); claims.len()];
    for (position, (_, is_return, index)) in (1..).zip(events) {
        let (call, ret) = &mut positions[index];
        *(if is_return { ret } else { call }) = position;
    }
    positions
}
