//! Conditions on numbers and points, both in a query and as options of `FT.SEARCH`.

use super::{
    Node, attributes,
    lexer::{Kind, Token},
    parser::Parser,
};
use crate::{
    Arguments, Error, FieldId, FieldKind, Result, Schema,
    geo::{Circle, Point},
    list::number_order,
    parse_number, printable,
    schema::by_name,
};

const METERS_PER_UNIT: [(&str, f64); 4] = [("m", 1.0), ("km", 1000.0), ("ft", 0.3048), ("mi", 1609.34)];

impl Node {
    /// Parses the arguments of the option `FILTER`: a field, a minimum and a maximum.
    pub fn numeric_filter(schema: &Schema, arguments: &mut Arguments) -> Result<Node> {
        let field = schema.field(arguments.value("FILTER")?);
        let min = Bound::parse(arguments.value("FILTER")?, "lower")?;
        let max = Bound::parse(arguments.value("FILTER")?, "upper")?;
        Ok(range(field.filter(|field| schema.fields[*field].kind == FieldKind::Numeric), min, max))
    }

    /// Parses the arguments of `GEOFILTER`: a field, a longitude, a latitude, a radius and a unit.
    pub fn geo_filter(schema: &Schema, arguments: &mut Arguments) -> Result<Node> {
        let field = schema.field(arguments.value("GEOFILTER")?);
        let field = field.filter(|field| schema.fields[*field].kind == FieldKind::Geo);
        let center = Point::new(arguments.number("<lon>")?, arguments.number("<lat>")?);
        circle(field, center, arguments.number("<radius>")?, arguments.value("GEOFILTER")?)
    }
}

#[derive(Clone, Copy)]
struct Bound {
    number: f64,
    is_exclusive: bool,
}

impl Bound {
    const MIN: Bound = Bound { number: f64::NEG_INFINITY, is_exclusive: false };
    const MAX: Bound = Bound { number: f64::INFINITY, is_exclusive: false };

    fn parse(text: &[u8], side: &str) -> Result<Bound> {
        match parse_number(text.strip_prefix(b"(").unwrap_or(text)) {
            Some(number) => Ok(Bound { number, is_exclusive: text.starts_with(b"(") }),
            None => Err(Error::Invalid(format!("Bad {side} range: {}", printable(text)))),
        }
    }
}

/// Parses the rest of `@name:[...]`.
pub(super) fn bracketed(parser: &mut Parser, name: Token) -> Result<Node> {
    if !parser.is_legacy && parser.tokens.accept("VECTOR_RANGE") {
        return attributes::vector_range(parser, name);
    }
    if ["WITHIN", "CONTAINS", "INTERSECTS", "DISJOINT"].iter().any(|relation| parser.tokens.accept(relation))
    {
        return Err(Error::unsupported("GEOSHAPE"));
    }
    let first = bound(parser, "lower")?;
    let is_single = !parser.is_legacy && !first.is_exclusive && parser.tokens.peek().is("]");
    let second = if is_single { first } else { bound(parser, "upper")? };
    if parser.tokens.accept("]") {
        return Ok(range(parser.field(name, "NUMERIC")?, first, second));
    }
    let radius = signed(parser, "radius")?.number;
    let unit = parser.value()?;
    parser.tokens.expect("]")?;
    circle(parser.field(name, "GEO")?, Point::new(first.number, second.number), radius, unit)
}

/// Parses the rest of a comparison such as `@name >= 3`.
pub(super) fn comparison(parser: &mut Parser, name: Token) -> Result<Node> {
    let operator = parser.tokens.take(Kind::Comparison)?.text;
    let bound = Bound { number: signed(parser, "numeric")?.number, is_exclusive: !operator.ends_with(b"=") };
    let field = parser.field(name, "NUMERIC")?;
    Ok(match operator {
        b"<" | b"<=" => range(field, Bound::MIN, bound),
        b">" | b">=" => range(field, bound, Bound::MAX),
        b"==" => range(field, bound, bound),
        _ => Node::Not(Box::new(range(field, bound, bound))),
    })
}

fn bound(parser: &mut Parser, side: &str) -> Result<Bound> {
    let has_parenthesis = parser.tokens.accept("(");
    let bound = signed(parser, side)?;
    Ok(Bound { is_exclusive: has_parenthesis || bound.is_exclusive, ..bound })
}

fn signed(parser: &mut Parser, side: &str) -> Result<Bound> {
    let sign = if parser.tokens.accept("-") { -1.0 } else { 1.0 };
    let next = parser.tokens.peek();
    if next.kind != Kind::Parameter && parse_number(next.text).is_none() {
        return Err(parser.tokens.unexpected());
    }
    let bound = Bound::parse(parser.value()?, side)?;
    Ok(Bound { number: sign * bound.number, ..bound })
}

fn range(field: Option<FieldId>, min: Bound, max: Bound) -> Node {
    // These can't overflow, because the outermost orders belong to NaNs.
    let first = number_order(min.number) + u64::from(min.is_exclusive);
    let last = number_order(max.number) - u64::from(max.is_exclusive);
    match field {
        Some(field) if first <= last => Node::Range { field, orders: first..=last },
        _ => Node::Nothing,
    }
}

fn circle(field: Option<FieldId>, center: Option<Point>, radius: f64, unit: &[u8]) -> Result<Node> {
    let meters = by_name(&METERS_PER_UNIT, unit).ok_or_else(|| Error::invalid("Invalid GeoFilter unit"))?;
    let center = center.ok_or_else(|| Error::invalid("Invalid GeoFilter lat/lon"))?;
    if radius <= 0.0 {
        return Err(Error::invalid("Invalid GeoFilter radius"));
    }
    let circle = Circle { center, radius_m: radius * meters };
    Ok(field.map_or(Node::Nothing, |field| Node::Geo { field, circle }))
}
