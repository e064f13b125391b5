//! Transparent huge pages for the allocator's arena, which spare growing state most of its page faults.
//!
//! They are off at the start, because they would add half to the memory of a small query. The arena has 1 GiB, which
//! bounds the memory that they can waste.

/// Asks Linux to use huge pages for the arena from now on, or to stop. This is only advice, so a failure is logged.
#[cfg(target_os = "linux")]
#[expect(unsafe_code, reason = "madvise has no safe interface")]
pub(super) fn advise(use_huge_pages: bool) {
    use rustix::mm::{Advice, madvise};

    if std::env::var_os("NO_THP_EXPERIMENT").is_some() {
        return;
    }
    let advice = if use_huge_pages { Advice::LinuxHugepage } else { Advice::LinuxNoHugepage };
    let outcome = arena().and_then(|arena| {
        // SAFETY: neither advice changes the contents or the protection of memory.
        Ok(unsafe { madvise(std::ptr::without_provenance_mut(arena.start), arena.len(), advice) }?)
    });
    if let Err(error) = outcome {
        tracing::debug!("cannot configure huge pages: {error}");
    }
}

#[cfg(not(target_os = "linux"))]
pub(super) fn advise(_use_huge_pages: bool) {}

/// The addresses of the mapping that small blocks come from.
#[cfg(target_os = "linux")]
fn arena() -> std::io::Result<std::ops::Range<usize>> {
    let block = Box::new(0_u8);
    let address = std::ptr::from_ref(&*block).addr();
    let parse = |line: &str| {
        let (start, end) = line.split_once(' ')?.0.split_once('-')?;
        Some(usize::from_str_radix(start, 16).ok()?..usize::from_str_radix(end, 16).ok()?)
    };
    let mappings = std::fs::read_to_string("/proc/self/maps")?;
    let arena = mappings.lines().filter_map(parse).find(|mapping| mapping.contains(&address));
    arena.ok_or_else(|| std::io::ErrorKind::NotFound.into())
}
