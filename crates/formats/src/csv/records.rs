//! Splits CSV text into records without a schema, with any number of fields, in the same way as the decoder.

use streamkeeper_types::text::number::trim;

use super::CsvOptions;
use super::scan::{QuotingError, Scan, scan_field};

/// Concatenated fields, with the end offsets of fields and records.
#[derive(Debug, Default)]
pub(crate) struct Records {
    text: Vec<u8>,
    field_ends: Vec<usize>,
    record_ends: Vec<usize>,
    /// The end of each record in the input that it was read from.
    input_ends: Vec<usize>,
    /// The parse error that stopped reading, if any.
    pub(crate) malformed: Option<QuotingError>,
}

impl Records {
    /// The number of fields in a record, excluding trailing empty ones.
    pub(crate) fn filled_width(&self, at: usize) -> usize {
        let last = self.get(at).enumerate().filter(|(_, field)| !trim(field).is_empty()).last();
        last.map_or(0, |(at, _)| at + 1)
    }

    /// Reads at most `max_records` records. An unterminated last record is included only if `eof` is true.
    pub(crate) fn read(options: &CsvOptions, bytes: &[u8], eof: bool, max_records: usize) -> Self {
        let mut records = Self::default();
        records.append(options, bytes, eof, max_records);
        records
    }

    /// Adds the records of further input, as [`Records::read`] finds them.
    pub(crate) fn append(&mut self, options: &CsvOptions, bytes: &[u8], eof: bool, max_records: usize) {
        let mut at = 0;
        let mut scratch = Vec::new();
        while at < bytes.len() && self.len() < max_records {
            match self.add_record(options, bytes, at, eof, &mut scratch) {
                Ok(Some(next)) => {
                    at = next;
                    self.input_ends.push(next);
                }
                Ok(None) => break,
                Err(reason) => {
                    self.malformed = Some(reason);
                    break;
                }
            }
        }
        self.field_ends.truncate(self.record_ends.last().copied().unwrap_or(0));
        self.text.truncate(self.field_ends.last().copied().unwrap_or(0));
    }

    /// The input offset at which a record starts; for `len()`, the end of the last record.
    pub(crate) fn offset(&self, record: usize) -> usize {
        record.checked_sub(1).map_or(0, |before| self.input_ends[before])
    }

    /// Whether a record has a line end inside a value.
    pub(crate) fn spans_lines(&self, record: usize) -> bool {
        self.get(record).any(|field| field.contains(&b'\n'))
    }

    /// Whether all fields of a record are blank.
    pub(crate) fn is_blank(&self, record: usize) -> bool {
        self.get(record).all(|field| field.trim_ascii().is_empty())
    }

    /// Adds the record at `at`. Returns the offset of the next one, or `None` if the record is incomplete.
    fn add_record(
        &mut self,
        options: &CsvOptions,
        bytes: &[u8],
        mut at: usize,
        eof: bool,
        scratch: &mut Vec<u8>,
    ) -> Result<Option<usize>, QuotingError> {
        loop {
            let (scan, unescaped) =
                scan_field(options, bytes, at, eof, scratch).map_err(|(_, reason)| reason)?;
            let Scan::Field(to) = scan else { return Ok(None) };
            let value = if unescaped { scratch.as_slice() } else { &bytes[at..to] };
            self.text.extend_from_slice(if options.trims { value.trim_ascii() } else { value });
            self.field_ends.push(self.text.len());
            let next = match (bytes.get(to), bytes.get(to + 1)) {
                (Some(byte), _) if *byte == options.delimiter => {
                    at = to + 1;
                    continue;
                }
                (Some(b'\r'), None) if !eof => return Ok(None),
                (Some(b'\r'), Some(b'\n')) => to + 2,
                (Some(_), _) => to + 1,
                (None, _) => to,
            };
            self.record_ends.push(self.field_ends.len());
            return Ok(Some(next));
        }
    }

    pub(crate) fn len(&self) -> usize {
        self.record_ends.len()
    }

    /// One field of a record, if it exists.
    pub(crate) fn field(&self, record: usize, column: usize) -> Option<&[u8]> {
        let first = record.checked_sub(1).map_or(0, |before| self.record_ends[before]);
        let field = Some(first + column).filter(|field| *field < self.record_ends[record])?;
        let from = field.checked_sub(1).map_or(0, |before| self.field_ends[before]);
        Some(&self.text[from..self.field_ends[field]])
    }

    /// The fields of a record.
    pub(crate) fn get(&self, record: usize) -> impl ExactSizeIterator<Item = &[u8]> {
        let first = record.checked_sub(1).map_or(0, |before| self.record_ends[before]);
        (first..self.record_ends[record]).map(|field| {
            let from = field.checked_sub(1).map_or(0, |before| self.field_ends[before]);
            &self.text[from..self.field_ends[field]]
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn records_are_split_as_by_the_decoder() {
        let read = |text: &str, end| {
            let records = Records::read(&CsvOptions::default(), text.as_bytes(), end, 100);
            let texts =
                |record| records.get(record).map(|f| String::from_utf8_lossy(f).into_owned()).collect();
            (0..records.len()).map(texts).collect::<Vec<Vec<String>>>()
        };
        let text = "a,\"b,\n\"\"c\"\"\"\r\n,\nlast,x";
        assert_eq!(read(text, true), [vec!["a", "b,\n\"c\""], vec!["", ""], vec!["last", "x"]]);
        assert_eq!(read(text, false).len(), 2, "an unterminated last record is excluded");
        assert_eq!(read("a,b\r", false).len(), 0);
    }
}
