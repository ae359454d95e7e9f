//! Splitting a query into tokens. As in Redis, punctuation without a meaning only separates them.

use winnow::{
    Parser,
    ascii::digit1,
    combinator::{alt, cond, delimited, opt, peek, preceded, repeat},
    error::EmptyError,
    token::{any, none_of, one_of, take_while},
};

use crate::{
    Error, Meter, Result,
    analysis::{is_escapable, is_word_byte},
    printable,
};

/// Memory that a token and its node may take, including the spare capacity of their vectors.
pub(super) const TOKEN_BYTES: usize = 256;

type Lexed<T> = Result<T, EmptyError>;

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Kind {
    Word,
    Number,
    Quoted,
    /// `$name`
    Parameter,
    /// `@name`
    Field,
    /// `w'pattern'`
    Wildcard,
    Symbol,
    /// A comparison operator, which only follows a field.
    Comparison,
    End,
}

#[derive(Debug, Clone, Copy)]
pub(super) struct Token<'a> {
    pub(super) kind: Kind,
    /// The content with its escapes, but without quotes, stars, `$` or `@`.
    pub(super) text: &'a [u8],
    pub(super) offset: usize,
    /// Whether a star is attached to the start, and to the end.
    pub(super) stars: [bool; 2],
}

impl Token<'_> {
    pub(super) fn is(self, symbol: &str) -> bool {
        self.kind == Kind::Symbol && self.text == symbol.as_bytes()
    }

    pub(super) fn is_pattern(self) -> bool {
        self.kind == Kind::Wildcard || self.stars.contains(&true)
    }

    pub(super) fn is_term(self) -> bool {
        matches!(self.kind, Kind::Word | Kind::Number | Kind::Quoted | Kind::Parameter | Kind::Wildcard)
    }

    pub(super) fn error(self, problem: &str) -> Error {
        Error::Invalid(format!("{problem} at offset {} near {}", self.offset, printable(self.text)))
    }
}

/// The tokens of a query, and the parser's position in them.
pub(super) struct Tokens<'a> {
    list: Vec<Token<'a>>,
    next: usize,
}

impl<'a> Tokens<'a> {
    pub(super) fn new(query: &'a [u8], is_legacy: bool, meter: &mut dyn Meter) -> Result<Self> {
        meter.spend(2 * query.len() as u64)?;
        let mut list: Vec<Token> = Vec::new();
        let mut rest = query;
        let mut is_in_arguments = false;
        while !rest.is_empty() {
            let previous = list.last().map_or(Kind::End, |token| token.kind);
            let lexer = Lexer { is_legacy, is_in_arguments, previous, offset: query.len() - rest.len() };
            let mut after = rest;
            let Ok(token) = lexer.token(&mut after) else {
                rest = &rest[1..];
                continue;
            };
            meter.hold(TOKEN_BYTES)?;
            if token.is("[") || token.is("=>") {
                is_in_arguments = true;
            } else if token.is("]") || token.is("}") {
                is_in_arguments = false;
            }
            list.push(token);
            rest = after;
        }
        Ok(Tokens { list, next: 0 })
    }

    /// Returns the token that follows the next `skipped` ones.
    pub(super) fn ahead(&self, skipped: usize) -> Token<'a> {
        let offset = self.list.last().map_or(0, |last| last.offset);
        let end = Token { kind: Kind::End, text: &[], offset, stars: [false; 2] };
        self.list.get(self.next + skipped).copied().unwrap_or(end)
    }

    pub(super) fn peek(&self) -> Token<'a> {
        self.ahead(0)
    }

    pub(super) fn skip(&mut self, count: usize) {
        self.next += count;
    }

    pub(super) fn take_if(&mut self, is_wanted: impl FnOnce(Token) -> bool) -> Option<Token<'a>> {
        let token = Some(self.peek()).filter(|token| is_wanted(*token))?;
        self.skip(1);
        Some(token)
    }

    /// Consumes a token of this kind without stars, or fails.
    pub(super) fn take(&mut self, kind: Kind) -> Result<Token<'a>> {
        self.take_if(|token| token.kind == kind && !token.is_pattern()).ok_or_else(|| self.unexpected())
    }

    /// Consumes the next token if it's this symbol or keyword.
    pub(super) fn accept(&mut self, text: &str) -> bool {
        let is_bare = |token: Token| matches!(token.kind, Kind::Symbol | Kind::Word) && !token.is_pattern();
        self.take_if(|token| is_bare(token) && token.text.eq_ignore_ascii_case(text.as_bytes())).is_some()
    }

    pub(super) fn expect(&mut self, text: &str) -> Result<()> {
        if self.accept(text) { Ok(()) } else { Err(self.unexpected()) }
    }

    /// Returns a syntax error at the next token. Like Redis, it quotes the most recent word.
    pub(super) fn unexpected(&self) -> Error {
        let mut seen = self.list.iter().take(self.next + 1);
        let word = seen.rfind(|token| token.is_term() || token.kind == Kind::Field);
        Token { text: word.map_or(&[], |word| word.text), ..self.peek() }.error("Syntax error")
    }
}

/// The context of the next token.
#[derive(Clone, Copy)]
struct Lexer {
    is_legacy: bool,
    /// Whether the token is inside of square brackets or an attribute list.
    is_in_arguments: bool,
    previous: Kind,
    offset: usize,
}

impl Lexer {
    fn token<'a>(self, input: &mut &'a [u8]) -> Lexed<Token<'a>> {
        let plain = |kind| move |text| Token { kind, text, offset: self.offset, stars: [false; 2] };
        let star = || opt(b'*').map(|star| star.is_some());
        let term = (star(), |input: &mut &'a [u8]| self.term(input), star());
        let comparison = alt(("==", "!=", "<=", ">=", "<", ">"));
        alt((
            only_if(!self.is_legacy, preceded(b'w', quoted(b'\''))).map(plain(Kind::Wildcard)),
            term.map(|(start, (kind, text), end)| Token { stars: [start, end], ..plain(kind)(text) }),
            preceded(b'@', word).map(plain(Kind::Field)),
            only_if(!self.is_legacy && self.previous == Kind::Field, comparison).map(plain(Kind::Comparison)),
            alt(("=>", one_of(b"()[]{}|-~:;%*\"").take())).map(plain(Kind::Symbol)),
        ))
        .parse_next(input)
    }

    fn term<'a>(self, input: &mut &'a [u8]) -> Lexed<(Kind, &'a [u8])> {
        let word_length = peek(opt(word)).parse_next(input)?.map_or(0, <[u8]>::len);
        let sign = alt((b'-', only_if(!self.is_legacy, b'+')));
        // In text, a leading period ends the previous sentence.
        let fraction = only_if(self.is_in_arguments || self.previous == Kind::Comparison, (b'.', digit1));
        let digits = alt(((digit1, opt((b'.', digit1))).void(), fraction.void()));
        let number = (opt(sign), digits, opt((one_of(b"eE"), opt(one_of(b"+-")), digit1))).take();
        alt((
            number.verify(|text: &[u8]| text.len() >= word_length).map(|text| (Kind::Number, text)),
            word.map(|text| (Kind::Word, text)),
            preceded(b'$', word).map(|text| (Kind::Parameter, text)),
            alt((quoted(b'"'), only_if(!self.is_legacy, quoted(b'\'')))).map(|text| (Kind::Quoted, text)),
        ))
        .parse_next(input)
    }
}

fn word<'a>(input: &mut &'a [u8]) -> Lexed<&'a [u8]> {
    let part = alt((take_while(1.., is_word_byte).void(), (b'\\', one_of(is_escapable)).void()));
    repeat::<_, _, (), _, _>(1.., part).take().parse_next(input)
}

fn quoted<'a>(quote: u8) -> impl Parser<&'a [u8], &'a [u8], EmptyError> {
    let byte = alt((preceded(b'\\', any), none_of([quote])));
    delimited(quote, repeat::<_, _, (), _, _>(0.., byte).take(), quote)
}

fn only_if<'a, T>(
    is_allowed: bool,
    parser: impl Parser<&'a [u8], T, EmptyError>,
) -> impl Parser<&'a [u8], T, EmptyError> {
    cond(is_allowed, parser).verify_map(|output| output)
}
