//! Overlaps blocking requests, so that an operation on many items does not take one round trip for each.

use parking_lot::Mutex;

/// Calls `request` for each item on up to `limit` threads, of which the caller's is one. Returns the results in
/// item order.
///
/// # Errors
/// The error of the first item that fails. No request starts after a failure.
pub fn map_concurrently<T: Sync, R: Send, E: Send>(
    thread_name: &str,
    limit: usize,
    items: &[T],
    request: impl Fn(&T) -> Result<R, E> + Sync,
) -> Result<Vec<R>, E> {
    let results = Vec::from_iter(items.iter().map(|_| Mutex::new(None)));
    run_concurrently(thread_name, limit, items.len(), &|index| {
        results[index].lock().insert(request(&items[index])).is_ok()
    });
    results.into_iter().filter_map(Mutex::into_inner).collect()
}

/// Calls `request` for the indexes below `count`. None starts after one has returned false.
fn run_concurrently(thread_name: &str, limit: usize, count: usize, request: &(dyn Fn(usize) -> bool + Sync)) {
    let remaining = Mutex::new(0..count);
    let next_index = || remaining.lock().next();
    let work = || {
        while let Some(index) = next_index() {
            if !request(index) {
                *remaining.lock() = 0..0;
            }
        }
    };
    std::thread::scope(|scope| {
        for _ in 1..count.min(limit) {
            // After a failed spawn, the other threads process the remaining items.
            let thread = std::thread::Builder::new().name(thread_name.into());
            if remaining.lock().is_empty() || thread.spawn_scoped(scope, work).is_err() {
                break;
            }
        }
        work();
    });
}
