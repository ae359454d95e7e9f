//! Command specs: arity, flags, keys, effect, routing and subcommands. The specs themselves are
//! collected in [`crate::commands::registry`].

mod class;
mod effect;
mod key_arguments;
mod key_specs;
mod routing;
mod tree;
mod value_counts;

use std::fmt;

use bytes::Bytes;

pub use self::{
    class::*,
    effect::{Access, BY_FUNCTION, Effect, Effect::*},
    key_arguments::*,
    key_specs::*,
    routing::{Reach, RequestPolicy, ResponsePolicy, server_policies},
    tree::CommandTree,
};
pub(crate) use self::{routing::is_of_server, value_counts::*};
use super::{blocking::BlockingCall, call::Call};
use crate::{Command, CommandError, Failure, FeatureLevel, Reply, data::collection::Direction};

/// Function that executes a command. If it returns an error, all changes of the command are undone.
pub(crate) type Function = fn(&mut Call) -> Result<Reply, Failure>;

/// Function that returns the blocking call of a command. `None`: these arguments don't let the
/// command wait.
type BlockFunction = fn(&Command) -> Result<Option<BlockingCall>, CommandError>;

/// Function that returns the number of stored values that a command's arguments ask for.
type CountFunction = fn(&[Bytes]) -> usize;

/// Function that returns the end from which a command pops: `Forward` for the first elements.
type EndFunction = fn(&[Bytes]) -> Direction;

/// Function that says whether a command's arguments have some property.
type Predicate = fn(&[Bytes]) -> bool;

/// Description of a command.
#[derive(Clone, Copy)]
pub struct Spec {
    /// The command's id in the log, which is never reused and is shared by its subcommands. 0 for
    /// commands that the server answers without the state machine.
    pub number: u16,
    /// Name in lower case, such as `get` or `xgroup|create`.
    pub name: &'static str,
    /// Number of arguments including the name. A negative number is a minimum.
    pub arity: i32,
    class: Class,
    /// Which arguments are keys.
    pub keys: Keys,
    /// `None`: the command goes to the shard of its keys.
    policy: Option<RequestPolicy>,
    pub(crate) effect: Effect,
    /// How the effect changes a key that it writes.
    change: KeyFlags,
    /// The feature level that introduced the command. Below this level, the command doesn't exist.
    pub since: FeatureLevel,
    /// Description for `COMMAND DOCS`, in one sentence.
    pub summary: &'static str,
    /// Syntax of the arguments, for `HELP` and the hints of `pontoon cli`. See [`Spec::takes`].
    pub arguments: &'static str,
    subcommands: &'static [Spec],
    pub(crate) function: Function,
    pub(crate) block: Option<BlockFunction>,
    /// `None`: with [`RETURNS_VALUES`], the reply has a value for each key.
    pub(crate) value_count: Option<CountFunction>,
    /// `None`: the command doesn't pop from one end of its first key.
    pub(crate) popped_end: Option<EndFunction>,
    /// See [`Spec::conditional`].
    pub(crate) is_conditional: Option<Predicate>,
    /// See [`Spec::counts`].
    pub(crate) adds_one: Option<Predicate>,
}

/// Describes a command of the state machine.
pub(crate) const fn spec(
    number: u16,
    name: &'static str,
    arity: i32,
    class: Class,
    keys: Keys,
    effect: Effect,
    function: Function,
) -> Spec {
    let class = if matches!(keys, Keys::Range { .. } | Keys::Any) { class } else { class.and(MOVABLEKEYS) };
    Spec {
        number,
        name,
        arity,
        class,
        keys,
        policy: RequestPolicy::declared_for(name),
        effect,
        change: MODIFIES,
        since: FeatureLevel::FIRST,
        summary: "",
        arguments: "",
        subcommands: &[],
        function,
        block: None,
        value_count: None,
        popped_end: None,
        is_conditional: None,
        adds_one: None,
    }
}

/// Describes a command of the state machine that only has subcommands.
pub(crate) const fn container(number: u16, name: &'static str, class: Class, all: &'static [Spec]) -> Spec {
    Spec { number, subcommands: all, ..Spec::of_server(name, -2, class) }
}

impl Spec {
    /// Describes a command that a server answers without the state machine, such as `PING`.
    pub const fn of_server(name: &'static str, arity: i32, class: Class) -> Spec {
        spec(0, name, arity, class, NO_KEYS, Inspects, |_| Err(CommandError::NOT_ON_DATA.into()))
    }

    /// Sets the syntax of the arguments, such as `<key> [NX|XX] {<field> <value>}...`. Brackets
    /// enclose an optional part, braces form a group, and `...` repeats what precedes it.
    pub const fn takes(self, arguments: &'static str) -> Spec {
        Spec { arguments, ..self }
    }

    /// Adds the sentence for `COMMAND DOCS`.
    pub const fn summary(self, summary: &'static str) -> Spec {
        Spec { summary, ..self }
    }

    /// Sets the feature level that introduced the command. The default is the first level.
    pub const fn since(self, since: FeatureLevel) -> Spec {
        Spec { since, ..self }
    }

    /// Declares the keys or channels of a server command, and its effect on them.
    pub const fn on(self, keys: Keys, effect: Effect) -> Spec {
        Spec { keys, effect, ..self }
    }

    /// Says how the command changes a key that it writes, such as [`INSERTS`].
    pub(crate) const fn changes(self, change: KeyFlags) -> Spec {
        Spec { change, ..self }
    }

    /// Makes the command a blocking command.
    pub(crate) const fn blocks(self, block: BlockFunction) -> Spec {
        Spec { block: Some(block), class: self.class.and(BLOCKING), ..self }
    }

    /// Says how many values a write with [`RETURNS_VALUES`] returns, if not one for each key.
    pub(crate) const fn returns(self, count: CountFunction) -> Spec {
        Spec { value_count: Some(count), ..self }
    }

    /// Says that the command returns elements from one end of its first key, which is a queue.
    pub(crate) const fn pops(self, end: EndFunction) -> Spec {
        Spec { popped_end: Some(end), class: self.class.and(LISTS_ELEMENTS), ..self }
    }

    /// Says with which arguments the command writes only if a condition holds, as `SET NX` does.
    /// If it then does nothing, `pontoon undo` ignores it. Never mark a removal: its sender relies
    /// on the data being gone, whatever the reply is.
    pub(crate) const fn conditional(self, is_conditional: Predicate) -> Spec {
        Spec { is_conditional: Some(is_conditional), ..self }
    }

    /// Says with which arguments the command raises a counter by one. Such a counter may issue ids,
    /// so `pontoon undo` doesn't rewind it.
    pub(crate) const fn counts(self, adds_one: Predicate) -> Spec {
        Spec { adds_one: Some(adds_one), ..self }
    }

    /// The command name, and the subcommand name if there is one.
    pub fn names(&self) -> (&'static str, Option<&'static str>) {
        self.name.split_once('|').map_or((self.name, None), |(command, own)| (command, Some(own)))
    }

    /// Checks the argument count `args`, which excludes the command name.
    ///
    /// # Errors
    ///
    /// Returns Redis's "wrong number of arguments" error.
    pub fn check_arity(&self, args: usize) -> Result<(), CommandError> {
        let count = args + 1;
        let arity = self.arity.unsigned_abs() as usize;
        if count == arity || self.arity < 0 && count > arity { Ok(()) } else { Err(self.arity_error()) }
    }

    pub(crate) fn arity_error(&self) -> CommandError {
        CommandError::from(format!("ERR wrong number of arguments for '{}' command", self.name))
    }

    /// Keys among the arguments of a request. `args` don't include the command's name.
    pub fn keys_of<'a>(&self, args: &'a [Bytes]) -> impl Iterator<Item = &'a Bytes> + use<'a> {
        self.keys.positions(args).map(|at| &args[at])
    }
}

impl PartialEq for Spec {
    fn eq(&self, other: &Spec) -> bool {
        (self.number, self.name) == (other.number, other.name)
    }
}

impl Eq for Spec {}

impl fmt::Debug for Spec {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{} ({})", self.name, self.number)
    }
}

// Commands that a server answers, but that the state machine also needs to know. Scripts can call
// all except those of `ACL`.
/// The spec of `ECHO`, shared by servers and scripts.
pub const ECHO: Spec = Spec::of_server("echo", 2, SHORT.and(LOADING).and(STALE))
    .takes("<message>")
    .summary("Returns its argument");
/// The spec of `PING`, shared by servers and scripts.
pub const PING: Spec = Spec::of_server("ping", -1, SHORT.and(FOR_SUBSCRIBERS))
    .takes("[<message>]")
    .summary("Returns PONG, or its argument");
/// The spec of `SELECT`, shared by servers and scripts.
pub const SELECT: Spec = Spec::of_server("select", 2, SHORT.and(NAMES_DATABASES).and(LOADING).and(STALE))
    .takes("<database>")
    .summary("Selects a database, from 0 to 15");
/// The spec of `INFO`, shared by servers and scripts.
pub const INFO: Spec = Spec::of_server("info", -1, class(&[LOADING, STALE]).of(Categories::DANGEROUS))
    .takes("[<section>...]")
    .summary("Describes this server, in sections such as clients, memory, replication and raft");
/// The spec of `WAIT`, shared by servers and scripts.
pub const WAIT: Spec = Spec::of_server("wait", 3, class(&[]).of(Categories::CONNECTION))
    .takes("<numreplicas> <timeout-ms>")
    .summary("Returns how many other servers are guaranteed to have all acknowledged writes");
/// The spec of `WAITAOF`, shared by servers and scripts.
pub const WAITAOF: Spec = Spec::of_server("waitaof", 4, class(&[]).of(Categories::CONNECTION))
    .takes("<numlocal> <numreplicas> <timeout-ms>")
    .summary("Returns 1 for this server's disk, and the number that WAIT returns");
/// The spec of `ACL SETUSER`, which replicas use to recheck the author's permissions.
pub const ACL_SETUSER: Spec =
    Spec::of_server("acl|setuser", -3, MANAGES).summary("Creates a user, or changes its permissions");
/// The spec of `ACL DELUSER`, which replicas use to recheck the author's permissions.
pub const ACL_DELUSER: Spec =
    Spec::of_server("acl|deluser", -3, MANAGES).summary("Removes users, and closes their connections");
const SHORT: Class = class(&[FAST, SHORT_REPLY]).of(Categories::CONNECTION);
const MANAGES: Class = class(&[ADMIN, NOSCRIPT, LOADING, STALE]);
