//! Decides whether a source without rows needs a checkpoint, in a job that skips checkpoints while it is idle.
//!
//! A position can advance without rows, for example over the changes of other tables. A database retains its log
//! until a checkpoint confirms that position, and a broker may delete the records at the stored one.
//!
//! Invariant: such a position ends the job's idleness within [`CHECK_INTERVAL`].

use std::time::{Duration, Instant};

use xxhash_rust::xxh3::{xxh3_64, xxh3_64_with_seed};

use crate::api::source::{SourceReader, Split};

const CHECK_INTERVAL: Duration = Duration::from_secs(300);

/// The position of a reader at its latest barrier.
pub(super) struct CheckpointedPosition {
    digest: u64,
    pub(super) check_at: Instant,
}

impl CheckpointedPosition {
    pub(super) fn new(splits: &[Split], tables: &[(String, Split)], now: Instant) -> Self {
        Self { digest: digest(splits, tables), check_at: now + CHECK_INTERVAL }
    }

    /// Whether a check is due, and finds that the reader needs a checkpoint.
    pub(super) fn needs_checkpoint<B>(&mut self, reader: &mut dyn SourceReader<B>, now: Instant) -> bool {
        if now < self.check_at {
            return false;
        }
        self.check_at = now + CHECK_INTERVAL;
        if reader.needs_idle_checkpoint() {
            return true;
        }

        match (reader.snapshot(), reader.snapshot_tables()) {
            (Ok(splits), Ok(tables)) => digest(&splits, &tables) != self.digest,
            // The checkpoint either waits until the reader can take a snapshot, or reports the error.
            _ => true,
        }
    }
}

/// Hashes the positions of splits, in any order.
fn digest(splits: &[Split], tables: &[(String, Split)]) -> u64 {
    let all = splits.iter().chain(tables.iter().map(|(_, split)| split));
    all.map(|split| xxh3_64_with_seed(&split.payload, xxh3_64(split.id.as_bytes())))
        .fold(0, u64::wrapping_add)
}
