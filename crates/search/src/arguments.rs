//! Reading the options of a command.

use bytes::Bytes;

use crate::{Error, Result, printable};

/// The arguments of a command that haven't been read yet. Methods that take an `option` name it in
/// their error if an argument is missing or malformed.
#[derive(Debug, Clone)]
pub struct Arguments<'a>(&'a [Bytes]);

impl<'a> Arguments<'a> {
    /// Starts at the first argument.
    pub fn new(arguments: &'a [Bytes]) -> Self {
        Arguments(arguments)
    }

    /// Returns the unread arguments without consuming them.
    pub fn rest(&self) -> &'a [Bytes] {
        self.0
    }

    /// Whether all arguments have been read.
    pub fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    /// Consumes the next argument if it's this keyword, ignoring case.
    pub fn accept(&mut self, keyword: &str) -> bool {
        let is_next = self.0.first().is_some_and(|next| next.eq_ignore_ascii_case(keyword.as_bytes()));
        if is_next {
            self.next();
        }
        is_next
    }

    /// Reads an argument as [`printable`] text in upper case.
    pub fn keyword(&mut self) -> Option<String> {
        let mut keyword = printable(self.next()?);
        keyword.make_ascii_uppercase();
        Some(keyword)
    }

    /// Reads a required argument.
    pub fn value(&mut self, option: &str) -> Result<&'a Bytes> {
        self.next().ok_or_else(|| bad_argument(option, MISSING))
    }

    /// Reads an integer from 0 to `i64::MAX`.
    pub fn unsigned(&mut self, option: &str) -> Result<u64> {
        let integer: i64 = parse(self.value(option)?).ok_or_else(|| bad_argument(option, MALFORMED))?;
        u64::try_from(integer).map_err(|_| bad_argument(option, OUT_OF_RANGE))
    }

    /// Reads a number, as [`parse_number`] does.
    pub fn number(&mut self, option: &str) -> Result<f64> {
        parse_number(self.value(option)?).ok_or_else(|| bad_argument(option, MALFORMED))
    }

    /// Reads a count, followed by that many arguments.
    pub fn list(&mut self, option: &str) -> Result<&'a [Bytes]> {
        let count = usize::try_from(self.unsigned(option)?).unwrap_or(usize::MAX);
        self.0.split_off(..count).ok_or_else(|| bad_argument(option, MISSING))
    }
}

impl<'a> Iterator for Arguments<'a> {
    type Item = &'a Bytes;

    fn next(&mut self) -> Option<&'a Bytes> {
        self.0.split_off_first()
    }
}

const MISSING: &str = "Expected an argument, but none provided";
const MALFORMED: &str = "Could not convert argument to expected type";
pub(crate) const OUT_OF_RANGE: &str = "Value is outside acceptable bounds";

pub(crate) fn bad_argument(option: &str, problem: &str) -> Error {
    Error::Invalid(format!("Bad arguments for {option}: {problem}"))
}

/// Parses a decimal number of at most 512 bytes. Infinities are valid, but NaN isn't.
pub fn parse_number(text: &[u8]) -> Option<f64> {
    parse(text).filter(|number: &f64| !number.is_nan())
}

pub(crate) fn parse<T: std::str::FromStr>(digits: &[u8]) -> Option<T> {
    if digits.len() > 512 { None } else { str::from_utf8(digits).ok()?.parse().ok() }
}
