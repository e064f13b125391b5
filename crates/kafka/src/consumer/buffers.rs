//! The receive buffers of a fetcher. They are reused, so that a fetch touches no new pages, and their number
//! limits how far the fetcher runs ahead of a slow caller.

use std::ops::{Deref, Range};
use std::sync::Arc;
use std::sync::mpsc::{Receiver, SyncSender, sync_channel};
use std::time::{Duration, Instant};

/// The caller reads one response while another is queued, and a third is received.
const BUFFER_COUNT: usize = 3;
/// A buffer up to this size is always retained.
const SMALL_BUFFER_BYTES: usize = 64 << 10;
/// Larger buffers are freed after this time without a response that needs one.
const LARGE_BUFFER_TIMEOUT: Duration = Duration::from_secs(5);

/// A fixed number of buffers, each of which is free or holds a response.
pub(super) struct BufferPool {
    free: Receiver<Vec<u8>>,
    release: SyncSender<Vec<u8>>,
    large_response_at: Instant,
    /// Whether the last [`BufferPool::take`] had to wait for the caller.
    pub(super) was_exhausted: bool,
}

impl BufferPool {
    pub(super) fn new() -> Self {
        let (release, free) = sync_channel(BUFFER_COUNT);
        let pool = Self { free, release, large_response_at: Instant::now(), was_exhausted: false };
        (0..BUFFER_COUNT).for_each(|_| drop(pool.lease(Vec::new())));
        pool
    }

    /// Waits for a free buffer. It returns to the pool only through [`BufferPool::share`].
    pub(super) fn take(&mut self) -> Vec<u8> {
        let free = self.free.try_recv();
        self.was_exhausted = free.is_err();
        // The channel is never disconnected, because the pool holds both ends.
        let buffer = free.or_else(|_| self.free.recv()).unwrap_or_default();

        let is_oversized =
            buffer.capacity() > SMALL_BUFFER_BYTES && self.large_response_at.elapsed() > LARGE_BUFFER_TIMEOUT;
        if is_oversized { Vec::new() } else { buffer }
    }

    /// Shares a filled buffer. It is free again once all its slices are dropped.
    pub(super) fn share(&mut self, response: Vec<u8>) -> ResponseSlice {
        if response.len() > SMALL_BUFFER_BYTES / 2 {
            self.large_response_at = Instant::now();
        }
        ResponseSlice { range: 0..response.len(), response: Arc::new(self.lease(response)) }
    }

    fn lease(&self, bytes: Vec<u8>) -> Lease {
        Lease { bytes, release: self.release.clone() }
    }
}

#[derive(Debug)]
struct Lease {
    bytes: Vec<u8>,
    release: SyncSender<Vec<u8>>,
}

impl Drop for Lease {
    fn drop(&mut self) {
        // This fails only if the fetcher has exited, and the buffer is then freed.
        let _ = self.release.try_send(std::mem::take(&mut self.bytes));
    }
}

/// A zero-copy slice of a fetch response. Fetching stalls while the slices of a few responses are alive.
#[derive(Debug, Clone)]
pub struct ResponseSlice {
    response: Arc<Lease>,
    range: Range<usize>,
}

impl ResponseSlice {
    /// Another slice of the same response.
    pub(super) fn with_range(&self, range: Range<usize>) -> Self {
        Self { response: Arc::clone(&self.response), range }
    }
}

impl Deref for ResponseSlice {
    type Target = [u8];

    fn deref(&self) -> &[u8] {
        &self.response.bytes[self.range.clone()]
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn buffer_is_reused_once_its_last_slice_is_dropped() {
        let mut pool = BufferPool::new();
        let mut fill = |byte| {
            let mut buffer = pool.take();
            buffer.push(byte);
            pool.share(buffer).with_range(0..1)
        };
        let mut slices: Vec<_> = (0..BUFFER_COUNT as u8).map(&mut fill).collect();
        assert!(pool.free.try_recv().is_err());

        slices.remove(1);
        assert_eq!(pool.take(), [1]);
    }

    #[test]
    fn large_buffer_is_freed_once_responses_stay_small() {
        let mut pool = BufferPool::new();
        for _ in 0..BUFFER_COUNT {
            pool.take();
            pool.share(vec![0; 2 * SMALL_BUFFER_BYTES]);
        }
        pool.large_response_at = Instant::now() + LARGE_BUFFER_TIMEOUT;
        assert_eq!(pool.take().capacity(), 2 * SMALL_BUFFER_BYTES);

        pool.large_response_at = Instant::now().checked_sub(2 * LARGE_BUFFER_TIMEOUT).unwrap();
        assert_eq!(pool.take().capacity(), 0);
    }
}
