//! The commands that set and remove values of any type.

use bytes::Bytes;

use super::{
    NO_KEY, patch,
    rewrite::{check_depth, outermost, put_merged, remove, rewrite},
};
use crate::{
    Call, CommandError, Failure, Reply,
    data::collection::{Detail, Document, Kind},
    exec::{
        call::{OpenKey, Origin},
        json::{
            excerpt::{Excerpt, replace},
            meter::Meter,
            place::{ALL_CHILDREN, END, Need, Place},
        },
    },
    redis::{
        argv::Word,
        json::{
            Node, Type, depth, enclose,
            path::{Path, Step},
        },
    },
};

#[derive(Clone, Copy, PartialEq, Eq)]
enum Mode {
    Set,
    /// `NX`
    Add,
    /// `XX`
    Replace,
    Merge,
}

pub(super) fn open<'k>(call: &mut Call, key: &'k [u8]) -> Result<(OpenKey<'k>, Document), Failure> {
    let opened = call.open(key)?;
    let document = opened.collection(Kind::Json, |collection| call.open_document(collection))?;
    Ok((opened, document))
}

/// `JSON.SET key path value [NX | XX] [FPHA type]`
pub(super) fn set(call: &mut Call) -> Result<Reply, Failure> {
    let mut mode = Mode::Set;
    let mut options = call.options(3);
    while let Some(option) = options.next() {
        match &*option {
            "nx" if mode == Mode::Set => mode = Mode::Add,
            "xx" if mode == Mode::Set => mode = Mode::Replace,
            // Redis saves memory with narrower floats. Here, they keep all of their digits.
            "fpha" if matches!(&*Word::new(options.value()?), "bf16" | "fp16" | "fp32" | "fp64") => {}
            "fpha" => return Err(CommandError::new("ERR invalid FPHA type").into()),
            _ => return Err(CommandError::SYNTAX.into()),
        }
    }
    put(call, call.args(), mode)
}

pub(super) fn mset(call: &mut Call) -> Result<Reply, Failure> {
    let (triples, []) = call.args().as_chunks::<3>() else { return Err(call.spec().arity_error().into()) };
    triples.iter().try_for_each(|triple| put(call, triple, Mode::Set).map(drop))?;
    Ok(Reply::Ok)
}

pub(super) fn merge(call: &mut Call) -> Result<Reply, Failure> {
    if call.args().len() > 3 { Err(CommandError::SYNTAX.into()) } else { put(call, call.args(), Mode::Merge) }
}

/// Executes `key path value`. Replies with nil if the mode or a missing parent prevents the change.
fn put(call: &mut Call, args: &[Bytes], mode: Mode) -> Result<Reply, Failure> {
    let meter = &mut Meter::new(call);
    let path = meter.path(args.get(1))?;
    let value = meter.value(&args[2])?;
    let (opened, document) = open(meter.call, &args[0])?;
    match (document.exists(), &path.steps[..], mode) {
        (false, _, Mode::Replace) | (true, [], Mode::Add) => return Ok(Reply::Nil),
        (false, [], _) | (true, [], Mode::Set | Mode::Replace) => {
            return replace(meter.call, opened, document, value, Origin::Usual).map(|()| Reply::Ok);
        }
        (false, ..) => return Err(CommandError::new("ERR new objects must be created at the root").into()),
        (true, ..) => {}
    }
    let place =
        Place::find(meter, document, &path, if mode == Mode::Merge { ALL_CHILDREN } else { Need::Nothing })?;
    if mode == Mode::Merge && place.target(&path).is_some() && patch::is_worthwhile(&place.document, &value) {
        return patch::apply(meter, opened, place.document, Node::new(&value)).map(|()| Reply::Ok);
    }
    let excerpt = Excerpt::at(meter, place)?;
    let matches = excerpt.search(meter, &path.steps)?;
    let levels = depth(&value);
    let text = match (mode, matches.is_empty()) {
        (Mode::Replace, _) | (Mode::Set, false) => {
            rewrite(meter, &excerpt.text, &outermost(matches), |_, _, old| {
                check_depth(old, levels)?;
                Ok(Some(value.clone()))
            })?
        }
        (Mode::Merge, false) => rewrite(meter, &excerpt.text, &matches, |meter, _, old| {
            check_depth(old, levels)?;
            let mut merged = Vec::new();
            put_merged(meter, &mut merged, old, Node::new(&value)).map(|()| Some(merged))
        })?,
        _ if !path.is_singular() => return Err(CommandError::new("ERR wrong static path").into()),
        (Mode::Add, false) => None,
        (_, true) => add_member(meter, &excerpt, &path, &value)?,
    };
    text.map_or(Ok(Reply::Nil), |text| excerpt.save(meter, opened, text).map(|()| Reply::Ok))
}

/// Returns the text with a value at a singular path that has no match. `None`: it has no parent.
fn add_member(
    meter: &mut Meter,
    excerpt: &Excerpt,
    path: &Path,
    value: &[u8],
) -> Result<Option<Vec<u8>>, Failure> {
    let [to_parent @ .., Step::Names(names)] = &path.steps[..] else {
        return Err(CommandError::new("ERR array index out of range").into());
    };
    let mut parents = excerpt.search(meter, to_parent)?;
    parents.retain(|parent| parent.kind() == Type::Object);
    rewrite(meter, &excerpt.text, &parents, |_, _, parent| {
        check_depth(parent, 1 + depth(value))?;
        Ok(Some(enclose(b'{', [parent.inside(), &[&names[0][..], b":", value].concat()])))
    })
}

/// `JSON.DEL key [path]`. Removing the root's last element or member deletes the key.
pub(super) fn del(call: &mut Call) -> Result<Reply, Failure> {
    let args = call.args();
    let meter = &mut Meter::new(call);
    let path = meter.path(args.get(1))?;
    let (opened, document) = open(meter.call, &args[0])?;
    if !document.exists() || path.steps.is_empty() {
        return call.remove_as(opened, "json.del").map(|()| Reply::Integer(document.exists().into()));
    }
    let excerpt = Excerpt::load(meter, document, &path, Need::Nothing)?;
    let matches = outermost(excerpt.search(meter, &path.steps)?);
    let count = matches.len() as u64;
    if count > 0 {
        meter.hold(excerpt.text.len())?;
        let text = remove(&excerpt.text, &matches);
        match excerpt.is_whole() && Node::new(&text).inside().is_empty() {
            true => call.remove_as(opened, "json.del")?,
            false => excerpt.save(meter, opened, text)?,
        }
    }
    Ok(Reply::length(count))
}

/// `JSON.CLEAR key [path]`. Counts only the values that change.
pub(super) fn clear(call: &mut Call) -> Result<Reply, Failure> {
    let args = call.args();
    let meter = &mut Meter::new(call);
    let path = meter.path(args.get(1))?;
    let (opened, document) = open(meter.call, &args[0])?;
    if !document.exists() {
        return Err(NO_KEY.into());
    }
    // One child shows that a container isn't empty.
    let mut place = Place::find(meter, document, &path, Need::Children(&|_| 0..1))?;
    if place.target(&path).is_some() {
        place.detail = Detail::Names;
    }
    let excerpt = Excerpt::at(meter, place)?;
    let mut matches = outermost(excerpt.search(meter, &path.steps)?);
    matches.retain(|node| match node.number() {
        Some(number) => number.to_f64() != 0.0,
        None => node.is_container() && !node.inside().is_empty(),
    });
    let count = matches.len() as u64;
    let cleared = |node: Node| match node.kind() {
        Type::Array => "[]",
        Type::Object => "{}",
        _ => "0",
    };
    match rewrite(meter, &excerpt.text, &matches, |_, _, old| Ok(Some(cleared(old).into())))? {
        Some(text) if path.steps.len() == excerpt.root().depth => excerpt.replace(meter, opened, text)?,
        Some(text) => excerpt.save(meter, opened, text)?,
        None => {}
    }
    Ok(Reply::length(count))
}

/// Creates a document, or appends the children of `piece` to its root. The caller guarantees that
/// their names are new, because a search for each would take quadratic time.
pub(crate) fn append_entries(call: &mut Call, key: &[u8], piece: &[u8]) -> Result<(), Failure> {
    let meter = &mut Meter::new(call);
    let path = meter.path(None)?;
    let piece = meter.value(piece)?;
    let (opened, document) = open(meter.call, key)?;
    if !document.exists() {
        return replace(meter.call, opened, document, piece, Origin::Usual);
    }
    let excerpt = Excerpt::load(meter, document, &path, END)?;
    let (old, new) = (excerpt.root(), Node::new(&piece));
    if !new.is_container() || old.kind() != new.kind() {
        return Err(CommandError::WRONG_TYPE.into());
    }
    let mut text = enclose(piece[0], [old.inside(), new.inside()]);
    if excerpt.is_whole() {
        text = meter.value(&text)?;
    }
    excerpt.save(meter, opened, text)
}
