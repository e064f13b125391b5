//! Encodes a record batch.

use std::ops::Range;

use super::{CHECKSUMMED_START, HEADER_BYTES, Header, LENGTH_END, ProducerId, TRANSACTIONAL};
use crate::Error;
use crate::compression::Compression;
use crate::wire::{Writer, put_varint, varint_len};

/// Collects the records of a batch. They are encoded in place, so an uncompressed batch is never copied.
#[derive(Debug, Default)]
pub struct Builder {
    /// Room for the batch's header, and then the records. Empty before the first record.
    bytes: Vec<u8>,
    /// The uncompressed size of the previous batch, which predicts that of the next one.
    previous_bytes: usize,
    count: i32,
    base_timestamp: i64,
    max_timestamp: i64,
    /// The sizes of the latest record and of its value, which predict those of the next one.
    last_record_bytes: usize,
    last_value_bytes: usize,
}

impl Builder {
    /// Appends a record.
    pub fn push(&mut self, timestamp: i64, key: Option<&[u8]>, value: Option<&[u8]>, headers: &[Header<'_>]) {
        if self.count == 0 {
            (self.base_timestamp, self.max_timestamp) = (timestamp, timestamp);
            self.bytes.reserve(self.previous_bytes + self.previous_bytes / 8);
            self.bytes.resize(HEADER_BYTES, 0);
        }

        // Let the delta wrap on overflow, because the decoder also adds it with wrapping.
        let timestamp_delta = timestamp.wrapping_sub(self.base_timestamp);
        let offset_delta = i64::from(self.count);
        let header_count = headers.len() as i64;
        let header_bytes: usize =
            headers.iter().map(|(name, value)| bytes_len(Some(name.as_bytes())) + bytes_len(*value)).sum();
        let varint_bytes = varint_len(timestamp_delta) + varint_len(offset_delta) + varint_len(header_count);
        let length = 1 + varint_bytes + bytes_len(key) + bytes_len(value) + header_bytes;

        let out = &mut self.bytes;
        put_varint(out, length as i64);
        let start = out.len();
        out.push(0); // Attributes.
        put_varint(out, timestamp_delta);
        put_varint(out, offset_delta);
        put_bytes(out, key);
        put_bytes(out, value);
        put_varint(out, header_count);
        for (name, value) in headers {
            put_bytes(out, Some(name.as_bytes()));
            put_bytes(out, *value);
        }
        debug_assert_eq!(out.len() - start, length);
        self.on_record(timestamp, length, value.map_or(0, <[u8]>::len));
    }

    /// Appends a record without headers, whose value `write_value` encodes in place. Returns false, and appends
    /// nothing, if the batch is empty, the record may exceed `max_bytes`, or `write_value` returns false.
    #[inline(always)]
    pub(crate) fn try_push_with(
        &mut self,
        timestamp: i64,
        key: Option<&[u8]>,
        max_bytes: usize,
        write_value: impl FnOnce(&mut Vec<u8>) -> bool,
    ) -> bool {
        if self.count == 0 || self.last_record_bytes > max_bytes {
            return false;
        }

        let out = &mut self.bytes;
        let record_slot = reserve_length(out, self.last_record_bytes);
        out.push(0); // Attributes.
        put_varint(out, timestamp.wrapping_sub(self.base_timestamp));
        put_varint(out, self.count.into());
        put_bytes(out, key);
        let value_slot = reserve_length(out, self.last_value_bytes);
        if !write_value(out) || out.len() - record_slot.start > max_bytes {
            out.truncate(record_slot.start);
            return false;
        }

        let value_bytes = fill_length(out, value_slot);
        out.push(0); // No headers.
        let record_bytes = fill_length(out, record_slot);
        self.on_record(timestamp, record_bytes, value_bytes);
        true
    }

    #[inline(always)]
    fn on_record(&mut self, timestamp: i64, record_bytes: usize, value_bytes: usize) {
        self.last_record_bytes = record_bytes;
        self.last_value_bytes = value_bytes;
        self.max_timestamp = self.max_timestamp.max(timestamp);
        self.count += 1;
    }

    /// The number of buffered records.
    pub fn count(&self) -> i32 {
        self.count
    }

    /// The uncompressed size of the buffered records.
    #[inline]
    pub(crate) fn num_bytes(&self) -> usize {
        self.bytes.len().saturating_sub(HEADER_BYTES)
    }

    /// Encodes the batch with the base sequence number `sequence`, and empties the builder.
    ///
    /// # Errors
    /// If compression fails.
    pub fn finish(
        &mut self,
        compression: Compression,
        producer: ProducerId,
        sequence: i32,
        transactional: bool,
    ) -> Result<Vec<u8>, Error> {
        let mut batch = std::mem::take(&mut self.bytes);
        batch.resize(batch.len().max(HEADER_BYTES), 0);
        self.previous_bytes = batch.len();
        let compression = compress_records(&mut batch, compression)?;
        // Free excess capacity, because the producer accounts for memory by the lengths of its batches.
        if batch.capacity() > 2 * batch.len() {
            batch.shrink_to_fit();
        }

        let sequence = if producer == ProducerId::NONE { -1 } else { sequence };
        let count = std::mem::take(&mut self.count);
        let attributes = compression.attributes() | if transactional { TRANSACTIONAL } else { 0 };

        let header = Writer(Vec::with_capacity(HEADER_BYTES))
            .i64(0) // Base offset.
            .i32((batch.len() - LENGTH_END) as i32)
            .i32(-1) // Leader epoch.
            .i8(2) // Magic.
            .i32(0) // Checksum.
            .i16(attributes)
            .i32(count - 1)
            .i64(self.base_timestamp)
            .i64(self.max_timestamp)
            .i64(producer.id)
            .i16(producer.epoch)
            .i32(sequence)
            .i32(count);
        batch[..HEADER_BYTES].copy_from_slice(&header.0);

        let checksum = crc_fast::crc32_iscsi(&batch[CHECKSUMMED_START..]);
        batch[CHECKSUMMED_START - 4..CHECKSUMMED_START].copy_from_slice(&checksum.to_be_bytes());
        Ok(batch)
    }
}

/// Compresses the records after a batch's header, and returns the codec. Incompressible records stay as they
/// are, so that compression never enlarges a batch.
fn compress_records(batch: &mut Vec<u8>, compression: Compression) -> Result<Compression, Error> {
    if compression == Compression::None {
        return Ok(compression);
    }

    let compressed = compression.compress(&batch[HEADER_BYTES..])?;
    if HEADER_BYTES + compressed.len() >= batch.len() {
        return Ok(Compression::None);
    }
    batch.truncate(HEADER_BYTES);
    batch.extend_from_slice(&compressed);
    Ok(compression)
}

/// The number of bytes that [`put_bytes`] appends.
fn bytes_len(bytes: Option<&[u8]>) -> usize {
    bytes.map_or(1, |bytes| varint_len(bytes.len() as i64) + bytes.len())
}

/// Appends room for a length prefix that is as wide as that of `expected_length`.
#[inline(always)]
fn reserve_length(out: &mut Vec<u8>, expected_length: usize) -> Range<usize> {
    let slot = out.len()..out.len() + varint_len(expected_length as i64);
    out.extend_from_slice(&[0; 16]);
    out.truncate(slot.end);
    slot
}

/// Writes the number of bytes after `slot` into it, and returns that number.
#[inline(always)]
fn fill_length(out: &mut Vec<u8>, slot: Range<usize>) -> usize {
    let length = out.len() - slot.end;
    let zigzag = 2 * length;
    match &mut out[slot.clone()] {
        [only] if zigzag < 1 << 7 => *only = zigzag as u8,
        [low, high] if (1 << 7..1 << 14).contains(&zigzag) => {
            *low = zigzag as u8 | 0x80;
            *high = (zigzag >> 7) as u8;
        }
        _ => replace_length(out, slot, length),
    }
    length
}

/// Replaces a length prefix of any width, and moves the bytes after it if the width changes.
fn replace_length(out: &mut Vec<u8>, slot: Range<usize>, length: usize) {
    let end = out.len();
    put_varint(out, length as i64);
    let width = out.len() - end;
    let mut prefix = [0; 16];
    prefix[..width].copy_from_slice(&out[end..]);

    if width != slot.len() {
        out.copy_within(slot.end..end, slot.start + width);
    }
    out[slot.start..][..width].copy_from_slice(&prefix[..width]);
    out.truncate(slot.start + width + length);
}

#[inline(always)]
fn put_bytes(out: &mut Vec<u8>, bytes: Option<&[u8]>) {
    match bytes {
        None => put_varint(out, -1),
        Some(bytes) => {
            put_varint(out, bytes.len() as i64);
            out.extend_from_slice(bytes);
        }
    }
}

#[cfg(test)]
mod tests {
    use streamkeeper_test_rounds::{Random64, seeds};

    use super::*;

    #[test]
    fn value_that_is_written_in_place_yields_the_same_batch() {
        let bytes = Vec::from_iter((0..9_000_u32).map(|index| (index % 251) as u8));
        let mut in_place_count = 0;
        for seed in seeds(30, 2_000) {
            let mut random = Random64(seed);
            let mut plain = Builder::default();
            let mut in_place = Builder::default();
            for _ in 0..100 {
                // The lengths are near those at which a varint gets wider.
                let length = [0, 40, 8_170][random.below(3) as usize] + random.below(30) as usize;
                let value = &bytes[..length];
                let key = random.one_in(2).then(|| &bytes[..random.below(10) as usize]);
                let timestamp = random.below(1 << 20) as i64 - (1 << 19);
                plain.push(timestamp, key, Some(value), &[]);

                let max_bytes = if random.one_in(10) { 50 } else { usize::MAX };
                let succeeds = !random.one_in(10);
                let write_value = |out: &mut Vec<u8>| {
                    out.extend_from_slice(value);
                    succeeds
                };
                if in_place.try_push_with(timestamp, key, max_bytes, write_value) {
                    assert!(succeeds && length <= max_bytes, "seed {seed}");
                    in_place_count += 1;
                } else {
                    in_place.push(timestamp, key, Some(value), &[]);
                }
            }

            let finish =
                |mut builder: Builder| builder.finish(Compression::None, ProducerId::NONE, 0, false).unwrap();
            assert!(finish(plain) == finish(in_place), "seed {seed}");
        }
        assert!(in_place_count > 2_000);
    }
}
