//! Commands on strings.

use bytes::Bytes;
use pontoon_kv::Reply;

use super::{Call, Expected, Key, NoReply, Value, add, count, flag, is, parse, text};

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
            ("msetex", _) => self.set_all()?,
            ("increx", [key, ..]) if !self.has(1, "BYFLOAT") => self.add_within(key)?,
            ("delex", [key]) => flag(self.keys().remove(key).is_some()),
            ("delex", [key, option, value]) => {
                flag(self.compare(key, option, value)? && self.keys().remove(key).is_some())
            }
            ("delifeq", [key, value]) => {
                flag(self.compare(key, b"IFEQ", value)? && self.keys().remove(key).is_some())
            }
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

    /// `SET key value [NX|XX|IFEQ value|IFNE value] [GET] [KEEPTTL|PX ms|...]`
    fn set(&mut self, key: &Bytes, value: &Bytes) -> Expected {
        let args = self.args;
        let (holds, options) = match &args[2..] {
            [option, other, rest @ ..] if option.len() > 2 && is(&option[..2], "IF") => {
                (self.compare(key, option, other)?, rest)
            }
            options => (self.allows(key, options), options),
        };
        let returns_old = options.iter().any(|option| is(option, "GET"));
        let old = if returns_old { Some(text(self.string(key)?.as_ref())) } else { None };
        if holds {
            self.store(key, value, options)?;
        }
        Ok(old.unwrap_or(if holds { Reply::Ok } else { Reply::Nil }))
    }

    /// `MSETEX count {key value} [NX|XX] [KEEPTTL|PX ms|...]`
    fn set_all(&mut self) -> Expected {
        let args = self.args;
        let (pairs, options) = args[1..].split_at(2 * parse::<usize>(&args[0])?);
        let sets = pairs.iter().step_by(2).all(|key| self.allows(key, options));
        for [key, value] in pairs.as_chunks().0.iter().filter(|_| sets) {
            self.store(key, value, options)?;
        }
        Ok(flag(sets))
    }

    /// `INCREX key [BYINT integer] [LBOUND min] [UBOUND max] [SATURATE] [PERSIST|PX ms|...] [ENX]`
    fn add_within(&mut self, key: &Bytes) -> Expected {
        let number = |name, usual| self.option(1, name).map_or(Ok(usual), |rest| parse::<i64>(&rest[0]));
        let (delta, min, max) =
            (number("BYINT", 1)?, number("LBOUND", i64::MIN)?, number("UBOUND", i64::MAX)?);
        let (expiry_ms, keeps) = (self.expiry_in(&self.args[1..])?, self.has(1, "ENX"));
        if min > max || keeps && expiry_ms.is_none() {
            return Err(NoReply::Error);
        }
        let old = add(self.string(key)?.as_deref(), 0)?;
        let new = old.saturating_add(delta).clamp(min, max);
        if old.checked_add(delta) != Some(new) && !self.has(1, "SATURATE") {
            return Ok(Reply::Array(vec![Reply::Integer(old), Reply::Integer(0)]));
        }
        let change = new.checked_sub(old).ok_or(NoReply::Error)?;
        let (persists, old_ms) = (self.has(1, "PERSIST"), self.keys().get(key).and_then(|key| key.expiry_ms));
        let expiry_ms = if keeps { old_ms.or(expiry_ms) } else { expiry_ms.or(old_ms.filter(|_| !persists)) };
        self.keys().insert(key.clone(), Key { value: Value::String(new.to_string().into()), expiry_ms });
        Ok(Reply::Array(vec![Reply::Integer(new), Reply::Integer(change)]))
    }

    /// Whether the options `NX` and `XX` let a command set the key.
    fn allows(&mut self, key: &Bytes, options: &[Bytes]) -> bool {
        let refusing = if self.keys().contains_key(key) { "NX" } else { "XX" };
        !options.iter().any(|option| is(option, refusing))
    }

    /// Whether the condition `IFEQ value` or `IFNE value` holds.
    fn compare(&mut self, key: &Bytes, option: &[u8], value: &Bytes) -> Result<bool, NoReply> {
        if !is(option, "IFEQ") && !is(option, "IFNE") {
            return Err(NoReply::NoOpinion);
        }
        Ok((self.string(key)?.as_ref() == Some(value)) == is(option, "IFEQ"))
    }

    /// Sets a key, with the expiry that the options name.
    fn store(&mut self, key: &Bytes, value: &Bytes, options: &[Bytes]) -> Result<(), NoReply> {
        let keeps = options.iter().any(|option| is(option, "KEEPTTL"));
        let kept_ms = self.keys().get(key).and_then(|key| key.expiry_ms.filter(|_| keeps));
        let expiry_ms = self.expiry_in(options)?.or(kept_ms);
        self.keys().insert(key.clone(), Key { value: Value::String(value.clone()), expiry_ms });
        Ok(())
    }

    fn string(&mut self, key: &Bytes) -> Result<Option<Bytes>, NoReply> {
        match self.keys().get(key).map(|key| &key.value) {
            None => Ok(None),
            Some(Value::String(value)) => Ok(Some(value.clone())),
            Some(_) => Err(NoReply::Error),
        }
    }

    /// Sets a key, and keeps its expiry. Returns the value's length.
    fn update(&mut self, key: &Bytes, value: Vec<u8>) -> usize {
        let len = value.len();
        *self.value(key, Value::String(Bytes::new())) = Value::String(value.into());
        len
    }
}
