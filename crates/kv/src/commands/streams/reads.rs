//! `XREAD` and `XREADGROUP`.
//!
//! The functions here never wait. With `BLOCK`, the client's server waits for new entries: see
//! [`crate::exec::blocking`].

use bytes::Bytes;

use super::{entry_reply, id_reply, info::Positions, load, no_such_group, open, parse_id};
use crate::{
    Call, Command, CommandError, Failure, Reply,
    data::collection::{Consumer, Direction, Group, Pending, Stream, StreamId, next_count},
    exec::{
        blocking::{BlockingCall, Source},
        spec::{Spec, WRITE, option_of_read},
    },
    mutants::{Mutant, planted},
    redis::{
        argv::Options,
        numbers::{parse_integer, parse_unsigned},
    },
    store::layout::head_key,
};

/// Arguments of an `XREAD`: `[COUNT count] [BLOCK ms] STREAMS key... id...`. An `XREADGROUP` also
/// has `GROUP group consumer` and `[NOACK]`.
struct Request<'a> {
    /// Names of the group and the consumer.
    group: Option<[&'a Bytes; 2]>,
    no_ack: bool,
    /// Maximum number of entries of each stream.
    count_max: u64,
    keys: &'a [Bytes],
    ids: &'a [Bytes],
}

impl<'a> Request<'a> {
    fn parse(spec: &Spec, args: &'a [Bytes]) -> Result<Request<'a>, CommandError> {
        let (mut group, mut no_ack, mut count_max) = (None, false, u64::MAX);
        let mut options = Options::new(args);
        while let Some(option) = options.next() {
            match (&*option, options.len()) {
                ("block", 1..) => check_timeout(options.value()?)?,
                ("count", 1..) => {
                    let count = u64::try_from(options.integer()?).unwrap_or(0);
                    count_max = if count == 0 { u64::MAX } else { count };
                }
                (name @ "group", 2..) | (name @ "noack", _) if !spec.has(WRITE) => {
                    return Err(CommandError::from(format!(
                        "ERR The {} option is only supported by XREADGROUP. You called XREAD instead.",
                        name.to_uppercase()
                    )));
                }
                ("group", 2..) => group = Some([options.value()?, options.value()?]),
                ("noack", _) => no_ack = true,
                ("streams", 1..) => {
                    let (keys, ids) = options.rest().split_at(options.len() / 2);
                    if keys.len() != ids.len() {
                        return Err(CommandError::new(
                            "ERR Unbalanced XREAD list of streams: for each stream key an ID or '$' must be \
                             specified.",
                        ));
                    }
                    if group.is_none() && spec.has(WRITE) {
                        return Err(CommandError::new("ERR Missing GROUP option for XREADGROUP"));
                    }
                    return Ok(Request { group, no_ack, count_max, keys, ids });
                }
                _ => break,
            }
        }
        Err(CommandError::SYNTAX)
    }
}

fn check_timeout(text: &[u8]) -> Result<(), CommandError> {
    match parse_integer(text) {
        None => Err(CommandError::new("ERR timeout is not an integer or out of range")),
        Some(..0) => Err(CommandError::new("ERR timeout is negative")),
        Some(_) => Ok(()),
    }
}

/// Maximum number of entries that an `XREADGROUP` returns. Each delivery changes several pages, so
/// more entries would be too much work for one command.
const DELIVERED_MAX: u64 = 10_000;

/// Whether the reply has room for an entry with these fields. If not, the client's next command
/// continues with this entry.
fn has_room(call: &Call, fields: &[Bytes]) -> bool {
    /// Upper bound for the memory of an entry or a field in the reply, in addition to its bytes.
    const OVERHEAD_BYTES: u64 = 64;
    let bytes = fields.iter().map(|field| field.len() as u64 + OVERHEAD_BYTES).sum::<u64>();
    bytes + OVERHEAD_BYTES <= call.reply_bytes_left()
}

/// Returns a stream's entries from the id `first` on, as many as fit into the reply. If
/// `must_return` is true, includes the first entry even if the reply may have no room for it.
fn next_entries(
    call: &mut Call,
    stream: &Stream,
    first: StreamId,
    count_max: u64,
    must_return: bool,
) -> Result<Vec<(StreamId, Reply)>, Failure> {
    let mut found = Vec::new();
    stream.visit(call, first..=StreamId::MAX, Direction::Forward, &mut |call, id, fields| {
        let is_needed = must_return && found.is_empty();
        if !is_needed && !has_room(call, &fields) {
            return Ok(false);
        }
        found.push((id, entry_reply(call, id, fields)?));
        Ok((found.len() as u64) < count_max)
    })?;
    Ok(found)
}

fn reply(streams: Vec<(Reply, Reply)>) -> Reply {
    if streams.is_empty() { Reply::NullArray } else { Reply::Streams(streams) }
}

pub(super) fn xread(call: &mut Call) -> Result<Reply, Failure> {
    let request = Request::parse(call.spec(), call.args())?;
    let mut streams = Vec::new();
    for (key, id) in request.keys.iter().zip(request.ids) {
        let stream = load(call, key)?;
        let last_id = match &id[..] {
            b"$" => continue,
            b">" => {
                let text = "ERR The > ID can be specified only when calling XREADGROUP using the GROUP <group> \
                            <consumer> option.";
                return Err(CommandError::new(text).into());
            }
            id => parse_id(id, 0)?,
        };
        let (Some(stream), Some(first)) = (stream, last_id.next()) else { continue };
        let found = next_entries(call, &stream, first, request.count_max, streams.is_empty())?;
        if !found.is_empty() {
            let found = found.into_iter().map(|(_, entry)| entry).collect();
            streams.push((Reply::Bytes(key.clone()), Reply::Array(found)));
        }
    }
    Ok(reply(streams))
}

pub(super) fn xreadgroup(call: &mut Call) -> Result<Reply, Failure> {
    let request = Request::parse(call.spec(), call.args())?;
    let Some([group_name, consumer_name]) = request.group else { unreachable!("the parser checks this") };
    let count_max = request.count_max.min((DELIVERED_MAX / request.keys.len() as u64).max(1));
    let mut streams = Vec::new();
    for (key, id) in request.keys.iter().zip(request.ids) {
        let (opened, mut stream) = open(call, key)?;
        let Some(mut group) = stream.group(call, group_name)? else {
            let error = no_such_group(key, group_name);
            return Err(CommandError::from(format!("{error} in XREADGROUP with GROUP option")).into());
        };
        let last_id = match &id[..] {
            b"$" => {
                let text = "ERR The $ ID is meaningless in the context of XREADGROUP: you want to read the \
                            history of this consumer by specifying a proper ID, or use the > ID to get new \
                            messages. The $ ID would just return an empty result set.";
                return Err(CommandError::new(text).into());
            }
            b">" => StreamId::MAX,
            id => parse_id(id, 0)?,
        };
        let found = if let Some(first) = last_id.next() {
            let consumer = stream.see_consumer(call, key, &group, consumer_name)?;
            deliver_again(call, &mut stream, &group, &consumer, first, count_max)?
        } else {
            let Some(first) = group.last_id.next() else { continue };
            let found = next_entries(call, &stream, first, count_max, streams.is_empty())?;
            // Without new entries, the state must not change, because a blocking call repeats the
            // command.
            if found.is_empty() {
                continue;
            }
            let consumer = stream.see_consumer(call, key, &group, consumer_name)?;
            let ids: Vec<_> = found.iter().map(|(id, _)| *id).collect();
            let is_pending = !request.no_ack && !planted(Mutant::DeliveryAcknowledges);
            deliver(call, &mut stream, &mut group, &ids, is_pending.then_some(&consumer))?;
            found.into_iter().map(|(_, entry)| entry).collect()
        };
        call.save_unseen(opened, stream.close())?;
        streams.push((Reply::Bytes(key.clone()), Reply::Array(found)));
    }
    Ok(reply(streams))
}

/// Records the delivery of new entries to a group. If there's a `consumer`, they become its pending
/// entries.
fn deliver(
    call: &mut Call,
    stream: &mut Stream,
    group: &mut Group,
    ids: &[StreamId],
    consumer: Option<&Consumer>,
) -> Result<(), Failure> {
    let (positions, delivered_ms) = (Positions::of(call, stream)?, call.now().0);
    for id in ids {
        group.entries_read = positions.count_read(group.entries_read, *id);
        if let Some(consumer) = consumer {
            let pending = Pending { consumer: consumer.number, delivered_ms, deliveries: 1 };
            stream.put_pending(call, group, *id, &pending)?;
        }
        group.last_id = *id;
    }
    stream.put_group(call, group)
}

/// Delivers a consumer's pending entries again, from the id `first` on.
fn deliver_again(
    call: &mut Call,
    stream: &mut Stream,
    group: &Group,
    consumer: &Consumer,
    first: StreamId,
    count_max: u64,
) -> Result<Vec<Reply>, Failure> {
    let (mut own, mut found) = (Vec::new(), Vec::new());
    stream.visit_pending(call, group, Some(consumer.number), first, &mut |call, id, pending| {
        call.spend(1)?;
        own.push((id, pending));
        Ok((own.len() as u64) < count_max)
    })?;
    for (id, pending) in own {
        found.push(match stream.get(call, id)? {
            Some(fields) if !found.is_empty() && !has_room(call, &fields) => break,
            Some(fields) => {
                let (delivered_ms, deliveries) = (call.now().0, next_count(pending.deliveries));
                stream.put_pending(call, group, id, &Pending { delivered_ms, deliveries, ..pending })?;
                entry_reply(call, id, fields)?
            }
            None => Reply::Array(vec![id_reply(call, id)?, Reply::NullArray]),
        });
    }
    Ok(found)
}

pub(super) fn xlastid(call: &mut Call) -> Result<Reply, Failure> {
    let mut ids = Vec::new();
    for key in call.args() {
        let last_id = load(call, key)?.map_or(StreamId::ZERO, |stream| stream.history.last_id);
        ids.push(id_reply(call, last_id)?);
    }
    Ok(Reply::Array(ids))
}

/// Returns the blocking call of an `XREAD` or `XREADGROUP` with `BLOCK`. A single source covers all
/// of its streams.
pub(super) fn block(command: &Command) -> Result<Option<BlockingCall>, CommandError> {
    let args = command.args();
    let Some(timeout) = option_of_read(args, "block").and_then(|option| args.get(option + 1)) else {
        return Ok(None);
    };
    // An invalid command must fail now, and not wait.
    Request::parse(command.spec(), args)?;
    let timeout_ms = parse_unsigned(timeout).filter(|ms| *ms > 0);
    // The consumers of a group share its entries, so they wait in one queue.
    let group = option_of_read(args, "group").and_then(|option| args.get(option + 1));
    let source = Source {
        store_keys: command.keys().map(|key| head_key(command.database(), key)).collect(),
        queue: group.cloned(),
        available: None,
        attempt: command.clone(),
    };
    Ok(Some(BlockingCall { timeout_ms, sources: vec![source], last_ids: last_ids(command) }))
}

/// Returns the command that looks up the ids for which `$` stands in an `XREAD`. `None`: the
/// `XREAD` has no `$`.
fn last_ids(command: &Command) -> Option<Command> {
    let keys: Vec<_> = command.last_id_positions().map(|(key, _)| command.args()[key].clone()).collect();
    (!keys.is_empty())
        .then(|| Command::new(&super::XLASTID, command.database(), &keys).expect("there is a key"))
}

impl Command {
    /// Replaces each `$` of an `XREAD` with the id from `reply`. So the server can repeat the
    /// command without missing an entry.
    pub(crate) fn with_last_ids(&self, reply: &Reply) -> Command {
        let mut args = self.args().to_vec();
        if let Reply::Array(ids) = reply {
            for ((_, at), id) in self.last_id_positions().zip(ids) {
                if let Reply::Bytes(id) = id {
                    args[at] = id.clone();
                }
            }
        }
        Command::new(self.spec(), self.database(), &args).expect("it has as many arguments as before")
    }

    /// Finds the keys whose id is `$`. Returns the index of each key, and the index of its `$`.
    fn last_id_positions(&self) -> impl Iterator<Item = (usize, usize)> {
        let args = if self.is_read() { self.args() } else { &[] };
        let keys: Vec<_> = self.spec().keys.positions(args).collect();
        let count = keys.len();
        keys.into_iter().map(move |key| (key, key + count)).filter(|(_, id)| args[*id] == "$")
    }
}
