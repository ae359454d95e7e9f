//! Lua scripting: `EVAL`, `EVALSHA` and `SCRIPT`.
//!
//! The log stores the command itself, and every replica runs the script with the same result.
//! Script sources are part of the replicated state, so `EVALSHA` works on any server.

mod budget;
mod cache;
pub(crate) mod interpreter;
mod read_ahead;
mod replies;
pub(super) mod server_commands;

use std::rc::Rc;

use bytes::{Bytes, BytesMut};
use pontoon_lua::{
    Bound, Bounds, Failure as ScriptFailure, Flags, Function, Host, Interpreter, Protocol, Script, Stopped,
    Usage, Value, sha1_hex,
};
use pontoon_resp::rounding_steps;

use self::{
    budget::{Account, bounds, exceeded, loading_bounds},
    interpreter::{make_room, with_interpreter},
    read_ahead::Predictor,
    replies::value_of,
    server_commands::ServerCommand,
};
use super::{registry::find, subcommands::help};
use crate::{
    Call, Command, CommandError, Database, Failure, FixedLimit, Reply,
    exec::{acl::User, command::Args, spec::*},
    mutants::{Mutant, planted},
    redis::{
        argv::{Word, integer},
        numbers::format_double,
    },
    store::layout::SCRIPT,
};

pub(super) const MANAGES: Class = class(&[NOSCRIPT, NO_DATABASE]).of(Categories::SCRIPTING);
const RUNS: Class = class(&[NOSCRIPT, RUNS_SCRIPT]).of(Categories::SCRIPTING);
pub(super) const WRITES: Class = RUNS.and(WRITE).and(DENYOOM);
pub(super) const READS: Class = RUNS.and(READONLY);
pub(super) const KEYS: Keys =
    Keys::AnyAndNamed(|args| Keys::Counted(2).positions(args).map(|at| &args[at]).collect());

pub(crate) const SPECS: &[Spec] = &[
    spec(104, "eval", -3, WRITES, KEYS, Updates(BY_FUNCTION), eval)
        .takes("<script> <numkeys> [<key>...] [<argument>...]")
        .summary("Runs a script"),
    spec(105, "evalsha", -3, WRITES, KEYS, Updates(BY_FUNCTION), evalsha)
        .takes("<sha1> <numkeys> [<key>...] [<argument>...]")
        .summary("Runs a cached script by its SHA-1"),
    spec(106, "eval_ro", -3, READS, KEYS, Reads, eval)
        .takes("<script> <numkeys> [<key>...] [<argument>...]")
        .summary("Runs a read-only script"),
    spec(107, "evalsha_ro", -3, READS, KEYS, Reads, evalsha)
        .takes("<sha1> <numkeys> [<key>...] [<argument>...]")
        .summary("Runs a cached read-only script by its SHA-1"),
    container(108, "script", MANAGES, SUBCOMMANDS)
        .summary("Manages the script cache: SCRIPT LOAD text | EXISTS sha1... | FLUSH | KILL"),
];

const SUBCOMMANDS: &[Spec] = &[
    spec(108, "script|exists", -3, MANAGES, Keys::Any, Inspects, exists)
        .takes("<sha1>...")
        .summary("Checks whether scripts are in the script cache"),
    spec(108, "script|flush", -2, MANAGES, Keys::Any, Inspects, flush)
        .takes("[ASYNC|SYNC]")
        .summary("Removes all scripts"),
    help(108, "script|help", MANAGES),
    spec(108, "script|kill", 2, MANAGES, Keys::Any, Inspects, kill)
        .summary("Always fails with NOTBUSY: long-running scripts are aborted automatically"),
    spec(108, "script|load", 3, MANAGES.and(DENYOOM), Keys::Any, Inspects, load)
        .takes("<text>")
        .summary("Adds a script to the script cache and returns its SHA-1"),
];

const WRONG_ARITY: CommandError =
    CommandError::new("ERR Wrong number of args calling Redis command from script");
const NO_SCRIPT: CommandError = CommandError::new("NOSCRIPT No matching script. Please use EVAL.");

/// Total length up to which the words of a command share an allocation.
const SHARED_WORDS_BYTES_MAX: usize = 256;
/// Maximum length of a script or library in the state. Its record must fit into a snapshot's block.
pub(super) const TEXT_BYTES_MAX: usize = 1 << 20;

fn eval(call: &mut Call) -> Result<Reply, Failure> {
    let text = &call.args()[0];
    if call.spec().has(WRITE) {
        cache::add_evaluated(call, text)?;
    }
    run(call, text, None)
}

fn evalsha(call: &mut Call) -> Result<Reply, Failure> {
    let digest = call.args()[0].to_ascii_lowercase();
    if digest.len() == 40 {
        split_arguments(&call.args()[1..])?;
    }
    let text = call.system_record(SCRIPT, &digest)?.ok_or(NO_SCRIPT)?;
    run_stored(call, &text, None)
}

/// Splits a script's arguments `numkeys key... argument...` into the keys and the other arguments.
fn split_arguments(args: &[Bytes]) -> Result<(&[Bytes], &[Bytes]), CommandError> {
    let keys = integer(&args[0])?;
    let keys =
        usize::try_from(keys).map_err(|_| CommandError::new("ERR Number of keys can't be negative"))?;
    args[1..]
        .split_at_checked(keys)
        .ok_or(CommandError::new("ERR Number of keys can't be greater than number of args"))
}

/// Loads a library, and returns the functions that it registers.
pub(super) fn load_library(call: &mut Call, text: &[u8]) -> Result<Rc<[Function]>, Failure> {
    const TIMEOUT: &str = "ERR not executed: FUNCTION LOAD timeout: do the work inside of the functions";
    prepare(call, |interpreter, bounds| match interpreter.functions(text, bounds) {
        Err(ScriptFailure::Exceeded(Bound::Cost)) => Err(ScriptFailure::Error(TIMEOUT.into())),
        result => result,
    })
}

/// Compiles a script or a library. Fails if the text is invalid.
fn prepare<T>(
    call: &mut Call,
    compile: impl FnOnce(&mut Interpreter, Bounds) -> Result<T, ScriptFailure>,
) -> Result<T, Failure> {
    let bounds = loading_bounds(call);
    make_room(call);
    let (result, cost) = with_interpreter(|interpreter| (compile(interpreter, bounds), interpreter.cost()));
    Account::open(call).charge(call, cost)?;
    result.map_err(|failure| match failure {
        ScriptFailure::Error(text) => error_of(&text).into(),
        ScriptFailure::Exceeded(Bound::Cost) => CommandError::SCRIPT_TOO_LONG.into(),
        ScriptFailure::Exceeded(bound) => {
            FixedLimit::LoadingMemory.error_from(format!("ERR not executed: {bound} while it loads")).into()
        }
        ScriptFailure::Stopped => unreachable!("only a command stops a script"),
    })
}

/// Runs a script or function whose text is a record. The store returns the same memory for as long
/// as it caches the record, so the interpreter can recognize the text without reading it.
pub(super) fn run_stored(
    call: &mut Call,
    text: &Bytes,
    function: Option<&Function>,
) -> Result<Reply, Failure> {
    with_interpreter(|interpreter| interpreter.share_source(text));
    run(call, text, function)
}

/// Runs a script, or a function of a library. `text` is the text of the script or library.
fn run(call: &mut Call, text: &Bytes, function: Option<&Function>) -> Result<Reply, Failure> {
    let (keys, arguments) = split_arguments(&call.args()[1..])?;
    let bounds = bounds(call);
    make_room(call);
    call.read_all_values();
    let mut seed = call.next_seed();
    if planted(Mutant::ScriptsShareState) {
        seed = with_interpreter(|interpreter| interpreter.cost());
    }
    let script = Script { text, keys, arguments, seed };
    let flags = function.map_or_else(|| Flags::of(text).unwrap_or_default(), |function| function.flags);
    let only_reads = call.spec().has(READONLY) || flags.no_writes();
    let database = call.database();
    let user = call.user()?;
    let mut host = Data {
        account: Account::open(call),
        call,
        only_reads,
        user,
        checking_cost: 0,
        text,
        database,
        failure: None,
        predictor: Predictor::default(),
        shared_words: BytesMut::new(),
    };
    let (result, cost) = with_interpreter(|interpreter| {
        let result = match function {
            None => interpreter.run(&script, bounds, &mut host),
            Some(function) => interpreter.run_function(&function.name, &script, bounds, &mut host),
        };
        (result, interpreter.cost())
    });
    let Data { failure, checking_cost, mut account, .. } = host;
    let charged = account.charge(call, cost + checking_cost);
    let value = match result {
        Ok(value) => value,
        // As in Redis, an error doesn't undo the script's earlier writes.
        Err(ScriptFailure::Error(text)) => Value::Error(text),
        Err(ScriptFailure::Exceeded(bound)) => return Err(exceeded(bound).into()),
        Err(ScriptFailure::Stopped) => return Err(failure.expect("only a failure stops a script")),
    };
    charged?;
    let reply = replies::reply(call, value)?;
    account.close(call, text);
    Ok(reply)
}

/// Gives a script access to the data.
struct Data<'c, 'a, 's> {
    call: &'c mut Call<'a, 's>,
    account: Account,
    /// Whether the script must not write.
    only_reads: bool,
    /// User whose permissions apply to the script.
    user: Option<User>,
    /// Script cost of checking commands: 1 for each character that is compared with the user's
    /// patterns, plus the price of parsing timeouts.
    checking_cost: u64,
    /// Source of the script or library.
    text: &'c Bytes,
    /// Database of the script's next command. `SELECT` changes it.
    database: Database,
    /// Failure of a command that has stopped the script.
    failure: Option<Failure>,
    predictor: Predictor,
    /// Memory for short words. A command reuses it, unless a word of an earlier one was kept.
    shared_words: BytesMut,
}

impl Data<'_, '_, '_> {
    /// Looks up a command. Commands above the cluster's feature level are hidden even if this
    /// binary supports them, because every replica must give the script the same error.
    fn find(&self, words: &[&[u8]]) -> Option<&'static Spec> {
        let spec = match (find(words[0])?, words.get(1)) {
            (spec, Some(name)) if !spec.subcommands().is_empty() => spec.subcommand(name)?,
            (spec, _) => spec,
        };
        self.call.level().includes(spec.since).then_some(spec)
    }

    fn parse(&mut self, words: &[&[u8]]) -> Result<Command, CommandError> {
        const NOT_ALLOWED: CommandError =
            CommandError::new("ERR This Redis command is not allowed from script");
        let Some(spec) = self.find(words) else {
            return Err(match is_of_server(words[0]) {
                true => NOT_ALLOWED,
                false => CommandError::new("ERR Unknown Redis command called from script"),
            });
        };
        spec.check_arity(words.len() - 1).map_err(|_| WRONG_ARITY)?;
        if spec.has(NOSCRIPT | BATCH) {
            return Err(NOT_ALLOWED);
        }
        if self.only_reads && !spec.has(READONLY) {
            return Err(CommandError::new("ERR Write commands are not allowed from read-only scripts."));
        }
        let args = self.copy(&words[1..]);
        match spec.hides_keys(self.call.level(), args.as_slice()) {
            true => self.check(&spec.on(NO_KEYS, spec.effect), args.as_slice())?,
            false => self.check(spec, args.as_slice())?,
        }
        let command = Command::from_parts(spec.resolve(args.as_slice())?, self.database, args);
        // A script never waits, but the timeout must be valid.
        if spec.has(BLOCKING) && !matches!(spec.keys, Keys::Streams) {
            if self.call.prices().charges_floats {
                self.checking_cost +=
                    command.args().iter().map(|arg| rounding_steps(arg)).sum::<u64>() * budget::COST_PER_STEP;
            }
            command.blocking_call()?;
        }
        Ok(match &self.user {
            Some(user) if spec.has(USES_INDEXES) => command.run_by(user),
            _ => command,
        })
    }

    /// Copies the arguments of a command. Short ones share an allocation. A long one doesn't,
    /// because a write that keeps one word isn't charged for the others.
    fn copy(&mut self, words: &[&[u8]]) -> Args {
        let bytes: usize = words.iter().map(|word| word.len()).sum();
        if bytes > SHARED_WORDS_BYTES_MAX {
            return Args::from_words(words, Bytes::copy_from_slice);
        }
        if !self.shared_words.try_reclaim(bytes) {
            self.shared_words = BytesMut::with_capacity(SHARED_WORDS_BYTES_MAX);
        }
        Args::from_words(words, |word| {
            self.shared_words.extend_from_slice(word);
            self.shared_words.split().freeze()
        })
    }

    /// Checks the permissions of the script's user.
    fn check(&mut self, spec: &Spec, args: &[Bytes]) -> Result<(), CommandError> {
        let denied = self
            .user
            .as_ref()
            .and_then(|user| user.check_counting(spec, self.database, args, &mut self.checking_cost).err());
        denied.map_or(Ok(()), |denied| Err(denied.error_for_script()))
    }

    /// Answers one of the [`server_commands`].
    fn answer(&mut self, (spec, answer): &ServerCommand, args: &[Bytes]) -> Result<Value, Failure> {
        spec.check_arity(args.len()).map_err(|_| WRONG_ARITY)?;
        self.check(spec, args)?;
        answer(args, self.call, &mut self.database)
    }

    fn stop(&mut self, failure: Failure) -> Stopped {
        self.failure = Some(failure);
        Stopped
    }
}

impl Host for Data<'_, '_, '_> {
    fn call(&mut self, words: &[&[u8]], protocol: Protocol) -> Result<Value, Stopped> {
        let error = |error: CommandError| Value::Error(error.text().to_owned().into());
        if let Some(command) = server_commands::find(words[0]) {
            let args = self.copy(&words[1..]);
            let answered = self.answer(command, args.as_slice()).or_else(|failure| match failure {
                // A script can catch any error, except for an exceeded limit.
                Failure::Command(refusal) if !self.call.is_aborted_by(&refusal) => {
                    self.call.spend(0).map(|()| error(refusal))
                }
                failure => Err(failure),
            });
            return answered.map_err(|failure| self.stop(failure));
        }
        let command = match self.parse(words) {
            Ok(command) => command,
            Err(refusal) if self.call.is_aborted_by(&refusal) => return Err(self.stop(refusal.into())),
            Err(refusal) => return Ok(error(refusal)),
        };
        match self.predictor.execute(self.call, &command) {
            Ok(Reply::Streams(streams)) if protocol == Protocol::Resp3 => {
                Ok(value_of(Reply::Map(streams), protocol))
            }
            Ok(reply) => Ok(value_of(reply, protocol)),
            Err(failure) => Err(self.stop(failure)),
        }
    }

    fn on_loaded(&mut self, reusable_cost: u64) {
        self.account.on_loaded(self.call, self.text, reusable_cost);
    }

    fn on_usage(&mut self, usage: Usage) -> Result<(), Stopped> {
        let usage = Usage { cost: usage.cost + self.checking_cost, ..usage };
        self.account.update(self.call, usage).map_err(|failure| self.stop(failure))
    }

    fn format_number(&self, number: f64) -> String {
        format_double(number)
    }

    fn permits(&mut self, words: &[&[u8]]) -> Option<bool> {
        let Some(spec) = self.find(words).or_else(|| Some(&server_commands::find(words[0])?.0)) else {
            return is_of_server(words[0]).then_some(self.user.is_none());
        };
        let args = self.copy(&words[1..]);
        let args = args.as_slice();
        Some(self.user.is_none() || spec.check_arity(args.len()).is_ok() && self.check(spec, args).is_ok())
    }
}

fn load(call: &mut Call) -> Result<Reply, Failure> {
    let text = &call.args()[1];
    prepare(call, |interpreter, bounds| interpreter.compile(text, bounds))?;
    cache::add_loaded(call, text)?;
    Ok(Reply::Bytes(sha1_hex(text).into()))
}

fn exists(call: &mut Call) -> Result<Reply, Failure> {
    let mut found = Vec::new();
    for digest in &call.args()[1..] {
        let known = call.system_record(SCRIPT, &digest.to_ascii_lowercase())?.is_some();
        found.push(Reply::Integer(known.into()));
    }
    Ok(Reply::Array(found))
}

fn flush(call: &mut Call) -> Result<Reply, Failure> {
    match &call.args()[1..] {
        [] => {}
        [mode] if matches!(&*Word::new(mode), "sync" | "async") => {}
        _ => return Err(CommandError::new("ERR SCRIPT FLUSH only support SYNC|ASYNC option").into()),
    }
    with_interpreter(Interpreter::clear_cache);
    if let Some(sources) = call.sources() {
        sources.forget();
    }
    cache::flush(call)
}

pub(super) fn kill(_: &mut Call) -> Result<Reply, Failure> {
    Err(CommandError::new("NOTBUSY No scripts in execution right now.").into())
}

pub(super) fn text_of(bytes: &[u8]) -> String {
    String::from_utf8_lossy(bytes).into_owned()
}

fn error_of(text: &[u8]) -> CommandError {
    CommandError::from(text_of(text))
}
