//! The `table` library, based on Lua 5.1's `ltablib.c`.

use super::{Functions, sort::sort};
use crate::engine::{Error, Frame, Kind, Returned, output::Output};

pub(super) const FUNCTIONS: &Functions = &[
    ("concat", concat),
    ("foreach", foreach),
    ("foreachi", foreachi),
    ("getn", getn),
    ("insert", insert),
    ("maxn", maxn),
    ("remove", remove),
    ("setn", setn),
    ("sort", sort),
];

const MOVE_COST: usize = 6;

const NUMBER_COST: usize = 10;

fn getn(frame: &mut Frame<'_>) -> Returned {
    frame.table(1)?;
    frame.push_number(frame.length(1) as f64)?;
    Ok(1)
}

fn setn(frame: &mut Frame<'_>) -> Returned {
    frame.table(1)?;
    Err("'setn' is obsolete".into())
}

fn maxn(frame: &mut Frame<'_>) -> Returned {
    frame.table(1)?;
    let mut max = 0.0_f64;
    frame.push_nil()?;
    while frame.next(1)? {
        frame.run.charge(1)?;
        frame.pop(1);
        if frame.kind(-1) == Kind::Number {
            max = max.max(frame.value_number(-1));
        }
    }
    frame.push_number(max)?;
    Ok(1)
}

fn insert(frame: &mut Frame<'_>) -> Returned {
    frame.table_to_change(1)?;
    let mut end = frame.length(1) as i32 + 1;
    let position = match frame.argument_count() {
        2 => end,
        3 => {
            let position = frame.int(2)?;
            end = end.max(position);
            for index in (position.saturating_add(1)..=end).rev() {
                frame.run.charge(MOVE_COST)?;
                frame.get_index(1, index - 1)?;
                frame.set_index(1, index)?;
            }
            position
        }
        _ => return Err("wrong number of arguments to 'insert'".into()),
    };
    frame.push_copy(frame.argument_count())?;
    frame.set_index(1, position)?;
    Ok(0)
}

fn remove(frame: &mut Frame<'_>) -> Returned {
    frame.table_to_change(1)?;
    let end = frame.length(1) as i32;
    let position = frame.int_or(2, end)?;
    if !(1..=end).contains(&position) {
        return Ok(0);
    }
    frame.get_index(1, position)?;
    for index in position..end {
        frame.run.charge(MOVE_COST)?;
        frame.get_index(1, index + 1)?;
        frame.set_index(1, index)?;
    }
    frame.push_nil()?;
    frame.set_index(1, end)?;
    Ok(1)
}

fn concat(frame: &mut Frame<'_>) -> Returned {
    let separator = frame.bytes_or(2, b"")?;
    frame.table(1)?;
    let first = frame.int_or(3, 1)?;
    let last = if frame.is_absent(4) { frame.length(1) as i32 } else { frame.int(4)? };
    let mut text = Output::new(frame.run);
    for index in first..=last {
        frame.run.charge(1)?;
        if index > first {
            text.extend(separator)?;
        }
        frame.get_index(1, index)?;
        if frame.kind(-1) == Kind::Number {
            // `value_bytes` would create a string in Lua, which takes longer.
            frame.run.charge(NUMBER_COST)?;
            text.extend(frame.run.format_general(frame.value_number(-1), 14)?.as_bytes())?;
            frame.pop(1);
            continue;
        }
        let Some(bytes) = frame.value_bytes(-1)? else {
            let found = frame.type_name(-1);
            return Err(format!("invalid value ({found}) at index {index} in table for 'concat'").into());
        };
        text.extend(bytes)?;
        frame.pop(1);
    }
    frame.push_bytes(text.bytes())?;
    Ok(1)
}

fn foreach(frame: &mut Frame<'_>) -> Returned {
    frame.table(1)?;
    frame.function(2)?;
    frame.push_nil()?;
    while frame.next(1)? {
        frame.push_copy(2)?;
        frame.push_copy(-3)?;
        frame.push_copy(-3)?;
        if call_for_each(frame)? {
            return Ok(1);
        }
        frame.pop(1);
    }
    Ok(0)
}

fn foreachi(frame: &mut Frame<'_>) -> Returned {
    frame.table(1)?;
    let length = frame.length(1) as i32;
    frame.function(2)?;
    for index in 1..=length {
        frame.push_copy(2)?;
        frame.push_number(index.into())?;
        frame.get_index(1, index)?;
        if call_for_each(frame)? {
            return Ok(1);
        }
    }
    Ok(0)
}

/// Calls a function with a key and its value. Returns whether the function returned a value, which
/// is then on top of the stack.
fn call_for_each(frame: &mut Frame<'_>) -> Result<bool, Error> {
    frame.call(2, 1)?;
    if frame.kind(-1) != Kind::Nil {
        return Ok(true);
    }
    frame.pop(1);
    Ok(false)
}
