//! `BLOCK` support for `XREAD` and `XREADGROUP`: the reads that a server uses to check for entries.

use bytes::Bytes;

use super::{
    XLASTID, XREADY, group_of_read, id_reply, load,
    reads::{IdleEntries, ReadArguments},
};
use crate::{
    Call, Command, CommandError, Failure, Levels, Reply,
    data::collection::StreamId,
    exec::{
        blocking::{BlockingCall, Source, due_in},
        spec::option_of_read,
    },
    redis::numbers::parse_unsigned,
    store::layout::head_key,
};

/// Shortest wait for an idle entry. A read only estimates the cluster clock, so an attempt may come
/// too early. This pause limits how often that repeats.
const CLAIM_PAUSE_MS: u64 = 5;

pub(super) fn xlastid(call: &mut Call) -> Result<Reply, Failure> {
    let mut ids = Vec::new();
    for key in call.args() {
        let last_id = load(call, key)?.map_or(StreamId::ZERO, |stream| stream.history.last_id);
        ids.push(id_reply(call, last_id)?);
    }
    Ok(Reply::Array(ids))
}

/// Takes the arguments of an `XREADGROUP` whose ids are all `>`, and replies as
/// [`Source::available`] describes. An element is the `COUNT` entries of one call.
pub(super) fn xready(call: &mut Call) -> Result<Reply, Failure> {
    let request = ReadArguments::parse(call.args(), true, call.level())?;
    let Some([name, _]) = request.group else { unreachable!("the parser checks this") };
    let mut delays_ms = Vec::new();
    for key in request.keys {
        let stream = load(call, key)?;
        let group = group_of_read(call, stream.as_ref(), key, name)?;
        let stream = stream.expect("a group has a stream");
        let read = group.last_id.next().map_or(Ok(stream.len()), |unread| stream.rank(call, unread))?;
        if read < stream.len() {
            return Ok(Reply::length((stream.len() - read).div_ceil(request.count_max)));
        }
        let Some(min_idle_ms) = request.min_idle_ms else { continue };
        let idle = IdleEntries::find(call, &stream, &group, min_idle_ms, 1, request.keys.len())?;
        match idle.found.first() {
            Some((_, pending)) if pending.consumer.is_none() => return Ok(Reply::Integer(1)),
            None if !idle.is_cluttered() => delays_ms.extend(idle.next_ms),
            _ => delays_ms.push(0),
        }
    }
    Ok(delays_ms.into_iter().min().map_or(Reply::Integer(0), |ms| due_in(ms.max(CLAIM_PAUSE_MS))))
}

/// Returns the blocking call of an `XREAD` or `XREADGROUP` with `BLOCK`. A single source covers all
/// of its streams.
pub(super) fn block(command: &Command) -> Result<Option<BlockingCall>, CommandError> {
    let args = command.args();
    let Some(timeout) = option_of_read(args, "block").and_then(|option| args.get(option + 1)) else {
        return Ok(None);
    };
    // An invalid command must fail now, and not wait. The first attempt checks the feature level.
    let request = ReadArguments::parse(args, !command.is_read(), Levels::KNOWN.highest)?;
    let timeout_ms = parse_unsigned(timeout).filter(|ms| *ms > 0);
    let store_keys: Vec<_> = command.keys().map(|key| head_key(command.database(), key)).collect();
    // Consumers that want the same entries wait in one queue. One that reads its pending entries
    // gets them at once.
    let wants_new = args.iter().rev().take(store_keys.len()).all(|id| id == ">");
    let queue = |[group, _]: [&Bytes; 2]| {
        let idle = request.min_idle_ms.map(|ms| ms.to_string()).unwrap_or_default();
        Source::queue_name(&[format!("group {idle} ").as_bytes(), group].concat(), &store_keys)
    };
    let ready = |_| Command::new(&XREADY, command.database(), args).expect("the arities are the same");
    let source = Source {
        takes: 1,
        queue: request.group.filter(|_| wants_new).map(queue),
        store_keys,
        available: request.group.map(ready),
        attempt: command.clone(),
        is_group: request.group.is_some(),
    };
    Ok(Some(BlockingCall { timeout_ms, sources: vec![source], last_ids: last_ids(command) }))
}

/// Returns the command that looks up the ids for which `$` stands in an `XREAD`. `None`: the
/// `XREAD` has no `$`.
fn last_ids(command: &Command) -> Option<Command> {
    let keys: Vec<_> = command.last_id_positions().map(|(key, _)| command.args()[key].clone()).collect();
    (!keys.is_empty()).then(|| Command::new(&XLASTID, command.database(), &keys).expect("there is a key"))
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
