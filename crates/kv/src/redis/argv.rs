//! Command argument parsing.

use std::{ops::Deref, slice};

use bytes::Bytes;

use super::numbers::{parse_double, parse_integer};
use crate::CommandError;

/// Optional arguments of a command: words in any case, some followed by a value.
#[derive(Debug)]
pub(crate) struct Options<'a>(slice::Iter<'a, Bytes>);

impl<'a> Options<'a> {
    pub(crate) fn new(args: &'a [Bytes]) -> Options<'a> {
        Options(args.iter())
    }

    pub(crate) fn len(&self) -> usize {
        self.0.len()
    }

    /// The arguments that haven't been parsed yet.
    pub(crate) fn rest(&self) -> &'a [Bytes] {
        self.0.as_slice()
    }

    pub(crate) fn next(&mut self) -> Option<Word> {
        self.0.next().map(|arg| Word::new(arg))
    }

    pub(crate) fn value(&mut self) -> Result<&'a Bytes, CommandError> {
        self.0.next().ok_or(CommandError::SYNTAX)
    }

    /// Parses the next argument, the value of an option, as an integer.
    pub(crate) fn integer(&mut self) -> Result<i64, CommandError> {
        integer(self.value()?)
    }
}

pub(crate) fn integer(text: &[u8]) -> Result<i64, CommandError> {
    parse_integer(text).ok_or(CommandError::NOT_AN_INTEGER)
}

/// Whether any of the arguments is one of these lowercase options.
pub(crate) fn has_any(args: &[Bytes], options: &[&str]) -> bool {
    args.iter().any(|arg| options.contains(&&*Word::new(arg)))
}

/// Whether the argument is the number 1, in any spelling.
pub(crate) fn is_one(text: &[u8]) -> bool {
    parse_double(text) == Some(1.0)
}

/// Argument in lower case, without an allocation. Empty if the argument is longer than any option.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Word {
    bytes: [u8; 16],
    len: usize,
}

impl Word {
    pub(crate) fn new(arg: &[u8]) -> Word {
        let mut word = Word { bytes: [0; 16], len: 0 };
        if let Some(bytes) = word.bytes.get_mut(..arg.len()) {
            bytes.copy_from_slice(arg);
            bytes.make_ascii_lowercase();
            word.len = arg.len();
        }
        word
    }
}

impl Deref for Word {
    type Target = str;

    fn deref(&self) -> &str {
        str::from_utf8(&self.bytes[..self.len]).unwrap_or_default()
    }
}
