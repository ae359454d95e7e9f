//! `redis.register_function`, which a library calls at load time to register its functions.

use bytes::Bytes;

use super::{
    Functions, add_server_alias, read_only,
    redis::{log, raise, set_constants},
    report_missing, set_functions,
};
use crate::{
    Flags,
    engine::{Error, Frame, Kind, Returned, Stopping},
    flags::parse_name,
};

const FUNCTIONS_MAX: usize = 1_000;
const DESCRIPTION_BYTES_MAX: usize = 4 << 10;

/// Functions of `redis` that a library can call while it's being loaded.
const ON_LOAD: &Functions = &[("log", log), ("register_function", register_function)];

/// A function that a library registered with `redis.register_function`.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Function {
    /// The name to pass to `FCALL`. Names are unique within a library, ignoring case.
    pub name: String,
    /// The description, or an empty string if the library didn't provide one.
    pub description: Bytes,
    /// The flags that the function was registered with, such as `no-writes`.
    pub flags: Flags,
}

/// The reason why a function can't be registered.
enum Problem {
    /// An argument is invalid. The message is raised as a table, like an error of `redis.call`.
    Invalid(&'static str),
    Failed(Error),
}

impl From<&'static str> for Problem {
    fn from(text: &'static str) -> Problem {
        Problem::Invalid(text)
    }
}

impl From<Error> for Problem {
    fn from(error: Error) -> Problem {
        Problem::Failed(error)
    }
}

impl From<Stopping> for Problem {
    fn from(Stopping: Stopping) -> Problem {
        Problem::Failed(Error::Stopping)
    }
}

/// Pushes the global variables that a library sees while it's being loaded. When its functions run
/// later, they can also use Lua's libraries, such as `string`.
pub(crate) fn push_globals(frame: &mut Frame<'_>) -> Result<(), Error> {
    frame.push_table(0, 1)?;
    frame.push_table(0, 16)?;
    set_functions(frame, ON_LOAD)?;
    set_constants(frame)?;
    report_missing(frame, frame.top())?;
    read_only::protect(frame)?;
    frame.set_field(-2, "redis")?;
    add_server_alias(frame, frame.top())?;
    report_missing(frame, frame.top())
}

fn register_function(frame: &mut Frame<'_>) -> Returned {
    let Some(mut functions) = frame.run.functions.take() else {
        return raise(frame, "redis.register_function can only be called on FUNCTION LOAD command");
    };
    // An error ends the load, so the functions that were taken out of `run` are no longer needed.
    let function = match read_arguments(frame) {
        Ok(function) => function,
        Err(Problem::Invalid(text)) => return raise(frame, text),
        Err(Problem::Failed(error)) => return Err(error),
    };
    frame.run.charge(functions.len())?;
    if functions.iter().any(|other| other.name.eq_ignore_ascii_case(&function.name)) {
        return raise(frame, "Function already exists in the library");
    }
    if functions.len() == FUNCTIONS_MAX {
        return raise(frame, "not executed: a library is limited to 1,000 functions");
    }
    // The callback is on top of the stack.
    frame.set_callback(functions.len())?;
    functions.push(function);
    frame.run.functions.set(Some(functions));
    Ok(0)
}

/// Reads `name, callback` or a table with named arguments, and pushes the callback.
fn read_arguments(frame: &mut Frame<'_>) -> Result<Function, Problem> {
    match (frame.argument_count(), frame.kind(1)) {
        (1, Kind::Table) => read_named_arguments(frame),
        (1, _) => {
            Err("calling redis.register_function with a single argument is only applicable to Lua table \
                       (representing named arguments)."
                .into())
        }
        (2, _) => {
            let name = frame.value_bytes(1)?;
            let name = parse_name(name.ok_or("first argument to redis.register_function must be a string")?)?;
            if frame.kind(2) != Kind::Function {
                return Err("second argument to redis.register_function must be a function".into());
            }
            frame.push_copy(2)?;
            Ok(Function { name, description: Bytes::new(), flags: Flags::default() })
        }
        _ => Err("wrong number of arguments to redis.register_function".into()),
    }
}

fn read_named_arguments(frame: &mut Frame<'_>) -> Result<Function, Problem> {
    frame.push_nil()?;
    while frame.next(1)? {
        frame.pop(1);
        let names: [&[u8]; 4] = [b"function_name", b"description", b"callback", b"flags"];
        // The key must be a string. `value_bytes` would convert a number in place, and so change
        // the key.
        let is_known = frame.kind(-1) == Kind::String
            && frame.value_bytes(-1)?.is_some_and(|name| names.contains(&name));
        if !is_known {
            return Err("unknown argument given to redis.register_function".into());
        }
    }
    let not_text = "function_name argument given to redis.register_function must be a string";
    let name = read_text(frame, "function_name", not_text, parse_name)?
        .ok_or("redis.register_function must get a function name argument")?;
    let not_text = "description argument given to redis.register_function must be a string";
    let description = read_text(frame, "description", not_text, parse_description)?.unwrap_or_default();
    let flags = read_flags(frame)?;
    frame.get_field(1, "callback")?;
    match frame.kind(-1) {
        Kind::Function => Ok(Function { name, description, flags }),
        Kind::Nil => Err("redis.register_function must get a callback argument".into()),
        _ => Err("callback argument given to redis.register_function must be a function".into()),
    }
}

/// Parses a named argument, or returns `None` if it's missing. `not_text` is the error for a value
/// that isn't a string.
fn read_text<T>(
    frame: &mut Frame<'_>,
    name: &str,
    not_text: &'static str,
    parse: fn(&[u8]) -> Result<T, &'static str>,
) -> Result<Option<T>, Problem> {
    frame.get_field(1, name)?;
    let parsed = match frame.kind(-1) {
        Kind::Nil => None,
        _ => Some(frame.value_bytes(-1)?.ok_or(not_text).and_then(parse)),
    };
    frame.pop(1);
    Ok(parsed.transpose()?)
}

#[expect(clippy::disallowed_methods, reason = "the length is limited")]
fn parse_description(text: &[u8]) -> Result<Bytes, &'static str> {
    if text.len() > DESCRIPTION_BYTES_MAX {
        return Err("not executed: a function description is limited to 4 KiB");
    }
    Ok(Bytes::copy_from_slice(text))
}

fn read_flags(frame: &mut Frame<'_>) -> Result<Flags, Problem> {
    let mut flags = Flags::default();
    frame.get_field(1, "flags")?;
    match frame.kind(-1) {
        Kind::Nil => {}
        Kind::Table => {
            for index in 1.. {
                frame.run.charge(1).map_err(|_| "the load has to end")?;
                frame.get_index(-1, index)?;
                let is_end = frame.kind(-1) == Kind::Nil;
                let is_known = is_end || frame.value_bytes(-1)?.is_some_and(|name| flags.add(name));
                frame.pop(1);
                if !is_known {
                    return Err("unknown flag given".into());
                }
                if is_end {
                    break;
                }
            }
        }
        _ => {
            return Err(
                "flags argument to redis.register_function must be a table representing function flags"
                    .into(),
            );
        }
    }
    frame.pop(1);
    Ok(flags)
}
