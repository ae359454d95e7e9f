//! The expressions of `APPLY` and `FILTER`.
//!
//! An expression that needs a missing property has no value, much like `NULL` in SQL. `exists`,
//! `&&`, `||` and `FILTER` treat that as false.

use std::cmp::Ordering;

use winnow::{
    Parser,
    ascii::{digit0, digit1, multispace0},
    combinator::{alt, delimited, eof, opt, preceded, repeat},
    error::EmptyError,
    token::{none_of, one_of, take_while},
};

use super::{
    context::Context,
    functions::{Function, number},
    value::{Record, Resolve, Value, View, copy_value},
};
use crate::{
    Error, Meter, Result,
    analysis::{is_escapable, is_word_byte},
    parse_number, printable,
};

/// Maximum nesting, which bounds the recursion of parsing and evaluation.
const DEPTH_MAX: u32 = 64;

/// Binary operators with their precedence. No symbol follows one of its prefixes.
const OPERATORS: [(&str, u8, Operator); 14] = [
    ("||", 1, Operator::Or),
    ("&&", 2, Operator::And),
    ("==", 3, Operator::Equal),
    ("!=", 3, Operator::NotEqual),
    ("<=", 4, Operator::Order(Ordering::is_le)),
    (">=", 4, Operator::Order(Ordering::is_ge)),
    ("<", 4, Operator::Order(Ordering::is_lt)),
    (">", 4, Operator::Order(Ordering::is_gt)),
    ("+", 5, Operator::Arithmetic(|x, y| x + y)),
    ("-", 5, Operator::Arithmetic(|x, y| x - y)),
    ("*", 6, Operator::Arithmetic(|x, y| x * y)),
    ("/", 6, Operator::Arithmetic(|x, y| x / y)),
    ("%", 6, Operator::Arithmetic(libm::fmod)),
    ("^", POWER, Operator::Arithmetic(libm::pow)),
];
/// The precedence of `^`, the only operator that groups from the right.
const POWER: u8 = 7;
/// The lowest precedence inside the operand of `!`. As in Redis, it negates a whole comparison.
const NEGATED: u8 = 3;

pub(super) enum Expression {
    Literal(Value),
    Column(usize),
    Exists(Box<Expression>),
    Call(Function, Vec<Expression>),
    /// Operations from left to right. A long chain therefore isn't a deep tree.
    Chain(Box<Expression>, Vec<(Operator, Expression)>),
}

#[derive(Clone, Copy)]
pub(super) enum Operator {
    Or,
    And,
    Equal,
    NotEqual,
    Order(fn(Ordering) -> bool),
    Arithmetic(fn(f64, f64) -> f64),
}

impl Expression {
    /// Upper bound for the memory of a parsed expression, per byte of its text.
    pub(super) const BYTES_PER_CHARACTER: usize = 128;

    pub(super) fn parse(text: &[u8], resolve: Resolve) -> Result<Expression> {
        let mut grammar = Grammar { len: text.len(), rest: text, resolve };
        let expression = grammar.chain(0, 0)?;
        grammar.expect(eof)?;
        Ok(expression)
    }

    pub(super) fn evaluate(&self, context: &mut Context, record: &Record) -> Result<Option<Value>> {
        context.spend(2)?;
        match self {
            Expression::Literal(value) => {
                context.spend_on_bytes(value.bytes())?;
                Ok(Some(value.clone()))
            }
            Expression::Column(column) => copy_value(context, record, *column),
            Expression::Exists(operand) => {
                let value = operand.evaluate(context, record)?;
                Ok(Some(Value::boolean(value.is_some_and(|value| value.view() != View::Null))))
            }
            Expression::Call(function, arguments) => {
                let values = arguments.iter().map(|argument| argument.evaluate(context, record));
                let values = values.collect::<Result<Option<Vec<_>>>>()?;
                values.map(|values| function.call(context, &values)).transpose()
            }
            Expression::Chain(first, operations) => {
                let mut left = first.evaluate(context, record)?;
                context.spend(operations.len() as u64)?;
                for (operator, right) in operations {
                    left = operator.apply(context, left, |context| right.evaluate(context, record))?;
                }
                Ok(left)
            }
        }
    }
}

impl Operator {
    fn apply(
        self,
        context: &mut Context,
        left: Option<Value>,
        right: impl FnOnce(&mut Context) -> Result<Option<Value>>,
    ) -> Result<Option<Value>> {
        let is_true = |value: Option<Value>| value.is_some_and(|value| value.is_true());
        let operands = match self {
            Operator::Or => return Ok(Some(Value::boolean(is_true(left) || is_true(right(context)?)))),
            Operator::And => return Ok(Some(Value::boolean(is_true(left) && is_true(right(context)?)))),
            _ => left.zip(right(context)?),
        };
        let Some((left, right)) = operands else { return Ok(None) };
        left.pay_for_number(context)?;
        right.pay_for_number(context)?;
        let is_equal = || compare(&left, &right) == Ok(Some(Ordering::Equal));
        Ok(Some(match self {
            Operator::Arithmetic(compute) => Value::Computed(compute(number(&left)?, number(&right)?)),
            Operator::Order(test) => Value::boolean(compare(&left, &right)?.is_some_and(test)),
            Operator::NotEqual => Value::boolean(!is_equal()),
            _ => Value::boolean(is_equal()),
        }))
    }
}

/// Compares two values, as numbers if either is one. NaN has no order.
fn compare(left: &Value, right: &Value) -> Result<Option<Ordering>> {
    Ok(match (left.view(), right.view()) {
        (View::Number(_), View::Number(_) | View::Text(_)) | (View::Text(_), View::Number(_)) => {
            number(left)?.partial_cmp(&number(right)?)
        }
        (left, right) => Some(left.cmp(&right)),
    })
}

/// A precedence-climbing parser.
struct Grammar<'t, 'r> {
    len: usize,
    rest: &'t [u8],
    resolve: Resolve<'r>,
}

impl<'t> Grammar<'t, '_> {
    /// Parses operands that are joined by operators of at least this precedence.
    fn chain(&mut self, precedence_min: u8, depth: u32) -> Result<Expression> {
        let first = self.operand(depth + 1)?;
        let mut operations = Vec::new();
        while let Some(&(_, precedence, operator)) = OPERATORS
            .iter()
            .find(|(symbol, precedence, _)| *precedence >= precedence_min && self.accept(*symbol).is_some())
        {
            operations.push((operator, self.chain(POWER.min(precedence + 1), depth + 1)?));
        }
        Ok(if operations.is_empty() { first } else { Expression::Chain(Box::new(first), operations) })
    }

    fn operand(&mut self, depth: u32) -> Result<Expression> {
        if depth > DEPTH_MAX {
            return Err(Error::OverLimit(format!(
                "ERR an expression can be nested at most {DEPTH_MAX} deep"
            )));
        }
        if let Some(literal) = self.accept(alt((numeral, string))) {
            return Ok(Expression::Literal(literal));
        }
        if let Some(name) = self.accept(preceded("@", word)) {
            return Ok(Expression::Column((self.resolve)(name)?));
        }
        if self.accept("!").is_some() {
            return Ok(Expression::Call(Function::Not, vec![self.chain(NEGATED, depth)?]));
        }
        if self.accept("-").is_some() {
            return Ok(Expression::Call(Function::Math(|x| -x), vec![self.operand(depth + 1)?]));
        }
        if self.accept("(").is_some() {
            let inner = self.chain(0, depth)?;
            self.expect(")")?;
            return Ok(inner);
        }
        let name = printable(self.expect(word)?).to_ascii_lowercase();
        if name == "null" {
            return Ok(Expression::Literal(Value::Null));
        }
        self.accept("(").ok_or_else(|| Error::invalid(format!("Unknown symbol '{name}'")))?;
        let mut arguments = Vec::new();
        while self.accept(")").is_none() {
            if !arguments.is_empty() {
                self.expect(",")?;
            }
            arguments.push(self.chain(0, depth)?);
        }
        Ok(match (name.as_str(), arguments.len()) {
            ("exists", 1) => Expression::Exists(Box::new(arguments.remove(0))),
            (name, count) => Expression::Call(Function::find(name, count)?, arguments),
        })
    }

    /// Consumes a token if it's next.
    fn accept<T>(&mut self, token: impl Parser<&'t [u8], T, EmptyError>) -> Option<T> {
        preceded(multispace0, opt(token)).parse_next(&mut self.rest).ok().flatten()
    }

    fn expect<T>(&mut self, token: impl Parser<&'t [u8], T, EmptyError>) -> Result<T> {
        self.accept(token).ok_or_else(|| {
            let offset = self.len - self.rest.len();
            Error::invalid(format!("Syntax error at offset {offset} near '{}'", printable(self.rest)))
        })
    }
}

fn word<'t>(input: &mut &'t [u8]) -> Result<&'t [u8], EmptyError> {
    take_while(1.., is_word_byte).parse_next(input)
}

fn numeral(input: &mut &[u8]) -> Result<Value, EmptyError> {
    let sign = || opt(one_of(b"+-"));
    let finite = (digit0, opt((".", digit0)), opt((one_of(b"eE"), sign(), digit1)));
    let digits = (sign(), alt(("inf".void(), finite.void()))).take();
    digits.verify_map(parse_number).map(Value::Computed).parse_next(input)
}

/// Parses a quoted string, in which a backslash escapes punctuation and white space.
fn string(input: &mut &[u8]) -> Result<Value, EmptyError> {
    let quoted = |quote: u8| {
        let escaped = preceded("\\", one_of(is_escapable));
        delimited(quote, repeat(0.., alt((escaped, none_of(quote)))), quote)
    };
    alt((quoted(b'"'), quoted(b'\''))).map(|text: Vec<u8>| Value::Text(text.into())).parse_next(input)
}
