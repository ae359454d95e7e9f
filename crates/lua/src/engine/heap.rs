//! A deterministic memory allocator for Lua.
//!
//! Lua hashes tables and functions by the low 32 bits of their addresses, so addresses determine
//! the order in which `pairs` visits such keys. All small blocks therefore come from a single range
//! aligned to 4 GiB, where a block's offset depends only on earlier allocations. Large blocks are
//! always arrays or strings, whose addresses Lua never hashes, so they can be placed anywhere.
//!
//! Each call starts from an [`Image`] of the range. Most of a large image is code, which is still
//! in place from the previous call, so the heap tracks which *chunks* of the range need no copy.

#![expect(unsafe_code, reason = "an allocator: `resize` states which blocks it may touch")]
#![expect(clippy::disallowed_macros, reason = "a failure of this machine must stop this replica")]
#![expect(clippy::indexing_slicing, reason = "a test checks the class of every size")]

use std::{
    alloc::{Layout, handle_alloc_error},
    cell::Cell,
    env,
    ops::Range,
    ptr,
    sync::LazyLock,
};

/// Size of the address range for small blocks. Only pages that were used take memory.
const RANGE_BYTES: usize = 4 << 30;
/// The range becomes writable in pieces of this size, because a kernel that doesn't overcommit
/// reserves memory for every writable page.
const WRITABLE_PIECE_BYTES: usize = 16 << 20;
/// Alignment of the small-block range, chosen so that the low 32 bits of an address equal its
/// offset in the range.
const ALIGNMENT: usize = 1 << 32;
/// Maximum size of a small block. The largest object that can be a key, a C function, has about 4
/// KiB.
const SMALL_BYTES_MAX: usize = 32 << 10;
/// Number of size classes for small blocks: the multiples of 16 up to 512, then four classes per
/// doubling.
const CLASSES: usize = 56;
/// Amount of small-block memory retained between scripts instead of being returned to the operating
/// system.
const KEPT_BYTES: usize = 4 << 20;
const IMAGE_BYTES_MAX: usize = 1 << 20;
// Returning memory to the operating system would erase resident chunks.
const _: () = assert!(IMAGE_BYTES_MAX <= KEPT_BYTES);
const BLOCK_ALIGNMENT: usize = 16;
/// The unit in which an image is restored. Larger chunks take less time to check, but more of them
/// contain a variable block.
const CHUNK_BYTES: usize = 256;
/// Size of a *link*: the first word of a block, with which Lua chains its objects.
const LINK_BYTES: usize = size_of::<usize>();

/// Identifies an image among all that a heap has ever saved.
#[derive(Clone, Copy, PartialEq, Eq)]
struct ImageId(u64);

const NO_IMAGE: ImageId = ImageId(0);

/// The address and size of a block.
pub(crate) type Block = (*const u8, usize);

/// A copy of all small blocks.
pub(crate) struct Image {
    id: ImageId,
    bytes: Vec<u8>,
    free: [usize; CLASSES],
    /// For each chunk, whether it consists entirely of constant and free blocks.
    is_stable: Vec<bool>,
    /// The offsets of the constant blocks that begin in a stable chunk, in ascending order.
    links: Vec<u32>,
}

/// Allocates the memory blocks of one interpreter. [`Run`](super::run::Run) counts their bytes and
/// enforces the bounds.
pub(crate) struct Heap {
    range: *mut u8,
    /// High-water mark: the offset in `range` of the first byte that was never allocated.
    end: Cell<usize>,
    /// Offset of the first free block of each class, or 0. A free block starts with the offset of
    /// the next free block.
    free: [Cell<usize>; CLASSES],
    /// Length of the writable part of `range`.
    writable_bytes: Cell<usize>,
    /// Total size of the blocks outside of `range`.
    large_bytes: Cell<usize>,
    /// For each chunk, the image whose bytes it's known to contain. Only stable chunks have one.
    /// Chunks between `image_end` and `end` are out of date until the next image is restored.
    residents: Box<[Cell<ImageId>]>,
    /// Length of the image that was restored last.
    image_end: Cell<usize>,
    last_restored: Cell<ImageId>,
    /// Whether the links in resident chunks of the image that was restored last are out of date.
    has_stale_links: Cell<bool>,
    last_saved: Cell<ImageId>,
    /// Bytes that were copied for the image that was restored last.
    #[cfg(test)]
    pub(super) restored_bytes: Cell<usize>,
}

// SAFETY: the memory belongs to this value alone, whichever thread uses it.
unsafe impl Send for Heap {}

impl Heap {
    /// Reserves the address range for small blocks.
    ///
    /// # Panics
    ///
    /// If the operating system refuses the address space.
    pub(crate) fn new() -> Heap {
        // SAFETY: these calls touch only the mapping that the first one creates.
        let range = unsafe {
            let flags = libc::MAP_PRIVATE | libc::MAP_ANON | libc::MAP_NORESERVE;
            let start = libc::mmap(ptr::null_mut(), ALIGNMENT + RANGE_BYTES, libc::PROT_NONE, flags, -1, 0);
            assert_ne!(start, libc::MAP_FAILED, "scripts need 8 GiB of address space: raise `ulimit -v`");
            let before = start.addr().next_multiple_of(ALIGNMENT) - start.addr();
            let range = start.byte_add(before);
            if before > 0 {
                libc::munmap(start, before);
            }
            if before < ALIGNMENT {
                libc::munmap(range.byte_add(RANGE_BYTES), ALIGNMENT - before);
            }
            range.cast()
        };
        let free = [const { Cell::new(0) }; CLASSES];
        Heap {
            range,
            end: Cell::new(BLOCK_ALIGNMENT),
            free,
            writable_bytes: Cell::new(0),
            large_bytes: Cell::new(0),
            residents: vec![Cell::new(NO_IMAGE); IMAGE_BYTES_MAX / CHUNK_BYTES].into(),
            image_end: Cell::new(0),
            last_restored: Cell::new(NO_IMAGE),
            has_stale_links: Cell::new(false),
            last_saved: Cell::new(NO_IMAGE),
            #[cfg(test)]
            restored_bytes: Cell::new(0),
        }
    }

    /// Changes the size of a block, as Lua's allocation function does. Allocates a block if `block`
    /// is null, and frees it if `new` is 0.
    ///
    /// # Safety
    ///
    /// `block` is null, or this heap returned it for `old` bytes and it hasn't been freed since.
    pub(crate) unsafe fn resize(&self, block: *mut u8, old: usize, new: usize) -> *mut u8 {
        let both_small = old.min(new) > 0 && old.max(new) <= SMALL_BYTES_MAX;
        if both_small && class(old) == class(new) && self.contains(block) {
            return block;
        }
        let moved = if new > 0 { self.place(new) } else { ptr::null_mut() };
        if !block.is_null() {
            // SAFETY: both blocks are in use, so they don't overlap. Each is at least as long as
            // the copied part.
            unsafe {
                ptr::copy_nonoverlapping(block, moved, old.min(new));
                self.free(block, old);
            }
        }
        moved
    }

    /// Memory that the heap occupies, in bytes. Free small blocks count, because only a block of
    /// the same size class can reuse them.
    pub(crate) fn bytes(&self) -> usize {
        self.end.get() + self.large_bytes.get()
    }

    /// Whether the next small block might not fit into the range.
    pub(crate) fn is_full(&self) -> bool {
        self.end.get() + SMALL_BYTES_MAX > RANGE_BYTES
    }

    /// Whether there are blocks that an image doesn't contain.
    pub(crate) fn has_large_blocks(&self) -> bool {
        self.large_bytes.get() > 0
    }

    /// Copies all blocks. Returns `None` if they are too large. `constants` lists distinct blocks
    /// that are never written to or freed without a call of [`Heap::invalidate_constants`] or
    /// [`Heap::invalidate_links`].
    pub(crate) fn save(&self, constants: impl FnOnce() -> Vec<Block>) -> Option<Image> {
        if self.has_large_blocks() || self.end.get() > IMAGE_BYTES_MAX {
            return None;
        }
        self.last_saved.set(ImageId(self.last_saved.get().0 + 1));
        let constants = constants();
        let is_stable = self.stable_chunks(&constants);
        let blocks = constants.iter().filter(|(_, bytes)| *bytes > 0);
        let offsets = blocks.map(|(block, _)| (block.addr() - self.range.addr()) as u32);
        let mut links = Vec::from_iter(offsets.filter(|offset| is_stable[*offset as usize / CHUNK_BYTES]));
        links.sort_unstable();
        links.shrink_to_fit();
        Some(Image {
            id: self.last_saved.get(),
            // SAFETY: nothing writes to the range now.
            bytes: unsafe { self.contents() }.into(),
            free: std::array::from_fn(|class| self.free[class].get()),
            is_stable,
            links,
        })
    }

    /// Replaces all blocks by those of an image, at the same addresses.
    ///
    /// # Safety
    ///
    /// The image was saved from this heap, and nothing uses the current blocks any more. If the
    /// constants of the previous image have changed, they were invalidated.
    pub(crate) unsafe fn restore(&self, image: &Image) {
        assert!(!self.has_large_blocks(), "large blocks are freed one by one");
        let is_repeated = self.last_restored.replace(image.id) == image.id;
        match (self.has_stale_links.take(), is_repeated) {
            // SAFETY: the caller guarantees that the range is unused.
            (true, true) => unsafe { self.copy_links(image) },
            (true, false) => self.invalidate_constants(),
            (false, _) => {}
        }
        let end = self.end.replace(image.bytes.len());
        self.invalidate(self.image_end.replace(image.bytes.len())..end);
        self.free.iter().zip(image.free).for_each(|(first, saved)| first.set(saved));
        // SAFETY: the caller guarantees that the range is unused.
        unsafe {
            self.copy_missing_chunks(image);
            assert!(!verifies_restores() || self.contents() == image.bytes, "a stable chunk has changed");
            if end > KEPT_BYTES {
                let unused = self.range.add(KEPT_BYTES).cast();
                libc::madvise(unused, end - KEPT_BYTES, libc::MADV_DONTNEED);
            }
        }
    }

    /// Notes that the constant blocks of the current image may have changed.
    pub(crate) fn invalidate_constants(&self) {
        self.invalidate(0..self.image_end.get());
    }

    /// Notes that the links of the current image's constant blocks may have changed.
    pub(crate) fn invalidate_links(&self) {
        self.has_stale_links.set(true);
    }

    /// Notes that the bytes at these offsets may no longer match any image.
    fn invalidate(&self, offsets: Range<usize>) {
        let offsets = offsets.start..offsets.end.min(IMAGE_BYTES_MAX);
        for resident in self.residents.get(chunks(&offsets)).unwrap_or_default() {
            resident.set(NO_IMAGE);
        }
    }

    /// # Safety
    ///
    /// As for [`Heap::restore`].
    unsafe fn copy_missing_chunks(&self, image: &Image) {
        #[cfg(test)]
        self.restored_bytes.set(0);
        let residents = &self.residents[..image.is_stable.len()];
        let mut chunk = 0;
        while let Some(skipped) = residents[chunk..].iter().position(|resident| resident.get() != image.id) {
            chunk += skipped;
            let start = chunk * CHUNK_BYTES;
            while chunk < residents.len() && residents[chunk].get() != image.id {
                residents[chunk].set(if image.is_stable[chunk] { image.id } else { NO_IMAGE });
                chunk += 1;
            }
            let missing = &image.bytes[start..image.bytes.len().min(chunk * CHUNK_BYTES)];
            // SAFETY: the range is longer than any image.
            unsafe { ptr::copy_nonoverlapping(missing.as_ptr(), self.range.add(start), missing.len()) };
            #[cfg(test)]
            self.restored_bytes.set(self.restored_bytes.get() + missing.len());
        }
    }

    /// # Safety
    ///
    /// As for [`Heap::restore`].
    unsafe fn copy_links(&self, image: &Image) {
        for offset in image.links.iter().map(|offset| *offset as usize) {
            let link = &image.bytes[offset..offset + LINK_BYTES];
            // SAFETY: the range is longer than any image.
            unsafe { ptr::copy_nonoverlapping(link.as_ptr(), self.range.add(offset), LINK_BYTES) };
        }
    }

    /// Computes [`Image::is_stable`] for the current blocks.
    fn stable_chunks(&self, constants: &[Block]) -> Vec<bool> {
        let mut stable_bytes = vec![0; self.end.get().div_ceil(CHUNK_BYTES)];
        let mut add = |start: usize, size: usize| {
            let end = start + size;
            for chunk in chunks(&(start..end)) {
                stable_bytes[chunk] += end.min((chunk + 1) * CHUNK_BYTES) - start.max(chunk * CHUNK_BYTES);
            }
        };
        for (block, bytes) in constants.iter().filter(|(_, bytes)| *bytes > 0) {
            add(block.addr() - self.range.addr(), class(*bytes).1);
        }
        let mut size = 0;
        for first in &self.free {
            size = class(size + 1).1;
            let mut offset = first.get();
            while offset != 0 {
                add(offset, size);
                // SAFETY: `free` wrote the offset of the next free block to the start of this one.
                offset = unsafe { self.range.add(offset).cast::<usize>().read() };
            }
        }
        stable_bytes.iter().map(|bytes| *bytes == CHUNK_BYTES).collect()
    }

    /// The used part of the range.
    ///
    /// # Safety
    ///
    /// Nothing writes to the heap while the result is in use.
    pub(super) unsafe fn contents(&self) -> &[u8] {
        // SAFETY: the range is readable up to this length.
        unsafe { std::slice::from_raw_parts(self.range, self.end.get()) }
    }

    fn place(&self, bytes: usize) -> *mut u8 {
        if bytes > SMALL_BYTES_MAX || self.is_full() {
            return self.place_outside(bytes);
        }
        let (class, size) = class(bytes);
        let first = self.free[class].get();
        if first == 0 {
            let end = self.end.get();
            self.end.set(end + size);
            if end + size > self.writable_bytes.get() {
                self.extend_writable();
            }
            // SAFETY: the range isn't full, so the block lies within it.
            return unsafe { self.range.add(end) };
        }
        if first < self.image_end.get() {
            self.invalidate(first..first + size);
        }
        // SAFETY: `free` wrote the offset of the next free block to the start of this one.
        unsafe {
            let block = self.range.add(first);
            self.free[class].set(block.cast::<usize>().read());
            block
        }
    }

    #[cold]
    fn extend_writable(&self) {
        let bytes = self.writable_bytes.get() + WRITABLE_PIECE_BYTES;
        // SAFETY: the range belongs to this heap, and consists of whole pieces.
        let refused = unsafe { libc::mprotect(self.range.cast(), bytes, libc::PROT_READ | libc::PROT_WRITE) };
        assert_eq!(refused, 0, "no memory for scripts: {}", std::io::Error::last_os_error());
        self.writable_bytes.set(bytes);
    }

    fn place_outside(&self, bytes: usize) -> *mut u8 {
        self.large_bytes.set(self.large_bytes.get() + bytes);
        // SAFETY: the size isn't 0. If the machine has no memory left, the process ends. An error
        // instead could make this replica's state differ from that of the others.
        unsafe {
            let layout = Layout::from_size_align_unchecked(bytes, BLOCK_ALIGNMENT);
            let block = std::alloc::alloc(layout);
            if block.is_null() { handle_alloc_error(layout) } else { block }
        }
    }

    /// # Safety
    ///
    /// This heap returned `block` for `bytes` bytes, and it hasn't been freed since.
    unsafe fn free(&self, block: *mut u8, bytes: usize) {
        // SAFETY: the block is unused from now on, and has room for an offset.
        unsafe {
            if self.contains(block) {
                if cfg!(debug_assertions) {
                    // Valgrind can't see a use after free in this range. Invalid pointers show it.
                    block.write_bytes(0xDD, bytes);
                }
                let next = self.free[class(bytes).0].replace(block.addr() - self.range.addr());
                block.cast::<usize>().write(next);
            } else {
                self.large_bytes.set(self.large_bytes.get() - bytes);
                std::alloc::dealloc(block, Layout::from_size_align_unchecked(bytes, BLOCK_ALIGNMENT));
            }
        }
    }

    fn contains(&self, block: *const u8) -> bool {
        block.addr().wrapping_sub(self.range.addr()) < RANGE_BYTES
    }
}

impl Drop for Heap {
    fn drop(&mut self) {
        // SAFETY: the range was mapped by `new`, and nothing refers to it any more.
        unsafe { libc::munmap(self.range.cast(), RANGE_BYTES) };
    }
}

/// Whether to compare each restored heap with its image, as fuzzers and long tests do. Other tests
/// can't: the comparison distorts instruction counts, and memcheck reports the padding in values.
fn verifies_restores() -> bool {
    static IS_LONG_TEST: LazyLock<bool> = LazyLock::new(|| env::var("PONTOON_LONG").as_deref() == Ok("1"));
    cfg!(fuzzing) || cfg!(debug_assertions) && *IS_LONG_TEST
}

/// Class and rounded size of a small block.
fn class(bytes: usize) -> (usize, usize) {
    if bytes <= 512 {
        let sixteenths = bytes.div_ceil(16).max(1);
        return (sixteenths - 1, sixteenths * 16);
    }
    let shift = (bytes - 1).ilog2() as usize - 2;
    let quarters = ((bytes - 1) >> shift) + 1;
    (32 + (shift - 7) * 4 + (quarters - 5), quarters << shift)
}

/// The numbers of the chunks that contain these offsets.
fn chunks(offsets: &Range<usize>) -> Range<usize> {
    offsets.start / CHUNK_BYTES..offsets.end.div_ceil(CHUNK_BYTES)
}

impl Image {
    /// Length of the saved heap in bytes, which is the same on all replicas.
    pub(crate) fn len(&self) -> usize {
        self.bytes.len()
    }

    pub(crate) fn bytes(&self) -> usize {
        size_of::<Image>() + self.bytes.len() + self.is_stable.len() + size_of_val(&self.links[..])
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_small_size_has_an_exact_size_class() {
        let mut sizes = [0; CLASSES];
        for bytes in 1..=SMALL_BYTES_MAX {
            let (class, size) = class(bytes);
            assert!(size >= bytes && size <= bytes + bytes / 4 + 15, "{bytes} take {size}");
            assert!(sizes[class] == 0 || sizes[class] == size);
            sizes[class] = size;
        }
        assert!(sizes.is_sorted() && sizes[0] == 16 && sizes[CLASSES - 1] == SMALL_BYTES_MAX);
    }

    #[test]
    fn two_heaps_lay_out_small_blocks_identically() {
        let places = || {
            let heap = Heap::new();
            let mut blocks = Vec::new();
            let mut places = Vec::new();
            for step in 0..2_000_usize {
                let bytes = 1 + step * 7919 % 3_000;
                // SAFETY: each block is used with the size it was created with.
                unsafe {
                    let block = heap.resize(ptr::null_mut(), 0, bytes);
                    block.write_bytes(step as u8, bytes);
                    places.push(block.addr() as u32);
                    blocks.push((block, bytes, step as u8));
                    if step % 3 == 0 {
                        let (block, bytes, byte) = blocks.swap_remove(step * 31 % blocks.len());
                        assert!(std::slice::from_raw_parts(block, bytes).iter().all(|other| *other == byte));
                        heap.resize(block, bytes, 0);
                    }
                }
            }
            places
        };
        assert_eq!(places(), places());
    }
}
