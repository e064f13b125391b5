//! Makes the reader of a change log follow the job's [`Tick`].
//!
//! The server sends each change on its own, so a reader that keeps up would pay for a wake-up, a system call and a
//! small batch every few rows.

use std::time::Duration;

use streamkeeper_dataflow::base::tick::Tick;

/// A read of fewer bytes has drained the socket. Over TLS, a read returns no more than this.
const MIN_FULL_READ_BYTES: usize = 16 << 10;

/// A barrier can wait for the reader, and so for its pause.
const MAX_BUDGET: Duration = Duration::from_millis(200);

pub(crate) struct Pacing {
    bytes_since_read: usize,
    bytes_since_pause: usize,
    tick: Tick,
}

impl Pacing {
    pub(crate) fn new(latency_budget: Duration) -> Self {
        Self { bytes_since_read: 0, bytes_since_pause: 0, tick: Tick::new(latency_budget.min(MAX_BUDGET)) }
    }

    pub(crate) fn count_message(&mut self, bytes: usize) {
        self.bytes_since_read += bytes;
    }

    /// `None` if the socket may have more data, or if the last read completed no message.
    pub(crate) fn pause_before_read(&mut self) -> Option<Duration> {
        let read_bytes = std::mem::take(&mut self.bytes_since_read);
        self.bytes_since_pause += read_bytes;
        if !(1..MIN_FULL_READ_BYTES).contains(&read_bytes) {
            return None;
        }
        Some(self.tick.pause_after_step(std::mem::take(&mut self.bytes_since_pause)))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn reader_pauses_only_after_a_small_step_has_drained_the_socket() {
        let mut pacing = Pacing::new(Duration::from_millis(80));
        let mut read = |bytes| {
            pacing.count_message(bytes);
            pacing.pause_before_read()
        };

        assert_eq!(read(0), None);
        assert_eq!(read(256 << 10), None);
        assert_eq!(read(300), Some(Duration::ZERO));
        assert!(read(300).is_some_and(|pause| !pause.is_zero()));
    }
}
