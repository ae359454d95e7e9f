//! Executes reads without a log entry (ReadIndex), on a view of the state or on a single record.

use bytes::Bytes;
use pontoon_resp::cluster::{Slot, SlotRange};

use super::{
    call::{Budget, Call, SlotUse},
    command::{Args, Sender},
    spec::FAST,
};
use crate::{
    Applied, CachedStrings, ClockState, ClusterMode, ClusterTime, Command, CommandError, Database, Index,
    Limits, Lookups, Reader, Reply, StoreError,
    data::{databases::Databases, record::Revision},
    store::layout::head_key,
};

/// Everything that a read depends on, except for the records. The context must be at least as new
/// as the read index.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct ReadContext {
    /// The last applied entry. A read needs the records as they were after exactly this entry.
    /// Otherwise, it could see a part of a `FLUSHDB`.
    pub index: Index,
    /// The cluster settings that apply to the read.
    pub limits: Limits,
    /// Cluster time of the last applied entry. Keys that expire at or before it have expired on all
    /// replicas.
    pub applied: ClusterTime,
    /// The cluster clock now, as this server estimates it.
    pub now: ClusterTime,
    /// The relation of the cluster clock to Unix time.
    pub clock: ClockState,
    /// Microseconds since `now`.
    now_us: u64,
    /// Seed for random decisions. Reads at about the same time have different seeds.
    pub seed: u64,
    pub(crate) databases: Databases,
    /// This server's memory limit for a reply, on top of `value-bytes-max`.
    reply_memory_bytes: u64,
}

/// The reason why a read has no reply.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Unanswered {
    /// A key may have just expired. Only the clock of a log entry can decide that, so wait for
    /// a new entry, and repeat the read [at its time](Command::at_applied_time).
    Undecided,
    /// Another shard owns this slot.
    Moved(Slot),
}

impl Default for ReadContext {
    fn default() -> ReadContext {
        ReadContext::new(&Limits::default(), Index(0), ClusterTime(0), &Databases::default())
    }
}

impl ReadContext {
    pub(crate) fn new(
        limits: &Limits,
        index: Index,
        applied: ClusterTime,
        databases: &Databases,
    ) -> ReadContext {
        ReadContext {
            index,
            limits: *limits,
            applied,
            now: applied,
            clock: ClockState::default(),
            now_us: 0,
            seed: 0,
            databases: *databases,
            reply_memory_bytes: u64::MAX,
        }
    }

    /// Brings the context up to date with a view that was opened after it.
    ///
    /// # Errors
    ///
    /// Returns an error if the view's system records can't be read.
    pub fn on_view(self, view: &dyn Reader) -> Result<ReadContext, StoreError> {
        let Some(applied) = Applied::load(view)?.filter(|applied| applied.index != self.index) else {
            return Ok(self);
        };
        let databases = Databases::load(view)?;
        let mut limits = self.limits;
        // The limits may be from before the split, and from before the mode that it needs.
        if databases.own.slots != SlotRange::ALL {
            limits.cluster_mode = ClusterMode::Strict;
        }
        Ok(ReadContext {
            limits,
            index: applied.index,
            applied: applied.clock,
            now: self.now.max(applied.clock),
            clock: ClockState::load(view)?,
            databases,
            ..self
        })
    }

    /// Replaces the cluster settings that apply to the read.
    pub fn with_limits(self, limits: Limits) -> ReadContext {
        ReadContext { limits, ..self }
    }

    /// Caps the reply size at `bytes` plus `value-bytes-max`.
    pub fn with_reply_memory(self, bytes: u64) -> ReadContext {
        ReadContext { reply_memory_bytes: bytes, ..self }
    }

    fn reply_bytes_max(&self) -> u64 {
        let in_memory = self.reply_memory_bytes.saturating_add(self.limits.value_bytes_max.into());
        in_memory.min(self.limits.read_reply_bytes_max())
    }

    pub(crate) fn with_clock(self, clock: ClockState) -> ReadContext {
        ReadContext { clock, ..self }
    }

    /// Advances the estimated cluster time to `us` microseconds. An earlier millisecond is ignored.
    pub fn at_us(self, us: u64) -> ReadContext {
        match us / 1000 >= self.now.0 {
            true => ReadContext { now: ClusterTime(us / 1000), now_us: us % 1000, ..self },
            false => self,
        }
    }

    pub(crate) fn time_us(&self) -> u64 {
        self.now.0 * 1000 + self.now_us
    }

    /// Revision of the command that last emptied a database.
    pub(crate) fn emptied(&self, database: Database) -> Revision {
        self.databases[database].at
    }
}

/// Executes a read ([`Command::is_read`]) on a state. A reply that would exceed
/// [`Limits::read_reply_bytes_max`] or [`ReadContext::with_reply_memory`] is an error instead.
///
/// A corrupt value is an error reply, and is reported to [`Reader::on_corruption`].
///
/// Panics if the command is a write.
///
/// # Errors
///
/// Returns an error if the reader fails, or abandons the read. A command that fails gives a
/// [`Reply::Error`] instead.
pub fn read(
    reader: &dyn Reader,
    command: &Command,
    context: &ReadContext,
) -> Result<Result<Reply, Unanswered>, StoreError> {
    assert!(command.is_read(), "a write came in as a read");
    let context = match command.is_at_applied_time {
        true => &ReadContext { now: context.applied, now_us: 0, ..*context },
        false => context,
    };
    let mut budget = Budget::new(context.reply_bytes_max(), true);
    let reply = Call::on_view(command, context, &mut budget, reader).run()?;
    if budget.is_undecided {
        return Ok(Err(Unanswered::Undecided));
    }
    if let SlotUse::Unowned(slot) = budget.slots {
        return Ok(Err(Unanswered::Moved(slot)));
    }
    if let Some((name, database)) = budget.slots.unnamed_in(command, &context.databases.own.pins) {
        reader.on_cross_slot(name, database);
    }
    if let Some(limit) = budget.refused_by {
        reader.on_refusal(limit);
    }
    reader.on_lookups(budget.lookups);
    Ok(Ok(reply))
}

/// The store key to fetch for the single-record fast path, [`read_record`]. Returns `None` if the
/// command needs [`read`] or the log.
pub fn sole_key(command: &Command) -> Option<Bytes> {
    if !command.is_read() {
        return None;
    }
    let command = sole_count(command).unwrap_or(command);
    command.only_key().map(|key| head_key(command.database(), key))
}

/// If the command is a blocked client's batch with a single quick count, returns that count.
#[inline]
fn sole_count(command: &Command) -> Option<&Command> {
    let Args::Commands(parts) = &command.args else { return None };
    match &parts[..] {
        [count] if count.sender == Sender::Server && count.spec().has(FAST) => Some(count),
        _ => None,
    }
}

/// Maximum size of the reply to a read of a single record. `SRANDMEMBER` can repeat its elements
/// millions of times, and a server has to pace replies above 128 KiB on another thread.
const RECORD_REPLY_BYTES_MAX: u64 = 120 << 10;

/// Executes a read on the record at its [`sole_key`]. Returns `None` if the record doesn't suffice:
/// it doesn't contain the whole value, the work or the reply would be long, the key may have just
/// expired or is in another shard, or the record is corrupt. Then use [`read`].
pub fn read_record(command: &Command, record: Option<Bytes>, context: &ReadContext) -> Option<Reply> {
    read_record_counting(command, record, &|_| None, context, &mut Lookups::default())
}

/// Like [`read_record`], but can also serve long strings from the store's cache. If it returns a
/// reply, the hit or miss is added to `lookups`.
pub fn read_record_counting(
    command: &Command,
    record: Option<Bytes>,
    strings: CachedStrings<'_>,
    context: &ReadContext,
    lookups: &mut Lookups,
) -> Option<Reply> {
    if let Some(count) = sole_count(command) {
        let reply = read_record_counting(count, record, strings, context, lookups)?;
        return Some(Reply::Array(vec![reply]));
    }
    let mut budget = Budget::new(context.limits.read_reply_bytes_max().min(RECORD_REPLY_BYTES_MAX), true);
    let reply = Call::on_record(command, context, &mut budget, record, strings).run().ok()?;
    let is_left = budget.is_undecided
        || matches!(budget.slots, SlotUse::Unowned(_))
        || reply == Reply::from(CommandError::REPLY_TOO_LARGE);
    if is_left {
        return None;
    }
    *lookups += budget.lookups;
    Some(reply)
}
