//! Encodes Arrow record batches for network exchange as Arrow IPC stream messages, sending the schema once
//! per channel.
//!
//! A frame holds complete encapsulated messages: the schema if it is new, any dictionaries that changed, and
//! finally one record batch. Both sides are zero-copy, except for the offsets of a sliced batch and for
//! unaligned columns.
//!
//! Invariant: every length in a frame is validated against the available bytes before it is used.

use std::collections::HashMap;
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::sync::Arc;

use arrow::array::{ArrayRef, RecordBatch};
use arrow::buffer::Buffer;
use arrow::datatypes::SchemaRef;
use arrow::ipc::convert::try_fb_to_schema;
use arrow::ipc::reader::{RecordBatchDecoder, read_dictionary};
use arrow::ipc::writer::StreamEncoder;
use arrow::ipc::{Message, MessageHeader, root_as_message};

use super::batch::BatchCodec;
use crate::base::error::OperatorError;

/// Size of the prefix of an IPC message: the continuation marker and the metadata length.
const PREFIX_BYTES: usize = 8;
const CONTINUATION: [u8; 4] = [0xff; 4];

/// Maximum length of an array in a frame. The frame size does not limit the length, because some types need
/// no bytes per row.
const MAX_ROWS: i64 = 1 << 28;

/// Encodes or decodes the record batches of one channel.
#[derive(Default)]
pub struct ArrowCodec {
    encoder: Option<(SchemaRef, StreamEncoder)>,
    schema: Option<SchemaRef>,
    dictionaries: HashMap<i64, ArrayRef>,
}

impl BatchCodec<RecordBatch> for ArrowCodec {
    fn encode(&mut self, batch: RecordBatch, frame: &mut Vec<Buffer>) -> Result<(), OperatorError> {
        let schema = batch.schema_ref();
        let encoder = match &mut self.encoder {
            Some((sent_schema, encoder)) if Arc::ptr_eq(sent_schema, schema) || sent_schema == schema => {
                encoder
            }
            other => &mut other.insert((schema.clone(), StreamEncoder::try_new(schema)?)).1,
        };
        frame.extend(encoder.encode(&batch)?);
        Ok(())
    }

    fn decode(&mut self, frame: Buffer) -> Result<RecordBatch, OperatorError> {
        // Catch panics, because Arrow's reader can panic on a corrupt column. This is unwind-safe, because
        // the codec is not used again after an error.
        catch_unwind(AssertUnwindSafe(|| self.read_frame(frame)))
            .unwrap_or_else(|_| Err(corrupt_frame_error("invalid column data")))
    }
}

impl ArrowCodec {
    fn read_frame(&mut self, mut frame: Buffer) -> Result<RecordBatch, OperatorError> {
        loop {
            let (metadata, rest) = split_metadata(&frame)?;
            let message = root_as_message(&metadata).map_err(corrupt_frame_error)?;
            let length = usize::try_from(message.bodyLength()).map_err(corrupt_frame_error)?;
            if length > rest.len() {
                return Err(corrupt_frame_error("truncated IPC message"));
            }
            let body = rest.slice_with_length(0, length);
            if let Some(batch) = self.read_message(message, &body)? {
                return Ok(batch);
            }
            frame = rest.slice(length);
        }
    }

    fn read_message(
        &mut self,
        message: Message<'_>,
        body: &Buffer,
    ) -> Result<Option<RecordBatch>, OperatorError> {
        let version = message.version();
        if let Some(schema) = message.header_as_schema() {
            self.schema = Some(Arc::new(try_fb_to_schema(schema)?));
            self.dictionaries.clear();
            return Ok(None);
        }
        let schema =
            self.schema.as_ref().ok_or_else(|| corrupt_frame_error("a message precedes the schema"))?;
        if let Some(dictionary) = message.header_as_dictionary_batch() {
            let values =
                dictionary.data().ok_or_else(|| corrupt_frame_error("a dictionary batch has no values"))?;
            check_bounds(values, body)?;
            read_dictionary(body, dictionary, schema, &mut self.dictionaries, &version)?;
            return Ok(None);
        }
        let Some(batch) = message.header_as_record_batch() else {
            let kind: MessageHeader = message.header_type();
            return Err(corrupt_frame_error(format_args!("unexpected IPC message type {kind:?}")));
        };
        check_bounds(batch, body)?;
        let decoder = RecordBatchDecoder::try_new(body, batch, schema.clone(), &self.dictionaries, &version)?;
        Ok(Some(decoder.read_record_batch()?))
    }
}

/// Splits a frame into the metadata of its first IPC message and the remaining bytes.
fn split_metadata(frame: &Buffer) -> Result<(Buffer, Buffer), OperatorError> {
    let (Some((marker, rest)), Some(prefix)) =
        (frame.split_first_chunk::<4>(), frame.first_chunk::<PREFIX_BYTES>())
    else {
        return Err(corrupt_frame_error("the frame contains no record batch"));
    };
    let [_, _, _, _, length @ ..] = *prefix;
    let length = u32::from_le_bytes(length) as usize;
    if *marker != CONTINUATION || length > rest.len() - 4 {
        return Err(corrupt_frame_error("invalid IPC message prefix"));
    }
    Ok((frame.slice_with_length(PREFIX_BYTES, length), frame.slice(PREFIX_BYTES + length)))
}

/// Validates the lengths and offsets that Arrow's reader trusts.
fn check_bounds(batch: arrow::ipc::RecordBatch<'_>, body: &Buffer) -> Result<(), OperatorError> {
    if batch.compression().is_some() {
        return Err(corrupt_frame_error("compressed batches are not supported"));
    }
    let is_valid = |rows: i64| (0..=MAX_ROWS).contains(&rows);
    let nodes = batch.nodes().into_iter().flatten();
    if !is_valid(batch.length())
        || nodes.into_iter().any(|n| !is_valid(n.length()) || !is_valid(n.null_count()))
    {
        return Err(corrupt_frame_error("invalid row count"));
    }
    for buffer in batch.buffers().into_iter().flatten() {
        let is_negative = buffer.offset() < 0 || buffer.length() < 0;
        let end = if is_negative { None } else { buffer.offset().checked_add(buffer.length()) };
        if end.and_then(|end| usize::try_from(end).ok()).is_none_or(|end| end > body.len()) {
            return Err(corrupt_frame_error("a column is longer than the frame"));
        }
    }
    Ok(())
}

fn corrupt_frame_error(what: impl std::fmt::Display) -> OperatorError {
    OperatorError::fatal(format!("corrupt record batch frame: {what}"))
}

#[cfg(test)]
mod tests {
    use arrow::array::{
        Array, BooleanArray, Decimal128Array, DictionaryArray, Int64Array, ListArray, StringArray,
        StructArray,
    };
    use arrow::datatypes::{DataType, Field, Int32Type, Schema};

    use super::*;

    /// Builds a batch with columns of many types, including nulls.
    fn batch(rows: i64) -> RecordBatch {
        let text = |row: i64| (row % 7 != 0).then(|| format!("row {row}"));
        let names: StringArray = (0..rows).map(text).collect();
        let lists = (0..rows).map(|row| (row % 5 != 0).then(|| (0..row % 4).map(Some).collect::<Vec<_>>()));
        let prices =
            Decimal128Array::from_iter((0..rows).map(|row| (row % 3 != 0).then_some(i128::from(row))));
        let city: DictionaryArray<Int32Type> =
            (0..rows).map(|row| if row % 2 == 0 { "Ghent" } else { "Graz" }).collect();
        let field = Arc::new(Field::new("id", DataType::Int64, true));
        let ids: Arc<dyn Array> = Arc::new((0..rows).map(Some).collect::<Int64Array>());

        let columns: Vec<(&str, ArrayRef)> = vec![
            ("name", Arc::new(names)),
            ("list", Arc::new(ListArray::from_iter_primitive::<arrow::datatypes::Int64Type, _, _>(lists))),
            ("price", Arc::new(prices)),
            ("city", Arc::new(city)),
            ("flag", Arc::new((0..rows).map(|row| Some(row % 2 == 0)).collect::<BooleanArray>())),
            ("row", Arc::new(StructArray::from(vec![(field, ids)]))),
        ];
        RecordBatch::try_from_iter_with_nullable(columns.into_iter().map(|(n, c)| (n, c, true)))
            .expect("a batch")
    }

    fn encode(codec: &mut ArrowCodec, batch: &RecordBatch) -> Vec<u8> {
        let mut parts = Vec::new();
        codec.encode(batch.clone(), &mut parts).expect("encoded");
        parts.iter().flat_map(|part| part.iter().copied()).collect()
    }

    fn aligned_buffer(bytes: &[u8]) -> Buffer {
        Buffer::from_slice_ref(bytes)
    }

    #[test]
    fn batches_round_trip_with_the_schema_sent_once() {
        let mut encoder = ArrowCodec::default();
        let mut decoder = ArrowCodec::default();
        let all = batch(1000);
        let other = RecordBatch::try_from_iter([("n", all.column(2).clone())]).expect("a batch");
        let empty = RecordBatch::try_new_with_options(
            Arc::new(Schema::empty()),
            vec![],
            &arrow::array::RecordBatchOptions::new().with_row_count(Some(7)),
        );
        let batches = [
            all.clone(),
            all.clone(),
            all.slice(3, 500),
            batch(0),
            other,
            empty.expect("a batch without columns"),
            all,
        ];

        let mut lengths = Vec::new();
        for batch in &batches {
            let frame = encode(&mut encoder, batch);
            lengths.push(frame.len());
            assert_eq!(&decoder.decode(aligned_buffer(&frame)).expect("decoded"), batch);
        }
        assert!(lengths[1] + 500 < lengths[0], "{lengths:?}");
    }

    #[test]
    fn decoding_is_zero_copy_unless_the_frame_is_unaligned() {
        let mut encoder = ArrowCodec::default();
        let batch = batch(100);
        let bytes = encode(&mut encoder, &batch);
        let frame = aligned_buffer(&bytes);
        let decoded = ArrowCodec::default().decode(frame.clone()).expect("decoded");
        let lies_in_frame = |column: &ArrayRef| {
            let data = column.to_data();
            data.buffers().iter().all(|b| frame.as_ptr_range().contains(&b.as_ptr()))
        };
        assert!([0, 1, 2, 4].iter().all(|c| lies_in_frame(decoded.column(*c))));
        let unaligned = aligned_buffer(&[&[0], &bytes[..]].concat()).slice(1);
        assert_eq!(ArrowCodec::default().decode(unaligned).expect("decoded"), batch);
    }

    #[test]
    fn corrupt_frame_yields_an_error_or_a_valid_batch_but_no_panic() {
        let batch = batch(20);
        let frame = encode(&mut ArrowCodec::default(), &batch);
        for length in 0..frame.len() - 64 {
            assert!(
                ArrowCodec::default().decode(aligned_buffer(&frame[..length])).is_err(),
                "truncated to {length} bytes"
            );
        }
        for (offset, _) in frame.iter().enumerate() {
            for value in [0, 1, 0x7f, 0x80, 0xff, frame[offset] ^ 0x10] {
                let mut corrupt = frame.clone();
                corrupt[offset] = value;
                if let Ok(decoded) = ArrowCodec::default().decode(aligned_buffer(&corrupt)) {
                    // A decoded batch must be safe to traverse.
                    for column in decoded.columns() {
                        column.to_data().validate_full().expect("the array is valid");
                    }
                }
            }
        }
        let mut encoder = ArrowCodec::default();
        encode(&mut encoder, &batch);
        let second = encode(&mut encoder, &batch);
        assert!(
            ArrowCodec::default().decode(aligned_buffer(&second)).is_err(),
            "the schema is only in the first frame"
        );
    }
}
