//! Decodes Kafka records into batches with the table's columns.

use std::ops::Range;
use std::sync::Arc;

use arrow::array::{Array, ArrayRef, Int8Array, RecordBatch, RecordBatchOptions, UInt32Array};
use arrow::compute::take;
use arrow::datatypes::{DataType as ArrowType, Field as ArrowField, Schema, SchemaRef};
use streamkeeper_connector_api::table::{ScanRequest, TableDescriptor};
use streamkeeper_dataflow::api::bad_rows::{BadRow, BadRows, RowNumbers, SourcePosition, TableDeadLetters};
use streamkeeper_dataflow::data::key_group::hash_bytes;
use streamkeeper_dataflow::monitoring::metrics::TaskMetrics;
use streamkeeper_dataflow::{OperatorError, OperatorResult};
use streamkeeper_formats::codec::{DocumentError, ParseWarning, ReportedWarnings, shorten};
use streamkeeper_formats::documents::{DocumentDecoder, RUN_DOCUMENTS};
use streamkeeper_formats::unmatched::UnmatchedColumns;
use streamkeeper_kafka::TopicPartition;
use streamkeeper_kafka::records::{Batch, Record};
use streamkeeper_types::ConnectorError;
use streamkeeper_types::row_kind::{DELETE, ROW_KIND_COLUMN, UPDATE_AFTER};
use streamkeeper_types::schema::{Field, to_arrow_schema};

use super::columns::{Columns, RecordPart};
use super::dead_letters::{DeadLetterProducer, DeadLetterTopic, MalformedRecord, Stage};
use super::metadata::{FORMAT_KEY_PREFIX, Metadata, RecordMetadataBuilder};
use super::to_operator_error;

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
    column_sources: Vec<OutputColumnSource>,
    output: Vec<Field>,
    /// Whether each record is an upsert or a tombstone of its key.
    is_upsert: bool,
    /// The topic for malformed records. Without one, such a record is a bad row.
    dead_letters: Option<DeadLetterTopic>,
    reported_warnings: ReportedWarnings,
    unmatched_in_key: UnmatchedColumns,
    unmatched_in_value: UnmatchedColumns,
}

impl KafkaProjection {
    pub(super) fn new(
        table: &TableDescriptor,
        request: &ScanRequest,
        mut columns: Columns,
        is_upsert: bool,
        dead_letters: Option<DeadLetterTopic>,
    ) -> Result<Self, ConnectorError> {
        let mut key = Vec::new();
        let mut value = Vec::new();
        let mut metadata = Vec::new();
        let mut column_sources = Vec::new();
        let mut output = Vec::new();

        let index_in = |part: &RecordPart, column: usize| part.columns.iter().position(|c| *c == column);
        for index in &request.projection {
            if let Some(number) = index.checked_sub(table.columns.len()) {
                let column = &table.metadata_columns[number];
                if let (None, Some(key)) =
                    (Metadata::from_key(&column.key), column.key.strip_prefix(FORMAT_KEY_PREFIX))
                {
                    let at = columns.value.format.add_metadata(column, key)?;
                    column_sources.push(OutputColumnSource::Value(value.len()));
                    value.push(columns.value.fields.len() + at);
                    output.push(Field::new(&column.name, column.data_type.clone()));
                    continue;
                }

                let metadata_kind = Metadata::from_key(&column.key).ok_or_else(|| {
                    ConnectorError::invalid(format!(
                        "unknown metadata key '{}' (table `{}`)",
                        column.key, table.name
                    ))
                })?;
                column_sources.push(OutputColumnSource::Metadata(metadata.len()));
                metadata.push(metadata_kind);
                output.push(Field::new(&column.name, column.data_type.clone()));
                continue;
            }

            output.push(table.columns[*index].clone());

            // A column in both the key and the value is read from the value, except in upsert mode, where a
            // tombstone has no value.
            let in_key = columns.key.as_ref().and_then(|key| index_in(key, *index));
            match (index_in(&columns.value, *index), in_key) {
                (Some(at), None) => {
                    column_sources.push(OutputColumnSource::Value(value.len()));
                    value.push(at);
                }
                (Some(at), Some(_)) if !is_upsert => {
                    column_sources.push(OutputColumnSource::Value(value.len()));
                    value.push(at);
                }
                (_, Some(at)) => {
                    column_sources.push(OutputColumnSource::Key(key.len()));
                    key.push(at);
                }
                (None, None) => {}
            }
        }

        let reported_warnings = ReportedWarnings::default();
        let key_fields = columns.key.as_ref().map_or(&[][..], |part| &part.fields);
        Ok(Self {
            unmatched_in_key: UnmatchedColumns::new(&table.name, key_fields, &key),
            unmatched_in_value: UnmatchedColumns::new(&table.name, &columns.value.fields, &value),
            columns,
            key,
            value,
            metadata,
            column_sources,
            output,
            is_upsert,
            dead_letters,
            reported_warnings,
        })
    }

    /// Whether the value format is a changelog format, which provides row kinds.
    fn has_changes(&self) -> bool {
        self.columns.value.format.is_changelog()
    }
}

/// Builds record batches from the records of one partition at a time.
pub(super) struct KafkaBatchBuilder {
    projection: KafkaProjection,
    /// The key decoder, or `None` if no key column is projected.
    key: Option<DocumentDecoder>,
    value: DocumentDecoder,
    dead_letters: TableDeadLetters<DeadLetterProducer>,
    bad_rows: BadRows,
    /// The offset of each row, if the job has a dead-letter table.
    offsets: Option<RowNumbers>,
    metadata: RecordMetadataBuilder,
    /// For each row, the index of its decoded key.
    key_rows: Vec<Option<u32>>,
    key_count: u32,
    /// For each upsert row, the index of its decoded value, or `None` for a tombstone.
    value_rows: Vec<Option<u32>>,
    value_count: u32,
    row_count: usize,
    /// The positions of a run's keys or values in their record batch.
    documents: Vec<Range<usize>>,
    schema: SchemaRef,
}

impl KafkaBatchBuilder {
    pub(super) fn new(projection: KafkaProjection, bad_rows: BadRows) -> Self {
        let decoder = |part: &RecordPart, indices: &[usize]| {
            let decoder = DocumentDecoder::new(&part.format, &part.fields, indices);
            if projection.dead_letters.is_some() || bad_rows.has_dead_letters() {
                decoder.checked()
            } else {
                decoder
            }
        };
        let key = if projection.key.is_empty() { None } else { projection.columns.key.as_ref() };
        let mut fields: Vec<_> = to_arrow_schema(&projection.output).fields().iter().cloned().collect();
        if projection.has_changes() || projection.is_upsert {
            fields.push(Arc::new(ArrowField::new(ROW_KIND_COLUMN, ArrowType::Int8, false)));
        }

        Self {
            key: key.map(|key| decoder(key, &projection.key).watching(&projection.unmatched_in_key)),
            value: decoder(&projection.columns.value, &projection.value)
                .watching(&projection.unmatched_in_value),
            dead_letters: TableDeadLetters::new(projection.dead_letters.clone().map(DeadLetterProducer::new)),
            metadata: RecordMetadataBuilder::new(projection.metadata.clone()),
            key_rows: Vec::new(),
            key_count: 0,
            value_rows: Vec::new(),
            value_count: 0,
            row_count: 0,
            documents: Vec::new(),
            schema: Arc::new(Schema::new(fields)),
            offsets: bad_rows.has_dead_letters().then(RowNumbers::default),
            bad_rows,
            projection,
        }
    }

    pub(super) fn set_partition(&mut self, partition: &TopicPartition) {
        self.metadata.set_partition(&partition.topic, partition.partition);
    }

    pub(super) fn rows(&self) -> usize {
        self.row_count
    }

    pub(super) fn num_bytes(&self) -> usize {
        self.value.num_bytes()
    }

    /// Appends the rows of a batch's records within a range of offsets.
    pub(super) fn push_batch(
        &mut self,
        partition: &TopicPartition,
        batch: &Batch<'_>,
        offsets: Range<i64>,
    ) -> OperatorResult<()> {
        let payload = batch.payload().map_err(to_operator_error)?;
        let mut records = Vec::with_capacity(RUN_DOCUMENTS.min(batch.count().unsigned_abs() as usize));
        for record in batch.records(&payload) {
            let record = record.map_err(to_operator_error)?;
            if offsets.contains(&record.offset) {
                records.push(record);
            }
            if records.len() == RUN_DOCUMENTS {
                self.push_records(partition, batch, &payload, &records)?;
                records.clear();
            }
        }
        self.push_records(partition, batch, &payload, &records)
    }

    /// Appends runs of regular records together, and all others one at a time.
    fn push_records(
        &mut self,
        partition: &TopicPartition,
        batch: &Batch<'_>,
        payload: &[u8],
        records: &[Record<'_>],
    ) -> OperatorResult<()> {
        let reads_keys = self.key.is_some();
        let is_complete =
            |record: &Record<'_>| record.value.is_some() && (record.key.is_some() || !reads_keys);
        for run in records.chunk_by(|a, b| is_complete(a) && is_complete(b)) {
            // An upsert may correct the malformed record of its key, which `push` checks.
            let may_correct = self.projection.is_upsert && self.bad_rows.has_pending();
            let count = if run.len() > 1 && !may_correct { self.decode_run(payload, run) } else { 0 };

            let (decoded, rest) = run.split_at(count);
            if self.offsets.is_none() && self.projection.metadata.is_empty() {
                self.row_count += count;
            } else {
                decoded.iter().try_for_each(|record| self.end_record(partition, batch, record, 1))?;
            }
            // Do not start another run, which bounds the work that mismatches waste.
            rest.iter().try_for_each(|record| self.push(partition, batch, record))?;
        }
        Ok(())
    }

    /// Decodes the leading records that have exactly one row and nothing to report, and returns their number.
    fn decode_run(&mut self, payload: &[u8], mut records: &[Record<'_>]) -> usize {
        let range_of = |part: Option<&[u8]>| {
            let part = part.unwrap_or(&payload[..0]);
            let start = part.as_ptr().addr() - payload.as_ptr().addr();
            start..start + part.len()
        };
        if let Some(key) = &mut self.key {
            self.documents.clear();
            self.documents.extend(records.iter().map(|record| range_of(record.key)));
            records = &records[..key.push_run(payload, &self.documents)];
        }

        self.documents.clear();
        self.documents.extend(records.iter().map(|record| range_of(record.value)));
        let count = self.value.push_run(payload, &self.documents);

        if let Some(key) = &mut self.key {
            key.take_back(key.rows() - (records.len() - count));
            self.key_rows.extend((self.key_count..).take(count).map(Some));
            self.key_count += count as u32;
        }
        if self.projection.is_upsert {
            self.value_rows.extend((self.value_count..).take(count).map(Some));
            self.value_count += count as u32;
        }
        count
    }

    /// Appends the rows of a record. A tombstone yields a delete in upsert mode, and otherwise nothing. A
    /// malformed record goes to the dead letter topic, if there is one.
    fn push(
        &mut self,
        partition: &TopicPartition,
        batch: &Batch<'_>,
        record: &Record<'_>,
    ) -> OperatorResult<()> {
        if record.value.is_none() && !self.projection.is_upsert {
            return Ok(());
        }
        if self.projection.is_upsert && self.bad_rows.has_pending() {
            self.bad_rows.clear_keys([key_id(record)]);
        }
        let (stage, error) = match self.decode_record(record.key, record.value) {
            Ok(rows) => return self.end_record(partition, batch, record, rows),
            Err(failed) => failed,
        };
        let bytes = match stage {
            Stage::Key => record.key,
            Stage::Value => record.value,
        };
        let describe = |reason: &str| {
            let offset = record.offset;
            let name = stage.name();
            format!(
                "{partition}, offset {offset}: {reason} in the {name}: {}",
                shorten(bytes.unwrap_or_default())
            )
        };
        let reason = match error {
            DocumentError::Malformed(reason) => reason,
            DocumentError::Unavailable(error) => return Err(error),
        };

        let warnings = &self.projection.reported_warnings;
        let first_error = || warnings.is_new(ParseWarning::DeadLetter).then(|| describe(&reason));
        if self.dead_letters.divert(
            MalformedRecord { origin: partition, record, stage },
            &reason,
            first_error,
        )? {
            return Ok(());
        }
        self.report_malformed(partition, batch, record, stage, OperatorError::fatal(describe(&reason)))
    }

    /// Completes the `rows` that were decoded from a record.
    #[inline]
    fn end_record(
        &mut self,
        partition: &TopicPartition,
        batch: &Batch<'_>,
        record: &Record<'_>,
        rows: usize,
    ) -> OperatorResult<()> {
        self.metadata.push(batch, record, rows)?;
        if let Some(offsets) = &mut self.offsets {
            let offset = record.offset.unsigned_abs();
            offsets.push(self.row_count..self.row_count + rows, offset..=offset);
        }
        self.row_count += rows;
        if self.value.has_doubts() || self.key.as_ref().is_some_and(DocumentDecoder::has_doubts) {
            self.log_parse_warnings(partition, record.offset);
        }
        Ok(())
    }

    /// Reports a record as a bad row. The valid rows of a change event are still appended.
    #[cold]
    fn report_malformed(
        &mut self,
        partition: &TopicPartition,
        batch: &Batch<'_>,
        record: &Record<'_>,
        stage: Stage,
        error: OperatorError,
    ) -> OperatorResult<()> {
        let bytes = record.value.or(record.key).unwrap_or_default();
        let describe = || BadRow::Record {
            bytes: bytes.to_vec(),
            position: format!("{partition}, offset {}", record.offset),
        };
        if self.projection.is_upsert {
            // The tombstone of a malformed key corrects the earlier records of that key.
            if record.value.is_none() && self.bad_rows.is_tolerant() {
                return Ok(());
            }
            return self.bad_rows.withhold_key(key_id(record), error, describe);
        }

        let events = match stage {
            Stage::Value if self.bad_rows.is_tolerant() => self.value.split_event(bytes),
            _ => None,
        };
        let Some(events) = events else { return self.bad_rows.reject(error, describe) };
        for event in events {
            let id = hash_bytes(&event.row);
            match self.decode_record(record.key, Some(&event.event)) {
                Ok(rows) => self.end_record(partition, batch, record, rows)?,
                Err(_) if event.is_retraction => self.bad_rows.retract_row(id, error.clone())?,
                Err(_) => self.bad_rows.withhold_row(id, error.clone(), describe)?,
            }
        }
        Ok(())
    }

    /// Decodes a record's key and value, and returns the number of rows. Appends nothing if either fails.
    fn decode_record(
        &mut self,
        record_key: Option<&[u8]>,
        record_value: Option<&[u8]>,
    ) -> Result<usize, (Stage, DocumentError)> {
        let value_rows_before = self.value.rows();
        let rows = match record_value {
            None => 1,
            Some(value) => self.value.push(value).map_err(|error| (Stage::Value, error))?,
        };
        if let Some(key) = &mut self.key {
            let key_row_count = match record_key {
                None => Ok(0),
                Some(bytes) => {
                    let key_rows_before = key.rows();
                    key.push(bytes).and_then(|key_row_count| {
                        if key_row_count > 1 {
                            key.take_back(key_rows_before);
                            return Err(DocumentError::Malformed(format!(
                                "expected one row, but found {key_row_count} rows"
                            )));
                        }
                        Ok(key_row_count)
                    })
                }
            };
            let key_row_count = key_row_count.map_err(|error| {
                self.value.take_back(value_rows_before);
                (Stage::Key, error)
            })?;
            self.key_rows.extend(std::iter::repeat_n((key_row_count == 1).then_some(self.key_count), rows));
            self.key_count += key_row_count as u32;
        }

        match record_value {
            None => self.value_rows.push(None),
            Some(_) if self.projection.is_upsert => {
                self.value_rows.extend((self.value_count..).take(rows).map(Some));
                self.value_count += rows as u32;
            }
            Some(_) => {}
        }
        Ok(rows)
    }

    /// Logs the first parse warning of each kind, with its location.
    fn log_parse_warnings(&mut self, partition: &TopicPartition, offset: i64) {
        let key_warnings = self.key.iter_mut().flat_map(DocumentDecoder::take_doubts);
        for (warning, reason) in self.value.take_doubts().into_iter().chain(key_warnings) {
            if self.projection.reported_warnings.is_new(warning) {
                warning.log(format_args!("{partition}, offset {offset}: {reason}"));
            }
        }
    }

    /// Flushes the dead letters, and counts the records and fields that could not be read.
    pub(super) fn flush_errors(&mut self, metrics: &TaskMetrics) -> OperatorResult<()> {
        let skipped = self.value.take_skipped() + self.key.as_mut().map_or(0, DocumentDecoder::take_skipped);
        metrics.num_records_in_errors.add(skipped);
        self.dead_letters.flush(metrics)
    }

    /// Takes the buffered rows as a batch.
    pub(super) fn finish(&mut self, partition: &TopicPartition) -> OperatorResult<RecordBatch> {
        let with_partition = |e: OperatorError| OperatorError::fatal(format!("{partition}: {e}"));
        let mut values = self.value.finish().map_err(with_partition)?;
        let value_rows = UInt32Array::from(std::mem::take(&mut self.value_rows));
        self.value_count = 0;
        if value_rows.null_count() > 0 {
            let taken = values.iter().map(|column| take(column, &value_rows, None));
            values = taken.collect::<Result<_, _>>()?;
        }

        let keys = match &mut self.key {
            None => Vec::new(),
            Some(key) => {
                let rows = UInt32Array::from(std::mem::take(&mut self.key_rows));
                self.key_count = 0;
                let columns = key.finish().map_err(with_partition)?;
                columns.iter().map(|column| Ok(take(column, &rows, None)?)).collect::<OperatorResult<_>>()?
            }
        };

        let metadata = self.metadata.finish()?;
        let column = |source: &OutputColumnSource| match source {
            OutputColumnSource::Key(at) => keys[*at].clone(),
            OutputColumnSource::Value(at) => values[*at].clone(),
            OutputColumnSource::Metadata(at) => metadata[*at].clone(),
        };
        let mut columns: Vec<ArrayRef> = self.projection.column_sources.iter().map(column).collect();
        // The last column that a changelog format returns is the row kind.
        if self.projection.has_changes() {
            columns.extend(values.last().cloned());
        }
        if self.projection.is_upsert {
            let kind = |row| if value_rows.is_null(row) { DELETE } else { UPDATE_AFTER };
            columns.push(Arc::new(Int8Array::from_iter_values((0..value_rows.len()).map(kind))));
        }
        let options = RecordBatchOptions::new().with_row_count(Some(std::mem::take(&mut self.row_count)));
        let batch = RecordBatch::try_new_with_options(self.schema.clone(), columns, &options)?;
        if let Some(offsets) = self.offsets.as_mut().map(std::mem::take) {
            self.bad_rows.set_source_batch(&batch, RowOffsets { partition: partition.clone(), offsets });
        }
        Ok(batch)
    }
}

fn key_id(record: &Record<'_>) -> u64 {
    hash_bytes(record.key.unwrap_or_default())
}

struct RowOffsets {
    partition: TopicPartition,
    offsets: RowNumbers,
}

impl SourcePosition for RowOffsets {
    fn of_row(&self, row: usize) -> Option<String> {
        Some(format!("{}, offset {}", self.partition, self.offsets.of_row(row)?))
    }

    fn end(&self) -> String {
        format!("{}, offset {}", self.partition, self.offsets.last())
    }
}
