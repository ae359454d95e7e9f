//! JSONPath parser. It is hand-written because Redis's dialect, described in `docs/json.md`,
//! differs from RFC 9535.

use std::ops::Range;

use super::{canonical, quote};
use crate::{CommandError, FixedLimit};

const PATH_BYTES_MAX: usize = 64 << 10;
/// Bounds the stack of a search. Each step and each parenthesis counts once while it's open.
const NESTING_MAX: usize = 256;
/// A filter counts more, because it can descend through the whole document again.
const FILTER_NESTING: usize = 48;

const TOO_COMPLEX: CommandError =
    FixedLimit::JsonPath.error("ERR the path is too long or too deeply nested: use a simpler one");

#[derive(Debug)]
pub(crate) struct Path {
    /// Empty for the root.
    pub(crate) steps: Vec<Step>,
    /// Whether the path has the older form without `$`, whose reply is about one match.
    pub(crate) is_legacy: bool,
    /// Number of operands of filters that begin with `$`.
    pub(crate) root_operands: usize,
}

#[derive(Debug)]
pub(crate) enum Step {
    /// Members, by the canonical texts of their names.
    Names(Vec<Vec<u8>>),
    /// Elements. Negative indexes count from the end.
    Indexes(Vec<i64>),
    /// Every nth element of a range.
    Slice(Range<i64>, usize),
    /// `*`
    Children,
    /// `..`: the value itself, and all values inside it.
    Descendants,
    Filter(Box<Filter>),
}

#[derive(Debug)]
pub(crate) enum Filter {
    Any(Vec<Filter>),
    All(Vec<Filter>),
    Exists(Operand),
    Compare(Operand, Operator, Operand),
}

#[derive(Debug)]
pub(crate) enum Operand {
    /// Canonical text.
    Literal(Vec<u8>),
    /// Steps from `@`.
    Current(Vec<Step>),
    /// The number of this operand among those of its kind, and steps from `$`.
    Root(usize, Vec<Step>),
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Operator {
    Equal,
    Unequal,
    AtMost,
    AtLeast,
    Less,
    Greater,
    Matches,
}

const OPERATORS: [(&str, Operator); 7] = [
    ("==", Operator::Equal),
    ("!=", Operator::Unequal),
    ("<=", Operator::AtMost),
    (">=", Operator::AtLeast),
    ("<", Operator::Less),
    (">", Operator::Greater),
    ("=~", Operator::Matches),
];

impl Path {
    pub(crate) fn parse(text: &[u8]) -> Result<Path, CommandError> {
        let is_legacy = Path::is_legacy(text);
        if let b"$" | b"." = text {
            return Ok(Path { steps: Vec::new(), is_legacy, root_operands: 0 });
        }
        if text.len() > PATH_BYTES_MAX {
            return Err(TOO_COMPLEX);
        }
        let invalid =
            |offset| CommandError::from(format!("ERR invalid path: syntax error at offset {offset}"));
        let text = str::from_utf8(text).map_err(|error| invalid(error.valid_up_to()))?;
        let mut parser = Parser { rest: &text[usize::from(!is_legacy)..], nesting: 0, root_operands: 0 };
        match parser.steps() {
            Some(steps) if parser.rest.is_empty() && !steps.is_empty() => {
                Ok(Path { steps, is_legacy, root_operands: parser.root_operands })
            }
            _ if parser.nesting > NESTING_MAX => Err(TOO_COMPLEX),
            _ => Err(invalid(text.len() - parser.rest.len())),
        }
    }

    pub(crate) fn is_legacy(text: &[u8]) -> bool {
        !matches!(text, [b'$'] | [b'$', b'.' | b'[', ..])
    }

    /// Whether each step is one name or one index.
    pub(crate) fn is_singular(&self) -> bool {
        self.steps.iter().all(Step::is_singular)
    }
}

impl Step {
    /// Whether the step is one name or one index.
    pub(crate) fn is_singular(&self) -> bool {
        match self {
            Step::Names(names) => names.len() == 1,
            Step::Indexes(indexes) => indexes.len() == 1,
            _ => false,
        }
    }
}

/// The position of an index, which may be beyond the end. `None`: it's before the start.
pub(crate) fn position(index: i64, len: usize) -> Option<usize> {
    usize::try_from(if index < 0 { index + len as i64 } else { index }).ok()
}

/// Resolves an index range to positions, clamped to the array.
pub(crate) fn positions(range: &Range<i64>, len: usize) -> Range<usize> {
    let [start, end] = [range.start, range.end].map(|index| position(index, len).unwrap_or(0).min(len));
    start..end.max(start)
}

/// Each method returns `None` for an error, and leaves `rest` at that place.
struct Parser<'p> {
    rest: &'p str,
    nesting: usize,
    root_operands: usize,
}

impl<'p> Parser<'p> {
    fn steps(&mut self) -> Option<Vec<Step>> {
        let outer = self.nesting;
        // The first step needs no dot.
        let mut steps = Vec::from_iter(self.shorthand());
        loop {
            let descends = self.take("..");
            steps.extend(descends.then_some(Step::Descendants));
            let has_dot = descends || self.take(".");
            if self.take("[") {
                steps.push(self.selector()?);
                self.expect("]")?;
            } else if has_dot {
                steps.push(self.shorthand()?);
            } else {
                self.nesting = outer;
                return Some(steps);
            }
            self.nest(1)?;
        }
    }

    /// Reads `*`, or a name without quotes.
    fn shorthand(&mut self) -> Option<Step> {
        if self.take("*") {
            return Some(Step::Children);
        }
        let name = self.take_while(|letter| letter.is_ascii_alphanumeric() || "#$%+-/:^_`~".contains(letter));
        (!name.is_empty()).then(|| Step::Names(vec![quote(name)]))
    }

    /// Reads the text between brackets.
    fn selector(&mut self) -> Option<Step> {
        if self.take("*") {
            return Some(Step::Children);
        }
        if self.take("?") {
            return Some(Step::Filter(self.filter(FILTER_NESTING)?.into()));
        }
        if self.rest.starts_with(['"', '\'']) {
            return self.list(",", Parser::string).map(Step::Names);
        }
        let indexes = if self.rest.starts_with(':') { vec![0] } else { self.list(",", Parser::index)? };
        if indexes.len() > 1 || !self.take(":") {
            return Some(Step::Indexes(indexes));
        }
        let end = self.index_or(i64::MAX)?;
        let stride = if self.take(":") { self.index_or(1)? } else { 1 };
        (stride > 0).then_some(Step::Slice(indexes[0]..end, stride as usize))
    }

    fn filter(&mut self, nesting: usize) -> Option<Filter> {
        self.nest(nesting)?;
        let any = self.list("||", |parser| parser.list("&&", Parser::condition).map(Filter::All))?;
        self.nesting -= nesting;
        Some(Filter::Any(any))
    }

    fn condition(&mut self) -> Option<Filter> {
        if self.take("(") {
            let inner = self.filter(1)?;
            return self.expect(")").map(|()| inner);
        }
        let left = self.operand()?;
        Some(match OPERATORS.iter().find(|(sign, _)| self.take(sign)) {
            Some((_, operator)) => Filter::Compare(left, *operator, self.operand()?),
            None => Filter::Exists(left),
        })
    }

    fn operand(&mut self) -> Option<Operand> {
        if self.take("@") {
            self.steps().map(Operand::Current)
        } else if self.take("$") {
            self.root_operands += 1;
            Some(Operand::Root(self.root_operands - 1, self.steps()?))
        } else if self.rest.starts_with(['"', '\'']) {
            self.string().map(Operand::Literal)
        } else {
            let word = ["true", "false", "null"].into_iter().find(|word| self.take(word));
            canonical(word.unwrap_or_else(|| self.digits()).as_bytes()).ok().map(Operand::Literal)
        }
    }

    /// Reads a string in either kind of quotes. Only that quote and a backslash can be escaped.
    fn string(&mut self) -> Option<Vec<u8>> {
        let mut letters = self.rest.trim_start_matches(' ').chars();
        let mark = letters.next().filter(|mark| ['"', '\''].contains(mark))?;
        let mut text = String::new();
        loop {
            match letters.next()? {
                '\\' => text.push(letters.next().filter(|escaped| [mark, '\\'].contains(escaped))?),
                letter if letter == mark => break,
                letter => text.push(letter),
            }
        }
        self.rest = letters.as_str();
        Some(quote(&text))
    }

    fn index_or(&mut self, default: i64) -> Option<i64> {
        if self.rest.trim_start_matches(' ').starts_with([':', ']']) { Some(default) } else { self.index() }
    }

    fn index(&mut self) -> Option<i64> {
        let digits = self.digits();
        let is_padded = matches!(digits.trim_start_matches('-').as_bytes(), [b'0', _, ..]);
        if is_padded { None } else { digits.parse().ok() }
    }

    fn digits(&mut self) -> &'p str {
        self.take_while(|letter| matches!(letter, '0'..='9' | '-' | '.'))
    }

    fn list<T>(&mut self, separator: &str, item: fn(&mut Self) -> Option<T>) -> Option<Vec<T>> {
        let mut items = vec![item(self)?];
        while self.take(separator) {
            items.push(item(self)?);
        }
        Some(items)
    }

    fn nest(&mut self, levels: usize) -> Option<()> {
        self.nesting += levels;
        (self.nesting <= NESTING_MAX).then_some(())
    }

    fn expect(&mut self, token: &str) -> Option<()> {
        self.take(token).then_some(())
    }

    /// Skips spaces, and then the token if it's next.
    fn take(&mut self, token: &str) -> bool {
        self.rest = self.rest.trim_start_matches(' ');
        let Some(rest) = self.rest.strip_prefix(token) else { return false };
        self.rest = rest;
        true
    }

    fn take_while(&mut self, belongs: fn(char) -> bool) -> &'p str {
        let text = self.rest.trim_start_matches(' ');
        self.rest = text.trim_start_matches(belongs);
        &text[..text.len() - self.rest.len()]
    }
}
