//! Commands on hashes.

use std::collections::BTreeMap;

use bytes::Bytes;
use pontoon_kv::Reply;

use super::{Call, Expected, NoReply, Value, add, bytes, count, flag, is, items, parse, text, texts};

/// The value and the expiry in ms of each field.
type Hash = BTreeMap<Bytes, (Bytes, Option<u64>)>;

impl Call<'_> {
    pub(super) fn hash_command(&mut self) -> Expected {
        let (name, args, reply) = (self.name, self.args, self.reply);
        if name.contains("expire") || name.ends_with("ttl") || name.ends_with("ex") || name == "hpersist" {
            return self.expiry_command();
        }
        let hash = self.hash()?;
        let len = hash.len();
        let values = |hash: &Hash| texts(hash.values().map(|(value, _)| value));
        Ok(match (name, &args[1..]) {
            ("hset" | "hmset", pairs) => {
                let pairs = pairs.as_chunks().0.iter();
                hash.extend(pairs.map(|[field, value]| (field.clone(), (value.clone(), None))));
                if name == "hset" { count(hash.len() - len) } else { Reply::Ok }
            }
            ("hsetnx", [field, value]) => {
                hash.entry(field.clone()).or_insert((value.clone(), None));
                count(hash.len() - len)
            }
            ("hdel", fields) => count(fields.iter().filter_map(|field| hash.remove(field)).count()),
            ("hgetdel", [_, _, fields @ ..]) => {
                let removed = fields.iter().map(|field| hash.remove(field).map(|(value, _)| value));
                Reply::Array(removed.map(|value| text(value.as_ref())).collect())
            }
            ("hincrby", [field, delta]) => {
                let sum = add(get(hash, field).map(|value| &value[..]), parse(delta)?)?;
                hash.entry(field.clone()).or_default().0 = sum.to_string().into();
                Reply::Integer(sum)
            }
            ("hget", [field]) => text(get(hash, field)),
            ("hmget", fields) => Reply::Array(fields.iter().map(|field| text(get(hash, field))).collect()),
            ("hgetall", []) => Reply::Map(texts(hash.keys()).into_iter().zip(values(hash)).collect()),
            ("hkeys", []) => Reply::Array(texts(hash.keys())),
            ("hvals", []) => Reply::Array(values(hash)),
            ("hlen", []) => count(len),
            ("hexists", [field]) => flag(hash.contains_key(field)),
            ("hstrlen", [field]) => count(get(hash, field).map_or(0, |value| value.len())),
            ("hrandfield", [wanted]) => {
                let wanted: isize = parse(wanted)?;
                let len = if wanted < 0 && len > 0 {
                    wanted.unsigned_abs()
                } else {
                    len.min(wanted.unsigned_abs())
                };
                let known = items(reply).iter().filter(|field| hash.contains_key(bytes(field))).cloned();
                Reply::Array(known.chain(std::iter::repeat(Reply::Nil)).take(len).collect())
            }
            _ => return Err(NoReply::NoOpinion),
        })
    }

    /// Commands of the form `key options... FIELDS count field...`.
    fn expiry_command(&mut self) -> Expected {
        let (name, args, now_ms) = (self.name, self.args, self.now_ms);
        let at = 1 + args[1..].iter().position(|arg| is(arg, "FIELDS")).ok_or(NoReply::NoOpinion)?;
        let (options, fields) = (&args[1..at], &args[at + 2..]);
        let has = |name: &str| options.iter().any(|option| is(option, name));
        let expiry = match name {
            "hexpire" => Some(self.expiry("ex", &args[1])?),
            "hpexpire" => Some(self.expiry("px", &args[1])?),
            "hexpireat" => Some(self.expiry("exat", &args[1])?),
            "hpexpireat" => Some(self.expiry("pxat", &args[1])?),
            _ => self.expiry_in(options)?,
        };
        let hash = self.hash()?;
        if name == "hsetex" {
            let pairs = fields.as_chunks().0;
            let is_refused =
                |exists: bool, prefix: &str| has(&format!("{prefix}{}", if exists { "NX" } else { "XX" }));
            if is_refused(!hash.is_empty(), "")
                || pairs.iter().any(|[field, _]| is_refused(hash.contains_key(field), "F"))
            {
                return Ok(flag(false));
            }
            for [field, value] in pairs {
                let kept = hash.get(field).and_then(|(_, old)| old.filter(|_| has("KEEPTTL")));
                hash.insert(field.clone(), (value.clone(), expiry.or(kept)));
            }
            return Ok(flag(true));
        }
        let replies = fields.iter().map(|field| {
            let Some((value, old)) =
                hash.get_mut(field).filter(|(_, old)| old.is_none_or(|old| old > now_ms))
            else {
                return if name == "hgetex" { Reply::Nil } else { Reply::Integer(-2) };
            };
            Reply::Integer(match (name, *old, expiry) {
                ("hgetex", ..) => {
                    *old = expiry.or(old.filter(|_| !has("PERSIST")));
                    return text(Some(value));
                }
                (_, None, Some(_)) if has("XX") || has("GT") => 0,
                (_, Some(old), Some(new))
                    if has("NX") || has("GT") && new <= old || has("LT") && new >= old =>
                {
                    0
                }
                (_, _, Some(new)) => {
                    *old = Some(new);
                    if new > now_ms { 1 } else { 2 }
                }
                (_, None, None) => -1,
                ("hpersist", ..) => old.take().map_or(-1, |_| 1),
                (_, Some(old), None) => {
                    let ms = if name.ends_with("ttl") { old - now_ms } else { old };
                    ms.div_ceil(if name.starts_with("hp") { 1 } else { 1000 }) as i64
                }
            })
        });
        Ok(Reply::Array(replies.collect()))
    }

    fn hash(&mut self) -> Result<&mut Hash, NoReply> {
        let args = self.args;
        let Value::Hash(hash) = self.value(&args[0], Value::Hash(BTreeMap::new())) else {
            return Err(NoReply::Error);
        };
        Ok(hash)
    }
}

fn get<'h>(hash: &'h Hash, field: &Bytes) -> Option<&'h Bytes> {
    hash.get(field).map(|(value, _)| value)
}
