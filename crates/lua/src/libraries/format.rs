//! `string.format`, based on Lua 5.1's `lstrlib.c` and C's `sprintf`.

use crate::{
    engine::{Error, Frame, Returned, output::Output},
    number::{fixed, general_with, scientific, to_i32, to_i64, to_u64},
};

/// Cost of a digit of a floating-point number.
const DIGIT_COST: usize = 5;
/// Cost of a conversion, in addition to its digits.
const CONVERSION_COST: usize = 10;

/// Options of a conversion such as `%-5d`, between `%` and the letter.
#[derive(Default)]
struct Options {
    left: bool,
    plus: bool,
    space: bool,
    alternate: bool,
    zeros: bool,
    width: usize,
    precision: Option<usize>,
}

pub(super) fn format(frame: &mut Frame<'_>) -> Returned {
    let mut rest = frame.bytes(1)?;
    let mut result = Output::new(frame.run);
    let mut argument = 1;
    while let Some((first, after)) = rest.split_first() {
        rest = after;
        if *first != b'%' {
            result.push(*first)?;
            continue;
        }
        if let Some((b'%', after)) = rest.split_first() {
            rest = after;
            result.push(b'%')?;
            continue;
        }
        argument += 1;
        if argument > frame.argument_count() {
            return Err(Error::Argument(argument, "no value".into()));
        }
        let (options, after) = Options::parse(rest)?;
        // At the end of the format, C reads the zero byte that ends a string.
        let (letter, after) = after.split_first().unwrap_or((&0, b""));
        rest = after;
        format_argument(frame, &mut result, argument, *letter, &options)?;
    }
    frame.push_bytes(result.bytes())?;
    Ok(1)
}

fn format_argument(
    frame: &mut Frame<'_>,
    result: &mut Output<'_>,
    argument: i32,
    letter: u8,
    options: &Options,
) -> Result<(), Error> {
    frame.run.surcharge(CONVERSION_COST)?;
    let text = match letter {
        b'c' => {
            let byte = to_i32(frame.number(argument)?) as u8;
            options.pad(&[byte])
        }
        b'd' | b'i' => {
            let number = to_i64(frame.number(argument)?);
            options.integer(options.sign(number < 0), number.unsigned_abs().to_string())
        }
        b'u' => options.integer("", to_u64(frame.number(argument)?).to_string()),
        b'o' => options.octal(to_u64(frame.number(argument)?)),
        b'x' | b'X' => {
            let number = to_u64(frame.number(argument)?);
            let prefix = if options.alternate && number != 0 { "0x" } else { "" };
            in_case(letter, options.integer(prefix, format!("{number:x}")))
        }
        b'e' | b'E' | b'f' | b'g' | b'G' => {
            // `%g` also computes the digits that it drops.
            frame.run.surcharge(options.precision.unwrap_or(0))?;
            let text = options.float(letter, frame.number(argument)?);
            frame.run.charge(text.len() * DIGIT_COST)?;
            in_case(letter, text)
        }
        b'q' => return quote(result, frame.bytes(argument)?),
        b's' => {
            let text = frame.text(argument)?;
            if options.precision.is_none() && text.len() >= 100 {
                return Ok(result.extend(text.read()?)?);
            }
            let shown = options.precision.and_then(|length| text.get(..length)).unwrap_or(text);
            options.pad(shown.read()?.split(|byte| *byte == 0).next().unwrap_or_default())
        }
        other => {
            let other = if other == 0 { String::new() } else { char::from(other).to_string() };
            return Err(format!("invalid option '%{other}' to 'format'").into());
        }
    };
    // `%c` can write a zero byte. In C, that byte ends the text.
    Ok(result.extend(text.split(|byte| *byte == 0).next().unwrap_or_default())?)
}

fn in_case(letter: u8, mut text: Vec<u8>) -> Vec<u8> {
    if letter.is_ascii_uppercase() {
        text.make_ascii_uppercase();
    }
    text
}

/// Implements `%q`, which quotes a string as a Lua literal.
fn quote(result: &mut Output<'_>, bytes: &[u8]) -> Result<(), Error> {
    result.push(b'"')?;
    for byte in bytes {
        match byte {
            b'"' | b'\\' | b'\n' => result.extend(&[b'\\', *byte])?,
            b'\r' => result.extend(b"\\r")?,
            0 => result.extend(b"\\000")?,
            _ => result.push(*byte)?,
        }
    }
    Ok(result.push(b'"')?)
}

impl Options {
    /// Reads options, and returns the text after them.
    fn parse(text: &[u8]) -> Result<(Options, &[u8]), Error> {
        let mut options = Options::default();
        let flags = text.iter().take_while(|byte| b"-+ #0".contains(byte)).count();
        if flags > 5 {
            return Err("invalid format (repeated flags)".into());
        }
        for flag in text.iter().take(flags) {
            match flag {
                b'-' => options.left = true,
                b'+' => options.plus = true,
                b' ' => options.space = true,
                b'#' => options.alternate = true,
                _ => options.zeros = true,
            }
        }
        let (width, mut rest) = two_digits(text.get(flags..).unwrap_or_default());
        options.width = width;
        if let Some((b'.', after)) = rest.split_first() {
            let (precision, after) = two_digits(after);
            options.precision = Some(precision);
            rest = after;
        }
        if rest.first().is_some_and(u8::is_ascii_digit) {
            return Err("invalid format (width or precision too long)".into());
        }
        Ok((options, rest))
    }

    fn sign(&self, is_negative: bool) -> &'static str {
        match (is_negative, self.plus, self.space) {
            (true, _, _) => "-",
            (false, true, _) => "+",
            (false, false, true) => " ",
            (false, false, false) => "",
        }
    }

    fn integer(&self, prefix: &str, mut digits: String) -> Vec<u8> {
        if digits == "0" && self.precision == Some(0) {
            digits.clear();
        }
        let precision = self.precision.unwrap_or(0);
        let zeros = precision.saturating_sub(digits.len());
        digits.insert_str(0, &"0".repeat(zeros));
        self.number(prefix, &digits, self.zeros && self.precision.is_none())
    }

    fn octal(&self, number: u64) -> Vec<u8> {
        let mut digits = format!("{number:o}");
        if digits == "0" && self.precision == Some(0) {
            digits.clear();
        }
        let zeros = self.precision.unwrap_or(0).saturating_sub(digits.len());
        digits.insert_str(0, &"0".repeat(zeros));
        if self.alternate && !digits.starts_with('0') {
            digits.insert(0, '0');
        }
        self.number("", &digits, self.zeros && self.precision.is_none())
    }

    fn float(&self, letter: u8, number: f64) -> Vec<u8> {
        let precision = self.precision.unwrap_or(6);
        let mut digits = match letter.to_ascii_lowercase() {
            b'e' => scientific(number.abs(), precision),
            b'f' => fixed(number.abs(), precision),
            _ => general_with(number.abs(), precision, self.alternate),
        };
        if self.alternate && number.is_finite() && !digits.contains('.') {
            digits.insert(digits.find('e').unwrap_or(digits.len()), '.');
        }
        self.number(self.sign(number.is_sign_negative()), &digits, self.zeros && number.is_finite())
    }

    /// Pads a number, with zeros between its prefix and its digits if wanted.
    fn number(&self, prefix: &str, digits: &str, with_zeros: bool) -> Vec<u8> {
        let zeros = if with_zeros && !self.left { self.width } else { 0 };
        let zeros = zeros.saturating_sub(prefix.len() + digits.len());
        self.pad(format!("{prefix}{}{digits}", "0".repeat(zeros)).as_bytes())
    }

    #[expect(clippy::disallowed_methods, reason = "a width or precision has only two digits")]
    fn pad(&self, text: &[u8]) -> Vec<u8> {
        let spaces = vec![b' '; self.width.saturating_sub(text.len())];
        if self.left { [text, &spaces].concat() } else { [&spaces, text].concat() }
    }
}

fn two_digits(text: &[u8]) -> (usize, &[u8]) {
    let count = text.iter().take(2).take_while(|byte| byte.is_ascii_digit()).count();
    let number = text.iter().take(count).fold(0, |number, byte| number * 10 + usize::from(byte - b'0'));
    (number, text.get(count..).unwrap_or_default())
}
