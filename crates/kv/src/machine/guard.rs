//! Guards, which let a read of unknown cost share a log entry with the writes around it.
//!
//! A read in the log runs on every replica and delays all writes, so a *trial read* gets a small
//! budget. If that isn't enough, it is [deferred](crate::Refusal::Deferred) and its sender reads
//! outside the log instead. That read must not observe the connection's later writes, so they are
//! refused too. A proxy's [session](super::session) enforces this, and other requests are
//! *chained*.

use super::{execute, space::may_use_reserve, step_limit::run_within};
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

/// A trial read that needs more steps runs outside the log.
/// Tested by `kv/tests/guards.rs: a_costly_read_defers_the_rest_of_its_chain`.
const TRIAL_STEPS_MAX: u64 = 1024;
/// A connection's 32 MiB reply budget, divided among 1,024 in-flight requests.
/// Tested by `replica/tests/sessions.rs: a_proxied_read_never_stores_a_large_reply`.
const TRIAL_REPLY_BYTES_MAX: u64 = 32 << 10;

/// Maximum memory of a reply that a session stores while the disks are full.
/// Tested by `kv/tests/proposer.rs: with_full_disks_only_consumers_store_large_replies`.
const FULL_DISK_REPLY_BYTES_MAX: u64 = 8 << 10;
/// The lower limit for a user who has exhausted its share and may have thousands of sessions.
const FULL_SHARE_REPLY_BYTES_MAX: u64 = 1 << 10;

/// The condition under which a request in a server's session is executed. If it doesn't hold, the
/// request is [deferred](crate::Refusal::Deferred).
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Guard {
    /// The request is executed unconditionally.
    None,
    /// A read must finish within 1,024 steps and 32 KiB of reply.
    Trial,
    /// Like `Trial`, and the session's previous request must be guarded and have been executed in
    /// the same log entry. This way the state needn't remember deferred requests.
    Chained,
}

impl Command {
    /// Whether this read is cheap regardless of the data. Its reply may still be large.
    pub fn is_quick(&self) -> bool {
        self.spec().has(FAST) && self.args().len() <= QUICK_ARGUMENTS_MAX && self.only_key().is_some()
    }

    /// Whether this read can run under a [`Guard`]. Scans never fit the budget, scripts and batches
    /// would continue after one command exceeded it, and `XREAD` would truncate its reply.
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
    let withheld = budget.left.saturating_sub(TRIAL_REPLY_BYTES_MAX);
    budget.left -= withheld;
    let reply =
        run_within(TRIAL_STEPS_MAX, state, budget, |state, budget| execute(state, read, limits, budget))?;
    budget.left += withheld;
    let exceeded = || {
        [CommandError::REPLY_TOO_LARGE, CommandError::TOO_MANY_STEPS, CommandError::TOO_MUCH_MEMORY]
            .map(Reply::from)
    };
    Ok(reply.filter(|reply| !(matches!(reply, Reply::Error(_)) && exceeded().contains(reply))))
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
    // The session stores this reply, so its code must not ask for a retry with the same id.
    const REFUSAL: CommandError = CommandError::new(
        "DISKFULLSCRIPT not executed: the disks are too full to store this write's large reply; read the data \
         with a separate command, delete data, or add space",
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
    if is_small(&reply)
        || has_room && may_use_reserve(state, budget.space)
        || !command.parts().iter().any(copies_data)
    {
        state.close_savepoint();
        return Ok(Some(reply));
    }
    state.undo(savepoint);
    Ok(Some(REFUSAL.into()))
}
