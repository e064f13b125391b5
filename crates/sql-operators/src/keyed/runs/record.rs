//! A *record* is the stored state of one key: a header, followed by one or more [bodies](super::body) or by
//! a [page list](super::pages).
//!
//! The header is a byte of flags, the time of the key's [timer](super::timers) if it has one, and an access
//! time for each TTL.

use std::ops::Range;

use arrow::array::{ArrayRef, RecordBatch};
use streamkeeper_dataflow::OperatorResult;
use streamkeeper_dataflow::base::time::Timestamp;
use streamkeeper_dataflow::spill::runs::{Entry, KeyRange, RunReader};

use super::body::{BodyDecoder, DecodedBodies};
use super::bytes::{ByteStrings, Corrupt, read_array, read_signed, write_signed};
use super::keys::{EncodedKeys, PART_MARKER};
use super::layout::RunLayout;
use super::pages::StoredPages;
use super::{LARGE_KEY_LABEL, PORTION_BYTES};
use crate::aggregate::growth::reserve_doubling_for;
use crate::keyed::journal::StoredEntries;

const HAS_TIMER: u8 = 1;
const HAS_PAGES: u8 = 2;
const HAS_CHUNKS: u8 = 4;
const HAS_PATCHES: u8 = 8;

/// The typical memory for decoding one stored byte. Integers widen to 64 bits.
const DECODING_FACTOR: usize = 4;

/// The header of a record, without its access times.
#[derive(Clone, Copy)]
pub(in crate::keyed) struct Header {
    pub(in crate::keyed) timer: Timestamp,
    pub(in crate::keyed) has_pages: bool,
    pub(in crate::keyed) has_chunks: bool,
    pub(in crate::keyed) has_patches: bool,
}

impl Header {
    pub(in crate::keyed) fn write(self, access_times: &[Timestamp], out: &mut Vec<u8>) {
        let has_timer = self.timer != Timestamp::MAX;
        let flag = |is_set, flag| if is_set { flag } else { 0 };
        out.push(
            flag(has_timer, HAS_TIMER)
                | flag(self.has_pages, HAS_PAGES)
                | flag(self.has_chunks, HAS_CHUNKS)
                | flag(self.has_patches, HAS_PATCHES),
        );
        if has_timer {
            write_signed(self.timer, out);
        }
        for time in access_times {
            write_signed(*time, out);
        }
    }

    fn read(input: &mut &[u8], ttl_count: usize, access_times: &mut Vec<Timestamp>) -> Result<Self, Corrupt> {
        let [flags] = read_array(input)?;
        let timer = if flags & HAS_TIMER == 0 { Timestamp::MAX } else { read_signed(input)? };
        for _ in 0..ttl_count {
            access_times.push(read_signed(input)?);
        }
        Ok(Self {
            timer,
            has_pages: flags & HAS_PAGES != 0,
            has_chunks: flags & HAS_CHUNKS != 0,
            has_patches: flags & HAS_PATCHES != 0,
        })
    }
}

/// The contents of some records.
pub(in crate::keyed) struct DecodedKeys {
    pub(in crate::keyed) keys: EncodedKeys,
    pub(in crate::keyed) key_columns: Vec<ArrayRef>,
    /// The rows of each state.
    pub(in crate::keyed) rows: Vec<RecordBatch>,
    pub(in crate::keyed) headers: Vec<Header>,
    /// For each key, the access time of each TTL.
    pub(in crate::keyed) access_times: Vec<Timestamp>,
    pub(in crate::keyed) pages: Vec<DecodedPages>,
    /// For each key, the size of its bodies after the first.
    pub(in crate::keyed) appended_bytes: Vec<usize>,
}

/// The stored form of a decoded key that has pages.
pub(in crate::keyed) struct DecodedPages {
    pub(in crate::keyed) key_index: usize,
    pub(in crate::keyed) pages: StoredPages,
    pub(in crate::keyed) bytes: usize,
    pub(in crate::keyed) entries: StoredEntries,
}

/// Records that were read from runs, and are not decoded yet.
pub(in crate::keyed) struct Records {
    pub(super) runs: RunReader,
    pub(in crate::keyed) keys: EncodedKeys,
    values: ByteStrings,
}

impl Records {
    fn new(runs: &RunReader) -> Self {
        Self { runs: runs.clone(), keys: EncodedKeys::default(), values: ByteStrings::default() }
    }

    /// Reads the records of these keys, which may repeat.
    pub(in crate::keyed) fn get(runs: &RunReader, keys: &EncodedKeys) -> OperatorResult<Self> {
        let mut records = Self::new(runs);
        runs.get(&keys.iter().collect::<Vec<_>>(), |_, entry| records.push(entry))?;
        Ok(records)
    }

    /// Reads the records in about the first `bytes` of `range`, and advances the range past them.
    pub(in crate::keyed) fn scan(
        runs: &RunReader,
        range: &mut KeyRange,
        bytes: usize,
    ) -> OperatorResult<Self> {
        let mut records = Self::new(runs);
        runs.scan(range, bytes, |entry| records.push(entry))?;
        Ok(records)
    }

    fn push(&mut self, entry: Entry<'_>) -> OperatorResult<()> {
        if *entry.value.first().ok_or(Corrupt)? & PART_MARKER == 0 {
            self.keys.push(entry.key);
            self.values.push(entry.value);
        }
        Ok(())
    }

    pub(in crate::keyed) fn indices(&self) -> Range<usize> {
        0..self.keys.len()
    }

    /// Decodes the records at `indices` with their pages, in portions of whole keys.
    pub(in crate::keyed) fn decode(
        &self,
        layout: &RunLayout,
        indices: impl IntoIterator<Item = usize>,
        mut each: impl FnMut(DecodedKeys) -> OperatorResult<()>,
    ) -> OperatorResult<()> {
        let mut indices = indices.into_iter().peekable();
        while indices.peek().is_some() {
            each(self.decode_portion(layout, &mut indices)?)?;
        }
        Ok(())
    }

    fn decode_portion(
        &self,
        layout: &RunLayout,
        indices: &mut dyn Iterator<Item = usize>,
    ) -> OperatorResult<DecodedKeys> {
        let mut bodies = BodyDecoder::new(layout)?;
        let mut headers = Vec::new();
        let mut access_times = Vec::new();
        let mut pages = Vec::new();
        let mut appended_bytes = Vec::new();
        while bodies.decoded_bytes < PORTION_BYTES
            && let Some(index) = indices.next()
        {
            let key = self.keys.get(index);
            let mut value = self.values.get(index);
            let header = Header::read(&mut value, layout.ttls.len(), &mut access_times)?;
            if header.has_pages {
                let mut body = Vec::new();
                let Some(stored) = StoredPages::read(&self.runs, key, value, header.has_patches, &mut body)?
                else {
                    access_times.truncate(headers.len() * layout.ttls.len());
                    continue;
                };
                let _reservation = reserve_doubling_for(DECODING_FACTOR * body.len(), LARGE_KEY_LABEL)?;
                let mut entries = bodies.read_with_patches(key, &body)?;
                entries.garbage_bytes = stored.garbage_bytes;
                pages.push(DecodedPages {
                    key_index: headers.len(),
                    pages: stored,
                    bytes: body.len(),
                    entries,
                });
                appended_bytes.push(0);
            } else {
                appended_bytes.push(bodies.read_with_appends(key, value)?);
            }
            headers.push(header);
        }

        let DecodedBodies { keys, key_columns, rows } = bodies.finish()?;
        Ok(DecodedKeys { keys, key_columns, rows, headers, access_times, pages, appended_bytes })
    }
}
