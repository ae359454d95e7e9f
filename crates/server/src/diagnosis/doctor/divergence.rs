//! Reports members whose data differs.

use pontoon_admin::{Cause, Consistency, Problem, name_all};

use super::Case;

pub(super) fn problem(case: &Case) -> Option<Problem> {
    let Consistency { diverged, quarantined, .. } = case.consistency?;
    let first = *diverged.first()?;
    let effect = match quarantined {
        Some(server) if diverged[..] == [*server] => "It has been stopped",
        _ => "Replies may depend on the server",
    };
    let sentence = format!(
        "The data on {} has diverged. {effect}, and upgrades and archive pruning are suspended. See \
         docs/operations/divergence.md.",
        name_all("server", diverged)
    );
    let problem = Problem::new(Cause::Diverged, sentence, case.log_command(first));
    Some(if diverged.len() == 1 { problem.of(first) } else { problem })
}
