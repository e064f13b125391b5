//! The frames that a worker and its JVM exchange: a tag, a little-endian length of four bytes, and a payload.
//! `Tag.java` documents each payload.

use std::io::{self, Read};

use arrow::array::{RecordBatch, RecordBatchOptions};
use arrow::datatypes::SchemaRef;
use serde::{Deserialize, Serialize};
use streamkeeper_dataflow::{OperatorError, OperatorResult};
use streamkeeper_jvm::wire;
use streamkeeper_types::schema::Field;

/// Maximum size of a frame, in either direction.
pub(crate) const MAX_FRAME_BYTES: usize = 1 << 30;

/// The tags of frames.
pub(crate) mod tag {
    // Frames sent to the JVM.
    pub(crate) const DESCRIBE: u8 = b'd';
    pub(crate) const CHECK_SOURCE: u8 = b's';
    pub(crate) const CHECK_SINK: u8 = b'k';
    pub(crate) const CHECK_LOOKUP: u8 = b'u';
    pub(crate) const OPEN_SOURCE: u8 = b'r';
    pub(crate) const OPEN_WRITER: u8 = b'w';
    pub(crate) const OPEN_COMMITTER: u8 = b'm';
    pub(crate) const OPEN_LOOKUP: u8 = b'l';
    pub(crate) const OPEN_CATALOG: u8 = b'g';
    pub(crate) const CATALOG_REQUEST: u8 = b'q';
    pub(crate) const CHECKED_ROWS: u8 = b'v';
    pub(crate) const SNAPSHOT: u8 = b'p';
    pub(crate) const COMMIT: u8 = b'c';
    pub(crate) const CLOSE: u8 = b'x';
    pub(crate) const CLOSE_WRITER: u8 = b'y';
    pub(crate) const RECOVER: u8 = b'e';
    // Frames sent in both directions.
    pub(crate) const SELECT: u8 = b'S';
    pub(crate) const ROWS: u8 = b'B';
    // Frames received from the JVM.
    pub(crate) const DONE: u8 = b'O';
    pub(crate) const REJECTED: u8 = b'R';
    pub(crate) const FAILED: u8 = b'E';
    pub(crate) const OUTPUT_LOST: u8 = b'L';
    pub(crate) const BAD_ROW: u8 = b'D';
    pub(crate) const SPLIT_ADDED: u8 = b'A';
    pub(crate) const SPLIT_ENDED: u8 = b'Z';
    pub(crate) const STATE: u8 = b'T';
    pub(crate) const FINISHED: u8 = b'F';
}

/// One message from a JVM.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Frame {
    pub(crate) tag: u8,
    pub(crate) payload: Vec<u8>,
}

impl Frame {
    pub(crate) fn read(input: &mut impl Read) -> io::Result<Self> {
        let mut header = [0; 5];
        input.read_exact(&mut header)?;
        let [tag, length @ ..] = header;
        let length = u32::from_le_bytes(length) as usize;
        if length > MAX_FRAME_BYTES {
            return Err(io::Error::other(format!("a frame of {length} bytes exceeds {MAX_FRAME_BYTES}")));
        }
        let mut payload = vec![0; length];
        input.read_exact(&mut payload)?;
        Ok(Self { tag, payload })
    }

    pub(crate) fn fields(&self) -> PayloadReader<'_> {
        PayloadReader(&self.payload)
    }

    /// The error for a frame that the protocol does not allow here.
    pub(crate) fn unexpected_frame_error(&self) -> OperatorError {
        protocol_mismatch_error(format_args!("an unexpected frame '{}'", self.tag.escape_ascii()))
    }
}

fn protocol_mismatch_error(what: std::fmt::Arguments<'_>) -> OperatorError {
    OperatorError::fatal(format!(
        "the connector's JVM sent {what}: streamkeeper-connector-host.jar must be of this binary's release"
    ))
}

/// Builds a payload.
#[derive(Debug, Clone, Default)]
pub(crate) struct Payload(pub(crate) Vec<u8>);

impl Payload {
    pub(crate) fn flag(mut self, flag: bool) -> Self {
        self.0.push(u8::from(flag));
        self
    }

    pub(crate) fn count(mut self, count: usize) -> Self {
        wire::number(count, &mut self.0);
        self
    }

    pub(crate) fn long(mut self, value: i64) -> Self {
        self.0.extend(value.to_le_bytes());
        self
    }

    /// Appends bytes or a string, after its length.
    pub(crate) fn bytes(mut self, bytes: impl AsRef<[u8]>) -> Self {
        wire::number(bytes.as_ref().len(), &mut self.0);
        self.0.extend(bytes.as_ref());
        self
    }

    /// Appends the number of items, and then each item.
    pub(crate) fn list<T>(self, items: impl ExactSizeIterator<Item = T>, add: fn(Self, T) -> Self) -> Self {
        let counted = self.count(items.len());
        items.fold(counted, add)
    }

    pub(crate) fn map<'a>(self, entries: impl ExactSizeIterator<Item = (&'a String, &'a String)>) -> Self {
        self.list(entries, |payload, (key, value)| payload.bytes(key).bytes(value))
    }

    /// Appends a flag, and then the string if there is one.
    pub(crate) fn optional(self, text: Option<&str>) -> Self {
        match text {
            Some(text) => self.flag(true).bytes(text),
            None => self.flag(false),
        }
    }

    /// Appends a column's name and SQL type.
    pub(crate) fn field(self, field: &Field) -> Self {
        self.bytes(&field.name).bytes(field.data_type.to_string())
    }

    pub(crate) fn batch(self, batch: &RecordBatch) -> Self {
        let mut payload = self.count(batch.num_rows());
        batch.columns().iter().for_each(|column| wire::write(column, &mut payload.0));
        payload
    }
}

/// Reads a payload.
pub(crate) struct PayloadReader<'a>(&'a [u8]);

impl<'a> PayloadReader<'a> {
    fn take(&mut self, length: usize) -> OperatorResult<&'a [u8]> {
        self.0.split_off(..length).ok_or_else(|| protocol_mismatch_error(format_args!("a truncated frame")))
    }

    fn array<const N: usize>(&mut self) -> OperatorResult<[u8; N]> {
        let mut array = [0; N];
        array.copy_from_slice(self.take(N)?);
        Ok(array)
    }

    pub(crate) fn flag(&mut self) -> OperatorResult<bool> {
        Ok(self.array()? != [0])
    }

    pub(crate) fn count(&mut self) -> OperatorResult<usize> {
        Ok(u32::from_le_bytes(self.array()?) as usize)
    }

    pub(crate) fn long(&mut self) -> OperatorResult<i64> {
        Ok(i64::from_le_bytes(self.array()?))
    }

    pub(crate) fn bytes(&mut self) -> OperatorResult<&'a [u8]> {
        let length = self.count()?;
        self.take(length)
    }

    pub(crate) fn text(&mut self) -> OperatorResult<String> {
        Ok(String::from_utf8_lossy(self.bytes()?).into_owned())
    }

    pub(crate) fn list<T>(&mut self, item: fn(&mut Self) -> OperatorResult<T>) -> OperatorResult<Vec<T>> {
        (0..self.count()?).map(|_| item(self)).collect()
    }

    pub(crate) fn batch(&mut self, schema: &SchemaRef) -> OperatorResult<RecordBatch> {
        let rows = self.count()?;
        let columns = schema.fields().iter().map(|field| {
            wire::read(&mut self.0, field.data_type(), rows).map_err(|error| {
                OperatorError::fatal(format!("the connector returned an invalid `{}`: {error}", field.name()))
            })
        });
        let options = RecordBatchOptions::new().with_row_count(Some(rows));
        Ok(RecordBatch::try_new_with_options(schema.clone(), columns.collect::<Result<_, _>>()?, &options)?)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn parse(payload: &[u8]) -> OperatorResult<(bool, i64, Vec<String>)> {
        let mut fields = PayloadReader(payload);
        Ok((fields.flag()?, fields.long()?, fields.list(PayloadReader::text)?))
    }

    #[test]
    fn payload_round_trips_and_truncated_payloads_are_rejected() {
        let payload = Payload::default().flag(true).long(-2).list(["a", "ß"].iter(), Payload::bytes).0;
        assert_eq!(parse(&payload), Ok((true, -2, vec!["a".into(), "ß".into()])));
        assert!((0..payload.len()).all(|end| parse(&payload[..end]).is_err()));
    }

    #[test]
    fn an_oversized_frame_is_rejected_before_it_is_allocated() {
        let error = Frame::read(&mut &b"B\xff\xff\xff\xff"[..]).unwrap_err();
        assert!(error.to_string().contains("exceeds"), "{error}");
    }
}
