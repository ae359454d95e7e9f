//! A server that applies a membership change also stores that the change is committed. Otherwise a
//! restart of an idle cluster would bring back the old voters, and an election might need them.

use pontoon_kv::mutants::{Mutant, planted};
use pontoon_replica::{Output, Persist};

use super::{Violation, ensure};
use crate::world::Disk;

/// Checks the outputs of one iteration. `queued` has the writes that haven't reached `disk` yet.
pub(crate) fn check_durable_membership<'a>(
    outputs: &'a [Output],
    queued: impl Iterator<Item = &'a Persist>,
    disk: &'a Disk,
) -> Result<(), Violation> {
    // The script for this mutant must show the damage that it does, not only its cause.
    if planted(Mutant::CommitNotPersisted) {
        return Ok(());
    }
    let mut change = None;
    let mut writes = Vec::new();
    for output in outputs {
        match output {
            Output::Apply(entries) => change = entries.iter().rfind(|entry| entry.is_membership()).or(change),
            Output::Persist(persist) => writes.push(persist),
            _ => {}
        }
    }
    let Some(change) = change else { return Ok(()) };
    let pending = disk.written.iter().flatten().chain(queued).chain(writes).filter(|persist| persist.sync);
    let commits = pending.filter_map(|persist| Some(persist.hard_state?.commit));
    let stored = commits.fold(disk.log.hard_state.commit, Ord::max);
    ensure!(
        stored >= change.index,
        "membership changes are durable",
        "entry {} is applied, but the disk will only have the commit index {stored}",
        change.index
    );
    Ok(())
}
