//! The allocator: mimalloc for most blocks, and the operating system for large ones.
//!
//! mimalloc gives each thread a heap. If another thread frees a block, the block stays in the heap
//! until the heap's own thread allocates again. Large values pass through many threads, so each
//! heap would keep several unused megabytes. Blocks from the operating system are returned to it
//! immediately, whichever thread frees them.
//!
//! The two allocators can't use each other's free memory. A write that makes large values would
//! take new memory while the records of the previous write, freed by the flush thread, still fill
//! the apply thread's heap. So a thread that takes many large blocks **trims** its heap.
//!
//! Transparent huge pages are off, as with Redis's `disable-thp`. Each heap touches parts of many
//! pages of 2 MiB, so the process would need 20 to 40% more memory. Requests would not be
//! measurably faster.

use std::{
    alloc::{GlobalAlloc, Layout, System},
    cell::Cell,
};

use mimalloc::{MiMalloc, sys};

/// Blocks of at least this size come from the operating system. The limit is high, because new
/// pages cost time: with a limit below 2 MiB, the throughput of reads of 2 MiB values fell to 60%.
const LARGE_BYTES: usize = 4 << 20;

/// A thread trims its heap whenever it has allocated this many bytes in large blocks. Trimming
/// costs less than the page faults for those blocks.
const TRIM_INTERVAL_BYTES: usize = 32 << 20;

thread_local! {
    /// Size of the large blocks that this thread has taken since it last trimmed its heap.
    static UNTRIMMED_BYTES: Cell<usize> = const { Cell::new(0) };
}

pub struct Allocator;

impl Allocator {
    /// Sets up the memory allocation of this process. Call this first in `main`.
    pub fn set_up() {
        pontoon_os::return_large_blocks(LARGE_BYTES);
        // While mimalloc expects huge pages, it only returns free ranges that cover a whole one.
        mimalloc::option_set_enabled(sys::mi_option_allow_thp, false);
        // With the default of 1,000 ms, a stream of long values keeps tens of megabytes resident.
        mimalloc::option_set(sys::mi_option_purge_delay, 10);
        // One thread fills the cache, and others evict its records. A page that the first thread
        // owns is only released when that thread collects, so it owns fewer and collects sooner.
        mimalloc::option_set(sys::mi_option_page_max_reclaim, 0);
        mimalloc::option_set(sys::mi_option_generic_collect, 1000);
    }

    /// Releases the blocks of this thread that other threads have freed. A thread that has stopped
    /// allocating must call this now and then.
    pub fn collect() {
        // Without force, the freed pages may stay resident while the thread is idle.
        mimalloc::collect(true);
    }
}

/// Returns the allocator of large blocks, for a thread that is about to take this many bytes.
fn system_for(bytes: usize) -> System {
    let untrimmed_bytes = UNTRIMMED_BYTES.get().saturating_add(bytes);
    if untrimmed_bytes < TRIM_INTERVAL_BYTES {
        UNTRIMMED_BYTES.set(untrimmed_bytes);
    } else {
        UNTRIMMED_BYTES.set(0);
        mimalloc::collect(true);
    }
    System
}

#[expect(
    unsafe_code,
    reason = "a global allocator: each call is passed on unchanged, to the allocator of its size"
)]
// SAFETY: a block is freed with the layout of its allocation, so both calls reach the same
// allocator. Both allocators uphold the contract.
unsafe impl GlobalAlloc for Allocator {
    unsafe fn alloc(&self, layout: Layout) -> *mut u8 {
        // SAFETY: passed on unchanged.
        unsafe {
            if layout.size() < LARGE_BYTES {
                MiMalloc.alloc(layout)
            } else {
                system_for(layout.size()).alloc(layout)
            }
        }
    }

    unsafe fn alloc_zeroed(&self, layout: Layout) -> *mut u8 {
        // SAFETY: passed on unchanged.
        unsafe {
            if layout.size() < LARGE_BYTES {
                MiMalloc.alloc_zeroed(layout)
            } else {
                system_for(layout.size()).alloc_zeroed(layout)
            }
        }
    }

    unsafe fn dealloc(&self, block: *mut u8, layout: Layout) {
        // SAFETY: passed on unchanged.
        unsafe {
            if layout.size() < LARGE_BYTES {
                MiMalloc.dealloc(block, layout)
            } else {
                System.dealloc(block, layout)
            }
        }
    }

    unsafe fn realloc(&self, block: *mut u8, layout: Layout, bytes: usize) -> *mut u8 {
        match (layout.size() < LARGE_BYTES, bytes < LARGE_BYTES) {
            // SAFETY: passed on unchanged. Both sizes belong to this allocator.
            (true, true) => return unsafe { MiMalloc.realloc(block, layout, bytes) },
            (false, false) => {
                let system = system_for(bytes.saturating_sub(layout.size()));
                // SAFETY: as above.
                return unsafe { system.realloc(block, layout, bytes) };
            }
            _ => {}
        }
        // SAFETY: the caller guarantees that the new size and this alignment form a valid layout.
        let moved_layout = unsafe { Layout::from_size_align_unchecked(bytes, layout.align()) };
        // SAFETY: the caller guarantees that the new size isn't zero.
        let moved = unsafe { self.alloc(moved_layout) };
        if !moved.is_null() {
            // SAFETY: both blocks are at least as long as the copied part, and they don't overlap.
            // The caller no longer uses the old one.
            unsafe {
                moved.copy_from_nonoverlapping(block, layout.size().min(bytes));
                self.dealloc(block, layout);
            }
        }
        moved
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_block_keeps_its_bytes_when_its_allocator_changes() {
        Allocator::set_up();
        let expected: Vec<u8> = (0..3 * LARGE_BYTES).map(|at| (at % 251) as u8).collect();
        let mut block = expected[..LARGE_BYTES - 1].to_vec();
        for bytes in [LARGE_BYTES + 1, 3 * LARGE_BYTES, LARGE_BYTES, LARGE_BYTES - 1, 1] {
            block.truncate(bytes);
            block.shrink_to_fit();
            let kept = block.len();
            block.reserve_exact(bytes - kept);
            block.extend_from_slice(&expected[kept..bytes]);
            assert!(block == expected[..bytes], "at {bytes} bytes");
        }
        let zeros = vec![0_u8; 2 * LARGE_BYTES];
        assert!(zeros.iter().all(|byte| *byte == 0), "memory that was requested as zeros");
    }

    #[test]
    #[cfg(target_os = "linux")]
    fn free_blocks_between_used_ones_are_returned() {
        use std::{fs::File, os::unix::fs::FileExt, process::Command};

        Allocator::set_up();
        let mut blocks: Vec<_> = (0..400).map(|_| vec![1_u8; 200_000]).collect();
        let freed: Vec<_> = blocks.iter().step_by(2).map(|block| block.as_ptr().addr()).collect();
        blocks.iter_mut().step_by(2).for_each(|block| *block = Vec::new());
        Allocator::collect();

        let page_bytes = Command::new("getconf").arg("PAGESIZE").output().unwrap().stdout;
        let page_bytes: usize = String::from_utf8(page_bytes).unwrap().trim().parse().unwrap();
        let pages = File::open("/proc/self/pagemap").unwrap();
        let is_resident = |address: &&usize| {
            let mut entry = [0; 8];
            pages.read_exact_at(&mut entry, (*address / page_bytes * 8) as u64).unwrap();
            u64::from_ne_bytes(entry) >> 63 == 1
        };
        // Other tests may have taken some of the blocks again.
        let resident = freed.iter().filter(is_resident).count();
        assert!(resident < freed.len() / 2, "{resident} of {} blocks", freed.len());
    }
}
