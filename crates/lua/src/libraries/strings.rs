//! The `string` library, based on Lua 5.1's `lstrlib.c`.

use super::{Functions, format::format, pattern::Matcher};
use crate::engine::{Error, Frame, Kind, Returned, Text, output::Output};

pub(super) const FUNCTIONS: &Functions = &[
    ("byte", byte),
    ("char", char),
    ("dump", dump),
    ("find", find),
    ("format", format),
    ("gfind", gmatch),
    ("gmatch", gmatch),
    ("gsub", gsub),
    ("len", len),
    ("lower", lower),
    ("match", match_once),
    ("rep", rep),
    ("reverse", reverse),
    ("sub", sub),
    ("upper", upper),
];

/// Converts a negative position, which counts from the end of a text, to a position from the start.
/// A position before the start becomes 0.
fn from_start(position: i64, length: usize) -> i64 {
    let position = if position < 0 { position.saturating_add(length as i64 + 1) } else { position };
    position.max(0)
}

fn len(frame: &mut Frame<'_>) -> Returned {
    let length = frame.text(1)?.len();
    frame.push_number(length as f64)?;
    Ok(1)
}

fn sub(frame: &mut Frame<'_>) -> Returned {
    let text = frame.text(1)?;
    let start = from_start(frame.integer(2)?, text.len()).max(1);
    let end = from_start(frame.integer_or(3, -1)?, text.len()).min(text.len() as i64);
    let part = text.part(start as usize - 1..end as usize);
    frame.push_bytes(part.read()?)?;
    Ok(1)
}

fn byte(frame: &mut Frame<'_>) -> Returned {
    let text = frame.text(1)?;
    let start = from_start(frame.integer_or(2, 1)?, text.len());
    let end = from_start(frame.integer_or(3, start)?, text.len()).min(text.len() as i64);
    let start = start.max(1);
    if start > end {
        return Ok(0);
    }
    let part = text.part(start as usize - 1..end as usize);
    if !frame.reserve(part.len()) {
        return Err("stack overflow (string slice too long)".into());
    }
    frame.run.surcharge(part.len() / 2)?;
    for byte in part.read()? {
        frame.push_number((*byte).into())?;
    }
    Ok(part.len() as i32)
}

fn char(frame: &mut Frame<'_>) -> Returned {
    let mut text = Output::new(frame.run);
    for position in 1..=frame.argument_count() {
        match u8::try_from(frame.int(position)?) {
            Ok(byte) => text.push(byte)?,
            Err(_) => return Err(Error::Argument(position, "invalid value".into())),
        }
    }
    push(frame, &text)
}

/// Returns only the bytecode signature. Nothing more is needed, because Redis's `loadstring`
/// rejects bytecode anyway.
fn dump(frame: &mut Frame<'_>) -> Returned {
    frame.function(1)?;
    frame.push_bytes(b"\x1bLua")?;
    Ok(1)
}

fn rep(frame: &mut Frame<'_>) -> Returned {
    let text = frame.bytes(1)?;
    let times = frame.int(2)?.max(0) as usize;
    let mut repeated = Output::new(frame.run);
    repeated.repeat(text, times)?;
    push(frame, &repeated)
}

fn reverse(frame: &mut Frame<'_>) -> Returned {
    let text = frame.bytes(1)?;
    let mut reversed = Output::new(frame.run);
    reversed.extend_with(text.iter().rev().copied())?;
    push(frame, &reversed)
}

fn lower(frame: &mut Frame<'_>) -> Returned {
    let text = frame.bytes(1)?;
    let mut lower = Output::new(frame.run);
    lower.extend_with(text.iter().map(u8::to_ascii_lowercase))?;
    push(frame, &lower)
}

fn upper(frame: &mut Frame<'_>) -> Returned {
    let text = frame.bytes(1)?;
    let mut upper = Output::new(frame.run);
    upper.extend_with(text.iter().map(u8::to_ascii_uppercase))?;
    push(frame, &upper)
}

fn push(frame: &mut Frame<'_>, text: &Output<'_>) -> Returned {
    frame.push_bytes(text.bytes())?;
    Ok(1)
}

fn find(frame: &mut Frame<'_>) -> Returned {
    search(frame, true)
}

fn match_once(frame: &mut Frame<'_>) -> Returned {
    search(frame, false)
}

fn search(frame: &mut Frame<'_>, find: bool) -> Returned {
    let text = frame.text(1)?;
    let wanted = frame.text(2)?;
    let pattern = wanted.read()?;
    let start = from_start(frame.integer_or(3, 1)?, text.len()) - 1;
    let mut start = start.clamp(0, text.len() as i64) as usize;
    let wants_plain = frame.argument_count() >= 4 && frame.is_true(4);
    let is_special =
        |byte: &u8| matches!(byte, b'^' | b'$' | b'*' | b'+' | b'?' | b'.' | b'(' | b'[' | b'%' | b'-');
    if find && (wants_plain || !pattern.iter().take_while(|byte| **byte != 0).any(is_special)) {
        match find_plain(frame, text.part(start..), wanted)? {
            Some(offset) => push_range(frame, start + offset, start + offset + pattern.len())?,
            None => frame.push_nil()?,
        }
        return Ok(frame.top() - frame.argument_count());
    }
    let anchored = pattern.first() == Some(&b'^');
    let mut matcher = Matcher::new(frame.run, text, pattern.strip_prefix(b"^").unwrap_or(pattern));
    loop {
        if let Some(end) = matcher.match_at(start)? {
            if find {
                push_range(frame, start, end)?;
                return Ok(matcher.push_captures(frame, None)? + 2);
            }
            return matcher.push_captures(frame, Some(start..end));
        }
        start += 1;
        if anchored || start > text.len() {
            frame.push_nil()?;
            return Ok(1);
        }
    }
}

/// Pushes the first and last position of a part, counted from 1.
fn push_range(frame: &mut Frame<'_>, start: usize, end: usize) -> Result<(), Error> {
    frame.push_number((start + 1) as f64)?;
    frame.push_number(end as f64)
}

fn find_plain(frame: &Frame<'_>, text: Text<'_>, part: Text<'_>) -> Result<Option<usize>, Error> {
    let Some(first) = part.byte(0, 1)? else { return Ok(Some(0)) };
    let rest = part.part(1..);
    let mut from = 0;
    while from + part.len() <= text.len() {
        let Some(offset) = text.part(from..text.len() - rest.len()).position(1, |byte| byte == first)? else {
            break;
        };
        from += offset + 1;
        frame.run.charge(1 + (offset + rest.len()) / 64)?;
        if text.part(from..).starts_with(rest)? {
            return Ok(Some(from - 1));
        }
    }
    frame.run.charge_bytes(text.len())?;
    Ok(None)
}

fn gmatch(frame: &mut Frame<'_>) -> Returned {
    frame.text(1)?;
    frame.text(2)?;
    frame.push_copy(1)?;
    frame.push_copy(2)?;
    frame.push_number(0.0)?;
    frame.push_function(gmatch_next, 3)?;
    Ok(1)
}

/// Iterator with the text, the pattern and the next start as upvalues.
fn gmatch_next(frame: &mut Frame<'_>) -> Returned {
    let text = frame.upvalue_text(1)?;
    let pattern = frame.upvalue_text(2)?.read()?;
    let mut matcher = Matcher::new(frame.run, text, pattern);
    for start in frame.upvalue_number(3) as usize..=text.len() {
        if let Some(end) = matcher.match_at(start)? {
            let next = if end == start { end + 1 } else { end };
            frame.set_upvalue_number(3, next as f64)?;
            return matcher.push_captures(frame, Some(start..end));
        }
    }
    Ok(0)
}

fn gsub(frame: &mut Frame<'_>) -> Returned {
    let text = frame.text(1)?;
    let pattern = frame.bytes(2)?;
    let kind = if frame.argument_count() < 3 { Kind::Missing } else { frame.kind(3) };
    let count_max = frame.int_or(4, text.len() as i32 + 1)?;
    let replacement = match kind {
        Kind::Number | Kind::String => Some(frame.text(3)?),
        Kind::Function => None,
        Kind::Table => {
            frame.table(3)?;
            None
        }
        _ => return Err(Error::Argument(3, "string/function/table expected".into())),
    };
    let anchored = pattern.first() == Some(&b'^');
    let mut matcher = Matcher::new(frame.run, text, pattern.strip_prefix(b"^").unwrap_or(pattern));
    let mut result = Output::new(frame.run);
    let mut start = 0;
    let mut count = 0;
    while count < count_max {
        let end = matcher.match_at(start)?;
        if let Some(end) = end {
            count += 1;
            match replacement {
                None if kind == Kind::Function => {
                    frame.push_copy(3)?;
                    let captures = matcher.push_captures(frame, Some(start..end))?;
                    frame.call(captures, 1)?;
                    replace(frame, &mut result, text.part(start..end))?;
                }
                None => {
                    matcher.push_capture(frame, 0, start..end)?;
                    frame.index(3)?;
                    replace(frame, &mut result, text.part(start..end))?;
                }
                Some(replacement) => expand(frame, &matcher, &mut result, replacement.read()?, start..end)?,
            }
        }
        match end {
            Some(end) if end > start => start = end,
            _ => {
                let Some(byte) = text.byte(start, 1)? else { break };
                result.push(byte)?;
                start += 1;
            }
        }
        if anchored {
            break;
        }
    }
    result.extend(text.part(start..).read()?)?;
    frame.push_bytes(result.bytes())?;
    frame.push_number(count.into())?;
    Ok(2)
}

/// Pops the value that a function or table gave for a match, and appends it.
fn replace(frame: &mut Frame<'_>, result: &mut Output<'_>, matched: Text<'_>) -> Result<(), Error> {
    if !frame.is_true(-1) {
        result.extend(matched.read()?)?;
    } else if let Some(bytes) = frame.value_bytes(-1)? {
        result.extend(bytes)?;
    } else {
        return Err(format!("invalid replacement value (a {})", frame.type_name(-1)).into());
    }
    frame.pop(1);
    Ok(())
}

/// Appends a replacement text, in which `%1` stands for the first capture and `%0` for the match.
fn expand(
    frame: &mut Frame<'_>,
    matcher: &Matcher<'_>,
    result: &mut Output<'_>,
    replacement: &[u8],
    matched: std::ops::Range<usize>,
) -> Result<(), Error> {
    let mut bytes = replacement.iter();
    while let Some(byte) = bytes.next() {
        if *byte != b'%' {
            result.push(*byte)?;
            continue;
        }
        // An empty capture adds no output that would pay for it.
        frame.run.surcharge(2)?;
        // After a `%` at the end of the replacement, C reads the zero byte that ends a string.
        match bytes.next().unwrap_or(&0) {
            b'0' => result.extend(matcher.text(matched.clone()).read()?)?,
            digit @ b'1'..=b'9' => {
                matcher.push_capture(frame, usize::from(digit - b'1'), matched.clone())?;
                result.extend(frame.value_bytes(-1)?.unwrap_or_default())?;
                frame.pop(1);
            }
            other => result.push(*other)?,
        }
    }
    Ok(())
}
