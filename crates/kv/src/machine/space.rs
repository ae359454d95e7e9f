//! Refuses requests for which a database or the disks have no room.
//!
//! A request runs first, and is undone if it needed space that isn't there. Redis has to decide in
//! advance, so it refuses a worker's script that would have shrunk its queue.
//!
//! Such a refusal isn't a [`CostlyFailure`](crate::CostlyFailure), because throttling would also
//! hit the cleanup that makes room. It takes no longer than the same write would with enough space.

use crate::{
    Command, CommandError, DiskSpace, Limits, Reply, StoreError,
    data::overlay::{Overlay, Savepoint},
    exec::call::{Budget, Call, SpaceUse, database_full},
};

/// Executes a request, unless it lacks space. The reply is then an error, and nothing has changed.
#[inline(never)]
pub(super) fn execute_within(
    state: &mut Overlay<'_>,
    command: &Command,
    limits: &Limits,
    budget: &mut Budget,
) -> Result<Reply, StoreError> {
    let savepoint = state.open_savepoint();
    let reply = Call::in_log(command, limits, budget, state).run()?;
    budget.space.add(command.spec(), false);
    if let Some(error) = refusal(state, &savepoint, command, limits, budget.space)? {
        state.undo(savepoint);
        return Ok(error.into());
    }
    state.close_savepoint();
    Ok(reply)
}

/// Whether a request may use the disks' reserve, because it's draining a queue.
pub(super) fn may_use_reserve(state: &Overlay<'_>, used: SpaceUse) -> bool {
    used.has_consumed && state.entry.disk_space() == DiskSpace::Low
}

fn refusal(
    state: &Overlay<'_>,
    savepoint: &Savepoint,
    command: &Command,
    limits: &Limits,
    used: SpaceUse,
) -> Result<Option<CommandError>, StoreError> {
    // Servers keep all other requests that store data out of the log while the disks are full.
    if state.entry.disks_full() && used.needs_disk && command.may_consume() && !may_use_reserve(state, used) {
        return Ok(Some(CommandError::DISK_FULL_IN_SCRIPT));
    }
    if used.needs_quota
        && let Some(database) = state
            .grown_while(savepoint, |database, counts| counts.is_full(database, limits, used.has_consumed))?
        && !state.is_quota_suspended(database)?
    {
        return Ok(Some(database_full(database, limits)));
    }
    Ok(None)
}
