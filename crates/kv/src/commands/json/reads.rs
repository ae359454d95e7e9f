//! Read-only JSON commands.

use std::{collections::BTreeSet, iter};

use bytes::Bytes;
use pontoon_lua::REPLY_DEPTH_MAX;

use super::{EXPECTED_STRING, NO_ARRAY, NO_KEY};
use crate::{
    Call, CommandError, Failure, FixedLimit, Reply,
    data::{
        collection::{Document, Kind},
        record::Value,
    },
    exec::json::{
        excerpt::Excerpt,
        meter::Meter,
        place::{ALL_CHILDREN, END, Need},
        search::are_same,
    },
    redis::{
        argv::{Word, integer},
        json::{
            Node, Number, Type,
            path::{Path, positions},
            quote, unquote,
        },
    },
};

const NO_PATH: CommandError = CommandError::new("ERR Path does not exist");
const NO_OBJECT: CommandError = CommandError::new("ERR Path does not exist or not an object");
const EXPECTED_ARRAY: CommandError = CommandError::new("WRONGTYPE wrong type of path value - expected array");
const EXPECTED_OBJECT: CommandError =
    CommandError::new("WRONGTYPE wrong type of path value - expected object");

/// Per-command behavior of the commands that report a property of each match.
struct Rules<'n> {
    /// The expected type, and the error returned when a legacy path matches a different type.
    only: Option<(Type, CommandError)>,
    /// The reply if the key is missing.
    no_key: Result<Reply, CommandError>,
    legacy_no_key: Result<Reply, CommandError>,
    legacy_no_match: Result<Reply, CommandError>,
    need: Need<'n>,
}

const NIL: Result<Reply, CommandError> = Ok(Reply::Nil);
const USUAL: Rules =
    Rules { only: None, no_key: Err(NO_KEY), legacy_no_key: NIL, legacy_no_match: Err(NO_PATH), need: END };

/// Executes `key [path]`.
fn describe(
    call: &mut Call,
    args: &[Bytes],
    rules: Rules,
    answer: &dyn Fn(&mut Meter, Node) -> Result<Reply, Failure>,
) -> Result<Reply, Failure> {
    let meter = &mut Meter::new(call);
    let path = meter.path(args.get(1))?;
    let document = meter.call.document(&args[0])?;
    if !document.exists() {
        return Ok(if path.is_legacy { rules.legacy_no_key } else { rules.no_key }?);
    }
    let excerpt = Excerpt::load(meter, document, &path, rules.need)?;
    let mut replies = excerpt.search(meter, &path.steps)?.into_iter().map(|node| {
        meter.call.reserve(0, 1)?;
        match rules.only.as_ref().filter(|(only, _)| *only != node.kind()) {
            Some((_, error)) if path.is_legacy => Err(error.clone().into()),
            Some(_) => Ok(Reply::Nil),
            None => meter.work(node.text().len()).and_then(|()| answer(meter, node)),
        }
    });
    match path.is_legacy {
        true => replies.next().unwrap_or_else(|| Ok(rules.legacy_no_match?)),
        false => replies.collect::<Result<_, _>>().map(Reply::Array),
    }
}

pub(super) fn type_of(call: &mut Call) -> Result<Reply, Failure> {
    let rules = Rules { no_key: NIL, legacy_no_match: NIL, ..USUAL };
    let reply = describe(call, call.args(), rules, &|meter, node| {
        meter.call.text(Bytes::from(match node.kind() {
            Type::Null => "null",
            Type::Boolean => "boolean",
            Type::Number if matches!(node.number(), Some(Number::Integer(_))) => "integer",
            Type::Number => "number",
            Type::String => "string",
            Type::Array => "array",
            Type::Object => "object",
        }))
    })?;
    Ok(Reply::ByProtocol([reply.clone(), Reply::Array(vec![reply])].into()))
}

pub(super) fn strlen(call: &mut Call) -> Result<Reply, Failure> {
    let rules = Rules { only: Some((Type::String, EXPECTED_STRING)), ..USUAL };
    describe(call, call.args(), rules, &|_, node| Ok(Reply::length(unquote(node.text()).len() as u64)))
}

pub(super) fn arrlen(call: &mut Call) -> Result<Reply, Failure> {
    let rules = Rules { only: Some((Type::Array, NO_ARRAY)), ..USUAL };
    describe(call, call.args(), rules, &|_, node| Ok(Reply::length(node.len() as u64)))
}

pub(super) fn objlen(call: &mut Call) -> Result<Reply, Failure> {
    let only = Some((Type::Object, EXPECTED_OBJECT));
    let rules = Rules { only, no_key: Err(NO_OBJECT), legacy_no_match: NIL, ..USUAL };
    describe(call, call.args(), rules, &|_, node| Ok(Reply::length(node.len() as u64)))
}

pub(super) fn objkeys(call: &mut Call) -> Result<Reply, Failure> {
    let only = Some((Type::Object, NO_OBJECT));
    let rules = Rules { only, legacy_no_match: NIL, need: Need::Names, ..USUAL };
    describe(call, call.args(), rules, &|meter, node| {
        node.children().map(|member| string(meter, member.name())).collect::<Result<_, _>>().map(Reply::Array)
    })
}

/// `JSON.ARRINDEX key path value [start [end]]`. `end` is exclusive, and 0 means unbounded.
pub(super) fn arrindex(call: &mut Call) -> Result<Reply, Failure> {
    let args = call.args();
    let wanted = Meter::new(call).value(&args[2])?;
    let (start, end) = match &args[3..] {
        [] => (0, 0),
        [start] => (integer(start)?, 0),
        [start, end] => (integer(start)?, integer(end)?),
        _ => return Err(call.spec().arity_error().into()),
    };
    let only = Some((Type::Array, EXPECTED_ARRAY));
    let range = |len| positions(&(start.min(len as i64 - 1)..if end == 0 { i64::MAX } else { end }), len);
    let need = if call.rules().nested_json { Need::Children(&range) } else { ALL_CHILDREN };
    let rules = Rules { only, no_key: Err(NO_PATH), legacy_no_key: Err(NO_PATH), need, ..USUAL };
    describe(call, call.args(), rules, &|meter, node| {
        let range = range(node.len());
        for (element, at) in node.children().skip(range.start.saturating_sub(node.omitted.0)).zip(range) {
            if are_same(meter, element, Node::new(&wanted))? {
                return Ok(Reply::length(at as u64));
            }
        }
        Ok(Reply::Integer(-1))
    })
}

pub(super) fn memory(call: &mut Call) -> Result<Reply, Failure> {
    let no_key = Ok(Reply::Array(Vec::new()));
    let legacy_no_key = Ok(Reply::Integer(0));
    let rules = Rules { no_key, legacy_no_key, need: ALL_CHILDREN, ..USUAL };
    describe(call, &call.args()[1..], rules, &|_, node| Ok(Reply::length(node.text().len() as u64)))
}

pub(super) fn resp(call: &mut Call) -> Result<Reply, Failure> {
    let rules = Rules { no_key: NIL, need: ALL_CHILDREN, ..USUAL };
    describe(call, call.args(), rules, &|meter, node| nested(meter, Node::new(node.text())))
}

/// Returns a value in the form of `JSON.RESP`.
pub(super) fn nested(meter: &mut Meter, node: Node) -> Result<Reply, Failure> {
    meter.work(node.text().len())?;
    meter.call.reserve(0, 1 + usize::from(node.is_container()))?;
    Ok(match (node.kind(), node.number()) {
        (_, Some(number)) => number.to_i64().map_or(Reply::Double(number.to_f64().into()), Reply::Integer),
        (Type::Null | Type::Number, _) => Reply::Nil,
        (Type::Boolean, _) => Reply::Status(if node.text() == b"true" { "true" } else { "false" }.into()),
        (Type::String, _) => string(meter, node.text())?,
        // Any read may be a part of a request whose reply a session records.
        _ if node.depth >= REPLY_DEPTH_MAX => {
            return Err(FixedLimit::ReplyDepth
                .error("ERR replies are limited to 120 nesting levels: use JSON.GET")
                .into());
        }
        (kind, _) => {
            let mut parts = vec![Reply::Status(if kind == Type::Array { "[" } else { "{" }.into())];
            for child in node.children() {
                if kind == Type::Object {
                    parts.push(string(meter, child.name())?);
                }
                parts.push(nested(meter, child)?);
            }
            Reply::Array(parts)
        }
    })
}

fn string(meter: &mut Meter, quoted: &[u8]) -> Result<Reply, Failure> {
    meter.work(0)?;
    meter.call.text(unquote(quoted).into_owned().into())
}

/// `JSON.GET key [INDENT text] [NEWLINE text] [SPACE text] [path ...]`
pub(super) fn get(call: &mut Call) -> Result<Reply, Failure> {
    let mut layout = Layout::default();
    let mut paths = Vec::new();
    let mut words = call.args()[1..].iter();
    while let Some(word) = words.next() {
        let mut value = || words.next().ok_or_else(|| call.spec().arity_error());
        match &*Word::new(word) {
            "indent" => layout.indent = value()?,
            "newline" => layout.newline = value()?,
            "space" => layout.space = value()?,
            "noescape" => {}
            "format" => return Err(CommandError::new("ERR the FORMAT option is not supported").into()),
            _ => paths.push(word),
        }
    }
    let document = call.document(&call.args()[0])?;
    if !document.exists() {
        return Ok(Reply::Nil);
    }
    let meter = &mut Meter::new(call);
    let text = if paths.len() > 1 {
        texts_by_path(meter, &document, &paths)?
    } else {
        let path = meter.path(paths.pop())?;
        text_at(meter, document, &path)?.ok_or(NO_PATH)?
    };
    if layout == Layout::default() {
        return call.text(text.into());
    }
    let mut out = Vec::new();
    layout.put(meter, &mut out, Node::new(&text))?;
    call.text(out.into())
}

pub(super) fn mget(call: &mut Call) -> Result<Reply, Failure> {
    let (path, keys) = call.args().split_last().expect("the arity is checked");
    let meter = &mut Meter::new(call);
    let path = meter.path(Some(path))?;
    let mut replies = Vec::new();
    for key in keys {
        let text = match meter.call.load(key)?.map(|head| head.value) {
            Some(Value::Collection(collection)) if collection.kind == Kind::Json => {
                text_at(meter, meter.call.open_document(&collection)?, &path)?
            }
            _ => None,
        };
        meter.held_bytes = 0;
        meter.call.reserve(text.as_ref().map_or(0, Vec::len), 1)?;
        replies.push(text.map_or(Reply::Nil, |text| Reply::Bytes(text.into())));
    }
    Ok(Reply::Array(replies))
}

/// Returns an array of all matches, or the first match of a legacy path.
fn text_at(meter: &mut Meter, document: Document, path: &Path) -> Result<Option<Vec<u8>>, Failure> {
    let excerpt = Excerpt::load(meter, document, path, ALL_CHILDREN)?;
    if path.is_legacy && path.steps.len() == excerpt.root().depth {
        return Ok(Some(excerpt.text));
    }
    let matches = excerpt.search(meter, &path.steps)?;
    let mut out = Vec::new();
    if path.is_legacy {
        return matches.first().map(|first| meter.extend(&mut out, first.text()).map(|()| out)).transpose();
    }
    meter.extend(&mut out, b"[")?;
    for node in matches {
        meter.extend(&mut out, node.text())?;
        meter.extend(&mut out, b",")?;
    }
    out.pop_if(|last| *last == b',');
    meter.extend(&mut out, b"]").map(|()| Some(out))
}

/// Returns an object with a member for each path. One path with `$` makes all values arrays.
fn texts_by_path(meter: &mut Meter, document: &Document, paths: &[&Bytes]) -> Result<Vec<u8>, Failure> {
    let is_legacy = paths.iter().all(|path| Path::is_legacy(path));
    let mut out = Vec::new();
    let mut seen = BTreeSet::new();
    for name in paths.iter().filter(|path| seen.insert(**path)) {
        let path = Path { is_legacy, ..meter.path(Some(name))? };
        let text = text_at(meter, document.clone(), &path)?.ok_or(NO_PATH)?;
        let before: &[u8] = if out.is_empty() { b"{" } else { b"," };
        for part in [before, &quote(&String::from_utf8_lossy(name)), b":", &text] {
            meter.extend(&mut out, part)?;
        }
        meter.held_bytes = out.capacity();
    }
    meter.extend(&mut out, b"}").map(|()| out)
}

/// The options of `JSON.GET`.
#[derive(Default, PartialEq)]
struct Layout<'a> {
    indent: &'a [u8],
    newline: &'a [u8],
    space: &'a [u8],
}

impl Layout<'_> {
    fn put(&self, meter: &mut Meter, out: &mut Vec<u8>, node: Node) -> Result<(), Failure> {
        let text = node.text();
        meter.work(text.len())?;
        if !node.is_container() || node.inside().is_empty() {
            return meter.extend(out, text);
        }
        for (at, child) in node.children().enumerate() {
            meter.extend(out, if at == 0 { &text[..1] } else { b"," })?;
            self.begin_line(meter, out, child.depth)?;
            if node.kind() == Type::Object {
                [child.name(), b":", self.space].iter().try_for_each(|part| meter.extend(out, part))?;
            }
            self.put(meter, out, child)?;
        }
        self.begin_line(meter, out, node.depth)?;
        meter.extend(out, &text[text.len() - 1..])
    }

    fn begin_line(&self, meter: &mut Meter, out: &mut Vec<u8>, depth: usize) -> Result<(), Failure> {
        meter.work(depth)?;
        meter.extend(out, self.newline)?;
        iter::repeat_n(self.indent, depth).try_for_each(|indent| meter.extend(out, indent))
    }
}
