//! Work and memory accounting for JSON commands.

use bytes::Bytes;

use crate::{
    Call, CommandError, Failure,
    data::usage::ELEMENTS_PER_STEP,
    exec::spec::READONLY,
    redis::json::{Node, PARSE_COST, canonical, path::Path},
};

/// Number of bytes that a search can pass over for the price of an element.
const BYTES_PER_ELEMENT: usize = 16;
/// Work of looking at a value, in addition to its bytes.
const NODE_BYTES: usize = 32;
/// Work and memory of parsing a path, for each of its bytes.
const PATH_COST: usize = 64;

/// An element of a vector whose memory is counted.
pub(crate) trait Priced: Copy {
    /// The element's memory. Prices can't use `size_of`, which depends on the compiler.
    const BYTES: usize;
}

impl Priced for u8 {
    const BYTES: usize = 1;
}

impl Priced for &[u8] {
    const BYTES: usize = 16;
}

impl Priced for Node<'_> {
    const BYTES: usize = 56;
}

pub(crate) struct Meter<'c, 'a, 's> {
    pub(crate) call: &'c mut Call<'a, 's>,
    /// Remaining work. Reads are limited too, because a path's cost can be exponential.
    elements_left: u64,
    /// Memory that the command holds, in addition to its reply.
    pub(crate) held_bytes: usize,
}

impl<'c, 'a, 's> Meter<'c, 'a, 's> {
    pub(crate) fn new(call: &'c mut Call<'a, 's>) -> Self {
        Meter { elements_left: call.steps_max().0 * ELEMENTS_PER_STEP, held_bytes: 0, call }
    }

    /// Counts the work of reading a value of this length.
    pub(crate) fn work(&mut self, bytes: usize) -> Result<(), Failure> {
        let elements = (bytes + NODE_BYTES).div_ceil(BYTES_PER_ELEMENT) as u64;
        self.elements_left = self.elements_left.checked_sub(elements).ok_or(CommandError::TOO_MANY_STEPS)?;
        self.call.spend_on_elements(elements)
    }

    /// Counts memory before it's allocated. A write is bounded by `write-memory-max`, and a read by
    /// the room in its reply.
    pub(crate) fn hold(&mut self, bytes: usize) -> Result<(), Failure> {
        self.held_bytes += bytes;
        if self.call.spec().has(READONLY) {
            self.call.check_memory(self.held_bytes)?;
        }
        self.call.hold(bytes)
    }

    /// Appends to a vector, and counts its growth.
    pub(crate) fn extend<T: Priced>(&mut self, all: &mut Vec<T>, more: &[T]) -> Result<(), Failure> {
        self.reserve(all, more.len()).map(|()| all.extend_from_slice(more))
    }

    /// Makes room for more elements in a vector, and counts its growth.
    pub(crate) fn reserve<T: Priced>(&mut self, all: &mut Vec<T>, more: usize) -> Result<(), Failure> {
        let len = all.len() + more;
        if len > all.capacity() {
            let capacity = (len + 2).max(all.len() / 2 * 3);
            self.hold((capacity - all.capacity()) * T::BYTES)?;
            all.reserve_exact(capacity - all.len());
        }
        Ok(())
    }

    /// Parses a JSON argument.
    pub(crate) fn value(&mut self, text: &[u8]) -> Result<Vec<u8>, Failure> {
        self.hold(text.len() * PARSE_COST)?;
        Ok(canonical(text)?)
    }

    /// Parses a path. The default is the legacy path of the root.
    pub(crate) fn path(&mut self, text: Option<&Bytes>) -> Result<Path, Failure> {
        let text = text.map_or(&b"."[..], |text| text);
        self.work(text.len() * PATH_COST)?;
        Ok(Path::parse(text)?)
    }
}
