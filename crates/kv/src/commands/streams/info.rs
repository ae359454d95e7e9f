//! `XINFO`, and the progress of consumer groups.

use bytes::Bytes;

use super::{
    NO_SUCH_KEY, READS, RETURNS, entries,
    groups::{Names, no_group},
    id_reply, load,
};
use crate::{
    Call, ClusterTime, Failure, Reply,
    commands::subcommands::{bad_option, help},
    data::collection::{Consumer, Direction, Group, History, Stream, StreamId, next_count},
    exec::spec::*,
    redis::argv::integer,
};

pub(super) const XINFO: &[Spec] = &[
    spec(286, "xinfo|consumers", 4, RETURNS, SECOND, Reads, xinfo_consumers)
        .takes("<key> <group>")
        .summary("Describes the consumers of a group"),
    spec(286, "xinfo|groups", 3, RETURNS, SECOND, Reads, xinfo_groups)
        .takes("<key>")
        .summary("Describes the groups of a stream"),
    help(286, "xinfo|help", READS),
    spec(286, "xinfo|stream", -3, RETURNS, SECOND, Reads, xinfo_stream)
        .takes("<key> [FULL [COUNT <count>]]")
        .summary("Describes a stream, and with FULL also its entries and groups"),
];

/// Default `COUNT` of `XINFO STREAM FULL`: the maximum number of entries in the reply, and of
/// pending entries for each group and each consumer.
const DETAILS: u64 = 10;

/// The active time of a consumer that has never been active.
const NEVER: Reply = Reply::Integer(-1);

/// Counts the entries that were ever added to a stream up to some id. Deletions can make that
/// number unknown, in the same cases as in Redis.
#[derive(Debug, Clone, Copy)]
pub(in crate::commands) struct Positions {
    len: u64,
    first_id: StreamId,
    history: History,
}

impl Positions {
    pub(in crate::commands) fn of(call: &mut Call, stream: &Stream) -> Result<Positions, Failure> {
        let first_id = stream.end_id(call, Direction::Forward)?.unwrap_or_default();
        Ok(Positions { len: stream.len(), first_id, history: stream.history })
    }

    /// Number of entries that were ever added up to this id. `None`: the number is unknown.
    pub(in crate::commands) fn count_to(&self, id: StreamId) -> Option<u64> {
        let History { last_id, entries_added, max_deleted_id } = self.history;
        let before_first = entries_added.wrapping_sub(self.len);
        match () {
            () if entries_added == 0 => Some(0),
            () if self.len == 0 && id <= last_id => Some(entries_added),
            () if id > StreamId::ZERO && id < max_deleted_id => None,
            () if id == last_id => Some(entries_added),
            () if id > last_id || max_deleted_id > StreamId::ZERO && max_deleted_id >= self.first_id => None,
            () if id < self.first_id => Some(before_first),
            () if id == self.first_id => Some(before_first + 1),
            () => None,
        }
    }

    /// Moves a group past `ids`, which are the next entries that the stream has. `has_earlier` says
    /// whether it has any before them.
    pub(super) fn advance(
        call: &mut Call,
        stream: &Stream,
        group: &mut Group,
        ids: &[StreamId],
        has_earlier: bool,
    ) -> Result<(), Failure> {
        // A group that keeps up needs no search for the stream's first entry.
        let mut known: Option<Positions> = None;
        for (at, id) in ids.iter().enumerate() {
            // Entries between the two ids may have been trimmed or deleted. They count as read.
            let is_adjacent = (has_earlier || at > 0) && !stream.history.has_gap_after(group.last_id);
            let next =
                group.entries_read.map(next_count).filter(|read| is_possible(call, stream.history, *read));
            group.entries_read = match (next, known) {
                (Some(read), _) if is_adjacent => Some(read),
                (_, None) => known.insert(Positions::of(call, stream)?).count_to(*id),
                (_, Some(positions)) => positions.count_to(*id),
            };
            group.last_id = *id;
        }
        Ok(())
    }

    /// Number of entries that a group has yet to read, or nil if the number is unknown.
    fn lag(&self, call: &Call, group: &Group) -> Reply {
        if self.len == 0 || group.last_id.max(self.history.max_deleted_id) < self.first_id {
            return Reply::length(self.len);
        }
        let read = match group.entries_read {
            Some(read)
                if is_possible(call, self.history, read) && !self.history.has_gap_after(group.last_id) =>
            {
                Some(read)
            }
            _ => self.count_to(group.last_id),
        };
        read.map_or(Reply::Nil, |read| Reply::length(self.history.entries_added.wrapping_sub(read)))
    }
}

/// Whether a group can have read this many entries. `ENTRIESREAD`, `ENTRIESADDED` and `RESTORE` can
/// set counters that contradict each other, which would make the lag negative.
fn is_possible(call: &Call, history: History, entries_read: u64) -> bool {
    entries_read <= history.entries_added || !call.rules().bounds_entries_read
}

fn xinfo_groups(call: &mut Call) -> Result<Reply, Failure> {
    let stream = load(call, &call.args()[1])?.ok_or(NO_SUCH_KEY)?;
    groups(call, &stream)
}

fn xinfo_consumers(call: &mut Call) -> Result<Reply, Failure> {
    let key = &call.args()[1];
    let name = &call.args()[2];
    let stream = load(call, key)?.ok_or(NO_SUCH_KEY)?;
    let group = stream.group(call, name)?.ok_or_else(|| no_group(key, name))?;
    consumers(call, &stream, &group)
}

fn xinfo_stream(call: &mut Call) -> Result<Reply, Failure> {
    let stream = load(call, &call.args()[1])?.ok_or(NO_SUCH_KEY)?;
    let details = match &call.args()[2..] {
        [] => None,
        [full] if is_word(full, "full") => Some(DETAILS),
        [full, option, count] if is_word(full, "full") && is_word(option, "count") => {
            Some(u64::try_from(integer(count)?).unwrap_or(DETAILS))
        }
        _ => return Err(bad_option(call).into()),
    };
    describe(call, &stream, details)
}

fn is_word(argument: &[u8], word: &str) -> bool {
    argument.eq_ignore_ascii_case(word.as_bytes())
}

/// Replies with the Unix time of a cluster time, in ms.
fn time_reply(call: &Call, ms: u64) -> Reply {
    Reply::length(call.clock().unix_ms(ClusterTime(ms)))
}

/// Replies with a map from these names to their values.
fn map(call: &mut Call, fields: Vec<(&'static str, Reply)>) -> Result<Reply, Failure> {
    call.reserve(fields.iter().map(|(name, _)| name.len()).sum(), fields.len())?;
    let named = |(name, value)| (Reply::Bytes(Bytes::from_static(str::as_bytes(name))), value);
    Ok(Reply::Map(fields.into_iter().map(named).collect()))
}

fn describe(call: &mut Call, stream: &Stream, details: Option<u64>) -> Result<Reply, Failure> {
    // Estimates the size of the tree in which Redis would store the entries, with up to 100 in each
    // node.
    let nodes = stream.len().div_ceil(100);
    let first_id = stream.end_id(call, Direction::Forward)?.unwrap_or_default();
    let idempotence = stream.idempotence(call)?;
    let (producers, ids) = stream.count_remembered(call, &idempotence)?;
    let mut fields = vec![
        ("length", Reply::length(stream.len())),
        ("radix-tree-keys", Reply::length(nodes)),
        ("radix-tree-nodes", Reply::length(nodes + 1)),
        ("last-generated-id", id_reply(call, stream.history.last_id)?),
        ("max-deleted-entry-id", id_reply(call, stream.history.max_deleted_id)?),
        ("entries-added", Reply::length(stream.history.entries_added)),
        ("recorded-first-entry-id", id_reply(call, first_id)?),
        ("idmp-duration", Reply::length(idempotence.duration_s)),
        ("idmp-maxsize", Reply::length(idempotence.ids_max)),
        ("pids-tracked", Reply::length(producers)),
        ("iids-tracked", Reply::length(ids)),
        ("iids-added", Reply::length(idempotence.added)),
        ("iids-duplicates", Reply::length(idempotence.duplicates)),
    ];
    if let Some(count) = details {
        let count = if count == 0 { u64::MAX } else { count };
        let found = entries(call, stream, StreamId::ALL, Direction::Forward, count)?;
        fields.push(("entries", Reply::Array(found.into_iter().map(|(_, entry)| entry).collect())));
        fields.push(("groups", full_groups(call, stream, count)?));
    } else {
        fields.push(("groups", Reply::length(stream.count_groups(call)?)));
        for (name, direction) in [("first-entry", Direction::Forward), ("last-entry", Direction::Backward)] {
            let mut found = entries(call, stream, StreamId::ALL, direction, 1)?;
            fields.push((name, found.pop().map_or(Reply::Nil, |(_, entry)| entry)));
        }
    }
    map(call, fields)
}

fn groups(call: &mut Call, stream: &Stream) -> Result<Reply, Failure> {
    let positions = Positions::of(call, stream)?;
    let mut groups = Vec::new();
    stream.visit_groups(call, &mut |call, name, group| {
        let fields = vec![
            ("name", call.text(name)?),
            ("consumers", Reply::length(stream.count_consumers(call, &group)?)),
            ("pending", Reply::length(stream.count_pending(call, &group, None)?)),
            ("last-delivered-id", id_reply(call, group.last_id)?),
            ("entries-read", group.entries_read.map_or(Reply::Nil, Reply::length)),
            ("lag", positions.lag(call, &group)),
        ];
        groups.push(map(call, fields)?);
        Ok(())
    })?;
    Ok(Reply::Array(groups))
}

fn consumers(call: &mut Call, stream: &Stream, group: &Group) -> Result<Reply, Failure> {
    let now = call.now().0;
    let mut consumers = Vec::new();
    stream.visit_consumers(call, group, &mut |call, consumer| {
        let pending = stream.count_pending(call, group, Some(consumer.number))?;
        let fields = vec![
            ("name", call.text(consumer.name)?),
            ("pending", Reply::length(pending)),
            ("idle", Reply::length(now.saturating_sub(consumer.seen_ms))),
            ("inactive", consumer.active_ms.map_or(NEVER, |ms| Reply::length(now.saturating_sub(ms)))),
        ];
        consumers.push(map(call, fields)?);
        Ok(())
    })?;
    Ok(Reply::Array(consumers))
}

/// Describes all groups and their consumers, with up to `count` pending entries for each group and
/// each consumer.
fn full_groups(call: &mut Call, stream: &Stream, count: u64) -> Result<Reply, Failure> {
    let positions = Positions::of(call, stream)?;
    let mut groups = Vec::new();
    stream.visit_groups(call, &mut |call, name, group| {
        let mut consumers = Vec::new();
        stream.visit_consumers(call, &group, &mut |call, consumer| {
            let fields = vec![
                ("name", call.text(consumer.name.clone())?),
                ("seen-time", time_reply(call, consumer.seen_ms)),
                ("active-time", consumer.active_ms.map_or(NEVER, |ms| time_reply(call, ms))),
                ("pel-count", Reply::length(stream.count_pending(call, &group, Some(consumer.number))?)),
                ("pending", pending(call, stream, &group, Some(&consumer), count)?),
            ];
            consumers.push(map(call, fields)?);
            Ok(())
        })?;
        let fields = vec![
            ("name", call.text(name)?),
            ("last-delivered-id", id_reply(call, group.last_id)?),
            ("entries-read", group.entries_read.map_or(Reply::Nil, Reply::length)),
            ("lag", positions.lag(call, &group)),
            ("pel-count", Reply::length(stream.count_pending(call, &group, None)?)),
            ("nacked-count", Reply::length(stream.count_released(call, &group)?)),
            ("pending", pending(call, stream, &group, None, count)?),
            ("consumers", Reply::Array(consumers)),
        ];
        groups.push(map(call, fields)?);
        Ok(())
    })?;
    Ok(Reply::Array(groups))
}

/// Describes up to `count` pending entries, either of one consumer or of the whole group. For a
/// group, each entry includes the name of its consumer.
fn pending(
    call: &mut Call,
    stream: &Stream,
    group: &Group,
    consumer: Option<&Consumer>,
    count: u64,
) -> Result<Reply, Failure> {
    let mut found = Vec::new();
    let mut names = Names::default();
    let number = consumer.map(|consumer| consumer.number);
    stream.visit_pending(call, group, number, StreamId::ZERO, &mut |call, id, pending| {
        let mut fields = vec![id_reply(call, id)?];
        if consumer.is_none() {
            let name = names.get(call, stream, group, pending.consumer)?;
            fields.push(call.text(name)?);
        }
        let delivered =
            pending.consumer.map_or(Reply::Integer(0), |_| time_reply(call, pending.delivered_ms));
        fields.extend([delivered, Reply::length(pending.deliveries)]);
        found.push(Reply::Array(fields));
        Ok((found.len() as u64) < count)
    })?;
    Ok(Reply::Array(found))
}
