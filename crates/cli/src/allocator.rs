//! The global allocator (mimalloc), and its purge delay.
//!
//! The purge delay is how long mimalloc retains freed memory. The default of one second saves page faults,
//! but spilling state frees hundreds of MiB in that time, which the process would hold beyond its memory
//! limit.

use std::ffi::{c_int, c_long};

use streamkeeper_dataflow::spill::memory::when_scarce;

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

/// Limits glibc's allocator to one arena. Only the C library uses that allocator here. By default, it creates
/// up to eight arenas per core, and each maps 64 MiB of address space. Call this before threads are started.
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
    fn purge_delay_option_number_matches_the_linked_mimalloc() {
        assert_eq!(mi_option_get(PURGE_DELAY_OPTION), 1000, "no other option has this default");
    }
}
