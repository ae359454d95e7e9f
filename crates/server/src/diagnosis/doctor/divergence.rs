//! Reports members whose data differs, and a consistency check that wouldn't notice that.

use pontoon_admin::{Cause, Consistency, Problem, Schedule, name_servers};

use super::Case;

pub(super) fn problems(case: &Case) -> impl Iterator<Item = Problem> {
    case.consistency.into_iter().flat_map(|check| [mismatch(case, check), unchecked(case, check)]).flatten()
}

fn mismatch(case: &Case, Consistency { diverged, trusted, .. }: &Consistency) -> Option<Problem> {
    let first = *diverged.first()?;
    let advice = match trusted {
        Some(server) => format!(
            "Server {server} is trusted. Back it up, and replace the servers that differ from it unless it has \
             fallen behind, in which case their data would overwrite it"
        ),
        None => "Compare the keys before you replace a server, because a majority can be wrong".to_string(),
    };
    let sentence = format!(
        "The data on {} has diverged, so upgrades, splits and backup pruning are suspended. {advice}: see \
         docs/operations/divergence.md.",
        name_servers(diverged)
    );
    let problem = Problem::new(Cause::Diverged, sentence, case.pontoon("mismatch"));
    Some(if diverged.len() == 1 { problem.of(first) } else { problem })
}

fn unchecked(case: &Case, check: &Consistency) -> Option<Problem> {
    let (sentence, command) = match check.schedule {
        Schedule::OnTime | Schedule::Unknown => return None,
        Schedule::Off => (
            "The consistency check is turned off, so diverged data would go unnoticed.",
            "config consistency-check-rate 4MiB",
        ),
        Schedule::Overdue => (
            "A pass of the consistency check is overdue, so diverged data may go unnoticed. The check needs a \
             quorum of servers with free disk space.",
            "status",
        ),
    };
    Some(Problem::new(Cause::Unchecked, sentence, case.pontoon(command)))
}
