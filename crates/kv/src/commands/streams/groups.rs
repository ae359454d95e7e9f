//! `XGROUP`, `XACK` and `XPENDING`.

use std::collections::BTreeMap;

use bytes::Bytes;

use super::{
    READS, WRITES,
    arguments::{parse_id, parse_range},
    id_reply, load, may_reap, no_such_group, open, parse_ids,
};
use crate::{
    Call, CommandError, Failure, Reply,
    commands::subcommands::{bad_option, help},
    data::{
        collection::{Group, Stream, StreamId},
        read_ahead::Upcoming,
    },
    exec::{call::OpenKey, spec::*},
    redis::argv::integer,
};

const NO_STREAM: CommandError = CommandError::new(
    "ERR The XGROUP subcommand requires the key to exist. Note that for CREATE you may want to use the \
     MKSTREAM option to create an empty stream automatically.",
);

pub(super) const XGROUP: &[Spec] = &[
    spec(281, "xgroup|create", -5, WRITES.and(DENYOOM), SECOND, Writes("xgroup-create"), create)
        .takes("<key> <group> <id>|$ [MKSTREAM] [ENTRIESREAD <count>]")
        .changes(INSERTS)
        .summary("Creates a group that gets the entries after this id"),
    spec(281, "xgroup|createconsumer", 5, WRITES.and(DENYOOM), SECOND, Writes(BY_FUNCTION), create_consumer)
        .takes("<key> <group> <consumer>")
        .changes(INSERTS)
        .summary("Creates a consumer"),
    spec(281, "xgroup|delconsumer", 5, WRITES, SECOND, Writes("xgroup-delconsumer"), remove_consumer)
        .takes("<key> <group> <consumer>")
        .changes(DELETES)
        .summary("Removes a consumer and its pending entries"),
    spec(281, "xgroup|destroy", 4, WRITES, SECOND, Writes("xgroup-destroy"), destroy)
        .takes("<key> <group>")
        .changes(DELETES)
        .summary("Removes a group"),
    help(281, "xgroup|help", READS),
    spec(281, "xgroup|setid", -5, WRITES, SECOND, Writes("xgroup-setid"), set_id)
        .takes("<key> <group> <id>|$ [ENTRIESREAD <count>]")
        .summary("Sets a group's last delivered id"),
];

/// `XGROUP CREATE key group id|$ [MKSTREAM] [ENTRIESREAD count]`
fn create(call: &mut Call) -> Result<Reply, Failure> {
    let args = call.args();
    let (creates_stream, entries_read) = parse_options(call, true)?;
    let (opened, mut stream) = open(call, &args[1])?;
    if !opened.exists() && !creates_stream {
        return Err(NO_STREAM.into());
    }
    let last_id = parse_last_id(&args[3], &stream)?;
    if stream.group(call, &args[2])?.is_some() {
        return Err(CommandError::new("BUSYGROUP Consumer Group name already exists").into());
    }
    stream.create_group(call, &args[2], last_id, at_most_added(entries_read, &stream))?;
    if opened.exists() {
        call.notify(&args[1]);
    }
    call.save_unseen(opened, stream.close())?;
    Ok(Reply::Ok)
}

/// `XGROUP SETID key group id|$ [ENTRIESREAD count]`
fn set_id(call: &mut Call) -> Result<Reply, Failure> {
    let (_, entries_read) = parse_options(call, false)?;
    let (opened, mut stream, mut group) = open_group(call)?;
    group.last_id = match &call.args()[3][..] {
        b"-" => StreamId::ZERO,
        b"+" => StreamId::MAX,
        id => parse_last_id(id, &stream)?,
    };
    group.entries_read = at_most_added(entries_read, &stream);
    stream.put_group(call, &group)?;
    call.save_unseen(opened, stream.close())?;
    call.notify(&call.args()[1]);
    Ok(Reply::Ok)
}

/// Parses `[MKSTREAM] [ENTRIESREAD count]`. `MKSTREAM` is only allowed with `CREATE`.
fn parse_options(call: &Call, creates: bool) -> Result<(bool, Option<u64>), CommandError> {
    let mut creates_stream = false;
    let mut entries_read = None;
    let mut options = call.options(4);
    while let Some(option) = options.next() {
        match &*option {
            "mkstream" if creates => creates_stream = true,
            "entriesread" if options.len() > 0 => {
                let count = options.integer()?;
                if count < -1 {
                    return Err(CommandError::new("ERR value for ENTRIESREAD must be positive or -1"));
                }
                entries_read = u64::try_from(count).ok();
            }
            _ => return Err(bad_option(call)),
        }
    }
    Ok((creates_stream, entries_read))
}

/// Limits `ENTRIESREAD`: no group has read more entries than the stream ever had.
fn at_most_added(entries_read: Option<u64>, stream: &Stream) -> Option<u64> {
    entries_read.map(|read| read.min(stream.history.entries_added))
}

fn parse_last_id(text: &[u8], stream: &Stream) -> Result<StreamId, CommandError> {
    if text == b"$" { Ok(stream.history.last_id) } else { parse_id(text, 0) }
}

/// Looks up the key and the group that a subcommand names. Both must exist.
fn open_group<'a>(call: &mut Call<'a, '_>) -> Result<(OpenKey<'a>, Stream, Group), Failure> {
    let [_, key, name, ..] = call.args() else { unreachable!("the arity was checked") };
    let (opened, stream) = open(call, key)?;
    if !opened.exists() {
        return Err(NO_STREAM.into());
    }
    let Some(group) = stream.group(call, name)? else { return Err(no_group(key, name).into()) };
    Ok((opened, stream, group))
}

pub(super) fn no_group(key: &[u8], group: &[u8]) -> CommandError {
    let key = String::from_utf8_lossy(key);
    let group = String::from_utf8_lossy(group);
    CommandError::from(format!("NOGROUP No such consumer group '{group}' for key name '{key}'"))
}

fn destroy(call: &mut Call) -> Result<Reply, Failure> {
    let args = call.args();
    let (opened, mut stream) = open(call, &args[1])?;
    if !opened.exists() {
        return Err(NO_STREAM.into());
    }
    let Some(group) = stream.group(call, &args[2])? else { return Ok(Reply::Integer(0)) };
    stream.remove_group(call, &args[2], &group, &may_reap(call))?;
    call.save_unseen(opened, stream.close())?;
    call.notify(&args[1]);
    Ok(Reply::Integer(1))
}

fn create_consumer(call: &mut Call) -> Result<Reply, Failure> {
    let (opened, mut stream, group) = open_group(call)?;
    let name = &call.args()[3];
    if stream.consumer(call, &group, name)?.is_some() {
        return Ok(Reply::Integer(0));
    }
    stream.see_consumer(call, &call.args()[1], &group, name, false)?;
    call.save_unseen(opened, stream.close())?;
    Ok(Reply::Integer(1))
}

fn remove_consumer(call: &mut Call) -> Result<Reply, Failure> {
    let (opened, mut stream, group) = open_group(call)?;
    let consumer = stream.consumer(call, &group, &call.args()[3])?;
    let Some(consumer) = consumer else { return Ok(Reply::Integer(0)) };
    let pending = stream.remove_consumer(call, &group, &consumer, &may_reap(call))?;
    call.save_unseen(opened, stream.close())?;
    call.notify(&call.args()[1]);
    Ok(Reply::length(pending))
}

pub(super) fn xack(call: &mut Call) -> Result<Reply, Failure> {
    let args = call.args();
    let (opened, mut stream) = open(call, &args[0])?;
    call.count_lookup(opened.exists());
    let Some(group) = stream.group(call, &args[1])? else { return Ok(Reply::Integer(0)) };
    let mut removed = 0;
    let ids = parse_ids(&args[2..])?;
    let mut ids = Upcoming::new(call, &ids);
    while let Some(&id) = ids.next(call, |probe, id| stream.probe_pending(probe, &group, *id)) {
        removed += i64::from(stream.remove_pending(call, &group, id)?);
    }
    if removed > 0 {
        call.save_unseen(opened, stream.close())?;
    }
    Ok(Reply::Integer(removed))
}

/// `XPENDING key group [[IDLE ms] start end count [consumer]]`
pub(super) fn xpending(call: &mut Call) -> Result<Reply, Failure> {
    let [key, group_name, rest @ ..] = call.args() else { unreachable!("the arity was checked") };
    let (min_idle, range) = match rest {
        [] => (0, None),
        _ if !(3..=6).contains(&rest.len()) => return Err(CommandError::SYNTAX.into()),
        [option, min_idle, range @ ..] if option.eq_ignore_ascii_case(b"idle") => {
            (integer(min_idle)?, Some(range))
        }
        range => (0, Some(range)),
    };
    let range = match range {
        None => None,
        // As in Redis, up to two arguments after the consumer are ignored, unless there's an
        // `IDLE`.
        Some([start, end, count, consumer @ ..]) => {
            let count = integer(count)?;
            Some((parse_range(start, end)?, u64::try_from(count).unwrap_or(0), consumer.first()))
        }
        Some(_) => return Err(CommandError::SYNTAX.into()),
    };
    let missing = || CommandError::from(no_such_group(key, group_name));
    let stream = load(call, key)?.ok_or_else(missing)?;
    let group = stream.group(call, group_name)?.ok_or_else(missing)?;
    let Some((ids, count_max, consumer)) = range else { return summary(call, &stream, &group) };
    let consumer = match consumer {
        None => None,
        Some(name) => match stream.consumer(call, &group, name)? {
            Some(consumer) => Some(consumer.number),
            None => return Ok(Reply::Array(Vec::new())),
        },
    };
    let mut found = Vec::new();
    let mut names = Names::default();
    let now = call.now().0;
    stream.visit_pending(call, &group, consumer, *ids.start(), &mut |call, id, pending| {
        if found.len() as u64 >= count_max || id > *ids.end() {
            return Ok(false);
        }
        let idle_ms = pending.idle_ms(now);
        if idle_ms >= u64::try_from(min_idle).unwrap_or(0) {
            let idle = pending.consumer.map_or(Reply::Integer(-1), |_| Reply::length(idle_ms));
            let name = names.get(call, &stream, &group, pending.consumer)?;
            let id = id_reply(call, id)?;
            let name = call.text(name)?;
            found.push(Reply::Array(vec![id, name, idle, Reply::length(pending.deliveries)]));
        }
        Ok(true)
    })?;
    Ok(Reply::Array(found))
}

/// Replies with the number of pending entries, their first and last id, and the number of pending
/// entries of each consumer.
fn summary(call: &mut Call, stream: &Stream, group: &Group) -> Result<Reply, Failure> {
    let Some((first, last)) = stream.pending_ends(call, group)? else {
        return Ok(Reply::Array(vec![Reply::Integer(0), Reply::Nil, Reply::Nil, Reply::NullArray]));
    };
    let count = Reply::length(stream.count_pending(call, group, None)?);
    let mut busy = Vec::new();
    let mut add = |call: &mut Call, name: Bytes, count: u64| -> Result<(), Failure> {
        call.reserve(name.len(), 1)?;
        busy.push((name, count));
        Ok(())
    };
    if !call.prices().skips_idle_consumers {
        stream.visit_consumers(call, group, &mut |call, consumer| {
            let count = stream.count_pending(call, group, Some(consumer.number))?;
            if count > 0 { add(call, consumer.name, count) } else { Ok(()) }
        })?;
    } else {
        stream.visit_busy_consumers(call, group, &mut |call, consumer, count| {
            // This pays for decoding the consumer, and for sorting it by its name.
            call.spend(1)?;
            add(call, consumer.name, count)
        })?;
        busy.sort_unstable();
    }
    let pair = |(name, count): (Bytes, u64)| {
        Reply::Array(vec![Reply::Bytes(name), Reply::Bytes(count.to_string().into())])
    };
    let consumers = busy.into_iter().map(pair).collect();
    Ok(Reply::Array(vec![count, id_reply(call, first)?, id_reply(call, last)?, Reply::Array(consumers)]))
}

/// Cache of consumer names by consumer number.
#[derive(Debug, Default)]
pub(super) struct Names(BTreeMap<u32, Bytes>);

impl Names {
    /// Returns the name of a pending entry's consumer, which is empty for a released entry.
    pub(super) fn get(
        &mut self,
        call: &mut Call,
        stream: &Stream,
        group: &Group,
        consumer: Option<u32>,
    ) -> Result<Bytes, Failure> {
        let Some(consumer) = consumer else { return Ok(Bytes::new()) };
        if let Some(name) = self.0.get(&consumer) {
            return Ok(name.clone());
        }
        let name = stream.consumer_at(call, group, consumer)?.name;
        self.0.insert(consumer, name.clone());
        Ok(name)
    }
}
