//! Conversions between command replies and Lua values.

use bytes::Bytes;

use crate::{
    Protocol, REPLY_DEPTH_MAX, Value,
    engine::{Error, Frame, Kind, Run, output::append},
    number::to_i64,
};

/// Cost of a table in a reply, in addition to its elements.
const TABLE_COST: usize = 40;
/// Cost of converting one value of a command's reply.
const VALUE_COST: usize = 8;
/// Memory of a [`Value`]. Prices can't use `size_of`, which depends on the compiler.
const VALUE_BYTES: usize = 40;

/// Pushes the reply of a command. With RESP2, types that only RESP3 has are converted.
pub(super) fn push_value(frame: &mut Frame<'_>, value: &Value, protocol: Protocol) -> Result<(), Error> {
    let is_resp3 = protocol == Protocol::Resp3;
    frame.run.charge(VALUE_COST)?;
    if !frame.reserve(4) {
        return Err("reached lua stack limit".into());
    }
    match value {
        Value::Nil if is_resp3 => frame.push_nil()?,
        Value::Nil => frame.push_boolean(false)?,
        Value::Integer(number) => frame.push_number(*number as f64)?,
        Value::Bytes(bytes) => frame.push_bytes(bytes)?,
        Value::Status(text) => push_tagged(frame, "ok", |frame| frame.push_bytes(text))?,
        Value::Error(text) => push_tagged(frame, "err", |frame| frame.push_bytes(text))?,
        Value::Array(values) => push_array(frame, values.iter(), protocol)?,
        Value::Boolean(value) if is_resp3 => frame.push_boolean(*value)?,
        Value::Boolean(value) => frame.push_number((*value).into())?,
        Value::Double(number) if is_resp3 => {
            push_tagged(frame, "double", |frame| frame.push_number(*number))?;
        }
        Value::Double(number) => {
            let text = frame.run.format_number(*number)?;
            frame.push_bytes(text.as_bytes())?;
        }
        Value::BigNumber(digits) if is_resp3 => {
            push_tagged(frame, "big_number", |frame| frame.push_bytes(digits))?;
        }
        Value::Verbatim(format, text) if is_resp3 => push_tagged(frame, "verbatim_string", |frame| {
            frame.push_table(0, 2)?;
            frame.push_bytes(text)?;
            frame.set_field(-2, "string")?;
            frame.push_bytes(format)?;
            frame.set_field(-2, "format")
        })?,
        Value::BigNumber(text) | Value::Verbatim(_, text) => frame.push_bytes(text)?,
        Value::Map(pairs) if is_resp3 => {
            frame.push_table(0, 1)?;
            frame.push_table(0, 0)?;
            for (key, value) in pairs {
                push_value(frame, key, protocol)?;
                push_value(frame, value, protocol)?;
                frame.set(-3)?;
            }
            frame.set_field(-2, "map")?;
        }
        Value::Map(pairs) => {
            push_array(frame, pairs.iter().flat_map(|(key, value)| [key, value]), protocol)?;
        }
        Value::Set(members) if is_resp3 => {
            frame.push_table(0, 1)?;
            frame.push_table(0, 0)?;
            for member in members {
                push_value(frame, member, protocol)?;
                frame.push_boolean(true)?;
                frame.set(-3)?;
            }
            frame.set_field(-2, "set")?;
        }
        Value::Set(members) => push_array(frame, members.iter(), protocol)?,
    }
    Ok(())
}

fn push_tagged(
    frame: &mut Frame<'_>,
    name: &str,
    push: impl FnOnce(&mut Frame<'_>) -> Result<(), Error>,
) -> Result<(), Error> {
    frame.push_table(0, 1)?;
    push(frame)?;
    frame.set_field(-2, name)
}

fn push_array<'v>(
    frame: &mut Frame<'_>,
    values: impl Iterator<Item = &'v Value>,
    protocol: Protocol,
) -> Result<(), Error> {
    frame.push_table(values.size_hint().0, 0)?;
    for (index, value) in (1..).zip(values) {
        push_value(frame, value, protocol)?;
        frame.set_index(-2, index)?;
    }
    Ok(())
}

/// Pops a value and returns it as the reply to the script's caller.
///
/// The reply counts as memory of the script. It can be much longer than the script's data, because
/// a table can contain the same table many times.
pub(crate) fn pop_value(frame: &mut Frame<'_>, depth: usize) -> Result<Value, Error> {
    if depth > REPLY_DEPTH_MAX || !frame.reserve(4) {
        frame.run.hold(VALUE_BYTES)?;
        frame.pop(1);
        return Ok(Value::Error("ERR reached lua stack limit".into()));
    }
    count(frame.run, VALUE_BYTES)?;
    let value = match frame.kind(-1) {
        Kind::String => Value::Bytes(copy(frame)?),
        Kind::Number => Value::Integer(to_i64(frame.value_number(-1))),
        Kind::Boolean => match (frame.run.protocol.get(), frame.is_true(-1)) {
            (Protocol::Resp3, value) => Value::Boolean(value),
            (Protocol::Resp2, true) => Value::Integer(1),
            (Protocol::Resp2, false) => Value::Nil,
        },
        Kind::Table => table_value(frame, depth)?,
        _ => Value::Nil,
    };
    frame.pop(1);
    Ok(value)
}

/// Converts the table on top of the stack to a reply. The table stays there.
fn table_value(frame: &mut Frame<'_>, depth: usize) -> Result<Value, Error> {
    frame.run.charge(TABLE_COST)?;
    for name in ["err", "ok", "double", "big_number", "verbatim_string", "map", "set"] {
        frame.get_field(-1, name)?;
        let value = match (name, frame.kind(-1)) {
            ("err", Kind::String) => Some(Value::Error(copy_line(frame)?)),
            ("ok", Kind::String) => Some(Value::Status(copy_line(frame)?)),
            ("double", Kind::Number) => Some(Value::Double(frame.value_number(-1))),
            ("big_number", Kind::String) => Some(Value::BigNumber(copy_line(frame)?)),
            ("verbatim_string", Kind::Table) => verbatim(frame)?,
            ("map", Kind::Table) => {
                let mut pairs = Vec::new();
                frame.push_nil()?;
                while frame.next(-2)? {
                    frame.push_copy(-2)?;
                    let key = pop_value(frame, depth + 1)?;
                    append(frame.run, &mut pairs, 2 * VALUE_BYTES, (key, pop_value(frame, depth + 1)?))?;
                }
                Some(Value::Map(pairs))
            }
            ("set", Kind::Table) => {
                let mut members = Vec::new();
                frame.push_nil()?;
                while frame.next(-2)? {
                    frame.pop(1);
                    frame.push_copy(-1)?;
                    append(frame.run, &mut members, VALUE_BYTES, pop_value(frame, depth + 1)?)?;
                }
                Some(Value::Set(members))
            }
            _ => None,
        };
        frame.pop(1);
        if let Some(value) = value {
            return Ok(value);
        }
    }
    let mut values = Vec::new();
    for index in 1.. {
        frame.get_index(-1, index)?;
        if frame.kind(-1) == Kind::Nil {
            frame.pop(1);
            break;
        }
        append(frame.run, &mut values, VALUE_BYTES, pop_value(frame, depth + 1)?)?;
    }
    Ok(Value::Array(values))
}

fn verbatim(frame: &mut Frame<'_>) -> Result<Option<Value>, Error> {
    frame.get_field(-1, "format")?;
    frame.get_field(-2, "string")?;
    let mut value = None;
    if frame.kind(-2) == Kind::String && frame.kind(-1) == Kind::String {
        let text = copy(frame)?;
        let mut format = *b"   ";
        let name = frame.value_bytes(-2)?.unwrap_or_default();
        format.iter_mut().zip(name).for_each(|(byte, letter)| *byte = *letter);
        value = Some(Value::Verbatim(format, text));
    }
    frame.pop(2);
    Ok(value)
}

/// Copies the string on top of the stack.
#[expect(clippy::disallowed_methods, reason = "the copy is counted first")]
fn copy(frame: &mut Frame<'_>) -> Result<Bytes, Error> {
    Ok(Bytes::copy_from_slice(counted_bytes(frame)?))
}

/// Copies the string on top of the stack as one line of text.
fn copy_line(frame: &mut Frame<'_>) -> Result<Bytes, Error> {
    Ok(as_line(counted_bytes(frame)?))
}

/// Converts a text to one line, as the protocol requires for errors and statuses. As in C, the text
/// ends at the first zero byte.
pub(crate) fn as_line(text: &[u8]) -> Bytes {
    let text = text.split(|byte| *byte == 0).next().unwrap_or_default();
    let is_line_end = |byte: u8| matches!(byte, b'\r' | b'\n');
    let end = text.iter().rposition(|byte| !is_line_end(*byte)).map_or(0, |last| last + 1);
    text.iter().take(end).map(|byte| if is_line_end(*byte) { b' ' } else { *byte }).collect()
}

/// Returns the string on top of the stack, and counts the memory for a copy.
fn counted_bytes<'f>(frame: &'f mut Frame<'_>) -> Result<&'f [u8], Error> {
    let run = frame.run;
    let bytes = frame.value_bytes(-1)?.unwrap_or_default();
    count(run, bytes.len())?;
    Ok(bytes)
}

/// Counts reply bytes toward the script's memory.
fn count(run: &Run, bytes: usize) -> Result<(), Error> {
    run.admit(bytes)?;
    run.buffer_resized(0, bytes);
    Ok(())
}
