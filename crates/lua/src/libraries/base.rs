//! Global functions that belong to no library, such as `tostring`.

use super::Functions;
use crate::engine::{Error, Frame, Kind, Returned, output::Output};

pub(super) const FUNCTIONS: &Functions = &[
    ("assert", assert),
    ("collectgarbage", collect_garbage),
    ("error", error),
    ("gcinfo", gc_info),
    ("getmetatable", get_metatable),
    ("load", load),
    ("loadstring", load_string),
    ("rawequal", raw_equal),
    ("rawget", raw_get),
    ("rawset", raw_set),
    ("select", select),
    ("setmetatable", set_metatable),
    ("tonumber", to_number),
    ("tostring", to_string),
    ("type", type_of),
    ("unpack", unpack),
];

/// Adds `pairs` and `ipairs` to the table of globals on top of the stack.
pub(super) fn set_iterators(frame: &mut Frame<'_>) -> Result<(), Error> {
    frame.get_field(-1, "next")?;
    frame.push_function(pairs, 1)?;
    frame.set_field(-2, "pairs")?;
    frame.push_function(ipairs_next, 0)?;
    frame.push_function(ipairs, 1)?;
    frame.set_field(-2, "ipairs")
}

/// Returns `next, table, nil`.
fn pairs(frame: &mut Frame<'_>) -> Returned {
    frame.table(1)?;
    frame.push_upvalue(1)?;
    frame.push_copy(1)?;
    frame.push_nil()?;
    Ok(3)
}

/// Returns `ipairs_next, table, 0`.
fn ipairs(frame: &mut Frame<'_>) -> Returned {
    frame.table(1)?;
    frame.push_upvalue(1)?;
    frame.push_copy(1)?;
    frame.push_number(0.0)?;
    Ok(3)
}

fn ipairs_next(frame: &mut Frame<'_>) -> Returned {
    let index = frame.int(2)?.wrapping_add(1);
    frame.table(1)?;
    frame.push_number(index.into())?;
    frame.get_index(1, index)?;
    Ok(if frame.kind(-1) == Kind::Nil { 0 } else { 2 })
}

fn assert(frame: &mut Frame<'_>) -> Returned {
    frame.any(1)?;
    if frame.is_true(1) {
        return Ok(frame.argument_count());
    }
    let message = frame.bytes_or(2, b"assertion failed!")?;
    raise_text(frame, 1, message)
}

fn error(frame: &mut Frame<'_>) -> Returned {
    let level = frame.int_or(2, 1)?;
    if level > 0 && matches!(frame.kind(1), Kind::String | Kind::Number) {
        let message = frame.bytes(1)?;
        return raise_text(frame, level, message);
    }
    if frame.argument_count() == 0 {
        frame.push_nil()?;
    } else {
        frame.push_copy(1)?;
    }
    Err(Error::Value)
}

/// Raises an error with the script's own message, which can contain any bytes. The line of the
/// caller at this level of the call stack comes first.
fn raise_text(frame: &mut Frame<'_>, level: i32, message: &[u8]) -> Returned {
    let mut text = Output::new(frame.run);
    text.extend(frame.place(level).as_bytes())?;
    text.extend(message)?;
    frame.push_bytes(text.bytes())?;
    Err(Error::Value)
}

fn get_metatable(frame: &mut Frame<'_>) -> Returned {
    frame.any(1)?;
    if !frame.get_metatable(1)? {
        frame.push_nil()?;
        return Ok(1);
    }
    frame.get_field(-1, "__metatable")?;
    if frame.kind(-1) == Kind::Nil {
        frame.pop(1);
        if frame.get_read_only(1)? {
            frame.push_nil()?;
        }
    }
    Ok(1)
}

fn set_metatable(frame: &mut Frame<'_>) -> Returned {
    frame.table_to_change(1)?;
    if frame.argument_count() < 2 || !matches!(frame.kind(2), Kind::Nil | Kind::Table) {
        return Err(Error::Argument(2, "nil or table expected".into()));
    }
    if frame.get_metatable(1)? {
        frame.get_field(-1, "__metatable")?;
        if frame.kind(-1) != Kind::Nil {
            return Err("cannot change a protected metatable".into());
        }
    }
    frame.push_copy(2)?;
    frame.set_metatable(1)?;
    frame.push_copy(1)?;
    Ok(1)
}

fn raw_equal(frame: &mut Frame<'_>) -> Returned {
    frame.any(1)?;
    frame.any(2)?;
    frame.push_boolean(frame.is_same(1, 2))?;
    Ok(1)
}

fn raw_get(frame: &mut Frame<'_>) -> Returned {
    frame.table(1)?;
    frame.any(2)?;
    frame.push_copy(2)?;
    frame.get(1)?;
    Ok(1)
}

fn raw_set(frame: &mut Frame<'_>) -> Returned {
    frame.table_to_change(1)?;
    frame.any(2)?;
    frame.any(3)?;
    frame.push_copy(2)?;
    frame.push_copy(3)?;
    frame.set(1)?;
    frame.push_copy(1)?;
    Ok(1)
}

fn type_of(frame: &mut Frame<'_>) -> Returned {
    frame.any(1)?;
    frame.push_bytes(frame.type_name(1).as_bytes())?;
    Ok(1)
}

fn select(frame: &mut Frame<'_>) -> Returned {
    let count = frame.argument_count();
    if frame.kind(1) == Kind::String && frame.text(1)?.byte(0, 1)? == Some(b'#') {
        frame.push_number((count - 1).into())?;
        return Ok(1);
    }
    let first = match frame.int(1)? {
        number if number < 0 => count.saturating_add(number),
        number => number.min(count),
    };
    if first < 1 {
        return Err(Error::Argument(1, "index out of range".into()));
    }
    frame.run.charge((count - first) as usize)?;
    Ok(count - first)
}

fn unpack(frame: &mut Frame<'_>) -> Returned {
    frame.table(1)?;
    let first = frame.int_or(2, 1)?;
    let last = if frame.is_absent(3) { frame.length(1) as i32 } else { frame.int(3)? };
    if first > last {
        return Ok(0);
    }
    let count = i64::from(last) - i64::from(first) + 1;
    if !frame.reserve(count as usize) {
        return Err("too many results to unpack".into());
    }
    frame.run.charge(count as usize)?;
    (first..=last).try_for_each(|index| frame.get_index(1, index))?;
    Ok(count as i32)
}

fn to_number(frame: &mut Frame<'_>) -> Returned {
    let base = frame.int_or(2, 10)?;
    let number = if base == 10 {
        frame.any(1)?;
        frame.to_number(1)?
    } else {
        let text = frame.bytes(1)?;
        if !(2..=36).contains(&base) {
            return Err(Error::Argument(2, "base out of range".into()));
        }
        frame.run.charge_bytes(text.len())?;
        frame.run.surcharge(text.len() / 8)?;
        parse_in_base(text, base as u32)
    };
    match number {
        Some(number) => frame.push_number(number)?,
        None => frame.push_nil()?,
    }
    Ok(1)
}

/// Parses an integer as C's `strtoul` does. Spaces may follow the number, too.
fn parse_in_base(text: &[u8], base: u32) -> Option<f64> {
    let is_space = |byte: &u8| matches!(byte, b' ' | b'\t'..=b'\r');
    let mut rest = text.get(text.iter().position(|byte| !is_space(byte))?..)?;
    let negative = rest.first() == Some(&b'-');
    if let [b'+' | b'-', after @ ..] = rest {
        rest = after;
    }
    if let [b'0', b'x' | b'X', after @ ..] = rest
        && base == 16
        && after.first().is_some_and(u8::is_ascii_hexdigit)
    {
        rest = after;
    }
    let digits = rest.iter().map_while(|byte| char::from(*byte).to_digit(base));
    let (number, count) = digits.fold((Some(0u64), 0), |(number, count), digit| {
        let next = number.and_then(|number| number.checked_mul(base.into())?.checked_add(digit.into()));
        (next, count + 1)
    });
    if count == 0 || !rest.iter().skip(count).all(is_space) {
        return None;
    }
    let number = number.map_or(u64::MAX, |number| if negative { number.wrapping_neg() } else { number });
    Some(number as f64)
}

fn to_string(frame: &mut Frame<'_>) -> Returned {
    frame.any(1)?;
    if frame.get_metatable(1)? {
        frame.get_field(-1, "__tostring")?;
        if frame.kind(-1) != Kind::Nil {
            frame.push_copy(1)?;
            frame.call(1, 1)?;
            return Ok(1);
        }
    }
    if frame.kind(1) == Kind::String {
        frame.push_copy(1)?;
    } else {
        let text = describe(frame, 1)?;
        frame.push_bytes(text.as_bytes())?;
    }
    Ok(1)
}

/// Text of a value that isn't a string, without metamethods.
pub(crate) fn describe(frame: &Frame<'_>, position: i32) -> Result<String, Error> {
    Ok(match frame.kind(position) {
        Kind::Missing | Kind::Nil => "nil".into(),
        Kind::Boolean => frame.is_true(position).to_string(),
        Kind::Number => frame.run.format_general(frame.value_number(position), 14)?,
        _ => match frame.address(position) {
            0 => format!("{}: (nil)", frame.type_name(position)),
            // Only the low 32 bits of an address are the same on every server.
            address => format!("{}: 0x{:08x}", frame.type_name(position), address as u32),
        },
    })
}

fn load_string(frame: &mut Frame<'_>) -> Returned {
    let text = frame.bytes(1)?;
    let name = frame.bytes_or(2, text)?;
    load_text(frame, text, name)
}

/// Compiles a text that a function returns in pieces. The pieces are joined first, so that no
/// script runs while Lua compiles. In Redis, such a script could cause a use after free
/// (CVE-2025-49844).
fn load(frame: &mut Frame<'_>) -> Returned {
    let name = frame.bytes_or(2, b"=(load)")?;
    frame.function(1)?;
    let mut text = Output::new(frame.run);
    loop {
        frame.push_copy(1)?;
        match frame.call(0, 1) {
            Ok(()) => {}
            Err(Error::PassedOn) => return nil_and_message(frame),
            Err(error) => return Err(error),
        }
        if frame.kind(-1) == Kind::Nil {
            break;
        }
        let Some(piece) = frame.value_bytes(-1)? else {
            let message = frame.place(1) + "reader function must return a string";
            frame.push_bytes(message.as_bytes())?;
            return nil_and_message(frame);
        };
        if piece.is_empty() {
            break;
        }
        text.extend(piece)?;
        frame.pop(1);
    }
    load_text(frame, text.bytes(), name)
}

fn load_text(frame: &mut Frame<'_>, text: &[u8], name: &[u8]) -> Returned {
    if frame.compile(text, name)? { Ok(1) } else { nil_and_message(frame) }
}

/// Returns nil, and the message that is on top of the stack.
fn nil_and_message(frame: &mut Frame<'_>) -> Returned {
    frame.push_nil()?;
    frame.move_top_to(frame.top() - 1)?;
    Ok(2)
}

fn gc_info(frame: &mut Frame<'_>) -> Returned {
    frame.push_number((frame.run.held() / 1024) as f64)?;
    Ok(1)
}

/// Scripts can start a collection, but can't change the collector's settings: a collection at each
/// step would take too long.
fn collect_garbage(frame: &mut Frame<'_>) -> Returned {
    match frame.bytes_or(1, b"collect")? {
        b"count" => frame.push_number(frame.run.held() as f64 / 1024.0)?,
        option @ (b"collect" | b"step") => {
            frame.run.charge(frame.run.held() / 4)?;
            frame.collect_garbage();
            if option == b"step" { frame.push_boolean(true)? } else { frame.push_number(0.0)? }
        }
        b"stop" | b"restart" => frame.push_number(0.0)?,
        b"setpause" | b"setstepmul" => frame.push_number(200.0)?,
        other => {
            let other = frame.run.quote(other);
            return Err(Error::Argument(1, format!("invalid option '{other}'")));
        }
    }
    Ok(1)
}

/// Raises the error for a global variable that doesn't exist.
pub(super) fn missing_global(frame: &mut Frame<'_>) -> Returned {
    let name = frame
        .bytes(2)
        .map(|name| frame.run.quote(name))
        .map_err(|_| Error::from("Second argument to luaProtectedTableError must be a string or number"))?;
    Err(format!("Script attempted to access nonexistent global variable '{name}'").into())
}
