//! Commands on keys of any type, on their expiries, and on databases.

use pontoon_kv::Reply;

use super::{Call, Expected, NoReply, bytes, count, flag, parse, text, texts};

impl Call<'_> {
    pub(super) fn key_command(&mut self) -> Expected {
        let (name, args, now_ms, reply) = (self.name, self.args, self.now_ms, self.reply);
        let keys = self.keys();
        Ok(match (name, args) {
            ("del" | "unlink", _) => count(args.iter().filter_map(|key| keys.remove(key)).count()),
            ("exists" | "touch", _) => count(args.iter().filter(|key| keys.contains_key(*key)).count()),
            ("type", [key]) => {
                Reply::Status(keys.get(key).map_or("none", |key| key.value.type_name()).into())
            }
            ("rename" | "renamenx", [from, _]) if !keys.contains_key(from) => return Err(NoReply::Error),
            ("renamenx", [_, to]) if keys.contains_key(to) => flag(false),
            ("rename" | "renamenx", [from, to]) => {
                let key = keys.remove(from).expect("the key exists");
                keys.insert(to.clone(), key);
                if name == "rename" { Reply::Ok } else { flag(true) }
            }
            ("copy" | "move", _) => self.copy()?,
            ("dump", [key]) => {
                let dump = keys.get(key).map(|key| (bytes(reply).clone(), key.value.clone()));
                self.model.dump = dump;
                text(self.model.dump.as_ref().map(|(dump, _)| dump))
            }
            ("restore", [key, ttl, payload, _]) if ttl == "0" => {
                let dump = self.model.dump.clone().filter(|(dump, _)| dump == payload);
                self.replace(key, dump.ok_or(NoReply::NoOpinion)?.1);
                Reply::Ok
            }
            ("pexpire", [key, ms]) if parse::<i64>(ms)? <= 0 => flag(keys.remove(key).is_some()),
            ("pexpire" | "pexpireat", [key, ms]) => {
                let expiry_ms = parse::<u64>(ms)? + if name == "pexpire" { now_ms } else { 0 };
                flag(keys.get_mut(key).map(|key| key.expiry_ms = Some(expiry_ms)).is_some())
            }
            ("persist", [key]) => flag(keys.get_mut(key).and_then(|key| key.expiry_ms.take()).is_some()),
            ("pttl", [key]) => {
                let left = |expiry_ms: Option<u64>| expiry_ms.map_or(-1, |ms| (ms - now_ms) as i64);
                Reply::Integer(keys.get(key).map_or(-2, |key| left(key.expiry_ms)))
            }
            ("dbsize", []) => {
                let len = keys.len();
                (len..=len + self.model.unreaped).map(count).find(|size| size == reply).unwrap_or(count(len))
            }
            ("keys", [pattern]) if pattern == "*" => Reply::Array(texts(keys.keys())),
            ("randomkey", []) if keys.is_empty() => Reply::Nil,
            ("randomkey", []) => text(keys.get_key_value(bytes(reply)).map(|(key, _)| key)),
            ("flushdb", _) => {
                keys.clear();
                self.model.due[self.database].clear();
                Reply::Ok
            }
            ("flushall", _) => {
                self.model.databases = Default::default();
                self.model.due = Default::default();
                Reply::Ok
            }
            ("swapdb", _) if self.model.is_strict() => return Err(NoReply::Error),
            ("swapdb", [one, other]) => {
                let (one, other) = (parse(one)?, parse(other)?);
                let records = |number: usize| self.model.limits.recording_databases & (1 << number) != 0;
                if records(one) != records(other) {
                    return Err(NoReply::Error);
                }
                self.model.databases.swap(one, other);
                Reply::Ok
            }
            _ => return Err(NoReply::NoOpinion),
        })
    }

    /// `COPY from to [DB database] [REPLACE]`, and `MOVE key database`
    fn copy(&mut self) -> Expected {
        let (from, moves) = (&self.args[0], self.name == "move");
        let (to, database) = match self.option(2, "DB") {
            _ if moves => (from, parse(&self.args[1])?),
            Some(database) => (&self.args[1], parse(&database[0])?),
            None => (&self.args[1], self.database),
        };
        if (to, database) == (from, self.database) {
            return Err(NoReply::Error);
        }
        let is_free = self.has(2, "REPLACE") || !self.model.databases[database].contains_key(to);
        let Some(key) = self.keys().get(from).filter(|_| is_free).cloned() else { return Ok(flag(false)) };
        self.model.databases[database].insert(to.clone(), key);
        if moves {
            self.keys().remove(from);
        }
        Ok(flag(true))
    }
}
