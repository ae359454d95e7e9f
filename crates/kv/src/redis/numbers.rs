//! Number parsing and formatting that matches Redis exactly.

pub use pontoon_resp::{format_double, parse_integer};

/// Length of the longest 64-bit integer, `-9223372036854775808`.
pub const INTEGER_BYTES_MAX: usize = 20;

pub(crate) fn parse_unsigned(text: &[u8]) -> Option<u64> {
    parse_integer(text).and_then(|number| u64::try_from(number).ok())
}

/// Parses a floating-point number: `1.5`, `1e3`, `0x1.8p1`, `-inf`. Refuses a number that is too
/// large for a double, or so small that it would become 0.
pub(crate) fn parse_double(text: &[u8]) -> Option<f64> {
    let number = parse_nearest_double(text)?;
    let exponent: &[u8] = if hexadecimal_digits(text).is_some() { b"pP" } else { b"eE" };
    let mut mantissa = text.iter().take_while(|byte| !exponent.contains(byte));
    let is_out_of_range = match number {
        0.0 => mantissa.any(|byte| byte.is_ascii_hexdigit() && *byte != b'0'),
        _ => number.is_infinite() && mantissa.any(u8::is_ascii_digit),
    };
    (!is_out_of_range).then_some(number)
}

/// Parses a floating-point number like C's `strtod`. A number out of range becomes infinite or 0.
pub(crate) fn parse_nearest_double(text: &[u8]) -> Option<f64> {
    let Some(digits) = hexadecimal_digits(text) else {
        return str::from_utf8(text).ok()?.parse().ok().filter(|number: &f64| !number.is_nan());
    };
    let number = parse_hexadecimal(str::from_utf8(digits).ok()?)?;
    Some(if text[0] == b'-' { -number } else { number })
}

/// The text after the sign and `0x`, if the number is hexadecimal.
pub(crate) fn hexadecimal_digits(text: &[u8]) -> Option<&[u8]> {
    match text {
        [b'+' | b'-', b'0', b'x' | b'X', digits @ ..] | [b'0', b'x' | b'X', digits @ ..] => Some(digits),
        _ => None,
    }
}

/// Parses `1f`, `.8` or `1.8p-3`. The exponent is a power of two.
fn parse_hexadecimal(text: &str) -> Option<f64> {
    let (mantissa, exponent) = text.split_once(['p', 'P']).unwrap_or((text, "0"));
    let (integer, fraction) = mantissa.split_once('.').unwrap_or((mantissa, ""));
    if integer.is_empty() && fraction.is_empty() {
        return None;
    }
    let mut exponent = i64::from(exponent.parse::<i32>().ok()?) - 4 * fraction.len() as i64;
    let mut bits = 0_u64;
    for digit in integer.chars().chain(fraction.chars()) {
        let digit = u64::from(digit.to_digit(16)?);
        if bits >> 60 == 0 {
            bits = bits << 4 | digit;
        } else {
            // Further digits matter only for the rounding.
            bits |= u64::from(digit != 0);
            exponent += 4;
        }
    }
    // A single power of two doesn't cover all exponents.
    let exponent = exponent.clamp(-2000, 2000);
    let power = |exponent: i64| f64::from_bits((exponent + 1023).cast_unsigned() << 52);
    Some(bits as f64 * power(exponent / 2) * power(exponent - exponent / 2))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn doubles_are_parsed_as_in_redis_8_8() {
        for (text, number) in [
            ("+1", 1.0),
            ("0e999", 0.0),
            ("1e-310", 1e-310),
            ("-Infinity", f64::NEG_INFINITY),
            ("0x10", 16.0),
            ("0x1e", 30.0),
            ("0x0p9", 0.0),
            ("-0X.8", -0.5),
            ("0x1.8p1", 3.0),
            ("0x1p-1074", f64::from_bits(1)),
            ("0x1.00000000000008000001", 1.0 + f64::EPSILON),
        ] {
            assert_eq!(parse_double(text.as_bytes()), Some(number), "{text}");
        }
        for text in
            ["", " 1", "1 ", "nan", "1e400", "1e-400", "0x", "0x.", "0x1p", "0x-1", "0xap-2000", "0xfp1024"]
        {
            assert_eq!(parse_double(text.as_bytes()), None, "{text}");
        }
        assert_eq!(parse_nearest_double(b"-1e400"), Some(f64::NEG_INFINITY));
    }
}
