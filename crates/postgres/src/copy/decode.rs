//! Decodes the data of `COPY … FROM STDIN` into columns of text. Performs no I/O.
//!
//! Invariant: the result does not depend on how the data is split into messages.

use std::borrow::Cow;
use std::sync::Arc;

use arrow::array::{ArrayRef, RecordBatch, StringBuilder};
use streamkeeper_pg_catalog::{Error, Type};
use streamkeeper_text::Charset;

use super::{BINARY_HEADER, CopyFormat, Format};
use crate::client_encoding::ClientEncoding;
use crate::error::{Result, error};
use crate::values::{decode_as_text, invalid_utf8_error};

const BATCH_ROWS: usize = 8192;
const BATCH_BYTES: usize = 16 << 20;

/// Maximum size of a row.
const MAX_RECORD_BYTES: usize = 64 << 20;

const BYTE_ORDER_MARK: &[u8] = b"\xef\xbb\xbf";

/// The length of the signature at the start of [`BINARY_HEADER`].
const SIGNATURE_BYTES: usize = 11;

/// A batch of decoded COPY rows, with all values as text.
pub struct DecodedBatch {
    pub texts: RecordBatch,
    /// The line number on which each row starts. In the binary format, the row number.
    pub(crate) line_numbers: Vec<u64>,
}

/// The progress of the scan for the end of the current record.
#[derive(Default, Clone, Copy)]
struct RecordScan {
    scanned_bytes: usize,
    is_quoted: bool,
    /// Whether the next byte is escaped by the previous one.
    is_escaped: bool,
    line_breaks: u64,
}

pub struct CopyDecoder {
    format: CopyFormat,
    encoding: ClientEncoding,
    /// The last word of the input, which is not converted yet because it may end within a character.
    unconverted: Vec<u8>,
    /// The name and type of each column.
    columns: Vec<(String, Type)>,
    /// The undecoded input, from the start of the current record.
    pending_input: Vec<u8>,
    scan: RecordScan,
    /// The line on which the current record starts.
    line_number: u64,
    /// Whether the previous record ended with a carriage return. If so, a following line feed is skipped.
    skips_line_feed: bool,
    is_at_start: bool,
    has_ended: bool,
    values: Vec<StringBuilder>,
    line_numbers: Vec<u64>,
    batch_bytes: usize,
    batches: Vec<DecodedBatch>,
}

fn malformed_data_error(message: impl Into<String>) -> Error {
    error("22P04", message)
}

/// Prefixes an error with the line at which it occurred.
pub(crate) fn error_at_line(line: u64, cause: Error) -> Error {
    Error { message: format!("COPY, line {line}: {}", cause.message), ..cause }
}

impl CopyDecoder {
    pub fn new(format: CopyFormat, columns: Vec<(String, Type)>) -> Self {
        Self {
            encoding: format.encoding(ClientEncoding::UTF8),
            unconverted: Vec::new(),
            format,
            values: columns.iter().map(|_| StringBuilder::new()).collect(),
            columns,
            pending_input: Vec::new(),
            scan: RecordScan::default(),
            line_number: 1,
            skips_line_feed: false,
            is_at_start: true,
            has_ended: false,
            line_numbers: Vec::new(),
            batch_bytes: 0,
            batches: Vec::new(),
        }
    }

    pub(crate) fn with_client_encoding(self, client: ClientEncoding) -> Self {
        Self { encoding: self.format.encoding(client), ..self }
    }

    /// Decodes more data, and returns the batches that it completes.
    pub fn push(&mut self, data: &[u8]) -> Result<Vec<DecodedBatch>> {
        if self.encoding.is_utf8() || self.format.is_binary() {
            self.decode_records(data)?;
        } else {
            // Convert one line at a time, so that an error has its line number.
            for line in data.split_inclusive(|byte| *byte == b'\n') {
                let complete =
                    line.iter().rposition(|byte| Charset::is_boundary(*byte)).map_or(0, |at| at + 1);
                self.unconverted.extend_from_slice(&line[..complete]);
                if complete > 0 || self.unconverted.len() > MAX_RECORD_BYTES {
                    self.convert_input()?;
                }
                self.unconverted.extend_from_slice(&line[complete..]);
            }
        }
        Ok(std::mem::take(&mut self.batches))
    }

    fn convert_input(&mut self) -> Result<()> {
        let input = std::mem::take(&mut self.unconverted);
        let text = self.encoding.decode(&input).map_err(|cause| error_at_line(self.line_number, cause))?;
        self.decode_records(&text)
    }

    fn decode_records(&mut self, data: &[u8]) -> Result<()> {
        let mut pending = std::mem::take(&mut self.pending_input);
        pending.extend_from_slice(data);

        let mut rest = &pending[..];
        while !self.has_ended {
            let decoded = if self.format.is_binary() {
                self.decode_binary_record(rest)
            } else {
                self.decode_text_record(rest)
            };
            match decoded.map_err(|cause| error_at_line(self.line_number, cause))? {
                Some(length) => rest = &rest[length..],
                None => break,
            }
        }

        let retained_bytes = if self.has_ended { 0 } else { rest.len() };
        if retained_bytes > MAX_RECORD_BYTES {
            let message = format!("the row exceeds {MAX_RECORD_BYTES} bytes; a quote may be left open");
            return Err(error_at_line(self.line_number, error("54000", message)));
        }
        pending.drain(..pending.len() - retained_bytes);
        self.pending_input = pending;
        Ok(())
    }

    /// Handles the end of the input, and returns the remaining batches.
    pub fn finish(mut self) -> Result<Vec<DecodedBatch>> {
        self.convert_input()?;
        let last = std::mem::take(&mut self.pending_input);
        let decoded = match self.format.format {
            _ if self.has_ended => Ok(()),
            Format::Binary if self.is_at_start || !last.is_empty() => {
                Err(malformed_data_error("unexpected end of the data"))
            }
            Format::Csv if self.scan.is_quoted => Err(malformed_data_error("unterminated CSV quoted field")),
            Format::Text | Format::Csv if !last.is_empty() => self.add_line(&last),
            _ => Ok(()),
        };
        decoded.map_err(|cause| error_at_line(self.line_number, cause))?;

        self.end_batch()?;
        Ok(self.batches)
    }

    /// Decodes the line at the start of `data`, and returns its length. Returns `None` if the line is
    /// incomplete.
    fn decode_text_record(&mut self, data: &[u8]) -> Result<Option<usize>> {
        if !data.is_empty() && std::mem::take(&mut self.skips_line_feed) && data[0] == b'\n' {
            return Ok(Some(1));
        }
        let Some(end) = self.find_line_end(data) else { return Ok(None) };

        self.add_line(&data[..end])?;
        self.line_number += 1 + std::mem::take(&mut self.scan).line_breaks;
        self.skips_line_feed = data[end] == b'\r';
        Ok(Some(end + 1))
    }

    fn find_line_end(&mut self, data: &[u8]) -> Option<usize> {
        let CopyFormat { quote, escape, .. } = self.format;
        let is_csv = self.format.format == Format::Csv;
        let scan = &mut self.scan;
        for (offset, byte) in data.iter().copied().enumerate().skip(scan.scanned_bytes) {
            let is_escaped = std::mem::take(&mut scan.is_escaped);
            match byte {
                b'\n' | b'\r' if !scan.is_quoted && !is_escaped => return Some(offset),
                b'\n' => scan.line_breaks += 1,
                _ if is_escaped => {}
                _ if !is_csv => scan.is_escaped = byte == b'\\',
                _ if byte == quote => scan.is_quoted = !scan.is_quoted,
                _ => scan.is_escaped = scan.is_quoted && byte == escape,
            }
        }
        scan.scanned_bytes = data.len();
        None
    }

    fn add_line(&mut self, mut line: &[u8]) -> Result<()> {
        if std::mem::take(&mut self.is_at_start) {
            line = line.strip_prefix(BYTE_ORDER_MARK).unwrap_or(line);
            if self.format.has_header {
                return Ok(());
            }
        }
        if line == b"\\." {
            self.has_ended = true;
            return Ok(());
        }

        let mut rest = Some(line);
        for (index, (name, _)) in self.columns.iter().enumerate() {
            let data =
                rest.ok_or_else(|| malformed_data_error(format!("missing data for column \"{name}\"")))?;
            let (value, length) = match self.format.format {
                Format::Csv => read_csv_field(data, &self.format),
                _ => read_text_field(data, self.format.delimiter),
            };
            rest = data.get(length + 1..);

            // Compare the NULL marker with the raw field, so that a quoted or escaped marker is an ordinary
            // value.
            if data[..length] == *self.format.null.as_bytes() {
                self.values[index].append_null();
            } else {
                let text = std::str::from_utf8(&value).ok().filter(|text| !text.contains('\0'));
                self.values[index].append_value(text.ok_or_else(invalid_utf8_error)?);
            }
        }
        if rest.is_some() {
            return Err(malformed_data_error("extra data after last expected column"));
        }
        self.end_row(line.len())
    }

    /// Decodes the header, tuple or trailer at the start of `data`, and returns its length. Returns `None` if
    /// that record is incomplete.
    fn decode_binary_record(&mut self, data: &[u8]) -> Result<Option<usize>> {
        if self.is_at_start {
            return self.decode_binary_header(data);
        }
        let Some((count, mut rest)) = data.split_first_chunk() else { return Ok(None) };
        let Ok(count) = usize::try_from(i16::from_be_bytes(*count)) else {
            self.has_ended = true;
            return Ok(Some(2));
        };
        if count != self.columns.len() {
            return Err(malformed_data_error(format!(
                "row field count is {count}, expected {}",
                self.columns.len()
            )));
        }

        let tuple = rest;
        if (0..count).any(|_| read_binary_field(&mut rest).is_none()) {
            return Ok(None);
        }
        let length = data.len() - rest.len();

        rest = tuple;
        for ((_, data_type), values) in self.columns.iter().zip(&mut self.values) {
            let value = read_binary_field(&mut rest).flatten();
            values.append_option(
                value.map(|bytes| decode_as_text(bytes, *data_type, true, self.encoding)).transpose()?,
            );
        }
        self.end_row(length)?;
        self.line_number += 1;
        Ok(Some(length))
    }

    fn decode_binary_header(&mut self, data: &[u8]) -> Result<Option<usize>> {
        let Some(fixed) = data.get(..BINARY_HEADER.len()) else { return Ok(None) };
        if fixed[..SIGNATURE_BYTES] != BINARY_HEADER[..SIGNATURE_BYTES] {
            return Err(malformed_data_error("COPY file signature not recognized"));
        }

        let extension = fixed.last_chunk().map_or(0, |length| u32::from_be_bytes(*length) as usize);
        let length = fixed.len() + extension;
        self.is_at_start = data.len() < length;
        Ok((!self.is_at_start).then_some(length))
    }

    fn end_row(&mut self, bytes: usize) -> Result<()> {
        self.line_numbers.push(self.line_number);
        self.batch_bytes += bytes;
        if self.line_numbers.len() >= BATCH_ROWS || self.batch_bytes >= BATCH_BYTES {
            self.end_batch()
        } else {
            Ok(())
        }
    }

    fn end_batch(&mut self) -> Result<()> {
        if self.line_numbers.is_empty() {
            return Ok(());
        }

        let arrays = self.values.iter_mut().map(|values| Arc::new(values.finish()) as ArrayRef);
        let columns = self.columns.iter().zip(arrays).map(|((name, _), array)| (name, array, true));
        let texts = RecordBatch::try_from_iter_with_nullable(columns)
            .map_err(|cause| error("XX000", cause.to_string()))?;
        self.batches.push(DecodedBatch { texts, line_numbers: std::mem::take(&mut self.line_numbers) });
        self.batch_bytes = 0;
        Ok(())
    }
}

/// Reads one field of the binary format. Returns `None` if the field is incomplete, and `Some(None)` for
/// NULL.
fn read_binary_field<'a>(data: &mut &'a [u8]) -> Option<Option<&'a [u8]>> {
    let (length, rest) = data.split_first_chunk()?;
    *data = rest;
    match usize::try_from(i32::from_be_bytes(*length)) {
        Ok(length) => data.split_off(..length).map(Some),
        Err(_) => Some(None),
    }
}

/// Reads the first field of a line in the text format. Returns its unescaped value and its raw length.
fn read_text_field(data: &[u8], delimiter: u8) -> (Cow<'_, [u8]>, usize) {
    let mut offset = data.iter().position(|byte| *byte == delimiter || *byte == b'\\').unwrap_or(data.len());
    if data.get(offset) != Some(&b'\\') {
        return (Cow::Borrowed(&data[..offset]), offset);
    }

    let mut value = data[..offset].to_vec();
    while offset < data.len() && data[offset] != delimiter {
        let (byte, length) =
            if data[offset] == b'\\' { unescape(&data[offset + 1..]) } else { (data[offset], 0) };
        value.push(byte);
        offset += 1 + length;
    }
    (Cow::Owned(value), offset)
}

/// Decodes a backslash escape of the text format. Returns the byte and the length of the escape sequence.
fn unescape(data: &[u8]) -> (u8, usize) {
    let number = |digits: &[u8], radix: u32, max_digits: usize| {
        let digits = digits.iter().take(max_digits).map_while(|digit| char::from(*digit).to_digit(radix));
        digits.fold((0, 0), |(value, length), digit| ((u32::from(value) * radix + digit) as u8, length + 1))
    };
    match data {
        [] => (b'\\', 0),
        [b'0'..=b'7', ..] => number(data, 8, 3),
        [b'x', digit, ..] if digit.is_ascii_hexdigit() => {
            let (value, length) = number(&data[1..], 16, 2);
            (value, length + 1)
        }
        [letter, ..] => {
            (b"btnvfr".iter().position(|known| known == letter).map_or(*letter, |at| 8 + at as u8), 1)
        }
    }
}

/// Reads the first field of a CSV record. Returns its unquoted value and its raw length.
fn read_csv_field<'a>(data: &'a [u8], format: &CopyFormat) -> (Cow<'a, [u8]>, usize) {
    let CopyFormat { delimiter, quote, escape, .. } = *format;
    let mut offset = data.iter().position(|byte| *byte == delimiter || *byte == quote).unwrap_or(data.len());
    if data.get(offset) != Some(&quote) {
        return (Cow::Borrowed(&data[..offset]), offset);
    }

    let mut value = data[..offset].to_vec();
    let mut is_quoted = false;
    while let Some(&byte) = data.get(offset) {
        match data.get(offset + 1) {
            Some(&next) if is_quoted && byte == escape && (next == quote || next == escape) => {
                value.push(next);
                offset += 1;
            }
            _ if byte == quote => is_quoted = !is_quoted,
            _ if byte == delimiter && !is_quoted => break,
            _ => value.push(byte),
        }
        offset += 1;
    }
    (Cow::Owned(value), offset)
}
