//! Bloom filters, bit for bit as `docs/internals/formats.md` specifies them. This shares no code
//! with `kv`.

use bytes::{Buf, Bytes};
use pontoon_kv::Reply;

use super::{
    Call, Expected, NoReply, bytes, is, items, parse,
    value::{Key, Value},
};

/// The model doesn't keep the bits of a larger layer, and has no opinion on its filter.
const LAYER_BITS_MAX: u64 = 8 << 20;

#[derive(Debug, Clone, PartialEq)]
pub(super) struct Filter {
    /// `None`: the filter can't grow.
    expansion: Option<u64>,
    layers: Vec<Layer>,
}

#[derive(Debug, Clone, PartialEq)]
struct Layer {
    capacity: u64,
    rate: f64,
    hashes: u64,
    count: u64,
    /// Empty if the layer is too large.
    bytes: Vec<u8>,
}

impl Layer {
    #[expect(clippy::approx_constant, reason = "the specification has these digits")]
    fn new(capacity: u64, rate: f64) -> Result<Layer, NoReply> {
        let per_item = -rate.ln() / 0.480_453_013_918_201;
        let bits = (capacity as f64 * per_item) as u64;
        if bits > LAYER_BITS_MAX {
            return Err(NoReply::NoOpinion);
        }
        let hashes = (0.693_147_180_559_945 * per_item).ceil() as u64;
        Ok(Layer { capacity, rate, hashes, count: 0, bytes: vec![0; bits.div_ceil(64).max(1) as usize * 8] })
    }

    /// The byte and the mask of each of an item's bits.
    fn bits_of(&self, [first, second]: [u64; 2]) -> Vec<(usize, u8)> {
        let position =
            |number: u64| first.wrapping_add(number.wrapping_mul(second)) % (self.bytes.len() as u64 * 8);
        (0..self.hashes).map(position).map(|bit| (bit as usize / 8, 1 << (bit % 8))).collect()
    }
}

impl Filter {
    /// Reads a filter, given the reply to `BF.SCANDUMP` for each cursor.
    pub(super) fn load(scandump: &dyn Fn(u64) -> Reply) -> Filter {
        let mut header = bytes(&items(&scandump(0))[1]).slice(8..);
        let [len, options, expansion] = [(); 3].map(|()| header.get_u32_le());
        let mut cursor = 1;
        let layer = |_| {
            let [size, bits, count, rate, _] = [(); 5].map(|()| header.get_u64_le());
            let hashes = header.get_u32_le().into();
            let capacity = header.get_u64_le();
            header.advance(1);
            let bytes = if bits <= LAYER_BITS_MAX {
                bytes(&items(&scandump(cursor))[1]).to_vec()
            } else {
                Vec::new()
            };
            cursor += size;
            Layer { capacity, rate: f64::from_bits(rate), hashes, count, bytes }
        };
        Filter {
            expansion: (options == 5).then_some(expansion.into()),
            layers: (0..len).map(layer).collect(),
        }
    }

    fn has(&self, item: &[u8]) -> bool {
        let hashes = hashes_of(item);
        self.layers
            .iter()
            .any(|layer| layer.bits_of(hashes).iter().all(|(at, mask)| layer.bytes[*at] & mask != 0))
    }

    fn add_all(&mut self, items: &[Bytes]) -> Result<Vec<Reply>, NoReply> {
        let mut replies = Vec::new();
        for item in items {
            if self.has(item) {
                replies.push(Reply::Boolean(false));
                continue;
            }
            let last = self.layers.last().unwrap();
            if last.count == last.capacity {
                let Some(expansion) = self.expansion else {
                    replies.push(Reply::Error("ERR non scaling filter is full".into()));
                    break;
                };
                self.layers.push(Layer::new(last.capacity * expansion, last.rate / 2.0)?);
            }
            let last = self.layers.last_mut().unwrap();
            last.bits_of(hashes_of(item)).into_iter().for_each(|(at, mask)| last.bytes[at] |= mask);
            last.count += 1;
            replies.push(Reply::Boolean(true));
        }
        Ok(replies)
    }

    fn total(&self, of: fn(&Layer) -> u64) -> Reply {
        Reply::length(self.layers.iter().map(of).sum())
    }

    /// The bytes from an offset in the concatenated layers to the end of that layer.
    fn bytes_from(&mut self, mut offset: usize) -> Option<&mut [u8]> {
        for layer in &mut self.layers {
            if offset < layer.bytes.len() {
                return Some(&mut layer.bytes[offset..]);
            }
            offset -= layer.bytes.len();
        }
        None
    }
}

impl Call<'_> {
    pub(super) fn bloom_command(&mut self) -> Expected {
        let (name, args) = (self.name, self.args);
        let filter = match self.keys().get(&args[0]).map(|key| &key.value) {
            Some(Value::Bloom(filter)) if filter.layers.iter().any(|layer| layer.bytes.is_empty()) => {
                return Err(NoReply::NoOpinion);
            }
            Some(Value::Bloom(filter)) => Some(filter.clone()),
            Some(_) if !name.ends_with("exists") => return Err(NoReply::Error),
            _ => None,
        };
        let (filter, reply) = match (name, filter) {
            ("bf.exists" | "bf.mexists", filter) => {
                let has =
                    |item: &Bytes| Reply::Boolean(filter.as_ref().is_some_and(|filter| filter.has(item)));
                return Ok(if name == "bf.exists" {
                    has(&args[1])
                } else {
                    Reply::Array(args[1..].iter().map(has).collect())
                });
            }
            ("bf.card", filter) => {
                return Ok(filter.map_or(Reply::Integer(0), |it| it.total(|layer| layer.count)));
            }
            ("bf.info", Some(filter)) if args.len() == 1 => return Ok(info(&filter)),
            ("bf.scandump", Some(mut filter)) if args[1] != "0" => {
                let cursor: usize = parse(&args[1])?;
                let chunk = filter.bytes_from(cursor - 1).map_or(Vec::new(), |chunk| chunk.to_vec());
                let next = if chunk.is_empty() { 0 } else { cursor + chunk.len() };
                return Ok(Reply::Array(vec![Reply::length(next as u64), Reply::Bytes(chunk.into())]));
            }
            ("bf.info" | "bf.scandump", Some(_)) => return Err(NoReply::NoOpinion),
            ("bf.loadchunk", Some(mut filter)) => {
                let start = parse::<usize>(&args[1])?.checked_sub(1 + args[2].len());
                let target = start.and_then(|start| filter.bytes_from(start)?.get_mut(..args[2].len()));
                target.ok_or(NoReply::Error)?.copy_from_slice(&args[2]);
                (filter, Reply::Ok)
            }
            ("bf.reserve", None) if !(self.has(3, "expansion") && self.has(3, "nonscaling")) => {
                (create(parse(&args[1])?, parse(&args[2])?, &args[3..])?, Reply::Ok)
            }
            ("bf.add" | "bf.madd" | "bf.insert", filter) => {
                let (options, items) = match name {
                    "bf.insert" => {
                        args[1..].split_at(args.iter().skip(1).position(|arg| is(arg, "items")).unwrap() + 1)
                    }
                    _ => args[1..].split_at(0),
                };
                let mut filter = match filter {
                    Some(filter) => filter,
                    None if options.iter().any(|option| is(option, "nocreate")) => {
                        return Err(NoReply::Error);
                    }
                    None => create(
                        value_of(options, "error", "0.01")?,
                        value_of(options, "capacity", "100")?,
                        options,
                    )?,
                };
                let mut replies = filter.add_all(items)?;
                (filter, if name == "bf.add" { replies.remove(0) } else { Reply::Array(replies) })
            }
            _ => return Err(NoReply::Error),
        };
        let expiry_ms = self.keys().get(&args[0]).and_then(|key| key.expiry_ms);
        self.keys().insert(args[0].clone(), Key { value: Value::Bloom(filter), expiry_ms });
        Ok(reply)
    }
}

fn create(rate: f64, capacity: u64, options: &[Bytes]) -> Result<Filter, NoReply> {
    let is_scaling = !options.iter().any(|option| is(option, "nonscaling"));
    let first = Layer::new(capacity, if is_scaling { rate / 2.0 } else { rate })?;
    Ok(Filter { expansion: is_scaling.then_some(value_of(options, "expansion", "2")?), layers: vec![first] })
}

fn value_of<T: std::str::FromStr>(options: &[Bytes], name: &str, default: &str) -> Result<T, NoReply> {
    parse(options.windows(2).find(|pair| is(&pair[0], name)).map_or(default.as_bytes(), |pair| &pair[1]))
}

fn info(filter: &Filter) -> Reply {
    let size = 32 + filter.layers.iter().map(|layer| 64 + layer.bytes.len() as u64).sum::<u64>();
    let fields = [
        ("Capacity", filter.total(|layer| layer.capacity)),
        ("Size", Reply::length(size)),
        ("Number of filters", filter.total(|_| 1)),
        ("Number of items inserted", filter.total(|layer| layer.count)),
        ("Expansion rate", filter.expansion.map_or(Reply::Nil, Reply::length)),
    ];
    Reply::Map(fields.map(|(name, value)| (Reply::Status(name.into()), value)).into())
}

fn hashes_of(item: &[u8]) -> [u64; 2] {
    const M: u64 = 0xc6a4_a793_5bd1_e995;
    let shift = |number: u64| number ^ number >> 47;
    let murmur = |seed: u64| {
        let mix = |hash: u64, chunk: &[u8]| {
            let word = chunk.iter().rev().fold(0_u64, |word, byte| word << 8 | u64::from(*byte));
            let word = if chunk.len() == 8 { shift(word.wrapping_mul(M)).wrapping_mul(M) } else { word };
            (hash ^ word).wrapping_mul(M)
        };
        shift(shift(item.chunks(8).fold(seed ^ (item.len() as u64).wrapping_mul(M), mix)).wrapping_mul(M))
    };
    let first = murmur(M);
    [first, murmur(first)]
}
