//! Commands on lists.

use bytes::Bytes;
use pontoon_kv::Reply;

use super::{Call, Expected, NoReply, Value, count, is, parse, positions, text, texts};

impl Call<'_> {
    pub(super) fn list_command(&mut self) -> Expected {
        let (name, args) = (self.name, self.args);
        match (name, args) {
            ("lmove" | "blmove", [from, to, take, put, ..]) => {
                return self.move_element(from, to, is(take, "LEFT"), is(put, "LEFT"));
            }
            ("lmovem", [from, to, take, put, options @ ..])
            | ("blmovem", [from, to, take, put, _, options @ ..]) => {
                return self.move_batch([from, to], [take, put].map(|end| is(end, "LEFT")), options);
            }
            ("rpoplpush" | "brpoplpush", [from, to, ..]) => return self.move_element(from, to, false, true),
            ("lmpop" | "blmpop" | "blpop" | "brpop", _) => return Err(NoReply::NoOpinion),
            _ => {}
        }
        let list = self.list(&args[0])?;
        let (len, is_left) = (list.len(), name.starts_with('l'));
        Ok(match (name, &args[1..]) {
            ("lpushx" | "rpushx" | "linsert", _) if len == 0 => count(0),
            ("lpush" | "rpush" | "lpushx" | "rpushx", values) => {
                values.iter().for_each(|value| push(list, is_left, value.clone()));
                count(list.len())
            }
            ("lpop" | "rpop", []) => text(pop(list, is_left).as_ref()),
            ("lpop" | "rpop", [wanted]) => {
                let taken: Vec<_> = (0..parse::<usize>(wanted)?).map_while(|_| pop(list, is_left)).collect();
                if len == 0 { Reply::NullArray } else { Reply::Array(texts(&taken)) }
            }
            ("llen", []) => count(len),
            ("lindex", [at]) => text(list[positions(at, at, len)?].first()),
            ("lrange", [first, last]) => Reply::Array(texts(&list[positions(first, last, len)?])),
            ("lpos", [value]) => list.iter().position(|other| other == value).map_or(Reply::Nil, count),
            ("lset", [at, value]) => {
                *list[positions(at, at, len)?].first_mut().ok_or(NoReply::Error)? = value.clone();
                Reply::Ok
            }
            ("ltrim", [first, last]) => {
                *list = list[positions(first, last, len)?].to_vec();
                Reply::Ok
            }
            ("lrem", [wanted, value]) => {
                let wanted: i64 = parse(wanted)?;
                let mut found: Vec<_> = (0..len).filter(|at| list[*at] == value).collect();
                match wanted.unsigned_abs() as usize {
                    0 => {}
                    most if wanted > 0 => found.truncate(most),
                    most => drop(found.drain(..found.len().saturating_sub(most))),
                }
                count(found.iter().rev().map(|at| list.remove(*at)).collect::<Vec<_>>().len())
            }
            ("linsert", [side, pivot, value]) => {
                let Some(at) = list.iter().position(|other| other == pivot) else {
                    return Ok(Reply::Integer(-1));
                };
                list.insert(at + usize::from(is(side, "AFTER")), value.clone());
                count(len + 1)
            }
            _ => return Err(NoReply::NoOpinion),
        })
    }

    fn move_element(&mut self, from: &Bytes, to: &Bytes, takes_left: bool, puts_left: bool) -> Expected {
        if self.list(from)?.is_empty() {
            return Ok(Reply::Nil);
        }
        self.list(to)?;
        let value = pop(self.list(from)?, takes_left).expect("the list isn't empty");
        push(self.list(to)?, puts_left, value.clone());
        Ok(Reply::Bytes(value))
    }

    fn move_batch(
        &mut self,
        [from, to]: [&Bytes; 2],
        [takes_left, puts_left]: [bool; 2],
        options: &[Bytes],
    ) -> Expected {
        let wanted = options.get(1).map_or(Ok(1), |wanted| parse(wanted))?;
        let has = |name| options.iter().any(|option| is(option, name));
        if wanted == 0 {
            return Err(NoReply::Error);
        }
        let len = self.list(from)?.len();
        if len == 0 || has("EXACTLY") && len < wanted {
            return Ok(Reply::NullArray);
        }
        self.list(to)?;
        let range = if takes_left { 0..len.min(wanted) } else { len.saturating_sub(wanted)..len };
        let mut batch: Vec<_> = self.list(from)?.drain(range).collect();
        if has("OBO") && takes_left == puts_left {
            batch.reverse();
        }
        let target = self.list(to)?;
        let at = if puts_left { 0 } else { target.len() };
        target.splice(at..at, batch.clone());
        Ok(Reply::Array(texts(&batch)))
    }

    fn list(&mut self, key: &Bytes) -> Result<&mut Vec<Bytes>, NoReply> {
        let Value::List(list) = self.value(key, Value::List(Vec::new())) else { return Err(NoReply::Error) };
        Ok(list)
    }
}

fn push(list: &mut Vec<Bytes>, is_left: bool, value: Bytes) {
    list.insert(if is_left { 0 } else { list.len() }, value);
}

fn pop(list: &mut Vec<Bytes>, is_left: bool) -> Option<Bytes> {
    if is_left && !list.is_empty() { Some(list.remove(0)) } else { list.pop() }
}
