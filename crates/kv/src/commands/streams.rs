//! Stream commands, including consumer groups.

mod arguments;
mod claims;
mod groups;
mod idempotence;
pub(super) mod info;
mod reads;
mod removals;
mod totals;
mod waiting;

use std::ops::RangeInclusive;

use bytes::Bytes;

use self::arguments::{NewId, Options, parse_id, parse_range};
use crate::{
    Call, CommandError, Failure, Reply,
    data::{
        collection::{Direction, Group, Kind, Stream, StreamId},
        read_ahead::Upcoming,
        record::Value,
        tracer,
    },
    exec::{call::OpenKey, spec::*},
};

const READS: Class = class(&[READONLY]).of(Categories::STREAM);
const RETURNS: Class = READS.and(RETURNS_VALUES);
const WRITES: Class = class(&[WRITE]).of(Categories::STREAM);

pub(crate) const SPECS: &[Spec] = &[
    spec(272, "xadd", -5, WRITES.and(DENYOOM).and(FAST).and(PUSHES), FIRST, Writes("xadd"), xadd)
        .takes(
            "<key> [NOMKSTREAM] [KEEPREF|DELREF|ACKED] [IDMPAUTO <producer>|IDMP <producer> <token>] \
             [MAXLEN|MINID [=|~] <threshold> [LIMIT <count>]] *|<id> {<field> <value>}...",
        )
        .summary("Adds an entry to a stream"),
    spec(273, "xlen", 2, READS.and(FAST), FIRST, Inspects, xlen)
        .takes("<key>")
        .summary("Returns the number of entries"),
    spec(274, "xrange", -4, RETURNS, FIRST, Reads, |call| range(call, Direction::Forward))
        .takes("<key> <start> <end> [COUNT <count>]")
        .summary("Returns entries by id"),
    spec(275, "xrevrange", -4, RETURNS, FIRST, Reads, |call| range(call, Direction::Backward))
        .takes("<key> <end> <start> [COUNT <count>]")
        .summary("Returns entries by id, in reverse order"),
    spec(276, "xdel", -3, WRITES.and(CONSUMES).and(FAST), FIRST, Writes("xdel"), xdel)
        .changes(DELETES)
        .takes("<key> <id>...")
        .summary("Removes entries by id"),
    spec(277, "xtrim", -4, WRITES, FIRST, Writes("xtrim"), xtrim)
        .changes(DELETES)
        .takes("<key> MAXLEN|MINID [=|~] <threshold> [LIMIT <count>] [KEEPREF|DELREF|ACKED]")
        .summary("Removes the oldest entries"),
    spec(278, "xsetid", -3, WRITES.and(DENYOOM).and(FAST), FIRST, Writes("xsetid"), xsetid)
        .takes("<key> <id> [ENTRIESADDED <count>] [MAXDELETEDID <id>]")
        .summary("Sets the id that new entries must exceed"),
    spec(279, "xread", -4, RETURNS, Keys::Streams, Reads, reads::xread)
        .blocks(waiting::block)
        .takes("[COUNT <count>] [MAXCOUNT <count>] [MAXSIZE <bytes>] [BLOCK <ms>] STREAMS <key>... <id>...")
        .summary("Returns the entries of several streams after an id"),
    spec(
        280,
        "xreadgroup",
        -7,
        WRITES.and(CONSUMES).and(RETURNS_VALUES),
        Keys::Streams,
        Reads,
        reads::xreadgroup,
    )
    .blocks(waiting::block)
    .returns(count_of_xreadgroup)
    .takes(
        "GROUP <group> <consumer> [COUNT <count>] [MAXCOUNT <count>] [MAXSIZE <bytes>] [BLOCK <ms>] \
             [CLAIM <min-idle-ms>] [NOACK] STREAMS <key>... <id>...",
    )
    .summary("Reads entries as a member of a consumer group"),
    container(281, "xgroup", WRITES, groups::XGROUP)
        .summary("Manages consumer groups: XGROUP CREATE | SETID | DESTROY | CREATECONSUMER | DELCONSUMER"),
    spec(282, "xack", -4, WRITES.and(CONSUMES).and(FAST), FIRST, Writes(BY_FUNCTION), groups::xack)
        .takes("<key> <group> <id>...")
        .summary("Acknowledges entries that a consumer has processed"),
    spec(283, "xpending", -3, READS, FIRST, Reads, groups::xpending)
        .takes("<key> <group> [[IDLE <min-idle-ms>] <start> <end> <count> [<consumer>]]")
        .summary("Returns which entries aren't acknowledged yet"),
    spec(
        284,
        "xclaim",
        -6,
        WRITES.and(CONSUMES).and(FAST).and(RETURNS_VALUES),
        FIRST,
        Writes(BY_FUNCTION),
        claims::xclaim,
    )
    .returns(count_of_xclaim)
    .takes(
        "<key> <group> <consumer> <min-idle-ms> <id>... [IDLE <ms>] [TIME <unix-ms>] [RETRYCOUNT \
             <count>] [FORCE] [JUSTID] [LASTID <id>]",
    )
    .summary("Transfers pending entries to another consumer"),
    spec(
        285,
        "xautoclaim",
        -6,
        WRITES.and(CONSUMES).and(FAST).and(RETURNS_VALUES),
        FIRST,
        Writes(BY_FUNCTION),
        claims::xautoclaim,
    )
    .changes(DELETES)
    .returns(count_of_xautoclaim)
    .takes("<key> <group> <consumer> <min-idle-ms> <start> [COUNT <count>] [JUSTID]")
    .summary("Transfers idle pending entries to another consumer"),
    container(286, "xinfo", READS, info::XINFO)
        .summary("Describes a stream: XINFO STREAM | GROUPS | CONSUMERS"),
    XLASTID,
    XREADY,
    spec(289, "xdelex", -5, WRITES.and(CONSUMES).and(FAST), FIRST, Writes("xdel"), removals::xdelex)
        .changes(DELETES)
        .takes("<key> [KEEPREF|DELREF|ACKED] IDS <numids> <id>...")
        .summary("Removes entries by id, with control over consumer group references"),
    spec(290, "xackdel", -6, WRITES.and(CONSUMES).and(FAST), FIRST, Writes("xdel"), removals::xackdel)
        .changes(MODIFIES.union(DELETES))
        .takes("<key> <group> [KEEPREF|DELREF|ACKED] IDS <numids> <id>...")
        .summary("Acknowledges entries, and removes them"),
    spec(291, "xnack", -7, WRITES.and(CONSUMES).and(FAST), FIRST, Writes(BY_FUNCTION), claims::xnack)
        .takes("<key> <group> SILENT|FAIL|FATAL IDS <numids> <id>... [RETRYCOUNT <count>] [FORCE]")
        .summary("Releases pending entries, so that any consumer can claim them at once"),
    spec(292, "xcfgset", -2, WRITES.and(FAST), FIRST, Writes(BY_FUNCTION), idempotence::xcfgset)
        .takes("<key> [IDMP-DURATION <seconds>] [IDMP-MAXSIZE <count>]")
        .summary("Sets how many idempotent ids a stream remembers, and for how long"),
];

const XLASTID: Spec = spec(287, "xlastid", -2, READS.and(FAST).and(INTERNAL), ALL, Reads, waiting::xlastid)
    .summary("Returns the last id of each stream, which is what $ means in XREAD");
const XREADY: Spec = spec(288, "xready", -7, READS.and(INTERNAL), Keys::Streams, Reads, waiting::xready)
    .summary("Returns whether or when an XREADGROUP with these arguments finds entries");

const NO_SUCH_KEY: CommandError = CommandError::new("ERR no such key");

fn load(call: &mut Call, key: &[u8]) -> Result<Option<Stream>, Failure> {
    match call.load(key)?.map(|head| head.value) {
        None => Ok(None),
        Some(Value::Collection(collection)) if collection.kind == Kind::Stream => {
            Stream::open(&collection).map(Some)
        }
        Some(_) => Err(CommandError::WRONG_TYPE.into()),
    }
}

/// Looks up a stream that the command may change. A missing stream counts as empty.
fn open<'k>(call: &mut Call, key: &'k [u8]) -> Result<(OpenKey<'k>, Stream), Failure> {
    let opened = call.open(key)?;
    let stream = opened.collection(Kind::Stream, Stream::open)?;
    Ok((opened, stream))
}

fn no_such_group(key: &[u8], group: &[u8]) -> String {
    let key = String::from_utf8_lossy(key);
    let group = String::from_utf8_lossy(group);
    format!("NOGROUP No such key '{key}' or consumer group '{group}'")
}

/// Maximum number of entries that one command delivers or claims by default. Each delivery changes
/// several pages, so more entries would keep other requests waiting.
fn delivered_max(call: &Call) -> u64 {
    affordable_deliveries(call).min(10_000)
}

/// The number of deliveries that certainly fit into a write's budget.
fn affordable_deliveries(call: &Call) -> u64 {
    /// Upper bound for the steps of one delivery, in a group with millions of pending entries.
    const DELIVERY_STEPS: u64 = 100;
    call.steps_max().0 / DELIVERY_STEPS
}

/// Returns a predicate that is true while the command has budget to remove leftovers itself.
fn may_reap<'a, 's>(call: &Call<'a, 's>) -> impl Fn(&Call<'a, 's>) -> bool + use<'a, 's> {
    // Most of the steps stay for the later commands of a script or transaction.
    let start = call.steps_left();
    let steps_max = call.reaping_steps().min(call.spare_steps() / 8);
    move |call| start - call.steps_left() < steps_max
}

/// Returns the group that an `XREADGROUP` names.
fn group_of_read(
    call: &mut Call,
    stream: Option<&Stream>,
    key: &[u8],
    name: &[u8],
) -> Result<Group, Failure> {
    let group = stream.map_or(Ok(None), |stream| stream.group(call, name))?;
    let missing = || format!("{} in XREADGROUP with GROUP option", no_such_group(key, name));
    Ok(group.ok_or_else(|| CommandError::from(missing()))?)
}

fn id_reply(call: &mut Call, id: StreamId) -> Result<Reply, Failure> {
    call.text(id.text())
}

/// Replies with an entry: its id, and an array of its fields and values.
fn entry_reply(call: &mut Call, id: StreamId, fields: Vec<Bytes>) -> Result<Reply, Failure> {
    let fields: Result<_, _> = fields.into_iter().map(|field| call.text(field)).collect();
    Ok(Reply::Array(vec![id_reply(call, id)?, Reply::Array(fields?)]))
}

/// `XADD key [NOMKSTREAM] [KEEPREF|DELREF|ACKED] [IDMPAUTO producer|IDMP producer name]
/// [MAXLEN|MINID [=|~] threshold [LIMIT count]] *|id field value...`
fn xadd(call: &mut Call) -> Result<Reply, Failure> {
    let args = call.args();
    let options = Options::parse(&args[1..], true, call.is_imported())?;
    let (id, fields) = options.entry.unwrap_or((NewId::Any, &[]));
    if fields.is_empty() || fields.len() % 2 == 1 {
        return Err(call.spec().arity_error().into());
    }
    if matches!(id, NewId::This(StreamId::ZERO)) {
        return Err(CommandError::new("ERR The ID specified in XADD must be greater than 0-0").into());
    }
    let (opened, mut stream) = open(call, &args[0])?;
    if options.must_exist && !opened.exists() {
        return Ok(Reply::Nil);
    }
    let idempotent_id = options.producer.map(|producer| producer.id(call, fields)).transpose()?;
    // An importer sends only the entries that its source has added.
    if let Some(idempotent_id) = &idempotent_id
        && !call.is_imported()
        && let Some(id) = idempotence::find_duplicate(call, &mut stream, idempotent_id)?
    {
        call.save_unseen(opened, stream.close())?;
        return Ok(Reply::Bytes(id.text()));
    }
    let id = id.choose(stream.history.last_id, call.clock().unix_ms(call.now()))?;
    stream.add(call, id, fields)?;
    if let Some(idempotent_id) = &idempotent_id {
        idempotence::remember(call, &mut stream, idempotent_id, id)?;
    }
    let trimmed = options.trim.map_or(Ok(0), |trim| trim.apply(call, &mut stream))?;
    call.save(opened, stream.close())?;
    if trimmed > 0 {
        call.notify_of(&args[0], "xtrim");
        call.trace(call.database(), &args[0], tracer::Effect::Consumption);
    }
    Ok(Reply::Bytes(id.text()))
}

fn xlen(call: &mut Call) -> Result<Reply, Failure> {
    Ok(Reply::length(load(call, &call.args()[0])?.map_or(0, |stream| stream.len())))
}

/// `XRANGE key start end [COUNT count]`, `XREVRANGE key end start [COUNT count]`
fn range(call: &mut Call, direction: Direction) -> Result<Reply, Failure> {
    let args = call.args();
    let (start, end) = match direction {
        Direction::Forward => (&args[1], &args[2]),
        Direction::Backward => (&args[2], &args[1]),
    };
    let ids = parse_range(start, end)?;
    let mut count_max = u64::MAX;
    let mut options = call.options(3);
    while let Some(option) = options.next() {
        match &*option {
            "count" => count_max = u64::try_from(options.integer()?).unwrap_or(0),
            _ => return Err(CommandError::SYNTAX.into()),
        }
    }
    let Some(stream) = load(call, &args[0])? else { return Ok(Reply::Array(Vec::new())) };
    if count_max == 0 {
        return Ok(Reply::NullArray);
    }
    let entries = entries(call, &stream, ids, direction, count_max)?;
    Ok(Reply::Array(entries.into_iter().map(|(_, entry)| entry).collect()))
}

/// Returns the ids and replies of up to `count_max` entries. `count_max` must not be 0.
fn entries(
    call: &mut Call,
    stream: &Stream,
    ids: RangeInclusive<StreamId>,
    direction: Direction,
    count_max: u64,
) -> Result<Vec<(StreamId, Reply)>, Failure> {
    let mut entries = Vec::new();
    stream.visit(call, ids, direction, &mut |call, id, fields| {
        entries.push((id, entry_reply(call, id, fields)?));
        Ok((entries.len() as u64) < count_max)
    })?;
    Ok(entries)
}

fn parse_ids(args: &[Bytes]) -> Result<Vec<StreamId>, CommandError> {
    args.iter().map(|id| parse_id(id, 0)).collect()
}

fn xdel(call: &mut Call) -> Result<Reply, Failure> {
    let args = call.args();
    let (opened, mut stream) = open(call, &args[0])?;
    if !opened.exists() {
        return Ok(Reply::Integer(0));
    }
    let mut removed = 0;
    let ids = parse_ids(&args[1..])?;
    let mut ids = Upcoming::new(call, &ids);
    while let Some(&id) = ids.next(call, |probe, id| stream.get(probe, *id)) {
        removed += i64::from(stream.remove(call, id)?);
    }
    if removed > 0 {
        call.save(opened, stream.close())?;
    }
    Ok(Reply::Integer(removed))
}

/// `XTRIM key MAXLEN|MINID [=|~] threshold [LIMIT count] [KEEPREF|DELREF|ACKED]`
fn xtrim(call: &mut Call) -> Result<Reply, Failure> {
    let args = call.args();
    let options = Options::parse(&args[1..], false, false)?;
    let (opened, mut stream) = open(call, &args[0])?;
    let removed = options.trim.map_or(Ok(0), |trim| trim.apply(call, &mut stream))?;
    if removed > 0 {
        call.save(opened, stream.close())?;
    }
    Ok(Reply::length(removed))
}

/// `XSETID key last-id [ENTRIESADDED count] [MAXDELETEDID id]`
fn xsetid(call: &mut Call) -> Result<Reply, Failure> {
    let args = call.args();
    let last_id = parse_id(&args[1], 0)?;
    let mut entries_added = None;
    let mut max_deleted_id = None;
    let mut options = call.options(2);
    while let Some(option) = options.next() {
        match &*option {
            "entriesadded" if options.len() > 0 => {
                let added = u64::try_from(options.integer()?);
                entries_added =
                    Some(added.map_err(|_| CommandError::new("ERR entries_added must be positive"))?);
            }
            "maxdeletedid" if options.len() > 0 => {
                let id = parse_id(options.value()?, 0)?;
                if id > last_id {
                    let text =
                        "ERR The ID specified in XSETID is smaller than the provided max_deleted_entry_id";
                    return Err(CommandError::new(text).into());
                }
                max_deleted_id = Some(id).filter(|id| *id != StreamId::ZERO);
            }
            _ => return Err(CommandError::SYNTAX.into()),
        }
    }
    let (opened, mut stream) = open(call, &args[0])?;
    if !opened.exists() {
        return Err(NO_SUCH_KEY.into());
    }
    if last_id < stream.history.max_deleted_id {
        let text = "ERR The ID specified in XSETID is smaller than current max_deleted_entry_id";
        return Err(CommandError::new(text).into());
    }
    if stream.end_id(call, Direction::Backward)?.is_some_and(|last| last_id < last) {
        let text = "ERR The ID specified in XSETID is smaller than the target stream top item";
        return Err(CommandError::new(text).into());
    }
    if entries_added.is_some_and(|added| added < stream.len()) {
        let text = "ERR The entries_added specified in XSETID is smaller than the target stream length";
        return Err(CommandError::new(text).into());
    }
    if let Some(added) = entries_added
        && added < stream.history.entries_added
        && call.rules().bounds_entries_read
    {
        for mut group in stream.groups(call)?.into_iter().filter(|group| group.entries_read > Some(added)) {
            group.entries_read = Some(added);
            stream.put_group(call, &group)?;
        }
    }
    let history = &mut stream.history;
    history.last_id = last_id;
    history.entries_added = entries_added.unwrap_or(history.entries_added);
    history.max_deleted_id = max_deleted_id.unwrap_or(history.max_deleted_id);
    call.save_unseen(opened, stream.close())?;
    call.notify(&args[0]);
    Ok(Reply::Ok)
}
