//! Builds a [`Command`] from a client request or from explicit arguments.

use std::sync::Arc;

use bytes::Bytes;

use super::{registry, transactions::parse_batch};
use crate::{
    Command, CommandError, Database, FeatureLevel, Levels,
    exec::{
        command::Args,
        spec::{BATCH, CommandTree, Spec},
    },
};

impl Command {
    /// Parses a request: a case-insensitive command name followed by its arguments.
    ///
    /// # Errors
    ///
    /// Returns an error if the name is not a state machine command, or [`Command::new`] fails.
    pub fn parse(database: Database, words: &[Bytes]) -> Result<Command, CommandError> {
        Command::parse_at_level(Levels::KNOWN.highest, database, words)
    }

    /// Like [`Command::parse`], but fails exactly as a binary that knows no later level does.
    pub(crate) fn parse_at_level(
        level: FeatureLevel,
        database: Database,
        words: &[Bytes],
    ) -> Result<Command, CommandError> {
        let spec =
            words.first().and_then(|name| registry::find(name)).filter(|spec| level.includes(spec.since));
        Command::new_at_level(level, spec.ok_or(CommandError::NOT_ON_DATA)?, database, &words[1..])
    }

    /// Creates a command. `args` don't include its name, but they do include a subcommand.
    ///
    /// # Errors
    ///
    /// Returns an error if the subcommand is unknown, the number of arguments is wrong, or a
    /// `BATCH` is malformed.
    pub fn new(spec: &'static Spec, database: Database, args: &[Bytes]) -> Result<Command, CommandError> {
        Command::new_at_level(Levels::KNOWN.highest, spec, database, args)
    }

    #[inline]
    fn new_at_level(
        level: FeatureLevel,
        spec: &'static Spec,
        database: Database,
        args: &[Bytes],
    ) -> Result<Command, CommandError> {
        let spec = spec.resolve(args)?;
        let args = match args {
            _ if spec.has(BATCH) => Args::Commands(parse_batch(level, database, args)?.into()),
            [] => Args::Zero,
            [one] => Args::One(one.clone()),
            [first, second] => Args::Two([first.clone(), second.clone()]),
            many => Args::Many(many.into()),
        };
        Ok(Command::from_parts(spec, database, args))
    }
}

/// Constructors. Unless they take a database, the command is for database 0.
impl Command {
    /// Creates `GET key`.
    pub fn get(key: impl Into<Bytes>) -> Command {
        Command::known("get", [key.into()])
    }

    /// Creates `SET key value`.
    pub fn set(key: impl Into<Bytes>, value: impl Into<Bytes>) -> Command {
        Command::known("set", [key.into(), value.into()])
    }

    /// Creates `APPEND key value`.
    pub fn append(key: impl Into<Bytes>, value: impl Into<Bytes>) -> Command {
        Command::known("append", [key.into(), value.into()])
    }

    /// Creates `INCRBY key delta`.
    pub fn incrby(key: impl Into<Bytes>, delta: i64) -> Command {
        Command::known("incrby", [key.into(), delta.to_string().into()])
    }

    /// Creates `STRLEN key`.
    pub fn strlen(key: impl Into<Bytes>) -> Command {
        Command::known("strlen", [key.into()])
    }

    /// `DEL key...`, with at least one key.
    pub fn del(keys: impl IntoIterator<Item = Bytes>) -> Command {
        Command::known("del", keys)
    }

    /// `EXISTS key...`, with at least one key.
    pub fn exists(keys: impl IntoIterator<Item = Bytes>) -> Command {
        Command::known("exists", keys)
    }

    /// `MGET key...`, with at least one key.
    pub fn mget(keys: impl IntoIterator<Item = Bytes>) -> Command {
        Command::known("mget", keys)
    }

    /// `MSET key value...`, with at least one pair.
    pub fn mset(pairs: impl IntoIterator<Item = (Bytes, Bytes)>) -> Command {
        Command::known("mset", pairs.into_iter().flat_map(|(key, value)| [key, value]))
    }

    /// Creates a `BATCH`, which executes all commands in order, as one atomic step. Panics if one
    /// of them is a `BATCH`.
    pub fn batch(commands: impl Into<Arc<[Command]>>) -> Command {
        let commands = commands.into();
        assert!(commands.iter().all(|command| !command.spec().has(BATCH)), "batches cannot be nested");
        let spec = registry::find(b"batch").expect("the registry has it");
        Command::from_parts(spec, Database::default(), Args::Commands(commands))
    }

    /// Creates `REVISION key`, which returns a number that increases whenever the key changes.
    pub fn revision(database: Database, key: Bytes) -> Command {
        Command::known_in(database, "revision", [key])
    }

    /// `UNCHANGED`: whether the key still has this revision. `WATCH` is built on this condition.
    pub fn unchanged(database: Database, key: Bytes, revision: i64) -> Command {
        Command::known_in(database, "unchanged", [key, revision.to_string().into()])
    }

    fn known(name: &str, args: impl IntoIterator<Item = Bytes>) -> Command {
        Command::known_in(Database::default(), name, args)
    }

    fn known_in(database: Database, name: &str, args: impl IntoIterator<Item = Bytes>) -> Command {
        let spec = registry::find(name.as_bytes()).expect("the registry has it");
        let args: Vec<Bytes> = args.into_iter().collect();
        Command::new(spec, database, &args).expect("the number of arguments is right")
    }
}
