//! Commands on sets.

use std::collections::BTreeSet;

use bytes::Bytes;
use pontoon_kv::Reply;

use super::{Call, Expected, NoReply, Value, bytes, count, flag, items, parse, text, texts};

impl Call<'_> {
    pub(super) fn set_command(&mut self) -> Expected {
        let (name, args, reply) = (self.name, self.args, self.reply);
        match (name, args) {
            ("sinter" | "sunion" | "sdiff", keys) => return Ok(Reply::Set(texts(&self.combine(keys)?))),
            ("sinterstore" | "sunionstore" | "sdiffstore", [to, keys @ ..]) => {
                let members = self.combine(keys)?;
                let len = members.len();
                self.replace(to, Value::Set(members));
                return Ok(count(len));
            }
            ("smove", [from, to, member]) if !self.members(from)?.is_empty() => {
                self.members(to)?;
                let moves = self.members(from)?.remove(member);
                self.members(to)?.extend(moves.then(|| member.clone()));
                return Ok(flag(moves));
            }
            ("sintercard" | "sunioncard" | "sdiffcard", [keys, rest @ ..]) => {
                let (keys, options) = rest.split_at(parse(keys)?);
                let limit = match options {
                    [] => 0,
                    [_, limit] => parse(limit)?,
                    _ => return Err(NoReply::NoOpinion),
                };
                let len = self.combine(keys)?.len();
                return Ok(count(if limit == 0 { len } else { len.min(limit) }));
            }
            _ => {}
        }
        let set = self.members(&args[0])?;
        let len = set.len();
        Ok(match (name, &args[1..]) {
            ("sadd", members) => count(members.iter().filter(|member| set.insert((*member).clone())).count()),
            ("srem", members) => count(members.iter().filter(|member| set.remove(*member)).count()),
            ("sismember", [member]) => flag(set.contains(member)),
            ("smismember", members) => {
                Reply::Array(members.iter().map(|member| flag(set.contains(member))).collect())
            }
            ("scard", []) => count(len),
            ("smembers", []) => Reply::Set(texts(&*set)),
            ("smove", _) => count(0),
            ("spop" | "srandmember", []) if len == 0 => Reply::Nil,
            ("spop", []) => text(set.take(bytes(reply)).as_ref()),
            ("srandmember", []) => text(set.get(bytes(reply))),
            ("spop", [wanted]) => {
                let wanted = len.min(parse(wanted)?);
                Reply::Set((0..wanted).map(|at| text(set.take(bytes(&items(reply)[at])).as_ref())).collect())
            }
            _ => return Err(NoReply::NoOpinion),
        })
    }

    fn combine(&mut self, keys: &[Bytes]) -> Result<BTreeSet<Bytes>, NoReply> {
        let (name, mut result) = (self.name, self.members(&keys[0])?.clone());
        for key in &keys[1..] {
            let other = self.members(key)?;
            match name.trim_end_matches("store").trim_end_matches("card") {
                "sunion" => result.extend(other.iter().cloned()),
                how => result.retain(|member| other.contains(member) == (how == "sinter")),
            }
        }
        Ok(result)
    }

    fn members(&mut self, key: &Bytes) -> Result<&mut BTreeSet<Bytes>, NoReply> {
        let Value::Set(set) = self.value(key, Value::Set(BTreeSet::new())) else {
            return Err(NoReply::Error);
        };
        Ok(set)
    }
}
