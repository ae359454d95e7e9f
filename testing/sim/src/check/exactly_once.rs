//! Each append takes effect exactly once, and a client's appends keep their order. This is the
//! check `checkClntAppends` of the lab suite. It needs no search, so it works for histories of any
//! size.

use std::collections::{BTreeMap, BTreeSet};

use super::{Violation, ensure};
use crate::linearizability::{Action, Operation, Outcome};

const PROPERTY: &str = "exactly once, in order";

/// Checks the final value of a key against all operations on it. Written values are unique and end
/// with `;`, so each shows up as one token.
///
/// - Every token was written, and none occurs twice.
/// - If one write returned before another one was called, their tokens are in this order.
/// - If the key was only appended to, no acknowledged token is missing.
pub fn check_exactly_once(operations: &[&Operation], value: &[u8]) -> Result<(), Violation> {
    let written: BTreeMap<&[u8], &Operation> = operations
        .iter()
        .filter_map(|operation| operation.action.written().map(|token| (token.as_ref(), *operation)))
        .collect();
    let mut seen = BTreeSet::new();
    let mut earliest_return_after = u64::MAX;
    let tokens: Vec<&[u8]> = value.split_inclusive(|byte| *byte == b';').collect();
    for token in tokens.into_iter().rev() {
        let text = String::from_utf8_lossy(token);
        let operation = written.get(token);
        let operation =
            operation.ok_or_else(|| Violation::new(PROPERTY, format!("{text:?} was never written")))?;
        ensure!(seen.insert(token), PROPERTY, "{text:?} is there twice");
        ensure!(operation.outcome != Outcome::NotExecuted, PROPERTY, "{text:?} was reported as not executed");
        if let Outcome::Returned { at, .. } = operation.outcome {
            earliest_return_after = earliest_return_after.min(at);
        }
        let in_order = operation.call <= earliest_return_after;
        ensure!(in_order, PROPERTY, "{text:?} precedes a token that had been written before its call");
    }
    let is_append = |operation: &&Operation| matches!(operation.action, Action::Append(_) | Action::Get);
    if operations.iter().all(is_append) {
        let lost = written.iter().find(|(token, operation)| {
            matches!(operation.outcome, Outcome::Returned { .. }) && !seen.contains(*token)
        });
        let lost = lost.map(|(token, _)| String::from_utf8_lossy(token));
        ensure!(lost.is_none(), PROPERTY, "{lost:?} is missing");
    }
    Ok(())
}
