//! Remembers how often each key was evicted, like the ghost entries of 2Q and S3-FIFO.

use xxhash_rust::xxh3::xxh3_64;

/// Bytes of the sketch per cached key: 16 counters.
const BYTES_PER_KEY: usize = 8;
/// All counters are halved after this many evictions per cached key, so popularity fades.
const TURNOVERS: usize = 4;
const COUNT_MAX: u8 = 0xf;

/// A count-min sketch (Cormode and Muthukrishnan, 2005) with two hashes and 4-bit counters.
#[derive(Debug, Default)]
pub(super) struct Ghosts {
    /// Two counters per byte. It's empty until [`Ghosts::fit`] is called.
    counters: Vec<u8>,
    /// Evictions since the counters were last halved.
    evictions: usize,
}

impl Ghosts {
    /// Starts over if the sketch is far from the right size for this many cached keys.
    pub(super) fn fit(&mut self, keys: u64, bytes_max: usize) {
        let bytes_max = bytes_max.max(BYTES_PER_KEY);
        let bytes = (keys as usize).saturating_mul(BYTES_PER_KEY).clamp(BYTES_PER_KEY, bytes_max);
        if !(bytes / 2..=bytes_max.min(4 * bytes)).contains(&self.counters.len()) {
            *self = Ghosts { counters: vec![0; bytes], evictions: 0 };
        }
    }

    pub(super) fn bytes(&self) -> usize {
        self.counters.len()
    }

    /// The number of recent evictions of a key. Collisions can make it too high.
    pub(super) fn count(&self, key: &[u8]) -> u64 {
        let [first, second] = self.places(key).map(|(at, shift)| self.counters[at] >> shift & COUNT_MAX);
        first.min(second).into()
    }

    pub(super) fn add(&mut self, key: &[u8]) {
        // Raising only the lowest counters (a conservative update) keeps collisions rarer.
        let count = self.count(key) as u8;
        for (at, shift) in self.places(key) {
            if count < COUNT_MAX && self.counters[at] >> shift & COUNT_MAX == count {
                self.counters[at] += 1 << shift;
            }
        }
        self.evictions += 1;
        if self.evictions >= TURNOVERS * self.counters.len() / BYTES_PER_KEY {
            self.evictions = 0;
            for pair in &mut self.counters {
                *pair = *pair >> 1 & 0x77;
            }
        }
    }

    /// The byte and the bit offset of each of a key's counters.
    fn places(&self, key: &[u8]) -> [(usize, u32); 2] {
        let hash = xxh3_64(key);
        [hash as u32, (hash >> 32) as u32]
            .map(|hash| ((hash >> 1) as usize % self.counters.len(), 4 * (hash & 1)))
    }
}
