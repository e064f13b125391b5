//! Merges adjacent runs in bounded steps, each of which writes at most one file.

use std::sync::Arc;

use super::key::{Entry, KeyRange};
use super::resources::{MemoryCharge, Resources};
use super::run::{Run, Slice, files_of, total_bytes};
use super::scan::read_page;
use super::writer::{Destination, FileWriter};
use crate::base::error::OperatorResult;
use crate::base::time::Timestamp;

/// A step reads at most this multiple of the file size, however little of it is live.
const MAX_READ_FACTOR: u64 = 8;

/// A page needs about this multiple of its bytes in memory while it is sorted.
const PAGE_MEMORY_FACTOR: usize = 4;

/// The input of a merge step.
pub(super) struct MergeInput<'a> {
    /// Adjacent runs, from the oldest.
    pub(super) runs: &'a [Run],
    /// Whether older runs exist, whose entries the tombstones must continue to hide.
    pub(super) has_older_runs: bool,
    pub(super) expired_until: Timestamp,
    pub(super) destination: Destination,
}

/// The result of a merge step: `slice` replaces `range` of all input runs.
#[derive(Debug)]
pub(super) struct MergeOutput {
    pub(super) range: KeyRange,
    pub(super) slice: Option<Slice>,
}

impl MergeInput<'_> {
    /// Merges the first part of `remaining`.
    pub(super) fn step(
        &self,
        resources: &Arc<Resources>,
        remaining: &KeyRange,
    ) -> OperatorResult<MergeOutput> {
        let page_bytes = resources.merge_page_bytes(files_of(self.runs).any(|file| file.is_remote()));
        let input_bytes = total_bytes(self.runs);
        let _charge = MemoryCharge::new(resources, PAGE_MEMORY_FACTOR * page_bytes.min(input_bytes as usize));

        let file_bytes = resources.file_bytes();
        let mut writer = FileWriter::new(resources, self.destination);
        let mut unread = remaining.clone();
        let mut read_bytes = 0;
        while !unread.is_empty() && writer.bytes() < file_bytes && read_bytes < MAX_READ_FACTOR * file_bytes {
            read_bytes += read_page(self.runs, &mut unread, page_bytes, &mut |entry| {
                if entry.is_live_at(self.expired_until) {
                    writer.push(&entry)?;
                } else if self.has_older_runs {
                    writer.push(&Entry::tombstone(entry.key))?;
                }
                Ok(())
            })? as u64;
        }

        let range = KeyRange { start: remaining.start.clone(), end: unread.start };
        Ok(MergeOutput { slice: writer.finish(&range)?, range })
    }
}
