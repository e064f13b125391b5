//! Encodes and decodes record batches in the format used since Kafka 0.11.
//!
//! Invariant: a corrupt batch yields an error, never wrong records.

mod builder;

use std::borrow::Cow;

pub use self::builder::Builder;
use crate::compression::Compression;
use crate::wire::Reader;
use crate::{Code, Error};

/// The offset at which a batch's length field ends. The length counts only the bytes after it.
const LENGTH_END: usize = 12;
/// The offset at which the checksummed part of a batch starts.
const CHECKSUMMED_START: usize = 21;
/// The position of the `lastOffsetDelta` field.
const LAST_OFFSET_DELTA_POSITION: usize = 23;
/// The size of a batch's header, which precedes its records.
const HEADER_BYTES: usize = 61;

const LOG_APPEND_TIME: i16 = 1 << 3;
const TRANSACTIONAL: i16 = 1 << 4;
const CONTROL: i16 = 1 << 5;

/// A producer's id and epoch, with which a broker detects duplicate records.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct ProducerId {
    /// The id that the broker has assigned.
    pub id: i64,
    /// The epoch, which increases with each new producer of a transactional id.
    pub epoch: i16,
}

impl ProducerId {
    /// The id of a non-idempotent producer, whose retries may duplicate records.
    pub(crate) const NONE: Self = Self { id: -1, epoch: -1 };
}

/// A decoded record that borrows from its batch.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Record<'a> {
    /// The record's offset in its partition.
    pub offset: i64,
    /// Milliseconds since 1970.
    pub timestamp: i64,
    /// The record's key, if it has one.
    pub key: Option<&'a [u8]>,
    /// The record's value. `None` for a tombstone.
    pub value: Option<&'a [u8]>,
    headers: Reader<'a>,
}

impl PartialEq for Reader<'_> {
    fn eq(&self, other: &Self) -> bool {
        self.0 == other.0
    }
}

impl Eq for Reader<'_> {}

/// A record header: a name and an optional value.
pub type Header<'a> = (&'a str, Option<&'a [u8]>);

impl<'a> Record<'a> {
    /// Decodes the record's headers, in order.
    ///
    /// # Errors
    /// If the headers are corrupt.
    pub fn headers(&self) -> Result<Vec<Header<'a>>, Error> {
        let mut rest = self.headers;
        let count = rest.varint()?;
        let mut headers = Vec::new();
        for _ in 0..count {
            let name = std::str::from_utf8(rest.var_bytes()?.unwrap_or_default());
            let name = name.map_err(|_| Error::Malformed("a header name is not valid UTF-8".into()))?;
            headers.push((name, rest.var_bytes()?));
        }
        Ok(headers)
    }
}

/// The end of a transaction in a partition.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Marker {
    /// The transaction's records are hidden from `read_committed` consumers.
    Abort,
    /// The transaction's records are visible.
    Commit,
}

/// A record batch whose records have not been decoded.
#[derive(Debug, Clone, Copy)]
pub struct Batch<'a> {
    base_offset: i64,
    /// The epoch of the leader that appended the batch.
    pub leader_epoch: i32,
    attributes: i16,
    last_offset: i64,
    base_timestamp: i64,
    max_timestamp: i64,
    producer: ProducerId,
    /// The producer's sequence number of the first record.
    sequence: i32,
    count: i32,
    num_bytes: usize,
    payload: &'a [u8],
}

/// Parses the batches of a fetch response. A truncated last batch is skipped.
pub fn batches(bytes: &[u8]) -> impl Iterator<Item = Result<Batch<'_>, Error>> {
    complete_batches(bytes).map(Batch::parse)
}

/// Splits a fetch response into the bytes of each complete batch.
fn complete_batches(mut bytes: &[u8]) -> impl Iterator<Item = &[u8]> {
    std::iter::from_fn(move || {
        let length = bytes.get(8..LENGTH_END)?.try_into().map(i32::from_be_bytes).ok()?;
        let end = usize::try_from(length).ok()?.checked_add(LENGTH_END)?;
        let (batch, rest) = bytes.split_at_checked(end)?;
        bytes = rest;
        Some(batch)
    })
}

/// The offset after the last complete batch. Corruption is detected later, by [`batches`].
pub fn next_offset(bytes: &[u8]) -> Option<i64> {
    let mut last = Reader(complete_batches(bytes).last()?);
    let base_offset = last.i64().ok()?;
    last.take(LAST_OFFSET_DELTA_POSITION - 8).ok()?;
    Some(base_offset.wrapping_add(last.i32().ok()?.into()).wrapping_add(1))
}

/// The leader epoch of the last whole batch, if it has one.
pub(crate) fn last_leader_epoch(bytes: &[u8]) -> Option<i32> {
    Reader(&complete_batches(bytes).last()?[LENGTH_END..]).i32().ok().filter(|epoch| *epoch >= 0)
}

impl<'a> Batch<'a> {
    fn parse(bytes: &'a [u8]) -> Result<Self, Error> {
        let mut reader = Reader(bytes);
        let base_offset = reader.i64()?;
        reader.i32()?;
        let leader_epoch = reader.i32()?;
        let magic = reader.i8()?;
        if magic != 2 {
            return Err(Error::Malformed(format!(
                "the records from offset {base_offset} on are in a format from before Kafka 0.11 ({magic})"
            )));
        }

        let expected = reader.i32()? as u32;
        if crc_fast::crc32_iscsi(&bytes[CHECKSUMMED_START..]) != expected {
            return Err(Error::Malformed(format!(
                "the records from offset {base_offset} on have a wrong checksum"
            )));
        }

        let attributes = reader.i16()?;
        let last_offset = base_offset.wrapping_add(reader.i32()?.into());
        let base_timestamp = reader.i64()?;
        let max_timestamp = reader.i64()?;
        let producer = ProducerId { id: reader.i64()?, epoch: reader.i16()? };
        let sequence = reader.i32()?;
        let count = reader.i32()?;
        Ok(Self {
            base_offset,
            leader_epoch,
            attributes,
            last_offset,
            base_timestamp,
            max_timestamp,
            producer,
            sequence,
            count,
            num_bytes: bytes.len(),
            payload: reader.0,
        })
    }

    /// The offset after the batch's last record.
    pub fn next_offset(&self) -> i64 {
        self.last_offset.wrapping_add(1)
    }

    /// The number of records, according to the batch's header.
    pub fn count(&self) -> i32 {
        self.count
    }

    /// The producer that wrote the batch, or whose transaction the batch ends.
    pub fn producer(&self) -> ProducerId {
        self.producer
    }

    #[cfg(test)]
    pub(crate) fn sequence(&self) -> i32 {
        self.sequence
    }

    /// Splits a batch of several records in two, after a broker has rejected it.
    pub(crate) fn split_in_half(&self, payload: &[u8]) -> Result<[Vec<u8>; 2], Error> {
        let compression = Compression::from_attributes(self.attributes).unwrap_or_default();
        let is_transactional = self.attributes & TRANSACTIONAL != 0;
        let mut records = self.records(payload);
        let mut half = |count: i32, sequence| {
            let mut builder = Builder::default();
            for record in records.by_ref().take(count as usize) {
                let record = record?;
                builder.push(record.timestamp, record.key, record.value, &record.headers()?);
            }
            builder.finish(compression, self.producer, sequence, is_transactional)
        };
        let first = self.count / 2;
        Ok([half(first, self.sequence)?, half(self.count - first, advance_sequence(self.sequence, first))?])
    }

    /// The encoded size of the batch, including its header.
    pub fn num_bytes(&self) -> usize {
        self.num_bytes
    }

    /// Whether this is a control batch, which marks the end of a transaction.
    pub fn is_control(&self) -> bool {
        self.attributes & CONTROL != 0
    }

    /// How the batch ends its producer's transaction, if it is a transaction marker.
    ///
    /// # Errors
    /// If the marker is corrupt.
    pub fn marker(&self) -> Result<Option<Marker>, Error> {
        if !self.is_control() {
            return Ok(None);
        }
        let payload = self.payload()?;
        let key = self.records(&payload).next().transpose()?.and_then(|record| record.key);
        // The key holds a version and then a type.
        Ok(match key.and_then(|key| key.get(2..4)) {
            Some([0, 0]) => Some(Marker::Abort),
            Some([0, 1]) => Some(Marker::Commit),
            _ => None,
        })
    }

    /// Whether the timestamps are the broker's log append time.
    pub fn is_log_append_time(&self) -> bool {
        self.attributes & LOG_APPEND_TIME != 0
    }

    /// The decompressed bytes of the records, for [`Batch::records`].
    ///
    /// # Errors
    /// If decompression fails.
    pub fn payload(&self) -> Result<Cow<'a, [u8]>, Error> {
        match Compression::from_attributes(self.attributes) {
            Some(Compression::None) => Ok(Cow::Borrowed(self.payload)),
            Some(compression) => compression.decompress(self.payload).map(Cow::Owned),
            None => Err(Error::Malformed("records use an unknown compression type".into())),
        }
    }

    /// Decodes the records in this batch's decompressed [payload](Self::payload).
    pub fn records<'p>(
        &self,
        payload: &'p [u8],
    ) -> impl Iterator<Item = Result<Record<'p>, Error>> + use<'p> {
        let mut rest = Reader(payload);
        let Self { base_offset, base_timestamp, max_timestamp, count, .. } = *self;
        let log_append_time = self.is_log_append_time().then_some(max_timestamp);
        (0..count).map(move |_| {
            let mut record = Reader(rest.var_bytes()?.unwrap_or_default());
            record.i8()?;
            let timestamp = base_timestamp.wrapping_add(record.varint()?);
            let offset = base_offset.wrapping_add(record.varint()?);
            let key = record.var_bytes()?;
            let value = record.var_bytes()?;
            Ok(Record {
                offset,
                timestamp: log_append_time.unwrap_or(timestamp),
                key,
                value,
                headers: record,
            })
        })
    }
}

/// Filters out the records of aborted transactions, and transaction markers.
#[derive(Debug, Default)]
pub struct ReadCommittedFilter {
    /// The producer id and first offset of each aborted transaction not yet reached, by descending offset.
    upcoming_aborts: Vec<(i64, i64)>,
    aborted_producers: Vec<i64>,
}

impl ReadCommittedFilter {
    /// Creates a filter for one fetch response, from its list of aborted transactions.
    pub fn new(mut aborted: Vec<(i64, i64)>) -> Self {
        aborted.sort_by_key(|(_, first)| std::cmp::Reverse(*first));
        Self { upcoming_aborts: aborted, aborted_producers: Vec::new() }
    }

    /// Whether the records of the next batch are visible to the consumer.
    ///
    /// # Errors
    /// If a transaction marker is corrupt.
    pub fn shows(&mut self, batch: &Batch<'_>) -> Result<bool, Error> {
        while let Some((producer, _)) = self.upcoming_aborts.pop_if(|(_, first)| *first <= batch.last_offset)
        {
            self.aborted_producers.push(producer);
        }
        if batch.is_control() {
            if batch.marker()? == Some(Marker::Abort) {
                self.aborted_producers.retain(|producer| *producer != batch.producer.id);
            }
            return Ok(false);
        }
        Ok(batch.attributes & TRANSACTIONAL == 0 || !self.aborted_producers.contains(&batch.producer.id))
    }
}

/// The sequence number after `count` more records. It wraps from `i32::MAX` to 0.
pub(crate) fn advance_sequence(sequence: i32, count: i32) -> i32 {
    sequence.wrapping_add(count) & i32::MAX
}

/// Lowers the sequence numbers of an encoded batch by one, after an earlier record was dropped.
pub(crate) fn close_sequence_gap(bytes: &mut [u8]) -> Result<(), Error> {
    let batch = Batch::parse(bytes)?;
    if batch.producer == ProducerId::NONE {
        return Ok(());
    }

    // The header ends in the base sequence and the record count.
    let position = bytes.len() - batch.payload.len() - 8;
    let sequence = advance_sequence(batch.sequence, -1);
    bytes[position..position + 4].copy_from_slice(&sequence.to_be_bytes());

    let checksum = crc_fast::crc32_iscsi(&bytes[CHECKSUMMED_START..]);
    bytes[CHECKSUMMED_START - 4..CHECKSUMMED_START].copy_from_slice(&checksum.to_be_bytes());
    Ok(())
}

/// The number of records in a batch that a [`Builder`] has encoded.
pub(crate) fn record_count(batch: &[u8]) -> u64 {
    const COUNT_POSITION: usize = 57;
    let count = batch[COUNT_POSITION..].first_chunk().map_or(0, |bytes| u32::from_be_bytes(*bytes));
    count.into()
}

/// Describes a record for an error message, by its key or by the start of its value.
pub(crate) fn describe_record(key: Option<&[u8]>, value: Option<&[u8]>) -> String {
    let preview = |bytes: &[u8]| {
        let text = String::from_utf8_lossy(&bytes[..bytes.len().min(400)]).into_owned();
        let shown: String = text.chars().map(|c| if c.is_control() { ' ' } else { c }).take(100).collect();
        if shown.len() < bytes.len() { shown + "…" } else { shown }
    };
    match (key, value) {
        (Some(key), _) => format!("the record with the key '{}'", preview(key)),
        (None, Some(value)) => format!("the record without a key that begins with '{}'", preview(value)),
        (None, None) => "a record without a key and a value".to_owned(),
    }
}

/// Describes a rejected batch for an error message. For a batch of several records, the description has
/// their count and, if it is known, the likely cause of the rejection.
pub(crate) fn describe_batch(batch: &[u8], code: Code) -> String {
    describe_batch_records(batch, code).unwrap_or_else(|| format!("a batch of {} bytes", batch.len()))
}

/// Describes the records of a rejected batch. Returns `None` if the batch cannot be decoded.
fn describe_batch_records(batch: &[u8], code: Code) -> Option<String> {
    let batch = batches(batch).next()?.ok()?;
    let payload = batch.payload().ok()?;
    let records: Vec<Record<'_>> = batch.records(&payload).collect::<Result<_, _>>().ok()?;
    let size = payload.len();
    let mut text = match records[..] {
        [Record { key, value, .. }] => format!("{} ({size} bytes)", describe_record(key, value)),
        _ => format!("{} records ({size} bytes)", records.len()),
    };

    if code == Code::INVALID_TIMESTAMP {
        let first = records.iter().map(|record| record.timestamp).min()?;
        text += &format!(" with timestamps from {first} to {} ms since 1970", batch.max_timestamp);
    }

    let without_key = records.iter().find(|record| record.key.is_none());
    if code == Code::INVALID_RECORD
        && records.len() > 1
        && let Some(record) = without_key
    {
        text += &format!(", such as {}", describe_record(None, record.value));
    }
    Some(text)
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    const PRODUCER: ProducerId = ProducerId { id: 7, epoch: 1 };
    const ALL_CODECS: [Compression; 5] =
        [Compression::None, Compression::Gzip, Compression::Snappy, Compression::Lz4, Compression::Zstd];

    fn batch(values: &[&str], compression: Compression, transactional: bool) -> Vec<u8> {
        let mut builder = Builder::default();
        for (i, value) in (0..).zip(values) {
            builder.push(1000 - i, Some(b"k"), Some(value.as_bytes()), &[("h", None)]);
        }
        builder.finish(compression, PRODUCER, 0, transactional).unwrap()
    }

    fn decode_values(bytes: &[u8]) -> Vec<String> {
        let mut found = Vec::new();
        for batch in batches(bytes) {
            let batch = batch.unwrap();
            let payload = batch.payload().unwrap();
            for record in batch.records(&payload) {
                found.push(String::from_utf8_lossy(record.unwrap().value.unwrap()).into_owned());
            }
        }
        found
    }

    #[test]
    fn records_round_trip_with_every_codec_and_a_truncated_batch_is_skipped() {
        let long = "row ".repeat(20_000);
        for compression in ALL_CODECS {
            let mut bytes = batch(&["a", &long], compression, false);
            let whole = bytes.len();
            bytes.extend(batch(&["b"], compression, false));
            assert_eq!(decode_values(&bytes), ["a", &long, "b"], "{compression:?}");
            assert_eq!(decode_values(&bytes[..bytes.len() - 1]), ["a", &long]);
            assert_eq!(next_offset(&bytes[..whole]), Some(2));
            bytes[whole - 1] ^= 1;
            assert!(batches(&bytes).next().unwrap().is_err(), "corruption is detected");
        }
        let bytes = batch(&["a", "b"], Compression::None, false);
        let batch = batches(&bytes).next().unwrap().unwrap();
        let payload = batch.payload().unwrap();
        let second = batch.records(&payload).nth(1).unwrap().unwrap();
        assert_eq!((second.offset, second.timestamp, second.key), (1, 999, Some(&b"k"[..])));
        assert_eq!(second.headers().unwrap(), [("h", None)]);
    }

    #[test]
    fn splitting_a_batch_preserves_records_and_sequence_numbers() {
        for compression in ALL_CODECS {
            let rows: Vec<String> = (0..5).map(|i| format!("{i}").repeat(100)).collect();
            let rows: Vec<&str> = rows.iter().map(String::as_str).collect();
            let mut builder = Builder::default();
            rows.iter().for_each(|row| builder.push(5, None, Some(row.as_bytes()), &[("h", Some(b"v"))]));
            let whole = builder.finish(compression, PRODUCER, i32::MAX, true).unwrap();
            let parsed = batches(&whole).next().unwrap().unwrap();
            let halves = parsed.split_in_half(&parsed.payload().unwrap()).unwrap();
            let header_fields = |half: &Vec<u8>| {
                let half = batches(half).next().unwrap().unwrap();
                (half.producer, half.sequence, half.count, half.attributes)
            };
            let attributes = TRANSACTIONAL | compression.attributes();
            assert_eq!(header_fields(&halves[0]), (PRODUCER, i32::MAX, 2, attributes));
            assert_eq!(
                header_fields(&halves[1]),
                (PRODUCER, 1, 3, attributes),
                "the sequence number wraps to 0"
            );
            assert_eq!(decode_values(&halves.concat()), rows);
        }
    }

    #[test]
    fn compression_never_increases_the_size_of_a_batch() {
        let mut state = 1u64;
        let noise = std::iter::repeat_with(|| {
            state = state.wrapping_mul(6_364_136_223_846_793_005).wrapping_add(1);
            (state >> 56) as u8
        });
        let noise: Vec<u8> = noise.take(100_000).collect();
        let size = |compression| {
            let mut builder = Builder::default();
            builder.push(0, None, Some(&noise), &[]);
            builder.finish(compression, PRODUCER, 0, false).unwrap().len()
        };
        assert!(ALL_CODECS.iter().all(|compression| size(*compression) <= size(Compression::None)));
    }

    #[test]
    fn records_of_aborted_transactions_are_filtered_out() {
        let control = |kind: u8| {
            let mut builder = Builder::default();
            builder.push(0, Some(&[0, 0, 0, kind]), None, &[]);
            let mut bytes = builder.finish(Compression::None, PRODUCER, -1, true).unwrap();
            bytes[CHECKSUMMED_START + 1] |= CONTROL as u8;
            let checksum = crc_fast::crc32_iscsi(&bytes[CHECKSUMMED_START..]);
            bytes[CHECKSUMMED_START - 4..CHECKSUMMED_START].copy_from_slice(&checksum.to_be_bytes());
            bytes
        };
        let rows = batch(&["x"], Compression::None, true);
        let all = [rows.clone(), control(0), rows, control(1)].concat();
        let shown = |aborted| {
            let mut committed = ReadCommittedFilter::new(aborted);
            batches(&all).map(|batch| committed.shows(&batch.unwrap()).unwrap()).collect::<Vec<_>>()
        };
        assert_eq!(shown(vec![(7, 0)]), [false, false, true, false]);
        assert_eq!(shown(vec![(8, 0)]), [true, false, true, false]);
    }

    #[test]
    fn corrupt_zstd_frame_does_not_affect_the_next_one() {
        let text = b"row ".repeat(1_000);
        let frame = Compression::Zstd.compress(&text).unwrap();
        assert!(Compression::Zstd.decompress(&frame[..frame.len() - 3]).is_err());
        assert_eq!(Compression::Zstd.decompress(&frame).unwrap(), text);
    }

    proptest! {
        #[test]
        fn records_round_trip_with_any_timestamps_and_lengths(
            records in prop::collection::vec((any::<i64>(), 0..64u32, prop::option::of(0usize..9_000)), 1..80),
        ) {
            let bytes = [7; 9_000];
            let records: Vec<_> =
                records.iter().map(|(time, shift, length)| (time >> shift, length.map(|n| &bytes[..n]))).collect();
            let mut builder = Builder::default();
            for (timestamp, value) in &records {
                builder.push(*timestamp, *value, *value, &[("h", *value)]);
            }

            let encoded = builder.finish(Compression::None, PRODUCER, 0, false).unwrap();
            let batch = batches(&encoded).next().unwrap().unwrap();
            let payload = batch.payload().unwrap();
            let decoded: Vec<_> = batch.records(&payload).map(Result::unwrap).collect();
            prop_assert_eq!(decoded.iter().map(|record| (record.timestamp, record.value)).collect::<Vec<_>>(), records);
            prop_assert!(decoded.iter().all(|record| record.headers().unwrap() == [("h", record.key)]));
        }

        #[test]
        fn arbitrary_bytes_do_not_panic_the_decoder(mut bytes in prop::collection::vec(any::<u8>(), 0..200), at in 0usize..200) {
            let _ = batches(&bytes).count();
            let mut whole = batch(&["some", "rows"], Compression::None, true);
            for (slot, byte) in whole.iter_mut().skip(CHECKSUMMED_START + at).zip(&bytes) { *slot = *byte; }
            if whole.len() > CHECKSUMMED_START {
                let checksum = crc_fast::crc32_iscsi(&whole[CHECKSUMMED_START..]);
                whole[CHECKSUMMED_START - 4..CHECKSUMMED_START].copy_from_slice(&checksum.to_be_bytes());
            }
            for batch in batches(&whole).flatten() {
                if let Ok(payload) = batch.payload() {
                    for record in batch.records(&payload).take(1000).flatten() { let _ = record.headers(); }
                }
            }
            bytes.clear();
        }
    }
}
