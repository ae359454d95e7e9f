//! Commands on streams and their consumer groups.

use std::collections::{BTreeMap, BTreeSet};

use bytes::Bytes;
use pontoon_kv::{FeatureLevel, Reply};

use super::{Call, Expected, NoReply, Value, bytes, count, is, items, parse, texts};

type Id = (u64, u64);

#[derive(Debug, Clone, PartialEq, Default)]
pub(super) struct Stream {
    entries: BTreeMap<Id, Vec<Bytes>>,
    last_id: Id,
    groups: BTreeMap<Bytes, Group>,
}

#[derive(Debug, Clone, PartialEq)]
struct Group {
    last_id: Id,
    /// Consumer and number of deliveries of each pending entry. A released entry has no consumer.
    pending: BTreeMap<Id, (Option<Bytes>, i64)>,
}

impl Call<'_> {
    /// Models only streams that already exist.
    pub(super) fn stream_command(&mut self) -> Expected {
        let (name, args) = (self.name, self.args);
        let key = match (name, args) {
            ("xgroup", [_, key, ..]) => key,
            ("xreadgroup", [.., streams, key, _]) if is(streams, "STREAMS") && !self.model.has_low_limits => {
                key
            }
            ("xread" | "xreadgroup" | "xinfo", _) => return Err(NoReply::NoOpinion),
            _ => &args[0],
        };
        let most = self
            .option(3, "COUNT")
            .or(self.option(3, "MAXCOUNT"))
            .map_or(Ok(usize::MAX), |most| parse(&most[0]));
        let is_pending = !self.has(3, "NOACK");
        let (min_idle, reply) = (self.option(3, "CLAIM").and_then(<[_]>::first).cloned(), self.reply);
        let level = self.model.limits.level;
        let Some(Value::Stream(stream)) = self.keys().get_mut(key).map(|key| &mut key.value) else {
            return Err(NoReply::NoOpinion);
        };
        match (name, args) {
            ("xgroup", [subcommand, _, group, rest @ ..]) => stream.manage(subcommand, group, rest),
            ("xreadgroup", [_, group, consumer, ..]) if !matches!(most, Ok(0)) => {
                let most = most?;
                let mut found = match &min_idle {
                    None => Vec::new(),
                    Some(ms) if ms == "0" => stream.claim(group, consumer, most, reply, level)?,
                    Some(_) => return Err(NoReply::NoOpinion),
                };
                let new = stream.deliver(group, is_pending.then_some(consumer), most - found.len())?;
                let numbers = if min_idle.is_some() { vec![count(0); 2] } else { Vec::new() };
                found.extend(new.iter().map(|entry| Reply::Array([items(entry), &numbers[..]].concat())));
                let streams = vec![(Reply::Bytes(key.clone()), Reply::Array(found.clone()))];
                Ok(if found.is_empty() { Reply::NullArray } else { Reply::Streams(streams) })
            }
            ("xrange" | "xrevrange", [_, first, last, ..]) if !matches!(most, Ok(0)) => {
                let (start, end) = if name == "xrange" { (first, last) } else { (last, first) };
                let (start, end) = (bound(start, 0)?, bound(end, u64::MAX)?);
                let mut found: Vec<_> =
                    stream.entries.range(start..).take_while(|(id, _)| **id <= end).collect();
                if name == "xrevrange" {
                    found.reverse();
                }
                Ok(Reply::Array(found.into_iter().take(most?).map(entry).collect()))
            }
            _ => stream.execute(name, &args[1..], level),
        }
    }
}

impl Stream {
    fn execute(&mut self, name: &str, args: &[Bytes], level: FeatureLevel) -> Expected {
        let len = self.entries.len();
        Ok(match (name, args) {
            ("xlen", []) => count(len),
            ("xadd", [new_id, fields @ ..]) if new_id.ends_with(b"-*") => {
                let ms = parse(&new_id[..new_id.len() - 2])?;
                let id = (ms, if ms == self.last_id.0 { self.last_id.1 + 1 } else { 0 });
                if id <= self.last_id {
                    return Err(NoReply::Error);
                }
                self.last_id = id;
                self.entries.insert(id, fields.to_vec());
                id_reply(id)
            }
            ("xdel", ids) => count(parse_ids(ids)?.iter().filter_map(|id| self.entries.remove(id)).count()),
            ("xtrim", [by, threshold]) => {
                let first = match is(by, "MINID") {
                    true => Some(parse_id(threshold, 0)?),
                    false => self.entries.keys().nth(len.saturating_sub(parse(threshold)?)).copied(),
                };
                self.entries.retain(|id, _| first.is_some_and(|first| *id >= first));
                count(len - self.entries.len())
            }
            ("xtrim", [option, by, threshold]) if is(by, "MAXLEN") || is(by, "MINID") => {
                let (len_max, end) = match is(by, "MINID") {
                    true => (0, parse_id(threshold, 0)?),
                    false => (parse(threshold)?, (u64::MAX, u64::MAX)),
                };
                for id in self.entries.range(..end).map(|(id, _)| *id).collect::<Vec<_>>() {
                    if self.entries.len() > len_max {
                        self.remove(id, option, level);
                    }
                }
                count(len - self.entries.len())
            }
            ("xdelex", [option, word, _, ids @ ..]) if is(word, "IDS") => Reply::Array(
                parse_ids(ids)?
                    .into_iter()
                    .map(|id| Reply::Integer(self.remove(id, option, level)))
                    .collect(),
            ),
            ("xackdel", [group, option, word, _, ids @ ..])
                if is(word, "IDS") && self.groups.contains_key(group) =>
            {
                let replies = parse_ids(ids)?.into_iter().map(|id| {
                    let was_pending = self.groups.get_mut(group).unwrap().pending.remove(&id).is_some();
                    Reply::Integer(if was_pending { self.remove(id, option, level).abs() } else { -1 })
                });
                Reply::Array(replies.collect())
            }
            ("xnack", [group, mode, word, _, ids @ ..]) if is(word, "IDS") => {
                let pending = &mut self.groups.get_mut(group).ok_or(NoReply::Error)?.pending;
                let mut released = 0;
                for id in parse_ids(ids)? {
                    let Some((consumer, deliveries)) = pending.get_mut(&id) else { continue };
                    let lowered = (*deliveries - i64::from(is(mode, "SILENT"))).max(0);
                    (*consumer, *deliveries) = (None, if is(mode, "FATAL") { i64::MAX } else { lowered });
                    released += 1;
                }
                count(released)
            }
            ("xack", [group, ids @ ..]) => {
                let pending = &mut self.groups.get_mut(group).ok_or(NoReply::NoOpinion)?.pending;
                count(parse_ids(ids)?.iter().filter_map(|id| pending.remove(id)).count())
            }
            ("xclaim", [group, consumer, min_idle, ids @ ..]) if min_idle == "0" => {
                let pending = &mut self.groups.get_mut(group).ok_or(NoReply::Error)?.pending;
                let mut claimed = Vec::new();
                for id in parse_ids(ids)? {
                    if let (Some((_, deliveries)), Some(found)) =
                        (pending.remove(&id), self.entries.get_key_value(&id))
                    {
                        pending.insert(id, (Some(consumer.clone()), deliveries.saturating_add(1)));
                        claimed.push(entry(found));
                    }
                }
                Reply::Array(claimed)
            }
            _ => return Err(NoReply::NoOpinion),
        })
    }

    /// Removes an entry as `XDELEX` does with this option, and returns its reply.
    fn remove(&mut self, id: Id, option: &[u8], level: FeatureLevel) -> i64 {
        let is_needed = |group: &Group| group.last_id < id || group.pending.contains_key(&id);
        if is(option, "ACKED") && self.groups.values().any(is_needed) {
            return if level.rules().reports_missing_entries && !self.entries.contains_key(&id) {
                -1
            } else {
                2
            };
        }
        for group in self.groups.values_mut().filter(|_| is(option, "DELREF")) {
            group.pending.remove(&id);
        }
        if self.entries.remove(&id).is_some() { 1 } else { -1 }
    }

    /// Gives up to `most` pending entries to a consumer, as `CLAIM 0` does. The model doesn't track
    /// delivery times, so it takes the order and the idle times from the actual reply.
    fn claim(
        &mut self,
        group: &Bytes,
        consumer: &Bytes,
        most: usize,
        reply: &Reply,
        level: FeatureLevel,
    ) -> Result<Vec<Reply>, NoReply> {
        let pending = &mut self.groups.get_mut(group).ok_or(NoReply::Error)?.pending;
        let mut left = pending.clone();
        left.retain(|id, _| self.entries.contains_key(id));
        if level.rules().claim_drops_deleted && left.len() < pending.len() {
            // Which deleted entries come before the last claimed one depends on the delivery times.
            if most <= left.len() {
                return Err(NoReply::NoOpinion);
            }
            pending.clone_from(&left);
        }
        let actual = if let Reply::Streams(streams) = reply { items(&streams[0].1) } else { &[] };
        let mut claimed = Vec::new();
        for at in 0..most.min(left.len()) {
            let parts = items(actual.get(at).expect("CLAIM 0 takes any pending entry"));
            let id = parse_id(bytes(&parts[0]), 0)?;
            let (owner, deliveries) = left.remove(&id).expect("a claimed entry was pending");
            assert!(
                owner.is_none() || left.values().all(|(owner, _)| owner.is_some()),
                "released come first"
            );
            pending.insert(id, (Some(consumer.clone()), deliveries.saturating_add(1)));
            let numbers = [parts[2].clone(), Reply::Integer(deliveries)];
            claimed.push(Reply::Array([items(&entry((&id, &self.entries[&id]))), &numbers[..]].concat()));
        }
        Ok(claimed)
    }

    /// `XGROUP subcommand key group args...`
    fn manage(&mut self, subcommand: &[u8], name: &Bytes, args: &[Bytes]) -> Expected {
        match (self.groups.get_mut(name), args) {
            (Some(_), _) if is(subcommand, "CREATE") => return Err(NoReply::Error),
            (None, [id] | [id, _]) if is(subcommand, "CREATE") => {
                self.groups
                    .insert(name.clone(), Group { last_id: parse_id(id, 0)?, pending: BTreeMap::new() });
            }
            (Some(group), [id]) if is(subcommand, "SETID") => group.last_id = parse_id(id, 0)?,
            (Some(group), [consumer]) if is(subcommand, "DELCONSUMER") => {
                return Ok(count(
                    group.pending.extract_if(.., |_, (owner, _)| owner.as_ref() == Some(consumer)).count(),
                ));
            }
            (_, []) if is(subcommand, "DESTROY") => return Ok(count(self.groups.remove(name).iter().len())),
            _ => return Err(NoReply::NoOpinion),
        }
        Ok(Reply::Ok)
    }

    /// Delivers up to `most` new entries to a group. They become the consumer's pending entries.
    fn deliver(
        &mut self,
        group: &Bytes,
        consumer: Option<&Bytes>,
        most: usize,
    ) -> Result<Vec<Reply>, NoReply> {
        let group = self.groups.get_mut(group).ok_or(NoReply::Error)?;
        let found: Vec<_> = self.entries.iter().filter(|(id, _)| **id > group.last_id).take(most).collect();
        for (id, _) in &found {
            group.last_id = **id;
            group.pending.extend(consumer.map(|consumer| (**id, (Some(consumer.clone()), 1))));
        }
        Ok(found.into_iter().map(entry).collect())
    }

    /// Reads the reply to `XINFO STREAM key FULL COUNT 0`.
    pub(super) fn of_info(info: &Reply) -> Stream {
        let id = |reply: &Reply| parse_id(bytes(reply), 0).unwrap();
        let entries = items(field(info, "entries"))
            .iter()
            .map(items)
            .map(|entry| (id(&entry[0]), items(&entry[1]).iter().map(bytes).cloned().collect()));
        let groups = items(field(info, "groups")).iter().map(|group| {
            let consumers = items(field(group, "consumers")).iter();
            let owned: BTreeSet<Id> = consumers
                .flat_map(|consumer| items(field(consumer, "pending")))
                .map(|own| id(&items(own)[0]))
                .collect();
            let pending = items(field(group, "pending")).iter().map(items).map(|pending| match pending {
                [at, consumer, _, Reply::Integer(deliveries)] => {
                    (id(at), (owned.contains(&id(at)).then(|| bytes(consumer).clone()), *deliveries))
                }
                _ => panic!("{pending:?} is no pending entry"),
            });
            let last_id = id(field(group, "last-delivered-id"));
            (bytes(field(group, "name")).clone(), Group { last_id, pending: pending.collect() })
        });
        let last_id = id(field(info, "last-generated-id"));
        Stream { entries: entries.collect(), last_id, groups: groups.collect() }
    }
}

fn field<'a>(map: &'a Reply, name: &str) -> &'a Reply {
    let Reply::Map(fields) = map else { panic!("{map:?} is no map") };
    &fields.iter().find(|(other, _)| bytes(other) == name).expect("XINFO has this field").1
}

/// Parses `ms-seq`, or `ms` with the sequence number `seq`.
fn parse_id(text: &[u8], seq: u64) -> Result<Id, NoReply> {
    let mut parts = text.split(|byte| *byte == b'-').map(parse);
    Ok((parts.next().expect("a split has a part")?, parts.next().unwrap_or(Ok(seq))?))
}

fn parse_ids(texts: &[Bytes]) -> Result<Vec<Id>, NoReply> {
    texts.iter().map(|text| parse_id(text, 0)).collect()
}

fn bound(text: &[u8], seq: u64) -> Result<Id, NoReply> {
    match text {
        b"-" => Ok((0, 0)),
        b"+" => Ok((u64::MAX, u64::MAX)),
        id => parse_id(id, seq),
    }
}

fn id_reply((ms, seq): Id) -> Reply {
    Reply::Bytes(format!("{ms}-{seq}").into())
}

fn entry((id, fields): (&Id, &Vec<Bytes>)) -> Reply {
    Reply::Array(vec![id_reply(*id), Reply::Array(texts(fields))])
}
