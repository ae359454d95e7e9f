//! Attribute lists, such as `=> {$weight: 2}`, and vector clauses, which share their options.

use bytes::Bytes;

use super::{
    Knn, Node, VectorRange,
    lexer::{Kind, Token},
    parser::{Parsed, Parser},
};
use crate::{
    Error, FieldId, Result, VectorField,
    analysis::{is_escapable, unescape},
    arguments::parse,
    parse_number, printable,
    schema::by_name,
};

const BOOLEANS: [(&str, bool); 4] = [("true", true), ("1", true), ("false", false), ("0", false)];
const VECTOR_ERROR: &str = "Error parsing vector similarity query";

struct Attribute<'a> {
    /// The name in lowercase.
    name: String,
    value: &'a [u8],
}

impl<'a> Attribute<'a> {
    fn new(name: Token, value: &'a [u8]) -> Self {
        Attribute { name: printable(name.text).to_ascii_lowercase(), value }
    }

    fn require<T>(&self, parsed: Option<T>) -> Result<T> {
        let Attribute { name, value } = self;
        parsed.ok_or_else(|| Error::Invalid(format!("Invalid value ({}) for `{name}`", printable(value))))
    }

    fn number(&self) -> Result<f64> {
        self.require(parse_number(self.value).filter(|number| (0.0..f64::INFINITY).contains(number)))
    }

    fn check_choice(&self, choices: &[&str]) -> Result<()> {
        let is_known = choices.iter().any(|choice| self.value.eq_ignore_ascii_case(choice.as_bytes()));
        self.require(is_known.then_some(()))
    }

    fn unknown(&self) -> Error {
        Error::Invalid(format!("Invalid attribute {}", self.name))
    }
}

/// Parses the attribute lists that follow an operand, and applies them to it.
pub(super) fn apply(parser: &mut Parser, node: Option<Node>) -> Parsed {
    let attributes = attribute_lists(parser)?;
    let (mut weight, mut node) = match node {
        Some(Node::Weighted(weight, node)) => (weight, *node),
        Some(node) => (1.0, node),
        None => return Ok(None),
    };
    let mut slop = None;
    let mut in_order = false;
    for attribute in attributes {
        match (attribute.name.as_str(), &mut node) {
            ("weight", _) => weight = attribute.number()?,
            ("slop", _) if attribute.value == b"-1" => slop = None,
            ("slop", _) => slop = Some(attribute.require(parse(attribute.value))?),
            ("inorder", _) => in_order = attribute.require(by_name(&BOOLEANS, attribute.value))?,
            ("phonetic", _) if by_name(&BOOLEANS, attribute.value) == Some(false) => {}
            ("phonetic", _) => return Err(Error::unsupported("$phonetic")),
            (_, Node::VectorRange(range)) => apply_to_vector(&attribute, &mut range.alias)?,
            _ => return Err(attribute.unknown()),
        }
    }
    if (slop.is_some() || in_order)
        && let Node::And(children) = node
    {
        let slop = slop.or(parser.options.slop).unwrap_or(u32::MAX);
        node = Node::Near { children, slop, in_order: in_order || parser.options.in_order };
    }
    Ok(Some(if weight == 1.0 { node } else { Node::Weighted(weight, Box::new(node)) }))
}

/// Parses `[KNN count @field $vector ...]` and its attributes.
pub(super) fn knn(parser: &mut Parser) -> Result<Knn> {
    parser.tokens.expect("[")?;
    parser.tokens.expect("KNN")?;
    let token = parser.tokens.peek();
    let count = parse(parser.value()?).ok_or_else(|| token.error("Invalid number of neighbors"))?;
    let name = parser.tokens.take(Kind::Field)?;
    let (field, vector) = vector(parser, name)?;
    let mut alias = None;
    while !parser.tokens.accept("]") {
        let option = Attribute::new(parser.tokens.take(Kind::Word)?, parser.value()?);
        apply_to_vector(&option, &mut alias)?;
    }
    for attribute in attribute_lists(parser)? {
        apply_to_vector(&attribute, &mut alias)?;
    }
    let default = || [b"__", &parser.schema.fields[field].name[..], b"_score"].concat().into();
    Ok(Knn { field, count, vector, alias: alias.unwrap_or_else(default) })
}

/// Parses the rest of `@name:[VECTOR_RANGE radius $vector]`.
pub(super) fn vector_range(parser: &mut Parser, name: Token) -> Result<Node> {
    let Some(radius @ 0.0..) = parse_number(parser.value()?) else {
        return Err(Error::Invalid(format!("{VECTOR_ERROR}: invalid or negative radius in a range query")));
    };
    let (field, vector) = vector(parser, name)?;
    parser.tokens.expect("]")?;
    Ok(Node::VectorRange(VectorRange { field, radius, vector, alias: None }))
}

fn vector(parser: &mut Parser, name: Token) -> Result<(FieldId, Bytes)> {
    let parameter = parser.tokens.take(Kind::Parameter)?;
    let vector = parser.parameter(parameter)?;
    let field = parser.field(name, "VECTOR")?.ok_or_else(|| name.error("Unknown field"))?;
    let expected = parser.schema.fields[field].vector().map_or(0, VectorField::bytes);
    if vector.len() != expected {
        let sizes = format!("({}) does not match index's expected size ({expected})", vector.len());
        return Err(Error::Invalid(format!("{VECTOR_ERROR}: query vector blob size {sizes}.")));
    }
    Ok((field, vector.clone()))
}

/// Sets the name of the distance, or validates a tuning option, which an exact search doesn't need.
fn apply_to_vector(attribute: &Attribute, alias: &mut Option<Bytes>) -> Result<()> {
    match attribute.name.as_str() {
        "as" | "yield_distance_as" => {
            let name = unescape(attribute.value, is_escapable).into_owned();
            match alias.replace(name.into()) {
                Some(_) => Err(Error::invalid("Distance field was specified twice for vector query")),
                None => Ok(()),
            }
        }
        "ef_runtime" | "epsilon" | "batch_size" | "shard_k_ratio" => attribute.number().map(drop),
        "search_window_size" | "search_buffer_capacity" => attribute.number().map(drop),
        "hybrid_policy" => attribute.check_choice(&["BATCHES", "ADHOC_BF"]),
        "use_search_history" => attribute.check_choice(&["ON", "OFF", "AUTO"]),
        _ => Err(attribute.unknown()),
    }
}

fn attribute_lists<'a>(parser: &mut Parser<'a>) -> Result<Vec<Attribute<'a>>> {
    let mut attributes = Vec::new();
    while parser.tokens.ahead(1).is("{") && parser.tokens.accept("=>") {
        parser.tokens.skip(1);
        while !parser.tokens.accept("}") {
            let name = parser.tokens.take(Kind::Parameter)?;
            parser.tokens.expect(":")?;
            attributes.push(Attribute::new(name, parser.value()?));
            if !parser.tokens.peek().is("}") {
                parser.tokens.expect(";")?;
            }
        }
    }
    Ok(attributes)
}
