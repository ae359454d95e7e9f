//! Translates Bloom filters, and the commands that change them, into operations of bounded work.

use std::str::FromStr;

use bytes::Bytes;
use pontoon_cli_support::terminal::failure::Failure;
use pontoon_kv::bloom::Header;
use pontoon_resp::Reply;

use super::{
    doubts::Doubt,
    writer::{Emit, Operation},
};
use crate::{
    pages::bloom,
    reader::{Reader, Words, array, fields, on_key, text, texts, words},
    source::Source,
};

/// Number of items in one operation.
const ITEMS_MAX: usize = 256;
/// Weight of an item, each of whose bits is on a different page.
const ITEM_WEIGHT: u64 = 16;
/// Number of a filter's bytes that count as one element.
const BYTES_PER_WEIGHT: u64 = 128;

/// The parameters that the source gives a new filter if the command omits them. Commands are
/// replicated verbatim, so the importer has to spell these out.
#[derive(Debug, Clone, Copy)]
pub(super) struct Defaults {
    capacity: u64,
    error_rate: f64,
    expansion: u32,
}

impl Defaults {
    /// The defaults of RedisBloom unless it's configured otherwise.
    pub(super) const STANDARD: Defaults = Defaults { capacity: 100, error_rate: 0.01, expansion: 2 };

    /// Asks a server for its defaults, and assumes the standard for any that it doesn't reveal.
    /// Returns `None` if the server is unreachable.
    pub(super) fn of(source: &Source) -> Option<Defaults> {
        // `HELLO` lists the modules like `MODULE LIST`, but needs no permission.
        let requests = [words(&["HELLO", "2"]), words(&["CONFIG", "GET", "bf-*"])];
        let replies = Reader::of_source(source).and_then(|mut reader| reader.replies(requests));
        let mut replies = replies.ok()?.into_iter();
        let arguments = replies.next().and_then(module_arguments).unwrap_or_default();
        let settings = replies.next().and_then(texts).unwrap_or_default();
        // Redis 8's settings override the arguments with which the module was loaded.
        let pairs = arguments.as_chunks().0.iter().chain(settings.as_chunks().0);
        let apply =
            |defaults: Defaults, [name, value]: &[Bytes; 2]| defaults.with(name, value).unwrap_or(defaults);
        Some(pairs.fold(Defaults::STANDARD, apply))
    }

    /// Applies a setting. Returns `None` if it's unrelated, or if `BF.INSERT` would refuse it.
    fn with(mut self, name: &[u8], value: &[u8]) -> Option<Defaults> {
        match &name.to_ascii_lowercase()[..] {
            b"initial_size" | b"bf-initial-size" => self.capacity = parse(value)?,
            b"error_rate" | b"bf-error-rate" => self.error_rate = parse(value)?,
            b"bf-expansion-factor" => self.expansion = parse(value)?,
            _ => return None,
        }
        let is_rate = self.error_rate > 0.0 && self.error_rate < 1.0;
        (is_rate && self.capacity > 0 && self.expansion > 0).then_some(self)
    }

    /// Returns the defaults as options of `BF.INSERT`.
    fn options(self) -> [(&'static str, String); 3] {
        [
            ("CAPACITY", self.capacity.to_string()),
            ("ERROR", self.error_rate.to_string()),
            ("EXPANSION", self.expansion.to_string()),
        ]
    }
}

/// Returns RedisBloom's load arguments, given the reply to `HELLO`.
fn module_arguments(hello: Reply) -> Option<Words> {
    let mut modules = array(fields(hello)?.remove("modules")?)?.into_iter().filter_map(fields);
    modules.find_map(
        |mut module| {
            if text(module.remove("name")?)? == "bf" { texts(module.remove("args")?) } else { None }
        },
    )
}

fn parse<T: FromStr>(word: &[u8]) -> Option<T> {
    str::from_utf8(word).ok()?.parse().ok()
}

/// Emits the operations that create a filter whose layers have these bytes.
pub(super) fn create(
    database: u64,
    key: &Bytes,
    header: &Header,
    layers: &[Bytes],
    emit: Emit,
) -> Result<(), Failure> {
    emit(Operation::new(database, bloom::create(key, header)))?;
    let mut offset = 0;
    for layer in layers {
        for words in bloom::load(key, offset, layer) {
            emit(load_chunk(database, words))?;
        }
        offset += layer.len() as u64;
    }
    Ok(())
}

/// Returns the operation for a `BF.LOADCHUNK`.
pub(super) fn load_chunk(database: u64, words: Vec<Bytes>) -> Operation {
    let bytes: usize = words.iter().map(Bytes::len).sum();
    Operation { weight: bytes as u64 / BYTES_PER_WEIGHT, ..Operation::new(database, words) }
}

/// Returns the operation for a `BF.RESERVE`.
pub(super) fn reserve(database: u64, mut words: Words, defaults: Defaults) -> Operation {
    // Either of its options, `EXPANSION` or `NONSCALING`, replaces the default.
    if words.len() == 4 {
        words.extend(["EXPANSION".into(), defaults.expansion.to_string().into()]);
    }
    Operation::new(database, words)
}

/// Emits the operations of a `BF.ADD`, `BF.MADD` or `BF.INSERT`.
///
/// Each is a `BF.INSERT` with all parameters. The source also replicates additions that a full
/// filter has refused, and in that command's reply, the error is only an element, which doesn't
/// stop the import.
pub(super) fn add(database: u64, words: Words, defaults: Defaults, emit: Emit) -> Result<(), Failure> {
    let (options, items) = match &words[..] {
        [name, _, rest @ ..] if name.eq_ignore_ascii_case(b"bf.insert") => {
            let len = rest.iter().take_while(|word| !word.eq_ignore_ascii_case(b"items")).count();
            (&rest[..len], rest.get(len + 1..).unwrap_or_default())
        }
        _ => (&[][..], words.get(2..).unwrap_or_default()),
    };
    if items.is_empty() {
        // Leave it to the cluster to report the malformed command.
        return emit(Operation::new(database, words));
    }
    let has = |name: &str| options.iter().any(|word| word.eq_ignore_ascii_case(name.as_bytes()));
    let mut start = on_key("BF.INSERT", &words[1], &[]);
    for (name, value) in defaults.options().into_iter().filter(|(name, _)| !has(name)) {
        start.extend([name.into(), value.into()]);
    }
    start.extend_from_slice(options);
    start.push("ITEMS".into());
    // A filter that grows keeps every item even if its parameters are wrong, unless it runs out of
    // layers because they all have the same capacity.
    let has_equal_layers =
        start[2..].windows(2).any(|pair| pair[0].eq_ignore_ascii_case(b"expansion") && pair[1] == "1");
    let can_fill_up = has("NONSCALING") || has_equal_layers;
    let is_size_known = has("NOCREATE") || has("CAPACITY") && has("ERROR");
    let doubt = (can_fill_up && !is_size_known).then_some(Doubt::BloomDefaults);
    items.chunks(ITEMS_MAX).try_for_each(|items| {
        let weight = items.len() as u64 * ITEM_WEIGHT;
        emit(Operation { weight, doubt, ..Operation::new(database, [&start[..], items].concat()) })
    })
}
