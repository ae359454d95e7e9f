//! The operators of the query language, by recursive descent.
//!
//! | | dialect 1 (*legacy*) | later dialects |
//! | --- | --- | --- |
//! | `(a) (b) \| (c)` | `a (b \| c)` | `(a b) \| c` |
//! | `-a b` | `-(a b)` | `(-a) b` |
//! | `@f:a b` | `@f:(a b)` | `(@f:a) b` |

use std::{collections::BTreeMap, mem};

use bytes::Bytes;

use super::{
    Node, Query, QueryOptions, attributes,
    lexer::{Kind, Token, Tokens},
    ranges, terms,
};
use crate::{
    Error, FieldId, FieldKind, Meter, Result, Schema,
    analysis::{is_escapable, unescape},
    printable,
};

/// Maximum length of a query, and of a parameter that it uses.
const QUERY_BYTES_MAX: usize = 1 << 20;
/// Maximum nesting of the text, which bounds the parser's stack, and of the tree, which bounds the
/// stack of its execution. One pair of parentheses can add five levels to the tree.
const DEPTH_MAX: usize = 128;

/// A part of a query, or `None` if it has only stop words. Operators skip such operands.
pub(super) type Parsed = Result<Option<Node>>;

impl Query {
    /// Parses a query. Fails if it's malformed or too large, or doesn't suit the schema.
    pub fn parse(
        text: &[u8],
        schema: &Schema,
        options: &QueryOptions,
        meter: &mut dyn Meter,
    ) -> Result<Query> {
        let mut parser = Parser::new(text, schema, options, meter)?;
        let is_empty = parser.tokens.peek().kind == Kind::End;
        let filter = match is_empty {
            true => None,
            false if parser.accept_star() => Some(Node::All),
            false => parser.expression()?,
        };
        let has_knn = !parser.is_legacy && parser.tokens.accept("=>");
        let knn = if has_knn { Some(attributes::knn(&mut parser)?) } else { None };
        parser.tokens.take(Kind::End)?;
        let mut filter = filter.unwrap_or(if has_knn { Node::All } else { Node::Nothing });
        check_depth(height(&filter))?;
        if options.slop.is_some() || options.in_order {
            constrain_positions(&mut filter, options);
        }
        Ok(Query { filter, knn })
    }
}

pub(super) struct Parser<'a> {
    pub(super) tokens: Tokens<'a>,
    pub(super) schema: &'a Schema,
    pub(super) options: &'a QueryOptions<'a>,
    pub(super) meter: &'a mut dyn Meter,
    pub(super) is_legacy: bool,
    /// The `TEXT` fields to which words can currently refer, in ascending order.
    pub(super) scope: Vec<FieldId>,
    /// Whether a `@field:` has narrowed the scope.
    is_in_field: bool,
    parameters: BTreeMap<&'a [u8], &'a Bytes>,
    depth: usize,
    /// Number of field names parsed so far.
    fields_seen: usize,
}

impl<'a> Parser<'a> {
    fn new(
        text: &'a [u8],
        schema: &'a Schema,
        options: &'a QueryOptions,
        meter: &'a mut dyn Meter,
    ) -> Result<Self> {
        check_length("the query", text)?;
        let (pairs, []) = options.params.as_chunks() else {
            return Err(Error::invalid("Parameters must be specified in PARAM VALUE pairs"));
        };
        let mut parameters = BTreeMap::new();
        for [name, value] in pairs {
            meter.hold(128 + name.len())?;
            if parameters.insert(&name[..], value).is_some() {
                return Err(Error::Invalid(format!("Duplicate parameter `{}`", printable(name))));
            }
        }
        let mut scope = Vec::new();
        for (id, field) in schema.fields.iter().enumerate() {
            meter.spend(1 + options.in_fields.len() as u64)?;
            let is_selected = options.in_fields.is_empty() || options.in_fields.contains(&field.name);
            if is_selected && matches!(field.kind, FieldKind::Text { .. }) {
                scope.push(id);
            }
        }
        let is_legacy = options.dialect < 2;
        let tokens = Tokens::new(text, is_legacy, meter)?;
        Ok(Parser {
            tokens,
            schema,
            options,
            meter,
            is_legacy,
            scope,
            is_in_field: false,
            parameters,
            depth: 0,
            fields_seen: 0,
        })
    }

    /// Consumes the query `*`, which later dialects allow in parentheses.
    fn accept_star(&mut self) -> bool {
        let open = (0..).take_while(|at| !self.is_legacy && self.tokens.ahead(*at).is("(")).count();
        let is_star =
            self.tokens.ahead(open).is("*") && (1..=open).all(|at| self.tokens.ahead(open + at).is(")"));
        if is_star {
            self.tokens.skip(2 * open + 1);
        }
        is_star
    }

    fn expression(&mut self) -> Parsed {
        if self.is_legacy { self.intersection(|_| true) } else { self.union() }
    }

    fn union(&mut self) -> Parsed {
        let mut children = Vec::new();
        // The most recent alternatives that name no field.
        let mut texts = Vec::new();
        loop {
            let fields_seen = self.fields_seen;
            let mut child = match texts.len() {
                _ if self.is_legacy => self.operand(),
                ..2 => self.intersection(|_| true),
                _ => self.intersection(|next| next.kind != Kind::Field),
            }?;
            // Redis reads `a | b | c @f:d` as `(a | b | c) @f:d`, though only with three or more.
            if !self.is_legacy && self.tokens.peek().kind == Kind::Field {
                if self.fields_seen == fields_seen {
                    child = combine(texts.drain(..).chain(child).collect(), Node::Or);
                }
                child = combine(child.into_iter().chain(self.intersection(|_| true)?).collect(), Node::And);
            }
            texts.extend(child);
            let is_last = !self.tokens.accept("|");
            if is_last || self.fields_seen > fields_seen {
                children.append(&mut texts);
            }
            if is_last {
                return Ok(combine(children, Node::Or));
            }
        }
    }

    /// Parses adjacent operands for as long as `continues` accepts the start of the next one.
    fn intersection(&mut self, continues: fn(Token) -> bool) -> Parsed {
        let mut children = Vec::new();
        loop {
            let has_field = self.tokens.peek().kind == Kind::Field;
            match if self.is_legacy { self.union() } else { self.operand() }? {
                // Flattening affects which words share a slop, so it follows Redis.
                Some(Node::And(first)) if children.is_empty() && !has_field => children = first,
                child => children.extend(child),
            }
            let next = self.tokens.peek();
            let is_opening = ["(", "-", "~", "%"].iter().any(|symbol| next.is(symbol));
            if !((is_opening || next.is_term() || next.kind == Kind::Field) && continues(next)) {
                return Ok(combine(children, Node::And));
            }
        }
    }

    fn operand(&mut self) -> Parsed {
        check_depth(self.depth)?;
        self.depth += 1;
        let node = if self.tokens.accept("(") {
            self.expression().and_then(|node| self.tokens.expect(")").map(|()| node))
        } else if self.tokens.accept("-") {
            self.prefixed(Node::Not, |next| !next.is("-") && !next.is("~") && next.kind != Kind::Quoted)
        } else if self.tokens.accept("~") {
            self.prefixed(Node::Optional, |next| !next.is("~"))
        } else if self.tokens.peek().kind == Kind::Field {
            self.field_condition()
        } else if !self.is_legacy && self.tokens.ahead(1).is("(") && self.tokens.accept("ismissing") {
            terms::missing(self).map(Some)
        } else {
            terms::text(self)
        }?;
        self.depth -= 1;
        attributes::apply(self, node)
    }

    fn prefixed(
        &mut self,
        operator: fn(Box<Node>) -> Node,
        continues_in_legacy: fn(Token) -> bool,
    ) -> Parsed {
        let operand = self.intersection(if self.is_legacy { continues_in_legacy } else { binds_tightly })?;
        Ok(operand.map(Box::new).map(operator))
    }

    fn field_condition(&mut self) -> Parsed {
        if self.is_in_field && !self.is_legacy {
            return Err(self.tokens.unexpected());
        }
        let name = self.tokens.take(Kind::Field)?;
        let after_colon = if self.tokens.peek().is(":") { self.tokens.ahead(1) } else { name };
        let condition = if self.tokens.peek().kind == Kind::Comparison {
            ranges::comparison(self, name)
        } else if after_colon.is("{") {
            self.tokens.skip(2);
            terms::tags(self, name)
        } else if after_colon.is("[") {
            self.tokens.skip(2);
            ranges::bracketed(self, name)
        } else {
            let scope = self.narrowed_scope(name)?;
            let outer_scope = mem::replace(&mut self.scope, scope);
            let was_in_field = mem::replace(&mut self.is_in_field, true);
            let node = if self.is_legacy { self.union() } else { self.intersection(binds_tightly) };
            self.scope = outer_scope;
            self.is_in_field = was_in_field;
            return node;
        };
        condition.map(Some)
    }

    /// Parses the rest of `@first|second:`.
    fn narrowed_scope(&mut self, first: Token<'a>) -> Result<Vec<FieldId>> {
        let mut names = vec![first];
        while self.tokens.accept("|") {
            names.push(self.tokens.take(Kind::Word)?);
        }
        self.tokens.expect(":")?;
        let mut scope = Vec::new();
        for name in names {
            let field = self.field(name, "TEXT")?;
            scope.extend(field.filter(|field| self.scope.contains(field)));
        }
        scope.sort_unstable();
        scope.dedup();
        Ok(scope)
    }

    /// Looks up a field of any type.
    pub(super) fn any_field(&mut self, name: Token) -> Result<Option<FieldId>> {
        self.fields_seen += 1;
        self.meter.spend(self.schema.fields.len() as u64 / 4)?;
        Ok(self.schema.field(&unescape(name.text, is_escapable)))
    }

    /// Looks up a field of a type. If there's none, dialect 1 matches nothing instead of failing.
    pub(super) fn field(&mut self, name: Token, type_name: &str) -> Result<Option<FieldId>> {
        match self.any_field(name)? {
            Some(field) if self.schema.fields[field].kind.name() == type_name => Ok(Some(field)),
            _ if self.is_legacy => Ok(None),
            Some(_) => Err(name.error(&format!("Expected a {type_name} field"))),
            None => Err(name.error("Unknown field")),
        }
    }

    /// Returns the value of a parameter, and charges for the copies that the query will make of it.
    pub(super) fn parameter(&mut self, name: Token) -> Result<&'a Bytes> {
        if self.is_legacy {
            return Err(name.error("Syntax error"));
        }
        let Some(&value) = self.parameters.get(name.text) else {
            return Err(Error::Invalid(format!("No such parameter `{}`", printable(name.text))));
        };
        check_length("a parameter", value)?;
        self.meter.hold(4 * value.len())?;
        self.meter.spend_on_floats(value)?;
        Ok(value)
    }

    /// Returns the text of a token, or the value of the parameter that it names.
    pub(super) fn resolve(&mut self, token: Token<'a>) -> Result<&'a [u8]> {
        match (token.kind, token.text) {
            (Kind::Parameter, text) | (Kind::Wildcard, [b'$', text @ ..]) => {
                Ok(self.parameter(Token { text, ..token })?)
            }
            _ => Ok(token.text),
        }
    }

    /// Consumes a literal or a parameter, and returns its text.
    pub(super) fn value(&mut self) -> Result<&'a [u8]> {
        let token = self.tokens.take_if(|token| token.is_term() && !token.is_pattern());
        self.resolve(token.ok_or_else(|| self.tokens.unexpected())?)
    }
}

/// Whether a token extends the operand of `-`, `~` or `@field:` in later dialects. Redis reads
/// `-a b*` as `-(a b*)`, although it reads `-a b` as `(-a) b`.
fn binds_tightly(token: Token) -> bool {
    token.is_pattern() || token.is("%") || matches!(token.kind, Kind::Number | Kind::Parameter)
}

/// Applies an operator if there are at least two operands.
pub(super) fn combine(mut children: Vec<Node>, operator: fn(Vec<Node>) -> Node) -> Option<Node> {
    if children.len() > 1 { Some(operator(children)) } else { children.pop() }
}

/// Applies `SLOP` and `INORDER` to every intersection.
fn constrain_positions(node: &mut Node, options: &QueryOptions) {
    match node {
        Node::And(children) | Node::Or(children) | Node::Near { children, .. } => {
            for child in children {
                constrain_positions(child, options);
            }
        }
        Node::Not(child) | Node::Optional(child) | Node::Weighted(_, child) => {
            constrain_positions(child, options)
        }
        _ => {}
    }
    if let Node::And(children) = node {
        let slop = options.slop.unwrap_or(u32::MAX);
        *node = Node::Near { children: mem::take(children), slop, in_order: options.in_order };
    }
}

fn height(node: &Node) -> usize {
    node.children().iter().map(|child| 1 + height(child)).max().unwrap_or(0)
}

fn check_depth(depth: usize) -> Result<()> {
    if depth > DEPTH_MAX {
        return Err(Error::OverLimit(format!("ERR the query is nested more than {DEPTH_MAX} levels deep")));
    }
    Ok(())
}

fn check_length(subject: &str, text: &[u8]) -> Result<()> {
    if text.len() > QUERY_BYTES_MAX {
        return Err(Error::OverLimit(format!("ERR {subject} is longer than {QUERY_BYTES_MAX} bytes")));
    }
    Ok(())
}
