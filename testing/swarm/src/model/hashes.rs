//! Commands on hashes.

use std::collections::BTreeMap;

use pontoon_kv::Reply;

use super::{Call, Expected, NoReply, Value, add, count, flag, parse, text, texts};

impl Call<'_> {
    pub(super) fn hash_command(&mut self) -> Expected {
        let (name, args) = (self.name, self.args);
        let Value::Hash(hash) = self.value(&args[0], Value::Hash(BTreeMap::new())) else {
            return Err(NoReply::Error);
        };
        let len = hash.len();
        Ok(match (name, &args[1..]) {
            ("hset" | "hmset", pairs) => {
                hash.extend(pairs.as_chunks().0.iter().map(|[field, value]| (field.clone(), value.clone())));
                if name == "hset" { count(hash.len() - len) } else { Reply::Ok }
            }
            ("hsetnx", [field, value]) => {
                hash.entry(field.clone()).or_insert(value.clone());
                count(hash.len() - len)
            }
            ("hdel", fields) => count(fields.iter().filter_map(|field| hash.remove(field)).count()),
            ("hincrby", [field, delta]) => {
                let sum = add(hash.get(field).map(|value| &value[..]), parse(delta)?)?;
                hash.insert(field.clone(), sum.to_string().into());
                Reply::Integer(sum)
            }
            ("hget", [field]) => text(hash.get(field)),
            ("hmget", fields) => Reply::Array(fields.iter().map(|field| text(hash.get(field))).collect()),
            ("hgetall", []) => Reply::Map(texts(hash.keys()).into_iter().zip(texts(hash.values())).collect()),
            ("hkeys", []) => Reply::Array(texts(hash.keys())),
            ("hvals", []) => Reply::Array(texts(hash.values())),
            ("hlen", []) => count(len),
            ("hexists", [field]) => flag(hash.contains_key(field)),
            ("hstrlen", [field]) => count(hash.get(field).map_or(0, |value| value.len())),
            _ => return Err(NoReply::NoOpinion),
        })
    }
}
