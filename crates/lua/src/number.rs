//! Number formatting, parsing and integer conversion that match C on x86-64.

/// Normalizes a NaN result to the bits that x86-64 produces: the first NaN operand, or `-nan` if
/// there is none. This is necessary because ARM's default NaN is positive, and because compilers
/// may reorder operands.
pub(crate) fn with_same_nan(result: f64, operands: &[f64]) -> f64 {
    const INVALID: f64 = f64::from_bits(0xfff8_0000_0000_0000);
    if !result.is_nan() {
        return result;
    }
    operands.iter().copied().find(|operand| operand.is_nan()).unwrap_or(INVALID)
}

/// C's `(int64_t)x`. Numbers out of range, and NaN, become the lowest integer.
pub(crate) fn to_i64(number: f64) -> i64 {
    // Rust and ARM CPUs return the nearest integer instead.
    if (-9_223_372_036_854_775_808.0..9_223_372_036_854_775_808.0).contains(&number) {
        number as i64
    } else {
        i64::MIN
    }
}

/// C's `(int)x`. Numbers out of range, and NaN, become the lowest integer.
pub(crate) fn to_i32(number: f64) -> i32 {
    i32::try_from(to_i64(number)).unwrap_or(i32::MIN)
}

/// C's `(uint64_t)x`. Negative numbers wrap around.
pub(crate) fn to_u64(number: f64) -> u64 {
    const HALF: f64 = 9_223_372_036_854_775_808.0;
    if number < HALF { to_i64(number) as u64 } else { to_i64(number - HALF) as u64 ^ (1 << 63) }
}

/// Formats a number like C's `%.{precision}g`.
pub(crate) fn general(number: f64, precision: usize) -> String {
    general_with(number, precision, false)
}

/// Formats a number like C's `%.{precision}g`, or like `%#.{precision}g`, which keeps zeros at the
/// end.
pub(crate) fn general_with(number: f64, precision: usize, keep_zeros: bool) -> String {
    if !number.is_finite() {
        return special(number).into();
    }
    // Most numbers in scripts are small integers.
    if number.abs() < 1e14 && number.fract() == 0.0 && precision >= 14 && !keep_zeros {
        let sign = if number == 0.0 && number.is_sign_negative() { "-" } else { "" };
        return format!("{sign}{}", number as i64);
    }
    let precision = precision.max(1);
    let scientific = format!("{:.*e}", precision - 1, number);
    let (digits, exponent) = scientific.split_once('e').expect("the format has an exponent");
    let exponent: i32 = exponent.parse().expect("the exponent is a number");
    if exponent < -4 || exponent >= precision as i32 {
        let digits = if keep_zeros { digits } else { without_zeros(digits) };
        return with_exponent(digits, exponent);
    }
    let fixed = format!("{:.*}", (precision as i32 - 1 - exponent) as usize, number);
    if keep_zeros { fixed } else { without_zeros(&fixed).into() }
}

/// Formats a number like C's `%.{precision}e`.
pub(crate) fn scientific(number: f64, precision: usize) -> String {
    if !number.is_finite() {
        return special(number).into();
    }
    let text = format!("{number:.precision$e}");
    let (digits, exponent) = text.split_once('e').expect("the format has an exponent");
    with_exponent(digits, exponent.parse().expect("the exponent is a number"))
}

/// Formats a number like C's `%.{precision}f`.
pub(crate) fn fixed(number: f64, precision: usize) -> String {
    if number.is_finite() { format!("{number:.precision$}") } else { special(number).into() }
}

fn special(number: f64) -> &'static str {
    match (number.is_nan(), number.is_sign_negative()) {
        (true, true) => "-nan",
        (true, false) => "nan",
        (false, true) => "-inf",
        (false, false) => "inf",
    }
}

fn without_zeros(digits: &str) -> &str {
    if digits.contains('.') { digits.trim_end_matches('0').trim_end_matches('.') } else { digits }
}

fn with_exponent(digits: &str, exponent: i32) -> String {
    let sign = if exponent < 0 { '-' } else { '+' };
    format!("{digits}e{sign}{:02}", exponent.abs())
}

/// Parses the number at the start of `text`, like C's `strtod`. Returns the number and how many
/// bytes were consumed.
///
/// Unlike in C, hexadecimal numbers can't have a fractional part.
pub(crate) fn parse(text: &[u8]) -> Option<(f64, usize)> {
    let signed = usize::from(matches!(text.first(), Some(b'+' | b'-')));
    let unsigned = &text[signed..];
    let (number, length) = parse_unsigned(unsigned)?;
    let number = if text[0] == b'-' { -number } else { number };
    Some((number, signed + length))
}

fn parse_unsigned(text: &[u8]) -> Option<(f64, usize)> {
    let starts_with =
        |word: &str| text.len() >= word.len() && text[..word.len()].eq_ignore_ascii_case(word.as_bytes());
    for (word, number) in [("infinity", f64::INFINITY), ("inf", f64::INFINITY), ("nan", f64::NAN)] {
        if starts_with(word) {
            return Some((number, word.len()));
        }
    }
    if starts_with("0x") && text.get(2).is_some_and(u8::is_ascii_hexdigit) {
        let digits = text[2..].iter().take_while(|byte| byte.is_ascii_hexdigit());
        let digit = |byte: &u8| f64::from(char::from(*byte).to_digit(16).expect("a hexadecimal digit"));
        let (number, count) =
            digits.fold((0.0, 0), |(sum, count), byte| (sum * 16.0 + digit(byte), count + 1));
        return Some((number, 2 + count));
    }
    let count = |from: usize| text[from..].iter().take_while(|byte| byte.is_ascii_digit()).count();
    let whole = count(0);
    let mut length = whole;
    if text.get(length) == Some(&b'.') {
        let fraction = count(length + 1);
        if whole + fraction > 0 {
            length += 1 + fraction;
        }
    }
    if length == 0 {
        return None;
    }
    if matches!(text.get(length), Some(b'e' | b'E')) {
        let signed = usize::from(matches!(text.get(length + 1), Some(b'+' | b'-')));
        let exponent = count((length + 1 + signed).min(text.len()));
        if exponent > 0 {
            length += 1 + signed + exponent;
        }
    }
    let digits = std::str::from_utf8(&text[..length]).expect("digits are ASCII");
    Some((digits.parse().expect("the text has a number's form"), length))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn numbers_print_as_in_c() {
        let cases = [
            (0.1 + 0.2, "0.3", "0.30000000000000004"),
            (1e15, "1e+15", "1000000000000000"),
            (1e17, "1e+17", "1e+17"),
            (3.0, "3", "3"),
            (-0.0, "-0", "-0"),
            (2f64.powi(-25), "2.9802322387695e-08", "2.9802322387695312e-08"),
            (7_362_560_882_634_753.0, "7.3625608826348e+15", "7362560882634753"),
            (123_456_789_012_345_678.0, "1.2345678901235e+17", "1.2345678901234568e+17"),
            (0.0001, "0.0001", "0.0001"),
            (0.00001, "1e-05", "1.0000000000000001e-05"),
            (f64::INFINITY, "inf", "inf"),
            (-f64::NAN, "-nan", "-nan"),
        ];
        for (number, short, long) in cases {
            assert_eq!((general(number, 14).as_str(), general(number, 17).as_str()), (short, long));
        }
    }

    #[test]
    fn integers_convert_as_on_x86_64() {
        assert_eq!([to_i64(-1.9), to_i64(9.3e18), to_i64(f64::NAN)], [-1, i64::MIN, i64::MIN]);
        assert_eq!([to_u64(-1.0), to_u64(1e19), to_u64(1e20)], [u64::MAX, 10_000_000_000_000_000_000, 0]);
    }

    #[test]
    fn parsing_a_number_consumes_the_longest_valid_prefix() {
        let cases = [
            ("1.5e3,", Some((1500.0, 5))),
            ("1e", Some((1.0, 1))),
            ("1e+", Some((1.0, 1))),
            ("1.", Some((1.0, 2))),
            (".5", Some((0.5, 2))),
            ("-0x1Fg", Some((-31.0, 5))),
            ("0x", Some((0.0, 1))),
            ("-Infinity", Some((f64::NEG_INFINITY, 9))),
            ("-", None),
            (".", None),
            ("x", None),
        ];
        for (text, expected) in cases {
            assert_eq!(parse(text.as_bytes()), expected, "{text}");
        }
    }
}
