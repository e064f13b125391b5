//! A copy of changed keys, and its encoding as entries of the runs.
//!
//! The store encodes it when it needs the entries, usually on another thread than the task's.
//!
//! Invariant: the store encodes its writes in order, so each finds a key's pages as the previous one left them.

use std::sync::Arc;

use parking_lot::Mutex;
use streamkeeper_dataflow::OperatorResult;
use streamkeeper_dataflow::base::time::Timestamp;
use streamkeeper_dataflow::spill::reservation::{Reservation, try_grow};
use streamkeeper_dataflow::spill::runs::WriteBatch;

use crate::keyed::runs::{
    BodyEncoder, EncodedKeys, Header, KeyRows, LARGE_KEY_LABEL, PORTION_BYTES, Removals, StoredPages,
};

/// The pages of a key. Only the encoding of its writes accesses them. A panic while encoding fails the store, so no
/// later write that sees half-updated pages is stored.
pub(super) type SharedPages = Arc<Mutex<StoredPages>>;

/// The approximate memory of an exported key, apart from its rows.
const EXPORTED_KEY_BYTES: usize = 64;

/// Only a huge key makes an export this large. Its buffers are sized in advance, because their growth could
/// abort the process.
const MIN_PRESIZED_BYTES: usize = 4 * PORTION_BYTES;

/// The state of some keys, or the content of their journals.
pub(super) struct ExportedKeys {
    pub(super) keys: EncodedKeys,
    pub(super) rows: Vec<KeyRows>,
    /// For each state, the rows that the journals remove. Empty for whole keys.
    pub(super) removals: Vec<Removals>,
    /// For each key, the access time of each TTL.
    pub(super) access_times: Vec<Timestamp>,
    /// The columnar size of the rows.
    pub(super) row_bytes: usize,
}

/// A record that is to be written for one of the [`ExportedKeys`].
pub(super) struct PlannedRecord {
    pub(super) index: u32,
    pub(super) timer: Timestamp,
    pub(super) expires_at: Timestamp,
    /// Whether the key has no record yet.
    pub(super) is_new: bool,
    pub(super) has_chunks: bool,
    /// `None` if the record holds the rows itself.
    pub(super) pages: Option<Box<PageWrite>>,
}

pub(super) enum PageWrite {
    Whole { pages: SharedPages, expires_at: Timestamp },
    Patch { pages: SharedPages, garbage_bytes: usize },
}

impl ExportedKeys {
    /// The number of rows and list elements of each key.
    pub(super) fn entry_counts(&self) -> Vec<usize> {
        let mut counts = vec![0; self.keys.len()];
        self.rows.iter().for_each(|rows| rows.count_entries(&mut counts));
        counts
    }

    pub(super) fn memory_bytes(&self) -> usize {
        self.row_bytes + self.keys.len() * EXPORTED_KEY_BYTES
    }

    pub(super) fn encode(&self, records: &[PlannedRecord], batch: &mut WriteBatch) -> OperatorResult<()> {
        // The rows of a paged key are copied to a body, and from there to the batch.
        let _reservation = Reservation::new(2 * self.row_bytes, LARGE_KEY_LABEL)?;
        let bodies = BodyEncoder::new(&self.rows)?;
        let ttl_count = self.access_times.len() / self.keys.len();
        batch.reserve(records.len(), self.row_bytes)?;

        let mut body = Vec::new();
        for record in records {
            let index = record.index as usize;
            let key = self.keys.get(index);
            body.clear();
            if self.row_bytes >= MIN_PRESIZED_BYTES {
                let body_bytes = bodies.max_bytes(index);
                match record.pages {
                    Some(_) => try_grow(&mut body, body_bytes, LARGE_KEY_LABEL)?,
                    None => batch.reserve(1, key.suffix.len() + EXPORTED_KEY_BYTES + body_bytes)?,
                }
            }

            let pages = match record.pages.as_deref() {
                None => None,
                Some(PageWrite::Whole { pages, expires_at }) => {
                    bodies.write(index, &mut body);
                    pages.lock().replace(key, &body, *expires_at, batch)?;
                    Some(pages.lock())
                }
                Some(PageWrite::Patch { pages, garbage_bytes }) => {
                    bodies.write_patch(index, &self.removals, &mut body);
                    pages.lock().append_patch(key, &body, *garbage_bytes, batch)?;
                    Some(pages.lock())
                }
            };

            let header = Header {
                timer: record.timer,
                has_pages: pages.is_some(),
                has_patches: pages.as_ref().is_some_and(|pages| pages.has_patches()),
                has_chunks: record.has_chunks,
            };
            let write_value = |value: &mut Vec<u8>| {
                header.write(&self.access_times[index * ttl_count..][..ttl_count], value);
                match pages {
                    Some(pages) => pages.write_list(value),
                    None => bodies.write(index, value),
                }
            };
            if record.is_new {
                batch.insert_with(key, record.expires_at, write_value);
            } else {
                batch.put_with(key, record.expires_at, write_value);
            }
        }
        Ok(())
    }
}
