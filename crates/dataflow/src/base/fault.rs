//! Fault injection: points at which a test can kill the process, as `kill -9` would.
//!
//! They exist only in debug builds. `STREAMKEEPER_FAULT=<point>:<n>` kills the process when it passes the
//! point for the n-th time, counting from 1.

/// Kills the process if `STREAMKEEPER_FAULT` selects this fault point.
#[inline]
pub fn point(name: &str) {
    #[cfg(debug_assertions)]
    imp::point(name);
    #[cfg(not(debug_assertions))]
    let _ = name;
}

#[cfg(debug_assertions)]
mod imp {
    use std::sync::OnceLock;
    use std::sync::atomic::{AtomicU64, Ordering};

    static FAULT: OnceLock<Option<(String, u64)>> = OnceLock::new();
    static FAULT_POINT_HITS: AtomicU64 = AtomicU64::new(0);

    pub(super) fn point(name: &str) {
        let fault = FAULT.get_or_init(|| {
            let text = std::env::var("STREAMKEEPER_FAULT").ok()?;
            let (point, count) = text.split_once(':')?;
            Some((point.to_owned(), count.parse().ok()?))
        });
        if let Some((point, count)) = fault
            && point == name
            && FAULT_POINT_HITS.fetch_add(1, Ordering::SeqCst) + 1 == *count
        {
            std::process::abort();
        }
    }
}
