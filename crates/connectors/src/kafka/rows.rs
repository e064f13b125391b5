//! Decodes Kafka records into batches with the table's columns.

use std::sync::Arc;

use arrow::array::{Array, ArrayRef, Int8Array, RecordBatch, RecordBatchOptions, UInt32Array};
use arrow::compute::take;
use arrow::datatypes::{DataType as ArrowType, Field as ArrowField, Schema, SchemaRef};
use streamkeeper_dataflow::{OperatorError, OperatorResult};
use streamkeeper_formats::codec::{DocumentError, ParseWarning, ReportedWarnings, shorten};
use streamkeeper_formats::documents::DocumentDecoder;
use streamkeeper_formats::format::Format;
use streamkeeper_kafka::TopicPartition;
use streamkeeper_kafka::records::{Batch, Record};
use streamkeeper_types::ConnectorError;
use streamkeeper_types::row_kind::ROW_KIND_COLUMN;
use streamkeeper_types::schema::{Field, to_arrow_schema};

use super::columns::{Columns, RecordPart};
use super::dead_letters::{DeadLetterTopic, DeadLetters, Stage};
use super::metadata::{FORMAT_KEY_PREFIX, Metadata, RecordMetadataBuilder};
use crate::api::table::{ScanRequest, TableDescriptor};

/// The origin of an output column: an index into the key, value or metadata columns that are read.
#[derive(Debug, Clone, Copy)]
enum OutputColumnSource {
    Key(usize),
    Value(usize),
    Metadata(usize),
}

/// The key, value and metadata columns to read from each record.
#[derive(Clone)]
pub(super) struct KafkaProjection {
    columns: Columns,
    key: Vec<usize>,
    value: Vec<usize>,
    metadata: Vec<Metadata>,
    cells: Vec<OutputColumnSource>,
    output: Vec<Field>,
    /// A record is the newest row of its key, or says that there is none.
    is_upsert: bool,
    /// Takes the records that cannot be read; `None`: such a record is an error.
    dead_letters: Option<DeadLetterTopic>,
    told: ReportedWarnings,
}

impl KafkaProjection {
    pub(super) fn new(
        table: &TableDescriptor,
        request: &ScanRequest,
        mut columns: Columns,
        is_upsert: bool,
        dead_letters: Option<DeadLetterTopic>,
    ) -> Result<Self, ConnectorError> {
        let (mut key, mut value, mut metadata) = (Vec::new(), Vec::new(), Vec::new());
        let (mut cells, mut output) = (Vec::new(), Vec::new());
        let at = |part: &RecordPart, column: usize| part.columns.iter().position(|known| *known == column);
        for wanted in &request.projection {
            if let Some(number) = wanted.checked_sub(table.columns.len()) {
                let column = &table.metadata_columns[number];
                if let (None, Some(key)) =
                    (Metadata::of(&column.key), column.key.strip_prefix(FORMAT_KEY_PREFIX))
                {
                    let at = columns.value.format.add_metadata(column, key)?;
                    cells.push(OutputColumnSource::Value(value.len()));
                    value.push(columns.value.fields.len() + at);
                    output.push(Field::new(&column.name, column.data_type.clone()));
                    continue;
                }
                let known = Metadata::of(&column.key).ok_or_else(|| {
                    ConnectorError::invalid(format!(
                        "unknown metadata key '{}' (table `{}`)",
                        column.key, table.name
                    ))
                })?;
                cells.push(OutputColumnSource::Metadata(metadata.len()));
                metadata.push(known);
                output.push(Field::new(&column.name, column.data_type.clone()));
                continue;
            }
            output.push(table.columns[*wanted].clone());
            // What is in both is the value's, unless there may be no value.
            let in_key = columns.key.as_ref().and_then(|key| at(key, *wanted));
            match (at(&columns.value, *wanted), in_key) {
                (Some(at), None) => {
                    cells.push(OutputColumnSource::Value(value.len()));
                    value.push(at);
                }
                (Some(at), Some(_)) if !is_upsert => {
                    cells.push(OutputColumnSource::Value(value.len()));
                    value.push(at);
                }
                (_, Some(at)) => {
                    cells.push(OutputColumnSource::Key(key.len()));
                    key.push(at);
                }
                (None, None) => {}
            }
        }
        let told = ReportedWarnings::default();
        Ok(Self { columns, key, value, metadata, cells, output, is_upsert, dead_letters, told })
    }

    /// Whether the value's format gives row kinds.
    fn has_changes(&self) -> bool {
        matches!(self.columns.value.format, Format::Changes(_))
    }
}

/// Builds record batches from the records of one partition at a time.
pub(super) struct KafkaBatchBuilder {
    wanted: KafkaProjection,
    /// `None`: nothing of the key is wanted.
    key: Option<DocumentDecoder>,
    value: DocumentDecoder,
    dead_letters: Option<DeadLetters>,
    known: RecordMetadataBuilder,
    /// For each row, its key among those read.
    key_rows: Vec<Option<u32>>,
    keys: u32,
    /// The same for values, where one may be missing.
    value_rows: Vec<Option<u32>>,
    values: u32,
    rows: usize,
    schema: SchemaRef,
}

impl KafkaBatchBuilder {
    pub(super) fn new(wanted: KafkaProjection) -> Self {
        let documents = |part: &RecordPart, projection: &[usize]| {
            let documents = DocumentDecoder::new(&part.format, &part.fields, projection);
            if wanted.dead_letters.is_some() { documents.checked() } else { documents }
        };
        let key = wanted.columns.key.as_ref().filter(|_| !wanted.key.is_empty());
        let mut fields: Vec<_> = to_arrow_schema(&wanted.output).fields().iter().cloned().collect();
        if wanted.has_changes() || wanted.is_upsert {
            fields.push(Arc::new(ArrowField::new(ROW_KIND_COLUMN, ArrowType::Int8, false)));
        }
        Self {
            key: key.map(|key| documents(key, &wanted.key)),
            value: documents(&wanted.columns.value, &wanted.value),
            dead_letters: wanted.dead_letters.clone().map(DeadLetters::new),
            known: RecordMetadataBuilder::new(wanted.metadata.clone()),
            key_rows: Vec::new(),
            keys: 0,
            value_rows: Vec::new(),
            values: 0,
            rows: 0,
            schema: Arc::new(Schema::new(fields)),
            wanted,
        }
    }

    pub(super) fn is_of(&mut self, place: &TopicPartition) {
        self.known.is_of(&place.topic, place.partition);
    }

    pub(super) fn rows(&self) -> usize {
        self.rows
    }

    pub(super) fn num_bytes(&self) -> usize {
        self.value.num_bytes()
    }

    /// Appends the rows of a record. A tombstone has none, but for the one that takes back the newest of its key. One that cannot be read is a
    /// dead letter, if the table says where these go.
    pub(super) fn push(
        &mut self,
        place: &TopicPartition,
        batch: &Batch<'_>,
        record: &Record<'_>,
    ) -> OperatorResult<()> {
        if record.value.is_none() && !self.wanted.is_upsert {
            return Ok(());
        }
        let (stage, unreadable) = match self.documents(record) {
            Ok(rows) => {
                self.known.push(batch, record, rows)?;
                self.rows += rows;
                if self.value.has_doubts() || self.key.as_ref().is_some_and(DocumentDecoder::has_doubts) {
                    self.tell_doubts(place, record.offset);
                }
                return Ok(());
            }
            Err(failed) => failed,
        };
        let bytes = match stage {
            Stage::Key => record.key,
            Stage::Value => record.value,
        };
        let told = |reason: &str| {
            let (offset, name) = (record.offset, stage.name());
            format!(
                "{place}, offset {offset}: {reason} in the {name}: {}",
                shorten(bytes.unwrap_or_default())
            )
        };
        match (unreadable, &mut self.dead_letters) {
            (DocumentError::Malformed(reason), Some(letters)) => {
                if self.wanted.told.is_new(ParseWarning::DeadLetter) {
                    let topic = letters.topic();
                    tracing::warn!("{}; such records go to topic '{topic}'", told(&reason));
                }
                letters.add(place, record, stage, &reason)
            }
            (unreadable, _) => Err(unreadable.failure(|reason| OperatorError::fatal(told(&reason)))),
        }
    }

    /// Appends what is in the documents of a record, all of it or nothing, and tells how many rows that are.
    fn documents(&mut self, record: &Record<'_>) -> Result<usize, (Stage, DocumentError)> {
        let before = self.value.rows();
        let rows = match record.value {
            None => 1,
            Some(value) => self.value.push(value).map_err(|error| (Stage::Value, error))?,
        };
        if let Some(key) = &mut self.key {
            let found = match record.key {
                None => Ok(0),
                Some(bytes) => {
                    let before = key.rows();
                    key.push(bytes).and_then(|found| {
                        if found > 1 {
                            key.take_back(before);
                            return Err(DocumentError::Malformed(format!(
                                "expected one row, but found {found} rows"
                            )));
                        }
                        Ok(found)
                    })
                }
            };
            let found = found.map_err(|error| {
                self.value.take_back(before);
                (Stage::Key, error)
            })?;
            self.key_rows.extend(std::iter::repeat_n((found == 1).then_some(self.keys), rows));
            self.keys += found as u32;
        }
        match record.value {
            None => self.value_rows.push(None),
            Some(_) if self.wanted.is_upsert => {
                self.value_rows.extend((self.values..).take(rows).map(Some));
                self.values += rows as u32;
            }
            Some(_) => {}
        }
        Ok(rows)
    }

    /// Says where something was passed over, or read as something else, the first of each kind.
    fn tell_doubts(&mut self, place: &TopicPartition, offset: i64) {
        let of_key = self.key.iter_mut().flat_map(DocumentDecoder::take_doubts);
        for (doubt, reason) in self.value.take_doubts().into_iter().chain(of_key) {
            if self.wanted.told.is_new(doubt) {
                tracing::warn!("{place}, offset {offset}: {reason}");
            }
        }
    }

    /// Returns when the dead letters are where they belong, and tells how many records and fields could not be read.
    pub(super) fn settle(&mut self) -> OperatorResult<u64> {
        let skipped = self.value.take_skipped() + self.key.as_mut().map_or(0, DocumentDecoder::take_skipped);
        let letters = self.dead_letters.as_mut().map_or(Ok(0), DeadLetters::flush)?;
        Ok(skipped + letters)
    }

    /// The rows collected.
    pub(super) fn finish(&mut self, place: &TopicPartition) -> OperatorResult<RecordBatch> {
        let wrong = |e: OperatorError| OperatorError::fatal(format!("{place}: {e}"));
        let mut values = self.value.finish().map_err(wrong)?;
        let value_rows = UInt32Array::from(std::mem::take(&mut self.value_rows));
        self.values = 0;
        if value_rows.null_count() > 0 {
            let taken = values.iter().map(|column| take(column, &value_rows, None));
            values = taken.collect::<Result<_, _>>()?;
        }
        let keys = match &mut self.key {
            None => Vec::new(),
            Some(key) => {
                let rows = UInt32Array::from(std::mem::take(&mut self.key_rows));
                self.keys = 0;
                let columns = key.finish().map_err(wrong)?;
                columns.iter().map(|column| Ok(take(column, &rows, None)?)).collect::<OperatorResult<_>>()?
            }
        };
        let known = self.known.finish()?;
        let column = |cell: &OutputColumnSource| match cell {
            OutputColumnSource::Key(at) => keys[*at].clone(),
            OutputColumnSource::Value(at) => values[*at].clone(),
            OutputColumnSource::Metadata(at) => known[*at].clone(),
        };
        let mut columns: Vec<ArrayRef> = self.wanted.cells.iter().map(column).collect();
        // The row kind is the last that a change log gives.
        columns.extend(values.last().filter(|_| self.wanted.has_changes()).cloned());
        if self.wanted.is_upsert {
            let kind = |row| if value_rows.is_null(row) { 3 } else { 2 };
            columns.push(Arc::new(Int8Array::from_iter_values((0..value_rows.len()).map(kind))));
        }
        let options = RecordBatchOptions::new().with_row_count(Some(std::mem::take(&mut self.rows)));
        Ok(RecordBatch::try_new_with_options(self.schema.clone(), columns, &options)?)
    }
}
