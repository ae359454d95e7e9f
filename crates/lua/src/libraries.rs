//! The libraries available to scripts.
//!
//! Lua's own libraries aren't used, because a script can't be interrupted inside a C function.
//! Instead, each function here charges for its work. The cost decides whether a script is aborted,
//! so replicas would diverge unless they all charged the same amount.

pub(crate) mod base;
mod bits;
mod format;
pub(crate) mod functions;
pub(crate) mod json;
mod math;
mod msgpack;
mod os;
mod pattern;
mod read_only;
pub(crate) mod redis;
pub(crate) mod reply;
mod sort;
mod strings;
mod structs;
mod tables;

use crate::engine::{Error, Frame, Native};

type Functions = [(&'static str, Native)];

/// Function that adds constants and other values to the library on top of the stack.
type Constants = fn(&mut Frame<'_>) -> Result<(), Error>;

const LIBRARIES: [(&str, &Functions, Constants); 10] = [
    ("bit", bits::FUNCTIONS, |_| Ok(())),
    ("cjson", json::FUNCTIONS, json::set_constants),
    ("cmsgpack", msgpack::FUNCTIONS, msgpack::set_constants),
    ("coroutine", &[], |frame| frame.set_coroutine_functions()),
    ("math", math::FUNCTIONS, math::set_constants),
    ("os", os::FUNCTIONS, |_| Ok(())),
    ("redis", redis::FUNCTIONS, redis::set_constants),
    ("string", strings::FUNCTIONS, |_| Ok(())),
    ("struct", structs::FUNCTIONS, |_| Ok(())),
    ("table", tables::FUNCTIONS, |_| Ok(())),
];

/// Creates all global variables. The table that contains them stays on the stack.
pub(crate) fn open(frame: &mut Frame<'_>) -> Result<(), Error> {
    frame.push_table(0, 64)?;
    let globals = frame.top();
    set_functions(frame, base::FUNCTIONS)?;
    frame.set_protected_functions()?;
    base::set_iterators(frame)?;
    frame.push_bytes(b"Lua 5.1")?;
    frame.set_field(globals, "_VERSION")?;
    for (name, functions, set_constants) in LIBRARIES {
        frame.push_table(0, functions.len())?;
        set_functions(frame, functions)?;
        set_constants(frame)?;
        read_only::protect(frame)?;
        if name == "string" {
            set_string_metatable(frame)?;
        }
        frame.set_field(globals, name)?;
    }
    add_server_alias(frame, globals)?;
    protect_globals(frame, globals)
}

/// Adds the functions of feature level 2 to the globals, which it pops from the stack.
pub(crate) fn add_level_2(frame: &mut Frame<'_>) -> Result<(), Error> {
    frame.get_field(-1, "cjson")?;
    frame.get_read_only(-1)?;
    set_functions(frame, json::LEVEL_2_FUNCTIONS)?;
    frame.pop(3);
    Ok(())
}

/// Adds `server` as an alias for the `redis` library, as Valkey does.
fn add_server_alias(frame: &mut Frame<'_>, globals: i32) -> Result<(), Error> {
    frame.get_field(globals, "redis")?;
    frame.set_field(globals, "server")
}

fn set_functions(frame: &mut Frame<'_>, functions: &Functions) -> Result<(), Error> {
    for (name, function) in functions {
        frame.push_function(*function, 0)?;
        frame.set_field(-2, name)?;
    }
    Ok(())
}

/// Makes `("text"):upper()` call the library `string`, which is on top of the stack.
fn set_string_metatable(frame: &mut Frame<'_>) -> Result<(), Error> {
    let library = frame.top();
    frame.push_bytes(b"")?;
    frame.push_table(0, 2)?;
    frame.get_read_only(library)?;
    frame.set_field(-2, "__index")?;
    frame.push_table(0, 1)?;
    frame.push_copy(library)?;
    frame.set_field(-2, "__index")?;
    read_only::protect(frame)?;
    frame.set_field(-2, "__metatable")?;
    frame.set_metatable(-2)?;
    frame.pop(1);
    Ok(())
}

/// Makes a table raise an error when a script reads a variable that doesn't exist.
fn report_missing(frame: &mut Frame<'_>, table: i32) -> Result<(), Error> {
    frame.push_table(0, 1)?;
    frame.push_function(base::missing_global, 0)?;
    frame.set_field(-2, "__index")?;
    frame.set_metatable(table)
}

/// Gives scripts a read-only view of the globals.
fn protect_globals(frame: &mut Frame<'_>, globals: i32) -> Result<(), Error> {
    report_missing(frame, globals)?;
    frame.get_metatable(globals)?;
    read_only::protect(frame)?;
    let metatable = frame.top();

    frame.push_copy(globals)?;
    read_only::protect(frame)?;
    frame.get_metatable(-1)?;
    frame.push_copy(metatable)?;
    frame.set_field(-2, "__metatable")?;
    frame.pop(1);
    frame.push_copy(-1)?;
    frame.set_field(globals, "_G")?;
    frame.set_globals()?;
    frame.pop(1);
    Ok(())
}
