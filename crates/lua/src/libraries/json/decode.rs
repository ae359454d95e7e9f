//! `cjson.decode`

use super::{ARRAY_MARK, Settings, VALUE_COST};
use crate::{
    engine::{Error, Frame, Returned, output::Output},
    number::parse,
};

/// Rounding a number with this many characters can take arithmetic with hundreds of digits.
const LONG_NUMBER_BYTES: usize = 24;
const LONG_NUMBER_COST: usize = 500;

enum Token {
    ObjectStart,
    ObjectEnd,
    ArrayStart,
    ArrayEnd,
    /// A string with its text in [`Reader::string`].
    String,
    Number(f64),
    Boolean(bool),
    Null,
    Colon,
    Comma,
    End,
    Wrong(&'static str),
}

/// An array or object that is being decoded. Its table is on the stack.
enum Level {
    Array {
        length: i32,
    },
    /// The key of the current value is above the table.
    Object,
}

struct Reader<'a> {
    text: &'a [u8],
    position: usize,
    /// Start of the last token, or the position of an error inside of the token.
    token_position: usize,
    string: Output<'a>,
    settings: Settings,
}

pub(super) fn decode(frame: &mut Frame<'_>) -> Returned {
    if frame.argument_count() != 1 {
        return Err(Error::Argument(1, "expected 1 argument".into()));
    }
    let text = frame.bytes(1)?;
    if matches!(text, [0, _, ..] | [_, 0, ..]) {
        return Err("JSON parser does not support UTF-16 or UTF-32".into());
    }
    let string = Output::new(frame.run);
    let mut reader = Reader { text, position: 0, token_position: 0, string, settings: frame.run.json.get() };
    let metatable = reader.settings.decode_marks_arrays.then(|| push_array_metatable(frame)).transpose()?;
    let mut levels = Vec::new();
    let mut token = reader.next()?;
    loop {
        // The token begins a value.
        frame.run.charge(VALUE_COST)?;
        match token {
            Token::ObjectStart | Token::ArrayStart => {
                let is_object = matches!(token, Token::ObjectStart);
                reader.descend(frame, levels.len() + 1)?;
                frame.push_table(0, 0)?;
                if !is_object && let Some(metatable) = metatable {
                    frame.push_copy(metatable)?;
                    frame.set_metatable(-2)?;
                }
                token = reader.next()?;
                match (is_object, &token) {
                    (true, Token::ObjectEnd) | (false, Token::ArrayEnd) => {}
                    (true, _) => {
                        levels.push(Level::Object);
                        token = reader.key(frame, token)?;
                        continue;
                    }
                    (false, _) => {
                        levels.push(Level::Array { length: 0 });
                        continue;
                    }
                }
            }
            Token::String => frame.push_bytes(reader.string.bytes())?,
            Token::Number(number) => {
                if reader.position - reader.token_position >= LONG_NUMBER_BYTES {
                    frame.run.surcharge(LONG_NUMBER_COST)?;
                }
                frame.push_number(number)?;
            }
            Token::Boolean(value) => frame.push_boolean(value)?,
            Token::Null => frame.push_null()?,
            _ => return Err(reader.unexpected("value", &token)),
        }
        // A complete value is on top of the stack.
        token = loop {
            let next = reader.next()?;
            match (levels.last_mut(), next) {
                (None, Token::End) => return Ok(1),
                (None, next) => return Err(reader.unexpected("the end", &next)),
                (Some(Level::Array { length }), next) => {
                    *length += 1;
                    frame.set_index(-2, *length)?;
                    match next {
                        Token::Comma => break reader.next()?,
                        Token::ArrayEnd => {}
                        _ => return Err(reader.unexpected("comma or array end", &next)),
                    }
                }
                (Some(Level::Object), next) => {
                    frame.set(-3)?;
                    match next {
                        Token::Comma => {
                            let token = reader.next()?;
                            break reader.key(frame, token)?;
                        }
                        Token::ObjectEnd => {}
                        _ => return Err(reader.unexpected("comma or object end", &next)),
                    }
                }
            }
            levels.pop();
        };
    }
}

/// Pushes the metatable for the arrays of a document, and returns its position.
fn push_array_metatable(frame: &mut Frame<'_>) -> Result<i32, Error> {
    frame.run.surcharge(VALUE_COST)?;
    frame.push_table(0, 1)?;
    frame.push_boolean(true)?;
    frame.set_field(-2, ARRAY_MARK)?;
    Ok(frame.top())
}

impl<'a> Reader<'a> {
    fn rest(&self) -> &'a [u8] {
        self.text.get(self.position..).unwrap_or_default()
    }

    /// Returns a byte of the text, or 0 at its end, as in C.
    fn at(&self, offset: usize) -> u8 {
        self.text.get(self.position + offset).copied().unwrap_or(0)
    }

    fn descend(&self, frame: &mut Frame<'_>, depth: usize) -> Result<(), Error> {
        if depth > self.settings.decode_depth_max as usize || !frame.reserve(3) {
            let position = self.position;
            let text = format!("Found too many nested data structures ({depth}) at character {position}");
            return Err(text.into());
        }
        Ok(())
    }

    /// Pushes a key and returns the first token of its value.
    fn key(&mut self, frame: &mut Frame<'_>, token: Token) -> Result<Token, Error> {
        if !matches!(token, Token::String) {
            return Err(self.unexpected("object key string", &token));
        }
        frame.push_bytes(self.string.bytes())?;
        match self.next()? {
            Token::Colon => self.next(),
            other => Err(self.unexpected("colon", &other)),
        }
    }

    fn unexpected(&self, expected: &str, token: &Token) -> Error {
        let found = match token {
            Token::ObjectStart => "T_OBJ_BEGIN",
            Token::ObjectEnd => "T_OBJ_END",
            Token::ArrayStart => "T_ARR_BEGIN",
            Token::ArrayEnd => "T_ARR_END",
            Token::String => "T_STRING",
            Token::Number(_) => "T_NUMBER",
            Token::Boolean(_) => "T_BOOLEAN",
            Token::Null => "T_NULL",
            Token::Colon => "T_COLON",
            Token::Comma => "T_COMMA",
            Token::End => "T_END",
            Token::Wrong(reason) => reason,
        };
        let position = self.token_position + 1;
        format!("Expected {expected} but found {found} at character {position}").into()
    }

    fn next(&mut self) -> Result<Token, Error> {
        let spaces = self.rest().iter();
        let spaces = spaces.take_while(|byte| matches!(byte, b' ' | b'\t' | b'\n' | b'\r')).count();
        self.position += spaces;
        self.token_position = self.position;
        let punctuation = match self.at(0) {
            b'{' => Token::ObjectStart,
            b'}' => Token::ObjectEnd,
            b'[' => Token::ArrayStart,
            b']' => Token::ArrayEnd,
            b',' => Token::Comma,
            b':' => Token::Colon,
            0 => return Ok(Token::End),
            b'"' => return self.string(),
            b'-' | b'0'..=b'9' => {
                let is_refused = !self.settings.decode_invalid_numbers && self.is_invalid_number();
                return Ok(if is_refused { Token::Wrong("invalid number") } else { self.number() });
            }
            b'+' | b'f' | b'i' | b'I' | b'n' | b'N' | b't' => return Ok(self.word()),
            _ => return Ok(Token::Wrong("invalid token")),
        };
        self.position += 1;
        Ok(punctuation)
    }

    fn word(&mut self) -> Token {
        let words = [("true", Token::Boolean(true)), ("false", Token::Boolean(false)), ("null", Token::Null)];
        for (word, token) in words {
            if self.rest().starts_with(word.as_bytes()) {
                self.position += word.len();
                return token;
            }
        }
        if self.settings.decode_invalid_numbers && self.is_invalid_number() {
            return self.number();
        }
        Token::Wrong("invalid token")
    }

    fn number(&mut self) -> Token {
        let Some((number, length)) = parse(self.rest()) else {
            return Token::Wrong("invalid number");
        };
        self.position += length;
        Token::Number(number)
    }

    /// Whether the next number has a form that C accepts, but JSON doesn't.
    fn is_invalid_number(&self) -> bool {
        let rest = match self.rest() {
            [b'+', ..] => return true,
            [b'-', rest @ ..] | rest => rest,
        };
        match rest {
            [b'0', b'x' | b'X' | b'0'..=b'9', ..] => true,
            [..=b'9', ..] | [] => false,
            _ => rest.get(..3).is_some_and(|start| {
                start.eq_ignore_ascii_case(b"inf") || start.eq_ignore_ascii_case(b"nan")
            }),
        }
    }

    fn string(&mut self) -> Result<Token, Error> {
        self.string.clear();
        self.position += 1;
        loop {
            let rest = self.rest();
            let plain = rest.iter().take_while(|byte| !matches!(byte, b'"' | b'\\' | 0)).count();
            self.string.extend(rest.get(..plain).unwrap_or_default())?;
            self.position += plain;
            match self.at(0) {
                b'"' => {
                    self.position += 1;
                    return Ok(Token::String);
                }
                0 => return Ok(self.wrong("unexpected end of string")),
                _ => {}
            }
            let escaped = match self.at(1) {
                byte @ (b'"' | b'\\' | b'/') => byte,
                b'b' => 8,
                b't' => b'\t',
                b'n' => b'\n',
                b'f' => 12,
                b'r' => b'\r',
                b'u' => {
                    let Some((letter, length)) = self.unicode_escape() else {
                        return Ok(self.wrong("invalid unicode escape code"));
                    };
                    self.string.extend(letter.encode_utf8(&mut [0; 4]).as_bytes())?;
                    self.position += length;
                    continue;
                }
                _ => return Ok(self.wrong("invalid escape code")),
            };
            self.string.push(escaped)?;
            self.position += 2;
        }
    }

    fn wrong(&mut self, reason: &'static str) -> Token {
        self.token_position = self.position;
        Token::Wrong(reason)
    }

    /// Decodes an escape such as `\u00e9`, and returns the character and the length of the escape.
    /// Characters outside the Basic Multilingual Plane are written as surrogate pairs.
    fn unicode_escape(&self) -> Option<(char, usize)> {
        let unit = |offset: usize| {
            (0..4).try_fold(0, |unit, digit| {
                Some(unit * 16 + char::from(self.at(offset + digit)).to_digit(16)?)
            })
        };
        let first = unit(2)?;
        if !(0xD800..0xE000).contains(&first) {
            return Some((char::from_u32(first)?, 6));
        }
        if first >= 0xDC00 || self.at(6) != b'\\' || self.at(7) != b'u' {
            return None;
        }
        let second = unit(8).filter(|unit| (0xDC00..0xE000).contains(unit))?;
        Some((char::from_u32(0x10000 + ((first - 0xD800) << 10) + (second - 0xDC00))?, 12))
    }
}
