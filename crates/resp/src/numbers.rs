//! Parses and formats numbers the way Redis does.
//!
//! The state machine also uses these functions, so changing a result would make replicas that run
//! different versions diverge.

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

/// Formats a double with the fewest digits that round-trip, in the notation that Redis has used
/// since 7.2: `0.1`, `100000000000000000`, `1e-7`, `1.7982356278531234e+9`.
///
/// For about 1% of numbers, Redis picks different final digits. Both forms parse to the same value.
pub fn format_double(number: f64) -> String {
    const INTEGER_MAX: f64 = (1_u64 << 62) as f64;
    if !number.is_finite() {
        let infinite = if number > 0.0 { "inf" } else { "-inf" };
        return if number.is_nan() { "nan" } else { infinite }.to_string();
    }
    if number.abs() <= INTEGER_MAX && number.fract() == 0.0 {
        // Formatting a float takes ten times as long, but an integer has no negative zero.
        let is_negative_zero = number == 0.0 && number.is_sign_negative();
        return if is_negative_zero { "-0".to_string() } else { (number as i64).to_string() };
    }
    let scientific = format!("{number:e}");
    let (mantissa, exponent) = scientific.split_once('e').expect("the form has an exponent");
    let exponent: i32 = exponent.parse().expect("the exponent is an integer");
    let digits = mantissa.bytes().filter(u8::is_ascii_digit).count() as i32;
    // The power of ten of the last digit.
    let last = exponent + 1 - digits;
    match (-6..=7).contains(&last) || last < 0 && exponent.abs() < 4 {
        true => number.to_string(),
        false => format!("{mantissa}e{exponent:+}"),
    }
}

/// A decimal number with at most this many significant digits always parses quickly.
const QUICK_DIGITS_MAX: usize = 19;

/// Returns the price of parsing all floating-point numbers in a text, beyond that of reading it, in
/// steps of about a microsecond. Replicas must agree on it, so a change needs a new feature level.
///
/// Ordinary numbers are free. Longer ones can be so close to the midpoint of two doubles that
/// rounding takes arithmetic with as many digits as their mantissas and exponents say.
#[inline]
pub fn rounding_steps(text: &[u8]) -> u64 {
    if text.len() <= QUICK_DIGITS_MAX { 0 } else { rounding_steps_of_long(text) }
}

fn rounding_steps_of_long(mut text: &[u8]) -> u64 {
    const DIGITS_PER_STEP: usize = 12;
    // Further digits can't affect the rounding, and a larger exponent is out of range.
    const DIGITS_MAX: usize = 800;
    const EXPONENT_MAX: usize = 330;
    let ends_mantissa = |byte: &u8| !matches!(byte, b'0'..=b'9' | b'.');
    let mut steps = 0;
    while let Some(window) = text.get(..=QUICK_DIGITS_MAX) {
        // Searching backward skips most bytes of a text without numbers, such as a vector.
        if let Some(at) = window.iter().rposition(ends_mantissa) {
            text = &text[at + 1..];
            continue;
        }
        let (mantissa, rest) = text.split_at(text.iter().position(ends_mantissa).unwrap_or(text.len()));
        text = rest;
        let significant = mantissa.iter().filter(|byte| **byte != b'.').skip_while(|byte| **byte == b'0');
        if significant.count() > QUICK_DIGITS_MAX {
            let exponent = match rest {
                [b'e' | b'E', b'+' | b'-', digits @ ..] | [b'e' | b'E', digits @ ..] => digits,
                _ => &[],
            };
            let digits = exponent.iter().take_while(|byte| byte.is_ascii_digit());
            let exponent =
                digits.fold(0, |sum, digit| EXPONENT_MAX.min(10 * sum + usize::from(digit - b'0')));
            steps += (mantissa.len().min(DIGITS_MAX) + exponent) / DIGITS_PER_STEP;
        }
    }
    steps as u64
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
    fn doubles_are_printed_as_in_redis_8_8() {
        for (number, text) in [
            (0.0, "0"),
            (-0.0, "-0"),
            (3.0, "3"),
            (-1.5, "-1.5"),
            (0.1, "0.1"),
            (0.1 + 0.2, "0.30000000000000004"),
            (0.000_001, "0.000001"),
            (1e-7, "1e-7"),
            (0.000_123_456_78, "1.2345678e-4"),
            (1_798_235_627.853_123_4, "1.7982356278531234e+9"),
            (1e17, "100000000000000000"),
            (-(2.0_f64.powi(62)), "-4611686018427387904"),
            (2.0_f64.powi(63), "9223372036854776000"),
            (9e18, "9e+18"),
            (1e100, "1e+100"),
            (1e-310, "1e-310"),
            (f64::INFINITY, "inf"),
            (f64::NEG_INFINITY, "-inf"),
            (f64::NAN, "nan"),
        ] {
            assert_eq!(format_double(number), text);
        }
    }
}
