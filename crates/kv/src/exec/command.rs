//! The parsed form of a request: a spec, a database and arguments. Servers parse requests into a
//! [`Command`], log entries store it, and command functions execute it.

use std::{fmt, slice, sync::Arc};

use bytes::Bytes;
use pontoon_resp::cluster::{Pins, Slot};
use xxhash_rust::xxh3::xxh3_64_with_seed;

use super::{
    acl::{DEFAULT_USER, User, UserId},
    blocking::BlockingCall,
    spec::{
        ANY_SLOT, CHANGES_METADATA, CONSUMES, DENYOOM, Keys, NO_KEYS, PUBSUB, READONLY, RETURNS_VALUES,
        RUNS_SCRIPT, Spec, TAKES_DUMP, USES_INDEXES, WHOLE_DATABASE, WRITE,
    },
    turn::{Claim, Turn},
};
use crate::{
    CommandError, Database, FeatureLevel, Levels, Limits,
    store::limits::{COMMAND_PARTS_MAX, LimitExceeded},
};

/// A command that reads or writes data. It behaves like the Redis command of the same name.
///
/// Invariant: the number of arguments fits the spec's arity. If the command has subcommands, the
/// spec is that of the subcommand in the first argument.
#[derive(Clone, PartialEq, Eq)]
pub struct Command {
    spec: &'static Spec,
    database: Database,
    pub(crate) sender: Sender,
    /// See [`Command::at_applied_time`]. This never reaches the log.
    pub(crate) is_at_applied_time: bool,
    pub(crate) args: Args,
}

/// The origin of a command, where that makes a difference.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Sender {
    Client,
    /// A client behind a proxy, which expects standalone Redis behavior from `INFO` in scripts,
    /// function changes, and `SCAN` on a pinned database.
    Proxy,
    /// A server polling on behalf of a blocked client. Lookups don't count as hits or misses.
    Server,
}

/// Arguments without the command's name. Up to two need no allocation, which covers most `GET` and
/// `SET` commands.
#[derive(Clone, PartialEq, Eq)]
pub(crate) enum Args {
    Zero,
    One(Bytes),
    Two([Bytes; 2]),
    Many(Arc<[Bytes]>),
    /// Arguments of a script or a search command that is limited to a user's permissions.
    ByUser(UserId, Arc<[Bytes]>),
    /// A username and the arguments of an auditable command. The name is used only for auditing.
    ByAuthor(Bytes, Arc<[Bytes]>),
    /// The commands of a `BATCH`. None of them is a `BATCH`.
    Commands(Arc<[Command]>),
    Claim(Arc<Claim>),
    Turn(Arc<Turn>),
}

impl Args {
    /// Creates plain arguments. Calls `own` for each word, in order.
    pub(crate) fn from_words(words: &[&[u8]], mut own: impl FnMut(&[u8]) -> Bytes) -> Args {
        match words {
            [] => Args::Zero,
            [one] => Args::One(own(one)),
            [first, second] => Args::Two([own(first), own(second)]),
            many => Args::Many(many.iter().map(|word| own(word)).collect()),
        }
    }

    pub(crate) fn as_slice(&self) -> &[Bytes] {
        match self {
            Args::Zero | Args::Commands(_) | Args::Claim(_) | Args::Turn(_) => &[],
            Args::One(arg) => slice::from_ref(arg),
            Args::Two(args) => args,
            Args::Many(args) | Args::ByUser(_, args) | Args::ByAuthor(_, args) => args,
        }
    }
}

impl Command {
    pub(crate) fn from_parts(spec: &'static Spec, database: Database, args: Args) -> Command {
        Command { spec, database, sender: Sender::Client, is_at_applied_time: false, args }
    }

    pub(crate) fn sent_by(self, sender: Sender) -> Command {
        Command { sender, ..self }
    }

    /// Marks the command as sent through a proxy, which presents the cluster as a single server.
    pub fn through_proxy(mut self) -> Command {
        if let Args::Commands(commands) = &self.args {
            self.args = Args::Commands(commands.iter().cloned().map(Command::through_proxy).collect());
        } else if self.spec.has(RUNS_SCRIPT | WHOLE_DATABASE | CHANGES_METADATA) {
            self.sender = Sender::Proxy;
        }
        self
    }

    /// Makes a read judge expiry by the time of the last applied entry, so that it's never
    /// [undecided](crate::Unanswered::Undecided). That entry must be younger than the request, or
    /// the read could return a key that had already expired.
    pub fn at_applied_time(self) -> Command {
        Command { is_at_applied_time: true, ..self }
    }

    /// The spec of the command, or of its subcommand if it has one.
    pub fn spec(&self) -> &'static Spec {
        self.spec
    }

    /// Name in lower case, without a subcommand.
    pub fn name(&self) -> &'static str {
        self.spec.names().0
    }

    /// The database that the command runs in.
    pub fn database(&self) -> Database {
        self.database
    }

    /// Like [`Command::database`], but for a `BATCH`, the database of its first command.
    pub fn first_database(&self) -> Database {
        self.parts().first().map_or(self.database, Command::database)
    }

    /// Arguments without the command's name. A `BATCH` has [`Command::parts`] instead.
    pub fn args(&self) -> &[Bytes] {
        self.args.as_slice()
    }

    /// The user whose permissions are checked during execution. `None`: the command may do
    /// everything.
    pub(crate) fn user(&self) -> Option<&UserId> {
        match &self.args {
            Args::ByUser(user, _) => Some(user),
            _ => None,
        }
    }

    /// The user who sent an auditable command. `None` means `default`.
    pub fn author(&self) -> Option<&Bytes> {
        match &self.args {
            Args::ByUser(UserId { name, .. }, _) | Args::ByAuthor(name, _) => Some(name),
            _ => None,
        }
    }

    /// Attaches the user to the command, to restrict its execution and attribute audit records.
    pub(crate) fn run_by(mut self, user: &User) -> Command {
        if let Args::Commands(commands) = &self.args {
            if commands.iter().any(|part| part.is_restricted_for(user) || part.names(user)) {
                self.args = Args::Commands(commands.iter().map(|part| part.clone().run_by(user)).collect());
            }
        } else if self.is_restricted_for(user) {
            self.args = Args::ByUser(user.id(), self.args().into());
        } else if self.names(user) {
            self.args = Args::ByAuthor(user.id().name, self.args().into());
        }
        self
    }

    fn is_restricted_for(&self, user: &User) -> bool {
        self.spec.has(RUNS_SCRIPT) && !user.is_unrestricted()
            || self.spec.has(USES_INDEXES) && !user.has_all_keys()
    }

    /// Whether the log needs the user's name. Only a write that may change any key can be or call
    /// a command such as `FLUSHALL`.
    fn names(&self, user: &User) -> bool {
        let may_change_any_key = match self.spec.keys {
            Keys::Any => self.spec.has(WRITE),
            _ => self.spec.has(RUNS_SCRIPT) && !self.spec.has(READONLY),
        };
        may_change_any_key && user.name() != DEFAULT_USER
    }

    /// The commands of a `BATCH` or of a turn. For any other command, the command itself.
    pub fn parts(&self) -> &[Command] {
        match &self.args {
            Args::Commands(commands) => commands,
            Args::Turn(turn) => &turn.commands,
            _ => slice::from_ref(self),
        }
    }

    /// Whether the command is read-only, and so needs only a read index instead of a log entry.
    pub fn is_read(&self) -> bool {
        self.parts().iter().all(|part| part.spec.has(READONLY))
    }

    /// Describes how to wait for data, or returns `None` if the command doesn't block.
    ///
    /// # Errors
    ///
    /// Returns an error if the timeout or another argument is invalid. The error is the reply.
    pub fn blocking_call(&self) -> Result<Option<BlockingCall>, CommandError> {
        self.spec.block.map_or(Ok(None), |block| block(self))
    }

    /// Whether the command may touch keys that its arguments don't name.
    pub fn touches_any_key(&self) -> bool {
        self.parts().iter().any(|part| matches!(part.spec.keys, Keys::Any | Keys::AnyAndNamed(_)))
    }

    /// Keys among the arguments, in order.
    pub fn keys(&self) -> impl Iterator<Item = &Bytes> {
        self.parts().iter().flat_map(Command::own_keys)
    }

    /// The command's key, if the command names exactly one key and touches no other.
    pub fn only_key(&self) -> Option<&Bytes> {
        if let Keys::Range { first: 1, last: 1, .. } = self.spec.keys {
            return self.args().first();
        }
        let mut keys = self.own_keys();
        let key = keys.next()?;
        keys.next().is_none().then_some(key)
    }

    /// The slot of the command's first key or shard channel, assuming no database is pinned.
    pub fn slot(&self) -> Option<Slot> {
        self.slot_with(&Pins::default())
    }

    /// Like [`Command::slot`], taking pinned databases into account.
    pub fn slot_with(&self, pins: &Pins) -> Option<Slot> {
        self.slots(*pins, Levels::KNOWN.highest).next()
    }

    /// Whether the command's keys and shard channels span several slots, given these pins.
    pub fn names_several_slots(&self, pins: &Pins) -> bool {
        let mut slots = self.slots(*pins, Levels::KNOWN.highest);
        slots.next().is_some_and(|first| slots.any(|slot| slot != first))
    }

    /// The slot of each key and shard channel that the command names. In a pinned database, a
    /// script, a search command and a proxy's `SCAN` name the pin even without a key.
    pub(crate) fn slots(&self, pins: Pins, level: FeatureLevel) -> impl Iterator<Item = Slot> {
        let parts = self
            .parts()
            .iter()
            .filter(move |part| !part.spec.has(ANY_SLOT) && !part.spec.hides_keys(level, part.args()));
        parts.flat_map(move |part| {
            // Channels belong to no database.
            let pin = if part.spec.has(PUBSUB) { None } else { pins.get(part.database.number()) };
            let covers_database = part.sender == Sender::Proxy && part.spec.has(WHOLE_DATABASE);
            let implied =
                if part.spec.has(RUNS_SCRIPT | USES_INDEXES) || covers_database { pin } else { None };
            let named = part.spec.keys_and_channels(part.args());
            named.map(move |key| pin.unwrap_or_else(|| Slot::of(key))).chain(implied)
        })
    }

    fn own_keys(&self) -> impl Iterator<Item = &Bytes> {
        self.spec.keys_of(self.args())
    }

    /// Estimated number of stored values in the reply. Servers use it to limit the memory of
    /// replies.
    pub fn values(&self) -> usize {
        let parts = self.parts().iter().filter(|part| part.spec.has(RETURNS_VALUES));
        let values = |part: &Command| match part.spec.value_count {
            Some(count) => count(part.args()),
            None => part.own_keys().count().max(1),
        };
        parts.map(values).fold(0, usize::saturating_add)
    }

    /// A hash of the command names, databases and arguments. The log doesn't record connections, so
    /// a server uses this to recognize its own clients' commands.
    pub fn fingerprint(&self) -> u64 {
        let sender = match &self.args {
            Args::Turn(turn) => turn.waiter.node.0.rotate_left(32) ^ turn.waiter.client,
            _ => 0,
        };
        self.parts().iter().fold(sender, |hash, part| {
            let start =
                xxh3_64_with_seed(part.spec.name.as_bytes(), hash ^ u64::from(part.database.number()));
            part.args().iter().fold(start, |hash, arg| xxh3_64_with_seed(arg, hash))
        })
    }

    /// Total length of the arguments, which approximates the cost of storing and sending them.
    #[inline]
    pub fn bytes(&self) -> u64 {
        match &self.args {
            // A server asks several times for each request, and most requests are this short.
            Args::One(only) => only.len() as u64,
            Args::Two([first, second]) => (first.len() + second.len()) as u64,
            _ => self.bytes_of_parts(),
        }
    }

    fn bytes_of_parts(&self) -> u64 {
        let own = |part: &Command| part.args().iter().map(|arg| arg.len() as u64).sum::<u64>();
        let claimed = match &self.args {
            Args::Turn(turn) => turn.claimed.iter().map(|queue| queue.len() as u64).sum(),
            _ => 0,
        };
        self.parts().iter().map(own).sum::<u64>() + claimed
    }

    /// Whether the command needs disk space for new data. Scripts don't count, because only their
    /// execution shows that.
    pub fn stores_data(&self) -> bool {
        self.parts().iter().any(|part| part.spec.stores_data())
    }

    /// Whether the command may take, move or acknowledge a queue element. If so, the state machine
    /// decides whether it runs on full disks.
    pub fn may_consume(&self) -> bool {
        self.parts().iter().any(|part| part.spec.has(CONSUMES | RUNS_SCRIPT))
    }

    /// The selected databases of the commands that may store data, including scripts.
    pub fn growing_databases(&self) -> impl Iterator<Item = Database> {
        let may_store =
            |part: &&Command| part.spec.stores_data() || part.spec.has(RUNS_SCRIPT) && !part.is_read();
        self.parts().iter().filter(may_store).map(Command::database)
    }

    /// Checks the command against the limits that a server knows, before it's proposed. The machine
    /// checks keys and values again, because the limits may have changed.
    ///
    /// # Errors
    ///
    /// Returns an error if a key, a value or the whole request is too large, or the command needs a
    /// later feature level.
    pub fn check(&self, limits: &Limits) -> Result<(), LimitExceeded> {
        let mut count = match &self.args {
            Args::Commands(commands) => commands.len(),
            _ => 0,
        };
        for part in self.parts() {
            limits.check_level(part.spec.name, part.spec.since)?;
            part.check_args(limits)?;
            count += part.args().len();
        }
        if count > COMMAND_PARTS_MAX {
            return Err(LimitExceeded::Parts { count });
        }
        let bytes = self.bytes();
        let max = limits.command_bytes_max();
        if bytes > max {
            return Err(LimitExceeded::Command { bytes, max });
        }
        Ok(())
    }

    fn check_args(&self, limits: &Limits) -> Result<(), LimitExceeded> {
        let stores = self.spec.has(DENYOOM);
        // Keys and values from before a limit was lowered can still be read and removed.
        let keys_max = match stores {
            true => limits.key_bytes_max,
            // An import runs this check in the state machine.
            false if !limits.level.rules().checks_stored_sizes => Limits::LARGEST.key_bytes_max,
            false => limits.argument_bytes_max(),
        };
        let others_max = match stores {
            _ if self.spec.has(TAKES_DUMP) => u32::MAX,
            true => limits.value_bytes_max,
            false => limits.argument_bytes_max(),
        };
        // It doesn't matter which arguments are keys if all are within both limits.
        if self.args().iter().all(|arg| arg.len() <= keys_max.min(others_max) as usize) {
            return Ok(());
        }
        let keys = if self.spec.hides_keys(limits.level, self.args()) { NO_KEYS } else { self.spec.keys };
        let mut keys = keys.positions(self.args()).peekable();
        for (at, arg) in self.args().iter().enumerate() {
            let is_key = keys.next_if_eq(&at).is_some();
            let bytes = arg.len();
            if is_key && bytes > keys_max as usize {
                return Err(LimitExceeded::Key { bytes, max: keys_max });
            }
            if !is_key && bytes > others_max as usize {
                return Err(LimitExceeded::Value { bytes, max: limits.value_bytes_max });
            }
        }
        Ok(())
    }
}

impl fmt::Debug for Command {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        const SHOWN_BYTES_MAX: usize = 64;
        f.write_str(self.name())?;
        if self.database != Database::default() {
            write!(f, "@{}", self.database)?;
        }
        for arg in self.args() {
            let shown = &arg[..arg.len().min(SHOWN_BYTES_MAX)];
            write!(f, " \"{}\"", shown.escape_ascii())?;
            if shown.len() < arg.len() {
                write!(f, "... ({} bytes)", arg.len())?;
            }
        }
        match &self.args {
            Args::Commands(commands) => f.debug_list().entries(commands.iter()).finish(),
            Args::Claim(claim) => write!(f, " {claim:?}"),
            Args::Turn(turn) => write!(f, " {turn:?}"),
            _ => Ok(()),
        }
    }
}
