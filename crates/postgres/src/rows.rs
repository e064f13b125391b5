//! Sends a query result to the client, which may fetch it in parts.

use std::sync::Arc;
use std::time::{Duration, Instant};

use arrow::array::{ArrayRef, RecordBatch, StringArray};
use streamkeeper_dataflow::spill::memory::MemoryShare;
use streamkeeper_pg_catalog::{Error, Type, Value};
use streamkeeper_sql_operators::materialized_table::StaleReads;
use streamkeeper_types::schema::{DataType, Field, to_arrow_schema};
use streamkeeper_types::zone::Zone;

use crate::client_encoding::TextLayout;
use crate::copy::CopyEncoder;
use crate::engine::Role;
use crate::error::{Result, error};
use crate::interrupt::{Interrupt, Permissions};
use crate::preview::Preview;
use crate::query::{Poll, RunningQuery};
use crate::subscribe::Subscription;
use crate::values::{Writer, type_of, write_length_prefixed};
use crate::wire::MessageStream;

/// How long to wait for a job's rows before checking whether the statement must end.
const POLL_INTERVAL: Duration = Duration::from_millis(50);

/// Rows of a catalog query are sent in chunks of this size, with a check for interruption between them.
const VALUE_CHUNK_ROWS: u64 = 4096;

/// The format codes (text or binary) of the result columns. An empty list means text; a single code applies
/// to all columns.
#[derive(Debug, Clone, Default)]
pub(crate) struct Formats(pub(crate) Vec<i16>);

impl Formats {
    pub(crate) fn is_binary(&self, column: usize) -> bool {
        self.0.get(if self.0.len() == 1 { 0 } else { column }) == Some(&1)
    }
}

/// A statement error or a connection error.
pub(crate) enum Failure {
    /// The error is sent to the client, and the session continues.
    Statement(Error),
    Connection(std::io::Error),
}

impl From<Error> for Failure {
    fn from(error: Error) -> Self {
        Self::Statement(error)
    }
}

impl From<std::io::Error> for Failure {
    fn from(error: std::io::Error) -> Self {
        Self::Connection(error)
    }
}

/// A job that produces result batches.
pub(crate) enum BatchProducer {
    Query(RunningQuery),
    Preview(Box<Preview>),
    Subscription(Box<Subscription>),
}

impl BatchProducer {
    fn poll(&mut self, wait: Duration) -> Result<Poll> {
        match self {
            Self::Query(query) => query.poll(wait),
            Self::Preview(preview) => preview.poll(wait),
            Self::Subscription(subscription) => subscription.poll(wait),
        }
    }
}

/// The rows of a result that have not been sent.
pub(crate) struct Rows {
    source: RowSource,
    pub(crate) permissions: Permissions,
    /// The notices to send before the next row.
    pub(crate) notices: Vec<String>,
    /// The notices that arise while the query runs.
    pub(crate) stale_reads: Option<StaleReads>,
}

enum RowSource {
    Batches(Batches),
    Values {
        types: Vec<Type>,
        rows: std::vec::IntoIter<Vec<Value>>,
        bytes: usize,
        _memory: Option<MemoryShare>,
    },
}

struct Batches {
    fields: Vec<Field>,
    /// The buffered batches in reverse order, so that the next one can be popped.
    buffered: Vec<RecordBatch>,
    producer: Option<BatchProducer>,
}

/// How long to wait for the rows of a subscription. For any other result, the wait has no time limit.
#[derive(Debug, Clone, Copy)]
pub(crate) enum Wait {
    Forever,
    /// Wait for the first row, and then send only the rows that are already available.
    FirstRow,
    Until(Instant),
}

/// The destination and the encoding settings for result rows.
pub(crate) struct SendContext<'a> {
    pub(crate) wire: &'a mut MessageStream,
    pub(crate) encoding: Encoding<'a>,
    pub(crate) zone: Zone,
    pub(crate) interrupt: &'a Interrupt,
    pub(crate) wait: Wait,
}

/// The messages in which rows are sent.
#[derive(Clone, Copy)]
pub(crate) enum Encoding<'a> {
    DataRows(&'a Formats),
    Copy(&'a CopyEncoder),
    /// The rows are skipped without being sent.
    Discard,
}

/// Writes rows to the client, and counts them.
struct RowWriter<'a> {
    context: SendContext<'a>,
    rows_sent: u64,
    /// Buffers for a row that is part of a COPY, or is converted to another encoding.
    scratch: Vec<u8>,
    converted: Vec<u8>,
}

impl RowWriter<'_> {
    fn is_binary(&self, column: usize) -> bool {
        match self.context.encoding {
            Encoding::DataRows(formats) => formats.is_binary(column),
            Encoding::Copy(copy) => copy.is_binary(),
            Encoding::Discard => false,
        }
    }

    fn text_layouts(&self, types: impl Iterator<Item = Type>) -> Vec<TextLayout> {
        types.enumerate().map(|(index, data_type)| TextLayout::of(data_type, self.is_binary(index))).collect()
    }

    /// Writes a row with one length-prefixed value per layout, which the callback `fields` appends.
    fn write_row(
        &mut self,
        layouts: &[TextLayout],
        fields: impl FnOnce(&mut Vec<u8>),
    ) -> Result<(), Failure> {
        self.rows_sent += 1;
        let is_first = self.rows_sent == 1;
        let Self { context: SendContext { wire, encoding, .. }, scratch, converted, .. } = self;
        scratch.clear();
        converted.clear();

        match encoding {
            Encoding::DataRows(_) if wire.encoding.is_utf8() => wire.put_row(layouts.len(), fields)?,
            Encoding::DataRows(_) => {
                fields(scratch);
                wire.encoding.encode_fields(scratch, layouts, converted)?;
                wire.put_row(layouts.len(), |out| out.extend_from_slice(converted))?;
            }
            Encoding::Copy(copy) if copy.encoding(wire.encoding).is_utf8() => {
                fields(scratch);
                wire.put_copy_data(|out| copy.write_row(scratch, is_first, out))?;
            }
            Encoding::Copy(copy) if copy.is_binary() => {
                fields(scratch);
                wire.encoding.encode_fields(scratch, layouts, converted)?;
                wire.put_copy_data(|out| copy.write_row(converted, is_first, out))?;
            }
            Encoding::Copy(copy) => {
                fields(scratch);
                copy.write_row(scratch, is_first, converted);
                scratch.clear();
                copy.encoding(wire.encoding).encode(converted, scratch)?;
                wire.put_copy_data(|out| out.extend_from_slice(scratch))?;
            }
            Encoding::Discard => {}
        }
        Ok(())
    }

    fn write_batch(&mut self, fields: &[Field], batch: &RecordBatch) -> Result<(), Failure> {
        let writers = fields.iter().zip(batch.columns()).enumerate().map(|(index, (field, array))| {
            Writer::new(&field.data_type.kind, array, self.is_binary(index), self.context.zone)
        });
        let writers = writers.collect::<Result<Vec<_>>>()?;
        let layouts =
            self.text_layouts(fields.iter().take(writers.len()).map(|field| type_of(&field.data_type.kind)));
        for row in 0..batch.num_rows() {
            self.write_row(&layouts, |out| writers.iter().for_each(|writer| writer.write_field(row, out)))?;
        }
        Ok(())
    }

    fn write_values(
        &mut self,
        types: &[Type],
        rows: impl Iterator<Item = Vec<Value>>,
    ) -> Result<(), Failure> {
        let is_binary: Vec<bool> = (0..types.len()).map(|index| self.is_binary(index)).collect();
        let layouts = self.text_layouts(types.iter().copied());
        for row in rows {
            self.write_row(&layouts, |out| {
                for ((value, data_type), is_binary) in row.iter().zip(types).zip(&is_binary) {
                    match value {
                        Value::Null => out.extend((-1i32).to_be_bytes()),
                        value => {
                            write_length_prefixed(out, 0, |out| value.write(*data_type, *is_binary, out))
                        }
                    }
                }
            })?;
            if self.rows_sent.is_multiple_of(VALUE_CHUNK_ROWS) {
                self.context.interrupt.check()?;
            }
        }
        Ok(())
    }
}

impl Rows {
    fn new(source: RowSource) -> Self {
        let permissions = Permissions { role: Role::Read, relations: Vec::new() };
        Self { source, permissions, notices: Vec::new(), stale_reads: None }
    }

    pub(crate) fn from_batches(fields: Vec<Field>, ready: Vec<RecordBatch>) -> Self {
        Self::new(RowSource::Batches(Batches { fields, buffered: ready, producer: None }))
    }

    pub(crate) fn from_producer(fields: Vec<Field>, producer: BatchProducer) -> Self {
        Self::new(RowSource::Batches(Batches { fields, buffered: Vec::new(), producer: Some(producer) }))
    }

    /// Wraps the result of a catalog query. The rows stay charged to `memory` until they are dropped.
    pub(crate) fn from_values(
        types: Vec<Type>,
        rows: Vec<Vec<Value>>,
        mut memory: Option<MemoryShare>,
    ) -> Self {
        let bytes = rows.iter().flatten().map(Value::bytes).sum::<usize>() + size_of_val(&*rows);
        if let Some(memory) = &mut memory {
            memory.is_too_large(bytes);
        }
        Self::new(RowSource::Values { types, rows: rows.into_iter(), bytes, _memory: memory })
    }

    pub(crate) fn from_texts(names: &[String], rows: &[Vec<Option<String>>]) -> Result<Self> {
        let fields: Vec<Field> = names.iter().map(|name| Field::new(name, DataType::string())).collect();
        let column = |index: usize| -> ArrayRef {
            Arc::new(rows.iter().map(|row| row.get(index)?.as_deref()).collect::<StringArray>())
        };
        let batch = RecordBatch::try_new(to_arrow_schema(&fields), (0..names.len()).map(column).collect());
        Ok(Self::from_batches(fields, vec![batch.map_err(|reason| error("XX000", reason.to_string()))?]))
    }

    /// The bytes held by a fully buffered result. Zero for a result that a running job produces.
    pub(crate) fn buffered_bytes(&self) -> usize {
        match &self.source {
            RowSource::Values { bytes, .. } => *bytes,
            RowSource::Batches(Batches { producer: Some(_), .. }) => 0,
            RowSource::Batches(batches) => {
                batches.buffered.iter().map(RecordBatch::get_array_memory_size).sum()
            }
        }
    }

    /// Whether these are the rows of a subscription that has not ended.
    pub(crate) fn is_live(&self) -> bool {
        matches!(&self.source, RowSource::Batches(batches) if batches.is_live())
    }

    /// Sends at most `max_rows` rows, and returns the number of rows sent.
    pub(crate) fn send(&mut self, max_rows: u64, context: SendContext<'_>) -> Result<u64, Failure> {
        context.interrupt.require(&self.permissions)?;
        self.notices.drain(..).try_for_each(|notice| context.wire.put_notice(&notice))?;
        let mut writer = RowWriter { context, rows_sent: 0, scratch: Vec::new(), converted: Vec::new() };
        match &mut self.source {
            RowSource::Values { types, rows, .. } => {
                writer.write_values(types, rows.take(usize::try_from(max_rows).unwrap_or(usize::MAX)))?
            }
            RowSource::Batches(batches) => {
                batches.send(max_rows, &self.permissions, self.stale_reads.as_ref(), &mut writer)?
            }
        }
        Ok(writer.rows_sent)
    }
}

impl Batches {
    fn is_live(&self) -> bool {
        matches!(self.producer, Some(BatchProducer::Subscription(_)))
    }

    fn send(
        &mut self,
        max_rows: u64,
        permissions: &Permissions,
        stale_reads: Option<&StaleReads>,
        writer: &mut RowWriter<'_>,
    ) -> Result<(), Failure> {
        let is_live = self.is_live();
        let mut is_overdue = false;
        let wait = if is_live { writer.context.wait } else { Wait::Forever };
        while writer.rows_sent < max_rows {
            if let Some(batch) = self.buffered.pop() {
                let rows = batch.num_rows();
                let remaining = usize::try_from(max_rows - writer.rows_sent).unwrap_or(usize::MAX);
                if remaining < rows {
                    self.buffered.push(batch.slice(remaining, rows - remaining));
                }
                writer.write_batch(&self.fields, &batch.slice(0, remaining.min(rows)))?;
                if is_live {
                    writer.context.wire.send()?;
                }
                continue;
            }

            if is_overdue {
                break;
            }
            let Some(producer) = self.producer.as_mut() else { break };
            writer.context.interrupt.check()?;
            let timeout = match wait {
                Wait::FirstRow if writer.rows_sent > 0 => Duration::ZERO,
                Wait::Until(deadline) => {
                    deadline.saturating_duration_since(Instant::now()).min(POLL_INTERVAL)
                }
                _ => POLL_INTERVAL,
            };
            // After the deadline, one last non-blocking poll fetches any available rows.
            is_overdue = timeout.is_zero();
            let polled = producer.poll(timeout);
            // Check after the wait, so that a change that follows a REVOKE is never sent.
            writer.context.interrupt.require(permissions)?;
            for notice in stale_reads.map(StaleReads::take).unwrap_or_default() {
                writer.context.wire.put_notice(&notice)?;
            }
            match polled? {
                Poll::Batch(batch) => self.buffered.push(batch),
                // Flush, so that the client sees the start of a COPY before the first row arrives.
                Poll::Pending if is_live => writer.context.wire.send()?,
                Poll::Pending => {}
                Poll::End(notice) => {
                    self.producer = None;
                    notice.into_iter().try_for_each(|notice| writer.context.wire.put_notice(&notice))?;
                }
            }
        }
        Ok(())
    }
}
