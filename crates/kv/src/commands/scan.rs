//! Argument parsing and pattern matching for the `SCAN` family of commands.

use std::mem;

use bytes::Bytes;

use crate::{
    Call, CommandError, Failure, FixedLimit, Reply,
    data::collection::{Collection, Kind},
    redis::glob::{PATTERN_BYTES_MAX, matches_within},
};

pub(super) const ONLY_IN_HSCAN: CommandError =
    CommandError::new("ERR NOVALUES option can only be used in HSCAN");

/// Arguments of `HSCAN`, `SSCAN` and `ZSCAN` after the key: `cursor [MATCH pattern] [COUNT count]`,
/// and `NOVALUES` for a hash.
pub(super) struct Scan<'a> {
    pub(super) cursor: u64,
    pub(super) count: u64,
    pub(super) with_values: bool,
    pattern: Pattern<'a>,
}

impl<'a> Scan<'a> {
    /// Parses the arguments after the key, and looks up the collection. As in Redis, the options
    /// aren't checked if the key is missing.
    pub(super) fn begin(call: &mut Call<'a, '_>, kind: Kind) -> Result<(Scan<'a>, Collection), Failure> {
        let cursor = parse_cursor(&call.args()[1])?;
        let collection = call.collection(&call.args()[0], kind)?;
        let scan = Scan { cursor, count: 10, with_values: true, pattern: Pattern::new(None)? };
        if collection.is_empty() {
            return Ok((scan, collection));
        }
        Ok((scan.with_options(call, kind)?, collection))
    }

    fn with_options(self, call: &Call<'a, '_>, kind: Kind) -> Result<Scan<'a>, CommandError> {
        let mut scan = self;
        let mut options = call.options(2);
        while let Some(option) = options.next() {
            match &*option {
                "match" => scan.pattern = Pattern::new(Some(options.value()?))?,
                "count" => {
                    let count = options.integer()?;
                    scan.count = u64::try_from(count).ok().filter(|n| *n > 0).ok_or(CommandError::SYNTAX)?;
                }
                "novalues" if kind == Kind::Hash => scan.with_values = false,
                "novalues" => return Err(ONLY_IN_HSCAN),
                _ => return Err(CommandError::SYNTAX),
            }
        }
        Ok(scan)
    }

    /// Whether the pattern matches a member.
    pub(super) fn wants(&mut self, call: &mut Call, member: &[u8]) -> Result<bool, Failure> {
        let matches = self.pattern.matches(member);
        self.pattern.spend(call)?;
        Ok(matches)
    }

    /// Replies with the next cursor and the elements.
    pub(super) fn reply(next: u64, found: Vec<Reply>) -> Reply {
        Reply::Array(vec![Reply::Bytes(next.to_string().into()), Reply::Array(found)])
    }
}

/// Parses the cursor of `SCAN`, `HSCAN`, `SSCAN` or `ZSCAN`.
pub(super) fn parse_cursor(text: &[u8]) -> Result<u64, CommandError> {
    let cursor = str::from_utf8(text.trim_ascii_start()).ok();
    let cursor = cursor.and_then(|text| if text == "-0" { Some(0) } else { text.parse().ok() });
    cursor.ok_or(CommandError::new("ERR invalid cursor"))
}

/// Pattern that a command compares with many texts. Without a pattern, all texts match.
pub(super) struct Pattern<'a> {
    pattern: Option<&'a Bytes>,
    /// Total length of the texts that were compared with the pattern.
    seen_bytes: u64,
    /// Number of character comparisons, which can be much higher than `seen_bytes`.
    compared: u64,
    /// Steps that these comparisons have cost so far.
    spent: u64,
}

/// Number of character comparisons that any command may make for its pattern. They take less than a
/// tenth of a second.
const COMPARED_MIN: u64 = 1 << 26;
/// Number of character comparisons that a command may make for each byte of the compared texts, in
/// addition to [`COMPARED_MIN`].
const COMPARED_PER_BYTE: u64 = 16;
const COMPARED_PER_STEP: u64 = 64;

impl<'a> Pattern<'a> {
    pub(super) fn new(pattern: Option<&'a Bytes>) -> Result<Pattern<'a>, CommandError> {
        if pattern.is_some_and(|pattern| pattern.len() > PATTERN_BYTES_MAX) {
            return Err(
                FixedLimit::PatternBytes.error("ERR not executed: patterns are limited to 4,096 bytes")
            );
        }
        Ok(Pattern { pattern, seen_bytes: 0, compared: 0, spent: 0 })
    }

    pub(super) fn matches(&mut self, text: &[u8]) -> bool {
        self.seen_bytes += text.len() as u64;
        let max = self.compared_max();
        self.pattern.is_none_or(|pattern| matches_within(pattern, text, &mut self.compared, max))
    }

    /// Whether the pattern needed too many character comparisons, as `*a*a*a` can.
    pub(super) fn takes_too_long(&self) -> bool {
        self.compared > self.compared_max()
    }

    fn compared_max(&self) -> u64 {
        COMPARED_MIN + COMPARED_PER_BYTE * self.seen_bytes
    }

    /// Counts new comparisons as work of the command, and fails if there were too many. Call this
    /// before anything else that can fail.
    pub(super) fn spend(&mut self, call: &mut Call) -> Result<(), Failure> {
        let steps = self.compared / COMPARED_PER_STEP;
        let spent = call.spend(steps - mem::replace(&mut self.spent, steps));
        if self.takes_too_long() {
            return Err(FixedLimit::PatternWork.error("ERR not executed: the pattern takes too long").into());
        }
        spent
    }
}
