//! The `math` library. The `libm` crate makes the results independent of the CPU and the C library.

use super::Functions;
use crate::{
    engine::{Error, Frame, Returned},
    number::with_same_nan,
};

pub(super) const FUNCTIONS: &Functions = &[
    ("abs", abs),
    ("acos", |frame| map(frame, libm::acos)),
    ("asin", |frame| map(frame, libm::asin)),
    ("atan", |frame| map(frame, libm::atan)),
    ("atan2", |frame| map_two(frame, libm::atan2)),
    ("ceil", |frame| map(frame, f64::ceil)),
    ("cos", |frame| map(frame, libm::cos)),
    ("cosh", |frame| map(frame, libm::cosh)),
    ("deg", |frame| map(frame, |radians| radians / RADIANS_PER_DEGREE)),
    ("exp", |frame| map(frame, libm::exp)),
    ("floor", |frame| map(frame, f64::floor)),
    ("fmod", |frame| map_two(frame, libm::fmod)),
    ("frexp", frexp),
    ("ldexp", ldexp),
    ("log", |frame| map(frame, libm::log)),
    ("log10", |frame| map(frame, libm::log10)),
    ("max", |frame| fold(frame, |max, number| if number > max { number } else { max })),
    ("min", |frame| fold(frame, |min, number| if number < min { number } else { min })),
    ("mod", |frame| map_two(frame, libm::fmod)),
    ("modf", modf),
    ("pow", |frame| map_two(frame, libm::pow)),
    ("rad", |frame| map(frame, |degrees| degrees * RADIANS_PER_DEGREE)),
    ("random", random),
    ("randomseed", random_seed),
    ("sin", |frame| map(frame, libm::sin)),
    ("sinh", |frame| map(frame, libm::sinh)),
    ("sqrt", |frame| map(frame, f64::sqrt)),
    ("tan", |frame| map(frame, libm::tan)),
    ("tanh", |frame| map(frame, libm::tanh)),
];

const RADIANS_PER_DEGREE: f64 = std::f64::consts::PI / 180.0;

pub(super) fn set_constants(frame: &mut Frame<'_>) -> Result<(), Error> {
    frame.push_number(std::f64::consts::PI)?;
    frame.set_field(-2, "pi")?;
    frame.push_number(f64::INFINITY)?;
    frame.set_field(-2, "huge")
}

fn map(frame: &mut Frame<'_>, function: fn(f64) -> f64) -> Returned {
    let number = frame.number(1)?;
    frame.push_number(with_same_nan(function(number), &[number]))?;
    Ok(1)
}

fn map_two(frame: &mut Frame<'_>, function: fn(f64, f64) -> f64) -> Returned {
    let (first, second) = (frame.number(1)?, frame.number(2)?);
    frame.push_number(with_same_nan(function(first, second), &[first, second]))?;
    Ok(1)
}

fn fold(frame: &mut Frame<'_>, function: fn(f64, f64) -> f64) -> Returned {
    let mut result = frame.number(1)?;
    for position in 2..=frame.argument_count() {
        result = function(result, frame.number(position)?);
    }
    frame.push_number(result)?;
    Ok(1)
}

/// Clears the sign bit and nothing else, even for NaN.
fn abs(frame: &mut Frame<'_>) -> Returned {
    frame.push_number(frame.number(1)?.abs())?;
    Ok(1)
}

fn frexp(frame: &mut Frame<'_>) -> Returned {
    let (fraction, exponent) = libm::frexp(frame.number(1)?);
    frame.push_number(fraction)?;
    frame.push_number(exponent.into())?;
    Ok(2)
}

fn ldexp(frame: &mut Frame<'_>) -> Returned {
    let number = frame.number(1)?;
    frame.push_number(with_same_nan(libm::ldexp(number, frame.int(2)?), &[number]))?;
    Ok(1)
}

fn modf(frame: &mut Frame<'_>) -> Returned {
    let number = frame.number(1)?;
    let whole = number.trunc();
    let fraction = if number.is_infinite() { 0.0 } else { number - whole };
    frame.push_number(with_same_nan(whole, &[number]))?;
    frame.push_number(with_same_nan(fraction.copysign(number), &[number]))?;
    Ok(2)
}

fn random(frame: &mut Frame<'_>) -> Returned {
    let random = f64::from(next_random(frame) % i32::MAX) / f64::from(i32::MAX);
    let empty = |position| Err(Error::Argument(position, "interval is empty".into()));
    let number = match frame.argument_count() {
        0 => random,
        1 => {
            let high = frame.int(1)?;
            if high < 1 {
                return empty(1);
            }
            (random * f64::from(high)).floor() + 1.0
        }
        2 => {
            let (low, high) = (frame.int(1)?, frame.int(2)?);
            if low > high {
                return empty(2);
            }
            (random * f64::from(high.wrapping_sub(low).wrapping_add(1))).floor() + f64::from(low)
        }
        _ => return Err("wrong number of arguments".into()),
    };
    frame.push_number(number)?;
    Ok(1)
}

fn random_seed(frame: &mut Frame<'_>) -> Returned {
    let seed = frame.int(1)? as u32;
    frame.run.random.set(u64::from(seed) << 16 | 0x330E);
    Ok(0)
}

/// Returns the next 31 random bits. The generator is C's `lrand48`, as in Redis.
fn next_random(frame: &Frame<'_>) -> i32 {
    let state = frame.run.random.get().wrapping_mul(0x5_DEEC_E66D).wrapping_add(0xB) & ((1 << 48) - 1);
    frame.run.random.set(state);
    (state >> 17) as i32
}
