//! The regular expressions of the operator `=~`.

use regex_lite::{Regex, RegexBuilder};

use super::meter::Meter;
use crate::{CommandError, Failure, FixedLimit};

/// Size limits tried when compiling a pattern. The regex library doesn't report a compiled size, so
/// the smallest limit that succeeds serves as the estimate.
const SIZES: [usize; 4] = [512, 2 << 10, 8 << 10, 32 << 10];
/// Matching costs one unit of work per input byte for this many bytes of compiled pattern.
const SIZE_PER_WORK: usize = 16;
/// Work and memory of parsing a pattern, for each of its bytes.
const PARSE_COST: usize = 128;

/// Level 1 has one text for both errors.
const REFUSAL: &str = "ERR the pattern after =~ is invalid, too large, or uses a Unicode class";
const INVALID: CommandError = CommandError::new(REFUSAL);
const TOO_LARGE: CommandError = FixedLimit::JsonRegex.error(REFUSAL);
const NEEDS_UNICODE: CommandError = CommandError::new(
    "ERR character classes and the i flag of =~ support only ASCII, but a string is not ASCII: list the \
     characters in brackets, as in [0-9]",
);

pub(crate) struct Pattern {
    regex: Regex,
    size: usize,
    /// Whether Redis, which is Unicode-aware, might match non-ASCII input differently.
    needs_ascii: bool,
}

impl Pattern {
    pub(crate) fn compile(meter: &mut Meter, text: &[u8]) -> Result<Pattern, Failure> {
        let text = str::from_utf8(text).map_err(|_| INVALID)?;
        let mut last_error = None;
        for size in SIZES {
            // A search has room for each group in each state.
            meter.hold(text.len() * PARSE_COST + size * (2 + text.matches('(').count()))?;
            match RegexBuilder::new(text).size_limit(size).build() {
                Ok(regex) => return Ok(Pattern { regex, size, needs_ascii: needs_ascii(text) }),
                Err(error) => last_error = Some(error),
            }
        }
        // The library's errors have no kinds, but can be compared.
        let size_error = RegexBuilder::new("a").size_limit(0).build().err();
        Err(if last_error == size_error { TOO_LARGE } else { INVALID }.into())
    }

    /// Whether any part of a string matches.
    pub(crate) fn matches(&self, meter: &mut Meter, text: &[u8]) -> Result<bool, Failure> {
        meter.work((text.len() + 1) * (self.size / SIZE_PER_WORK))?;
        if self.needs_ascii && !text.is_ascii() {
            return Err(NEEDS_UNICODE.into());
        }
        Ok(str::from_utf8(text).is_ok_and(|text| self.regex.is_match(text)))
    }
}

fn needs_ascii(pattern: &str) -> bool {
    let escapes = |letters: &[u8]| {
        pattern.as_bytes().windows(2).any(|pair| pair[0] == b'\\' && letters.contains(&pair[1]))
    };
    let has_flag = |group: &str| group.chars().take_while(char::is_ascii_alphabetic).any(|flag| flag == 'i');
    let ignores_case = pattern.split("(?").skip(1).any(has_flag);
    escapes(b"bBdDsSwW<>") || ignores_case && (!pattern.is_ascii() || escapes(b"xuU"))
}
