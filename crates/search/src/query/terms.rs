//! Conditions on words and tags.

use super::{
    Node, Pattern, Term,
    lexer::{Kind, TOKEN_BYTES, Token},
    parser::{Parsed, Parser, combine},
    pattern::Shape,
};
use crate::{
    Error, FieldId, Result,
    analysis::{STEMMED_BYTES_MIN, is_escapable, unescape, words},
    list, lowercase, printable,
};

const FUZZY_DISTANCE_MAX: usize = 3;
const NEEDS_INDEXEMPTY: &str =
    "Use `INDEXEMPTY` in field creation in order to index and query for empty strings";

/// Parses a word, a phrase or a pattern.
pub(super) fn text(parser: &mut Parser) -> Parsed {
    if parser.tokens.peek().is("%") {
        return fuzzy(parser).map(Some);
    }
    let token = parser.tokens.take_if(|token| token.is_term()).ok_or_else(|| parser.tokens.unexpected())?;
    let text = parser.resolve(token)?;
    if token.is_pattern() {
        return pattern(parser, Shape::glob(token, &lowercase(text)), None).map(Some);
    } else if token.kind == Kind::Quoted && !text.is_empty() {
        return phrase(parser, token).map(Some);
    } else if token.kind != Kind::Parameter && is_stop_word(parser, &normalize(text)) {
        return Ok(None);
    }
    let is_verbatim = parser.options.verbatim;
    let mut children = vec![word(parser, &normalize(text), is_verbatim)?];
    // In dialect 1, a run of plain words is a single operand.
    while parser.is_legacy && matches!(parser.tokens.peek().kind, Kind::Word | Kind::Number) {
        let next = normalize(parser.tokens.peek().text);
        if parser.tokens.peek().is_pattern() || is_stop_word(parser, &next) {
            break;
        }
        parser.tokens.skip(1);
        children.push(word(parser, &next, is_verbatim)?);
    }
    Ok(combine(children, Node::And))
}

/// Parses the rest of `@name:{a | b}`.
pub(super) fn tags(parser: &mut Parser, name: Token) -> Result<Node> {
    let field = parser.field(name, "TAG")?;
    let mut children = Vec::new();
    let mut is_closed = false;
    loop {
        children.extend(tag(parser, field)?);
        is_closed |= parser.tokens.accept("}");
        // Dialect 1 reads `@name:{a} | b` as `@name:{a | b}`.
        if (is_closed && !parser.is_legacy) || !parser.tokens.accept("|") {
            let node = combine(children, Node::Or).unwrap_or(Node::Nothing);
            return if is_closed { Ok(node) } else { Err(parser.tokens.unexpected()) };
        }
    }
}

/// Parses the rest of `ismissing(@name)`.
pub(super) fn missing(parser: &mut Parser) -> Result<Node> {
    parser.tokens.expect("(")?;
    let name = parser.tokens.take(Kind::Field)?;
    parser.tokens.expect(")")?;
    let field = parser.any_field(name)?.ok_or_else(|| name.error("Unknown field"))?;
    if !parser.schema.fields[field].index_missing {
        let need = format!("field '{}' to be defined with 'INDEXMISSING'", printable(name.text));
        return Err(Error::Invalid(format!("'ismissing' requires {need}")));
    }
    Ok(Node::Term(Term { lists: vec![list::Kind::Missing.list(field, &[])], is_text: false }))
}

fn tag(parser: &mut Parser, field: Option<FieldId>) -> Parsed {
    let token = parser.tokens.take_if(|token| token.is_term()).ok_or_else(|| parser.tokens.unexpected())?;
    let mut text = parser.resolve(token)?.to_vec();
    while !token.is_pattern()
        && (!parser.is_legacy || parser.tokens.peek().kind != Kind::Quoted)
        && let Some(next) = parser.tokens.take_if(|next| next.is_term() && !next.is_pattern())
    {
        text.push(b' ');
        text.extend_from_slice(parser.resolve(next)?);
    }
    let Some(field) = field else { return Ok(None) };
    parser.meter.spend(text.len() as u64 / 2)?;
    let definition = &parser.schema.fields[field];
    let text = if definition.is_case_sensitive() { text.as_slice().into() } else { lowercase(&text) };
    if token.is_pattern() {
        return pattern(parser, Shape::glob(token, &text), Some(field)).map(Some);
    } else if text.is_empty() && !definition.index_empty {
        return Err(Error::invalid(NEEDS_INDEXEMPTY));
    }
    let lists = vec![list_name(parser, list::Kind::Term, field, &unescape(&text, is_escapable))?];
    Ok(Some(Node::Term(Term { lists, is_text: false })))
}

/// Analyzes quoted text like a document, but without stems.
fn phrase(parser: &mut Parser, token: Token) -> Result<Node> {
    let mut children = Vec::new();
    for (offset, text) in words(token.text) {
        parser.meter.hold(TOKEN_BYTES)?;
        let lower = lowercase(&text);
        if !is_stop_word(parser, &lower) {
            children.push(word(parser, &lower, true)?);
        } else if parser.is_legacy {
            // Redis OM for Node.js expects this error.
            let offset = token.offset + 1 + offset;
            return Err(Token { text: &text, offset, ..token }.error("Syntax error"));
        }
    }
    let phrase = combine(children, |children| Node::Near { children, slop: 0, in_order: true });
    Ok(phrase.unwrap_or(Node::Nothing))
}

fn word(parser: &mut Parser, word: &[u8], is_verbatim: bool) -> Result<Node> {
    let schema = parser.schema;
    let scope = parser.scope.clone();
    if word.is_empty() && !scope.iter().any(|field| schema.fields[*field].index_empty) {
        return Err(Error::invalid(NEEDS_INDEXEMPTY));
    }
    let language = parser.options.language.unwrap_or(schema.language);
    let uses_stems = !is_verbatim && scope.iter().any(|field| schema.fields[*field].is_stemmed());
    let stem = if uses_stems { language.stem(word, parser.meter)? } else { None };
    let stem = stem.as_deref().map_or(word, str::as_bytes);
    let mut lists = Vec::new();
    for field in scope {
        let has_stems = uses_stems && schema.fields[field].is_stemmed();
        lists.push(list_name(parser, list::Kind::Term, field, stem)?);
        if has_stems {
            lists.push(list_name(parser, list::Kind::Stem, field, stem)?);
        }
        let is_in_stem_list = has_stems && language == schema.language && word.len() >= STEMMED_BYTES_MIN;
        if word != stem && !is_in_stem_list {
            lists.push(list_name(parser, list::Kind::Term, field, word)?);
        }
    }
    Ok(if lists.is_empty() { Node::Nothing } else { Node::Term(Term { lists, is_text: true }) })
}

fn fuzzy(parser: &mut Parser) -> Result<Node> {
    let mut distance = 0;
    while distance < FUZZY_DISTANCE_MAX && parser.tokens.accept("%") {
        distance += 1;
    }
    let shape = Shape::fuzzy(&normalize(parser.value()?), distance)?;
    for _ in 0..distance {
        parser.tokens.expect("%")?;
    }
    pattern(parser, shape, None)
}

/// Creates a pattern for a `TAG` field, or else for the `TEXT` fields in scope.
fn pattern(parser: &mut Parser, shape: Shape, tag_field: Option<FieldId>) -> Result<Node> {
    let fields = tag_field.map_or_else(|| parser.scope.clone(), |field| vec![field]);
    parser.meter.hold(8 * fields.len())?;
    Ok(Node::Pattern(Pattern { is_text: tag_field.is_none(), fields, shape }))
}

fn list_name(parser: &mut Parser, kind: list::Kind, field: FieldId, term: &[u8]) -> Result<Vec<u8>> {
    parser.meter.spend(term.len() as u64 / 4)?;
    let name = kind.list(field, term);
    parser.meter.hold(64 + name.len())?;
    Ok(name)
}

fn normalize(word: &[u8]) -> Vec<u8> {
    lowercase(&unescape(word, is_escapable)).into_owned()
}

fn is_stop_word(parser: &Parser, word: &[u8]) -> bool {
    !parser.options.no_stop_words && parser.schema.is_stop_word(word)
}
