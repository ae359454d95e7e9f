//! `XREAD` and `XREADGROUP`.
//!
//! The functions here never wait. With `BLOCK`, the client's server waits for new entries: see
//! [`crate::exec::blocking`].

use bytes::Bytes;

use super::{
    affordable_deliveries, delivered_max, entries, entry_reply, group_of_read, id_reply, info::Positions,
    load, open, parse_id, totals::Totals,
};
use crate::{
    Call, CommandError, Failure, FeatureLevel, Reply,
    data::{
        collection::{Direction, Group, Pending, Stream, StreamId, next_count},
        read_ahead::Upcoming,
    },
    mutants::{Mutant, planted},
    redis::{argv::Options, numbers::parse_integer},
    store::layout::corrupt,
};

/// `CLAIM` sets the entries that it skips aside once it meets this many, so later calls needn't
/// skip them again. Smaller numbers stay in place, because `XSETID` allows their ids to be reused.
const SET_ASIDE_MIN: usize = 64;

/// Memory of a pending entry and its id. Prices can't use `size_of`, which depends on the compiler.
const PENDING_BYTES: usize = 48;

/// Arguments of an `XREAD`: `[COUNT count] [MAXCOUNT count] [MAXSIZE bytes] [BLOCK ms] STREAMS
/// key... id...`. An `XREADGROUP` also has `GROUP group consumer` and `[NOACK] [CLAIM ms]`.
pub(super) struct ReadArguments<'a> {
    /// Names of the group and the consumer.
    pub(super) group: Option<[&'a Bytes; 2]>,
    no_ack: bool,
    /// `CLAIM`: also deliver the pending entries that have been idle for this long.
    pub(super) min_idle_ms: Option<u64>,
    /// Maximum number of entries of each stream.
    pub(super) count_max: u64,
    totals: Totals,
    pub(super) keys: &'a [Bytes],
    ids: &'a [Bytes],
}

impl<'a> ReadArguments<'a> {
    pub(super) fn parse(
        args: &'a [Bytes],
        has_group: bool,
        level: FeatureLevel,
    ) -> Result<ReadArguments<'a>, CommandError> {
        let mut group = None;
        let mut no_ack = false;
        let mut min_idle_ms = None;
        let mut count_max = u64::MAX;
        let mut options = Options::new(args);
        let mut totals = Totals::default();
        while let Some(option) = options.next() {
            match (&*option, options.len()) {
                ("block", 1..) => check_timeout(options.value()?)?,
                ("count", 1..) => {
                    let count = u64::try_from(options.integer()?).unwrap_or(0);
                    count_max = if count == 0 { u64::MAX } else { count };
                }
                ("maxcount", 1..) if level.rules().redis_8_10 => {
                    totals.count_max = Some(positive("MAXCOUNT", options.integer()?)?);
                }
                ("maxsize", 1..) if level.rules().redis_8_10 => {
                    totals.bytes_max = Some(positive("MAXSIZE", options.integer()?)?);
                }
                (name @ "group", 2..) | (name @ "claim", 1..) | (name @ "noack", _) if !has_group => {
                    return Err(CommandError::from(format!(
                        "ERR The {} option is only supported by XREADGROUP. You called XREAD instead.",
                        name.to_uppercase()
                    )));
                }
                ("group", 2..) => group = Some([options.value()?, options.value()?]),
                ("noack", _) => no_ack = true,
                ("claim", 1..) => min_idle_ms = Some(parse_min_idle(options.value()?)?),
                ("streams", 1..) => {
                    let (keys, ids) = options.rest().split_at(options.len() / 2);
                    if keys.len() != ids.len() {
                        let (name, ids) =
                            if has_group { ("xreadgroup", " or '>'") } else { ("xread", ", '+', or '$'") };
                        return Err(CommandError::from(format!(
                            "ERR Unbalanced '{name}' list of streams: for each stream key an ID{ids} must be \
                             specified."
                        )));
                    }
                    if group.is_none() && has_group {
                        return Err(CommandError::new("ERR Missing GROUP option for XREADGROUP"));
                    }
                    if count_max != u64::MAX && count_max > totals.count_left() {
                        return Err(CommandError::new("ERR MAXCOUNT must be greater than or equal to COUNT"));
                    }
                    let count_max = count_max.min(totals.entries_max());
                    return Ok(ReadArguments { group, no_ack, min_idle_ms, count_max, totals, keys, ids });
                }
                _ => break,
            }
        }
        Err(CommandError::SYNTAX)
    }
}

fn positive(option: &str, number: i64) -> Result<u64, CommandError> {
    match number {
        1.. => Ok(number.cast_unsigned()),
        _ => Err(format!("ERR {option} must be a positive integer").into()),
    }
}

fn check_timeout(text: &[u8]) -> Result<(), CommandError> {
    match parse_integer(text) {
        None => Err(CommandError::new("ERR timeout is not an integer or out of range")),
        Some(..0) => Err(CommandError::new("ERR timeout is negative")),
        Some(_) => Ok(()),
    }
}

fn parse_min_idle(text: &[u8]) -> Result<u64, CommandError> {
    let ms = parse_integer(text)
        .ok_or(CommandError::new("ERR min-idle-time is not an integer or out of range"))?;
    u64::try_from(ms).map_err(|_| CommandError::new("ERR min-idle-time must be a positive integer"))
}

/// Whether the reply has room for an entry with these fields. If not, the client's next command
/// continues with this entry.
fn has_room(call: &Call, fields: &[Bytes]) -> bool {
    /// Upper bound for the memory of an entry or a field in the reply, in addition to its bytes.
    const OVERHEAD_BYTES: u64 = 64;
    let bytes = fields.iter().map(|field| field.len() as u64 + OVERHEAD_BYTES).sum::<u64>();
    let fits = bytes + OVERHEAD_BYTES <= call.reply_bytes_left();
    if !fits {
        call.report_lack_of_room();
    }
    fits
}

/// Returns the number of a stream's entries before the id `first`, and as many of the others as fit
/// into the reply. If `must_return` is true, includes the first of them even if the reply may have
/// no room for it.
fn next_entries(
    call: &mut Call,
    stream: &Stream,
    first: StreamId,
    count_max: u64,
    request: &mut ReadArguments,
    must_return: bool,
) -> Result<(u64, Vec<(StreamId, Reply)>), Failure> {
    let mut found = Vec::new();
    let earlier =
        stream.visit(call, first..=StreamId::MAX, Direction::Forward, &mut |call, id, fields| {
            let is_needed = must_return && found.is_empty();
            if !is_needed && !has_room(call, &fields) {
                return Ok(false);
            }
            let entry = entry_reply(call, id, fields)?;
            let entry = if request.min_idle_ms.is_some() { with_numbers(entry, 0, 0) } else { entry };
            request.totals.add(&entry);
            found.push((id, entry));
            Ok((found.len() as u64) < count_max && !request.totals.is_reached())
        })?;
    Ok((earlier, found))
}

fn reply(streams: Vec<(Reply, Reply)>) -> Reply {
    if streams.is_empty() { Reply::NullArray } else { Reply::Streams(streams) }
}

pub(super) fn xread(call: &mut Call) -> Result<Reply, Failure> {
    let mut request = ReadArguments::parse(call.args(), false, call.level())?;
    let mut streams = Vec::new();
    for (key, id) in request.keys.iter().zip(request.ids) {
        let stream = load(call, key)?;
        // Beyond the limits, keys and ids are only checked.
        let stream = if request.totals.begin_stream(key) { stream } else { None };
        let last_id = match &id[..] {
            b"$" => continue,
            b"+" => {
                let last = |stream| entries(call, &stream, StreamId::ALL, Direction::Backward, 1);
                if let Some((_, entry)) = stream.map_or(Ok(Vec::new()), last)?.pop() {
                    request.totals.add(&entry);
                    request.totals.end_stream(1);
                    streams.push((Reply::Bytes(key.clone()), Reply::Array(vec![entry])));
                }
                continue;
            }
            b">" => {
                let text = "ERR The > ID can be specified only when calling XREADGROUP using the GROUP <group> \
                            <consumer> option.";
                return Err(CommandError::new(text).into());
            }
            id => parse_id(id, 0)?,
        };
        let (Some(stream), Some(first)) = (stream, last_id.next()) else { continue };
        let (_, found) =
            next_entries(call, &stream, first, request.count_max, &mut request, streams.is_empty())?;
        if !found.is_empty() {
            request.totals.end_stream(found.len());
            let found = found.into_iter().map(|(_, entry)| entry).collect();
            streams.push((Reply::Bytes(key.clone()), Reply::Array(found)));
        }
    }
    Ok(reply(streams))
}

pub(super) fn xreadgroup(call: &mut Call) -> Result<Reply, Failure> {
    let mut request = ReadArguments::parse(call.args(), true, call.level())?;
    let Some([group_name, consumer_name]) = request.group else { unreachable!("the parser checks this") };
    let requested_count = request.count_max;
    let share = (delivered_max(call) / request.keys.len() as u64).max(1);
    // A client that names a count may take a short reply for the end of the stream. Past the budget,
    // the reply is short all the same, because an error would stall a consumer with a large backlog.
    let may_exceed_share = requested_count != u64::MAX && call.rules().honors_large_counts;
    let extra_max = if may_exceed_share { affordable_deliveries(call) - delivered_max(call) } else { 0 };
    let mut streams = Vec::new();
    for (key, id) in request.keys.iter().zip(request.ids) {
        request.count_max = requested_count.min(share + extra_max.saturating_sub(*call.extra_deliveries()));
        let (opened, mut stream) = open(call, key)?;
        call.count_lookup(opened.exists());
        let mut group = group_of_read(call, Some(&stream), key, group_name)?;
        let last_id = match &id[..] {
            [sign @ (b'$' | b'+')] => {
                let sign = char::from(*sign);
                return Err(Failure::from(CommandError::from(format!(
                    "ERR The {sign} ID is meaningless in the context of XREADGROUP: you want to read the \
                     history of this consumer by specifying a proper ID, or use the > ID to get new \
                     messages. The {sign} ID would just return an empty result set."
                ))));
            }
            b">" => StreamId::MAX,
            id => parse_id(id, 0)?,
        };
        if !request.totals.begin_stream(key) {
            continue;
        }
        let found = if let Some(first) = last_id.next() {
            let consumer = stream.see_consumer(call, key, &group, consumer_name, false)?;
            Some(deliver_again(call, &mut stream, &group, consumer, first, requested_count, &mut request)?)
        } else {
            let delivery = Delivery::choose(call, &stream, &group, &mut request, streams.is_empty())?;
            let is_pending = !request.no_ack;
            let is_active = !delivery.idle.found.is_empty() || is_pending && !delivery.new.is_empty();
            let consumer = stream.see_consumer(call, key, &group, consumer_name, is_active)?;
            delivery.record(call, &mut stream, &mut group, consumer, is_pending)?;
            Some(delivery.replies).filter(|replies| !replies.is_empty())
        };
        call.save_unseen(opened, stream.close())?;
        if let Some(found) = found {
            *call.extra_deliveries() += (found.len() as u64).saturating_sub(share);
            request.totals.end_stream(found.len());
            streams.push((Reply::Bytes(key.clone()), Reply::Array(found)));
        }
    }
    Ok(reply(streams))
}

/// Pending entries that have reached the minimum idle time, longest idle first.
#[derive(Default)]
pub(super) struct IdleEntries {
    pub(super) found: Vec<(StreamId, Pending)>,
    /// Pending entries that the stream no longer has, and that stop being pending.
    dropped: Vec<StreamId>,
    /// The leftovers of removed consumers, and any deleted entries that stay pending.
    skipped: Vec<StreamId>,
    /// Milliseconds until the next entry has been idle for long enough, if the search has reached
    /// one.
    pub(super) next_ms: Option<u64>,
}

impl IdleEntries {
    /// Finds up to `count_max` entries, which must not be 0. The request reads this many `streams`.
    pub(super) fn find(
        call: &mut Call,
        stream: &Stream,
        group: &Group,
        min_idle_ms: u64,
        count_max: u64,
        streams: usize,
    ) -> Result<IdleEntries, Failure> {
        let mut idle = IdleEntries::default();
        let now = call.now().0;
        let drops = call.rules().claim_drops_deleted;
        let mut useless_max = (delivered_max(call) / 4) as usize;
        if drops {
            // The request's streams share one budget.
            useless_max = (useless_max / streams).max(useless_max.min(SET_ASIDE_MIN));
        }
        stream.visit_longest_idle(call, group, &mut |call, id, pending| {
            match pending {
                Some(pending) if pending.idle_ms(now) < min_idle_ms => {
                    // As in Redis, deleted entries at the front needn't be idle.
                    if !drops || !idle.found.is_empty() || stream.contains(call, id)? {
                        idle.next_ms = Some(min_idle_ms - pending.idle_ms(now));
                        return Ok(false);
                    }
                    idle.dropped.push(id);
                }
                Some(pending) if stream.contains(call, id)? => idle.found.push((id, pending)),
                Some(_) if drops => idle.dropped.push(id),
                _ => idle.skipped.push(id),
            }
            Ok((idle.found.len() as u64) < count_max && idle.dropped.len() + idle.skipped.len() < useless_max)
        })?;
        if drops && idle.dropped.is_empty() {
            idle.dropped = stream.deleted_aside(call, group, useless_max)?;
        }
        Ok(idle)
    }

    /// Whether [`IdleEntries::clean_up`] has anything to do.
    pub(super) fn is_cluttered(&self) -> bool {
        !self.dropped.is_empty() || self.skipped.len() >= SET_ASIDE_MIN
    }

    fn clean_up(&self, call: &mut Call, stream: &mut Stream, group: &Group) -> Result<(), Failure> {
        if self.is_cluttered() {
            self.skipped.iter().try_for_each(|id| stream.set_aside(call, group, *id))?;
        }
        let mut dropped = Upcoming::new(call, &self.dropped);
        while let Some(&id) = dropped.next(call, |probe, id| stream.probe_pending(probe, group, *id)) {
            stream.remove_pending(call, group, id)?;
        }
        Ok(())
    }
}

/// The entries of one stream that an `XREADGROUP` with the id `>` delivers.
#[derive(Default)]
struct Delivery {
    idle: IdleEntries,
    new: Vec<StreamId>,
    /// Whether the stream has entries before the new ones.
    has_earlier: bool,
    replies: Vec<Reply>,
}

impl Delivery {
    /// Chooses as many entries as fit into the reply. If `must_return` is true, includes the first
    /// entry even if the reply may have no room for it.
    fn choose(
        call: &mut Call,
        stream: &Stream,
        group: &Group,
        request: &mut ReadArguments,
        must_return: bool,
    ) -> Result<Delivery, Failure> {
        let mut delivery = Delivery::default();
        let now = call.now();
        if let Some(min_idle_ms) = request.min_idle_ms {
            let streams = request.keys.len();
            delivery.idle = IdleEntries::find(call, stream, group, min_idle_ms, request.count_max, streams)?;
        }
        let found = delivery.idle.found.clone();
        let mut found = Upcoming::new(call, found.iter().enumerate());
        while let Some((at, &(id, pending))) =
            found.next(call, |probe, (_, (id, _))| stream.probe_delivery(probe, group, *id))
        {
            let fields = stream.get(call, id)?.ok_or_else(|| corrupt("a stream", "an entry is missing"))?;
            let is_needed = must_return && at == 0;
            if request.totals.is_reached() || !is_needed && !has_room(call, &fields) {
                delivery.idle.found.truncate(at);
                return Ok(delivery);
            }
            // As in Redis, a released entry has been idle since 1970.
            let idle_ms = pending.consumer.map_or(call.clock().unix_ms(now), |_| pending.idle_ms(now.0));
            let entry = with_numbers(entry_reply(call, id, fields)?, idle_ms, pending.deliveries);
            request.totals.add(&entry);
            delivery.replies.push(entry);
        }
        let count_max = request.count_max - delivery.replies.len() as u64;
        if count_max == 0 || request.totals.is_reached() {
            return Ok(delivery);
        }
        let Some(first) = group.last_id.next() else { return Ok(delivery) };
        let (earlier, found) = next_entries(
            call,
            stream,
            first,
            count_max,
            request,
            must_return && delivery.replies.is_empty(),
        )?;
        delivery.has_earlier = earlier > 0;
        for (id, entry) in found {
            delivery.new.push(id);
            delivery.replies.push(entry);
        }
        Ok(delivery)
    }

    /// Gives the idle entries to the consumer, and moves the group past the new ones. If
    /// `is_pending` is true, those become pending entries of the consumer, too.
    fn record(
        &self,
        call: &mut Call,
        stream: &mut Stream,
        group: &mut Group,
        consumer: u32,
        is_pending: bool,
    ) -> Result<(), Failure> {
        let first = Pending { consumer: Some(consumer), delivered_ms: call.now().0, deliveries: 1 };
        self.idle.clean_up(call, stream, group)?;
        for (id, old) in &self.idle.found {
            stream.put_pending(
                call,
                group,
                *id,
                &Pending { deliveries: next_count(old.deliveries), ..first },
            )?;
        }
        if self.new.is_empty() {
            return Ok(());
        }
        Positions::advance(call, stream, group, &self.new, self.has_earlier)?;
        if is_pending {
            self.new.iter().try_for_each(|id| stream.put_pending(call, group, *id, &first))?;
        }
        stream.put_group(call, group)
    }
}

/// Adds the two numbers of `CLAIM` to the reply for an entry: its idle time, and its earlier
/// deliveries.
fn with_numbers(mut entry: Reply, idle_ms: u64, deliveries: u64) -> Reply {
    if let Reply::Array(parts) = &mut entry {
        parts.extend([idle_ms, deliveries].map(Reply::length));
    }
    entry
}

/// Delivers a consumer's pending entries again, from the id `first` on.
///
/// The limits of a write fail the command instead of shortening its reply, because a consumer that
/// recovers with a single call would never see the remaining entries.
fn deliver_again(
    call: &mut Call,
    stream: &mut Stream,
    group: &Group,
    consumer: u32,
    first: StreamId,
    requested_count: u64,
    request: &mut ReadArguments,
) -> Result<Vec<Reply>, Failure> {
    let is_complete = call.rules().rereads_all_pending && !planted(Mutant::PendingEntriesTruncated);
    let count_max = if is_complete { requested_count } else { request.count_max };
    let mut own = Vec::new();
    let mut found = Vec::new();
    stream.visit_pending(call, group, Some(consumer), first, &mut |call, id, pending| {
        call.spend(1)?;
        if is_complete {
            call.hold(PENDING_BYTES)?;
        }
        own.push((id, pending));
        Ok((own.len() as u64) < count_max)
    })?;
    let mut own = Upcoming::new(call, &own);
    while let Some(&(id, pending)) = own.next(call, |probe, (id, _)| stream.probe_delivery(probe, group, *id))
    {
        let entry = match stream.get(call, id)? {
            Some(fields) if !is_complete && !found.is_empty() && !has_room(call, &fields) => break,
            Some(fields) => {
                let delivered_ms = call.now().0;
                let deliveries = next_count(pending.deliveries);
                stream.put_pending(call, group, id, &Pending { delivered_ms, deliveries, ..pending })?;
                entry_reply(call, id, fields)?
            }
            None => Reply::Array(vec![id_reply(call, id)?, Reply::NullArray]),
        };
        request.totals.add(&entry);
        found.push(entry);
        if request.totals.is_reached() {
            break;
        }
    }
    Ok(found)
}
