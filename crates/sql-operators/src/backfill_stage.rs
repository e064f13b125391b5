//! Holds the result of a backfill until it is written to the sink.
//!
//! In the shadow job, the operator stores the last row of each key, and emits nothing. In the job that takes over,
//! it emits the restored rows, and then forwards its input.
//!
//! Invariant: all restored rows precede the first change and the first barrier, at which the sink replaces its
//! contents.

use arrow::array::RecordBatch;
use streamkeeper_dataflow::OperatorResult;
use streamkeeper_dataflow::api::operator::{Operator, OperatorContext, Output};
use streamkeeper_dataflow::base::ids::CheckpointId;
use streamkeeper_dataflow::base::time::Timestamp;
use streamkeeper_dataflow::snapshot::state::SnapshotFn;
use streamkeeper_types::schema::Field;

use super::account::{Footprint, SqlOperator};
use super::inserts::InsertsToChangelog;
use super::normalize::Normalize;

/// Stores the rows of a keyed sink, or emits the stored rows.
pub struct BackfillStage {
    /// `None` once the rows have been emitted.
    rows: Option<Normalize>,
    as_inserts: InsertsToChangelog,
    has_changes: bool,
    is_shadow: bool,
}

impl BackfillStage {
    /// Creates the operator. `has_changes` is set if the rows have a row kind.
    pub fn new(columns: &[Field], key: &[usize], has_changes: bool, is_shadow: bool) -> Self {
        let rows = Normalize::new(columns.to_vec(), key.to_vec(), std::time::Duration::ZERO);
        Self { rows: Some(rows), as_inserts: InsertsToChangelog::new(columns), has_changes, is_shadow }
    }
}

impl SqlOperator for BackfillStage {
    fn footprint(&self) -> Footprint<'_> {
        self.rows.as_ref().map_or(Footprint::Resident(0), SqlOperator::footprint)
    }
}

impl Operator<RecordBatch, RecordBatch> for BackfillStage {
    fn open(&mut self, context: &OperatorContext) -> OperatorResult<()> {
        self.rows.as_mut().map_or(Ok(()), |rows| rows.open(context))
    }

    fn on_batch(
        &mut self,
        _: usize,
        batch: RecordBatch,
        out: &mut dyn Output<RecordBatch>,
    ) -> OperatorResult<()> {
        self.flush(out)?;
        let Some(rows) = &mut self.rows else { return out.emit(batch) };

        let mut changes = Vec::new();
        if self.has_changes {
            changes.push(batch);
        } else {
            self.as_inserts.on_batch(0, batch, &mut changes)?;
        }
        changes.into_iter().try_for_each(|batch| rows.on_batch(0, batch, &mut Vec::new()))
    }

    fn next_processing_time(&self) -> Option<Timestamp> {
        let rows = self.rows.as_ref()?;
        if self.is_shadow { rows.next_processing_time() } else { Some(Timestamp::MIN) }
    }

    fn on_processing_time(
        &mut self,
        now: Timestamp,
        out: &mut dyn Output<RecordBatch>,
    ) -> OperatorResult<()> {
        self.flush(out)?;
        self.rows.as_mut().map_or(Ok(()), |rows| rows.on_processing_time(now, &mut Vec::new()))
    }

    fn flush(&mut self, out: &mut dyn Output<RecordBatch>) -> OperatorResult<()> {
        if self.is_shadow {
            return Ok(());
        }
        let Some(mut rows) = self.rows.take() else { return Ok(()) };
        rows.complete_restore()?;
        rows.tiers.read_all_rows(|batch| {
            if self.has_changes { self.as_inserts.on_batch(0, batch, out) } else { out.emit(batch) }
        })
    }

    fn builds_on(&mut self, checkpoint: CheckpointId) {
        if let Some(rows) = &mut self.rows {
            rows.builds_on(checkpoint);
        }
    }

    fn snapshot(&mut self, checkpoint: CheckpointId) -> OperatorResult<Option<SnapshotFn>> {
        self.rows.as_mut().map_or(Ok(None), |rows| rows.snapshot(checkpoint))
    }

    fn finish(&mut self, out: &mut dyn Output<RecordBatch>) -> OperatorResult<()> {
        self.flush(out)
    }
}
