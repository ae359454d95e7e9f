//! Guards: they let a read of unknown cost share a log entry with the writes around it.
//!
//! All replicas execute a read in the log, and all writes wait for it. So a *trial read* gets a
//! small budget. If it needs more, it's [deferred](crate::Refusal::Deferred): its sender reads
//! outside of the log instead. That read must not see the connection's later writes, so those are
//! refused, too. A proxy's [session](super::session) sees to that. Other requests are *chained*.

use super::execute;
use crate::{
    Command, CommandError, Limits, Reply, StoreError,
    data::overlay::Overlay,
    exec::{
        call::Budget,
        spec::{BATCH, BLOCKING, Categories, FAST, KeyFlags, RETURNS_VALUES, RUNS_SCRIPT},
    },
};

/// Maximum number of arguments of a quick read.
const QUICK_ARGUMENTS_MAX: usize = 8;

const TRIAL_STEPS_MAX: u64 = 1024;
/// A connection may have 1,024 requests in flight, and 32 MiB of replies.
const TRIAL_REPLY_BYTES_MAX: u64 = 32 << 10;

/// Maximum memory of a reply that a session stores while the disks are full.
const FULL_DISK_REPLY_BYTES_MAX: u64 = 8 << 10;
/// That maximum for a user who has used up its share, and may have thousands of sessions.
const FULL_SHARE_REPLY_BYTES_MAX: u64 = 1 << 10;

/// The condition under which a request in a server's session is executed. If it doesn't hold, the
/// request is [deferred](crate::Refusal::Deferred).
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Guard {
    None,
    /// If the request is a read, it takes at most 1,024 steps, and its reply 32 KiB.
    Trial,
    /// Like `Trial`. Also, the session's previous request has a guard, and was executed in the same
    /// log entry. So the state needn't remember a deferred request.
    Chained,
}

impl Command {
    /// Whether this read takes few steps, whatever the data is. Its reply may still be large.
    pub fn is_quick(&self) -> bool {
        self.spec().has(FAST) && self.args().len() <= QUICK_ARGUMENTS_MAX && self.only_key().is_some()
    }

    /// Whether this read may have a [`Guard`]. A scan never fits into the budget. A script or a
    /// batch would go on after a part has exceeded it, and `XREAD` would shorten its reply.
    pub fn is_triable(&self) -> bool {
        !self.spec().has(BATCH | BLOCKING | RUNS_SCRIPT)
            && !self.touches_any_key()
            && self.keys().next().is_some()
    }
}

/// Executes a read with a part of `budget`. Returns `None` if that isn't enough.
pub(super) fn try_read(
    state: &mut Overlay<'_>,
    read: &Command,
    limits: &Limits,
    budget: &mut Budget,
) -> Result<Option<Reply>, StoreError> {
    let steps_end = state.usage.steps + TRIAL_STEPS_MAX;
    let withheld = budget.left.saturating_sub(TRIAL_REPLY_BYTES_MAX);
    budget.left -= withheld;
    budget.trial_steps = Some(TRIAL_STEPS_MAX);
    let reply = execute(state, read, limits, budget)?;
    budget.left += withheld;
    let exceeded = || {
        [CommandError::REPLY_TOO_LARGE, CommandError::TOO_MANY_STEPS, CommandError::TOO_MUCH_MEMORY]
            .map(Reply::from)
    };
    let fits =
        state.usage.steps <= steps_end && !(matches!(reply, Reply::Error(_)) && exceeded().contains(&reply));
    // A command counts its work before it does the work.
    state.usage.steps = state.usage.steps.min(steps_end);
    Ok(fits.then_some(reply))
}

/// Executes a request whose reply a session will store, while the disks are full. If that reply is
/// large, a write is undone and refused, and a read returns `None`.
///
/// Consumers are exempt, because working off a backlog is what frees the disks. Reading a stream
/// removes nothing, so that is exempt only while the user's share of stored replies `has_room`.
#[cold]
pub(super) fn on_full_disks(
    state: &mut Overlay<'_>,
    command: &Command,
    has_room: bool,
    limits: &Limits,
    budget: &mut Budget,
) -> Result<Option<Reply>, StoreError> {
    const REFUSAL: CommandError = CommandError::new(
        "DISKFULL not executed: the disks are too full to store this write's large reply; read the data with a \
         separate command, delete data, or add space",
    );
    let bytes_max = if has_room { FULL_DISK_REPLY_BYTES_MAX } else { FULL_SHARE_REPLY_BYTES_MAX };
    let is_small = |reply: &Reply| reply.bytes() <= bytes_max;
    if command.is_read() {
        return Ok(try_read(state, command, limits, budget)?.filter(is_small));
    }
    let copies_data = |part: &Command| {
        let spec = part.spec();
        let consumes = spec.key_flags(part.args())[0].contains(KeyFlags::DELETE)
            || spec.has(BLOCKING) && !part.is_read();
        spec.has(RUNS_SCRIPT)
            || spec.has(RETURNS_VALUES) && !consumes
            || spec.is_in(Categories::STREAM) && !has_room
    };
    let savepoint = state.open_savepoint();
    let reply = execute(state, command, limits, budget)?;
    if is_small(&reply) || !command.parts().iter().any(copies_data) {
        state.close_savepoint();
        return Ok(Some(reply));
    }
    state.undo(savepoint);
    Ok(Some(REFUSAL.into()))
}
