//! The `bit` library, based on Lua BitOp 1.0.2. Results are signed 32-bit integers.

use super::Functions;
use crate::engine::{Error, Frame, Returned};

pub(super) const FUNCTIONS: &Functions = &[
    ("arshift", |frame| shift(frame, |bits, count| (bits as i32 >> count) as u32)),
    ("band", |frame| fold(frame, |a, b| a & b)),
    ("bnot", |frame| map(frame, |bits| !bits)),
    ("bor", |frame| fold(frame, |a, b| a | b)),
    ("bswap", |frame| map(frame, u32::swap_bytes)),
    ("bxor", |frame| fold(frame, |a, b| a ^ b)),
    ("lshift", |frame| shift(frame, |bits, count| bits << count)),
    ("rol", |frame| shift(frame, u32::rotate_left)),
    ("ror", |frame| shift(frame, u32::rotate_right)),
    ("rshift", |frame| shift(frame, |bits, count| bits >> count)),
    ("tobit", |frame| map(frame, |bits| bits)),
    ("tohex", to_hex),
];

/// Rounds an argument to the nearest integer, and returns the low 32 bits.
fn bits(frame: &Frame<'_>, position: i32) -> Result<u32, Error> {
    // After this addition, the lowest bits of the floating-point number are those of the integer.
    const SHIFT: f64 = 6_755_399_441_055_744.0;
    Ok((frame.number(position)? + SHIFT).to_bits() as u32)
}

fn push(frame: &mut Frame<'_>, bits: u32) -> Returned {
    frame.push_number((bits as i32).into())?;
    Ok(1)
}

fn map(frame: &mut Frame<'_>, function: fn(u32) -> u32) -> Returned {
    let bits = bits(frame, 1)?;
    push(frame, function(bits))
}

fn fold(frame: &mut Frame<'_>, function: fn(u32, u32) -> u32) -> Returned {
    let mut result = bits(frame, 1)?;
    for position in (2..=frame.argument_count()).rev() {
        result = function(result, bits(frame, position)?);
    }
    push(frame, result)
}

fn shift(frame: &mut Frame<'_>, function: fn(u32, u32) -> u32) -> Returned {
    let value = bits(frame, 1)?;
    let count = bits(frame, 2)? & 31;
    push(frame, function(value, count))
}

/// Returns the last `n` hexadecimal digits of a number. `n` is the second argument, and 8 by
/// default. If `n` is negative, the letters are in upper case.
fn to_hex(frame: &mut Frame<'_>) -> Returned {
    let number = bits(frame, 1)?;
    let count = if frame.argument_count() < 2 { 8 } else { bits(frame, 2)? as i32 };
    let digits = format!("{number:08x}");
    let digits = digits.get(8 - count.unsigned_abs().min(8) as usize..).unwrap_or_default();
    let digits = if count < 0 { digits.to_ascii_uppercase() } else { digits.to_owned() };
    frame.push_bytes(digits.as_bytes())?;
    Ok(1)
}
