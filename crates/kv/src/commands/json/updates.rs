//! The commands that change values of one type: booleans, numbers, strings or arrays.

use std::ops::Range;

use bytes::Bytes;

use super::{
    EXPECTED_STRING, NO_ARRAY, NO_KEY,
    reads::nested,
    rewrite::{check_depth, rewrite},
    writes::open,
};
use crate::{
    Call, CommandError, Failure, Reply,
    exec::{
        call::{OpenKey, Origin},
        json::{
            excerpt::{Excerpt, replace, save},
            meter::Meter,
            place::{ALL_CHILDREN, END, Need, Place},
        },
    },
    redis::{
        argv::integer,
        json::{
            Node, Number, Type, depth, enclose,
            path::{Path, position, positions},
            unquote,
        },
    },
};

/// The new text of a value if it changes, and the result for the client.
type Updated<T> = Result<(Option<Vec<u8>>, T), Failure>;

struct Results<T> {
    /// The result for each match. `None`: it has another type.
    all: Vec<Option<T>>,
    is_legacy: bool,
}

impl Results<Reply> {
    /// `error` is for a legacy path without a match of the right type.
    fn reply(self, error: CommandError) -> Result<Reply, Failure> {
        match self.is_legacy {
            true => Ok(self.all.into_iter().flatten().next_back().ok_or(error)?),
            false => {
                Ok(Reply::Array(self.all.into_iter().map(|reply| reply.unwrap_or(Reply::Nil)).collect()))
            }
        }
    }
}

/// Changes all matches of one type, in the document of the first argument.
fn update<T: Clone>(
    call: &mut Call,
    path: Option<&Bytes>,
    only: Type,
    need: Need,
    change: &dyn Fn(&mut Meter, Node) -> Updated<T>,
) -> Result<Results<T>, Failure> {
    let meter = &mut Meter::new(call);
    let path = meter.path(path)?;
    let (opened, place) = locate(meter, &path, need)?;
    update_at(meter, opened, place, &path, only, change)
}

fn locate<'a>(
    meter: &mut Meter<'_, 'a, '_>,
    path: &Path,
    need: Need,
) -> Result<(OpenKey<'a>, Place), Failure> {
    let key = &meter.call.args()[0];
    let (opened, document) = open(meter.call, key)?;
    if !document.exists() {
        return Err(NO_KEY.into());
    }
    Ok((opened, Place::find(meter, document, path, need)?))
}

fn update_at<T: Clone>(
    meter: &mut Meter,
    opened: OpenKey,
    place: Place,
    path: &Path,
    only: Type,
    change: &dyn Fn(&mut Meter, Node) -> Updated<T>,
) -> Result<Results<T>, Failure> {
    let excerpt = Excerpt::at(meter, place)?;
    let matches = excerpt.search(meter, &path.steps)?;
    meter.call.reserve(0, matches.len())?;
    let mut all = vec![None; matches.len()];
    let text = rewrite(meter, &excerpt.text, &matches, |meter, number, old| {
        if old.kind() != only {
            return Ok(None);
        }
        let (new, result) = change(meter, old)?;
        all[number] = Some(result);
        Ok(new)
    })?;
    if let Some(text) = text {
        excerpt.save(meter, opened, text)?;
    }
    Ok(Results { all, is_legacy: path.is_legacy })
}

pub(super) fn toggle(call: &mut Call) -> Result<Reply, Failure> {
    let path = &call.args()[1];
    let results = update(call, Some(path), Type::Boolean, END, &|_, old| {
        let (new, bit) = if old.text() == b"true" { ("false", 0) } else { ("true", 1) };
        Ok((
            Some(new.into()),
            if Path::is_legacy(path) { Reply::Bytes(new.into()) } else { Reply::Integer(bit) },
        ))
    });
    results?.reply(CommandError::new("ERR Path does not exist or not a bool"))
}

pub(super) fn numincrby(call: &mut Call) -> Result<Reply, Failure> {
    calculate(call, i64::checked_add, |old, operand| old + operand)
}

pub(super) fn nummultby(call: &mut Call) -> Result<Reply, Failure> {
    calculate(call, i64::checked_mul, |old, operand| old * operand)
}

pub(super) fn numpowby(call: &mut Call) -> Result<Reply, Failure> {
    calculate(call, |old, operand| old.checked_pow(operand.try_into().ok()?), libm::pow)
}

/// Executes `key path number`. The reply is JSON in RESP2, and an array of numbers in RESP3.
fn calculate(
    call: &mut Call,
    on_integers: fn(i64, i64) -> Option<i64>,
    on_floats: fn(f64, f64) -> f64,
) -> Result<Reply, Failure> {
    const NO_NUMBER: CommandError =
        CommandError::new("ERR Path does not exist or does not contains a number");
    const OVERFLOW: CommandError = CommandError::new("ERR numeric overflow");
    const INFINITE: CommandError = CommandError::new("ERR result is not a number");
    let args = call.args();
    let operand = Node::new(&Meter::new(call).value(&args[2])?).number();
    let Results { all, is_legacy } = update(call, args.get(1), Type::Number, END, &|_, old| {
        let (old, operand) = old.number().zip(operand).ok_or(CommandError::new("ERR bad input number"))?;
        let new = match old.to_i64().zip(operand.to_i64()) {
            Some((old, operand)) => Number::Integer(on_integers(old, operand).ok_or(OVERFLOW)?.into()),
            None => Number::Float(on_floats(old.to_f64(), operand.to_f64())),
        };
        let mut text = Vec::new();
        new.write(&mut text);
        if new.to_f64().is_finite() { Ok((Some(text.clone()), text)) } else { Err(INFINITE.into()) }
    })?;
    let texts = all.iter().map(|text| text.as_deref().unwrap_or(b"null"));
    let resp2 = match all.iter().flatten().next_back() {
        _ if !is_legacy => call.text(enclose(b'[', texts.clone()).into())?,
        Some(last) => call.text(last.clone().into())?,
        None => NO_NUMBER.into(),
    };
    let meter = &mut Meter::new(call);
    let resp3 = texts.map(|text| nested(meter, Node::new(text))).collect::<Result<_, _>>()?;
    Ok(Reply::ByProtocol([resp2, Reply::Array(resp3)].into()))
}

/// `JSON.STRAPPEND key [path] string`
pub(super) fn strappend(call: &mut Call) -> Result<Reply, Failure> {
    let args = call.args();
    let (path, more) = args.get(2).map_or((None, &args[1]), |more| (args.get(1), more));
    let more = Meter::new(call).value(more)?;
    let results = update(call, path, Type::String, END, &|_, old| {
        let new = [b"\"", old.inside(), more.strip_prefix(b"\"").ok_or(EXPECTED_STRING)?].concat();
        let len = unquote(&new).len();
        Ok((Some(new), Reply::length(len as u64)))
    });
    results?.reply(CommandError::new("ERR Path does not exist or not a string"))
}

pub(super) fn arrappend(call: &mut Call) -> Result<Reply, Failure> {
    insert(call, &call.args()[2..], &Some)
}

pub(super) fn arrinsert(call: &mut Call) -> Result<Reply, Failure> {
    let index = integer(&call.args()[2])?;
    insert(call, &call.args()[3..], &|len| position(index, len).filter(|at| *at <= len))
}

/// `place` returns the position of the new values in an array of some length.
fn insert(
    call: &mut Call,
    values: &[Bytes],
    place: &dyn Fn(usize) -> Option<usize>,
) -> Result<Reply, Failure> {
    let meter = &mut Meter::new(call);
    let new = enclose(b'[', values.iter().map(|value| meter.value(value)).collect::<Result<Vec<_>, _>>()?);
    let levels = depth(&new);
    let window = |len| place(len).map_or(0..0, |at| at..at);
    let results = update(call, call.args().get(1), Type::Array, Need::Children(&window), &|_, old| {
        check_depth(old, levels)?;
        let len = old.len();
        let at = place(len).ok_or(CommandError::new("ERR index out of bounds"))?;
        let [before, _, after] = if at == len { [old.inside(), &[], &[]] } else { split(old, at..at) };
        let text = enclose(b'[', [before, Node::new(&new).inside(), after]);
        Ok((Some(text), Reply::length((len + values.len()) as u64)))
    });
    results?.reply(NO_ARRAY)
}

/// `JSON.ARRPOP key [path [index]]`. An index beyond an end stands for the element at that end.
pub(super) fn arrpop(call: &mut Call) -> Result<Reply, Failure> {
    let index = call.args().get(2).map_or(Ok(-1), |index| integer(index))?;
    let window = |len| {
        let end = end_after(index, len);
        end.saturating_sub(1)..end
    };
    let results = update(call, call.args().get(1), Type::Array, Need::Children(&window), &|meter, old| {
        Ok(match split(old, window(old.len())) {
            [_, [], _] => (None, Reply::Nil),
            [before, element, after] => {
                (Some(enclose(b'[', [before, after])), meter.call.text(Bytes::copy_from_slice(element))?)
            }
        })
    });
    results?.reply(NO_ARRAY)
}

/// `JSON.ARRTRIM key path first last`
pub(super) fn arrtrim(call: &mut Call) -> Result<Reply, Failure> {
    let (first, last) = (integer(&call.args()[2])?, integer(&call.args()[3])?);
    let kept = |len| positions(&(first..end_after(last, len) as i64), len);
    let args = call.args();
    let meter = &mut Meter::new(call);
    let path = meter.path(args.get(1))?;
    let (opened, place) = locate(meter, &path, ALL_CHILDREN)?;
    if place.target(&path) == Some(Type::Array) {
        let kept = kept(place.document.len());
        let mut document = place.document;
        if kept.is_empty() {
            replace(call, opened, document, "[]".into(), Origin::Usual)?;
        } else {
            document.remove(call, kept.end..document.len())?;
            document.remove(call, 0..kept.start)?;
            save(call, opened, document)?;
        }
        let all = vec![Some(Reply::length(kept.len() as u64))];
        return Results { all, is_legacy: path.is_legacy }.reply(NO_ARRAY);
    }
    let results = update_at(meter, opened, place, &path, Type::Array, &|_, old| {
        let kept = kept(old.len());
        Ok((Some(enclose(b'[', [split(old, kept.clone())[1]])), Reply::length(kept.len() as u64)))
    });
    results?.reply(NO_ARRAY)
}

/// The position after the element that is nearest to an index.
fn end_after(index: i64, len: usize) -> usize {
    len.min(position(index, len).unwrap_or(0) + 1)
}

/// Splits an array's text into the elements before, inside and after `range`.
fn split(array: Node<'_>, range: Range<usize>) -> [&[u8]; 3] {
    let mut spans: [Option<Range<usize>>; 3] = Default::default();
    for (element, at) in array.children().zip(array.omitted.0..) {
        let span = &mut spans[usize::from(at >= range.start) + usize::from(at >= range.end)];
        span.get_or_insert(element.start() - array.start()..0).end = element.end() - array.start();
    }
    spans.map(|span| &array.text()[span.unwrap_or_default()])
}
