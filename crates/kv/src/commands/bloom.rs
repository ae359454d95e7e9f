//! Bloom filter commands. See [`crate::bloom`] for the algorithm.

use bytes::Bytes;

use crate::{
    Call, CommandError, Failure, FeatureLevel, FixedLimit, Reply,
    data::{
        collection::{BloomFilter, Kind, Records},
        read_ahead::Upcoming,
        record::Value,
    },
    exec::{call::OpenKey, spec::*},
    redis::{
        argv::Word,
        bloom::{Header, Invalid, Item, NoRoom},
        numbers::{parse_double, parse_integer},
    },
};

const READS: Class = class(&[READONLY]).of(Categories::BLOOM);
const WRITES: Class = class(&[WRITE, DENYOOM]).of(Categories::BLOOM);
/// An addition reveals whether the item was present. As in Redis, it sends no event of its own.
const ADDS: Effect = Updates(BY_FUNCTION);

pub(crate) const SPECS: &[Spec] = &[
    bloom(400, "bf.reserve", -4, WRITES.and(FAST), Writes(BY_FUNCTION), reserve)
        .changes(INSERTS)
        .takes("<key> <error-rate> <capacity> [EXPANSION <factor>|NONSCALING]")
        .summary("Creates an empty Bloom filter"),
    bloom(401, "bf.add", 3, WRITES, ADDS, add)
        .takes("<key> <item>")
        .summary("Adds an item to a Bloom filter"),
    bloom(402, "bf.madd", -3, WRITES, ADDS, madd)
        .takes("<key> <item>...")
        .summary("Adds items to a Bloom filter"),
    bloom(403, "bf.insert", -4, WRITES, ADDS, insert)
        .takes(
            "<key> [CAPACITY <capacity>] [ERROR <rate>] [EXPANSION <factor>] [NOCREATE] [NONSCALING] \
             ITEMS <item>...",
        )
        .summary("Adds items to a Bloom filter, and creates it with these options if necessary"),
    bloom(404, "bf.exists", 3, READS.and(FAST), Reads, |call| Ok(look_up(call)?.remove(0)))
        .takes("<key> <item>")
        .summary("Returns whether a Bloom filter probably has an item"),
    bloom(405, "bf.mexists", -3, READS.and(FAST), Reads, |call| look_up(call).map(Reply::Array))
        .takes("<key> <item>...")
        .summary("Returns whether a Bloom filter probably has each item"),
    bloom(406, "bf.card", 2, READS.and(FAST), Inspects, card)
        .takes("<key>")
        .summary("Counts the items of a Bloom filter"),
    bloom(407, "bf.info", -2, READS.and(FAST), Inspects, info)
        .takes("<key> [CAPACITY|SIZE|FILTERS|ITEMS|EXPANSION]")
        .summary("Describes a Bloom filter"),
    bloom(408, "bf.scandump", 3, READS.and(RETURNS_VALUES), Reads, scandump)
        .takes("<key> <cursor>")
        .summary("Returns the next chunk of a serialized Bloom filter"),
    bloom(409, "bf.loadchunk", 4, WRITES.and(TAKES_DUMP), Writes(BY_FUNCTION), loadchunk)
        .takes("<key> <cursor> <chunk>")
        .summary("Restores a chunk from BF.SCANDUMP"),
];

const fn bloom(
    number: u16,
    name: &'static str,
    arity: i32,
    class: Class,
    effect: Effect,
    run: Function,
) -> Spec {
    spec(number, name, arity, class, FIRST, effect, run).since(FeatureLevel::THIRD)
}

/// Maximum size of a chunk in the reply to `BF.SCANDUMP`.
const CHUNK_BYTES_MAX: u64 = 16 << 20;

/// Libraries match the texts of these two errors.
const NOT_FOUND: CommandError = CommandError::new("ERR not found");
const EXISTS: CommandError = CommandError::new("ERR item exists");

const BAD_CURSOR: CommandError = CommandError::new("ERR Second argument must be numeric");
const BAD_DATA: CommandError = CommandError::new("ERR received bad data");
const TOO_LARGE: CommandError = FixedLimit::BloomFilter.error(
    "ERR not executed: a Bloom filter is limited to 64 GiB, 1,100 layers and 1,100 hashes; use a lower \
     capacity or expansion, or several filters",
);

/// The parameters of a new filter.
struct Parameters {
    error_rate: f64,
    capacity: u64,
    expansion: u32,
    is_scaling: bool,
}

impl Parameters {
    const DEFAULT: Parameters =
        Parameters { error_rate: 0.01, capacity: 100, expansion: 2, is_scaling: true };

    fn create(&self) -> Result<BloomFilter, CommandError> {
        match Header::new(self.error_rate, self.capacity, self.expansion, self.is_scaling) {
            Ok(header) => Ok(BloomFilter::new(header)),
            Err(NoRoom::TooLarge) => Err(TOO_LARGE),
            Err(NoRoom::Nonscaling | NoRoom::RateUnderflow) => {
                Err(CommandError::new("ERR could not create filter"))
            }
        }
    }
}

/// `BF.RESERVE key rate capacity [EXPANSION n] [NONSCALING]`
fn reserve(call: &mut Call) -> Result<Reply, Failure> {
    let args = call.args();
    let error_rate = parse_rate(call, &args[1])?;
    let mut parameters =
        Parameters { error_rate, capacity: parse_capacity(&args[2])?, ..Parameters::DEFAULT };
    let mut has_expansion = false;
    let mut options = call.options(3);
    while let Some(option) = options.next() {
        match &*option {
            "nonscaling" => parameters.is_scaling = false,
            "expansion" => {
                let value = options.value().map_err(|_| CommandError::new("ERR no expansion"))?;
                parameters.expansion = parse_expansion(value)?;
                has_expansion = true;
            }
            _ => return Err(CommandError::SYNTAX.into()),
        }
    }
    if has_expansion && !parameters.is_scaling {
        return Err(CommandError::new("ERR Nonscaling filters cannot expand").into());
    }
    let (opened, None) = open(call)? else { return Err(EXISTS.into()) };
    call.save_silently(opened, parameters.create()?.close())?;
    Ok(Reply::Ok)
}

fn add(call: &mut Call) -> Result<Reply, Failure> {
    match add_all(call, Some(&Parameters::DEFAULT), &call.args()[1..])?.remove(0) {
        Reply::Error(text) => Err(CommandError::from(text).into()),
        is_new => Ok(is_new),
    }
}

fn madd(call: &mut Call) -> Result<Reply, Failure> {
    add_all(call, Some(&Parameters::DEFAULT), &call.args()[1..]).map(Reply::Array)
}

/// `BF.INSERT key [CAPACITY n] [ERROR rate] [EXPANSION n] [NOCREATE] [NONSCALING] ITEMS item...`
fn insert(call: &mut Call) -> Result<Reply, Failure> {
    let mut parameters = Parameters::DEFAULT;
    let mut may_create = true;
    let mut options = call.options(1);
    while let Some(option) = options.next().filter(|_| options.len() > 0) {
        match &*option {
            "capacity" => parameters.capacity = parse_capacity(options.value()?)?,
            "error" => parameters.error_rate = parse_rate(call, options.value()?)?,
            "expansion" => parameters.expansion = parse_expansion(options.value()?)?,
            "nocreate" => may_create = false,
            "nonscaling" => parameters.is_scaling = false,
            "items" => {
                return add_all(call, may_create.then_some(&parameters), options.rest()).map(Reply::Array);
            }
            _ => return Err(CommandError::SYNTAX.into()),
        }
    }
    Err(call.spec().arity_error().into())
}

/// Adds items, and returns whether each is new. If the filter is full, the replies end early with
/// an error, and the earlier items stay added. Without `parameters`, the filter must exist.
fn add_all(call: &mut Call, parameters: Option<&Parameters>, items: &[Bytes]) -> Result<Vec<Reply>, Failure> {
    let (opened, filter) = open(call)?;
    let mut filter = match filter {
        Some(filter) => filter,
        None => parameters.ok_or(NOT_FOUND)?.create()?,
    };
    call.reserve(0, items.len())?;
    let old_count = filter.header().count();
    let mut replies = Vec::with_capacity(items.len());
    let mut items = Upcoming::new(call, items);
    while let Some(item) =
        items.next(call, |probe, item| hash(probe, item).map(|item| filter.probe_addition(probe, item)))
    {
        let item = hash(call, item)?;
        match filter.add(call, item)? {
            Ok(is_new) => replies.push(Reply::Boolean(is_new)),
            Err(no_room) => {
                let text = match no_room {
                    NoRoom::Nonscaling => "ERR non scaling filter is full",
                    NoRoom::RateUnderflow => "ERR problem inserting into filter",
                    NoRoom::TooLarge => return Err(TOO_LARGE.into()),
                };
                replies.push(CommandError::new(text).into());
                break;
            }
        }
    }
    if filter.header().count() > old_count {
        call.save_silently(opened, filter.close())?;
    }
    Ok(replies)
}

/// Returns whether each item is present. As in Redis, a key of another type has no items.
fn look_up(call: &mut Call) -> Result<Vec<Reply>, Failure> {
    let args = call.args();
    let filter = match call.load(&args[0])?.map(|head| head.value) {
        Some(Value::Collection(collection)) if collection.kind == Kind::Bloom => {
            BloomFilter::open(call, &collection)?
        }
        _ => None,
    };
    let items = &args[1..];
    call.reserve(0, items.len())?;
    let Some(filter) = filter else { return Ok(vec![Reply::Boolean(false); items.len()]) };
    let mut replies = Vec::with_capacity(items.len());
    let mut items = Upcoming::new(call, items);
    while let Some(item) = items.next(call, |probe, item| is_present(probe, &filter, item)) {
        replies.push(Reply::Boolean(is_present(call, &filter, item)?));
    }
    Ok(replies)
}

fn is_present(records: &mut impl Records, filter: &BloomFilter, item: &[u8]) -> Result<bool, Failure> {
    let item = hash(records, item)?;
    filter.contains(records, item)
}

fn card(call: &mut Call) -> Result<Reply, Failure> {
    Ok(Reply::length(load(call)?.map_or(0, |filter| filter.header().count())))
}

/// `BF.INFO key [CAPACITY|SIZE|FILTERS|ITEMS|EXPANSION]`
fn info(call: &mut Call) -> Result<Reply, Failure> {
    if call.args().len() > 2 {
        return Err(call.spec().arity_error().into());
    }
    let filter = load(call)?.ok_or(NOT_FOUND)?;
    let header = filter.header();
    let layers = header.layers().len() as u64;
    let fields = [
        ("capacity", "Capacity", Some(header.capacity())),
        // The memory that the filter would take in Redis.
        ("size", "Size", Some(32 + 64 * layers + header.bytes())),
        ("filters", "Number of filters", Some(layers)),
        ("items", "Number of items inserted", Some(header.count())),
        ("expansion", "Expansion rate", header.expansion().map(u64::from)),
    ];
    let pair = |(_, name, value): (&str, &'static str, Option<u64>)| {
        (Reply::Status(name.into()), value.map_or(Reply::Nil, Reply::length))
    };
    let Some(wanted) = call.args().get(1).map(|arg| Word::new(arg)) else {
        return Ok(Reply::Map(fields.map(pair).into()));
    };
    let field = fields.into_iter().find(|(option, ..)| **option == *wanted);
    let (name, value) = field.map(pair).ok_or(CommandError::new("ERR Invalid information value"))?;
    Ok(Reply::ByProtocol([Reply::Array(vec![value.clone()]), Reply::Map(vec![(name, value)])].into()))
}

/// `BF.SCANDUMP key cursor`. The cursor 0 asks for the header. Any other cursor is 1 plus an offset
/// in the concatenated layers.
fn scandump(call: &mut Call) -> Result<Reply, Failure> {
    let filter = load(call)?.ok_or(NOT_FOUND)?;
    let cursor = parse_integer(&call.args()[1]).ok_or(BAD_CURSOR)?;
    let reply = |next: u64, chunk: Reply| Reply::Array(vec![Reply::length(next), chunk]);
    if cursor == 0 {
        return Ok(reply(1, call.text(filter.header().encode().into())?));
    }
    let start = cursor.cast_unsigned() - 1;
    let Some(layer) = filter.header().ranges().find(|layer| layer.contains(&start)) else {
        return Ok(reply(0, Reply::Bytes(Bytes::new())));
    };
    let end = layer.end.min(start + CHUNK_BYTES_MAX);
    call.reserve((end - start) as usize, 1)?;
    Ok(reply(end + 1, Reply::Bytes(filter.read(call, start..end)?)))
}

/// `BF.LOADCHUNK key cursor chunk`, with the cursor that `BF.SCANDUMP` returned along with the
/// chunk, which therefore marks the chunk's end.
fn loadchunk(call: &mut Call) -> Result<Reply, Failure> {
    let chunk = &call.args()[2];
    let cursor = parse_integer(&call.args()[1]).ok_or(BAD_CURSOR)?;
    let (opened, filter) = open(call)?;
    let filter = match filter {
        None if cursor == 1 => BloomFilter::new(Header::parse(chunk).map_err(refusal)?),
        None => return Err(NOT_FOUND.into()),
        Some(_) if cursor <= 0 => return Err(BAD_DATA.into()),
        Some(mut filter) => {
            const NO_LAYER: CommandError = CommandError::new("ERR invalid offset - no link found");
            let end = cursor.cast_unsigned() - 1;
            let start = end.checked_sub(chunk.len() as u64).ok_or(NO_LAYER)?;
            let layer = filter.header().ranges().find(|layer| layer.contains(&start)).ok_or(NO_LAYER)?;
            if end > layer.end {
                return Err(CommandError::new("ERR invalid chunk - Too big for current filter").into());
            }
            filter.write(call, start, chunk)?;
            filter
        }
    };
    call.save_silently(opened, filter.close())?;
    Ok(Reply::Ok)
}

fn refusal(invalid: Invalid) -> CommandError {
    match invalid {
        Invalid::Sizes => BAD_DATA,
        Invalid::Format => format!("{BAD_DATA}: {invalid}").into(),
        Invalid::TooLarge => TOO_LARGE,
    }
}

fn load(call: &mut Call) -> Result<Option<BloomFilter>, Failure> {
    let collection = call.collection(&call.args()[0], Kind::Bloom)?;
    BloomFilter::open(call, &collection)
}

fn open<'a>(call: &mut Call<'a, '_>) -> Result<(OpenKey<'a>, Option<BloomFilter>), Failure> {
    let opened = call.open(&call.args()[0])?;
    let filter = opened.collection(Kind::Bloom, |collection| BloomFilter::open(call, collection))?;
    Ok((opened, filter))
}

fn hash(records: &mut impl Records, item: &[u8]) -> Result<Item, Failure> {
    records.spend_on_hash(item)?;
    Ok(Item::new(item))
}

fn parse_rate(call: &mut Call, text: &[u8]) -> Result<f64, Failure> {
    call.spend_on_floats(text)?;
    match parse_double(text) {
        Some(rate) if rate > 0.0 && rate < 1.0 => Ok(rate),
        Some(_) => Err(CommandError::new("ERR (0 < error rate range < 1) ").into()),
        None => Err(CommandError::new("ERR bad error rate").into()),
    }
}

fn parse_capacity(text: &[u8]) -> Result<u64, CommandError> {
    match parse_integer(text) {
        Some(capacity @ 1..) => Ok(capacity.cast_unsigned()),
        Some(_) => Err(CommandError::new("ERR (capacity should be larger than 0)")),
        None => Err(CommandError::new("ERR bad capacity")),
    }
}

fn parse_expansion(text: &[u8]) -> Result<u32, CommandError> {
    match parse_integer(text) {
        Some(..=0) => Err(CommandError::new("ERR expansion should be greater or equal to 1")),
        number => {
            number.and_then(|number| number.try_into().ok()).ok_or(CommandError::new("ERR bad expansion"))
        }
    }
}
