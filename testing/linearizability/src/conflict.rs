//! The report of a violation.

use std::fmt;

use bytes::Bytes;

use crate::{
    Decision, Evidence, decide,
    history::{Operation, Outcome, Response},
    problem::Level,
    shrink::{Shrunk, shrink},
    timeline,
};

/// A few operations on one key that contradict one another. `Display` draws them as a timeline.
#[derive(Debug, Clone)]
pub struct Conflict {
    pub key: Bytes,
    pub reason: Reason,
    /// The conflicting operations, in order of their calls.
    pub operations: Vec<Operation>,
    /// Number of other operations on the key. They can't resolve the conflict, whenever they took
    /// effect.
    pub set_aside: usize,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Reason {
    /// A response has the wrong type for its operation, such as a length for a `Get`.
    ForeignResponse,
    /// A read returned a value that the writes can't produce.
    NeverWritten,
    /// A read shows a write that was reported as not executed.
    NotExecuted,
    /// Reads disagree about the order of the writes.
    Disagreement,
    /// An append returned a length that reads refute.
    WrongLength,
    /// No order of the operations agrees with their times and results.
    NoOrder,
}

impl Conflict {
    /// Reduces a violation among the operations on one key to a few operations.
    pub(super) fn find(operations: &[&Operation], evidence: Evidence) -> Conflict {
        let Shrunk { levels, evidence } = shrink(operations, evidence);
        let mut reason = evidence.reason;
        let mut shown: Vec<bool> = levels.iter().map(|level| *level != Level::Optional).collect();
        if let Some(index) = executed_after_all(operations, &levels, evidence.steps) {
            reason = Reason::NotExecuted;
            shown[index] = true;
        }
        let pick = |(operation, shown): (&&Operation, &bool)| shown.then(|| (*operation).clone());
        let mut chosen: Vec<Operation> = operations.iter().zip(&shown).filter_map(pick).collect();
        chosen.sort_by_key(|operation| operation.call);
        let set_aside = operations.len() - chosen.len();
        Conflict { key: operations[0].key.clone(), reason, operations: chosen, set_aside }
    }
}

impl fmt::Display for Conflict {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&timeline::draw(self))
    }
}

impl fmt::Display for Reason {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Reason::ForeignResponse => "a response doesn't fit its operation",
            Reason::NeverWritten => "a read returned a value that the writes can't produce",
            Reason::NotExecuted => "a read shows a write that was reported as not executed",
            Reason::Disagreement => "reads disagree about the order of the writes",
            Reason::WrongLength => "an append returned a length that reads refute",
            Reason::NoOrder => "no order of the operations agrees with their times and results",
        })
    }
}

/// Finds an operation that explains the conflict: it was reported as not executed, but a read shows
/// its bytes. Without that report, there would be no conflict.
fn executed_after_all(operations: &[&Operation], levels: &[Level], steps: u64) -> Option<usize> {
    let shown = operations.iter().zip(levels).filter_map(|(operation, level)| match &operation.outcome {
        Outcome::Returned { response: Response::Value(Some(value)), .. } if level.is_required() => {
            Some(value)
        }
        _ => None,
    });
    let values: Vec<&Bytes> = shown.collect();
    let is_shown = |bytes: &Bytes| {
        !bytes.is_empty()
            && values.iter().any(|value| value.windows(bytes.len()).any(|window| window == bytes))
    };
    let steps_max = steps.saturating_mul(2).saturating_add(10_000);
    (0..operations.len()).find(|&index| {
        let operation = operations[index];
        if operation.outcome != Outcome::NotExecuted || !operation.action.written().is_some_and(is_shown) {
            return false;
        }
        let executed = Operation { outcome: Outcome::Unknown, ..operation.clone() };
        let mut assumed = operations.to_vec();
        assumed[index] = &executed;
        matches!(decide(&assumed, levels, steps_max), Decision::Legal)
    })
}
