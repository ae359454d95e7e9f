//! The parameters and the hashing of scalable Bloom filters.
//!
//! A filter is a list of layers, each of which is a plain Bloom filter. New items go into the last
//! layer. When that is full, a larger one with half the error rate is appended, so the total rate
//! stays bounded (Almeida et al., "Scalable Bloom Filters", 2007).
//!
//! A filter can't list its items, so it can only move between servers that set the same bits. The
//! formulas here were derived from the replies of RedisBloom 2.8.2, and are specified under "Bloom
//! filters" in `docs/internals/formats.md`.

use std::ops::Range;

use bytes::{Buf, BufMut};

use super::murmur;

/// The reply to `TYPE`. Some libraries delete a key that has any other type.
pub(super) const TYPE_NAME: &str = "MBbloom--";

/// Maximum total size of a filter's layers. Unset bits take no space, but an export writes them.
const BYTES_MAX: u64 = 64 << 30;
/// Maximum number of layers, and of hashes per layer. Each layer halves the error rate and adds a
/// hash, and a double can only be halved 1,074 times, so only a forged filter has more.
pub(super) const LAYERS_MAX: usize = 1100;
const HASHES_MAX: u64 = 1100;

/// The options of a filter that can grow, and of one that can't. Any others imply different bits.
const SCALING: u64 = 5;
const NONSCALING: u64 = 13;

/// Everything about a filter except its bits.
///
/// - There is at least one layer, and the layers are within the limits above.
/// - No layer has more items than its capacity, and the total capacity fits into an `i64`.
#[derive(Debug, Clone, PartialEq)]
pub struct Header {
    is_scaling: bool,
    /// The ratio of a new layer's capacity to the previous one's.
    expansion: u32,
    layers: Vec<Layer>,
}

#[derive(Debug, Clone, Copy, PartialEq)]
pub(crate) struct Layer {
    pub(crate) capacity: u64,
    pub(crate) error_rate: f64,
    pub(crate) hashes: u64,
    /// Only stored for the formats. Its last digit depends on the logarithm that computed it.
    pub(crate) bits_per_item: f64,
    pub(crate) bits: u64,
    pub(crate) count: u64,
}

/// The reason why a stored or received filter is refused.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
pub enum Invalid {
    /// The filter may hash its items differently, so using it could lose them.
    #[error("a Bloom filter in an unknown format")]
    Format,
    /// The data is truncated, or its numbers contradict each other.
    #[error("a Bloom filter with inconsistent sizes")]
    Sizes,
    /// The filter exceeds a limit in `docs/limits.md`.
    #[error("a Bloom filter of more than 64 GiB, 1,100 layers or 1,100 hashes")]
    TooLarge,
}

/// The reason why a filter can't get another layer.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum NoRoom {
    Nonscaling,
    /// The error rate has been halved until it became 0.
    RateUnderflow,
    TooLarge,
}

/// The two hashes of an item, from which all of its positions follow.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Item {
    start: u64,
    stride: u64,
}

impl Item {
    pub(crate) fn new(bytes: &[u8]) -> Item {
        const SEED: u64 = 0xc6a4_a793_5bd1_e995;
        let start = murmur::hash(bytes, SEED);
        Item { start, stride: murmur::hash(bytes, start) }
    }
}

impl Layer {
    fn new(capacity: u64, error_rate: f64) -> Result<Layer, NoRoom> {
        // Both constants must keep exactly these digits. With more precise ones, a rate that is a
        // power of two can get one hash too few.
        #[expect(clippy::approx_constant, reason = "the rounding determines the bits")]
        const LN_2: f64 = 0.693_147_180_559_945;
        const LN_2_SQUARED: f64 = 0.480_453_013_918_201;
        if error_rate == 0.0 {
            return Err(NoRoom::RateUnderflow);
        }
        let bits_per_item = -libm::log(error_rate) / LN_2_SQUARED;
        let hashes = (LN_2 * bits_per_item).ceil() as u64;
        let bits = ((capacity as f64 * bits_per_item) as u64).max(1);
        let bits = bits.checked_next_multiple_of(64).ok_or(NoRoom::TooLarge)?;
        Ok(Layer { capacity, error_rate, hashes, bits_per_item, bits, count: 0 })
    }

    pub(crate) fn bytes(&self) -> u64 {
        self.bits / 8
    }

    /// The positions of an item's bits within the layer.
    pub(crate) fn positions(self, item: Item) -> impl Iterator<Item = u64> + Clone {
        (0..self.hashes)
            .map(move |number| item.start.wrapping_add(item.stride.wrapping_mul(number)) % self.bits)
    }

    fn is_consistent(&self) -> bool {
        (self.error_rate > 0.0 && self.error_rate < 1.0)
            && self.bits_per_item.is_finite()
            && (self.hashes > 0 && self.bits > 0 && self.bits.is_multiple_of(64))
            && (self.capacity > 0 && self.count <= self.capacity)
    }
}

impl Header {
    /// Describes an empty filter. The rate must be below 1, and all numbers must be positive.
    pub(crate) fn new(
        error_rate: f64,
        capacity: u64,
        expansion: u32,
        is_scaling: bool,
    ) -> Result<Header, NoRoom> {
        // The rates of all layers add up to twice the first one.
        let first = Layer::new(capacity, if is_scaling { error_rate / 2.0 } else { error_rate })?;
        if !are_within_limits(&[first]) {
            return Err(NoRoom::TooLarge);
        }
        Ok(Header { is_scaling, expansion, layers: vec![first] })
    }

    /// Validates the fields that both serialized forms have.
    pub(super) fn of_fields(
        count: u64,
        options: u64,
        expansion: u64,
        layers: Vec<Layer>,
    ) -> Result<Header, Invalid> {
        let is_scaling = match options {
            SCALING => true,
            NONSCALING => false,
            _ => return Err(Invalid::Format),
        };
        let expansion = u32::try_from(expansion).map_err(|_| Invalid::Sizes)?;
        if layers.is_empty() || !layers.iter().all(Layer::is_consistent) || is_scaling && expansion == 0 {
            return Err(Invalid::Sizes);
        }
        if !are_within_limits(&layers) {
            return Err(Invalid::TooLarge);
        }
        let header = Header { is_scaling, expansion, layers };
        if header.count() == count { Ok(header) } else { Err(Invalid::Sizes) }
    }

    /// Parses the first chunk of `BF.SCANDUMP`.
    ///
    /// # Errors
    ///
    /// Returns an error if the header is malformed, over a limit, or in an unknown format.
    pub fn parse(mut bytes: &[u8]) -> Result<Header, Invalid> {
        const FILTER_BYTES: usize = 20;
        const LAYER_BYTES: usize = 53;
        let layer_bytes = bytes.len().checked_sub(FILTER_BYTES).ok_or(Invalid::Sizes)?;
        let count = bytes.get_u64_le();
        let len = bytes.get_u32_le() as usize;
        let options = bytes.get_u32_le();
        let expansion = bytes.get_u32_le();
        if layer_bytes != len * LAYER_BYTES {
            return Err(Invalid::Sizes);
        }
        if len > LAYERS_MAX {
            return Err(Invalid::TooLarge);
        }
        let mut layers = Vec::with_capacity(len);
        for _ in 0..len {
            let size = bytes.get_u64_le();
            let layer = Layer {
                bits: bytes.get_u64_le(),
                count: bytes.get_u64_le(),
                error_rate: bytes.get_f64_le(),
                bits_per_item: bytes.get_f64_le(),
                hashes: bytes.get_u32_le().into(),
                capacity: bytes.get_u64_le(),
            };
            if bytes.get_u8() != 0 {
                return Err(Invalid::Format);
            }
            if size != layer.bytes() {
                return Err(Invalid::Sizes);
            }
            layers.push(layer);
        }
        Header::of_fields(count, options.into(), expansion.into(), layers)
    }

    /// Returns the first chunk of `BF.SCANDUMP`, which `BF.LOADCHUNK` accepts with the cursor 1.
    pub fn encode(&self) -> Vec<u8> {
        let [count, len, options, expansion] = self.fields();
        let mut out = Vec::new();
        out.put_u64_le(count);
        for field in [len, options, expansion] {
            out.put_u32_le(field as u32);
        }
        for layer in &self.layers {
            out.put_u64_le(layer.bytes());
            out.put_u64_le(layer.bits);
            out.put_u64_le(layer.count);
            out.put_f64_le(layer.error_rate);
            out.put_f64_le(layer.bits_per_item);
            out.put_u32_le(layer.hashes as u32);
            out.put_u64_le(layer.capacity);
            out.put_u8(0);
        }
        out
    }

    /// The numbers that begin both serialized forms: items, layers, options and expansion.
    pub(crate) fn fields(&self) -> [u64; 4] {
        let options = if self.is_scaling { SCALING } else { NONSCALING };
        [self.count(), self.layers.len() as u64, options, self.expansion.into()]
    }

    /// Whether two filters with the same bits would behave alike. Unlike `==`, this ignores a field
    /// whose last digit differs between platforms.
    pub fn is_equivalent(&self, other: &Header) -> bool {
        let essential = |layer: &Layer| Layer { bits_per_item: 0.0, ..*layer };
        self.expansion() == other.expansion()
            && self.layers.iter().map(essential).eq(other.layers.iter().map(essential))
    }

    /// The number of items that were added.
    pub fn count(&self) -> u64 {
        self.layers.iter().map(|layer| layer.count).sum()
    }

    pub(crate) fn capacity(&self) -> u64 {
        self.layers.iter().map(|layer| layer.capacity).sum()
    }

    /// The total size of the layers.
    pub(crate) fn bytes(&self) -> u64 {
        self.layers.iter().map(Layer::bytes).sum()
    }

    /// The expansion, or `None` if the filter can't grow.
    pub(crate) fn expansion(&self) -> Option<u32> {
        self.is_scaling.then_some(self.expansion)
    }

    /// The layers, oldest first.
    pub(crate) fn layers(&self) -> &[Layer] {
        &self.layers
    }

    /// The byte range of each layer, if they are all concatenated.
    pub(crate) fn ranges(&self) -> impl Iterator<Item = Range<u64>> {
        self.layers.iter().scan(0, |end, layer| {
            *end += layer.bytes();
            Some(*end - layer.bytes()..*end)
        })
    }

    /// Counts a new item, and returns the last layer, in which its bits must be set. Appends a
    /// layer first if necessary. An error changes nothing.
    pub(crate) fn count_item(&mut self) -> Result<Layer, NoRoom> {
        let last = self.layers[self.layers.len() - 1];
        if last.count == last.capacity {
            let expansion = self.expansion().ok_or(NoRoom::Nonscaling)?;
            let capacity = last.capacity.checked_mul(expansion.into()).ok_or(NoRoom::TooLarge)?;
            let layers = [&self.layers[..], &[Layer::new(capacity, last.error_rate / 2.0)?]].concat();
            if !are_within_limits(&layers) {
                return Err(NoRoom::TooLarge);
            }
            self.layers = layers;
        }
        let last = self.layers.last_mut().expect("a filter has a layer");
        last.count += 1;
        Ok(*last)
    }
}

fn are_within_limits(layers: &[Layer]) -> bool {
    let total = |of: fn(&Layer) -> u64| layers.iter().map(of).fold(0, u64::saturating_add);
    layers.len() <= LAYERS_MAX
        && layers.iter().all(|layer| layer.hashes <= HASHES_MAX)
        && total(Layer::bytes) <= BYTES_MAX
        && i64::try_from(total(|layer| layer.capacity)).is_ok()
}
