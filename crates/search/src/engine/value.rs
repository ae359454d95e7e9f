//! The values that queries sort, compute and return.

use std::cmp::Ordering;

use bytes::Bytes;
use pontoon_resp::Reply;

use super::context::Context;
use crate::{Meter, Result, parse_number};

/// The value of each column for one document or group. `None` is a missing value.
pub(super) type Record = Vec<Option<Value>>;

/// Finds the column of a property, or fails if there's none.
pub(super) type Resolve<'a> = &'a mut dyn FnMut(&[u8]) -> Result<usize>;

/// A value, together with the way it's printed. Values are compared by their [`View`].
#[derive(Debug, Clone)]
pub(super) enum Value {
    Null,
    /// A computed number, which is printed with 12 significant digits unless it's an integer.
    Computed(f64),
    /// A number from a document, which is printed with all of its digits.
    Stored(f64),
    Text(Bytes),
    List(Vec<Value>),
    /// A value that is printed as this text, such as the first of a JSON path's matches.
    PrintedAs(Box<Value>, Bytes),
}

/// The meaning of a [`Value`].
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum View<'a> {
    Null,
    Number(Ordered),
    Text(&'a [u8]),
    List(&'a [Value]),
}

impl Value {
    /// Approximate memory of a value, apart from its contents.
    pub(super) const BYTES: usize = 64;

    /// Copies text, so that a short value never keeps a long buffer alive.
    pub(super) fn text(text: &[u8]) -> Value {
        Value::Text(Bytes::copy_from_slice(text))
    }

    pub(super) fn boolean(truth: bool) -> Value {
        Value::Computed(truth.into())
    }

    pub(super) fn integer(integer: i64) -> Value {
        let rounded = Value::Stored(integer as f64);
        if integer.unsigned_abs() <= 1 << f64::MANTISSA_DIGITS {
            return rounded;
        }
        Value::PrintedAs(Box::new(rounded), integer.to_string().into())
    }

    pub(super) fn view(&self) -> View<'_> {
        match self {
            Value::Null => View::Null,
            Value::Computed(number) | Value::Stored(number) => View::Number(Ordered(*number)),
            Value::Text(text) => View::Text(text),
            Value::List(values) => View::List(values),
            Value::PrintedAs(value, _) => value.view(),
        }
    }

    /// Pays for a later call of [`Value::to_number`].
    #[inline]
    pub(super) fn pay_for_number(&self, context: &mut Context) -> Result<()> {
        if let View::Text(text) = self.view() { context.spend_on_floats(text) } else { Ok(()) }
    }

    /// Converts the value. The caller must [pay](Value::pay_for_number) first.
    pub(super) fn to_number(&self) -> Option<f64> {
        match self.view() {
            View::Number(number) => Some(number.0),
            View::Text(text) => parse_number(text),
            View::Null | View::List(_) => None,
        }
    }

    pub(super) fn to_text(&self) -> Option<Bytes> {
        match self {
            Value::Computed(number) => Some(format_number(*number, Some(12)).into()),
            Value::Stored(number) => Some(format_number(*number, None).into()),
            Value::Text(text) => Some(text.clone()),
            Value::PrintedAs(value, _) => value.to_text(),
            Value::Null | Value::List(_) => None,
        }
    }

    pub(super) fn is_true(&self) -> bool {
        match self.view() {
            View::Null => false,
            View::Number(number) => number.0 != 0.0,
            View::Text(text) => !text.is_empty(),
            View::List(values) => !values.is_empty(),
        }
    }

    /// Approximate memory, which is the same on every platform.
    pub(super) fn bytes(&self) -> usize {
        let contents = match self {
            Value::Null | Value::Computed(_) | Value::Stored(_) => 0,
            Value::Text(text) => text.len(),
            Value::List(values) => values.iter().map(Value::bytes).sum(),
            Value::PrintedAs(value, text) => value.bytes() + text.len(),
        };
        Value::BYTES + contents
    }

    pub(super) fn into_reply(self) -> Reply {
        match self {
            Value::Text(text) | Value::PrintedAs(_, text) => Reply::Bytes(text),
            Value::List(values) => Reply::Array(values.into_iter().map(Value::into_reply).collect()),
            other => other.to_text().map_or(Reply::Nil, Reply::Bytes),
        }
    }
}

/// Copies the value of a column into temporary memory.
pub(super) fn copy_value(context: &mut Context, record: &Record, column: usize) -> Result<Option<Value>> {
    let value = record.get(column).and_then(Option::as_ref);
    context.hold_temporary(value.map_or(Value::BYTES, Value::bytes))?;
    Ok(value.cloned())
}

pub(super) fn record_bytes(record: &[Option<Value>]) -> usize {
    record.iter().map(|value| value.as_ref().map_or(Value::BYTES, Value::bytes)).sum()
}

/// Prints integers in full, and other numbers like C's `%g`: with this many significant digits, or
/// with as many as it takes to read the same number back.
fn format_number(number: f64, digits: Option<usize>) -> String {
    if number as i64 as f64 == number && number < i64::MAX as f64 {
        return (number as i64).to_string();
    }
    let scientific = match digits {
        Some(digits) => format!("{number:.*e}", digits - 1),
        None => format!("{number:e}"),
    };
    // Only NaN and the infinities have no exponent.
    let Some((mantissa, exponent)) = scientific.split_once('e') else {
        return scientific.to_ascii_lowercase();
    };
    let exponent: i32 = exponent.parse().unwrap_or_default();
    if (-4..digits.unwrap_or(17) as i32).contains(&exponent) {
        return scientific.parse().unwrap_or(number).to_string();
    }
    format!("{}e{exponent:+03}", mantissa.trim_end_matches('0').trim_end_matches('.'))
}

/// A number with a total order. All NaNs are equal and come last, because their bits vary by CPU.
#[derive(Clone, Copy)]
pub(super) struct Ordered(pub(super) f64);

impl Ord for Ordered {
    fn cmp(&self, other: &Self) -> Ordering {
        self.0.partial_cmp(&other.0).unwrap_or_else(|| self.0.is_nan().cmp(&other.0.is_nan()))
    }
}

impl Ord for Value {
    fn cmp(&self, other: &Self) -> Ordering {
        self.view().cmp(&other.view())
    }
}

macro_rules! compare_by_ord {
    ($($type:ty),*) => {$(
        impl PartialOrd for $type {
            fn partial_cmp(&self, other: &Self) -> Option<Ordering> {
                Some(self.cmp(other))
            }
        }

        impl PartialEq for $type {
            fn eq(&self, other: &Self) -> bool {
                self.cmp(other).is_eq()
            }
        }

        impl Eq for $type {}
    )*};
}

compare_by_ord!(Ordered, Value);
