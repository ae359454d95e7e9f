//! Numbers as text, exactly as Redis reads and prints them.
//!
//! Pontoon's state machine uses these functions, too. If a result changes, replicas of different
//! versions compute different states.

use std::fmt::Write;

/// Parses a decimal integer in its only canonical form, as Redis's `string2ll` does: without plus
/// sign, leading zeros, spaces, or `-0`.
#[inline]
pub fn parse_integer(digits: &[u8]) -> Option<i64> {
    let (negative, digits) = match digits {
        [b'-', rest @ ..] => (true, rest),
        _ => (false, digits),
    };
    match digits {
        [b'0'] if !negative => return Some(0),
        [] | [b'0', ..] => return None,
        _ => {}
    }
    let mut value: i64 = 0;
    for &digit in digits {
        if !digit.is_ascii_digit() {
            return None;
        }
        let digit = i64::from(digit - b'0');
        // Accumulates a negative number, because i64::MIN has no positive counterpart.
        value = value.checked_mul(10)?.checked_sub(digit)?;
    }
    if negative { Some(value) } else { value.checked_neg() }
}

/// Prints a double with 17 significant digits, like C's `%.17g` and all replies of Redis 7.0.
pub fn format_double(number: f64) -> String {
    if !number.is_finite() {
        let infinite = if number > 0.0 { "inf" } else { "-inf" };
        return if number.is_nan() { "nan" } else { infinite }.to_string();
    }
    // One digit before the point and 16 after it, correctly rounded.
    let scientific = format!("{:.16e}", number.abs());
    let (mantissa, exponent) = scientific.split_once('e').expect("the form has an exponent");
    let exponent: i32 = exponent.parse().expect("the exponent is an integer");
    let digits = mantissa.replace('.', "");
    let digits = digits.trim_end_matches('0');
    let mut text = if number.is_sign_negative() { "-".to_string() } else { String::new() };
    // Number of digits in the integer part.
    let integer = exponent + 1;
    match integer {
        _ if digits.is_empty() => text.push('0'),
        ..=-4 | 18.. => {
            let (first, rest) = digits.split_at(1);
            let point = if rest.is_empty() { "" } else { "." };
            let sign = if exponent < 0 { '-' } else { '+' };
            write!(text, "{first}{point}{rest}e{sign}{:02}", exponent.abs()).expect("a string takes all");
        }
        ..=0 => write!(text, "0.{}{digits}", "0".repeat(-integer as usize)).expect("a string takes all"),
        _ if digits.len() <= integer as usize => {
            write!(text, "{digits:0<width$}", width = integer as usize).expect("a string takes all");
        }
        _ => {
            let (integer, fraction) = digits.split_at(integer as usize);
            write!(text, "{integer}.{fraction}").expect("a string takes all");
        }
    }
    text
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn integers_are_parsed_as_strictly_as_in_redis() {
        for n in [0, 1, -1, 10, i64::MAX, i64::MIN] {
            assert_eq!(parse_integer(n.to_string().as_bytes()), Some(n));
        }
        for text in ["", "-", "+1", " 1", "1 ", "01", "-0", "00", "-01", "1.0", "1e3", "0x1"] {
            assert_eq!(parse_integer(text.as_bytes()), None, "{text:?}");
        }
        for text in ["9223372036854775808", "-9223372036854775809"] {
            assert_eq!(parse_integer(text.as_bytes()), None, "{text:?}");
        }
        assert_eq!(parse_integer(&[b'1', 0xff]), None);
    }

    #[test]
    fn doubles_have_17_digits_as_in_redis_7_0() {
        for (number, text) in [
            (0.0, "0"),
            (-0.0, "-0"),
            (3.0, "3"),
            (-1.5, "-1.5"),
            (0.1, "0.10000000000000001"),
            (0.1 + 0.2, "0.30000000000000004"),
            (0.0001, "0.0001"),
            (0.00001, "1.0000000000000001e-05"),
            (7_362_560_882_634_753.0, "7362560882634753"),
            (1e16, "10000000000000000"),
            (1e17, "1e+17"),
            (1e100, "1e+100"),
            (2.0_f64.powi(-25), "2.9802322387695312e-08"),
            (f64::INFINITY, "inf"),
            (f64::NEG_INFINITY, "-inf"),
            (f64::NAN, "nan"),
        ] {
            assert_eq!(format_double(number), text);
        }
    }
}
