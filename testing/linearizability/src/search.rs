//! The search for an order that explains one key's results.
//!
//! Wing and Gong (1993): build the order from its start. Any remaining operation that was called
//! before the first remaining return may come next. Backtrack if that leads nowhere. Lowe (2017):
//! remember each visited configuration, that is, the set of taken operations and the state. To save
//! memory, a 128-bit hash represents each configuration.
//!
//! Besides the constraints of the [problem](super::problem), two rules shorten the search:
//!
//! - A read that fits is taken at once, without backtracking: taking it earlier never hinders
//!   another operation.
//! - An operation of unknown outcome is taken only if the next operation depends on it. In all
//!   other cases, leaving it out or taking it later is valid, too.

use crate::{
    Decision, Evidence, Reason,
    content::scatter,
    problem::{AppliedTo, Effect, Problem, State},
    visited::Visited,
};

/// Looks for a valid order within `steps_max` steps.
pub(super) fn search(problem: &Problem, steps_max: u64) -> Decision {
    Search::new(problem).run(steps_max)
}

struct Search<'p> {
    problem: &'p Problem,
    pending: Pending,
    taken: Vec<bool>,
    /// Hash of the taken operations that belong to no class.
    taken_hash: u128,
    /// Hash of the taken operations that belong to a class.
    usage_hash: u128,
    /// For each node: number of remaining reads that return its value.
    reads_left: Vec<usize>,
    /// For each node: number of remaining puts and deletes that can produce its value.
    sources_left: Vec<usize>,
    /// For each class: number of taken operations.
    class_used: Vec<usize>,
    class_of: Vec<Option<usize>>,
    /// Number of remaining operations that must take effect.
    required_left: usize,
    visited: Visited,
    /// The candidates of all frames, in the frames' order.
    candidates: Vec<usize>,
    frames: Vec<Frame>,
    steps: u64,
}

/// A configuration on the current path, with its candidates for the next operation.
struct Frame {
    state: State,
    /// Index of the frame's first candidate. The frame's candidates end where the next frame's
    /// begin.
    start: usize,
    next: usize,
    /// The candidate that is currently taken.
    tried: Option<usize>,
}

impl<'p> Search<'p> {
    fn new(problem: &'p Problem) -> Search<'p> {
        let mut class_of = vec![None; problem.ops.len()];
        for (class, members) in problem.classes.iter().enumerate() {
            for &op in members {
                class_of[op] = Some(class);
            }
        }
        Search {
            problem,
            pending: Pending::new(problem),
            taken: vec![false; problem.ops.len()],
            taken_hash: 0,
            usage_hash: 0,
            reads_left: problem.nodes.iter().map(|node| node.reads).collect(),
            sources_left: problem.nodes.iter().map(|node| node.sources).collect(),
            class_used: vec![0; problem.classes.len()],
            class_of,
            required_left: problem.ops.iter().filter(|op| op.returned.is_some()).count(),
            visited: Visited::default(),
            candidates: Vec::new(),
            frames: Vec::new(),
            steps: 0,
        }
    }

    fn run(&mut self, steps_max: u64) -> Decision {
        if self.required_left == 0 {
            return Decision::Legal;
        }
        self.enter(State::ABSENT, Dependence::None);
        while let Some(frame) = self.frames.last_mut() {
            if let Some(op) = frame.tried.take() {
                self.set_taken(op, false);
                continue;
            }
            let Some(&op) = self.candidates.get(frame.next) else {
                self.candidates.truncate(frame.start);
                self.frames.pop();
                continue;
            };
            frame.next += 1;
            frame.tried = Some(op);
            let state = self.problem.step(op, frame.state).expect("candidates are applicable");
            if self.steps == steps_max {
                return Decision::Undecided { steps: self.steps };
            }
            self.steps += 1;
            self.set_taken(op, true);
            if self.required_left == 0 {
                return Decision::Legal;
            }
            let dependence = self.dependence_after(op);
            let configuration = self.taken_hash ^ state.digest() ^ scatter(u64::MAX - dependence as u64);
            if self.visited.insert(configuration, self.usage_hash, &self.class_used) {
                self.enter(state, dependence);
            }
        }
        Decision::Illegal(Evidence { reason: Reason::NoOrder, culprits: Vec::new(), steps: self.steps })
    }

    /// Opens a frame for `state`. Its candidates must depend on the last operation as `dependence`
    /// says.
    fn enter(&mut self, state: State, dependence: Dependence) {
        let start = self.candidates.len();
        self.frames.push(Frame { state, start, next: start, tried: None });
        self.collect_candidates(state, start);
        if dependence != Dependence::None {
            let mut candidates = self.candidates.split_off(start);
            candidates.retain(|&op| self.depends(op, dependence) && !self.fits_before_last(op));
            self.candidates.append(&mut candidates);
        }
    }

    /// Returns how the next operation must depend on `op`. If the next operation doesn't depend on
    /// `op`, another order leaves `op` out or takes it later, and the search tries that order, too.
    fn dependence_after(&self, op: usize) -> Dependence {
        match (self.class_of[op], self.problem.ops[op].effect) {
            (None, _) => Dependence::None,
            (_, Effect::Put(content) | Effect::PutNew { content, .. })
                if content.is_unseen() && !self.problem.unseen_without_length =>
            {
                Dependence::Response
            }
            (_, Effect::Append { applied_to: AppliedTo::Unseen, .. }) => Dependence::Response,
            (_, Effect::Put(_) | Effect::Delete { .. } | Effect::PutNew { .. } | Effect::DeleteIf { .. }) => {
                Dependence::Value
            }
            (_, Effect::Append { .. } | Effect::Read(_)) => Dependence::None,
        }
    }

    fn depends(&self, op: usize, dependence: Dependence) -> bool {
        match (dependence, self.problem.ops[op].effect) {
            (Dependence::None, _) | (_, Effect::Delete { removed: Some(_) }) => true,
            (_, Effect::PutNew { .. } | Effect::DeleteIf { .. }) => true,
            (_, Effect::Put(_) | Effect::Delete { removed: None }) => false,
            (Dependence::Response, Effect::Append { applied_to: AppliedTo::Unseen, length, .. }) => {
                length.is_some() || self.class_of[op].is_some()
            }
            (Dependence::Response, _) => false,
            (Dependence::Value, _) => true,
        }
    }

    /// Whether a conditional write has no effect now, and could as well have come before the last
    /// operation, whose outcome is unknown. The search tries that order, too, so it can skip this
    /// one.
    fn fits_before_last(&self, op: usize) -> bool {
        let [.., earlier, Frame { state, .. }] = &self.frames[..] else { return false };
        let effect_of = |op: usize| self.problem.ops[op].effect;
        let is_conditional = matches!(effect_of(op), Effect::PutNew { .. } | Effect::DeleteIf { .. });
        if !is_conditional || self.problem.step(op, *state) != Some(*state) {
            return false;
        }
        let last = earlier.tried.map(effect_of);
        let hides_earlier = matches!(last, Some(Effect::Put(_) | Effect::Delete { .. }));
        let before_last = self.problem.step(op, earlier.state);
        before_last.is_some_and(|after| hides_earlier || after == earlier.state)
    }

    fn collect_candidates(&mut self, state: State, start: usize) {
        let window = self.collect_required(state, start);
        if window.forced {
            return;
        }
        let node = self.problem.node_of.get(&state.content).copied();
        if let Some(node) = node
            && self.sources_left[node] == 0
        {
            // The key never has this value again. So the remaining reads of this value come now,
            // and then the write that replaces the value. Conditional writes without an effect may
            // come in between.
            let successor = self.successor(node);
            if self.reads_left[node] > 0 || successor != Successor::None {
                let mut candidates = self.candidates.split_off(start);
                candidates.retain(|&op| self.problem.step(op, state) == Some(state));
                self.candidates.append(&mut candidates);
                if let Successor::Only(op) = successor
                    && self.reads_left[node] == 0
                    && self.problem.ops[op].called < window.first_return
                    && self.problem.step(op, state).is_some()
                {
                    self.candidates.push(op);
                }
                return;
            }
        }
        if let Some(node) = node {
            let appends = self.problem.nodes[node].successors.iter().copied();
            let open = appends.filter(|&op| !self.taken[op] && self.problem.ops[op].returned.is_none());
            self.candidates.extend(open.filter(|&op| self.problem.ops[op].called < window.first_return));
        }
        self.collect_optional(state, &window);
        let ops = &self.problem.ops;
        // Appends come first, because they fit in few places. Optional operations come last.
        self.candidates[start..].sort_by_key(|&op| {
            let is_append = matches!(ops[op].effect, Effect::Append { .. });
            (ops[op].returned.is_none(), !is_append, ops[op].returned, ops[op].called)
        });
    }

    /// Collects the required operations that may come next. If a read fits, it's the only
    /// candidate.
    fn collect_required(&mut self, state: State, start: usize) -> Window {
        let events = &self.problem.events;
        let mut window = Window {
            first_return: usize::MAX,
            forced: false,
            unseen_len_max: None,
            expects_presence: false,
            expects_change: false,
        };
        let mut at = self.pending.first();
        loop {
            let event = events[at];
            if event.is_return {
                window.first_return = event.position;
                return window;
            }
            let effect = self.problem.ops[event.op].effect;
            match effect {
                Effect::Append { token, applied_to: AppliedTo::Unseen, length: Some(length) } => {
                    window.unseen_len_max = window.unseen_len_max.max(length.checked_sub(token.content.len));
                }
                Effect::Delete { removed: Some(true) } | Effect::PutNew { added: Some(false), .. } => {
                    window.expects_presence = true;
                }
                Effect::DeleteIf { content, removed: Some(false) } => {
                    window.expects_change |= content == state.content;
                }
                _ => {}
            }
            if self.problem.step(event.op, state).is_some() {
                if self.only_reads(effect, state) {
                    self.candidates.truncate(start);
                    window.forced = true;
                }
                self.candidates.push(event.op);
                if window.forced {
                    return window;
                }
            }
            at = self.pending.after(at);
        }
    }

    /// Whether an operation that fits `state` has no effect, now or later. Then taking it now never
    /// hinders another operation.
    fn only_reads(&self, effect: Effect, state: State) -> bool {
        match effect {
            Effect::Read(_)
            | Effect::Delete { removed: Some(false) }
            | Effect::PutNew { added: Some(false), .. }
            | Effect::DeleteIf { removed: Some(false), .. } => true,
            Effect::DeleteIf { content, removed: None } => {
                let node = self.problem.node_of.get(&content);
                content != state.content && node.is_some_and(|&node| self.sources_left[node] == 0)
            }
            _ => false,
        }
    }

    /// The remaining operation that replaces a value that never recurs.
    fn successor(&self, node: usize) -> Successor {
        let mut left = self.problem.nodes[node].successors.iter().copied().filter(|&op| !self.taken[op]);
        match (left.next(), left.next()) {
            (None, _) => Successor::None,
            (Some(op), None) => Successor::Only(op),
            (Some(_), Some(_)) => Successor::Several,
        }
    }

    /// Collects the first unused operation of each class, if it can make a difference in `state`.
    fn collect_optional(&mut self, state: State, window: &Window) {
        for (class, members) in self.problem.classes.iter().enumerate() {
            let Some(&op) = members.get(self.class_used[class]) else { continue };
            if self.problem.ops[op].called >= window.first_return {
                continue;
            }
            let useful = match self.problem.ops[op].effect {
                Effect::Append { token, applied_to: AppliedTo::Unseen, .. } => {
                    window.can_observe(state, state.content.len + token.content.len)
                }
                Effect::Put(content) if content.is_unseen() && !self.problem.unseen_without_length => {
                    window.can_observe(state, content.len)
                }
                Effect::PutNew { content, .. }
                    if content.is_unseen() && !self.problem.unseen_without_length =>
                {
                    !state.present && window.can_observe(state, content.len)
                }
                _ => self.problem.step(op, state).is_some_and(|after| after != state),
            };
            if useful {
                self.candidates.push(op);
            }
        }
    }

    /// Makes an operation the next one in the order, or undoes that.
    fn set_taken(&mut self, op: usize, taken: bool) {
        let count = |left: &mut usize| if taken { *left -= 1 } else { *left += 1 };
        self.taken[op] = taken;
        let facts = &self.problem.ops[op];
        if facts.returned.is_some() {
            if taken {
                self.pending.remove(op)
            } else {
                self.pending.restore(op)
            }
            count(&mut self.required_left);
        }
        match self.class_of[op] {
            Some(class) if taken => self.class_used[class] += 1,
            Some(class) => self.class_used[class] -= 1,
            None => self.taken_hash ^= scatter(op as u64),
        }
        if self.class_of[op].is_some() {
            self.usage_hash ^= scatter(op as u64);
        }
        if let Some(node) = facts.node {
            match facts.effect {
                Effect::Read(_) => count(&mut self.reads_left[node]),
                _ => count(&mut self.sources_left[node]),
            }
        }
    }
}

/// Facts about the remaining operations that were called before the first remaining return.
struct Window {
    first_return: usize,
    /// Whether a read fits, which makes it the only candidate.
    forced: bool,
    /// The greatest length of the value before an unseen append, according to the append's
    /// response.
    unseen_len_max: Option<u64>,
    /// Whether a write's response says that the key was present.
    expects_presence: bool,
    /// Whether a conditional delete's response says that the key had a value other than the current
    /// one.
    expects_change: bool,
}

impl Window {
    /// Whether some response may depend on an unseen write that leaves a value of `len` bytes.
    fn can_observe(&self, state: State, len: u64) -> bool {
        self.unseen_len_max.is_some_and(|max| len <= max)
            || self.expects_presence && !state.present
            || self.expects_change
    }
}

/// How an operation must depend on the one before it, whose outcome is unknown.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Dependence {
    None,
    /// The operation must not overwrite the value.
    Value,
    /// The operation's response must show the length or the presence of the unseen value. Other
    /// unseen appends may come before this operation.
    Response,
}

#[derive(PartialEq, Eq)]
enum Successor {
    None,
    Only(usize),
    /// Several operations must each replace the value. That's a dead end, because the key has this
    /// value only once.
    Several,
}

/// The events of the remaining operations, as a doubly linked list over their indexes.
///
/// Operations are restored in the reverse order of their removal, so their old links are valid
/// again (Knuth's "dancing links").
struct Pending {
    /// Event i has link i + 1, and link 0 is the head. `next` and `previous` contain links.
    next: Vec<usize>,
    previous: Vec<usize>,
    /// For each operation: the indexes of its call and return.
    events_of: Vec<(usize, usize)>,
}

impl Pending {
    fn new(problem: &Problem) -> Pending {
        let count = problem.events.len();
        let mut events_of = vec![(0, 0); problem.ops.len()];
        for (index, event) in problem.events.iter().enumerate() {
            let (call, ret) = &mut events_of[event.op];
            *(if event.is_return { ret } else { call }) = index;
        }
        Pending {
            next: (1..=count + 1).collect(),
            previous: (0..=count + 1).map(|i| i.saturating_sub(1)).collect(),
            events_of,
        }
    }

    fn first(&self) -> usize {
        self.next[0] - 1
    }

    fn after(&self, event: usize) -> usize {
        self.next[event + 1] - 1
    }

    fn remove(&mut self, op: usize) {
        let (call, ret) = self.events_of[op];
        for link in [call + 1, ret + 1] {
            self.next[self.previous[link]] = self.next[link];
            self.previous[self.next[link]] = self.previous[link];
        }
    }

    fn restore(&mut self, op: usize) {
        let (call, ret) = self.events_of[op];
        for link in [ret + 1, call + 1] {
            self.next[self.previous[link]] = link;
            self.previous[self.next[link]] = link;
        }
    }
}
