//! The global allocator, and the settings that make glibc return free memory.

use std::alloc::{GlobalAlloc, Layout, System};

use mimalloc::MiMalloc;

/// The largest block that mimalloc provides, in bytes: the size of an `Arc<str>` with the longest node id.
const SMALL_BYTES_MAX: usize = 32;

/// Allocates small blocks with mimalloc, and all others with the C library.
///
/// Decoding a gossip digest allocates two small blocks per host. glibc scatters them over the free space of its heap,
/// and the resulting cache misses take a sixth of an idle agent's CPU time in a region of 1,000 hosts. mimalloc keeps
/// blocks of one size together, but would need a quarter more memory if it provided all sizes.
#[derive(Debug)]
pub struct HeapAllocator;

/// The allocator that is responsible for blocks of this size.
fn allocator_for(size: usize) -> &'static dyn GlobalAlloc {
    if size <= SMALL_BYTES_MAX { &MiMalloc } else { &System }
}

// SAFETY: callers always pass a block's current layout, so each block returns to the allocator that provided it.
unsafe impl GlobalAlloc for HeapAllocator {
    unsafe fn alloc(&self, layout: Layout) -> *mut u8 {
        // SAFETY: the contract is the same.
        unsafe { allocator_for(layout.size()).alloc(layout) }
    }

    unsafe fn alloc_zeroed(&self, layout: Layout) -> *mut u8 {
        // SAFETY: the contract is the same.
        unsafe { allocator_for(layout.size()).alloc_zeroed(layout) }
    }

    unsafe fn dealloc(&self, block: *mut u8, layout: Layout) {
        // SAFETY: the contract is the same.
        unsafe { allocator_for(layout.size()).dealloc(block, layout) }
    }

    unsafe fn realloc(&self, block: *mut u8, layout: Layout, new_size: usize) -> *mut u8 {
        // SAFETY: the caller guarantees that `block` has this layout, and that `new_size` is valid for its alignment.
        unsafe {
            if layout.size().min(new_size) > SMALL_BYTES_MAX {
                return System.realloc(block, layout, new_size);
            }
            let moved = self.alloc(Layout::from_size_align_unchecked(new_size, layout.align()));
            if !moved.is_null() {
                moved.copy_from_nonoverlapping(block, layout.size().min(new_size));
                self.dealloc(block, layout);
            }
            moved
        }
    }
}

/// Limits glibc to one heap, and makes it return large blocks to the kernel when they are freed (mallopt(3)). With a
/// heap per thread, the agent needs 50 % more memory. Call before any other thread starts.
pub(crate) fn tune() {
    #[cfg(target_env = "gnu")]
    // SAFETY: the calls only set numeric allocator options.
    unsafe {
        libc::mallopt(libc::M_ARENA_MAX, 1);
        libc::mallopt(libc::M_MMAP_THRESHOLD, 1 << 20);
        libc::mallopt(libc::M_TRIM_THRESHOLD, 2 << 20);
    }
}

/// Returns free pages to the kernel every 20 s (malloc_trim(3)). By itself, glibc returns only the end of its heap.
pub(crate) async fn return_free_memory() {
    #[cfg(target_env = "gnu")]
    loop {
        tokio::time::sleep(std::time::Duration::from_secs(20)).await;
        // SAFETY: the function has no preconditions.
        unsafe { libc::malloc_trim(0) };
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_resized_block_keeps_its_content_and_alignment() {
        let sizes = [1, SMALL_BYTES_MAX - 1, SMALL_BYTES_MAX, SMALL_BYTES_MAX + 1, 4096];
        for align in [1, 8, 64] {
            for (size, new_size) in sizes.into_iter().flat_map(|size| sizes.map(|new_size| (size, new_size)))
            {
                let layout = |size| Layout::from_size_align(size, align).unwrap();
                // SAFETY: each call gets the block's current layout, and only initialized bytes are read.
                unsafe {
                    let block = HeapAllocator.alloc_zeroed(layout(size));
                    assert_eq!(std::slice::from_raw_parts(block, size), vec![0; size]);
                    block.write_bytes(7, size);
                    let (block, kept) =
                        (HeapAllocator.realloc(block, layout(size), new_size), size.min(new_size));
                    assert_eq!(std::slice::from_raw_parts(block, kept), vec![7; kept]);
                    assert_eq!(block.addr() % align, 0);
                    HeapAllocator.dealloc(block, layout(new_size));
                }
            }
        }
    }
}
