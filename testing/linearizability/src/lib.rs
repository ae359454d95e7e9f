//! Checks whether a history of key-value operations is linearizable.
//!
//! A history lists the requests that clients made, each with its result and the times of its call
//! and return. It's *linearizable* if every operation could have taken effect at one moment between
//! its call and its return. Then clients can't distinguish the store, however many replicas it has,
//! from a single correct copy of the data.
//!
//! ```
//! use pontoon_linearizability::{Action, Operation, Outcome, Response, CheckResult, check};
//!
//! let operation = |client, action, call, at, response| {
//!     let outcome = Outcome::Returned { at, response };
//!     Operation { client, key: "k".into(), call, action, outcome }
//! };
//! let history = [
//!     operation(1, Action::Put("new".into()), 0, 1, Response::Done),
//!     operation(2, Action::Get, 2, 3, Response::Value(None)), // a stale read
//! ];
//! let CheckResult::Violation(conflict) = check(&history) else { panic!("no violation") };
//! assert_eq!(
//!     conflict.to_string(),
//!     r#"key "k": no order of the operations agrees with their times and results
//!   client 1  put "new" -> done  ├───┤              [0, 1]
//!   client 2  get -> nothing             ├───┤      [2, 3]
//! "#
//! );
//! ```
//!
//! # Recording a history
//!
//! - Take the times of calls and returns from one counter rather than from a clock. Operations that
//!   share a time count as concurrent, and a coarse clock hides violations.
//! - Record a call before you send it. If the outcome never arrives, record [`Outcome::Unknown`]:
//!   the operation may take effect at any later time, or never.
//! - Write unique values, none of which is a prefix of another one, such as `7.12;` for the 12th
//!   write of client 7. Reads then show the order of the writes, and checking 10,000 operations on
//!   one key takes seconds.
//!
//! # Keys that expire
//!
//! Add an operation for each value that expires: an [`Action::DeleteIf`]. Its call is the earliest
//! time at which the value may be gone. Its return, with [`Response::Done`], is the time from which
//! no read may show the value any more. If that time isn't known yet, the outcome is
//! [`Outcome::Unknown`].
//!
//! # Algorithm
//!
//! Keys are checked one by one, which the locality theorem permits (Herlihy and Wing,
//! "Linearizability: a correctness condition for concurrent objects", 1990). For each key, the
//! checker searches for a valid order of the operations (Wing and Gong, "Testing and verifying
//! concurrent objects", 1993) and remembers the configurations that led nowhere (Lowe, "Testing for
//! linearizability", 2017). Before that, it derives constraints from the values that reads
//! returned: once a read shows an appended unique token, the value before that append is known.
//! These constraints are this crate's own, and make most searches short.
//!
//! The search ends after a fixed number of steps, with the same result on every machine. Treat
//! [`CheckResult::Undecided`] as a failed test, and make the history easier: use more keys or
//! unique values.

mod conflict;
mod constraints;
mod content;
mod grammar;
mod history;
mod problem;
mod search;
mod shrink;
mod timeline;
mod visited;

use std::collections::BTreeMap;

use bytes::Bytes;

pub use conflict::{Conflict, Reason};
pub use history::{Action, Operation, Outcome, Response};
use problem::{Level, Problem};

/// Maximum number of steps that [`check`] spends on one key. They take less than 200 MB of memory.
pub const STEPS_MAX: u64 = 4_000_000;

/// Steps on one key before [`decide_key`] tries its shortcuts.
const STEPS_FIRST: u64 = 50_000;
/// [`neighbours_in_conflict`] sorts operations by the time they returned, and checks them in
/// overlapping groups of this size.
const NEIGHBOURS: usize = 64;
const STEPS_NEIGHBOURS: u64 = 2_000;

#[derive(Debug, Clone)]
#[must_use]
pub enum CheckResult {
    /// Some order of the operations explains all results.
    Linearizable,
    /// No order of the operations explains all results.
    Violation(Conflict),
    /// The search for some key reached its step limit.
    Undecided {
        /// Number of search steps that the checker spent on `key`.
        steps: u64,
    },
}

/// Decides whether a history is linearizable. Every key is absent at first.
///
/// # Panics
///
/// If an operation returns before its call.
pub fn check(history: &[Operation]) -> CheckResult {
    check_within(history, STEPS_MAX)
}

/// Like [`check`], with a different per-key step limit. A violation on one key takes precedence
/// over an undecided key.
pub fn check_within(history: &[Operation], steps_max: u64) -> CheckResult {
    let mut by_key: BTreeMap<&Bytes, Vec<&Operation>> = BTreeMap::new();
    for operation in history {
        if let Outcome::Returned { at, .. } = operation.outcome {
            assert!(operation.call <= at, "an operation returns before its call: {operation:?}");
        }
        by_key.entry(&operation.key).or_default().push(operation);
    }
    let mut result = CheckResult::Linearizable;
    for operations in by_key.values() {
        match decide_key(operations, steps_max) {
            Decision::Legal => {}
            Decision::Illegal(evidence) => {
                return CheckResult::Violation(Conflict::find(operations, evidence));
            }
            Decision::Undecided { steps } => result = CheckResult::Undecided { steps },
        }
    }
    result
}

enum Decision {
    Legal,
    Illegal(Evidence),
    Undecided { steps: u64 },
}

/// First findings about a violation, from which [`shrink`](shrink::shrink) starts.
struct Evidence {
    reason: Reason,
    /// Indexes of operations that contradict one another, if known. A subset of them may be enough
    /// for the contradiction.
    culprits: Vec<usize>,
    steps: u64,
}

impl Evidence {
    /// A violation that needed no search.
    fn contradiction(reason: Reason, culprits: Vec<usize>) -> Evidence {
        Evidence { reason, culprits, steps: 0 }
    }
}

/// Decides whether the operations on one key are linearizable.
///
/// Starts with a short search. If that's undecided, two quicker checks come before the full search.
/// The first check looks at small groups of operations. The second check ignores what writes
/// returned. That shrinks the search, because fewer results need an explanation.
fn decide_key(operations: &[&Operation], steps_max: u64) -> Decision {
    let full = vec![Level::Full; operations.len()];
    let first = decide(operations, &full, steps_max.min(STEPS_FIRST));
    if !matches!(first, Decision::Undecided { .. }) {
        return first;
    }
    if let Some(evidence) = neighbours_in_conflict(operations, steps_max.min(STEPS_NEIGHBOURS)) {
        return Decision::Illegal(evidence);
    }
    let times_only = vec![Level::TimesOnly; operations.len()];
    let relaxed = decide(operations, &times_only, steps_max.min(STEPS_FIRST));
    if matches!(relaxed, Decision::Illegal(_)) {
        return relaxed;
    }
    decide(operations, &full, steps_max)
}

/// Looks for a violation among small groups of operations with successive returns. All other
/// operations are optional, so a violation in the group is a violation in the whole history.
fn neighbours_in_conflict(operations: &[&Operation], steps_max: u64) -> Option<Evidence> {
    let mut by_return: Vec<(u64, usize)> = Vec::with_capacity(operations.len());
    for (index, operation) in operations.iter().enumerate() {
        if let Outcome::Returned { at, .. } = operation.outcome {
            by_return.push((at, index));
        }
    }
    by_return.sort_unstable();
    (0..by_return.len()).step_by(NEIGHBOURS / 2).find_map(|start| {
        let neighbours = &by_return[start..by_return.len().min(start + NEIGHBOURS)];
        let mut levels = vec![Level::Optional; operations.len()];
        for &(_, index) in neighbours {
            levels[index] = Level::TimesOnly;
        }
        let Decision::Illegal(mut evidence) = decide(operations, &levels, steps_max) else { return None };
        if evidence.culprits.is_empty() {
            evidence.culprits = neighbours.iter().map(|&(_, index)| index).collect();
        }
        Some(evidence)
    })
}

/// Decides whether the operations on one key are linearizable, each enforced at its level.
fn decide(operations: &[&Operation], levels: &[Level], steps_max: u64) -> Decision {
    match Problem::new(operations, levels) {
        Ok(problem) => search::search(&problem, steps_max),
        Err(contradiction) => Decision::Illegal(contradiction),
    }
}
