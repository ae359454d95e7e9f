//! The functions that expressions can call. String functions work on bytes, as in Redis.

use super::{
    context::Context,
    value::{Value, View},
};
use crate::{Error, Meter, Result, geo::Point};

const DAY_S: u64 = 86_400;
/// The start of the year 10000, in Unix seconds.
const TIME_END: f64 = 253_402_300_800.0;

#[derive(Clone, Copy)]
pub(super) enum Function {
    Not,
    /// Gives NaN for an argument that isn't a number.
    Math(fn(f64) -> f64),
    /// Takes Unix seconds, and gives null for anything else.
    Time(fn(u64) -> u64),
    /// Gives null for an argument that isn't a string.
    Case(fn(&[u8]) -> Vec<u8>),
    /// Gets as many arguments as [`Function::find`] allows.
    Other(fn(&mut Context, &[Value]) -> Result<Value>),
}

impl Function {
    /// Finds a function by its lowercase name and its number of arguments.
    pub(super) fn find(name: &str, arguments: usize) -> Result<Function> {
        use Function::{Case, Math, Other, Time};
        Ok(match (name, arguments) {
            ("abs", 1) => Math(libm::fabs),
            ("ceil", 1) => Math(libm::ceil),
            ("floor", 1) => Math(libm::floor),
            ("exp", 1) => Math(libm::exp),
            ("log", 1) => Math(libm::log),
            ("log2", 1) => Math(libm::log2),
            ("sqrt", 1) => Math(libm::sqrt),
            ("minute", 1) => Time(|time| time - time % 60),
            ("hour", 1) => Time(|time| time - time % 3600),
            ("day", 1) => Time(|time| time - time % DAY_S),
            ("month", 1) => Time(|time| (time / DAY_S - Date::at(time).day_of_month) * DAY_S),
            ("dayofweek", 1) => Time(|time| (time / DAY_S + 4) % 7),
            ("dayofmonth", 1) => Time(|time| Date::at(time).day_of_month + 1),
            ("dayofyear", 1) => Time(|time| Date::at(time).day_of_year),
            ("monthofyear", 1) => Time(|time| Date::at(time).month),
            ("year", 1) => Time(|time| Date::at(time).year),
            ("lower", 1) => Case(<[u8]>::to_ascii_lowercase),
            ("upper", 1) => Case(<[u8]>::to_ascii_uppercase),
            ("to_number", 1) => Other(|_, values| number(&values[0]).map(Value::Computed)),
            ("to_str", 1) => Other(|_, values| Ok(Value::Text(values[0].to_text().unwrap_or_default()))),
            ("strlen", 1) => Other(|_, values| Ok(Value::Computed(text(&values[0])?.len() as f64))),
            ("startswith", 2) => {
                Other(|_, values| Ok(Value::boolean(text(&values[0])?.starts_with(text(&values[1])?))))
            }
            ("contains", 2) => Other(contains),
            ("substr", 3) => Other(substring),
            ("format", 1..) => Other(format),
            ("split", 1..=3) => Other(split),
            ("geodistance", 2..=4) => Other(geo_distance),
            _ => {
                return Err(Error::unsupported(format_args!(
                    "the function '{name}' with {arguments} argument(s)"
                )));
            }
        })
    }

    pub(super) fn call(self, context: &mut Context, values: &[Value]) -> Result<Value> {
        // Formatting a number is the slowest thing that can happen to a short argument.
        context.spend(8 * values.len() as u64)?;
        values.iter().try_for_each(|value| value.pay_for_number(context))?;
        let first = &values[0];
        let result = match self {
            Function::Not => Value::boolean(!first.is_true()),
            Function::Math(compute) => Value::Computed(first.to_number().map_or(f64::NAN, compute)),
            Function::Time(compute) => match first.to_number() {
                Some(time @ 0.0..TIME_END) => Value::Computed(compute(time as u64) as f64),
                _ => Value::Null,
            },
            Function::Case(convert) => {
                text(first).map_or(Value::Null, |text| Value::Text(convert(text).into()))
            }
            Function::Other(compute) => compute(context, values)?,
        };
        context.hold_temporary(result.bytes())?;
        Ok(result)
    }
}

pub(super) fn number(value: &Value) -> Result<f64> {
    value.to_number().ok_or_else(|| Error::invalid("Could not convert value to a number"))
}

fn text(value: &Value) -> Result<&[u8]> {
    match value.view() {
        View::Text(text) => Ok(text),
        _ => Err(Error::invalid("Invalid type for a string function: convert the value with to_str")),
    }
}

/// Counts occurrences, including those that overlap.
fn contains(context: &mut Context, values: &[Value]) -> Result<Value> {
    let haystack = text(&values[0])?;
    let needle = text(&values[1])?;
    let mut count = 0.0;
    for start in 0..=haystack.len() {
        // Charging in small parts lets a read be interrupted.
        if start % 16 == 0 {
            context.spend_on_bytes(64 + needle.len())?;
        }
        count += f64::from(haystack[start..].starts_with(needle));
    }
    Ok(Value::Computed(count))
}

/// Takes an offset and a length, which count from the end if they're negative.
fn substring(_: &mut Context, values: &[Value]) -> Result<Value> {
    let position = |value: &Value, len: usize| {
        number(value)
            .map(|at| len.min(if at <= -1.0 { len.saturating_sub(-at as usize) } else { at as usize }))
    };
    let whole = text(&values[0])?;
    let rest = &whole[position(&values[1], whole.len())?..];
    Ok(Value::text(&rest[..position(&values[2], rest.len())?]))
}

fn format(_: &mut Context, values: &[Value]) -> Result<Value> {
    let mut template = text(&values[0])?.iter();
    let mut arguments = values[1..].iter();
    let mut out = Vec::new();
    while let Some(&byte) = template.next() {
        if byte != b'%' {
            out.push(byte);
            continue;
        }
        match template.next() {
            Some(b'%') => out.push(b'%'),
            Some(b's') => {
                let value =
                    arguments.next().ok_or_else(|| Error::invalid("Not enough arguments for format"))?;
                out.extend_from_slice(value.to_text().as_deref().unwrap_or(b"(null)"));
            }
            _ => return Err(Error::invalid("Unknown format specifier passed")),
        }
    }
    Ok(Value::Text(out.into_boxed_slice().into()))
}

/// Splits at any byte of the second argument, and trims those of the third. Drops empty parts.
fn split(context: &mut Context, values: &[Value]) -> Result<Value> {
    let byte_set = |bytes: &[u8]| {
        let mut set = [false; 256];
        for byte in bytes {
            set[usize::from(*byte)] = true;
        }
        move |byte: &u8| set[usize::from(*byte)]
    };
    let is_separator = byte_set(values.get(1).map_or(Ok(&b","[..]), text)?);
    let is_trimmed = byte_set(values.get(2).map_or(Ok(&b" "[..]), text)?);
    let is_kept = |byte: &u8| !is_trimmed(byte);
    let mut parts = Vec::new();
    for part in text(&values[0])?.split(is_separator) {
        if let Some((first, last)) = part.iter().position(is_kept).zip(part.iter().rposition(is_kept)) {
            context.hold_temporary(Value::BYTES)?;
            parts.push(Value::text(&part[first..=last]));
        }
    }
    Ok(Value::List(parts))
}

/// Returns meters, rounded to centimeters. Each point is either a string or two numbers.
fn geo_distance(_: &mut Context, values: &[Value]) -> Result<Value> {
    let mut values = values.iter();
    let mut point = || {
        let first = values.next()?;
        match first.to_number() {
            Some(longitude) => Point::new(longitude, values.next()?.to_number()?),
            None => Point::parse(text(first).ok()?),
        }
    };
    match (point(), point(), values.next()) {
        (Some(from), Some(to), None) => Ok(Value::Computed(libm::round(from.distance(to) * 100.0) / 100.0)),
        _ => Err(Error::invalid("Invalid geo string")),
    }
}

/// A date in UTC. Months and days count from 0.
struct Date {
    year: u64,
    month: u64,
    day_of_month: u64,
    day_of_year: u64,
}

impl Date {
    fn at(time: u64) -> Date {
        let days_before = |year: u64| 365 * year + (year - 1) / 4 - (year - 1) / 100 + (year - 1) / 400;
        let day = days_before(1970) + time / DAY_S;
        let mut year = day / 365;
        while days_before(year) > day {
            year -= 1;
        }
        let february = 28 + days_before(year + 1) - days_before(year) - 365;
        let day_of_year = day - days_before(year);
        let mut date = Date { year, month: 0, day_of_month: day_of_year, day_of_year };
        for days in [31, february, 31, 30, 31, 30, 31, 31, 30, 31, 30] {
            if date.day_of_month < days {
                break;
            }
            date.day_of_month -= days;
            date.month += 1;
        }
        date
    }
}
