//! Numbers as text, exactly as Redis reads and prints them.

pub use pontoon_resp::{format_double, parse_integer};

/// Length of the longest 64-bit integer, `-9223372036854775808`.
pub const INTEGER_BYTES_MAX: usize = 20;

pub(crate) fn parse_unsigned(text: &[u8]) -> Option<u64> {
    parse_integer(text).and_then(|number| u64::try_from(number).ok())
}

/// Parses a floating-point number: `1.5`, `1e3`, `-inf`.
pub(crate) fn parse_double(text: &[u8]) -> Option<f64> {
    str::from_utf8(text).ok()?.parse().ok().filter(|number: &f64| !number.is_nan())
}

/// Prints a finite double with up to 17 digits after the decimal point, and without an exponent.
pub(crate) fn format_decimal(number: f64) -> String {
    let text = format!("{number:.17}");
    text.trim_end_matches('0').trim_end_matches('.').to_string()
}
