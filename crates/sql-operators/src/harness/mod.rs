//! Test harness that runs one operator without a runtime: it feeds batches, returns the output as text, and
//! takes and restores snapshots.

mod text;

use std::ops::Range;
use std::sync::Arc;

use arrow::array::{Array, ArrayRef, AsArray, Int8Array, RecordBatch, RecordBatchOptions};
use arrow::datatypes::{Field as ArrowField, Int8Type, Schema};
use streamkeeper_dataflow::api::operator::{Operator, OperatorContext};
use streamkeeper_dataflow::base::time::{ManualClock, Timestamp};
use streamkeeper_dataflow::data::key_group::{DEFAULT_MAX_PARALLELISM, range_of};
use streamkeeper_dataflow::monitoring::metrics::TaskMetrics;
use streamkeeper_dataflow::snapshot::state::{RestoredState, SnapshotFn, StateSegment, StateWriter};
use streamkeeper_dataflow::spill::memory::StateMemory;
use streamkeeper_dataflow::{OperatorError, OperatorResult};
use streamkeeper_diagnostics::{OptIn, WarningKind};
use streamkeeper_types::schema::{Field, to_arrow_schema};

use crate::account::{SqlOperator, TtlOptions};

pub use self::text::show;
use super::ROW_KIND;

/// An opened operator, and the output that has not been retrieved yet.
pub struct Harness {
    operator: Box<dyn Operator<RecordBatch, RecordBatch>>,
    key_groups: Range<u16>,
    output: Vec<RecordBatch>,
    /// The operator's metrics.
    pub metrics: Arc<TaskMetrics>,
    clock: Arc<ManualClock>,
    next_checkpoint: u64,
}

impl Harness {
    /// Opens an operator as the only subtask, without state.
    ///
    /// # Errors
    /// When the operator fails.
    pub fn open(operator: impl Operator<RecordBatch, RecordBatch> + 'static) -> OperatorResult<Self> {
        Self::restore(operator, &[], 0, 1)
    }

    /// Opens an operator as `subtask` of `parallelism` with its share of `segments`.
    ///
    /// # Errors
    /// When the operator fails.
    pub fn restore(
        operator: impl Operator<RecordBatch, RecordBatch> + 'static,
        segments: &[StateSegment],
        subtask: usize,
        parallelism: usize,
    ) -> OperatorResult<Self> {
        Self::restore_within(StateMemory::of_process(), operator, segments, subtask, parallelism)
    }

    /// Like [`Harness::restore`], with the given state memory budget.
    ///
    /// # Errors
    /// When the operator fails.
    pub fn restore_within(
        memory: Arc<StateMemory>,
        operator: impl Operator<RecordBatch, RecordBatch> + 'static,
        segments: &[StateSegment],
        subtask: usize,
        parallelism: usize,
    ) -> OperatorResult<Self> {
        Self::restore_with_clock(
            Arc::new(ManualClock::new(0)),
            memory,
            operator,
            segments,
            subtask,
            parallelism,
        )
    }

    /// Like [`Harness::restore_within`], with a clock that the test controls.
    ///
    /// # Errors
    /// When the operator fails.
    pub fn restore_with_clock(
        clock: Arc<ManualClock>,
        memory: Arc<StateMemory>,
        operator: impl Operator<RecordBatch, RecordBatch> + 'static,
        segments: &[StateSegment],
        subtask: usize,
        parallelism: usize,
    ) -> OperatorResult<Self> {
        let mut operator: Box<dyn Operator<RecordBatch, RecordBatch>> = Box::new(operator);
        let context = OperatorContext {
            memory,
            clock: clock.clone(),
            ..context(segments, subtask, parallelism, 0..0)?
        };
        operator.open(&context)?;

        let OperatorContext { key_groups, metrics, .. } = context;
        Ok(Self { operator, key_groups, output: Vec::new(), metrics, clock, next_checkpoint: 1 })
    }

    /// Rescales the running operator to `subtask` of `parallelism`. It retains the key groups that it still
    /// owns, and loads the others from `segments`, which must be current snapshots of all subtasks.
    ///
    /// # Errors
    /// When the operator fails.
    pub fn reassign(
        &mut self,
        segments: &[StateSegment],
        subtask: usize,
        parallelism: usize,
    ) -> OperatorResult<()> {
        if !self.operator.is_reassignable() {
            return Err(OperatorError::fatal("the operator cannot be reassigned"));
        }

        let key_groups = range_of(subtask, parallelism, DEFAULT_MAX_PARALLELISM);
        let start = key_groups.start.max(self.key_groups.start);
        let kept = start..key_groups.end.min(self.key_groups.end).max(start);
        let context =
            OperatorContext { clock: self.clock.clone(), ..context(segments, subtask, parallelism, kept)? };
        self.operator.reassign(&context)?;
        (self.key_groups, self.metrics) = (key_groups, context.metrics);
        Ok(())
    }

    /// Passes a batch to one input of the operator.
    ///
    /// # Errors
    /// When the operator fails.
    pub fn push(&mut self, input: usize, batch: RecordBatch) -> OperatorResult<()> {
        self.operator.on_batch(input, batch, &mut self.output)
    }

    /// Advances event time, and returns the forwarded watermark.
    ///
    /// # Errors
    /// When the operator fails.
    pub fn watermark(&mut self, watermark: Timestamp) -> OperatorResult<Timestamp> {
        self.operator.on_watermark(watermark, &mut self.output)
    }

    /// Advances the event time of one input.
    pub fn input_watermark(&mut self, input: usize, watermark: Timestamp) {
        self.operator.on_input_watermark(input, watermark);
    }

    /// Ends one of several inputs.
    ///
    /// # Errors
    /// When the operator fails.
    pub fn end_input(&mut self, input: usize) -> OperatorResult<()> {
        self.operator.on_input_end(input, &mut self.output)
    }

    /// Whether the operator takes input now.
    pub fn wants_input(&self) -> bool {
        self.operator.wants_input()
    }

    /// When the operator's next processing-time timer is due.
    pub fn next_processing_time(&self) -> Option<Timestamp> {
        self.operator.next_processing_time()
    }

    /// Sets the operator's clock, without firing a timer.
    #[cfg(test)]
    pub(crate) fn set_time(&self, now_ms: Timestamp) {
        self.clock.set(now_ms);
    }

    /// Fires the operator's processing-time timers.
    ///
    /// # Errors
    /// When the operator fails.
    pub fn processing_time(&mut self, now_ms: Timestamp) -> OperatorResult<()> {
        self.operator.on_processing_time(now_ms, &mut self.output)
    }

    /// Ends the input.
    ///
    /// # Errors
    /// When the operator fails.
    pub fn finish(&mut self) -> OperatorResult<()> {
        self.operator.finish(&mut self.output)
    }

    /// Returns the batches that were emitted since the last call.
    pub fn take_batches(&mut self) -> Vec<RecordBatch> {
        std::mem::take(&mut self.output)
    }

    /// Returns the rows that were emitted since the last call, each formatted as `+I[1, a]`.
    pub fn take(&mut self) -> Vec<String> {
        rows(&self.take_batches())
    }

    /// Flushes the operator and takes a full checkpoint.
    ///
    /// # Errors
    /// When the operator fails.
    pub fn snapshot(&mut self) -> OperatorResult<Vec<StateSegment>> {
        let mut writer = StateWriter::new("operator");
        if let Some(write) = self.capture()? {
            write(&mut writer)?;
        }
        Ok(writer.into_segments())
    }

    /// Notifies the operator that its last checkpoint is complete.
    ///
    /// # Errors
    /// When the operator fails.
    #[cfg(test)]
    pub(crate) fn complete(&mut self) -> OperatorResult<()> {
        self.operator.on_checkpoint_complete(self.next_checkpoint - 1)
    }

    fn capture(&mut self) -> OperatorResult<Option<SnapshotFn>> {
        self.operator.flush(&mut self.output)?;
        self.next_checkpoint += 1;
        self.operator.snapshot(self.next_checkpoint - 1)
    }

    /// Takes a checkpoint that lists runs, if the operator supports that. An operator does not depend on whether
    /// its checkpoint completes.
    ///
    /// # Errors
    /// When the operator fails.
    pub fn checkpoint(&mut self, _completes: bool) -> OperatorResult<Vec<StateSegment>> {
        self.operator.builds_on(0);
        self.snapshot()
    }

    /// Captures a checkpoint, and aborts it before anything is written.
    ///
    /// # Errors
    /// When the operator fails.
    pub fn abort_checkpoint(&mut self) -> OperatorResult<()> {
        self.operator.builds_on(0);
        self.capture().map(drop)
    }
}

/// The context of an operator that already has the state of the key groups `kept`.
fn context(
    segments: &[StateSegment],
    subtask: usize,
    parallelism: usize,
    kept: Range<u16>,
) -> OperatorResult<OperatorContext> {
    let detached = OperatorContext::detached("operator", subtask, parallelism);
    let needs_restore = |group| detached.key_groups.contains(&group) && !kept.contains(&group);
    let restored = RestoredState::share(segments, subtask, parallelism, needs_restore)?;
    let segments = Arc::new(segments.to_vec());
    Ok(OperatorContext { metrics: Arc::new(TaskMetrics::default()), restored, kept, segments, ..detached })
}

/// Lets an operator accept unmatched retractions, as in a job that starts in the middle of a changelog.
pub fn with_partial_input<O: SqlOperator>(mut operator: O) -> O {
    let skipping_option = Some(("scan.startup.mode", WarningKind::Chosen(OptIn::StartupMode)));
    operator.set_ttl_options(TtlOptions { expires_entries: true, has_upstream_ttl: false, skipping_option });
    operator
}

/// The rows of batches as text: `+I[1, a]`, NULL as `null`.
pub fn rows(batches: &[RecordBatch]) -> Vec<String> {
    let mut lines = Vec::new();
    for batch in batches {
        let kinds = batch.column_by_name(ROW_KIND).map(|c| c.as_primitive::<Int8Type>());
        let columns = batch.num_columns() - usize::from(kinds.is_some());
        for row in 0..batch.num_rows() {
            let kind = ["+I", "-U", "+U", "-D"][kinds.map_or(0, |k| k.value(row)) as usize];
            let values = batch.columns()[..columns].iter().map(|c| show(c, row)).collect::<Vec<_>>();
            lines.push(format!("{kind}[{}]", values.join(", ")));
        }
    }
    lines
}

/// Parses a batch of `fields` from one line per row. Values are separated by `|` and cast to their types, and
/// `null` stands for NULL. With `changelog`, each line begins with its row kind and a `|`.
///
/// # Errors
/// When a value cannot be cast.
pub fn batch(fields: &[Field], changelog: bool, lines: &[&str]) -> OperatorResult<RecordBatch> {
    let lines = lines.iter().map(|l| l.split('|').map(str::trim).collect::<Vec<_>>()).collect::<Vec<_>>();
    let kind_columns = usize::from(changelog);
    if let Some(line) = lines.iter().find(|line| line.len() != fields.len() + kind_columns) {
        return Err(OperatorError::fatal(format!(
            "{line:?} does not have {} values",
            fields.len() + kind_columns
        )));
    }

    let column = |(index, field): (usize, &Field)| -> OperatorResult<ArrayRef> {
        let text = lines.iter().map(|line| Some(line[index + kind_columns]).filter(|v| *v != "null"));
        text::parse_column(&text.collect::<Vec<_>>(), &field.data_type.to_arrow())
    };
    let columns = fields.iter().enumerate().map(column).collect::<OperatorResult<Vec<_>>>()?;
    let kinds = changelog.then(|| {
        let kind =
            |line: &Vec<&str>| ["+I", "-U", "+U", "-D"].iter().position(|k| *k == line[0]).unwrap_or(0) as i8;
        Int8Array::from_iter_values(lines.iter().map(kind))
    });
    with_row_kind(&to_arrow_schema(fields), columns, kinds, lines.len())
}

fn with_row_kind(
    schema: &Schema,
    mut columns: Vec<ArrayRef>,
    kinds: Option<Int8Array>,
    rows: usize,
) -> OperatorResult<RecordBatch> {
    let mut fields = schema.fields().to_vec();
    if let Some(kinds) = kinds {
        fields.push(Arc::new(ArrowField::new(ROW_KIND, kinds.data_type().clone(), true)));
        columns.push(Arc::new(kinds));
    }
    let options = RecordBatchOptions::new().with_row_count(Some(rows));
    Ok(RecordBatch::try_new_with_options(Arc::new(Schema::new(fields)), columns, &options)?)
}
