//! The `redis` library, based on `script_lua.c` in Redis 8.8.

use sha1::{Digest, Sha1};
use smallvec::SmallVec;

use super::{Functions, reply::push_value};
use crate::{
    LogLevel, Protocol, Value,
    engine::{
        Error, Frame, Kind, Returned,
        output::{Joined, Output},
    },
    number::to_i32,
};

pub(super) const FUNCTIONS: &Functions = &[
    ("acl_check_cmd", acl_check_cmd),
    ("breakpoint", breakpoint),
    ("call", call),
    ("debug", debug),
    ("error_reply", error_reply),
    ("log", log),
    ("pcall", pcall),
    ("replicate_commands", replicate_commands),
    ("set_repl", set_repl),
    ("setresp", setresp),
    ("sha1hex", sha1hex),
    ("status_reply", status_reply),
];

/// Cost of calling a command. The host counts the command's own work separately.
const CALL_COST: usize = 20;

/// The name and the arguments of a command. Most commands are short enough for the stack.
type Words<'a> = SmallVec<[&'a [u8]; 16]>;

/// The Redis version reported to scripts and clients. Client libraries use it to decide which
/// commands to send.
pub const REDIS_VERSION: &str = "8.8.0";

pub(super) fn set_constants(frame: &mut Frame<'_>) -> Result<(), Error> {
    let parts = REDIS_VERSION.split('.').flat_map(str::parse::<u32>);
    let constants = [
        ("LOG_DEBUG", 0),
        ("LOG_VERBOSE", 1),
        ("LOG_NOTICE", 2),
        ("LOG_WARNING", 3),
        ("REPL_NONE", 0),
        ("REPL_AOF", 1),
        ("REPL_SLAVE", 2),
        ("REPL_REPLICA", 2),
        ("REPL_ALL", 3),
        ("REDIS_VERSION_NUM", parts.fold(0, |number, part| number << 8 | part)),
    ];
    for (name, number) in constants {
        frame.push_number(number.into())?;
        frame.set_field(-2, name)?;
    }
    frame.push_bytes(REDIS_VERSION.as_bytes())?;
    frame.set_field(-2, "REDIS_VERSION")
}

fn call(frame: &mut Frame<'_>) -> Returned {
    if execute(frame)? { Ok(1) } else { Err(Error::Value) }
}

fn pcall(frame: &mut Frame<'_>) -> Returned {
    execute(frame)?;
    Ok(1)
}

/// Executes the command in the arguments and pushes its reply. Returns false if the reply is an
/// error.
fn execute(frame: &mut Frame<'_>) -> Result<bool, Error> {
    let mut command = Words::new();
    if let Err(text) = read_command(frame, &mut command)? {
        push_error(frame, text.as_bytes())?;
        return Ok(false);
    }
    let protocol = frame.run.protocol.get();
    // The host copies the arguments, which may be the same long string many times.
    frame.run.report(command.iter().map(|word| word.len()).sum())?;
    let reply = frame.run.with_host(|host| host.call(&command, protocol))?;
    if let Value::Error(text) = &reply {
        push_coded_error(frame, text)?;
        return Ok(false);
    }
    push_value(frame, &reply, protocol)?;
    Ok(true)
}

/// Appends the function's arguments to `command`, or returns an error text.
fn read_command<'a>(
    frame: &mut Frame<'a>,
    command: &mut Words<'a>,
) -> Result<Result<(), &'static str>, Error> {
    let count = frame.argument_count();
    if count == 0 {
        return Ok(Err("Please specify at least one argument for this redis lib call"));
    }
    frame.run.charge(CALL_COST + count as usize)?;
    command.reserve_exact(count as usize);
    for position in 1..=count {
        if frame.kind(position) == Kind::Number {
            // Lua itself would print only 14 digits. Adding 0 turns -0 into 0, as in Redis.
            let number = frame.value_number(position) + 0.0;
            let text = frame.run.format_number(number)?;
            frame.set_number_text(position, text.as_bytes())?;
        }
        match frame.bytes(position) {
            Ok(bytes) => {
                // The host copies the argument, and finds the slot of a key. That is more than one
                // pass, so level 2 charges this in addition to the read.
                frame.run.charge(bytes.len() / 16)?;
                command.push(bytes);
            }
            Err(_) => return Ok(Err("Lua redis lib command arguments must be strings or integers")),
        }
    }
    Ok(Ok(()))
}

/// Pushes a table with the field `err`, for one of this library's messages.
fn push_error(frame: &mut Frame<'_>, message: &[u8]) -> Result<(), Error> {
    push_field(frame, "err", Joined::new(frame.run, &[b"ERR ", message])?.bytes())
}

/// Pushes a table with the field `err`. If the text has several words, the first word is the error
/// code. Otherwise, the code is `ERR`.
fn push_coded_error(frame: &mut Frame<'_>, text: &[u8]) -> Result<(), Error> {
    let text = text.split(|byte| *byte == 0).next().unwrap_or_default();
    let mut words = text.splitn(2, |byte| *byte == b' ');
    let (code, mut message) = words.next().zip(words.next()).unwrap_or((b"ERR", text));
    while let [b'\r' | b'\n', rest @ ..] | [rest @ .., b'\r' | b'\n'] = message {
        message = rest;
    }
    push_field(frame, "err", Joined::new(frame.run, &[code, b" ", message])?.bytes())
}

fn push_field(frame: &mut Frame<'_>, name: &str, text: &[u8]) -> Result<(), Error> {
    frame.push_table(0, 1)?;
    frame.push_bytes(text)?;
    frame.set_field(-2, name)
}

/// Raises an error as a table, as `redis.call` does.
pub(super) fn raise(frame: &mut Frame<'_>, text: &str) -> Returned {
    push_error(frame, text.as_bytes())?;
    Err(Error::Value)
}

const WRONG_TYPE: &[u8] = b"wrong number or type of arguments";

fn error_reply(frame: &mut Frame<'_>) -> Returned {
    if frame.argument_count() != 1 || frame.kind(1) != Kind::String {
        push_error(frame, WRONG_TYPE)?;
        return Ok(1);
    }
    let text = frame.bytes(1)?;
    let text = text.strip_prefix(b"-").unwrap_or(text);
    push_coded_error(frame, text)?;
    Ok(1)
}

fn status_reply(frame: &mut Frame<'_>) -> Returned {
    if frame.argument_count() != 1 || frame.kind(1) != Kind::String {
        push_error(frame, WRONG_TYPE)?;
        return Ok(1);
    }
    let text = frame.bytes(1)?;
    push_field(frame, "ok", text)?;
    Ok(1)
}

fn sha1hex(frame: &mut Frame<'_>) -> Returned {
    if frame.argument_count() != 1 {
        return raise(frame, "wrong number of arguments");
    }
    let text = frame.bytes(1).unwrap_or_default();
    frame.run.charge(text.len() / 8)?;
    frame.push_bytes(sha1_hex(text).as_bytes())?;
    Ok(1)
}

/// Returns the SHA-1 digest of `text` in lowercase hexadecimal, which is how Redis identifies a
/// script.
pub fn sha1_hex(text: &[u8]) -> String {
    let digits = Sha1::digest(text).into_iter().flat_map(|byte| [byte >> 4, byte & 15]);
    digits.filter_map(|digit| char::from_digit(digit.into(), 16)).collect()
}

pub(super) fn log(frame: &mut Frame<'_>) -> Returned {
    if frame.argument_count() < 2 {
        return raise(frame, "redis.log() requires two arguments or more.");
    }
    let Some(level) = frame.to_number(1)? else {
        return raise(frame, "First argument must be a number (log level).");
    };
    let level = match to_i32(level) {
        0 => LogLevel::Debug,
        1 => LogLevel::Verbose,
        2 => LogLevel::Notice,
        3 => LogLevel::Warning,
        _ => return raise(frame, "Invalid log level."),
    };
    let mut message = Output::new(frame.run);
    for position in 2..=frame.argument_count() {
        if let Some(text) = frame.value_bytes(position)? {
            if position > 2 {
                message.push(b' ')?;
            }
            message.extend(text)?;
        }
    }
    frame.run.with_host(|host| {
        host.log(level, message.bytes());
        Ok(())
    })?;
    Ok(0)
}

fn setresp(frame: &mut Frame<'_>) -> Returned {
    if frame.argument_count() != 1 {
        return raise(frame, "redis.setresp() requires one argument.");
    }
    let protocol = match to_i32(frame.value_number(1)) {
        2 => Protocol::Resp2,
        3 => Protocol::Resp3,
        _ => return raise(frame, "RESP version must be 2 or 3."),
    };
    frame.run.protocol.set(protocol);
    Ok(0)
}

/// Every replica runs the whole script, so this setting has no effect.
fn set_repl(frame: &mut Frame<'_>) -> Returned {
    if frame.argument_count() != 1 {
        return raise(frame, "redis.set_repl() requires one argument.");
    }
    if !(0..=3).contains(&to_i32(frame.value_number(1))) {
        let text = "Invalid replication flags. Use REPL_AOF, REPL_REPLICA, REPL_ALL or REPL_NONE.";
        return raise(frame, text);
    }
    Ok(0)
}

fn replicate_commands(frame: &mut Frame<'_>) -> Returned {
    frame.push_boolean(true)?;
    Ok(1)
}

/// Returns false, because there is no debugger.
fn breakpoint(frame: &mut Frame<'_>) -> Returned {
    frame.push_boolean(false)?;
    Ok(1)
}

fn debug(_: &mut Frame<'_>) -> Returned {
    Ok(0)
}

fn acl_check_cmd(frame: &mut Frame<'_>) -> Returned {
    let mut command = Words::new();
    if let Err(text) = read_command(frame, &mut command)? {
        return raise(frame, text);
    }
    // The host copies the arguments, as it does to execute them.
    let copied_bytes = command.iter().map(|word| word.len()).sum();
    frame.run.hold(copied_bytes)?;
    let is_permitted = frame.run.with_host(|host| Ok(host.permits(&command)))?;
    frame.run.release(copied_bytes);
    match is_permitted {
        Some(is_permitted) => frame.push_boolean(is_permitted)?,
        None => return raise(frame, "Invalid command passed to redis.acl_check_cmd()"),
    }
    Ok(1)
}
