//! The global allocator (mimalloc, and the C library for huge blocks), and its purge delay.
//!
//! The purge delay is how long mimalloc retains freed memory. The default of one second saves page faults,
//! but spilling state frees hundreds of MiB in that time, which the process would hold beyond its memory
//! limit.

use std::alloc::{GlobalAlloc, Layout, System};
use std::ffi::{c_int, c_long};

use mimalloc::MiMalloc;
use streamkeeper_dataflow::spill::memory::when_scarce;

/// From this size on, glibc and musl give each block its own mapping.
const MIN_REMAPPED_BYTES: usize = 32 << 20;

/// The C library's `realloc` preserves no larger alignment.
const MAX_REMAPPED_ALIGNMENT: usize = 16;

/// The allocator that the binary installs globally.
///
/// mimalloc grows a block by copying it, so doubling a vector of state would pause the stream in proportion
/// to its size. Huge blocks therefore come from the C library, which moves their pages with `mremap`.
pub struct RemappingAllocator;

#[inline]
fn is_remapped(layout: Layout) -> bool {
    layout.size() >= MIN_REMAPPED_BYTES && layout.align() <= MAX_REMAPPED_ALIGNMENT && can_remap()
}

/// Whether huge blocks use the C library. Under `ulimit -v`, mimalloc may have reserved the address space
/// that they would need. The result never changes, and computing it does not allocate.
#[cfg(target_os = "linux")]
#[cold]
fn can_remap() -> bool {
    use rustix::process::{Resource, getrlimit};

    static CAN_REMAP: std::sync::OnceLock<bool> = std::sync::OnceLock::new();
    *CAN_REMAP.get_or_init(|| getrlimit(Resource::As).current.is_none())
}

#[cfg(not(target_os = "linux"))]
fn can_remap() -> bool {
    false
}

// SAFETY: a block's layout alone selects its allocator, and callers pass the layout that the block has. Each
// block thus returns to the allocator that made it, with the caller's guarantees.
#[expect(unsafe_code, reason = "an allocator has no safe interface")]
unsafe impl GlobalAlloc for RemappingAllocator {
    #[inline]
    unsafe fn alloc(&self, layout: Layout) -> *mut u8 {
        unsafe { if is_remapped(layout) { System.alloc(layout) } else { MiMalloc.alloc(layout) } }
    }

    #[inline]
    unsafe fn alloc_zeroed(&self, layout: Layout) -> *mut u8 {
        unsafe {
            if is_remapped(layout) { System.alloc_zeroed(layout) } else { MiMalloc.alloc_zeroed(layout) }
        }
    }

    #[inline]
    unsafe fn dealloc(&self, block: *mut u8, layout: Layout) {
        unsafe {
            if is_remapped(layout) { System.dealloc(block, layout) } else { MiMalloc.dealloc(block, layout) }
        }
    }

    #[inline]
    unsafe fn realloc(&self, block: *mut u8, layout: Layout, new_size: usize) -> *mut u8 {
        // SAFETY: the caller guarantees that the new layout is valid. Two live blocks do not overlap.
        unsafe {
            let new_layout = Layout::from_size_align_unchecked(new_size, layout.align());
            match (is_remapped(layout), is_remapped(new_layout)) {
                (false, false) => MiMalloc.realloc(block, layout, new_size),
                (true, true) => System.realloc(block, layout, new_size),
                _ => {
                    let moved = self.alloc(new_layout);
                    if !moved.is_null() {
                        moved.copy_from_nonoverlapping(block, layout.size().min(new_size));
                        self.dealloc(block, layout);
                    }
                    moved
                }
            }
        }
    }
}

/// `mi_option_purge_delay` of mimalloc.h.
const PURGE_DELAY_OPTION: c_int = 15;

/// The purge delay when memory is scarce: long enough for the next batch to reuse the previous one's memory.
const LOW_MEMORY_PURGE_DELAY_MS: c_long = 50;

// SAFETY: these signatures match mimalloc.h. The option functions validate the option number, and read or
// write one word of a static table. `mi_collect` releases only free memory, and any thread may call it.
#[expect(unsafe_code, reason = "the crate mimalloc has no function that sets an option")]
unsafe extern "C" {
    safe fn mi_option_get(option: c_int) -> c_long;
    safe fn mi_option_set(option: c_int, value: c_long);
    safe fn mi_collect(force: bool);
}

/// Shortens the purge delay once state memory becomes scarce.
pub(crate) fn purge_sooner_when_memory_is_low() {
    when_scarce(|| {
        // Only lower the delay, because MIMALLOC_PURGE_DELAY may have set a shorter one, or -1 to disable
        // purging.
        let delay = mi_option_get(PURGE_DELAY_OPTION).min(LOW_MEMORY_PURGE_DELAY_MS);
        mi_option_set(PURGE_DELAY_OPTION, delay);

        // A scheduled purge keeps its old deadline, and all that is freed until then would wait for it.
        mi_collect(true);
    });
}

/// Limits glibc's allocator to one arena. Only the C library and huge blocks use it here. By default, it
/// creates up to eight arenas per core, and each maps 64 MiB of address space. Call this before threads are
/// started.
pub(crate) fn limit_glibc_arenas() {
    #[cfg(all(target_os = "linux", target_env = "gnu"))]
    {
        /// The `mallopt` parameter for the maximum number of arenas, from malloc.h.
        const M_ARENA_MAX: c_int = -8;

        // SAFETY: this is the signature of malloc.h. The function validates its arguments and takes glibc's lock.
        #[expect(unsafe_code, reason = "the standard library cannot configure the C allocator")]
        unsafe extern "C" {
            safe fn mallopt(parameter: c_int, value: c_int) -> c_int;
        }
        mallopt(M_ARENA_MAX, 1);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    #[expect(unsafe_code, reason = "calls the allocator under test")]
    fn block_keeps_its_content_while_it_moves_between_the_allocators() {
        let mut layout = Layout::new::<u64>();
        // SAFETY: the block is checked for null, has at least 8 bytes, and is passed with its current layout.
        unsafe {
            let mut block = RemappingAllocator.alloc(layout);
            assert!(!block.is_null());
            block.cast::<u64>().write(7);
            for size in [64, MIN_REMAPPED_BYTES, 4 * MIN_REMAPPED_BYTES, MIN_REMAPPED_BYTES, 8] {
                block = RemappingAllocator.realloc(block, layout, size);
                layout = Layout::from_size_align(size, layout.align()).unwrap();
                assert!(!block.is_null());
                assert_eq!(block.cast::<u64>().read(), 7);
            }
            RemappingAllocator.dealloc(block, layout);
        }
    }

    #[test]
    fn purge_delay_option_number_matches_the_linked_mimalloc() {
        assert_eq!(mi_option_get(PURGE_DELAY_OPTION), 1000, "no other option has this default");
    }
}
