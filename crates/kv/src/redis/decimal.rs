//! Decimal arithmetic for `INCRBYFLOAT`.
//!
//! Redis uses `long double`, whose results differ between CPUs. Decimal arithmetic is exact and
//! identical on every replica.

use std::{cmp::Ordering, fmt, ops::Neg};

use super::numbers::{hexadecimal_digits, parse_double};

/// Maximum number of digits after the decimal point.
const FRACTION_DIGITS: u32 = 17;
const ONE: i128 = 10_i128.pow(FRACTION_DIGITS);
/// Numbers from this size on are computed in floating point. With 17 digits after the decimal
/// point, they could overflow an `i128`.
const EXACT_MAX: f64 = 1e20;

/// A number with up to 17 digits after the decimal point.
#[derive(Debug, Clone, Copy)]
pub(crate) enum Decimal {
    /// A number below 10^20, in units of 10^-17.
    Exact(i128),
    /// A number from 10^20 on, or infinity.
    Large(f64),
}

impl Default for Decimal {
    fn default() -> Decimal {
        Decimal::Exact(0)
    }
}

impl Decimal {
    /// Parses `-12.5`, `1e3`, `0x10`, `inf` and the like. Rounds to 17 digits after the point.
    pub(crate) fn parse(text: &[u8]) -> Option<Decimal> {
        if hexadecimal_digits(text).is_some() {
            return Decimal::parse(format!("{:e}", parse_double(text)?).as_bytes());
        }
        let text = str::from_utf8(text).ok()?;
        let number: f64 = text.parse().ok()?;
        if number.is_nan() {
            return None;
        }
        if number.abs() >= EXACT_MAX {
            return Some(Decimal::Large(number));
        }
        let (mantissa, exponent) = text.split_once(['e', 'E']).unwrap_or((text, "0"));
        let exponent: i64 = exponent.parse().ok()?;
        let (integer, fraction) = mantissa.split_once('.').unwrap_or((mantissa, ""));
        let digits = integer.trim_start_matches(['+', '-']).bytes().chain(fraction.bytes());
        // The place of a digit is its power of ten, counted from 10^-17.
        let first_place = (integer.trim_start_matches(['+', '-']).len() as i64 - 1)
            .saturating_add(exponent)
            .saturating_add(i64::from(FRACTION_DIGITS));
        let mut units = 0_i128;
        for (position, digit) in digits.enumerate() {
            let place = first_place - position as i64;
            let digit = i128::from(digit - b'0');
            match place {
                0.. => units += digit * 10_i128.checked_pow(u32::try_from(place).ok()?).unwrap_or(0),
                -1 if digit >= 5 => units += 1,
                _ => {}
            }
        }
        Some(Decimal::Exact(if text.starts_with('-') { -units } else { units }))
    }

    /// The sum, unless it is infinite.
    pub(crate) fn add(self, other: Decimal) -> Option<Decimal> {
        if let (Decimal::Exact(a), Decimal::Exact(b)) = (self, other) {
            return Some(Decimal::Exact(a + b));
        }
        let sum = self.to_f64() + other.to_f64();
        sum.is_finite().then_some(Decimal::Large(sum))
    }

    pub(crate) fn is_finite(self) -> bool {
        self.to_f64().is_finite()
    }

    pub(crate) fn to_f64(self) -> f64 {
        match self {
            Decimal::Exact(units) => units as f64 / ONE as f64,
            Decimal::Large(number) => number,
        }
    }
}

impl Neg for Decimal {
    type Output = Decimal;

    fn neg(self) -> Decimal {
        match self {
            Decimal::Exact(units) => Decimal::Exact(-units),
            Decimal::Large(number) => Decimal::Large(-number),
        }
    }
}

impl PartialEq for Decimal {
    fn eq(&self, other: &Decimal) -> bool {
        self.partial_cmp(other) == Some(Ordering::Equal)
    }
}

impl PartialOrd for Decimal {
    fn partial_cmp(&self, other: &Decimal) -> Option<Ordering> {
        match (self, other) {
            (Decimal::Exact(one), Decimal::Exact(other)) => one.partial_cmp(other),
            _ => self.to_f64().partial_cmp(&other.to_f64()),
        }
    }
}

impl fmt::Display for Decimal {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let units = match self {
            Decimal::Exact(units) => units,
            Decimal::Large(number) => return write!(f, "{number:.0}"),
        };
        let sign = if *units < 0 { "-" } else { "" };
        let integer = units.unsigned_abs() / ONE as u128;
        let fraction = units.unsigned_abs() % ONE as u128;
        write!(f, "{sign}{integer}")?;
        if fraction > 0 {
            let digits = format!("{fraction:0width$}", width = FRACTION_DIGITS as usize);
            write!(f, ".{}", digits.trim_end_matches('0'))?;
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn sum(a: &str, b: &str) -> Option<String> {
        let [a, b] = [a, b].map(|text| Decimal::parse(text.as_bytes()).unwrap());
        a.add(b).map(|sum| sum.to_string())
    }

    #[test]
    fn decimals_are_added_exactly() {
        for (a, b, expected) in [
            ("10.50", "0.1", "10.6"),
            ("0.1", "0.2", "0.3"),
            ("5.0e3", "2.0e2", "5200"),
            ("1234567.1", "0.1", "1234567.2"),
            ("-0.5", "0.25", "-0.25"),
            ("0", "1e-17", "0.00000000000000001"),
            ("0", "1e-18", "0"),
            ("0", "5e-18", "0.00000000000000001"),
            ("9999999999999999999", "0.5", "9999999999999999999.5"),
            ("3", "-3", "0"),
            ("0x10", "-0x.8", "15.5"),
            (".5", "5.", "5.5"),
            ("1e25", "1", "10000000000000000905969664"),
        ] {
            assert_eq!(sum(a, b).as_deref(), Some(expected), "{a} + {b}");
        }
        assert_eq!(sum("inf", "1"), None);
    }

    #[test]
    fn non_numeric_strings_are_rejected() {
        for text in ["", " 1", "1 ", "abc", "nan", "1.2.3", "0x", "--1", "1e", "."] {
            assert_eq!(Decimal::parse(text.as_bytes()), None, "{text:?}");
        }
    }
}
