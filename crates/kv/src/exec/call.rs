//! Execution of commands. A [`Call`] gives a command's function access to the arguments and the
//! state.

mod audit;
mod bitmaps;
mod budget;
mod collections;
mod corruption;
pub(crate) mod documents;
mod expiries;
mod import;
pub(crate) mod index;
mod key_events;
mod read_ahead;
mod scans;
mod scripts;
mod slots;
mod space;
mod strings;
mod subscriptions;
mod trace;
mod writes;

use std::{mem, ops::Range};

use bytes::Bytes;
use pontoon_resp::ErrorCode;
use smallvec::SmallVec;

use self::read_ahead::KeysAhead;
pub(crate) use self::{
    budget::Budget,
    documents::Origin,
    read_ahead::DryRun,
    slots::SlotUse,
    space::{SpaceUse, database_full},
    writes::OpenKey,
};
use super::{
    command::{Args, Sender},
    spec::{INTERNAL, READONLY, RUNS_SCRIPT, Spec, USES_INDEXES},
};
use crate::{
    CachedStrings, ClockState, ClusterTime, Command, CommandError, Database, Failure, FeatureLevel, Limit,
    Limits, ReadContext, Reader, Reply, StoreError, Touch,
    data::{
        overlay::Overlay,
        record::{Head, Stored},
    },
    redis::argv::Options,
    store::{
        feature_level::Rules,
        layout::{CHUNK_BYTES, ValueId},
    },
};

/// The execution context of a command: its arguments and the state that it reads and changes.
///
/// See [`crate::registry`] for how to implement a command. The same function works on all three
/// forms of the state:
///
/// - the store plus the current batch's changes, for commands in the log;
/// - an immutable view, for reads outside the log;
/// - the key's head record plus the long string cache, for fast reads. If the function needs any
///   other record, the read is retried on a view.
pub struct Call<'a, 's> {
    command: &'a Command,
    /// The [author](Command::author) of the command, or of the script that has called it.
    author: Option<&'a Bytes>,
    limits: &'a Limits,
    budget: &'a mut Budget,
    state: State<'a, 's>,
    /// Collections whose pages the command has changed since it last wrote their head records.
    unsaved: SmallVec<[ValueId; 2]>,
    /// Corruption in a value that only this replica has read, for its client's reply. The command
    /// continues as on the other replicas, and the error replaces its reply at the end.
    reply_corruption: Option<String>,
    keys_ahead: Option<KeysAhead>,
}

enum State<'a, 's> {
    Log(&'a mut Overlay<'s>),
    View(&'a dyn Reader, &'a ReadContext),
    Record(SoleRecord<'a>, &'a ReadContext),
}

struct SoleRecord<'a> {
    /// The key's head record, until the first `load` takes it.
    head: Option<Option<Bytes>>,
    strings: CachedStrings<'a>,
}

impl<'a, 's> Call<'a, 's> {
    fn new(
        command: &'a Command,
        limits: &'a Limits,
        budget: &'a mut Budget,
        state: State<'a, 's>,
    ) -> Call<'a, 's> {
        Call {
            command,
            author: command.author(),
            limits,
            budget,
            state,
            unsaved: SmallVec::new(),
            reply_corruption: None,
            keys_ahead: None,
        }
    }

    pub(crate) fn in_log(
        command: &'a Command,
        limits: &'a Limits,
        budget: &'a mut Budget,
        state: &'a mut Overlay<'s>,
    ) -> Call<'a, 's> {
        let steps_max = u64::from(limits.write_steps_max);
        budget.steps_end =
            state.usage.steps + budget.step_limit.map_or(steps_max, |steps| steps.min(steps_max));
        budget.memory_end = state.usage.kept_bytes + limits.write_memory_max;
        state.begin_request();
        Call::new(command, limits, budget, State::Log(state))
    }

    pub(crate) fn on_view(
        command: &'a Command,
        context: &'a ReadContext,
        budget: &'a mut Budget,
        view: &'a dyn Reader,
    ) -> Call<'a, 's> {
        Call::new(command, &context.limits, budget, State::View(view, context))
    }

    /// Prepares a read of a single key that gets only the key's head record.
    pub(crate) fn on_record(
        command: &'a Command,
        context: &'a ReadContext,
        budget: &'a mut Budget,
        record: Option<Bytes>,
        strings: CachedStrings<'a>,
    ) -> Call<'a, 's> {
        let record = SoleRecord { head: Some(record), strings };
        Call::new(command, &context.limits, budget, State::Record(record, context))
    }

    /// Executes the command. If its function fails, all of its changes are undone.
    pub(crate) fn run(self) -> Result<Reply, StoreError> {
        Ok(self.attempt()?.unwrap_or_else(Reply::from))
    }

    /// Like [`Call::run`], but keeps the type of the command's error.
    #[inline(always)]
    fn attempt(mut self) -> Result<Result<Reply, CommandError>, StoreError> {
        let Budget { left, value_bytes, message_bytes, working_bytes, .. } = *self.budget;
        let savepoint = match &mut self.state {
            State::Log(state) => Some(state.open_savepoint()),
            State::View(..) | State::Record(..) => None,
        };
        let result = self.use_named_keys().and_then(|()| self.check_import());
        let result = result.and_then(|()| (self.command.spec().function)(&mut self));
        let mut result = result.and_then(|reply| self.check_saved(reply));
        if let (State::Log(state), Some(savepoint)) = (&self.state, &savepoint)
            && !state.indexes.changes.is_empty()
            && result.is_ok()
            && let Err(failure) = self.update_indexes(savepoint.indexes.changes)
        {
            result = Err(failure);
        }
        if let (State::Log(state), Some(savepoint)) = (&mut self.state, savepoint) {
            let size_violation = mem::take(&mut state.sizes).violation(self.limits);
            if let Some(error) = size_violation.or(state.expired.take_violation()) {
                result = result.and(Err(error.into()));
            }
            self.budget.is_undone = result.is_err();
            if state.tracer.is_on {
                trace::end_command(&mut state.tracer, savepoint.traced, self.command, result.as_ref().ok());
            }
            match &result {
                Ok(_) => state.close_savepoint(),
                Err(_) => state.undo(savepoint),
            }
        }
        self.budget.working_bytes = working_bytes;
        let (error, steps) = match result {
            Ok(reply) => {
                let Some(reason) = self.reply_corruption.take() else { return Ok(Ok(reply)) };
                // Other replicas haven't failed, so this failure costs no steps and frees no room.
                return Ok(Err(self.blame(reason)?.0));
            }
            Err(Failure::Command(error)) => (error, 0),
            // For a slot of another shard, the caller replaces this reply.
            Err(Failure::WrongSlot) => (CommandError::CROSS_SLOT, 0),
            Err(Failure::Store(StoreError::Corrupt(reason))) if self.uses_only_values() => {
                self.blame(reason)?
            }
            Err(Failure::Store(StoreError::Corrupt(reason))) if self.spec().has(USES_INDEXES) => {
                (index::corruption_error(&reason), 0)
            }
            Err(Failure::Store(error)) => return Err(error),
            Err(Failure::Undecided) => {
                self.budget.is_undecided = true;
                return Ok(Ok(Reply::Nil));
            }
        };
        // The room in the reply is free again, but the work of filling it was done.
        if let State::Log(state) = &mut self.state {
            state.usage.steps += steps + (left - self.budget.left) / CHUNK_BYTES as u64;
        }
        self.budget.left = left;
        self.budget.value_bytes = value_bytes;
        self.budget.message_bytes = message_bytes;
        self.budget.refused_by = error.limit().or(self.budget.refused_by);
        self.budget.scanned = None;
        if error.limit() == Some(Limit::WriteMemory) {
            // The whole write fails, even at level 1.
            self.budget.memory_end = 0;
        }
        Ok(Err(error))
    }

    /// Executes a command of a `BATCH` or a script. If the command fails, the error is the reply,
    /// and only this command's changes are undone, unless it [aborts](Call::is_aborted_by) the
    /// request.
    pub(crate) fn execute(&mut self, command: &Command) -> Result<Reply, Failure> {
        self.check_reach(command)?;
        let key_changes = self.key_changes();
        let renewals = self.budget.space.renewals;
        let state = match &mut self.state {
            State::Log(state) => {
                let outer = self.command.spec();
                let spec = command.spec();
                if state.touches.are_wanted && outer.has(RUNS_SCRIPT) && spec.has(READONLY) {
                    spec.named_keys(command.args()).for_each(|key| state.touches.add_key(Touch::Read, key));
                }
                State::Log(state)
            }
            State::View(view, context) => {
                view.on_progress()?;
                State::View(*view, context)
            }
            State::Record(record, context) => {
                State::Record(SoleRecord { head: record.head.take(), strings: record.strings }, context)
            }
        };
        let mut call = Call::new(command, self.limits, self.budget, state);
        call.author = call.author.or(self.author);
        let reply = match call.attempt()? {
            Ok(reply) => reply,
            Err(error) if self.is_aborted_by(&error) => return Err(error.into()),
            Err(error) => error.into(),
        };
        let changed_keys = self.key_changes() - key_changes;
        let is_renewal = changed_keys == 1 && self.budget.space.renewals > renewals;
        if !is_renewal && !matches!(reply, Reply::Error(_)) {
            // An empty `XREADGROUP` changes its key too, because it records its consumer's visit.
            self.budget.space.add(command.spec(), changed_keys > 0 && !matches!(reply, Reply::NullArray));
        }
        self.check_slots()?;
        self.check_budget()?;
        Ok(reply)
    }

    /// Whether a command's error also undoes the script and the transaction around it.
    pub(crate) fn is_aborted_by(&self, error: &CommandError) -> bool {
        error.is_over_limit() && self.rules().limits_undo_requests || self.crosses_import(error)
    }

    /// Returns the code for a request that must wait for an import or an index. Earlier levels use
    /// `LOADING`, after which libraries resend the requests around it, although those have run.
    fn waiting_code(&self, code: ErrorCode) -> ErrorCode {
        if self.rules().avoids_loading_code { code } else { ErrorCode::Loading }
    }

    #[inline]
    pub(crate) fn rules(&self) -> &'static Rules {
        self.level().rules()
    }

    pub(crate) fn level(&self) -> FeatureLevel {
        self.limits.level
    }

    pub(crate) fn spec(&self) -> &'static Spec {
        self.command.spec()
    }

    pub(crate) fn database(&self) -> Database {
        self.command.database()
    }

    /// The arguments, excluding the command name. The arity has already been checked.
    pub(crate) fn args(&self) -> &'a [Bytes] {
        self.command.args()
    }

    /// The structured arguments of an internal command.
    pub(crate) fn fields(&self) -> &'a Args {
        &self.command.args
    }

    pub(crate) fn options(&self, first: usize) -> Options<'a> {
        Options::new(&self.args()[first..])
    }

    /// The commands of a `BATCH`.
    pub(crate) fn commands(&self) -> &'a [Command] {
        self.command.parts()
    }

    /// Current time of the cluster clock: the log entry's time for a command in the log, and this
    /// server's estimate for any other read.
    pub(crate) fn now(&self) -> ClusterTime {
        match &self.state {
            State::Log(state) => state.entry.now(),
            State::View(_, context) | State::Record(_, context) => context.now,
        }
    }

    /// Converts between cluster time, which the state contains, and Unix time, which clients see.
    pub(crate) fn clock(&self) -> ClockState {
        match &self.state {
            State::Log(state) => state.clock,
            State::View(_, context) | State::Record(_, context) => context.clock,
        }
    }

    /// Looks up a key for reading, and counts a keyspace hit or miss.
    #[inline]
    pub(crate) fn load(&mut self, key: &[u8]) -> Result<Option<Head>, Failure> {
        let head = self.peek(key);
        if let Ok(head) = &head {
            self.count_lookup(head.is_some());
        }
        head
    }

    /// Counts a hit or a miss. Redis does that for some writes, too, such as `GETDEL`.
    pub(crate) fn count_lookup(&mut self, is_hit: bool) {
        if self.command.sender != Sender::Server && !self.spec().has(INTERNAL) {
            self.budget.lookups.hits += u64::from(is_hit);
            self.budget.lookups.misses += u64::from(!is_hit);
        }
    }

    /// Looks up a key without counting a hit or a miss.
    pub(crate) fn peek(&mut self, key: &[u8]) -> Result<Option<Head>, Failure> {
        self.spend_on_hash(key)?;
        let database = self.command.database();
        self.use_key(database, key)?;
        self.before_lookup();
        let head = match &mut self.state {
            State::Log(state) => {
                let store_key = state.head_key(database, key);
                state.head(&store_key, key)?
            }
            State::View(view, _) => Head::load(*view, database, key)?,
            State::Record(record, _) => {
                record.head.take().ok_or(StoreError::Abandoned)?.map(|record| Head::of_key(record, key))
            }
        };
        self.spend(1)?;
        match head {
            Some(head) if self.exists(database, &head)? => {
                self.check_head(database, key, &head)?;
                Ok(Some(head))
            }
            _ => Ok(None),
        }
    }

    /// Looks up a string, to read it. Doesn't load the chunks of a long string yet.
    pub(crate) fn string(&mut self, key: &[u8]) -> Result<Option<Stored>, Failure> {
        Ok(self.load(key)?.map(Head::into_string).transpose()?)
    }

    /// Looks up a key that the command may change.
    pub(crate) fn open<'k>(&mut self, key: &'k [u8]) -> Result<OpenKey<'k>, Failure> {
        self.open_in(self.command.database(), key)
    }

    /// Looks up a key that the command may change, in any database.
    pub(crate) fn open_in<'k>(&mut self, database: Database, key: &'k [u8]) -> Result<OpenKey<'k>, Failure> {
        let opened = self.open_to_remove(database, key)?;
        if let Some(head) = &opened.head {
            self.check_head(database, key, head)?;
        }
        Ok(opened)
    }

    /// Looks up a key that the command removes. Its head record may be corrupt.
    pub(crate) fn open_to_remove<'k>(
        &mut self,
        database: Database,
        key: &'k [u8],
    ) -> Result<OpenKey<'k>, Failure> {
        self.check_writable(database)?;
        self.spend_on_hash(key)?;
        self.use_key(database, key)?;
        self.before_lookup();
        let state = self.log();
        let store_key = state.head_key(database, key);
        let mut head = state.head(&store_key, key)?;
        self.spend(1)?;
        if let Some(gone) = head.take_if(|head| !matches!(self.exists(database, head), Ok(true))) {
            let state = self.log();
            state.remove(store_key.clone(), key, &gone)?;
            let was_emptied = gone.revision < state.databases[database].at;
            if !was_emptied && gone.end().is_some_and(|end| end <= state.expired_until()) {
                state.notify_expired(database, key, &gone);
            }
        }
        Ok(OpenKey { key, store_key, is_new: head.is_none(), head })
    }

    pub(crate) fn read(&mut self, value: &Stored, part: Range<u64>) -> Result<Bytes, Failure> {
        self.spend_on_string(value, &part)?;
        match value {
            Stored::Inline(bytes) if self.budget.may_share(bytes.len()) => {
                Ok(bytes.slice(part.start as usize..part.end as usize))
            }
            Stored::Inline(bytes) => {
                Ok(Bytes::copy_from_slice(&bytes[part.start as usize..part.end as usize]))
            }
            Stored::Chunked(chunked) => Ok(chunked.read(self.reader(), part)?),
            Stored::Sparse(_) if part.end - part.start > self.limits.write_reply_bytes_max() => {
                Err(CommandError::VALUE_TOO_LARGE.into())
            }
            Stored::Sparse(bitmap) => bitmap.get(self, part),
        }
    }

    pub(crate) fn part(&mut self, value: &Stored, part: Range<u64>) -> Result<Reply, Failure> {
        self.budget.take(part.end - part.start, 1)?;
        self.read(value, part).map(Reply::Bytes)
    }

    /// Reserves room in the reply for values of this total length, before they are allocated.
    pub(crate) fn reserve(&mut self, value_bytes: usize, values: usize) -> Result<(), CommandError> {
        self.budget.take(value_bytes as u64, values)
    }

    /// Replies with bytes that are already in memory.
    pub(crate) fn text(&mut self, text: Bytes) -> Result<Reply, Failure> {
        self.budget.take(text.len() as u64, 1)?;
        Ok(Reply::Bytes(text))
    }

    pub(crate) fn steps_left(&self) -> u64 {
        match &self.state {
            State::Log(state) => self.budget.steps_end.saturating_sub(state.usage.steps),
            State::View(..) | State::Record(..) => u64::MAX,
        }
    }

    /// Steps that the command would have left without a step limit. Optional work depends on this
    /// number, so that a dry run finds out whether that work makes the command slow.
    pub(crate) fn spare_steps(&self) -> u64 {
        let (steps_max, step_limit) = self.steps_max();
        self.steps_left().saturating_add(step_limit.map_or(0, |steps| steps_max.saturating_sub(steps)))
    }

    pub(crate) fn reply_bytes_left(&self) -> u64 {
        self.budget.left
    }

    fn log(&mut self) -> &mut Overlay<'s> {
        match &mut self.state {
            State::Log(state) => state,
            State::View(..) | State::Record(..) => {
                panic!("{} is READONLY, but changes data", self.command.name())
            }
        }
    }

    fn reader(&self) -> &dyn Reader {
        match &self.state {
            State::Log(state) => &**state,
            State::View(view, _) => *view,
            State::Record(..) => &NoState,
        }
    }

    /// Refuses a value that would be too long, before memory is allocated for it.
    pub(crate) fn check_length(&self, value_len: u64) -> Result<(), CommandError> {
        self.check_limits(&[], value_len)
    }

    /// Checks the limits on keys and values, which may have changed since the server checked the
    /// request.
    fn check_limits(&self, key: &[u8], value_len: u64) -> Result<(), CommandError> {
        if key.len() as u64 > u64::from(self.limits.key_bytes_max) {
            return Err(CommandError::KEY_TOO_LARGE);
        }
        if value_len > u64::from(self.limits.value_bytes_max) {
            return Err(CommandError::VALUE_TOO_LARGE);
        }
        Ok(())
    }
}

/// Reader that always fails, for a call that has only a head record.
struct NoState;

impl Reader for NoState {
    /// Abandons a long call, which must not keep running on a network thread.
    fn on_progress(&self) -> Result<(), StoreError> {
        Err(StoreError::Abandoned)
    }

    fn get(&self, _: &[u8]) -> Result<Option<Bytes>, StoreError> {
        Err(StoreError::Abandoned)
    }

    fn scan(&self, _: &[u8], _: &[u8], _: &mut dyn FnMut(Bytes, Bytes) -> bool) -> Result<(), StoreError> {
        Err(StoreError::Abandoned)
    }
}
