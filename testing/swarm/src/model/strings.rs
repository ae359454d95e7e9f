//! Commands on strings.

use bytes::Bytes;
use pontoon_kv::Reply;

use super::{Call, Expected, Key, NoReply, Value, add, count, flag, parse, text};

impl Call<'_> {
    pub(super) fn string_command(&mut self) -> Expected {
        let args = self.args;
        Ok(match (self.name, args) {
            ("get", [key]) => text(self.string(key)?.as_ref()),
            ("strlen", [key]) => count(self.string(key)?.map_or(0, |value| value.len())),
            ("mget", _) => {
                Reply::Array(args.iter().map(|key| text(self.string(key).unwrap_or(None).as_ref())).collect())
            }
            ("getrange", [key, first, last]) => {
                let (first, last): (usize, usize) = (parse(first)?, parse(last)?);
                let value = self.string(key)?.unwrap_or_default();
                let end = value.len().min(last + 1);
                Reply::Bytes(value.slice(first.min(end)..end))
            }
            ("set", [key, value, ..]) => self.set(key, value)?,
            ("setnx" | "mset" | "msetnx", _) => {
                let (pairs, _) = args.as_chunks();
                let sets = self.name == "mset" || pairs.iter().all(|[key, _]| !self.keys().contains_key(key));
                for [key, value] in pairs.iter().filter(|_| sets) {
                    self.replace(key, Value::String(value.clone()));
                }
                if self.name == "mset" { Reply::Ok } else { flag(sets) }
            }
            ("getset", [key, value]) => {
                let old = self.string(key)?;
                self.replace(key, Value::String(value.clone()));
                text(old.as_ref())
            }
            ("getdel", [key]) => {
                let old = self.string(key)?;
                self.keys().remove(key);
                text(old.as_ref())
            }
            ("append", [key, value]) => {
                let new = [&self.string(key)?.unwrap_or_default()[..], value].concat();
                count(self.update(key, new))
            }
            ("setrange", [key, offset, value]) if !value.is_empty() => {
                let (offset, mut new) =
                    (parse::<usize>(offset)?, self.string(key)?.unwrap_or_default().to_vec());
                new.resize(new.len().max(offset + value.len()), 0);
                new[offset..offset + value.len()].copy_from_slice(value);
                count(self.update(key, new))
            }
            ("incr" | "decr" | "incrby", [key, delta @ ..]) => {
                let step = if self.name == "decr" { -1 } else { 1 };
                let delta = delta.first().map_or(Ok(step), |delta| parse(delta))?;
                let sum = add(self.string(key)?.as_deref(), delta)?;
                self.update(key, sum.to_string().into());
                Reply::Integer(sum)
            }
            _ => return Err(NoReply::NoOpinion),
        })
    }

    /// `SET key value [NX|XX] [GET] [KEEPTTL|PX ms]`
    fn set(&mut self, key: &Bytes, value: &Bytes) -> Expected {
        if ["EX", "EXAT", "PXAT"].iter().any(|option| self.has(2, option)) {
            return Err(NoReply::NoOpinion);
        }
        let old = if self.has(2, "GET") { Some(text(self.string(key)?.as_ref())) } else { None };
        let old_deadline_ms = self.keys().get(key).map(|key| key.deadline_ms);
        let sets = !self.has(2, if old_deadline_ms.is_some() { "NX" } else { "XX" });
        let deadline_ms = match self.option(2, "PX") {
            Some(ms) => Some(self.now_ms + parse::<u64>(&ms[0])?),
            None => old_deadline_ms.flatten().filter(|_| self.has(2, "KEEPTTL")),
        };
        if sets {
            self.keys().insert(key.clone(), Key { value: Value::String(value.clone()), deadline_ms });
        }
        Ok(old.unwrap_or(if sets { Reply::Ok } else { Reply::Nil }))
    }

    fn string(&mut self, key: &Bytes) -> Result<Option<Bytes>, NoReply> {
        match self.keys().get(key).map(|key| &key.value) {
            None => Ok(None),
            Some(Value::String(value)) => Ok(Some(value.clone())),
            Some(_) => Err(NoReply::Error),
        }
    }

    /// Sets a key, and keeps its deadline. Returns the value's length.
    fn update(&mut self, key: &Bytes, value: Vec<u8>) -> usize {
        let len = value.len();
        *self.value(key, Value::String(Bytes::new())) = Value::String(value.into());
        len
    }
}
