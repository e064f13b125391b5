//! Merges the two halves of an update for sinks that write a `-U` as a delete.
//!
//! Invariant: a `-U` reaches the writer only if no later change of its key is in the same batch. The `-U`s at
//! the end of a batch are deferred to the next batch, but never past a checkpoint or [`DEFERRAL_TIMEOUT_MS`].

use std::sync::Arc;

use arrow::array::{AsArray, BooleanArray, RecordBatch};
use arrow::compute::{concat_batches, filter_record_batch};
use arrow::datatypes::Int8Type;
use arrow::row::{RowConverter, SortField};
use foldhash::{HashSet, HashSetExt};
use streamkeeper_connector_api::table::SinkRequest;
use streamkeeper_dataflow::OperatorResult;
use streamkeeper_dataflow::api::cleanup::Cleanup;
use streamkeeper_dataflow::api::operator::OperatorContext;
use streamkeeper_dataflow::api::sink::{Committable, Committer, Sink, SinkWriter};
use streamkeeper_dataflow::base::ids::CheckpointId;
use streamkeeper_dataflow::base::time::{Clock, Timestamp};
use streamkeeper_types::row_kind::UPDATE_BEFORE;

/// How long a `-U` at the end of a batch waits for its `+U`.
const DEFERRAL_TIMEOUT_MS: i64 = 200;

/// Wraps an upsert sink, so that an update under an unchanged primary key writes no delete.
pub fn merging_updates(
    sink: Arc<dyn Sink<RecordBatch>>,
    primary_key: &[usize],
    request: &SinkRequest,
) -> Arc<dyn Sink<RecordBatch>> {
    if !request.changelog || primary_key.is_empty() {
        return sink;
    }
    Arc::new(UpsertSink { inner: sink, primary_key: primary_key.to_vec() })
}

struct UpsertSink {
    inner: Arc<dyn Sink<RecordBatch>>,
    primary_key: Vec<usize>,
}

#[deny(clippy::missing_trait_methods)]
impl Sink<RecordBatch> for UpsertSink {
    fn writer(&self, context: &OperatorContext) -> OperatorResult<Box<dyn SinkWriter<RecordBatch>>> {
        Ok(Box::new(UpsertWriter {
            inner: self.inner.writer(context)?,
            primary_key: self.primary_key.clone(),
            clock: Arc::clone(&context.clock),
            deferred: None,
            has_input_ended: false,
        }))
    }

    fn committer(&self) -> Option<Arc<dyn Committer>> {
        self.inner.committer()
    }

    fn session_cleanup(&self) -> Option<Cleanup> {
        self.inner.session_cleanup()
    }
}

struct UpsertWriter {
    inner: Box<dyn SinkWriter<RecordBatch>>,
    primary_key: Vec<usize>,
    clock: Arc<dyn Clock>,
    deferred: Option<DeferredRows>,
    /// Whether the input has ended. The inner writer is notified at the next checkpoint, after the deferred
    /// rows.
    has_input_ended: bool,
}

/// The trailing `-U` rows of the last batch, which wait for their `+U` rows.
struct DeferredRows {
    rows: RecordBatch,
    write_at: Timestamp,
}

fn row_kinds(changes: &RecordBatch) -> &[i8] {
    changes.column(changes.num_columns() - 1).as_primitive::<Int8Type>().values()
}

/// Removes each `-U` that is followed by another change of its key.
fn without_superseded(changes: RecordBatch, primary_key: &[usize]) -> OperatorResult<RecordBatch> {
    let kinds = row_kinds(&changes);
    if !kinds.contains(&UPDATE_BEFORE) {
        return Ok(changes);
    }

    let is_last = is_last_of_key(std::slice::from_ref(&changes), primary_key)?;
    let is_written = is_last.iter().zip(kinds).map(|(is_last, kind)| *is_last || *kind != UPDATE_BEFORE);
    Ok(filter_record_batch(&changes, &BooleanArray::from(Vec::from_iter(is_written)))?)
}

/// For each row of consecutive batches, whether no later row has its key.
pub(crate) fn is_last_of_key(batches: &[RecordBatch], primary_key: &[usize]) -> OperatorResult<Vec<bool>> {
    let Some(first) = batches.first() else { return Ok(Vec::new()) };
    let key_types =
        primary_key.iter().map(|column| SortField::new(first.column(*column).data_type().clone()));
    let converter = RowConverter::new(key_types.collect())?;

    let row_count = batches.iter().map(RecordBatch::num_rows).sum();
    let mut keys = converter.empty_rows(row_count, 0);
    for batch in batches {
        let key_columns = primary_key.iter().map(|column| Arc::clone(batch.column(*column)));
        converter.append(&mut keys, &Vec::from_iter(key_columns))?;
    }

    let mut later_keys = HashSet::with_capacity(row_count);
    let mut is_last = vec![true; row_count];
    for row in (0..row_count).rev() {
        is_last[row] = later_keys.insert(keys.row(row).data());
    }
    Ok(is_last)
}

impl UpsertWriter {
    fn write_deferred(&mut self) -> OperatorResult<()> {
        match self.deferred.take() {
            Some(deferred) => self.inner.write(deferred.rows),
            None => Ok(()),
        }
    }
}

// A method that is not forwarded would silently fall back to the trait's default.
#[deny(clippy::missing_trait_methods)]
impl SinkWriter<RecordBatch> for UpsertWriter {
    fn write(&mut self, batch: RecordBatch) -> OperatorResult<()> {
        let trailing = row_kinds(&batch).iter().rev().take_while(|kind| **kind == UPDATE_BEFORE).count();
        if trailing == 0 && self.deferred.is_none() && batch.num_rows() > 0 {
            return self.inner.write(without_superseded(batch, &self.primary_key)?);
        }

        let leading = batch.num_rows() - trailing;
        let mut changes = batch.slice(0, leading);
        if let Some(deferred) = self.deferred.take() {
            changes = concat_batches(&batch.schema(), [&deferred.rows, &changes])?;
        }
        if trailing > 0 {
            let write_at = self.clock.now_ms() + DEFERRAL_TIMEOUT_MS;
            self.deferred = Some(DeferredRows { rows: batch.slice(leading, trailing), write_at });
        }

        if changes.num_rows() == 0 {
            return Ok(());
        }
        self.inner.write(without_superseded(changes, &self.primary_key)?)
    }

    fn declines_checkpoint(&self) -> bool {
        self.inner.declines_checkpoint()
    }

    fn prepare_commit(&mut self, checkpoint: CheckpointId) -> OperatorResult<Vec<Committable>> {
        self.write_deferred()?;
        if std::mem::take(&mut self.has_input_ended) {
            self.inner.finish();
        }
        self.inner.prepare_commit(checkpoint)
    }

    fn deliver(&mut self, checkpoint: CheckpointId) -> OperatorResult<()> {
        self.inner.deliver(checkpoint)
    }

    fn on_committed(&mut self, checkpoint: CheckpointId) {
        self.inner.on_committed(checkpoint);
    }

    fn state(&self) -> Vec<Vec<u8>> {
        self.inner.state()
    }

    fn on_watermark(&mut self, watermark: Timestamp) {
        self.inner.on_watermark(watermark);
    }

    fn wants_input(&self) -> bool {
        self.inner.wants_input()
    }

    fn is_drained(&self) -> bool {
        self.inner.is_drained()
    }

    fn is_full(&self) -> bool {
        self.inner.is_full()
    }

    fn delays_end_of_input(&self) -> bool {
        self.inner.delays_end_of_input()
    }

    fn before_finish(&mut self) -> OperatorResult<()> {
        self.write_deferred()?;
        self.inner.before_finish()
    }

    fn finish(&mut self) {
        self.has_input_ended = true;
    }

    fn next_processing_time(&self) -> Option<Timestamp> {
        let write_at = self.deferred.as_ref().map(|deferred| deferred.write_at);
        write_at.into_iter().chain(self.inner.next_processing_time()).min()
    }

    fn on_processing_time(&mut self, now_ms: Timestamp) -> OperatorResult<()> {
        if self.deferred.as_ref().is_some_and(|deferred| deferred.write_at <= now_ms) {
            self.write_deferred()?;
        }
        self.inner.on_processing_time(now_ms)
    }
}
