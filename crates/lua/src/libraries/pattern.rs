//! Lua pattern matching, based on Lua 5.1's `lstrlib.c`.
//!
//! Every step is charged for, because even a short pattern can take exponential time.

use std::ops::Range;

use crate::{
    Bound,
    engine::{Error, Frame, Run, Text},
};

const CAPTURES_MAX: usize = 32;
/// Maximum number of nested calls of [`Matcher::matches`]. Lua 5.2 introduced this bound and its
/// message.
const DEPTH_MAX: u32 = 200;

/// Cost of matching one item of the pattern.
const STEP_COST: usize = 2;
/// [Effort](Text) of testing a byte against a class such as `[aeiou]`, per byte of the class.
const CLASS_EFFORT: usize = 2;

pub(super) struct Matcher<'a> {
    run: &'a Run,
    text: Text<'a>,
    pattern: &'a [u8],
    captures: [Capture; CAPTURES_MAX],
    capture_count: usize,
    depth: u32,
}

#[derive(Clone, Copy)]
struct Capture {
    start: usize,
    length: Length,
}

#[derive(Clone, Copy, PartialEq)]
enum Length {
    /// The capture isn't closed yet.
    Open,
    /// `()`, which captures the position.
    Position,
    Bytes(usize),
}

/// End of the match, or `None` if there is no match.
type Match = Result<Option<usize>, Error>;

impl<'a> Matcher<'a> {
    pub(super) fn new(run: &'a Run, text: Text<'a>, pattern: &'a [u8]) -> Matcher<'a> {
        let captures = [Capture { start: 0, length: Length::Open }; CAPTURES_MAX];
        Matcher { run, text, pattern, captures, capture_count: 0, depth: 0 }
    }

    /// Matches the whole pattern at one position.
    pub(super) fn match_at(&mut self, start: usize) -> Match {
        self.capture_count = 0;
        self.matches(start, 0)
    }

    pub(super) fn text(&self, range: Range<usize>) -> Text<'a> {
        self.text.part(range)
    }

    /// Pushes all captures. If the pattern has no captures, pushes the whole match instead, unless
    /// `whole` is `None`.
    pub(super) fn push_captures(
        &self,
        frame: &mut Frame<'_>,
        whole: Option<Range<usize>>,
    ) -> Result<i32, Error> {
        let count = if self.capture_count == 0 && whole.is_some() { 1 } else { self.capture_count };
        if !frame.reserve(count) {
            return Err("stack overflow (too many captures)".into());
        }
        for number in 0..count {
            self.push_capture(frame, number, whole.clone().unwrap_or(0..0))?;
        }
        Ok(count as i32)
    }

    /// Pushes one capture. If the pattern has no captures, number 0 is the whole match.
    pub(super) fn push_capture(
        &self,
        frame: &mut Frame<'_>,
        number: usize,
        whole: Range<usize>,
    ) -> Result<(), Error> {
        let Some(&Capture { start, length }) = self.captures().get(number) else {
            if number > 0 {
                return Err("invalid capture index".into());
            }
            frame.push_bytes(self.text.part(whole).read()?)?;
            return Ok(());
        };
        match length {
            Length::Open => return Err("unfinished capture".into()),
            Length::Position => frame.push_number((start + 1) as f64)?,
            Length::Bytes(length) => frame.push_bytes(self.text.part(start..start + length).read()?)?,
        }
        Ok(())
    }

    fn captures(&self) -> &[Capture] {
        self.captures.get(..self.capture_count).unwrap_or_default()
    }

    /// Returns a byte of the pattern, or 0 at its end, as in C.
    fn at(&self, position: usize) -> u8 {
        self.pattern.get(position).copied().unwrap_or(0)
    }

    /// Matches the rest of the pattern, starting at offset `pattern`, against the subject at offset
    /// `text`.
    fn matches(&mut self, text: usize, pattern: usize) -> Match {
        if self.depth == DEPTH_MAX {
            self.run.exceed(Bound::PatternDepth)?;
            return Err("pattern too complex".into());
        }
        self.depth += 1;
        let matched = self.match_items(text, pattern);
        self.depth -= 1;
        matched
    }

    fn match_items(&mut self, mut text: usize, mut pattern: usize) -> Match {
        loop {
            self.run.charge(STEP_COST)?;
            match (self.at(pattern), self.at(pattern + 1)) {
                (0, _) => return Ok(Some(text)),
                (b'$', 0) => return Ok((text == self.text.len()).then_some(text)),
                (b'(', b')') => return self.start_capture(text, pattern + 2, Length::Position),
                (b'(', _) => return self.start_capture(text, pattern + 1, Length::Open),
                (b')', _) => return self.end_capture(text, pattern + 1),
                (b'%', b'b') => {
                    let Some(end) = self.match_balance(text, pattern + 2)? else { return Ok(None) };
                    text = end;
                    pattern += 4;
                }
                (b'%', b'f') => {
                    let set = pattern + 2;
                    if self.at(set) != b'[' {
                        return Err("missing '[' after '%f' in pattern".into());
                    }
                    let end = self.class_end(set)?;
                    let effort = CLASS_EFFORT * (end - set);
                    let previous = self.text.byte(text.wrapping_sub(1), effort)?.unwrap_or(0);
                    let next = self.text.byte(text, effort)?.unwrap_or(0);
                    if self.is_in_set(previous, set, end - 1) || !self.is_in_set(next, set, end - 1) {
                        return Ok(None);
                    }
                    pattern = end;
                }
                (b'%', digit) if digit.is_ascii_digit() => {
                    let Some(end) = self.match_capture(text, digit)? else { return Ok(None) };
                    text = end;
                    pattern += 2;
                }
                _ => {
                    let end = self.class_end(pattern)?;
                    // A long set such as `[aeiou]` takes longer to parse and to search.
                    let cost = (end - pattern) / 4;
                    if cost > 0 {
                        self.run.charge(cost)?;
                    }
                    let is_match = self.is_single_match(text, pattern, end)?;
                    match self.at(end) {
                        b'?' => {
                            if is_match && let Some(matched) = self.matches(text + 1, end + 1)? {
                                return Ok(Some(matched));
                            }
                            pattern = end + 1;
                        }
                        b'*' => return self.expand_most(text, pattern, end),
                        b'+' if is_match => return self.expand_most(text + 1, pattern, end),
                        b'-' => return self.expand_least(text, pattern, end),
                        b'+' => return Ok(None),
                        _ if is_match => (text, pattern) = (text + 1, end),
                        _ => return Ok(None),
                    }
                }
            }
        }
    }

    /// End of the single-character class at a position.
    fn class_end(&self, start: usize) -> Result<usize, Error> {
        let mut position = start + 1;
        match self.at(start) {
            b'%' => {
                if self.at(position) == 0 {
                    return Err("malformed pattern (ends with '%')".into());
                }
                Ok(position + 1)
            }
            b'[' => {
                if self.at(position) == b'^' {
                    position += 1;
                }
                loop {
                    match self.at(position) {
                        0 => return Err("malformed pattern (missing ']')".into()),
                        b'%' if self.at(position + 1) != 0 => position += 2,
                        _ => position += 1,
                    }
                    if self.at(position) == b']' {
                        return Ok(position + 1);
                    }
                }
            }
            _ => Ok(position),
        }
    }

    #[inline]
    fn is_single_match(&self, text: usize, pattern: usize, end: usize) -> Result<bool, Error> {
        let byte = self.text.byte(text, CLASS_EFFORT * (end - pattern))?;
        Ok(byte.is_some_and(|byte| self.accepts(byte, pattern, end)))
    }

    /// Whether a byte is in the single-character class between `pattern` and `end`.
    #[inline]
    fn accepts(&self, byte: u8, pattern: usize, end: usize) -> bool {
        match self.at(pattern) {
            b'.' => true,
            b'%' => is_in_class(byte, self.at(pattern + 1)),
            b'[' => self.is_in_set(byte, pattern, end - 1),
            other => other == byte,
        }
    }

    /// Whether a byte is in the set between the brackets at `start` and `end`.
    fn is_in_set(&self, byte: u8, start: usize, end: usize) -> bool {
        let is_complement = self.at(start + 1) == b'^';
        let mut position = start + 1 + usize::from(is_complement);
        while position < end {
            if self.at(position) == b'%' {
                position += 1;
                if is_in_class(byte, self.at(position)) {
                    return !is_complement;
                }
            } else if self.at(position + 1) == b'-' && position + 2 < end {
                if (self.at(position)..=self.at(position + 2)).contains(&byte) {
                    return !is_complement;
                }
                position += 2;
            } else if self.at(position) == byte {
                return !is_complement;
            }
            position += 1;
        }
        is_complement
    }

    /// Matches `%bxy`: a text from an `x` to the `y` that balances it.
    fn match_balance(&self, text: usize, pattern: usize) -> Match {
        let open = self.at(pattern);
        let close = self.at(pattern + 1);
        if open == 0 || close == 0 {
            return Err("unbalanced pattern".into());
        }
        if self.text.byte(text, 1)? != Some(open) {
            return Ok(None);
        }
        let mut depth = 1;
        let inner_bytes = self.text.part(text + 1..).position(1, |byte| {
            if byte == close {
                depth -= 1;
            } else if byte == open {
                depth += 1;
            }
            depth == 0
        })?;
        self.run.charge(inner_bytes.map_or(self.text.len() - text, |bytes| bytes + 1))?;
        Ok(inner_bytes.map(|bytes| text + bytes + 2))
    }

    /// Matches a class greedily, backtracking until the rest of the pattern matches.
    fn expand_most(&mut self, text: usize, pattern: usize, end: usize) -> Match {
        let rest = self.text.part(text..);
        let other =
            rest.position(CLASS_EFFORT * (end - pattern), |byte| !self.accepts(byte, pattern, end))?;
        let mut count = other.unwrap_or(rest.len());
        self.run.charge(count * (1 + (end - pattern) / 8))?;
        loop {
            if let Some(matched) = self.matches(text + count, end + 1)? {
                return Ok(Some(matched));
            }
            if count == 0 {
                return Ok(None);
            }
            count -= 1;
        }
    }

    /// Repeats a class as few times as possible, until the rest of the pattern matches.
    fn expand_least(&mut self, mut text: usize, pattern: usize, end: usize) -> Match {
        loop {
            if let Some(matched) = self.matches(text, end + 1)? {
                return Ok(Some(matched));
            }
            if !self.is_single_match(text, pattern, end)? {
                return Ok(None);
            }
            text += 1;
        }
    }

    fn start_capture(&mut self, text: usize, pattern: usize, length: Length) -> Match {
        *self.captures.get_mut(self.capture_count).ok_or("too many captures")? =
            Capture { start: text, length };
        self.capture_count += 1;
        let matched = self.matches(text, pattern)?;
        if matched.is_none() {
            self.capture_count -= 1;
        }
        Ok(matched)
    }

    fn end_capture(&mut self, text: usize, pattern: usize) -> Match {
        let is_open = |capture: &Capture| capture.length == Length::Open;
        let Some(number) = self.captures().iter().rposition(is_open) else {
            return Err("invalid pattern capture".into());
        };
        if let Some(capture) = self.captures.get_mut(number) {
            capture.length = Length::Bytes(text - capture.start);
        }
        let matched = self.matches(text, pattern)?;
        if matched.is_none()
            && let Some(capture) = self.captures.get_mut(number)
        {
            capture.length = Length::Open;
        }
        Ok(matched)
    }

    /// Matches `%1`, which stands for the text of an earlier capture.
    fn match_capture(&self, text: usize, digit: u8) -> Match {
        let number = usize::from(digit).wrapping_sub(usize::from(b'1'));
        let Some(Capture { start, length }) = self.captures().get(number).copied() else {
            return Err("invalid capture index".into());
        };
        match length {
            Length::Open => Err("invalid capture index".into()),
            // Lua stores the length of a position capture as -2. As an unsigned number, that's
            // longer than any text, so there's no match.
            Length::Position => Ok(None),
            Length::Bytes(length) => {
                self.run.charge_bytes(length)?;
                let captured = self.text.part(start..start + length);
                Ok(self.text.part(text..).starts_with(captured)?.then_some(text + length))
            }
        }
    }
}

/// Whether a byte is in a class such as `%a`. An upper-case letter stands for all other bytes.
fn is_in_class(byte: u8, class: u8) -> bool {
    let is_in = match class.to_ascii_lowercase() {
        b'a' => byte.is_ascii_alphabetic(),
        b'c' => byte.is_ascii_control(),
        b'd' => byte.is_ascii_digit(),
        b'l' => byte.is_ascii_lowercase(),
        b'p' => byte.is_ascii_punctuation(),
        b's' => matches!(byte, b' ' | b'\t'..=b'\r'),
        b'u' => byte.is_ascii_uppercase(),
        b'w' => byte.is_ascii_alphanumeric(),
        b'x' => byte.is_ascii_hexdigit(),
        b'z' => byte == 0,
        _ => return byte == class,
    };
    is_in == class.is_ascii_lowercase()
}
