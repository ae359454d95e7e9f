//! Entry removal that takes consumer groups into account: `XDELEX`, `XACKDEL` and trimming.

use bytes::Bytes;

use super::{open, parse_ids};
use crate::{
    Call, CommandError, Failure, Reply,
    data::{
        collection::{Group, Stream, StreamId},
        read_ahead::Upcoming,
    },
    exec::call::OpenKey,
    redis::{argv::Word, numbers::parse_integer},
};

/// Number of entries in a node of a Redis stream. As in Redis, a trim with `~` and `KEEPREF`
/// removes only whole nodes. Pontoon stores no such nodes, so it counts them from the first entry
/// that the stream ever had.
const NODE_LEN: u64 = 100;
/// Size at which a node of a Redis stream ends before it has [`NODE_LEN`] entries.
const NODE_BYTES: u64 = 4096;
/// Size of an entry in a node, in addition to its fields and values. It's a little more than in
/// Redis, so that a `LIMIT` that is enough for a node there is enough here.
const ENTRY_OVERHEAD_BYTES: u64 = 12;
/// Number of groups whose pending entries are read ahead for each removed entry.
const PROBED_GROUPS_MAX: usize = 8;
/// A trim compares entries with the groups' pending entries in rounds. This is the maximum number
/// of entries times groups in a round.
const ROUND_CHECKS: u64 = 1024;
/// A trim that may stop early does so after this fraction of a write's steps.
const STEPS_DIVISOR: u64 = 8;

/// Replies for each id of `XDELEX` and `XACKDEL`.
const NOT_FOUND: Reply = Reply::Integer(-1);
const REMOVED: Reply = Reply::Integer(1);
const STILL_NEEDED: Reply = Reply::Integer(2);

/// Effect of a removal on the groups that refer to the entry.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub(super) enum References {
    /// `KEEPREF`: the entry stays pending.
    #[default]
    Keep,
    /// `DELREF`: the entry stops being pending, in all groups.
    Delete,
    /// `ACKED`: the entry is removed only if all groups have read and acknowledged it.
    Acked,
}

impl References {
    /// Parses an option in lower case.
    pub(super) fn parse(word: &str) -> Option<References> {
        match word {
            "keepref" => Some(References::Keep),
            "delref" => Some(References::Delete),
            "acked" => Some(References::Acked),
            _ => None,
        }
    }

    /// Returns the groups that a removal must look at.
    fn groups(self, call: &mut Call, stream: &Stream) -> Result<Vec<Group>, Failure> {
        if self == References::Keep { Ok(Vec::new()) } else { stream.groups(call) }
    }
}

/// Limit to which a stream is trimmed: `MAXLEN|MINID [=|~] threshold [LIMIT count]`.
#[derive(Debug, Clone, Copy)]
pub(super) struct Trim {
    pub(super) threshold: Threshold,
    pub(super) is_exact: bool,
    /// Maximum number of entries that the trim removes.
    pub(super) count_max: u64,
    pub(super) references: References,
    /// Whether the trim ends early instead of failing, if the groups cause too much work.
    pub(super) may_stop: bool,
}

#[derive(Debug, Clone, Copy)]
pub(super) enum Threshold {
    /// `MAXLEN`
    Length(u64),
    /// `MINID`
    Id(StreamId),
}

impl Trim {
    /// Removes the oldest eligible entries and returns how many were removed.
    pub(super) fn apply(&self, call: &mut Call, stream: &mut Stream) -> Result<u64, Failure> {
        let len = stream.len();
        let excess = match self.threshold {
            Threshold::Length(max) => len.saturating_sub(max),
            Threshold::Id(min) => stream.rank(call, min)?,
        };
        let mut count = excess.min(self.count_max);
        if !self.is_exact && self.references == References::Keep && count < len {
            count = in_whole_nodes(call, stream, count)?;
        }
        if count == 0 {
            return Ok(0);
        }
        let groups = self.references.groups(call, stream)?;
        let Some(read_by_all) = groups.iter().map(|group| group.last_id).min() else {
            return stream.trim(call, 0..count).map(|()| count);
        };
        let mut end = count;
        if self.references == References::Acked {
            end = read_by_all.next().map_or(Ok(len), |unread| stream.rank(call, unread))?;
            if let Threshold::Id(_) = self.threshold {
                end = end.min(excess);
            }
        }
        self.apply_in_rounds(call, stream, &groups, count, end)
    }

    /// Removes up to `count` of the entries before the position `end`.
    fn apply_in_rounds(
        &self,
        call: &mut Call,
        stream: &mut Stream,
        groups: &[Group],
        count: u64,
        end: u64,
    ) -> Result<u64, Failure> {
        let steps_left = call.steps_left();
        let steps_max = call.steps_max().0 / STEPS_DIVISOR;
        let mut kept = 0;
        let mut removed = 0;
        while removed < count && kept + removed < end {
            if self.may_stop && steps_left - call.steps_left() > steps_max {
                break;
            }
            // Rounds grow with the number of entries that had to stay.
            let round = (count - removed + kept).min(ROUND_CHECKS / groups.len() as u64).max(1);
            let ids = stream.ids(call, kept..(kept + round).min(end - removed))?;
            let mut stays = vec![false; ids.len()];
            for group in groups {
                for at in pending_among(call, stream, group, &ids)? {
                    match self.references {
                        References::Acked => stays[at] = true,
                        _ => drop(stream.remove_pending(call, group, ids[at])?),
                    }
                }
            }
            for run in stays.chunk_by(bool::eq) {
                if run[0] {
                    kept += run.len() as u64;
                } else if removed < count {
                    let len = (run.len() as u64).min(count - removed);
                    stream.trim(call, kept..kept + len)?;
                    removed += len;
                }
            }
        }
        Ok(removed)
    }
}

/// Returns how many of the first `count` entries make up whole nodes. The stream has more.
fn in_whole_nodes(call: &mut Call, stream: &Stream, count: u64) -> Result<u64, Failure> {
    let removed = stream.history.entries_added.wrapping_sub(stream.len());
    let mut whole = count.saturating_sub(removed.wrapping_add(count) % NODE_LEN);
    let mut bytes = 0;
    let positions = if whole < count { whole..count + 1 } else { 0..0 };
    for (position, size) in positions.clone().zip(stream.sizes(call, positions)?) {
        // An entry that doesn't fit begins the next node.
        if bytes + size >= NODE_BYTES {
            whole = position;
            bytes = 0;
        }
        bytes += size + ENTRY_OVERHEAD_BYTES;
    }
    Ok(whole)
}

/// Returns the indexes of those `ids` that are pending in a group. The ids must be sorted.
fn pending_among(
    call: &mut Call,
    stream: &Stream,
    group: &Group,
    ids: &[StreamId],
) -> Result<Vec<usize>, Failure> {
    let (Some(first), Some(last)) = (ids.first(), ids.last()) else { return Ok(Vec::new()) };
    let mut found = Vec::new();
    stream.visit_by_id(call, group, *first, &mut |_, id, pending| {
        found.extend(pending.and(ids.binary_search(&id).ok()));
        Ok(id < *last)
    })?;
    Ok(found)
}

/// `XDELEX key [KEEPREF|DELREF|ACKED] IDS count id...`
pub(super) fn xdelex(call: &mut Call) -> Result<Reply, Failure> {
    let args = call.args();
    let (opened, stream) = open(call, &args[0])?;
    let (references, ids) = parse_removal(&args[1..])?;
    if !opened.exists() {
        return Ok(Reply::Array(vec![NOT_FOUND; ids.len()]));
    }
    remove(call, opened, stream, None, references, ids)
}

/// `XACKDEL key group [KEEPREF|DELREF|ACKED] IDS count id...`
pub(super) fn xackdel(call: &mut Call) -> Result<Reply, Failure> {
    let args = call.args();
    let (opened, stream) = open(call, &args[0])?;
    call.count_lookup(opened.exists());
    let (references, ids) = parse_removal(&args[2..])?;
    let Some(group) = stream.group(call, &args[1])? else {
        return Ok(Reply::Array(vec![NOT_FOUND; ids.len()]));
    };
    remove(call, opened, stream, Some(group), references, ids)
}

/// Parses `[KEEPREF|DELREF|ACKED] IDS count id...`, in any order.
fn parse_removal(mut args: &[Bytes]) -> Result<(References, &[Bytes]), CommandError> {
    const BAD_COUNT: CommandError = CommandError::new("ERR Number of IDs must be a positive integer");
    const TOO_FEW: CommandError =
        CommandError::new("ERR The `numids` parameter must match the number of arguments");
    let mut references = None;
    let mut ids = None;
    while let [option, after @ ..] = args {
        match (&*Word::new(option), after) {
            ("ids", [count, after @ ..]) => {
                let count = parse_integer(count).filter(|count| *count > 0).ok_or(BAD_COUNT)?;
                let (listed, after) = after.split_at_checked(count as usize).ok_or(TOO_FEW)?;
                ids = Some(listed);
                args = after;
            }
            (word, _) if references.is_none() => {
                references = Some(References::parse(word).ok_or(CommandError::SYNTAX)?);
                args = after;
            }
            _ => return Err(CommandError::SYNTAX),
        }
    }
    Ok((references.unwrap_or_default(), ids.ok_or(CommandError::new("ERR IDS option is required"))?))
}

/// Removes entries by id. With a group in `acknowledges`, removes only its pending entries, and
/// acknowledges them even if they must stay.
fn remove(
    call: &mut Call,
    opened: OpenKey<'_>,
    mut stream: Stream,
    acknowledges: Option<Group>,
    references: References,
    ids: &[Bytes],
) -> Result<Reply, Failure> {
    let ids = parse_ids(ids)?;
    let len = stream.len();
    let groups = references.groups(call, &stream)?;
    let mut replies = Vec::new();
    let mut is_changed = false;
    let mut ids = Upcoming::new(call, &ids);
    while let Some(&id) = ids.next(call, |probe, id| {
        _ = stream.get(probe, *id);
        acknowledges
            .iter()
            .chain(&groups)
            .take(PROBED_GROUPS_MAX)
            .for_each(|group| stream.probe_pending(probe, group, *id));
    }) {
        if let Some(group) = &acknowledges {
            if !stream.remove_pending(call, group, id)? {
                replies.push(NOT_FOUND);
                continue;
            }
            is_changed = true;
        }
        let mut is_needed = false;
        for group in &groups {
            if references == References::Delete {
                is_changed |= stream.remove_pending(call, group, id)?;
            } else if group.last_id < id || stream.pending(call, group, id)?.is_some() {
                is_needed = true;
                break;
            }
        }
        if is_needed && call.rules().reports_missing_entries {
            is_needed = stream.contains(call, id)?;
        }
        replies.push(match is_needed {
            true => STILL_NEEDED,
            false if stream.remove(call, id)? || acknowledges.is_some() => REMOVED,
            false => NOT_FOUND,
        });
    }
    if stream.len() < len {
        call.save(opened, stream.close())?;
    } else if is_changed {
        call.save_unseen(opened, stream.close())?;
    }
    Ok(Reply::Array(replies))
}
