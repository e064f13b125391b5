//! Decodes rows from standalone documents, such as a Kafka message or a znode, as opposed to lines of a file.

use std::ops::Range;

use arrow::array::ArrayRef;
use streamkeeper_dataflow::OperatorResult;
use streamkeeper_text::Charset;
use streamkeeper_types::schema::Field;

use super::column::Column;
use super::raw::{self, RawOptions};
use crate::codec::{Decoder, DocumentError, ParseWarning, RowEvent, invalid_text_reason};
use crate::format::Format;
use crate::unmatched::{ColumnWatch, UnmatchedColumns};

/// The number of documents that [`DocumentDecoder::push_run`] decodes most efficiently in one call.
pub const RUN_DOCUMENTS: usize = 64;

/// Decodes documents in one format, and buffers their rows.
pub struct DocumentDecoder {
    values: Values,
    /// Whether line ends within a document are replaced with spaces, so that they do not separate records.
    joins_lines: bool,
    /// Whether a record is a single CSV field, so that an empty document is a row.
    is_one_csv_field: bool,
    is_text: bool,
    /// Whether invalid UTF-8 makes a document malformed even in a field that is not read.
    validates_unread_fields: bool,
    ignores_parse_errors: bool,
    charset: Charset,
    transcoded: Vec<u8>,
    /// The number of documents that were skipped for invalid UTF-8.
    skipped: u64,
    has_reported_skip: bool,
    watch: ColumnWatch,
    scratch: Vec<u8>,
    parse_warnings: Vec<(ParseWarning, String)>,
}

enum Values {
    /// Each document is the value of the table's only column. The projection may repeat that column.
    Raw {
        options: RawOptions,
        column: Option<Column>,
        copies: usize,
        rows: usize,
    },
    Records(Box<dyn Decoder>),
}

impl DocumentDecoder {
    /// Creates a decoder of documents with these columns, which outputs those in `projection`.
    pub fn new(format: &Format, columns: &[Field], projection: &[usize]) -> Self {
        let values = match format {
            Format::Raw(options) => {
                let column = projection.first().map(|i| Column::new(&columns[*i].data_type));
                Values::Raw { options: options.clone(), column, copies: projection.len(), rows: 0 }
            }
            format => Values::Records(format.decoder(columns, projection)),
        };
        Self {
            values,
            is_one_csv_field: matches!(format, Format::Csv(_)) && columns.len() == 1,
            joins_lines: matches!(format, Format::Json(_) | Format::Changes(_)),
            is_text: matches!(format, Format::Csv(_) | Format::Json(_) | Format::Changes(_) | Format::Log(_)),
            validates_unread_fields: false,
            ignores_parse_errors: format.ignores_parse_errors(),
            charset: format.charset(),
            transcoded: Vec::new(),
            skipped: 0,
            has_reported_skip: false,
            watch: UnmatchedColumns::default().watch(),
            scratch: Vec::new(),
            parse_warnings: Vec::new(),
        }
    }

    /// Also rejects invalid UTF-8 in fields that are not read, unless parse errors are ignored.
    pub fn checked(mut self) -> Self {
        self.validates_unread_fields = !self.ignores_parse_errors;
        self
    }

    /// Reports the columns that match no field of the documents.
    pub fn watching(self, columns: &UnmatchedColumns) -> Self {
        Self { watch: columns.watch(), ..self }
    }

    /// Whether the format is `raw`, in which a document is a single value.
    #[inline]
    pub fn is_raw(&self) -> bool {
        matches!(self.values, Values::Raw { .. })
    }

    /// Appends all rows of a document or none, and returns their number.
    pub fn push(&mut self, document: &[u8]) -> Result<usize, DocumentError> {
        if !self.is_text {
            return self.decode(document);
        }
        if self.charset == Charset::UTF_8 {
            return self.decode_text(document);
        }

        let (charset, bom_len) = Charset::for_bom(document).unwrap_or((self.charset, 0));
        let mut text = std::mem::take(&mut self.transcoded);
        text.clear();
        charset.transcode(&document[bom_len..], &mut text);
        let decoded = self.decode_text(&text);
        self.transcoded = text;
        decoded
    }

    /// Appends the leading `documents`, which are ranges of `bytes`, and returns their number. Each has
    /// exactly one row, and nothing to report, so [`Self::take_back`] undoes the call. It may stop at any
    /// document, which the caller must then [push](Self::push).
    pub fn push_run(&mut self, bytes: &[u8], documents: &[Range<usize>]) -> usize {
        let decoder = match &mut self.values {
            Values::Raw { .. } => {
                let is_decoded = |document: &&Range<usize>| self.decode(&bytes[(*document).clone()]).is_ok();
                return documents.iter().take_while(is_decoded).count();
            }
            Values::Records(decoder) => decoder,
        };
        if self.watch.is_sampling() || (self.is_text && self.charset != Charset::UTF_8) {
            return 0;
        }

        let first_row = decoder.rows();
        let count = decoder.decode_document_run(bytes, documents);
        // The new strings are contiguous in their columns, so they are validated faster than the documents.
        let may_be_invalid = count > 0
            && self.is_text
            && (self.validates_unread_fields || decoder.invalid_text_column(first_row).is_some());
        if !may_be_invalid {
            return count;
        }

        let is_utf8 = |document: &&Range<usize>| std::str::from_utf8(&bytes[(*document).clone()]).is_ok();
        let valid_count = documents[..count].iter().take_while(is_utf8).count();
        decoder.take_back(first_row + valid_count);
        valid_count
    }

    /// Validates and decodes a document that should be UTF-8.
    fn decode_text(&mut self, document: &[u8]) -> Result<usize, DocumentError> {
        if document.is_ascii() {
            return self.decode(document);
        }
        match std::str::from_utf8(document) {
            Ok(_) => self.decode(document),
            Err(error) if self.validates_unread_fields => Err(DocumentError::Malformed(format!(
                "byte {} is not {}",
                error.valid_up_to(),
                self.charset.name()
            ))),
            Err(_) => self.decode_invalid_text(document),
        }
    }

    /// Decodes a document that is not UTF-8. It is malformed if the invalid bytes are in a column that is read.
    #[cold]
    fn decode_invalid_text(&mut self, document: &[u8]) -> Result<usize, DocumentError> {
        let first_row = self.rows();
        let rows = self.decode(document)?;
        let Values::Records(decoder) = &mut self.values else { return Ok(rows) };
        let Some(column) = decoder.invalid_text_column(first_row) else { return Ok(rows) };
        let reason = invalid_text_reason(column, self.charset);

        decoder.take_back(first_row);
        if !self.ignores_parse_errors {
            return Err(DocumentError::Malformed(reason));
        }
        self.skipped += 1;
        if !std::mem::replace(&mut self.has_reported_skip, true) {
            self.parse_warnings.push((ParseWarning::Charset, reason + "; the record is skipped"));
        }
        Ok(0)
    }

    /// Splits a change event, like [`Decoder::split_event`].
    pub fn split_event(&self, event: &[u8]) -> Option<Vec<RowEvent>> {
        match &self.values {
            Values::Raw { .. } => None,
            Values::Records(decoder) => decoder.split_event(event),
        }
    }

    fn decode(&mut self, document: &[u8]) -> Result<usize, DocumentError> {
        match &mut self.values {
            Values::Raw { options, column, rows, .. } => {
                if let Some(column) = column {
                    raw::push(column, document, options).map_err(DocumentError::Malformed)?;
                }
                *rows += 1;
                Ok(1)
            }
            Values::Records(decoder) => {
                let document = if document.is_empty() && self.is_one_csv_field { b"\n" } else { document };
                let rows_before = decoder.rows();
                if decoder.decode_regular_document(document) {
                    self.watch.sample(|names| decoder.add_field_names(document, names));
                    return Ok(decoder.rows() - rows_before);
                }

                decoder.prepare(document)?;
                let has_lines = self.joins_lines && memchr::memchr2(b'\n', b'\r', document).is_some();
                let document = if has_lines {
                    self.scratch.clear();
                    let joined = |byte: &u8| if matches!(byte, b'\n' | b'\r') { b' ' } else { *byte };
                    self.scratch.extend(document.iter().map(joined));
                    &self.scratch
                } else {
                    document
                };
                let decoded = decoder.decode(document, true, document.len(), usize::MAX);
                decoded.map_err(|error| {
                    decoder.take_back(rows_before);
                    DocumentError::Malformed(error.reason)
                })?;
                self.watch.sample(|names| decoder.add_field_names(document, names));
                let parse_warnings = decoder.take_doubts();
                if !parse_warnings.is_empty() {
                    self.parse_warnings
                        .extend(parse_warnings.into_iter().map(|(warning, about)| (warning, about.reason)));
                }
                Ok(decoder.rows() - rows_before)
            }
        }
    }

    /// The number of buffered rows.
    #[inline]
    pub fn rows(&self) -> usize {
        match &self.values {
            Values::Raw { rows, .. } => *rows,
            Values::Records(decoder) => decoder.rows(),
        }
    }

    /// Discards all but the first `rows` rows.
    pub fn take_back(&mut self, rows: usize) {
        match &mut self.values {
            Values::Raw { column, rows: buffered, .. } => {
                column.iter_mut().for_each(|column| column.truncate(rows));
                *buffered = rows;
            }
            Values::Records(decoder) => decoder.take_back(rows),
        }
    }

    /// Whether there are parse warnings since the last call of [`DocumentDecoder::take_doubts`].
    #[inline]
    pub fn has_doubts(&self) -> bool {
        !self.parse_warnings.is_empty()
    }

    /// Takes the pending parse warnings, at most one of each kind.
    pub fn take_doubts(&mut self) -> Vec<(ParseWarning, String)> {
        std::mem::take(&mut self.parse_warnings)
    }

    /// The size of the buffered rows in bytes.
    pub fn num_bytes(&self) -> usize {
        match &self.values {
            Values::Raw { column, .. } => column.as_ref().map_or(0, Column::num_bytes),
            Values::Records(decoder) => decoder.num_bytes(),
        }
    }

    /// The number of malformed documents skipped and malformed fields set to NULL since the last call.
    pub fn take_skipped(&mut self) -> u64 {
        match &mut self.values {
            Values::Raw { .. } => 0,
            Values::Records(decoder) => decoder.take_skipped() + std::mem::take(&mut self.skipped),
        }
    }

    /// Takes the buffered rows: the projected columns, followed by the row kinds for a changelog.
    pub fn finish(&mut self) -> OperatorResult<Vec<ArrayRef>> {
        match &mut self.values {
            Values::Raw { column, copies, rows, .. } => {
                *rows = 0;
                let array = column.as_mut().map(Column::finish).transpose()?;
                Ok(array.into_iter().flat_map(|array| std::iter::repeat_n(array, *copies)).collect())
            }
            Values::Records(decoder) => {
                let batch = decoder.finish()?;
                self.watch.observe(&batch)?;
                Ok(batch.columns().to_vec())
            }
        }
    }
}
