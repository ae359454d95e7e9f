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
    if !keep_zeros && let Some(integer) = small_integer(number, precision) {
        return integer.to_string();
    }
    let precision = precision.max(1);
    let scientific = format!("{:.*e}", precision - 1, number);
    let (digits, exponent) = split_exponent(&scientific);
    if exponent < -4 || exponent >= precision as i32 {
        let digits = if keep_zeros { digits } else { without_zeros(digits) };
        return with_exponent(digits, exponent);
    }
    let fixed = format!("{:.*}", (precision as i32 - 1 - exponent) as usize, number);
    if keep_zeros { fixed } else { without_zeros(&fixed).into() }
}

/// Returns the integer that `%.{precision}g` prints, if that is quick to tell. Most numbers in
/// scripts are small integers.
pub(crate) fn small_integer(number: f64, precision: usize) -> Option<i64> {
    let integer = number as i64;
    // Comparing the bits excludes -0.
    let is_exact = (integer as f64).to_bits() == number.to_bits();
    (is_exact && number.abs() < 1e14 && precision >= 14).then_some(integer)
}

/// Formats a number like C's `%.{precision}e`.
pub(crate) fn scientific(number: f64, precision: usize) -> String {
    if !number.is_finite() {
        return special(number).into();
    }
    let text = format!("{number:.precision$e}");
    let (digits, exponent) = split_exponent(&text);
    with_exponent(digits, exponent)
}

fn split_exponent(text: &str) -> (&str, i32) {
    text.split_once('e').map_or((text, 0), |(digits, exponent)| (digits, exponent.parse().unwrap_or(0)))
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
    let unsigned = text.get(signed..)?;
    let (number, length) = parse_unsigned(unsigned)?;
    let number = if text.starts_with(b"-") { -number } else { number };
    Some((number, signed + length))
}

fn parse_unsigned(text: &[u8]) -> Option<(f64, usize)> {
    let starts_with =
        |word: &str| text.get(..word.len()).is_some_and(|start| start.eq_ignore_ascii_case(word.as_bytes()));
    for (word, number) in [("infinity", f64::INFINITY), ("inf", f64::INFINITY), ("nan", f64::NAN)] {
        if starts_with(word) {
            return Some((number, word.len()));
        }
    }
    if starts_with("0x") && text.get(2).is_some_and(u8::is_ascii_hexdigit) {
        let digits = text.iter().skip(2).map_while(|byte| char::from(*byte).to_digit(16));
        let (number, count) =
            digits.fold((0.0, 0), |(sum, count), digit| (sum * 16.0 + f64::from(digit), count + 1));
        return Some((number, 2 + count));
    }
    let count = |from: usize| {
        text.get(from..).unwrap_or_default().iter().take_while(|byte| byte.is_ascii_digit()).count()
    };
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
        let exponent = count(length + 1 + signed);
        if exponent > 0 {
            length += 1 + signed + exponent;
        }
    }
    let digits = std::str::from_utf8(text.get(..length)?).ok()?;
    Some((digits.parse().ok()?, length))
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
