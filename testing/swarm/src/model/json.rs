//! Commands on the root of a document and on its children, which are the entries of a large one.

use pontoon_kv::Reply;
use serde_json::{Value as Json, json};

use super::{Call, Expected, NoReply, Value, bytes, count, flag, is, items, parse};

impl Call<'_> {
    pub(super) fn json_command(&mut self) -> Expected {
        let (name, reply) = (self.name, self.reply);
        let [key, path, rest @ ..] = self.args else { return Err(NoReply::NoOpinion) };
        let root = match (self.keys().get_mut(key).map(|key| &mut key.value), name, rest) {
            (Some(Value::Json(root)), ..) => root,
            (None, "json.set", [value, mode]) if path == "$" && is(mode, "nx") => {
                self.replace(key, Value::Json(parse(value)?));
                return Ok(Reply::Ok);
            }
            _ => return Err(NoReply::NoOpinion),
        };
        match (name, rest, &mut *root) {
            _ if path != "$" => {}
            ("json.set", [_, mode], _) if is(mode, "nx") => return Ok(Reply::Nil),
            (.., Json::Array(array)) => return Ok(Reply::Array(vec![on_array(name, array, rest, reply)?])),
            _ => return Err(NoReply::NoOpinion),
        }
        // `$[1]` and `$["a"]` end with JSON.
        let selectors: Json = parse(path.strip_prefix(b"$").ok_or(NoReply::NoOpinion)?)?;
        let Some([selector]) = selectors.as_array().map(Vec::as_slice) else {
            return Err(NoReply::NoOpinion);
        };
        let len = root.as_array().map_or(0, Vec::len);
        let index = selector.as_i64().map(|index| from_start(index, len) as usize).filter(|at| *at < len);
        let member = selector.as_str().filter(|_| root.is_object());
        Ok(match (name, rest) {
            ("json.get", []) => {
                let child = index.map(|at| &root[at]).or_else(|| root.get(member?));
                as_text(&json!(child.as_slice()), reply)
            }
            ("json.set", [value]) => {
                match (index, member) {
                    (Some(at), _) => root[at] = parse(value)?,
                    (_, Some(member)) => root[member] = parse(value)?,
                    _ => return if selector.is_string() { Ok(Reply::Nil) } else { Err(NoReply::Error) },
                }
                Reply::Ok
            }
            ("json.del", []) => {
                let (removed, left) = match root {
                    Json::Array(array) => (index.map(|at| array.remove(at)), array.len()),
                    Json::Object(object) => (member.and_then(|name| object.remove(name)), object.len()),
                    _ => (None, 0),
                };
                if removed.is_some() && left == 0 {
                    self.keys().remove(key);
                }
                flag(removed.is_some())
            }
            _ => return Err(NoReply::NoOpinion),
        })
    }
}

fn on_array(name: &str, array: &mut Vec<Json>, args: &[bytes::Bytes], reply: &Reply) -> Expected {
    let len = array.len();
    let position = |at: usize| Ok(from_start(args.get(at).map_or(Ok(-1), |index| parse(index))?, len));
    let values =
        |first: usize| args[first..].iter().map(|value| parse(value)).collect::<Result<Vec<Json>, _>>();
    match name {
        "json.arrlen" => {}
        "json.arrappend" => array.extend(values(0)?),
        "json.arrinsert" => {
            let at = usize::try_from(position(0)?).ok().filter(|at| *at <= len).ok_or(NoReply::Error)?;
            array.splice(at..at, values(1)?);
        }
        "json.arrpop" if len == 0 => return Ok(Reply::Nil),
        "json.arrpop" => {
            let element = array.remove(position(0)?.clamp(0, len as i64 - 1) as usize);
            return Ok(as_text(&element, &items(reply)[0]));
        }
        "json.arrtrim" => {
            array.truncate(position(1)?.max(0) as usize + 1);
            array.drain(..position(0)?.clamp(0, array.len() as i64) as usize);
        }
        _ => return Err(NoReply::NoOpinion),
    }
    Ok(count(array.len()))
}

fn from_start(index: i64, len: usize) -> i64 {
    if index < 0 { index + len as i64 } else { index }
}

/// Accepts any spelling of a value, because the model doesn't keep the order of members.
fn as_text(value: &Json, reply: &Reply) -> Reply {
    let is_same = parse::<Json>(bytes(reply)).is_ok_and(|actual| actual == *value);
    if is_same { reply.clone() } else { Reply::Bytes(value.to_string().into()) }
}
